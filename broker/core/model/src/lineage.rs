//! Identifies a record by what has led to it, rather than by where it is stored.
//!
//! **The problem.** A restored broker derives records again, at other offsets and times. An
//! idempotency key that depended on those would change, and a receiver would act twice.
//!
//! **The approach.** A produced record is the *root* of a lineage, and is identified by its position.
//! Each output, timer and delay extends the lineage by a step that is the same whenever it is
//! repeated. A derived record stores the result in a header, but only in a topic that leads to HTTP
//! requests. The broker's reader hides that header from clients and modules.
//!
//! Keys depend on these hashes, so they must never change.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use serde_with::{DeserializeFromStr, SerializeDisplay};
use sha2::{Digest as _, Sha256};

use crate::{Envelope, Error, Header, Offset, PartitionId, Record, Timestamp};

/// A hash of the produced record from which a record derives, and of each step since.
#[derive(Debug, Clone, Copy, PartialEq, Eq, SerializeDisplay, DeserializeFromStr)]
pub struct Lineage {
    pub hash: [u8; 16],
    /// The earliest time at which any copy of the log can have had the record. It tells a restored
    /// broker whether the original may have acted on it.
    pub earliest: Timestamp,
}

impl Lineage {
    /// The name of the header in which a derived record stores its lineage.
    pub const HEADER: &str = "logmill-lineage";
    /// The size of an [encoded](Self::encode) lineage.
    pub const BYTES: usize = 24;

    /// Begins a lineage at a record that `parts` identify, and that has existed since `time`.
    pub fn root(parts: &[&[u8]], time: Timestamp) -> Self {
        Self { hash: [0; 16], earliest: time }.step(parts)
    }

    /// Begins a lineage at the record that was appended at this position and time.
    pub fn at(partition: PartitionId, offset: Offset, append_ts: Timestamp) -> Self {
        let numbers = [partition.topic.0, partition.index.into(), offset.0, append_ts.0];
        Self::root(&[b"record", numbers.map(u64::to_be_bytes).as_flattened()], append_ts)
    }

    /// Returns the lineage of a stored record that has no [header](Self::HEADER). Returns `None` if
    /// its batch [predates lineages](Envelope::has_lineage).
    pub fn of_root(
        partition: PartitionId,
        envelope: &Envelope,
        offset: Offset,
        create_ts: Timestamp,
    ) -> Option<Self> {
        if !envelope.has_lineage {
            return None;
        }
        let Some(origin) = envelope.origin() else {
            return Some(Self::at(partition, offset, envelope.append_ts));
        };
        // A backup may have the record only in the queue of the shard that has forwarded it.
        let queue_offset =
            u64::from(origin.queue_offset) + envelope.base_offset.distance_to(offset);
        let PartitionId { topic, index } = partition;
        let numbers = [topic.0, index.into(), origin.shard.0.into(), queue_offset, create_ts.0];
        let numbers = numbers.map(u64::to_be_bytes);
        Some(Self::root(&[b"forwarded", numbers.as_flattened()], envelope.append_ts))
    }

    /// Extends this lineage by the step that `parts` describe.
    #[must_use]
    pub fn step(&self, parts: &[&[u8]]) -> Self {
        let mut hasher = Sha256::new_with_prefix(self.hash);
        for part in parts {
            hasher.update((part.len() as u64).to_be_bytes());
            hasher.update(part);
        }
        let mut hash = [0; 16];
        hash.copy_from_slice(&hasher.finalize()[..16]);
        Self { hash, earliest: self.earliest }
    }

    /// Notes that the record cannot exist before `time`, as with a timer or a delay.
    #[must_use]
    pub fn not_before(self, time: Timestamp) -> Self {
        Self { earliest: self.earliest.max(time), ..self }
    }

    /// Encodes the hash, followed by the time in big-endian order.
    pub fn encode(&self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..16].copy_from_slice(&self.hash);
        bytes[16..].copy_from_slice(&self.earliest.0.to_be_bytes());
        bytes
    }

    /// Decodes the result of [`encode`](Self::encode); `None` if it has another length.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (hash, time) = bytes.split_first_chunk()?;
        Some(Self { hash: *hash, earliest: Timestamp(u64::from_be_bytes(time.try_into().ok()?)) })
    }

    /// Returns the header that stores this lineage in a derived record.
    pub fn to_header(&self) -> Header {
        Header::new(Self::HEADER, Bytes::copy_from_slice(&self.encode()))
    }

    /// Removes the [header](Self::HEADER) from a record, and returns its lineage, if it has one.
    pub fn take_from(record: &mut Record) -> Option<Self> {
        let index = record.headers.iter().position(|header| header.is_control(Self::HEADER))?;
        Self::decode(&record.headers.remove(index).value)
    }
}

/// Displays the encoded lineage in hexadecimal.
impl fmt::Display for Lineage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.encode()))
    }
}

impl FromStr for Lineage {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let decoded = hex::decode(text).ok().and_then(|bytes| Self::decode(&bytes));
        decoded.ok_or_else(|| Error::Layout { noun: "lineage", what: "wrong size".to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BatchOrigin, Csn, ShardId, TopicId};

    const PARTITION: PartitionId = PartitionId::new(TopicId(70), 3);

    /// Part of the stored format: never change this value. It was computed with Python's `hashlib`.
    #[test]
    fn a_lineage_matches_its_test_vector() {
        let lineage = Lineage::at(PARTITION, Offset(4), Timestamp(5)).step(&[b"a", b"bc"]);
        assert_eq!(lineage.to_string(), "3596cad359513bf5a6f3b238965218470000000000000005");
        assert_eq!(lineage.to_string().parse(), Ok(lineage));
    }

    #[test]
    fn a_forwarded_record_has_the_same_root_wherever_and_whenever_it_arrives() {
        let root = |base, queue_offset, offset| {
            let origin = BatchOrigin { shard: ShardId(1), csn: Csn(base), queue_offset };
            let envelope = Envelope {
                producer: Some(origin.into()),
                has_lineage: true,
                ..Envelope::without_batch(Offset(base), Timestamp(base))
            };
            Lineage::of_root(PARTITION, &envelope, Offset(offset), Timestamp(1)).unwrap().hash
        };
        assert_eq!(root(10, 7, 12), root(50, 9, 50));
        assert_ne!(root(10, 7, 12), root(10, 7, 11));
    }
}
