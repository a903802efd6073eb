//! The access policies and size limits of queues, which decide which messages of a *fan-out topic*,
//! such as an SNS topic, the queues accept. Performs no IO.

use std::sync::Arc;

use logmill_matching::bindings::{NoQueue, Restriction};
use logmill_matching::shared_map::NestedMap;
use logmill_matching::subscriber_message_bytes;
use logmill_model::{
    DeploymentName, DeploymentSpec, FanOutSubscriber, QueuePolicy, QueuePolicyParser, Record,
    RecordBatch, TopicName,
};

use crate::Error;

/// The policies and size limits of the queues that have any, by topic. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct QueuePolicies {
    /// The access policy of each queue that has one, by the queue's topic and name. `None` stands
    /// for a policy that cannot be parsed, and denies every fan-out topic. A deploy stores no such
    /// policy.
    policies: NestedMap<TopicName, DeploymentName, Option<Arc<QueuePolicy>>>,
    /// The size of the largest message that each queue with a limit accepts, in bytes, by the
    /// queue's topic and name. SQS calls this `MaximumMessageSize`.
    size_limits: NestedMap<TopicName, DeploymentName, u64>,
}

impl QueuePolicies {
    /// Adds the policy and the size limit of a deployment, if it is a queue that has any. Without a
    /// `parser`, a policy denies every topic.
    pub(super) fn insert(
        &mut self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
        parser: Option<QueuePolicyParser>,
    ) {
        let Some(queue) = settings.queue() else { return };
        let policy = queue.policy.as_deref().map(|text| {
            let parse = parser?;
            parse(text, name.as_str()).ok().map(Arc::new)
        });
        for topic in &settings.on {
            self.policies.set_in(topic, name, policy.clone());
            self.size_limits.set_in(topic, name, queue.max_message_bytes);
        }
    }

    /// Removes the entries that [`insert`](Self::insert) has added for the same name and settings.
    pub(super) fn remove(&mut self, name: &DeploymentName, settings: &DeploymentSpec) {
        for topic in &settings.on {
            self.policies.set_in(topic, name, None);
            self.size_limits.set_in(topic, name, None);
        }
    }

    /// Returns which messages of `fan_out_topic` are not accepted by `queue`, which reads `topic`;
    /// `None` if all are.
    pub(super) fn restriction(
        &self,
        topic: &TopicName,
        queue: Option<&DeploymentName>,
        fan_out_topic: &str,
    ) -> Option<Restriction> {
        if self.denies(topic, fan_out_topic) {
            return Some(Restriction::All(NoQueue::Denied));
        }
        self.message_bytes_max(topic, queue?).map(Restriction::LargerThan)
    }

    /// Returns why the queues of `topic` do not accept the failed message of an HTTP `subscriber`
    /// as a dead letter; `None` if they accept it. The subscriber's webhook names only the topic,
    /// so the smallest size limit among its queues applies.
    pub(crate) fn check_dead_letter(
        &self,
        topic: &TopicName,
        subscriber: &FanOutSubscriber,
        record: &Record,
    ) -> Result<Option<NoQueue>, Error> {
        let limits = self.size_limits.iter_in(topic);
        let queue = limits.min_by_key(|(_, max)| **max).map(|(queue, _)| queue);
        let Some(restriction) = self.restriction(topic, queue, subscriber.topic_name()) else {
            return Ok(None);
        };
        let records = RecordBatch::from_records([record])?.decompressed()?;
        let Some(record) = records.iter().next() else { return Ok(None) };
        Ok(restriction.check(|| subscriber_message_bytes(record, subscriber.protocol)))
    }

    /// Returns the size of the largest message that a `queue` on this `topic` accepts, in bytes, if
    /// it has a limit.
    fn message_bytes_max(&self, topic: &TopicName, queue: &DeploymentName) -> Option<u64> {
        self.size_limits.get(topic)?.get(queue).copied()
    }

    /// Whether the policy of any queue on `topic` denies `fan_out_topic`. One denial suffices,
    /// since each queue of a topic gets all its copies.
    fn denies(&self, topic: &TopicName, fan_out_topic: &str) -> bool {
        let mut all = self.policies.iter_in(topic);
        all.any(|(_, policy)| policy.as_ref().is_none_or(|policy| !policy.allows(fan_out_topic)))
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
        let allow_one: QueuePolicyParser =
            |topic, _| Ok(QueuePolicy { topic_patterns: vec![topic.to_owned()] });
        let mut settings = DeploymentSpec::new(&queue, World::Queue);
        settings.on.push(topic.clone());
        if let DeploymentKind::Queue(queue) = &mut settings.kind {
            queue.policy = Some("a".to_owned());
            queue.max_message_bytes = Some(1024);
        }
        let mut policies = QueuePolicies::default();
        policies.insert(&queue, &settings, Some(allow_one));
        assert!(!policies.denies(&topic, "a") && policies.denies(&topic, "b"));
        assert_eq!(policies.message_bytes_max(&topic, &queue), Some(1024));
        assert_eq!(policies.message_bytes_max(&topic, &"other".parse().unwrap()), None);
        for (fan_out_topic, bytes, expected) in [
            ("a", 1024, None),
            ("a", 1025, Some(NoQueue::TooLarge)),
            ("b", 1, Some(NoQueue::Denied)),
        ] {
            let text = format!("sns http raw arn:aws:sns:r:1:{fan_out_topic}:1");
            let subscriber = FanOutSubscriber::parse(&text).unwrap();
            let message = Header::new(subscriber.protocol.message_header(), "x".repeat(bytes));
            let record = Record { headers: vec![message], ..Record::default() };
            assert_eq!(policies.check_dead_letter(&topic, &subscriber, &record).unwrap(), expected);
        }

        policies.remove(&queue, &settings);
        assert_eq!(policies, QueuePolicies::default());
    }
}
