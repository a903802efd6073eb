//! The *call history* of a record or timer: the HTTP calls that its handler has made, and their results.
//!
//! A handler that makes a call is not suspended. It runs again from its start once the result has arrived, and gets the
//! results of its earlier calls from the history. The history is part of the lane's state, so it is committed atomically with
//! the record's position, and moves with the lane when a cluster is split.
//!
//! A history is one small [`CallHistory`], which each run rewrites, and larger [parts](CallPart), which are written once.

use bytes::{BufMut, Bytes};
use logmill_model::{CallFailure, CallResponse, Error, Offset, Record, Timestamp, TopicName};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::state::CALLS;
use super::{Kind, PARTITION_BYTES, RecordPosition, get_partition, put_partition};
use crate::fingerprints::Fingerprint;

const HISTORY: Kind = Kind(15, "call history");
const PART: Kind = Kind(16, "part of a call history");

/// The second byte of the key of a [`CallHistory`].
const HISTORY_KEY: u8 = 0;
/// The second byte of the key of a [`CallPart`].
const PART_KEY: u8 = 1;

/// The calls of one record or timer.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CallHistory {
    /// Identifies the record in the idempotency keys of its calls. Redrives and edits do not change it.
    pub origin: String,
    /// How far the record has come.
    pub stage: CallStage,
    /// The calls, in the order in which the handler has made them.
    pub calls: Vec<StoredCall>,
    /// How many attempts have ended, including those before a redrive.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub attempts: u32,
    /// How many calls were sent in all attempts. This is the [ticket](super::ParkedCalls) of the last one.
    pub sent: u32,
    /// How many calls the current attempt has sent.
    pub sent_in_attempt: u32,
    /// Part of the idempotency keys of new calls. It rises when an unsafe call is discarded, since the receiver may have cached
    /// its response to the old key.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub generation: u32,
    /// Whether an operator has redriven the record with [`ChangedCalls::Keep`](logmill_model::ChangedCalls::Keep).
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub keeps_changed: bool,
    /// The idempotency keys that the record had claimed when it sent its unsafe calls. They are reserved for it until it has
    /// its outcome.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reserved_claims: Vec<Fingerprint>,
}

/// How far a record with a call history has come.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum CallStage {
    /// An attempt awaits the result of a call.
    #[default]
    Waiting,
    /// An attempt has failed, and another one will follow.
    Retrying,
    /// The record is a dead letter in this topic. The history stays for a redrive.
    DeadLetter(TopicName),
    /// The record is done or dropped. The history is deleted in a later commit, so that a replay finds its last response.
    Finished,
}

/// A call in a [`CallHistory`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredCall {
    /// The name that the module has given it.
    pub name: String,
    /// Its method and URL, without the query, which often has credentials.
    pub line: String,
    /// Its receiver, as `HOST:PORT`.
    pub host: String,
    /// Whether it has no effect on its receiver.
    pub is_safe: bool,
    /// A hash of its method, URL and body.
    pub digest: Fingerprint,
    /// The size of its body, in bytes.
    pub request_bytes: u32,
    /// The [`CallHistory::generation`] when it was made.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub generation: u32,
    /// The time that the handler saw before it made the call.
    pub now: Timestamp,
    /// Whether the handler looked up table rows before it made the call.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub has_rows: bool,
    /// Whether the call is being sent, has a response or has failed.
    pub state: CallState,
}

/// What has become of a call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallState {
    /// It is being sent.
    Awaited {
        /// Whether an earlier attempt has sent it, and that request may have arrived.
        is_resent: bool,
    },
    /// The receiver has responded with a body of this size.
    Responded {
        /// The status code.
        status: u16,
        /// The size of the body, in bytes.
        bytes: u32,
    },
    /// It has ended without a response.
    Failed(CallFailure),
    /// It has failed in an earlier attempt and may have arrived, so it must be sent again with the same idempotency key.
    Unconfirmed,
    /// It is a safe call of an earlier attempt, and will be made again. It only preserves the time and the table rows that led to a
    /// later, pinned call.
    Outdated,
}

impl StoredCall {
    /// Whether it is unsafe and may have had an effect. Every later run must repeat such a call.
    pub fn is_pinned(&self) -> bool {
        let may_have_had_effect = match &self.state {
            CallState::Awaited { .. } | CallState::Unconfirmed => true,
            CallState::Responded { status, .. } => !CallResponse::is_rejection(*status),
            CallState::Failed(failure) => failure.may_have_arrived,
            CallState::Outdated => false,
        };
        !self.is_safe && may_have_had_effect
    }
}

impl CallHistory {
    /// The common prefix of the keys of all histories in a lane's state. Their parts have another.
    pub const KEY_PREFIX: [u8; 2] = [CALLS, HISTORY_KEY];

    /// The key of a record's history.
    pub fn key(record: RecordPosition) -> Vec<u8> {
        record_key(HISTORY_KEY, record)
    }

    /// The record that a [key](Self::key) belongs to; `None` if it is not the key of a history.
    pub fn record_of(key: &[u8]) -> Option<RecordPosition> {
        let mut rest = key.strip_prefix(&Self::KEY_PREFIX)?;
        if rest.len() != PARTITION_BYTES + size_of::<u64>() {
            return None;
        }
        let partition = get_partition(&mut rest);
        let offset = Offset(u64::from_be_bytes(rest.try_into().ok()?));
        Some(RecordPosition { partition, offset })
    }

    /// Encodes the value of its key.
    pub fn encode(&self) -> Bytes {
        HISTORY.encode(self)
    }

    /// Decodes the value of a key.
    ///
    /// # Errors
    /// [`Error::Layout`].
    pub fn decode(value: &[u8]) -> Result<Self, Error> {
        HISTORY.decode(Some(value))?.ok_or_else(|| HISTORY.bad("no value"))
    }

    /// The size of the bodies of its responses, in bytes.
    pub fn response_bytes(&self) -> usize {
        let mut total = 0;
        for call in &self.calls {
            if let CallState::Responded { bytes, .. } = call.state {
                total += bytes as usize;
            }
        }
        total
    }

    /// Whether any of its calls is [pinned](StoredCall::is_pinned).
    pub fn has_pinned(&self) -> bool {
        self.calls.iter().any(StoredCall::is_pinned)
    }

    /// The call whose result the record waits for.
    pub fn awaited(&self) -> Option<&StoredCall> {
        self.calls.iter().find(|call| matches!(call.state, CallState::Awaited { .. }))
    }
}

/// A large value of a call history. It is stored in chunks, since it may exceed the size of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallPart<'a> {
    /// The [`StoredInput`].
    Input,
    /// The [request](logmill_model::HttpOutput) of the call with this name.
    Request(&'a str),
    /// The [response](logmill_model::CallResponse) to the call with this name.
    Response(&'a str),
    /// The [`StoredRows`] that the handler read before it made the call with this name.
    Rows(&'a str),
}

/// A copy of a record that has calls, which retention and compaction cannot remove.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredInput {
    /// The record, or its dead letter if it was redriven.
    pub record: Record,
    /// When the record was appended to its source, if that is known.
    pub append_ts: Option<Timestamp>,
    /// The number of modules that it has passed through.
    pub hops: u8,
}

/// Table rows: the key of each in the lane's state, and its value if it had one.
pub type StoredRows = Vec<(Bytes, Option<Bytes>)>;

impl CallPart<'_> {
    /// The size of each chunk but the last, which is shorter and may be empty.
    pub const CHUNK_BYTES: usize = 1 << 20;

    /// The key of one of its chunks, which are numbered from 0.
    pub fn key(self, record: RecordPosition, chunk: u16) -> Vec<u8> {
        let (kind, name) = match self {
            Self::Input => (0, ""),
            Self::Request(name) => (1, name),
            Self::Response(name) => (2, name),
            Self::Rows(name) => (3, name),
        };
        let mut key = record_key(PART_KEY, record);
        key.put_u8(kind);
        key.put_u16(chunk);
        key.extend_from_slice(name.as_bytes());
        key
    }

    /// Encodes the value of a part, and splits it into chunks of [`CHUNK_BYTES`](Self::CHUNK_BYTES) and a shorter last one.
    pub fn encode(value: &impl Serialize) -> Vec<Bytes> {
        let mut rest = PART.encode(value);
        let mut chunks = Vec::new();
        while rest.len() >= Self::CHUNK_BYTES {
            chunks.push(rest.split_to(Self::CHUNK_BYTES));
        }
        chunks.push(rest);
        chunks
    }

    /// Encodes a value of the part, and returns its chunks with their keys.
    pub fn chunks(
        self,
        record: RecordPosition,
        value: &impl Serialize,
    ) -> impl Iterator<Item = (Vec<u8>, Bytes)> {
        Self::encode(value)
            .into_iter()
            .zip(0..)
            .map(move |(chunk, number)| (self.key(record, number), chunk))
    }

    /// Reads and decodes the part. `get` returns the value of a key in the lane's state.
    ///
    /// # Errors
    /// Any error that `get` returns, and [`Error::Layout`] if a chunk is missing or the value is invalid.
    pub fn read<T: DeserializeOwned, E: From<Error>>(
        self,
        record: RecordPosition,
        get: impl FnMut(&[u8]) -> Result<Option<Bytes>, E>,
    ) -> Result<T, E> {
        let mut encoded = Vec::new();
        for (_, chunk) in self.read_chunks(record, get)? {
            encoded.extend_from_slice(&chunk);
        }
        Ok(PART.decode(Some(&encoded))?.ok_or_else(|| PART.bad("no value"))?)
    }

    /// Reads the chunks of the part, each with its key. `get` is as for [`read`](Self::read).
    ///
    /// # Errors
    /// Any error that `get` returns, and [`Error::Layout`] if a chunk is missing.
    pub fn read_chunks<E: From<Error>>(
        self,
        record: RecordPosition,
        mut get: impl FnMut(&[u8]) -> Result<Option<Bytes>, E>,
    ) -> Result<Vec<(Vec<u8>, Bytes)>, E> {
        let mut chunks = Vec::new();
        for index in 0..=u16::MAX {
            let key = self.key(record, index);
            let chunk = get(&key)?.ok_or_else(|| PART.bad("a chunk is missing"))?;
            let is_last = chunk.len() < Self::CHUNK_BYTES;
            chunks.push((key, chunk));
            if is_last {
                break;
            }
        }
        Ok(chunks)
    }
}

fn record_key(kind: u8, record: RecordPosition) -> Vec<u8> {
    let mut key = Vec::with_capacity(48);
    key.extend([CALLS, kind]);
    put_partition(&mut key, record.partition);
    key.put_u64(record.offset.0);
    key
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use logmill_model::{PartitionId, TopicId};

    use super::*;

    const RECORD: RecordPosition =
        RecordPosition { partition: PartitionId::new(TopicId(0x21), 2), offset: Offset(3) };

    #[test]
    fn the_keys_have_golden_bytes() {
        let position = b"\0\0\0\0\0\0\0\x21\0\0\0\x02\0\0\0\0\0\0\0\x03";
        let key = CallHistory::key(RECORD);
        assert_eq!(key, [b"\xfb\0", &position[..]].concat());
        assert_eq!(CallHistory::record_of(&key), Some(RECORD));

        let part = CallPart::Response("tax").key(RECORD, 1);
        assert_eq!(part, [b"\xfb\x01", &position[..], b"\x02\0\x01tax"].concat());
        assert_eq!(CallHistory::record_of(&part), None);
    }

    #[test]
    fn a_part_of_any_size_is_read_back_from_its_chunks() {
        // The encoding adds seven bytes, so one of these fills its chunks exactly.
        for bytes in [0, CallPart::CHUNK_BYTES - 7, 2 * CallPart::CHUNK_BYTES + 1] {
            let value = Bytes::from(vec![7; bytes]);
            let mut state = HashMap::new();
            for (index, chunk) in (0..).zip(CallPart::encode(&value)) {
                state.insert(CallPart::Input.key(RECORD, index), chunk);
            }
            let read = CallPart::Input.read(RECORD, |key| Ok::<_, Error>(state.get(key).cloned()));
            assert_eq!(read, Ok(value));
        }
    }
}
