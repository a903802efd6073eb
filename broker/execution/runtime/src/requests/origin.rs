//! The idempotency keys of HTTP requests. Pure.
//!
//! A key is the first 128 bits of an HMAC-SHA256, under the deployment's key, of the request's origin. A
//! retry has the same origin, even if a restored broker calls the module again. Another record at the
//! same offset has another append time.

use bytes::Bytes;
use logmill_model::{Header, Offset, PartitionId, Record, Timestamp, TopicId};
use logmill_state::internal::RecordWrite;

/// The header with the origin of a record of `_requests`, whose own position can change in a restore.
pub const ORIGIN_HEADER: &str = "logmill-origin";

/// The record that caused a request.
pub struct Origin {
    pub source: PartitionId,
    pub offset: Offset,
    pub append_ts: Option<Timestamp>,
    /// When an operator requested reprocessing.
    pub reset_ts: Option<Timestamp>,
    /// When it was edited as a dead letter.
    pub edited_ts: Option<Timestamp>,
}

/// The source record of a request, and which of that record's requests it is.
#[derive(Debug, PartialEq, Eq)]
pub struct RequestSource {
    pub partition: PartitionId,
    pub offset: Offset,
    /// From 0.
    pub index: usize,
}

impl RequestSource {
    /// Reads the [attached](Origin::attach) origin. `None` if the record has none.
    pub fn from_request(request: &Record) -> Option<Self> {
        let text = std::str::from_utf8(request.control(ORIGIN_HEADER)?).ok()?;
        let mut parts = text.split('/');
        let topic = TopicId(parts.next()?.parse().ok()?);
        let partition = PartitionId::new(topic, parts.next()?.parse().ok()?);
        let offset = Offset(parts.next()?.parse().ok()?);
        Some(Self { partition, offset, index: parts.next_back()?.parse().ok()? })
    }
}

impl Origin {
    /// Identifies the record's request with this index.
    pub fn encode(&self, index: usize) -> String {
        let Self { source, offset, .. } = self;
        let [appended, reset, edited] =
            [self.append_ts, self.reset_ts, self.edited_ts].map(|time| time.unwrap_or_default().0);
        format!(
            "{}/{}/{}/{appended}/{reset}/{edited}/{index}",
            source.topic.0, source.index, offset.0
        )
    }

    /// Adds the origin to the requests among the outputs of its record.
    pub fn attach(&self, outputs: &mut [RecordWrite]) {
        for (index, request) in outputs.iter_mut().filter(|write| write.is_request()).enumerate() {
            request.record.headers.push(Header::new(ORIGIN_HEADER, self.encode(index)));
        }
    }
}

/// Builds a request's ordering key from its host and source key, so that requests for the same key
/// are sent in order. `None` for a record without a key.
pub(crate) fn key_of(host: Option<Bytes>, source: Option<&[u8]>) -> Option<Bytes> {
    Some([&host?[..], b" ", source?].concat().into())
}
