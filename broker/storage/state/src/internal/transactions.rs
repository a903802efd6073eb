//! The internal topic `__transaction_state`: the transactions of Kafka producers.
//!
//! A producer is identified across restarts by its *transactional ID*. The controller shard is the
//! *coordinator*: it has a [`TransactionRecord`] for each transactional ID. Each shard with
//! partitions in a transaction is a *participant*: it has a [`ParticipantRecord`] for the producer,
//! and the *ranges* of offsets that its open and aborted transactions cover. A transaction ends
//! with a *transaction marker* in each of its partitions.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{
    AbortedRange, ClusterId, Error, GroupName, Offset, PartitionId, ProducerIdentity, Record,
    Right, ShardId, Timestamp, TokenName, TopicId, TopicName, TransactionalId,
};
use serde::{Deserialize, Serialize};

use super::{Kind, key_parts};
use crate::RevisionKey;

const TRANSACTION: Kind = Kind(50, "transaction");
const PARTICIPANT: Kind = Kind(51, "transaction participant");
const OPEN: Kind = Kind(52, "open range");
const ABORTED: Kind = Kind(53, "aborted range");

/// An upper estimate of the memory for one item in the collections of a [`TransactionRecord`],
/// without its texts, in bytes.
const ENTRY_BYTES: usize = 64;
/// An upper estimate of the memory for one partition of an open transaction, in bytes. It includes
/// the partition's other occurrences: in a participant's record and in an open range, of which the
/// view and the sequencer each have a copy, and in the index for readers.
const ACTIVE_PARTITION_BYTES: usize = 256;
/// An upper estimate of the memory for one partition of a complete transaction, in bytes.
const PARTITION_BYTES: usize = 16;

/// How a transaction ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransactionResult {
    /// The transaction's records become visible, and its group offsets are committed.
    Commit,
    /// The transaction's records and group offsets are discarded.
    Abort,
}

/// The state of a transactional ID. The variants have the same names as in Kafka.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransactionState {
    /// The producer has not begun a transaction since it registered.
    Empty,
    /// A transaction is open.
    Ongoing,
    /// The transaction's result is decided, but other shards may not have stored their transaction
    /// markers yet.
    Prepare(TransactionResult),
    /// The transaction has ended with this result, and all its markers are stored.
    Complete(TransactionResult),
}

/// The coordinator's record of a transactional ID, and of its current or last transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionRecord {
    /// The revision of this record. It grows with each change, to at least the end offset of
    /// `__transaction_state` at that time. So it orders the IDs by their last use, and does not
    /// recur when an ID is deleted and registered again.
    pub revision: u64,
    /// The ID and epoch of the only producer that may use the transactional ID.
    pub producer: ProducerIdentity,
    /// The producer's ID and epoch before it requested a new epoch. It may repeat that request with
    /// them (KIP-360).
    pub previous: Option<ProducerIdentity>,
    /// How long a transaction may be open before it is aborted, in milliseconds.
    pub timeout_ms: u64,
    /// The number of the current or last transaction. It grows with each transaction of this ID.
    pub number: u64,
    pub state: TransactionState,
    /// When the transaction began or, if there was none yet, when the producer registered.
    pub started_ts: Timestamp,
    /// The cluster in which the transaction began. Restoring a backup into another cluster aborts
    /// the transaction.
    pub cluster: ClusterId,
    /// The numbers of the partitions that were added to the transaction, by topic.
    pub partitions: BTreeMap<TopicName, BTreeSet<u32>>,
    /// The other shards that may take part in the transaction.
    pub shards: BTreeSet<ShardId>,
    /// The consumer groups that were added to an open transaction, each with the offsets to store
    /// for it if the transaction commits.
    pub groups: BTreeMap<GroupName, Vec<PendingOffset>>,
    /// The access token that registered the producer; `None` for an operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<TokenName>,
    /// Whether the token that registered the producer may produce to all topics, which exempts it
    /// from the memory quota for transactional IDs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unrestricted: bool,
    /// The topics that earlier transactions of this ID have produced to or consumed, and that are
    /// no longer among its partitions or group offsets, by the right that they require. A client
    /// still needs those rights to use the ID. They are dropped when a later transaction adds a
    /// partition.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub last_topics: BTreeMap<Right, BTreeSet<TopicName>>,
}

/// An offset of a consumer group that is stored if its transaction commits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingOffset {
    /// The topic. It is stored by name, since its ID changes when it moves to the controller shard.
    pub topic: TopicName,
    /// The topic's ID when the offset was added, which distinguishes it from a later topic of its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic_id: Option<TopicId>,
    /// The number of the partition.
    pub partition: u32,
    /// The offset of the next record to process; `None` deletes the group's committed offset.
    pub offset: Option<Offset>,
    /// The metadata that the client has attached to the offset.
    pub metadata: String,
    /// The leader epoch that a Kafka client has passed with the offset. The broker only returns it
    /// to clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader_epoch: Option<u32>,
    /// The [first committer](super::CommittedRecord::first_committer) to store with the offset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_committer: Option<String>,
}

impl TransactionRecord {
    /// Whether no transaction is open, and the last one has stored all its transaction markers and
    /// group offsets.
    pub fn is_idle(&self) -> bool {
        matches!(self.state, TransactionState::Empty | TransactionState::Complete(_))
    }

    /// Iterates over the topics for which the open transaction has group offsets, once for each
    /// group.
    pub fn sources(&self) -> impl Iterator<Item = &TopicName> {
        // The offsets of a group are sorted by topic.
        self.groups
            .values()
            .flat_map(|offsets| offsets.chunk_by(|one, next| one.topic == next.topic))
            .map(|offsets| &offsets[0].topic)
    }

    /// Iterates over the rights on topics that a client needs in order to use this transactional
    /// ID.
    pub fn required_rights(&self) -> impl Iterator<Item = (Right, &TopicName)> {
        let outputs = self.partitions.keys().map(|topic| (Right::Produce, topic));
        let sources = self.sources().map(|topic| (Right::Consume, topic));
        let last = self.last_topics.iter();
        let last = last.flat_map(|(right, topics)| topics.iter().map(move |topic| (*right, topic)));
        outputs.chain(sources).chain(last)
    }

    /// Returns an upper estimate of the encoded size of this record, in bytes.
    pub fn bytes(&self) -> usize {
        let partitions = self.partitions.iter();
        let partitions = partitions.map(|(topic, all)| topic.as_str().len() + 8 * all.len());
        let groups = self.groups.keys().map(|group| group.as_str().len());
        let offsets = self.groups.values().flatten();
        let offsets = offsets.map(|offset| offset.topic.as_str().len() + offset.metadata.len());
        let last = self.last_topics.values().flatten().map(|topic| topic.as_str().len());
        let entries =
            partitions.chain(groups).chain(offsets).chain(last).map(|bytes| bytes + ENTRY_BYTES);
        16 * ENTRY_BYTES + entries.sum::<usize>()
    }

    /// Returns an upper estimate of the memory for the transactional ID and its transaction, in
    /// bytes. Ending a transaction never increases it.
    pub fn memory_bytes(&self) -> usize {
        let each = if self.is_idle() { PARTITION_BYTES } else { ACTIVE_PARTITION_BYTES };
        self.bytes() + each * self.partitions.values().map(BTreeSet::len).sum::<usize>()
    }
}

/// One shard's record of its part in the current or last transaction of a producer. It outlives the
/// transaction, so that delayed requests of the coordinator or the producer are recognized.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParticipantRecord {
    /// The revision of this record, which grows with each change.
    pub revision: u64,
    /// The producer's transactional ID.
    pub id: TransactionalId,
    /// The producer's epoch. Batches with an earlier epoch are rejected as fenced.
    pub epoch: u32,
    /// The [number](TransactionRecord::number) of the transaction.
    pub number: u64,
    /// How the transaction has ended; `None` while it is open. The sequencer adds the transaction
    /// markers to the commit that sets this.
    pub result: Option<TransactionResult>,
    /// When this shard joined the transaction.
    pub started_ts: Timestamp,
    /// The partitions of this shard that the producer may append to. Empty once the transaction has
    /// ended.
    pub partitions: BTreeSet<PartitionId>,
}

/// A record of the internal topic `__transaction_state`. In each variant, a value of `None` deletes
/// the key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransactionsRecord {
    /// The coordinator's record of a transactional ID.
    Transaction(TransactionalId, Option<Box<TransactionRecord>>),
    /// This shard's part in the transaction of the producer with this ID.
    Participant(u64, Option<ParticipantRecord>),
    /// The first offset that the open transaction of the producer with this ID has in a partition.
    /// Only the sequencer writes it.
    Open(u64, PartitionId, Option<Offset>),
    /// The range of an aborted transaction in a partition, with the offset of the transaction
    /// marker that ends it.
    Aborted(AbortedRange, Option<Offset>),
}

impl TransactionsRecord {
    fn key(&self) -> String {
        match self {
            Self::Transaction(id, _) => format!("transaction/{id}"),
            Self::Participant(producer, _) => format!("participant/{producer}"),
            Self::Open(producer, PartitionId { topic, index }, _) => {
                format!("open/{producer}/{}/{index}", topic.0)
            }
            Self::Aborted(AbortedRange { partition, producer, first }, _) => {
                format!("aborted/{producer}/{}/{}/{first}", partition.topic.0, partition.index)
            }
        }
    }

    /// Returns the key and the revision of this record, for commits that depend on it. A deletion
    /// has revision 0. Returns `None` for ranges, which have no revisions.
    pub fn revision(&self) -> Option<(RevisionKey, u64)> {
        let revision = match self {
            Self::Transaction(_, record) => record.as_ref().map(|record| record.revision),
            Self::Participant(_, record) => record.as_ref().map(|record| record.revision),
            Self::Open(..) | Self::Aborted(..) => return None,
        };
        let key = RevisionKey { topic: TopicId::TRANSACTIONS, key: self.key().into() };
        Some((key, revision.unwrap_or(0)))
    }

    /// Encodes this value as a record to append to `__transaction_state`.
    pub fn encode(&self) -> Record {
        let key = self.key();
        match self {
            Self::Transaction(_, record) => TRANSACTION.record(key, record.as_ref()),
            Self::Participant(_, record) => PARTICIPANT.record(key, record.as_ref()),
            Self::Open(.., first) => OPEN.record(key, first.as_ref()),
            Self::Aborted(_, marker) => ABORTED.record(key, marker.as_ref()),
        }
    }

    /// Decodes a record of `__transaction_state`.
    ///
    /// # Errors
    /// [`Error::Layout`] if the key or the value is malformed.
    pub fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, Error> {
        // Transactional IDs may contain slashes.
        if let ["transaction", id] = key_parts(key, 2)[..] {
            return Ok(Self::Transaction(id.parse()?, TRANSACTION.decode(value)?));
        }
        let number = |text: &str| text.parse::<u64>().map_err(|error| PARTICIPANT.bad(error));
        let partition = |topic, index: &str| {
            let index = index.parse().map_err(|error| PARTICIPANT.bad(error))?;
            Ok::<_, Error>(PartitionId::new(TopicId(number(topic)?), index))
        };
        Ok(match key_parts(key, 5)[..] {
            ["participant", producer] => {
                Self::Participant(number(producer)?, PARTICIPANT.decode(value)?)
            }
            ["open", producer, topic, index] => {
                Self::Open(number(producer)?, partition(topic, index)?, OPEN.decode(value)?)
            }
            ["aborted", producer, topic, index, first] => {
                let partition = partition(topic, index)?;
                let first = Offset(number(first)?);
                let range = AbortedRange { partition, producer: number(producer)?, first };
                Self::Aborted(range, ABORTED.decode(value)?)
            }
            _ => return Err(TRANSACTION.bad("unknown key")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn partition() -> PartitionId {
        PartitionId::new(TopicId(17), 2)
    }

    /// Checks the bytes of a record, and that its key alone decodes to `deleted`.
    fn check(record: &TransactionsRecord, key: &str, value: &[u8], deleted: &TransactionsRecord) {
        for (record, value) in [(record, Some(value)), (deleted, None)] {
            let encoded = record.encode();
            assert_eq!(encoded.key.as_deref(), Some(key.as_bytes()));
            assert_eq!(encoded.value.as_deref(), value);
            assert_eq!(&TransactionsRecord::decode(Some(key.as_bytes()), value).unwrap(), record);
        }
        let other_type = [&[49][..], &value[1..]].concat();
        for bad in [&other_type[..], &value[..value.len() - 1]] {
            assert!(TransactionsRecord::decode(Some(key.as_bytes()), Some(bad)).is_err(), "{key}");
        }
    }

    #[test]
    fn a_transaction_has_golden_bytes() {
        let offset = PendingOffset {
            topic_id: None,
            topic: "t".parse().unwrap(),
            partition: 2,
            offset: Some(Offset(6)),
            metadata: "m".to_owned(),
            leader_epoch: None,
            first_committer: None,
        };
        let transaction = TransactionRecord {
            revision: 1,
            producer: ProducerIdentity { id: 7, epoch: 2 },
            previous: None,
            timeout_ms: 3,
            number: 4,
            state: TransactionState::Prepare(TransactionResult::Commit),
            started_ts: Timestamp(5),
            cluster: ClusterId([0xab; 16]),
            partitions: BTreeMap::from([("t".parse().unwrap(), BTreeSet::from([2]))]),
            shards: BTreeSet::from([ShardId(1)]),
            groups: BTreeMap::from([("g".parse().unwrap(), vec![offset])]),
            owner: None,
            is_unrestricted: false,
            last_topics: BTreeMap::new(),
        };
        let record = |value| TransactionsRecord::Transaction("a/b".parse().unwrap(), value);
        let expected =
            b"\x32\x01\xab\x68revision\x01\x68producer\xa2\x62id\x07\x65epoch\x02\x68previous\
            \xf6\x6atimeout_ms\x03\x66number\x04\x65state\xa1\x67prepare\x66commit\
            \x6astarted_ts\x05\x67cluster\x78\x20abababababababababababababababab\
            \x6apartitions\xa1\x61t\x81\x02\x66shards\x81\x01\x66groups\xa1\x61g\x81\xa4\
            \x65topic\x61t\x69partition\x02\x66offset\x06\x68metadata\x61m";
        check(&record(Some(Box::new(transaction))), "transaction/a/b", expected, &record(None));
    }

    #[test]
    fn the_other_states_have_golden_bytes() {
        for (state, expected) in [
            (TransactionState::Empty, &b"\x65empty"[..]),
            (TransactionState::Ongoing, &b"\x67ongoing"[..]),
            (
                TransactionState::Complete(TransactionResult::Abort),
                &b"\xa1\x68complete\x65abort"[..],
            ),
        ] {
            assert_eq!(&TRANSACTION.encode(&state)[2..], expected);
        }
    }

    #[test]
    fn a_participant_has_golden_bytes() {
        let participant = ParticipantRecord {
            revision: 1,
            id: "a/b".parse().unwrap(),
            epoch: 2,
            number: 4,
            result: Some(TransactionResult::Abort),
            started_ts: Timestamp(5),
            partitions: BTreeSet::from([partition()]),
        };
        let record = |value| TransactionsRecord::Participant(7, value);
        let expected =
            b"\x33\x01\xa7\x68revision\x01\x62id\x63a/b\x65epoch\x02\x66number\x04\x66result\
            \x65abort\x6astarted_ts\x05\x6apartitions\x81\x82\x11\x02";
        check(&record(Some(participant)), "participant/7", expected, &record(None));
    }

    #[test]
    fn ranges_have_golden_bytes() {
        let open = |first| TransactionsRecord::Open(7, partition(), first);
        check(&open(Some(Offset(3))), "open/7/17/2", b"\x34\x01\x03", &open(None));
        let range = AbortedRange { partition: partition(), producer: 7, first: Offset(3) };
        let aborted = |marker| TransactionsRecord::Aborted(range, marker);
        check(&aborted(Some(Offset(9))), "aborted/7/17/2/3", b"\x35\x01\x09", &aborted(None));
    }

    #[test]
    fn bad_keys_are_rejected() {
        assert!(TransactionsRecord::decode(None, None).is_err());
        for key in [
            "",
            "other/7",
            "transaction",
            "transaction/",
            "participant/x",
            "participant/7/1",
            "open/7/17",
            "open/7/x/2",
            "open/7/17/4294967296",
            "open/7/17/2/3",
            "aborted/7/17/2",
            "aborted/-1/17/2/3",
            "aborted/7/17/2/3/4",
        ] {
            assert!(TransactionsRecord::decode(Some(key.as_bytes()), None).is_err(), "{key}");
        }
    }
}
