//! Identifies an HTTP request by its *origin*, which is the record that caused it. Performs no IO.
//!
//! A repair finds a record's requests by their origin. It is also what their idempotency keys derive
//! from, if the record [predates lineages](logmill_model::Envelope::has_lineage). Another record at
//! the same offset has another append time, and so another origin.

use bytes::Bytes;
use logmill_model::{Header, HttpOutput, Offset, PartitionId, Record, Timestamp, TopicId};
use logmill_state::internal::RecordWrite;

/// The record that caused an HTTP request, with the times that distinguish each intended delivery
/// of it.
pub struct Origin {
    pub source: PartitionId,
    pub offset: Offset,
    /// When the record was appended, if that is known. For a timer, a hash of the timer.
    pub append_ts: Option<Timestamp>,
    /// When an operator last reset the lane's cursor to reprocess records, if ever.
    pub reset_ts: Option<Timestamp>,
    /// When the record was edited as a dead letter, if it was.
    pub edited_ts: Option<Timestamp>,
}

/// The record that caused an HTTP request, and which of that record's requests it is.
#[derive(Debug, PartialEq, Eq)]
pub struct RequestSource {
    pub partition: PartitionId,
    pub offset: Offset,
    /// The number of the request among those of its record, from 0.
    pub index: usize,
}

impl RequestSource {
    /// Reads the origin that was [attached](Origin::attach) to a request; `None` if it has none.
    pub fn from_request(request: &Record) -> Option<Self> {
        let text = std::str::from_utf8(request.control(HttpOutput::ORIGIN_HEADER)?).ok()?;
        let mut parts = text.split('/');
        let topic = TopicId(parts.next()?.parse().ok()?);
        let partition = PartitionId::new(topic, parts.next()?.parse().ok()?);
        let offset = Offset(parts.next()?.parse().ok()?);
        Some(Self { partition, offset, index: parts.next_back()?.parse().ok()? })
    }
}

impl Origin {
    /// Returns the text that identifies the record's request with this `index`.
    pub fn encode(&self, index: usize) -> String {
        let Self { source, offset, .. } = self;
        let [appended, reset, edited] =
            [self.append_ts, self.reset_ts, self.edited_ts].map(|time| time.unwrap_or_default().0);
        format!(
            "{}/{}/{}/{appended}/{reset}/{edited}/{index}",
            source.topic.0, source.index, offset.0
        )
    }

    /// Adds an origin header to each HTTP request among the `outputs` of the record.
    pub fn attach(&self, outputs: &mut [RecordWrite]) {
        for (index, request) in outputs.iter_mut().filter(|write| write.is_request()).enumerate() {
            request.record.headers.push(Header::new(HttpOutput::ORIGIN_HEADER, self.encode(index)));
        }
    }
}

/// Builds a request's ordering key from its `host` and the key of its `source` record, so that
/// requests for the same key are sent in order. Returns `None` if that record has no key.
pub(crate) fn key_of(host: Option<Bytes>, source: Option<&[u8]>) -> Option<Bytes> {
    Some(HttpOutput::ordering_key(&host?, source?))
}
