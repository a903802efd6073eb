//! The policies and size limits of queues, which decide which SNS messages they get. Pure.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{DeploymentName, QueuePolicy, Record, RecordBatch, SnsSubscriber, TopicName};
use logmill_state::views::catalog::Catalog;

use crate::Error;
use crate::matching::bindings::{NoQueue, Restriction};
use crate::matching::sns_message_bytes;

/// The policies of the queues.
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
            policies.add(name, settings, previous);
        }
        policies
    }

    fn add(
        &mut self,
        queue: &DeploymentName,
        settings: &logmill_model::DeploymentSpec,
        previous: Option<&Self>,
    ) {
        if let Some(max) = settings.queue_message_bytes_max() {
            for topic in &settings.on {
                self.size_limits.entry(topic.clone()).or_default().insert(queue.clone(), max);
            }
        }
        let Some(json) = settings.queue_policy() else { return };
        let known = previous.and_then(|previous| previous.by_queue.get(queue));
        let parsed = known.filter(|known| known.json == json).cloned().unwrap_or_else(|| {
            let policy = QueuePolicy::parse(json, queue.as_str()).ok();
            Arc::new(Parsed { json: json.to_owned(), policy })
        });
        for topic in &settings.on {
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
    use logmill_model::Header;

    use super::*;

    /// A queue on topic `t` that allows one SNS topic, and 1,024 bytes.
    fn allowing(sns_topic: &str) -> logmill_model::DeploymentSpec {
        let policy = r#"{"Statement": {"Effect": "Allow", "Principal": "*", "Action": "sqs:*",
            "Condition": {"ArnLike": {"aws:SourceArn": "arn:aws:sns:r:1:NAME"}}}}"#
            .replace("NAME", sns_topic);
        let mut queue =
            logmill_model::DeploymentSpec::new(&"q".parse().unwrap(), logmill_model::World::Queue);
        queue.on = vec!["t".parse().unwrap()];
        queue.config =
            vec![("sqs.Policy".into(), policy), ("sqs.MaximumMessageSize".into(), "1024".into())];
        queue
    }

    #[test]
    fn a_queue_restricts_the_topics_and_sizes_of_messages() {
        let queue: DeploymentName = "q".parse().unwrap();
        let topic: TopicName = "t".parse().unwrap();
        let mut policies = QueuePolicies::default();
        policies.add(&queue, &allowing("a"), None);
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
    }

    #[test]
    fn a_policy_is_parsed_again_only_if_it_has_changed() {
        let queue: DeploymentName = "q".parse().unwrap();
        let topic: TopicName = "t".parse().unwrap();
        let build = |sns_topic: &str, previous: Option<&QueuePolicies>| {
            let mut policies = QueuePolicies::default();
            policies.add(&queue, &allowing(sns_topic), previous);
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
