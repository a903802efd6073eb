//! Requests and responses between workers and queues.
//!
//! A worker *leases* records: no other worker receives them until the lease expires. It *settles*
//! each by its lease ID with a [`Disposition`], such as an ack. One [`QueuePoll`] can do both, so a
//! worker that processes records one at a time needs one request per record. An *ordered* queue
//! delivers the records of a key one after another.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::{Buf, BufMut, Bytes};
use logmill_model::{
    DeploymentId, DeploymentName, Error, LaneId, Offset, PartitionId, Timestamp, TopicId, as_ms,
};
use serde::{Deserialize, Serialize};
use serde_with::{DeserializeFromStr, SerializeDisplay};

/// A request that settles leased records and leases new ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QueuePoll {
    /// The name of the queue to poll.
    pub queue: DeploymentName,
    /// The leases to settle, each with its disposition; at most [`ANSWERS_MAX`](Self::ANSWERS_MAX).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub answers: Vec<(LeaseId, Disposition)>,
    /// Maximum number of records to lease, up to [`RECORDS_MAX`](Self::RECORDS_MAX). With 0, the
    /// request only settles.
    pub max: u32,
    /// Maximum total size of the records to lease, in bytes, up to [`BYTES_MAX`](Self::BYTES_MAX).
    /// A single record may exceed it.
    pub bytes_max: u32,
    /// How long to wait for a record if there is none, in milliseconds, up to [`WAIT_MS_MAX`](Self::WAIT_MS_MAX).
    #[serde(default)]
    pub wait_ms: u64,
    /// The lease duration, in milliseconds; None uses the queue's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease_ms: Option<u64>,
    /// Whether an ordered queue may lease several consecutive records of a key, which the worker
    /// must process in the order of the reply. The key stays blocked until none of them is leased.
    ///
    /// If this is set, an ack in `answers` counts only if the earlier records of its key are
    /// finished. Otherwise its lease is lost, and its record is delivered again after those.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub key_runs: bool,
    /// Whether any disposition in `answers` still counts after its lease has expired, as long as no
    /// other worker has received the record. The expiry then does not count as an attempt. If
    /// false, only an ack counts that late.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub resumes_expired: bool,
    /// Whether the records that `answers` retries go behind up to 100 waiting records, in a queue
    /// without an order or priorities. If false, they are delivered first once they are due.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub retries_last: bool,
    /// The worker's name in the list of pending leases, of 1 to [`WORKER_BYTES_MAX`](Self::WORKER_BYTES_MAX)
    /// bytes. It is a label, and not authenticated. None uses `PROTOCOL://ADDRESS` of the connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worker: Option<String>,
}

impl QueuePoll {
    /// Maximum number of leases to settle in one request.
    pub const ANSWERS_MAX: usize = 1000;
    /// Maximum number of records leased per request.
    pub const RECORDS_MAX: u32 = 100;
    /// Maximum total size of the records leased per request, in bytes.
    pub const BYTES_MAX: u32 = 1 << 20;
    /// Longest wait for a record, in milliseconds.
    pub const WAIT_MS_MAX: u64 = 30_000;
    /// Maximum length of a worker's name, in bytes.
    pub const WORKER_BYTES_MAX: usize = 128;

    /// Creates a request for one record, without waiting.
    pub fn new(queue: DeploymentName) -> Self {
        Self {
            queue,
            answers: Vec::new(),
            max: 1,
            bytes_max: Self::BYTES_MAX,
            wait_ms: 0,
            lease_ms: None,
            key_runs: false,
            resumes_expired: false,
            retries_last: false,
            worker: None,
        }
    }

    /// Sets how long to wait for a record if there is none, at most 30 s.
    #[must_use]
    pub fn wait(self, wait: Duration) -> Self {
        Self { wait_ms: as_ms(wait), ..self }
    }

    /// Sets the lease duration, from 1 s to 12 h.
    #[must_use]
    pub fn lease(self, lease: Duration) -> Self {
        Self { lease_ms: Some(as_ms(lease)), ..self }
    }
}

/// How a worker settles a leased record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Disposition {
    /// The record was processed. An ack also counts after the lease has expired: until the record
    /// is finished otherwise or, on an ordered queue, is leased again. It never counts after a
    /// reset, purge or redrive.
    Ack,
    /// Processing failed, and the record should be retried.
    Retry {
        /// The delay before the retry in milliseconds, at most 7 days. `None` uses the queue's
        /// backoff.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after_ms: Option<u64>,
        /// The reason for the failure, which is stored in the dead letter if this was the last
        /// attempt.
        #[serde(default)]
        reason: String,
    },
    /// Returns the record to the queue unprocessed. Does not count as an attempt.
    Release,
    /// The record cannot be processed: it becomes a dead letter.
    Reject {
        /// The reason for the rejection, which is stored in the dead letter.
        reason: String,
    },
    /// Extends the lease.
    Extend {
        /// The new lease duration from now, in milliseconds.
        lease_ms: u64,
    },
}

impl Disposition {
    /// Creates a retry after `delay`, at most 7 days, instead of the queue's backoff.
    pub fn retry_after(delay: Duration, reason: impl Into<String>) -> Self {
        Self::Retry { after_ms: Some(as_ms(delay)), reason: reason.into() }
    }

    /// Creates an extension that makes the lease expire `lease` from now.
    pub fn extend(lease: Duration) -> Self {
        Self::Extend { lease_ms: as_ms(lease) }
    }
}

/// Success is an ack, and an error is a retry.
impl<E: fmt::Display> From<Result<(), E>> for Disposition {
    fn from(result: Result<(), E>) -> Self {
        match result {
            Ok(()) => Self::Ack,
            Err(error) => Self::Retry { after_ms: None, reason: error.to_string() },
        }
    }
}

/// The result of settling a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SettleOutcome {
    /// The lease was settled as requested, and the change is durable.
    Done,
    /// The lease has ended, so nothing changed: the record is finished, or another worker may have
    /// it.
    LeaseLost,
    /// The change could not be stored, for this reason. The worker still holds the lease.
    Failed(String),
}

/// The reply to a [`QueuePoll`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct QueueReply {
    /// The result of settling each lease, in request order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outcomes: Vec<SettleOutcome>,
    /// The newly leased records, or `None` if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub records: Option<LeasedRecords>,
}

/// Records that are leased together, all from one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasedRecords {
    /// The topic of the leased records.
    pub topic: String,
    /// The partition of the leased records.
    pub partition: u32,
    /// When the leases of these records expire.
    pub until_ts: Timestamp,
    /// The lease of each record, in batch order.
    pub leases: Vec<LeaseDescription>,
    /// The leased records, encoded as an uncompressed record batch.
    pub batch: Bytes,
    /// The batch's CRC-32C.
    pub crc: u32,
}

/// A record's lease and position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseDescription {
    /// The ID with which the worker settles this record.
    pub id: LeaseId,
    /// The number of this delivery attempt, starting at 1.
    pub attempt: u32,
    /// The record's offset.
    pub offset: Offset,
    /// When the record was appended.
    pub append_ts: Timestamp,
}

/// The ID of a record's lease. It encodes the queue, partition, offset and attempt, and is signed,
/// so only the worker that received it can settle it. It survives broker restarts.
///
/// Its text form is the fields in their order, big-endian, in URL-safe base64.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[derive(SerializeDisplay, DeserializeFromStr)]
pub struct LeaseId {
    /// The queue, and the partition that the record is in.
    pub lane: LaneId,
    /// The record's offset.
    pub offset: Offset,
    /// The number that identifies the lease. Records that were leased together share it.
    pub lease: u64,
    /// The number of this delivery attempt, starting at 1.
    pub attempt: u32,
    /// The signature that prevents forged IDs: a truncated HMAC-SHA256 of the
    /// [`signed_bytes`](Self::signed_bytes).
    pub tag: [u8; Self::TAG_BYTES],
}

impl LeaseId {
    /// The length of a lease ID's signature, in bytes.
    pub const TAG_BYTES: usize = 16;
    /// The length of an encoded lease ID before base64, in bytes.
    const BYTES: usize = 40 + Self::TAG_BYTES;

    /// Returns the bytes that [`tag`](Self::tag) signs: all other fields, big-endian.
    pub fn signed_bytes(&self) -> [u8; Self::BYTES - Self::TAG_BYTES] {
        let mut bytes = [0; Self::BYTES - Self::TAG_BYTES];
        let mut out = &mut bytes[..];
        out.put_u64(self.lane.deployment.0);
        out.put_u64(self.lane.source.topic.0);
        out.put_u32(self.lane.source.index);
        out.put_u64(self.offset.0);
        out.put_u64(self.lease);
        out.put_u32(self.attempt);
        bytes
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = [&self.signed_bytes()[..], &self.tag].concat();
        f.write_str(&BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for LeaseId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let decoded = match BASE64_URL_SAFE_NO_PAD.decode(text) {
            Ok(decoded) if decoded.len() == Self::BYTES => decoded,
            _ => return Err(Error::LeaseId(text.chars().take(100).collect())),
        };

        let mut bytes = &decoded[..];
        let deployment = DeploymentId(bytes.get_u64());
        let source = PartitionId::new(TopicId(bytes.get_u64()), bytes.get_u32());
        let offset = Offset(bytes.get_u64());
        let lease = bytes.get_u64();
        let attempt = bytes.get_u32();
        let mut tag = [0; Self::TAG_BYTES];
        bytes.copy_to_slice(&mut tag);
        Ok(Self { lane: LaneId { deployment, source }, offset, lease, attempt, tag })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_sent_as_milliseconds() {
        let poll = QueuePoll::new("mails".parse().unwrap());
        let poll = poll.wait(Duration::from_secs(2)).lease(Duration::MAX);
        assert_eq!((poll.wait_ms, poll.lease_ms), (2000, Some(u64::MAX)));
        let retry = Disposition::Retry { after_ms: Some(3000), reason: "busy".to_owned() };
        assert_eq!(Disposition::retry_after(Duration::from_secs(3), "busy"), retry);
    }

    #[test]
    fn a_lease_id_round_trips_through_text() {
        let lane =
            LaneId { deployment: DeploymentId(1), source: PartitionId::new(TopicId(u64::MAX), 3) };
        let id = LeaseId { lane, offset: Offset(4), lease: 5, attempt: 6, tag: [7; 16] };
        let text = id.to_string();
        assert_eq!(text.parse::<LeaseId>(), Ok(id));
        for bad in ["", "lease", &text[1..], &format!("{text}AAAA")] {
            assert!(matches!(bad.parse::<LeaseId>(), Err(Error::LeaseId(_))), "{bad}");
        }
    }
}
