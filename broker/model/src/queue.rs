//! What workers ask of a queue, and what they get.
//!
//! A worker *leases* records: no other worker has them until the lease ends. It answers for each with an
//! [`Answer`], by the id of the lease. One [`QueuePoll`] can do both, so that a worker that takes one record
//! after another needs one request for each.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};

use crate::forms::serialize_as_text;
use crate::{DeploymentId, DeploymentName, Error, LaneId, Offset, PartitionId, Timestamp, TopicId};

/// Answers for records that a worker has, and a request for more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QueuePoll {
    /// The queue.
    pub queue: DeploymentName,
    /// The answers, at most [`ANSWERS_MAX`](Self::ANSWERS_MAX).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub answers: Vec<(LeaseId, Answer)>,
    /// How many records it wants, up to [`RECORDS_MAX`](Self::RECORDS_MAX); 0 for none.
    pub max: u32,
    /// The size of these records in bytes, up to [`BYTES_MAX`](Self::BYTES_MAX). A single record may have more.
    pub bytes_max: u32,
    /// How long to wait for a record if there is none, in milliseconds, up to [`WAIT_MS_MAX`](Self::WAIT_MS_MAX).
    #[serde(default)]
    pub wait_ms: u64,
    /// How long it has the records, in milliseconds; absent is the queue's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease_ms: Option<u64>,
}

impl QueuePoll {
    /// Most answers in one request.
    pub const ANSWERS_MAX: usize = 1000;
    /// Most records that a worker gets at once.
    pub const RECORDS_MAX: u32 = 100;
    /// The largest size of the records that a worker gets at once, in bytes.
    pub const BYTES_MAX: u32 = 1 << 20;
    /// Longest wait for a record, in milliseconds.
    pub const WAIT_MS_MAX: u64 = 30_000;

    /// Asks for one record, without waiting.
    pub fn new(queue: DeploymentName) -> Self {
        let (answers, bytes_max) = (Vec::new(), Self::BYTES_MAX);
        Self { queue, answers, max: 1, bytes_max, wait_ms: 0, lease_ms: None }
    }
}

/// A worker's answer for a record that it has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Answer {
    /// It has handled the record.
    Ack,
    /// It has failed, and the record is to be tried again.
    Retry {
        /// The delay in milliseconds; absent is the queue's backoff.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after_ms: Option<u64>,
        /// The reason, which the dead letter has if this was the last attempt.
        #[serde(default)]
        reason: String,
    },
    /// It has not tried the record, which any worker may have now. Costs no attempt.
    Release,
    /// The record can't be processed: it becomes a dead letter.
    Reject {
        /// The reason.
        reason: String,
    },
    /// It needs more time.
    Extend {
        /// The new time from now, in milliseconds.
        lease_ms: u64,
    },
}

/// Success is an ack, and an error asks for another attempt.
impl<E: fmt::Display> From<Result<(), E>> for Answer {
    fn from(result: Result<(), E>) -> Self {
        match result {
            Ok(()) => Self::Ack,
            Err(error) => Self::Retry { after_ms: None, reason: error.to_string() },
        }
    }
}

/// What happened to an answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AnswerOutcome {
    /// It is durable.
    Done,
    /// The lease has ended, and the answer has changed nothing: another worker may have the record.
    LeaseLost,
    /// It could not be stored, for this reason. The worker still has the record.
    Failed(String),
}

/// The reply to a [`QueuePoll`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct QueueReply {
    /// What happened to each answer, in their order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outcomes: Vec<AnswerOutcome>,
    /// The records; absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub records: Option<LeasedRecords>,
}

/// The records that a worker gets at once: all of one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasedRecords {
    /// Their topic.
    pub topic: String,
    /// Their partition.
    pub partition: u32,
    /// When the lease ends.
    pub until_ts: Timestamp,
    /// What belongs to each record, in the order of the batch.
    pub leases: Vec<LeaseDescription>,
    /// An uncompressed record batch.
    #[serde(with = "crate::byte_string")]
    pub batch: Bytes,
    /// The batch's CRC-32C.
    pub crc: u32,
}

/// A record's lease, and where the record is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseDescription {
    /// Answers name it.
    pub id: LeaseId,
    /// 1 for the first attempt.
    pub attempt: u32,
    /// The record's offset.
    pub offset: Offset,
    /// When the record was appended.
    pub append_ts: Timestamp,
}

/// The id of a record's lease. It names queue, partition, offset and attempt, and is authenticated, so that
/// only who has received the record can answer for it. It is valid after a restart of the broker too.
///
/// Text: the fields in this order, big-endian, in base64 for URLs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LeaseId {
    /// The queue and the partition.
    pub lane: LaneId,
    /// The record's offset.
    pub offset: Offset,
    /// All that the worker got at once.
    pub lease: u64,
    /// 1 for the first attempt.
    pub attempt: u32,
    /// The first bytes of an HMAC-SHA256 over the bytes before it.
    pub tag: [u8; Self::TAG_BYTES],
}

impl LeaseId {
    /// Bytes of the tag.
    pub const TAG_BYTES: usize = 16;
    const BYTES: usize = 40 + Self::TAG_BYTES;

    /// What the tag authenticates.
    pub fn authenticated(&self) -> [u8; Self::BYTES - Self::TAG_BYTES] {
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
        let bytes = [&self.authenticated()[..], &self.tag].concat();
        f.write_str(&BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for LeaseId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let decoded = BASE64_URL_SAFE_NO_PAD.decode(text).ok();
        let decoded = decoded.filter(|bytes| bytes.len() == Self::BYTES);
        let decoded = decoded.ok_or_else(|| Error::LeaseId(text.chars().take(100).collect()))?;
        let mut bytes = &decoded[..];
        let deployment = DeploymentId(bytes.get_u64());
        let source = PartitionId::new(TopicId(bytes.get_u64()), bytes.get_u32());
        let (offset, lease) = (Offset(bytes.get_u64()), bytes.get_u64());
        let attempt = bytes.get_u32();
        let mut tag = [0; Self::TAG_BYTES];
        bytes.copy_to_slice(&mut tag);
        Ok(Self { lane: LaneId { deployment, source }, offset, lease, attempt, tag })
    }
}

serialize_as_text!(LeaseId);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_lease_id_parses_to_the_same() {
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
