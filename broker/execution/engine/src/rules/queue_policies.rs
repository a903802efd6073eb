//! The policies and size limits of queues, which decide which SNS messages they get. Pure.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_model::internal::{PlacedName, PlacedPolicy};
use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{DeploymentName, QueuePolicy, Record, RecordBatch, SnsSubscriber, TopicName};
use logmill_state::views::catalog::Catalog;

use crate::Error;
use crate::matching::bindings::{NoQueue, Restriction};
use crate::matching::sns_message_bytes;

/// The policies of the queues of a shard and, in the controller shard, of all others.
#[derive(Default)]
pub(crate) struct QueuePolicies {
    by_queue: HashMap<DeploymentName, Arc<Parsed>>,
    by_topic: HashMap<TopicName, Vec<Arc<Parsed>>>,
    /// The `MaximumMessageSize` of each queue that has one, by topic.
    size_limits: HashMap<TopicName, HashMap<DeploymentName, u64>>,
}

struct Parsed {
    json: String,
    /// `None` denies every topic, although a deploy stores no invalid policy.
    policy: Option<QueuePolicy>,
}

impl QueuePolicies {
    /// Parses only the policies that `previous` lacks.
    pub(super) fn build(catalog: &Catalog, previous: Option<&Self>) -> Self {
        let mut policies = Self::default();
        for (name, settings) in catalog.active_settings() {
            if let Some(policy) = PlacedPolicy::from_settings(settings) {
                policies.add(name, &policy, policy.on.iter(), previous);
            }
        }
        for (name, place) in catalog.places() {
            if let (PlacedName::Deployment(queue), Some(policy)) = (name, &place.policy) {
                // A backup of the controller shard that is served alone may have reused the names.
                let topics = policy.on.iter().filter(|topic| catalog.topic(topic).is_none());
                policies.add(queue, policy, topics, previous);
            }
        }
        policies
    }

    fn add<'a>(
        &mut self,
        queue: &DeploymentName,
        placed: &PlacedPolicy,
        topics: impl Iterator<Item = &'a TopicName> + Clone,
        previous: Option<&Self>,
    ) {
        if let Some(max) = placed.message_bytes_max {
            for topic in topics.clone() {
                self.size_limits.entry(topic.clone()).or_default().insert(queue.clone(), max);
            }
        }
        let Some(json) = placed.json.as_deref() else { return };
        let known = previous.and_then(|previous| previous.by_queue.get(queue));
        let parsed = known.filter(|known| known.json == json).cloned().unwrap_or_else(|| {
            let policy = QueuePolicy::parse(json, queue.as_str()).ok();
            Arc::new(Parsed { json: json.to_owned(), policy })
        });
        for topic in topics {
            self.by_topic.entry(topic.clone()).or_default().push(Arc::clone(&parsed));
        }
        self.by_queue.insert(queue.clone(), parsed);
    }

    /// The messages of an SNS topic that a queue of this topic does not accept.
    pub(super) fn restriction(
        &self,
        topic: &TopicName,
        queue: Option<&DeploymentName>,
        sns_topic: &str,
    ) -> Option<Restriction> {
        if self.denies(topic, sns_topic) {
            return Some(Restriction::All(NoQueue::Denied));
        }
        self.message_bytes_max(topic, queue?).map(Restriction::LargerThan)
    }

    /// Why the queues of a topic do not accept the failed message of an HTTP subscriber. Its webhook names only
    /// the topic, so the smallest size limit applies.
    pub(crate) fn check_dead_letter(
        &self,
        topic: &TopicName,
        subscriber: &SnsSubscriber,
        record: &Record,
    ) -> Result<Option<NoQueue>, Error> {
        let limits = self.size_limits.get(topic).into_iter().flatten();
        let queue = limits.min_by_key(|(_, max)| **max).map(|(queue, _)| queue);
        let Some(restriction) = self.restriction(topic, queue, subscriber.topic_name()) else {
            return Ok(None);
        };
        let records = RecordBatch::from_records([record])?.decompressed(BATCH_BYTES_MAX)?;
        let Some(record) = records.iter().next() else { return Ok(None) };
        Ok(restriction.check(|| sns_message_bytes(record, subscriber.protocol)))
    }

    /// The size of the largest SNS message that a queue of this topic accepts, if it has a limit.
    fn message_bytes_max(&self, topic: &TopicName, queue: &DeploymentName) -> Option<u64> {
        self.size_limits.get(topic)?.get(queue).copied()
    }

    /// Whether any queue of a topic denies an SNS topic. Each queue of a topic gets all its copies.
    fn denies(&self, topic: &TopicName, sns_topic: &str) -> bool {
        let mut all = self.by_topic.get(topic).into_iter().flatten();
        all.any(|parsed| parsed.policy.as_ref().is_none_or(|policy| !policy.allows(sns_topic)))
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::internal::{CatalogRecord, PlacementRecord};
    use logmill_model::{Header, ShardId, TopicId};

    use super::*;

    /// A policy that allows one SNS topic.
    fn allowing(sns_topic: &str) -> String {
        r#"{"Statement": {"Effect": "Allow", "Principal": "*", "Action": "sqs:*",
            "Condition": {"ArnLike": {"aws:SourceArn": "arn:aws:sns:r:1:NAME"}}}}"#
            .replace("NAME", sns_topic)
    }

    #[test]
    fn the_policy_of_a_queue_in_another_shard_applies_until_its_placement_is_removed() {
        let queue: DeploymentName = "q".parse().unwrap();
        let name = PlacedName::Deployment(queue.clone());
        let topic: TopicName = "t".parse().unwrap();
        let policy = Some(PlacedPolicy {
            on: vec![topic.clone()],
            json: Some(allowing("a")),
            message_bytes_max: Some(1024),
        });
        let place =
            PlacementRecord { id: TopicId(16), shard: ShardId(1), claim: 0, partitions: 0, policy };
        let mut catalog = Catalog::default();
        catalog.apply(&CatalogRecord::Place(name.clone(), Some(place)));
        let policies = QueuePolicies::build(&catalog, None);
        assert!(!policies.denies(&topic, "a") && policies.denies(&topic, "b"));
        assert_eq!(policies.message_bytes_max(&topic, &queue), Some(1024));
        assert_eq!(policies.message_bytes_max(&topic, &"other".parse().unwrap()), None);
        for (sns_topic, bytes, expected) in [
            ("a", 1024, None),
            ("a", 1025, Some(NoQueue::TooLarge)),
            ("b", 1, Some(NoQueue::Denied)),
        ] {
            let mark = format!("sns http raw arn:aws:sns:r:1:{sns_topic}:1");
            let subscriber = SnsSubscriber::parse(&mark).unwrap();
            let message = Header::new(subscriber.protocol.message_header(), "x".repeat(bytes));
            let record = Record { headers: vec![message], ..Record::default() };
            assert_eq!(policies.check_dead_letter(&topic, &subscriber, &record).unwrap(), expected);
        }
        catalog.apply(&CatalogRecord::Place(name, None));
        assert!(!QueuePolicies::build(&catalog, Some(&policies)).denies(&topic, "b"));
    }

    #[test]
    fn a_policy_is_parsed_again_only_if_it_has_changed() {
        let queue: DeploymentName = "q".parse().unwrap();
        let topic: TopicName = "t".parse().unwrap();
        let build = |sns_topic: &str, previous: Option<&QueuePolicies>| {
            let mut policies = QueuePolicies::default();
            let policy = PlacedPolicy {
                on: vec![topic.clone()],
                json: Some(allowing(sns_topic)),
                message_bytes_max: None,
            };
            policies.add(&queue, &policy, policy.on.iter(), previous);
            policies
        };
        let first = build("a", None);
        let same = build("a", Some(&first));
        assert!(Arc::ptr_eq(&first.by_queue[&queue], &same.by_queue[&queue]));
        assert!(!same.denies(&topic, "a") && same.denies(&topic, "b"));
        let changed = build("b", Some(&same));
        assert!(changed.denies(&topic, "a") && !changed.denies(&topic, "b"));
    }
}
