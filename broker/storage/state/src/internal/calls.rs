//! The *call history* of a record or timer: the HTTP calls that its handler has made, and their
//! results.
//!
//! A handler that makes a call is not suspended. It *runs* again from its start once the result has
//! arrived, and gets the results of its earlier calls from the history. So one attempt may consist
//! of several runs. The history is part of the lane's state, so it is committed atomically with the
//! lane's cursor, and moves with the lane when a cluster is split.
//!
//! A call is *safe* if it has no effect on its receiver, as with `GET`. An unsafe call that may
//! have had an effect is *pinned*: every later run must repeat it unchanged.
//!
//! A history is one small [`CallHistory`], which each run rewrites, and larger [parts](CallPart),
//! which are written once.

use bytes::{BufMut, Bytes};
use logmill_model::{
    CallFailure, CallResponse, Error, FirstTry, Lineage, Offset, Record, Timestamp, TopicName,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::state::CALLS;
use super::{Kind, PARTITION_BYTES, RecordPosition, get_partition, put_partition};
use crate::fingerprints::Fingerprint;

const HISTORY: Kind = Kind(15, "call history");
const PART: Kind = Kind(16, "part of a call history");

/// The second byte of the state key of a [`CallHistory`].
const HISTORY_KEY: u8 = 0;
/// The second byte of the state key of a [`CallPart`].
const PART_KEY: u8 = 1;

/// The HTTP calls that were made for one record or timer, without their bodies.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CallHistory {
    /// The text that identifies the record in the idempotency keys of its calls, if it has no
    /// `lineage`. Redriving or editing its dead letter changes neither.
    pub origin: String,
    /// The lineage from which those keys derive; `None` if the record predates lineages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<Lineage>,
    /// The earliest time at which any copy of the log can have sent these calls, or the later time at
    /// which an operator has consented to repeat them.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub earliest: Timestamp,
    /// A hash of the module, configuration and last repair under which the last call was made.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub basis: u64,
    /// Whether the record is waiting, being retried, dead-lettered or finished.
    pub stage: CallStage,
    /// The calls, in the order in which the handler has made them.
    pub calls: Vec<StoredCall>,
    /// How many attempts at the record have ended, including those before a redrive.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub attempts: u32,
    /// How many calls were sent in all attempts. Calls are numbered from 1, so this is also the
    /// [number](super::ParkedCalls) of the last one.
    pub sent: u32,
    /// How many calls the current attempt has sent.
    pub sent_in_attempt: u32,
    /// A number that is part of the idempotency keys of new calls. It rises when a refused call is
    /// discarded, since the receiver may have cached its response under the old key.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub generation: u32,
    /// How often an operator has redriven the record with
    /// [`ChangedCalls::Forget`](logmill_model::ChangedCalls::Forget), which changes every key.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub forgets: u32,
    /// Whether an operator has redriven the record with
    /// [`ChangedCalls::Keep`](logmill_model::ChangedCalls::Keep), to keep using the recorded calls
    /// although the module's requests have changed.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub keeps_changed: bool,
    /// The idempotency keys that the record had claimed when it sent its unsafe calls. They are
    /// reserved for the record until it has its outcome.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reserved_claims: Vec<Fingerprint>,
}

/// The stage that a record with a call history has reached.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum CallStage {
    /// The record's current attempt awaits the result of a call.
    #[default]
    Waiting,
    /// The record's last attempt has failed, and another one will follow.
    Retrying,
    /// The record is a dead letter in this topic. Its history is kept for a redrive.
    DeadLetter(TopicName),
    /// The record is done or dropped. Its history is deleted only in a later commit, so that a
    /// replay still finds its last response.
    Finished,
}

/// What the idempotency key of an unsafe call comes from. It never changes once the call is stored.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum CallKey {
    /// The lineage or the origin of its history, with the call's name and generation.
    #[default]
    Record,
    /// This hash of the record's first claim and the call's name.
    Claim(Fingerprint),
    /// The module has set this key itself.
    Supplied(Bytes),
}

/// Whether a try of an unsafe call may have begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallStart {
    /// None has, or an operator has consented to repeat the call since.
    Unstarted,
    Since(FirstTry),
}

/// The description of one HTTP call in a [`CallHistory`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StoredCall {
    /// The name that the module has given the call, which identifies it among the record's calls.
    pub name: String,
    /// The call's method and URL, without the query, which often has credentials.
    pub line: String,
    /// The call's receiver, as `HOST:PORT`.
    pub host: String,
    /// Whether the call has no effect on its receiver, so that it may be repeated or omitted
    /// freely.
    pub is_safe: bool,
    /// A hash of the call's method, URL and body, which shows whether a later run makes the same
    /// call.
    pub digest: Fingerprint,
    /// The size of the request's body, in bytes.
    pub request_bytes: u32,
    /// The [`CallHistory::generation`] when the call was made: the number in its idempotency key
    /// that sets it apart from discarded calls.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub generation: u32,
    /// The current time as the handler saw it before it made the call.
    pub now: Timestamp,
    /// Whether the handler looked up rows of tables before it made the call. If so, they are stored
    /// as [`CallPart::Rows`].
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub has_rows: bool,
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub key: CallKey,
    /// Whether the call had begun when it last failed; `None` if that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start: Option<CallStart>,
    /// Whether the host has refused the call with a status that its rule lists as final.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub is_refused: bool,
    /// Whether this attempt has already sent the call with new credentials.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub is_refreshed: bool,
    /// Whether this is a safe call that is made only to get new credentials for another one.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub is_for_refresh: bool,
    /// Whether the call is being sent, has a response or has failed.
    pub state: CallState,
}

/// The progress or the result of an HTTP call.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum CallState {
    /// The call is being sent, and has no result yet.
    Awaited {
        /// Whether an earlier attempt has already sent the call, and that request may have arrived.
        is_resent: bool,
    },
    /// The receiver has responded. The response is stored as [`CallPart::Response`].
    Responded {
        /// The HTTP status code of the response.
        status: u16,
        /// The size of the response's body, in bytes.
        bytes: u32,
    },
    /// The call has ended without a response.
    Failed(CallFailure),
    /// The call has failed in an earlier attempt but may have arrived, so it must be sent again
    /// with the same idempotency key.
    #[default]
    Unconfirmed,
    /// The call is a safe one from an earlier attempt, and will be made again. It is kept only to
    /// preserve the time and the table rows that led to a later, pinned call. Only brokers before
    /// format 33 have stored this.
    Outdated,
    /// The host has rejected the call's credentials, and the handler runs again to get new ones.
    Unauthorized(CallFailure),
    /// The call may have arrived, and its host would not recognize it again. It is sent again only
    /// with an operator's consent.
    Unrepeatable(CallFailure),
}

impl StoredCall {
    /// Whether the call is unsafe and may have had an effect on its receiver. Every later run must
    /// repeat such a call.
    pub fn is_pinned(&self) -> bool {
        let may_have_had_effect = match &self.state {
            CallState::Awaited { .. } | CallState::Unconfirmed => true,
            CallState::Responded { status, .. } => !CallResponse::is_rejection(*status),
            CallState::Failed(failure)
            | CallState::Unauthorized(failure)
            | CallState::Unrepeatable(failure) => failure.may_have_arrived,
            CallState::Outdated => false,
        };
        !self.is_safe && may_have_had_effect
    }

    /// Whether the call is pinned but has no response, so that the next attempt sends it again.
    pub fn is_unconfirmed(&self) -> bool {
        self.is_pinned() && !matches!(self.state, CallState::Responded { .. })
    }

    /// Returns the first try of a call that may have arrived; `None` if an operator has consented to
    /// repeat it. If that try is unknown, it counts as begun when the call was made.
    pub fn first_try(&self) -> Option<FirstTry> {
        match self.start {
            Some(CallStart::Unstarted) => None,
            Some(CallStart::Since(first)) => Some(first),
            None => Some(FirstTry::usual(self.now)),
        }
    }
}

impl CallHistory {
    /// The common prefix of the keys of all call histories in a lane's state. The keys of their
    /// [parts](CallPart) have another.
    pub const KEY_PREFIX: [u8; 2] = [CALLS, HISTORY_KEY];

    /// Returns the key of a record's call history in its lane's state.
    pub fn key(record: RecordPosition) -> Vec<u8> {
        record_key(HISTORY_KEY, record)
    }

    /// Returns the record whose history has this [key](Self::key); `None` if it is not the key of a
    /// call history.
    pub fn record_of(key: &[u8]) -> Option<RecordPosition> {
        let mut rest = key.strip_prefix(&Self::KEY_PREFIX)?;
        if rest.len() != PARTITION_BYTES + size_of::<u64>() {
            return None;
        }
        let partition = get_partition(&mut rest);
        let offset = Offset(u64::from_be_bytes(rest.try_into().ok()?));
        Some(RecordPosition { partition, offset })
    }

    /// Encodes this history as a value for the lane's state.
    pub fn encode(&self) -> Bytes {
        HISTORY.encode(self)
    }

    /// Decodes a history from its value in the lane's state.
    ///
    /// # Errors
    /// [`Error::Layout`] if the value is malformed.
    pub fn decode(value: &[u8]) -> Result<Self, Error> {
        HISTORY.decode(Some(value))?.ok_or_else(|| HISTORY.bad("no value"))
    }

    /// Returns the total size of the response bodies of all calls, in bytes.
    pub fn response_bytes(&self) -> usize {
        let mut total = 0;
        for call in &self.calls {
            if let CallState::Responded { bytes, .. } = call.state {
                total += bytes as usize;
            }
        }
        total
    }

    /// Whether any call is [pinned](StoredCall::is_pinned), because it may have had an effect.
    pub fn has_pinned(&self) -> bool {
        self.calls.iter().any(StoredCall::is_pinned)
    }

    /// Returns the call whose result the record waits for, if any.
    pub fn awaited(&self) -> Option<&StoredCall> {
        self.calls.iter().find(|call| matches!(call.state, CallState::Awaited { .. }))
    }
}

/// Identifies one of the large values that belong to a call history. Each is stored in the lane's
/// state in chunks, since it may exceed the size of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallPart<'a> {
    /// The copy of the input record, as a [`StoredInput`].
    Input,
    /// The [request](logmill_model::HttpOutput) of the call with this name.
    Request(&'a str),
    /// The [response](logmill_model::CallResponse) to the call with this name.
    Response(&'a str),
    /// The [`StoredRows`] that the handler read before it made the call with this name.
    Rows(&'a str),
}

/// A copy of a record for which calls were made, kept with its history so that retention and
/// compaction cannot remove it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredInput {
    /// The record, or its dead letter if it was redriven.
    pub record: Record,
    /// When the record was appended to its source partition, if that is known.
    pub append_ts: Option<Timestamp>,
    /// How many hops the record has taken, through modules, bindings or dead-lettering.
    pub hops: u8,
    /// The record's lineage, unless it predates lineages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<Lineage>,
}

/// The table rows that a handler has looked up: the key of each in the lane's state, and its value
/// if it had one.
pub type StoredRows = Vec<(Bytes, Option<Bytes>)>;

impl CallPart<'_> {
    /// The size of each chunk of a part, in bytes. Only the last chunk is shorter, and it may be
    /// empty.
    pub const CHUNK_BYTES: usize = 1 << 20;

    /// Returns the state key of one chunk of this part of a record's history. Chunks are numbered
    /// from 0.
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

    /// Returns the bytes with which the keys of all parts of a record's history begin.
    pub fn prefix(record: RecordPosition) -> Vec<u8> {
        record_key(PART_KEY, record)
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

    /// Encodes `value` as this part of a record's history, and returns the chunks with their state
    /// keys.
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

    /// Reads and decodes this part of a record's history. `get` returns the value of a key in the
    /// lane's state.
    ///
    /// # Errors
    /// Any error that `get` returns, and [`Error::Layout`] if a chunk is missing or the value is
    /// invalid.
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

    /// Reads the chunks of this part of a record's history, each with its state key. `get` returns
    /// the value of a key in the lane's state.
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

/// Builds the beginning of a state key for a record's history or its parts, as `kind` selects.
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
