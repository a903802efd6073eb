//! The outputs of replayed records.

use bytes::Bytes;
use logmill_model::{Header, HttpOutput, Record, TopicName};
use serde::{Deserialize, Serialize};

/// An output of a replayed record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayOutput {
    /// The topic that it belongs to; `_requests` for an HTTP request.
    #[serde(deserialize_with = "HttpOutput::deserialize_destination")]
    pub topic: TopicName,
    /// The key.
    pub key: Option<Bytes>,
    /// The value.
    pub value: Option<Bytes>,
    /// The headers.
    pub headers: Vec<Header>,
}

impl ReplayOutput {
    /// The size of its key, value and headers, in bytes.
    pub fn bytes(&self) -> usize {
        let header_bytes = |header: &Header| header.name.len() + header.value.len();
        let parts = [&self.key, &self.value].into_iter().flatten().map(Bytes::len);
        parts.chain(self.headers.iter().map(header_bytes)).sum()
    }

    /// Its topic, or the method and URL of an HTTP request.
    pub fn destination(&self) -> String {
        match HttpOutput::from_record(&Record {
            headers: self.headers.clone(),
            ..Record::default()
        }) {
            Ok(request) if self.topic.as_str() == HttpOutput::TOPIC => request.line(),
            _ => self.topic.to_string(),
        }
    }

    /// A record of a topic, without the broker's own headers.
    pub fn new(topic: TopicName, record: &Record) -> Self {
        let Record { key, value, mut headers, .. } = record.clone();
        headers.retain(|header| !header.is_reserved());
        Self { topic, key, value, headers }
    }
}
