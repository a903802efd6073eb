//! The outputs of replayed records.

use bytes::Bytes;
use logmill_model::{Header, HttpOutput, Record, TopicName};
use serde::{Deserialize, Deserializer, Serialize};

/// An output of a replayed record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "OutputFields", into = "OutputFields")]
pub struct ReplayOutput {
    /// The topic that it belongs to; `_requests` for an HTTP request.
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

/// The encoded form.
#[derive(Serialize, Deserialize)]
struct OutputFields {
    #[serde(deserialize_with = "destination")]
    topic: TopicName,
    key: Option<Bytes>,
    value: Option<Bytes>,
    headers: Vec<(String, Bytes)>,
}

/// Unlike the topics that clients name, a destination may be `_requests`.
fn destination<'de, D: Deserializer<'de>>(source: D) -> Result<TopicName, D::Error> {
    match String::deserialize(source)?.as_str() {
        HttpOutput::TOPIC => Ok(TopicName::requests()),
        name => name.parse().map_err(serde::de::Error::custom),
    }
}

impl From<OutputFields> for ReplayOutput {
    fn from(OutputFields { topic, key, value, headers }: OutputFields) -> Self {
        let headers = headers.into_iter().map(|(name, value)| Header::from_stored(&name, value));
        Self { topic, key, value, headers: headers.collect() }
    }
}

impl From<ReplayOutput> for OutputFields {
    fn from(ReplayOutput { topic, key, value, headers }: ReplayOutput) -> Self {
        let headers = headers.into_iter().map(|header| (header.stored_name(), header.value));
        Self { topic, key, value, headers: headers.collect() }
    }
}
