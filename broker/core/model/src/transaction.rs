//! The transactions of Kafka producers (KIP-98): the role of a batch in one, and the offsets that
//! they cover.
//!
//! A transaction ends in each of its partitions with a *transaction marker*, which commits or
//! aborts it. An *aborted range* reaches from the first record of an aborted transaction in a
//! partition to its marker.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::{Envelope, Offset, PartitionId, TopicId};

/// The role of a batch in the transaction of its [producer](Envelope::producer).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransactionRole {
    /// The batch holds records that the producer sent.
    Records = 1,
    /// The batch holds records that routers or bindings derived from the producer's. They have no
    /// sequence numbers.
    Copies = 2,
    /// The batch is the transaction marker of a commit: one offset without a record.
    Commit = 3,
    /// The batch is the transaction marker of an abort: one offset without a record.
    Abort = 4,
}

impl TransactionRole {
    /// Returns the role whose discriminant is `code`, if there is one.
    pub fn from_code(code: u8) -> Option<Self> {
        [Self::Records, Self::Copies, Self::Commit, Self::Abort]
            .into_iter()
            .find(|role| *role as u8 == code)
    }

    /// Returns whether the batch is a transaction marker, which ends its transaction in the
    /// partition.
    pub fn is_marker(self) -> bool {
        matches!(self, Self::Commit | Self::Abort)
    }
}

/// The open and the aborted transactions of each partition. Clones share the data of the partitions
/// that have not changed.
#[derive(Debug, Clone, Default)]
pub struct TransactionIndex {
    /// The partitions that have an open transaction or an aborted range.
    partitions: BTreeMap<PartitionId, Arc<Ranges>>,
    /// The number of aborted ranges in all partitions.
    aborted_count: usize,
    /// The number of aborted ranges in each topic that has any.
    aborted_by_topic: BTreeMap<TopicId, usize>,
    /// How often an aborted range has been removed.
    removed_count: u64,
}

/// The open transactions and the aborted ranges of one partition.
#[derive(Debug, Clone, Default)]
struct Ranges {
    /// The first offset of each open transaction, by the ID of its producer.
    open: BTreeMap<u64, Offset>,
    /// The offset of the transaction marker of each aborted range, by its producer's ID and its
    /// first offset.
    aborted: BTreeMap<(u64, Offset), Offset>,
}

/// Identifies an aborted range: the offsets of a partition within which all transactional batches
/// of one producer are aborted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AbortedRange {
    /// The partition that holds the aborted records.
    pub partition: PartitionId,
    /// The ID of the producer whose transaction was aborted.
    pub producer: u64,
    /// The offset of the transaction's first record in the partition.
    pub first: Offset,
}

impl TransactionIndex {
    /// Returns the first offset of the partition's oldest open transaction, if it has one.
    pub fn first_open(&self, partition: PartitionId) -> Option<Offset> {
        self.partitions.get(&partition)?.open.values().min().copied()
    }

    /// Iterates over the IDs of the producers whose open transactions have records in `partition`.
    pub fn open_producers(&self, partition: PartitionId) -> impl Iterator<Item = u64> + '_ {
        self.partitions.get(&partition).into_iter().flat_map(|ranges| ranges.open.keys().copied())
    }

    /// Returns whether the batch with this envelope holds records of an aborted transaction.
    pub fn is_aborted(&self, partition: PartitionId, envelope: &Envelope) -> bool {
        let has_records = envelope.transaction.is_some_and(|role| !role.is_marker());
        if !has_records {
            return false;
        }
        let Some(stamp) = envelope.producer else { return false };
        let Some(ranges) = self.partitions.get(&partition) else { return false };

        // Only the producer's latest range that starts at or before the batch can contain it.
        let earlier = (stamp.id, Offset::ZERO)..=(stamp.id, envelope.base_offset);
        let latest = ranges.aborted.range(earlier).next_back();
        latest.is_some_and(|(_, marker)| envelope.base_offset < *marker)
    }

    /// Returns whether `partition` has any aborted range.
    pub fn has_aborted(&self, partition: PartitionId) -> bool {
        self.partitions.get(&partition).is_some_and(|ranges| !ranges.aborted.is_empty())
    }

    /// Records the first offset of a producer's open transaction in `partition`. With `None`, the
    /// transaction is no longer open there.
    pub fn set_open(&mut self, partition: PartitionId, producer: u64, first: Option<Offset>) {
        self.change(partition, |ranges| match first {
            Some(first) => ranges.open.insert(producer, first),
            None => ranges.open.remove(&producer),
        });
    }

    /// Adds an aborted range that ends at the transaction marker with the offset `marker`. With
    /// `None`, it removes the range.
    pub fn set_aborted(&mut self, range: AbortedRange, marker: Option<Offset>) {
        let key = (range.producer, range.first);
        let before = self.change(range.partition, |ranges| match marker {
            Some(marker) => ranges.aborted.insert(key, marker),
            None => ranges.aborted.remove(&key),
        });

        self.aborted_count += usize::from(marker.is_some());
        self.aborted_count -= usize::from(before.is_some());
        let count = self.aborted_by_topic.entry(range.partition.topic).or_default();
        *count = *count + usize::from(marker.is_some()) - usize::from(before.is_some());
        if *count == 0 {
            self.aborted_by_topic.remove(&range.partition.topic);
        }
        self.removed_count += u64::from(marker.is_none());
    }

    /// Iterates over all aborted ranges in ascending order, each with the offset of its transaction
    /// marker.
    pub fn aborted(&self) -> impl Iterator<Item = (AbortedRange, Offset)> {
        self.partitions.iter().flat_map(|(&partition, ranges)| {
            ranges.aborted.iter().map(move |(&(producer, first), &marker)| {
                (AbortedRange { partition, producer, first }, marker)
            })
        })
    }

    /// Returns the number of aborted ranges in all partitions.
    pub fn aborted_count(&self) -> usize {
        self.aborted_count
    }

    /// Iterates over the topics that have aborted ranges.
    pub fn aborted_topics(&self) -> impl Iterator<Item = TopicId> {
        self.aborted_by_topic.keys().copied()
    }

    /// Returns the number of aborted ranges in the partitions of `topic`.
    pub fn aborted_in(&self, topic: TopicId) -> usize {
        self.aborted_by_topic.get(&topic).copied().unwrap_or(0)
    }

    /// Returns a counter that increases whenever an aborted range is removed.
    pub fn removed_count(&self) -> u64 {
        self.removed_count
    }

    /// Applies `change` to the transactions of `partition`, and forgets the partition if none is
    /// left.
    fn change<T>(&mut self, partition: PartitionId, change: impl FnOnce(&mut Ranges) -> T) -> T {
        let ranges = Arc::make_mut(self.partitions.entry(partition).or_default());
        let changed = change(ranges);
        if ranges.open.is_empty() && ranges.aborted.is_empty() {
            self.partitions.remove(&partition);
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ENVELOPE_BYTES, ProducerStamp};

    fn partition(index: u32) -> PartitionId {
        PartitionId::new(TopicId(16), index)
    }

    fn range(first: u64) -> AbortedRange {
        AbortedRange { partition: partition(0), producer: 7, first: Offset(first) }
    }

    fn envelope(id: u64, offset: u64, transaction: Option<TransactionRole>) -> Envelope {
        Envelope {
            base_offset: Offset(offset),
            producer: Some(ProducerStamp { id, epoch: 0, first_sequence: 0 }),
            transaction,
            ..Envelope::decode(&[0; ENVELOPE_BYTES]).unwrap()
        }
    }

    #[test]
    fn the_oldest_open_transaction_of_a_partition_is_found() {
        let mut index = TransactionIndex::default();
        index.set_open(partition(0), 7, Some(Offset(5)));
        index.set_open(partition(0), 8, Some(Offset(3)));
        let clone = index.clone();
        assert_eq!(index.first_open(partition(1)), None);
        index.set_open(partition(0), 8, None);
        assert_eq!(index.first_open(partition(0)), Some(Offset(5)));
        index.set_open(partition(0), 7, None);
        assert!(index.partitions.is_empty());
        assert_eq!(clone.first_open(partition(0)), Some(Offset(3)));
    }

    #[test]
    fn only_the_transactional_records_of_the_producer_in_a_range_are_aborted() {
        let mut index = TransactionIndex::default();
        index.set_aborted(range(2), Some(Offset(4)));
        index.set_aborted(range(7), Some(Offset(8)));
        let aborted = |number, id, role| -> Vec<u64> {
            (0..10)
                .filter(|at| index.is_aborted(partition(number), &envelope(id, *at, role)))
                .collect()
        };
        let records = Some(TransactionRole::Records);
        assert_eq!(aborted(0, 7, records), [2, 3, 7]);
        assert_eq!(aborted(0, 7, Some(TransactionRole::Copies)), [2, 3, 7]);
        for (number, id, role) in [
            (1, 7, records),
            (0, 6, records),
            (0, 8, records),
            (0, 7, None),
            (0, 7, Some(TransactionRole::Abort)),
        ] {
            assert!(aborted(number, id, role).is_empty(), "{number} {id} {role:?}");
        }
    }

    #[test]
    fn each_aborted_range_is_counted_once() {
        let mut index = TransactionIndex::default();
        for marker in [Some(Offset(4)), Some(Offset(4)), None, None] {
            index.set_aborted(range(2), marker);
            let expected = Vec::from_iter(marker.map(|marker| (range(2), marker)));
            assert_eq!(index.aborted().collect::<Vec<_>>(), expected);
            assert_eq!(index.aborted_count(), expected.len());
            assert_eq!(index.aborted_in(TopicId(16)), expected.len());
            assert_eq!(index.aborted_topics().count(), expected.len());
        }
        assert!(index.partitions.is_empty());
    }
}
