//! The internal topic `_producers`: the registered idempotent producers, and their last batches.
//!
//! The log stores the sequence numbers of each batch in its *envelope*, but retention removes
//! those. This topic outlives them. A *checkpoint* states that it has the state of all producers as
//! of a certain commit. Recovery loads that state, and then reads only the envelopes of later
//! commits.

use logmill_model::{
    Csn, Error, PartitionId, ProducerName, Record, SequencedBatch, Timestamp, TopicId,
};
use serde::{Deserialize, Serialize};

use super::{Kind, key_parts};

const PRODUCER: Kind = Kind(9, "producer");
const SEQUENCES: Kind = Kind(10, "sequences");
const CHECKPOINT: Kind = Kind(11, "checkpoint");

/// The registration of an idempotent producer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProducerRecord {
    /// The producer's epoch: how often it has registered under its ID, from 1.
    pub epoch: u32,
    /// The name under which the producer can register again and keep its ID; `None` if it is
    /// anonymous.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<ProducerName>,
    /// When the producer last registered.
    pub registered_ts: Timestamp,
}

/// The last batches of a producer in one partition, by which a resent batch is recognized.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SequencesRecord {
    /// The producer epoch of the batches.
    pub epoch: u32,
    /// The batches, oldest first. There is at least one.
    pub batches: Vec<SequencedBatch>,
}

/// States that `_producers` has the complete state of all producers as of a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointRecord {
    /// The sequence number of the last commit that the checkpoint covers.
    pub csn: Csn,
}

/// A record of the internal topic `_producers`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProducersRecord {
    /// The registration of the producer with this ID; `None` deletes it, because the producer has
    /// expired.
    Producer(u64, Option<ProducerRecord>),
    /// The last batches of the producer with this ID in a partition; `None` deletes them.
    Sequences(u64, PartitionId, Option<SequencesRecord>),
    /// The commit up to which the topic is complete.
    Checkpoint(CheckpointRecord),
}

impl ProducersRecord {
    /// Encodes this value as a record to append to `_producers`.
    pub fn encode(&self) -> Record {
        match self {
            Self::Producer(id, producer) => {
                PRODUCER.record(format!("producer/{id}"), producer.as_ref())
            }
            Self::Sequences(id, PartitionId { topic: TopicId(topic), index }, sequences) => {
                SEQUENCES.record(format!("sequences/{id}/{topic}/{index}"), sequences.as_ref())
            }
            Self::Checkpoint(checkpoint) => CHECKPOINT.record("checkpoint", Some(checkpoint)),
        }
    }

    /// Decodes a record of `_producers`.
    ///
    /// # Errors
    /// [`Error::Layout`] if the key or the value is malformed.
    pub fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, Error> {
        let bad = |what: &str| Error::Layout { noun: "producers record", what: what.to_owned() };
        let number = |text: &str| text.parse::<u64>().map_err(|_| bad("invalid number in key"));
        match key_parts(key, 4)[..] {
            ["producer", id] => Ok(Self::Producer(number(id)?, PRODUCER.decode(value)?)),
            ["sequences", id, topic, index] => {
                let index = index.parse().map_err(|_| bad("invalid partition in key"))?;
                let partition = PartitionId::new(TopicId(number(topic)?), index);
                let sequences: Option<SequencesRecord> = SEQUENCES.decode(value)?;
                if sequences.as_ref().is_some_and(|record| record.batches.is_empty()) {
                    return Err(bad("no batches"));
                }
                Ok(Self::Sequences(number(id)?, partition, sequences))
            }
            ["checkpoint"] => {
                let checkpoint = CHECKPOINT.decode(value)?;
                checkpoint.map(Self::Checkpoint).ok_or_else(|| bad("checkpoint must have a value"))
            }
            _ => Err(bad("unknown key")),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use logmill_model::{DuplicateRecord, Offset};

    use super::*;

    fn round_trip(record: &ProducersRecord) -> (Bytes, Option<Bytes>) {
        let encoded = record.encode();
        let read = ProducersRecord::decode(encoded.key.as_deref(), encoded.value.as_deref());
        assert_eq!(read.as_ref(), Ok(record));
        (encoded.key.unwrap(), encoded.value)
    }

    #[test]
    fn producer_records_have_golden_bytes() {
        let producer = ProducerRecord {
            epoch: 2,
            name: Some("p".parse().unwrap()),
            registered_ts: Timestamp(5),
        };
        let (key, value) = round_trip(&ProducersRecord::Producer(7, Some(producer)));
        assert_eq!(&key[..], b"producer/7");
        assert_eq!(
            &value.unwrap()[..],
            b"\x09\x01\xa3\x65epoch\x02\x64name\x61p\x6dregistered_ts\x05"
        );

        let batch = SequencedBatch {
            first: 1,
            count: 2,
            base_offset: Offset(3),
            append_ts: Timestamp(4),
            csn: Csn(5),
            duplicates: vec![DuplicateRecord { index: 1, partition: 0, offset: Offset(2) }],
        };
        let sequences = SequencesRecord { epoch: 2, batches: vec![batch] };
        let partition = PartitionId::new(TopicId(17), 3);
        let (key, value) = round_trip(&ProducersRecord::Sequences(7, partition, Some(sequences)));
        assert_eq!(&key[..], b"sequences/7/17/3");
        assert_eq!(
            &value.unwrap()[..],
            b"\x0a\x01\xa2\x65epoch\x02\x67batches\x81\x86\x01\x02\x03\x04\x05\x81\x83\x01\x00\x02"
        );

        let (key, value) =
            round_trip(&ProducersRecord::Checkpoint(CheckpointRecord { csn: Csn(9) }));
        assert_eq!(&key[..], b"checkpoint");
        assert_eq!(&value.unwrap()[..], b"\x0b\x01\xa1\x63csn\x09");

        assert_eq!(round_trip(&ProducersRecord::Producer(7, None)).1, None);
        assert_eq!(round_trip(&ProducersRecord::Sequences(7, partition, None)).1, None);
    }

    #[test]
    fn invalid_records_are_rejected() {
        let empty = SequencesRecord { epoch: 1, batches: vec![] };
        let empty = ProducersRecord::Sequences(7, PartitionId::CATALOG, Some(empty)).encode();
        for (key, value) in [
            (None, None),
            (Some(&b"producer/x"[..]), None),
            (Some(&b"sequences/1/2"[..]), None),
            (Some(&b"sequences/1/2/x"[..]), None),
            (Some(&b"sequences/7/1/0"[..]), empty.value.as_deref()),
            (Some(&b"checkpoint"[..]), None),
            (Some(&b"producer/1"[..]), Some(&b"\x0a\x01\xa0"[..])),
            (Some(&b"gone"[..]), None),
        ] {
            assert!(ProducersRecord::decode(key, value).is_err());
        }
    }
}
