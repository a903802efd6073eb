//! A record that is yet to be written. Repairs store these in their pages.

use logmill_model::{HttpOutput, Record, Timestamp, TopicName, is_default};
use serde::{Deserialize, Serialize};

/// A record and its destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordWrite {
    #[serde(deserialize_with = "HttpOutput::deserialize_destination")]
    pub topic: TopicName,
    pub record: Record,
    /// Number of modules that it has passed through.
    pub hops: u8,
    /// When to deliver it; `None` means immediately.
    #[serde(default, skip_serializing_if = "is_default")]
    pub deliver_at: Option<Timestamp>,
    /// Whether a module has replaced the create time that the record would have had.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_custom_time: bool,
}

impl RecordWrite {
    /// Creates a write without a delay.
    pub fn new(topic: TopicName, record: Record, hops: u8) -> Self {
        Self { topic, record, hops, deliver_at: None, has_custom_time: false }
    }

    /// Whether it is an HTTP request.
    pub fn is_request(&self) -> bool {
        self.topic.as_str() == HttpOutput::TOPIC
    }
}
