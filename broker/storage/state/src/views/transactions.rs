//! The view of the internal topic `__transaction_state`: the state of Kafka transactions.
//!
//! The controller shard is the *coordinator*, and has a record for each *transactional ID*. Each
//! shard that a transaction writes to is a *participant*, and knows the first offset of the
//! transaction in each of its partitions. The *owner* of a transactional ID is the access token
//! whose memory quota it counts against.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{
    Error, Offset, PartitionId, Record, RecordRef, TokenName, TopicId, TransactionIndex,
    TransactionalId,
};

use super::view::{AppendPoint, LogChange, View};
use crate::internal::{ParticipantRecord, TransactionRecord, TransactionsRecord};
use crate::{Revision, RevisionKey};

/// The transactions that a shard coordinates or takes part in.
#[derive(Debug, Clone, Default)]
pub struct Transactions {
    /// The coordinator's record for each transactional ID. Empty except in the controller shard.
    pub by_id: BTreeMap<TransactionalId, TransactionRecord>,
    pub participants: Participants,
    /// The offsets of open and aborted transactions in each partition, for readers.
    pub index: TransactionIndex,
    /// The estimated memory of `by_id`, in bytes.
    pub bytes: usize,
    /// The transactional IDs of each token. `None` stands for the operators, who have no token.
    by_owner: BTreeMap<Option<TokenName>, OwnedIds>,
    /// The transactional IDs that are not [idle](TransactionRecord::is_idle).
    active: BTreeSet<TransactionalId>,
}

/// The memory use and the eviction order of the transactional IDs of one owner.
#[derive(Debug, Clone, Default)]
struct OwnedIds {
    /// The estimated memory of the owner's IDs, in bytes.
    bytes: usize,
    /// The owner's IDs that have no unfinished transaction, ordered by the revision of their
    /// records.
    idle: BTreeSet<(u64, TransactionalId)>,
}

impl Transactions {
    /// Iterates over the transactional IDs whose transaction is open, or still lacks transaction
    /// markers.
    pub fn active(&self) -> impl Iterator<Item = (&TransactionalId, &TransactionRecord)> {
        self.active.iter().filter_map(|id| self.by_id.get_key_value(id))
    }

    /// Returns the open transactions that have records in a partition, each as its producer's ID
    /// and its number among that producer's transactions.
    pub(crate) fn open_in(&self, partition: PartitionId) -> Vec<(u64, u64)> {
        let with_number = |id: u64| Some((id, self.participants.by_producer.get(&id)?.number));
        self.index.open_producers(partition).filter_map(with_number).collect()
    }

    /// Iterates over the tokens that own transactional IDs. `None` stands for the operators.
    pub fn owners(&self) -> impl Iterator<Item = Option<&TokenName>> {
        self.by_owner.keys().map(Option::as_ref)
    }

    /// Returns the estimated memory of an owner's transactional IDs, in bytes.
    pub fn owned_bytes(&self, owner: Option<&TokenName>) -> usize {
        self.by_owner.get(&owner.cloned()).map_or(0, |owned| owned.bytes)
    }

    /// Iterates over an owner's [idle](TransactionRecord::is_idle) transactional IDs, the least
    /// recently used first.
    pub fn idle(
        &self,
        owner: Option<&TokenName>,
    ) -> impl Iterator<Item = (&TransactionalId, &TransactionRecord)> + use<'_> {
        let idle = self.by_owner.get(&owner.cloned()).into_iter().flat_map(|owned| &owned.idle);
        idle.filter_map(|(_, id)| self.by_id.get_key_value(id))
    }

    fn insert(&mut self, id: TransactionalId, record: TransactionRecord) {
        let bytes = record.memory_bytes();
        self.bytes += bytes;
        let owned = self.by_owner.entry(record.owner.clone()).or_default();
        owned.bytes += bytes;
        if record.is_idle() {
            owned.idle.insert((record.revision, id.clone()));
        } else {
            self.active.insert(id.clone());
        }
        self.by_id.insert(id, record);
    }

    fn remove(&mut self, id: &TransactionalId) {
        let Some((id, record)) = self.by_id.remove_entry(id) else { return };
        let bytes = record.memory_bytes();
        self.bytes -= bytes;
        self.active.remove(&id);
        let Some(owned) = self.by_owner.get_mut(&record.owner) else { return };
        owned.bytes -= bytes;
        owned.idle.remove(&(record.revision, id));
        if owned.bytes == 0 {
            self.by_owner.remove(&record.owner);
        }
    }
}

/// The transactions that write to this shard. The sequencer has its own copy, which includes the
/// commits that are not durable yet.
#[derive(Debug, Clone, Default)]
pub struct Participants {
    /// The current or last transaction of each producer, by producer ID.
    pub by_producer: BTreeMap<u64, ParticipantRecord>,
    /// The first offset of each open transaction, by producer ID and partition.
    pub open: BTreeMap<(u64, PartitionId), Offset>,
}

impl Participants {
    /// Applies a record of `__transaction_state`. Ignores the kinds of records that do not describe
    /// participants or open transactions.
    pub(crate) fn apply(&mut self, record: &TransactionsRecord) {
        match record {
            TransactionsRecord::Participant(producer, record) => {
                set(&mut self.by_producer, *producer, record.clone());
            }
            TransactionsRecord::Open(producer, partition, first) => {
                set(&mut self.open, (*producer, *partition), *first);
            }
            TransactionsRecord::Transaction(..) | TransactionsRecord::Aborted(..) => {}
        }
    }

    /// Iterates over the partitions in which a producer's open transaction has records, with the
    /// offset of the first record in each.
    pub fn ranges(&self, producer: u64) -> impl Iterator<Item = (PartitionId, Offset)> {
        let from = self.open.range((producer, PartitionId::new(TopicId(0), 0))..);
        let own = from.take_while(move |((id, _), _)| *id == producer);
        own.map(|((_, partition), first)| (*partition, *first))
    }
}

/// Inserts a value, or removes the key if the value is `None`. Returns the previous value.
fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    }
}

impl View for Transactions {
    const IS_IN_SNAPSHOT: bool = true;

    type Record = TransactionsRecord;

    fn decode(record: RecordRef<'_>) -> Result<TransactionsRecord, Error> {
        TransactionsRecord::decode(record.key, record.value)
    }

    fn fold(&mut self, _: AppendPoint, record: TransactionsRecord) -> Option<LogChange> {
        self.participants.apply(&record);
        match record {
            TransactionsRecord::Transaction(id, record) => {
                self.remove(&id);
                if let Some(record) = record {
                    self.insert(id, *record);
                }
            }
            TransactionsRecord::Participant(..) => {}
            TransactionsRecord::Open(producer, partition, first) => {
                self.index.set_open(partition, producer, first);
            }
            TransactionsRecord::Aborted(range, marker) => self.index.set_aborted(range, marker),
        }
        None
    }

    fn revision(record: &TransactionsRecord) -> Option<(RevisionKey, Option<Revision>)> {
        record.revision().map(|(key, revision)| (key, Some((0, revision))))
    }

    fn newest(&self) -> impl Iterator<Item = Record> {
        let Participants { by_producer, open } = &self.participants;
        let ids = self.by_id.iter().map(|(id, record)| {
            TransactionsRecord::Transaction(id.clone(), Some(Box::new(record.clone())))
        });
        let participants = by_producer.iter().map(|(producer, record)| {
            TransactionsRecord::Participant(*producer, Some(record.clone()))
        });
        let open = open.iter().map(|((producer, partition), first)| {
            TransactionsRecord::Open(*producer, *partition, Some(*first))
        });
        let aborted = self.index.aborted();
        let aborted =
            aborted.map(|(range, marker)| TransactionsRecord::Aborted(range, Some(marker)));
        ids.chain(participants).chain(open).chain(aborted).map(|record| record.encode())
    }
}
