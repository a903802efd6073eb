//! The access policy of a queue, which selects the *fan-out topics* whose subscriptions may send to
//! that queue. A fan-out topic, such as an SNS topic, copies each message to all its subscribers.
//!
//! A queue stores its policy as a text in the language of a gateway. The gateway supplies a
//! [`QueuePolicyParser`], with which the planner validates the text, and the broker evaluates it to
//! decide which queues get copies.

use crate::matches_wildcards;

/// The fan-out topics that may send to a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueuePolicy {
    /// Patterns of the allowed topics, by the names that the gateway's clients use. `*` matches any text.
    pub topic_patterns: Vec<String>,
}

impl QueuePolicy {
    /// Whether the fan-out topic that the gateway's clients call `topic` may send to the queue.
    pub fn allows(&self, topic: &str) -> bool {
        self.topic_patterns.iter().any(|pattern| matches_wildcards(pattern, topic))
    }
}

/// Parses the text of the policy of the queue named `queue`. The result must depend only on the arguments.
pub type QueuePolicyParser =
    fn(policy: &str, queue: &str) -> Result<QueuePolicy, UnsupportedPolicy>;

/// The reason that a queue's policy is rejected: it is malformed, or has a statement that the broker cannot enforce.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UnsupportedPolicy(pub &'static str);
