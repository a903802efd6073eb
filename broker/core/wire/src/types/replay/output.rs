//! The outputs that a module writes for a record, in the form in which a replay compares and shows
//! them.

use bytes::Bytes;
use logmill_model::{Header, HttpOutput, Record, TopicName};
use serde::{Deserialize, Serialize};

/// A record or HTTP request that a module wrote for a replayed record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayOutput {
    /// The output's destination topic; `_requests` for an HTTP request.
    #[serde(deserialize_with = "HttpOutput::deserialize_destination")]
    pub topic: TopicName,
    /// The output record's key.
    pub key: Option<Bytes>,
    /// The output record's value.
    pub value: Option<Bytes>,
    /// The output record's headers.
    pub headers: Vec<Header>,
}

impl ReplayOutput {
    /// Returns the size of the output's key, value and headers, in bytes.
    pub fn bytes(&self) -> usize {
        let header_bytes = |header: &Header| header.name.len() + header.value.len();
        let parts = [&self.key, &self.value].into_iter().flatten().map(Bytes::len);
        parts.chain(self.headers.iter().map(header_bytes)).sum()
    }

    /// Returns the output's topic, or the method and URL if it is an HTTP request.
    pub fn destination(&self) -> String {
        // A request's method and URL are stored in its headers.
        let record = Record { headers: self.headers.clone(), ..Record::default() };
        match HttpOutput::from_record(&record) {
            Ok(request) if self.topic.as_str() == HttpOutput::TOPIC => request.line(),
            _ => self.topic.to_string(),
        }
    }

    /// Creates an output from a record for `topic`, without the headers that the broker has added.
    pub fn new(topic: TopicName, record: &Record) -> Self {
        let Record { key, value, mut headers, .. } = record.clone();
        headers.retain(|header| !header.is_reserved());
        Self { topic, key, value, headers }
    }
}
