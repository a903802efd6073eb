//! The policies and size limits of queues, which decide which SNS messages they get. Pure.

use std::sync::Arc;

use logmill_matching::bindings::{NoQueue, Restriction};
use logmill_matching::shared_map::NestedMap;
use logmill_matching::sns_message_bytes;
use logmill_model::{
    DeploymentName, DeploymentSpec, QueuePolicy, Record, RecordBatch, SnsSubscriber, TopicName,
};

use crate::Error;

/// The policies and size limits of the queues that have any, by topic. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct QueuePolicies {
    /// `None` denies every topic, although a deploy stores no invalid policy.
    policies: NestedMap<TopicName, DeploymentName, Option<Arc<QueuePolicy>>>,
    /// `MaximumMessageSize`, in bytes.
    size_limits: NestedMap<TopicName, DeploymentName, u64>,
}

impl QueuePolicies {
    /// Adds or removes those of a queue with these settings.
    pub(super) fn set(
        &mut self,
        queue: &DeploymentName,
        settings: &DeploymentSpec,
        is_added: bool,
    ) {
        let added = settings.queue().filter(|_| is_added);
        let json = added.and_then(|queue| queue.policy.as_deref());
        let policy = json.map(|json| QueuePolicy::parse(json, queue.as_str()).ok().map(Arc::new));
        let size_limit = added.and_then(|queue| queue.max_message_bytes);
        for topic in &settings.on {
            self.policies.set_in(topic, queue, policy.clone());
            self.size_limits.set_in(topic, queue, size_limit);
        }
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
        let limits = self.size_limits.iter_in(topic);
        let queue = limits.min_by_key(|(_, max)| **max).map(|(queue, _)| queue);
        let Some(restriction) = self.restriction(topic, queue, subscriber.topic_name()) else {
            return Ok(None);
        };
        let records = RecordBatch::from_records([record])?.decompressed()?;
        let Some(record) = records.iter().next() else { return Ok(None) };
        Ok(restriction.check(|| sns_message_bytes(record, subscriber.protocol)))
    }

    /// The size of the largest SNS message that a queue of this topic accepts, if it has a limit.
    fn message_bytes_max(&self, topic: &TopicName, queue: &DeploymentName) -> Option<u64> {
        self.size_limits.get(topic)?.get(queue).copied()
    }

    /// Whether any queue of a topic denies an SNS topic. Each queue of a topic gets all its copies.
    fn denies(&self, topic: &TopicName, sns_topic: &str) -> bool {
        let mut all = self.policies.iter_in(topic);
        all.any(|(_, policy)| policy.as_ref().is_none_or(|policy| !policy.allows(sns_topic)))
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{DeploymentKind, Header, World};

    use super::*;

    #[test]
    fn the_policy_and_the_size_limit_of_a_queue_apply_until_it_is_removed() {
        let queue: DeploymentName = "q".parse().unwrap();
        let topic: TopicName = "t".parse().unwrap();
        let json = r#"{"Statement": {"Effect": "Allow", "Principal": "*", "Action": "sqs:*",
            "Condition": {"ArnLike": {"aws:SourceArn": "arn:aws:sns:r:1:a"}}}}"#;
        let mut settings = DeploymentSpec::new(&queue, World::Queue);
        settings.on.push(topic.clone());
        if let DeploymentKind::Queue(queue) = &mut settings.kind {
            queue.policy = Some(json.to_owned());
            queue.max_message_bytes = Some(1024);
        }
        let mut policies = QueuePolicies::default();
        policies.set(&queue, &settings, true);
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

        policies.set(&queue, &settings, false);
        assert_eq!(policies, QueuePolicies::default());
    }
}
