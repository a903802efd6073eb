//! A record that is yet to be written, such as a module's output or a dead letter. Repairs also
//! store these among their staged changes.

use logmill_model::{HttpOutput, Record, Timestamp, TopicName, is_default};
use serde::{Deserialize, Serialize};

/// A record, with the topic and the time at which to write it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordWrite {
    /// The destination topic; [`HttpOutput::TOPIC`] if the record is an outgoing HTTP request.
    #[serde(deserialize_with = "HttpOutput::deserialize_destination")]
    pub topic: TopicName,
    pub record: Record,
    /// How many hops the record has taken, through modules, bindings or dead-lettering.
    pub hops: u8,
    /// When to deliver the record to its topic; `None` means immediately.
    #[serde(default, skip_serializing_if = "is_default")]
    pub deliver_at: Option<Timestamp>,
    /// Whether a module has set the record's create time, in place of the one that it would have
    /// had.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_custom_time: bool,
}

impl RecordWrite {
    /// Creates a write without a delay.
    pub fn new(topic: TopicName, record: Record, hops: u8) -> Self {
        Self { topic, record, hops, deliver_at: None, has_custom_time: false }
    }

    /// Whether the record is an outgoing HTTP request, rather than an output to a topic.
    pub fn is_request(&self) -> bool {
        self.topic.as_str() == HttpOutput::TOPIC
    }
}
