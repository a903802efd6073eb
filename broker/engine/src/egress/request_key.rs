//! The idempotency keys of HTTP requests. Pure.
//!
//! A key is the first 128 bits of an HMAC-SHA256, under the deployment's key, of the request's origin. A
//! retry has the same origin, even if a restored broker calls the module again. Another record at the
//! same offset has another append time.

use logmill_model::{Header, LaneId, Offset, PartitionId, Timestamp};
use ring::hmac;

use crate::modules::outputs::RecordWrite;
use crate::queues::QueuedRecord;

/// The header with the origin of a record of `_requests`, whose own position can change in a restore.
const ORIGIN_HEADER: &str = "logmill-origin";

/// The record that caused a request.
pub(crate) struct Origin {
    pub(crate) source: PartitionId,
    pub(crate) offset: Offset,
    pub(crate) append_ts: Option<Timestamp>,
    /// When an operator requested reprocessing.
    pub(crate) reset_ts: Option<Timestamp>,
    /// When it was edited as a dead letter.
    pub(crate) edited_ts: Option<Timestamp>,
}

impl Origin {
    /// Identifies the record's request with this index.
    fn encode(&self, index: usize) -> String {
        let Self { source, offset, .. } = self;
        let [appended, reset, edited] =
            [self.append_ts, self.reset_ts, self.edited_ts].map(|time| time.unwrap_or_default().0);
        format!(
            "{}/{}/{}/{appended}/{reset}/{edited}/{index}",
            source.topic.0, source.index, offset.0
        )
    }

    /// Adds the origin to the requests among the outputs of its record.
    pub(crate) fn attach(&self, outputs: &mut [RecordWrite]) {
        for (index, request) in outputs.iter_mut().filter(|write| write.is_request()).enumerate() {
            request.record.headers.push(Header::new(ORIGIN_HEADER, self.encode(index)));
        }
    }
}

/// Inputs shared by all keys of one sending lane.
#[derive(Clone, Copy)]
pub(crate) struct KeyScope {
    pub(crate) lane: LaneId,
    pub(crate) reset_ts: Option<Timestamp>,
    /// Records up to this time may have been sent by a broker that used only their position.
    pub(crate) upgrade_ts: Option<Timestamp>,
}

impl KeyScope {
    /// The key of a record's request, as 32 hexadecimal digits.
    pub(super) fn key(self, secret: &hmac::Key, queued: &QueuedRecord) -> String {
        let Self { lane: LaneId { deployment, source }, reset_ts, upgrade_ts } = self;
        let QueuedRecord { offset, append_ts, edited_ts, ref record, .. } = *queued;
        // A webhook on a dead-letter topic also sees this header, on records of other deployments.
        let attached = record.control(ORIGIN_HEADER).filter(|_| source.topic.is_internal());
        let identity = match attached {
            Some(origin) => [&origin[..], &edited_ts.unwrap_or_default().0.to_be_bytes()].concat(),
            None if Some(append_ts) <= upgrade_ts && reset_ts.or(edited_ts).is_none() => {
                [source.topic.0, source.index.into(), offset.0].map(u64::to_be_bytes).concat()
            }
            None => Origin { source, offset, append_ts: Some(append_ts), reset_ts, edited_ts }
                .encode(0)
                .into_bytes(),
        };
        let tag = hmac::sign(secret, &[&deployment.0.to_be_bytes()[..], &identity].concat());
        hex::encode(&tag.as_ref()[..16])
    }
}
