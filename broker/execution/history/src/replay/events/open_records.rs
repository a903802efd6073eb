//! Tracks the *open* records of a replayed lane: those that it has read, but not finished, at one
//! point of its history.
//!
//! An attempt that a replay inserts must not overtake an open record with the same key. The lane's
//! recorded attempts show the records that await a retry or an HTTP response. The records that wait
//! behind those have had no attempt, and show only as gaps among the attempted offsets.
//!
//! Each open or inserted record gets an *arrival number*, which increases in the order in which the
//! records reach the lane.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use logmill_model::{Offset, Order, PartitionId, RecordView as _};
use logmill_runtime::lanes::stream::key_hash_of;
use logmill_state::internal::RecordPosition;

use crate::replay::Result;
use crate::replay::history::HistoryReader;

/// A hash that is equal for all records that a lane must process in order: those with the same key,
/// or all records if it keeps the order of whole partitions.
pub(super) type OrderingKey = u64;

/// The open records of one lane, at the point that its replay has reached.
pub(super) struct OpenRecords {
    order: Order,
    /// The open records, by their position.
    records: HashMap<RecordPosition, OpenRecord>,
    /// The arrival numbers of the open records of each ordering key.
    arrivals: HashMap<OrderingKey, BTreeSet<u64>>,
    last_arrival: u64,
    /// For each source partition, the part that the lane is not known to have read.
    unread: BTreeMap<PartitionId, Unread>,
    /// Reads the keys of the records that have had no attempt.
    reader: HistoryReader,
}

/// The position of an open record in the queue of its ordering key.
struct OpenRecord {
    key: OrderingKey,
    arrival: u64,
}

/// The part of a source partition that the lane is not known to have read.
struct Unread {
    from: Offset,
    /// The first record of this part, as a cache. `None` until it has been looked up.
    first: Option<UnreadRecord>,
}

/// A record that has had no attempt.
#[derive(Clone, Copy)]
struct UnreadRecord {
    offset: Offset,
    /// The record's ordering key, or `None` if it waits for no other record.
    key: Option<OrderingKey>,
}

impl OpenRecords {
    /// Creates an empty set. `starts` has the first unread offset of each of the lane's source
    /// partitions.
    pub(super) fn new(
        order: Order,
        reader: HistoryReader,
        starts: impl IntoIterator<Item = (PartitionId, Offset)>,
    ) -> Self {
        let unread =
            starts.into_iter().map(|(source, from)| (source, Unread { from, first: None }));
        Self {
            order,
            records: HashMap::new(),
            arrivals: HashMap::new(),
            last_arrival: 0,
            unread: unread.collect(),
            reader,
        }
    }

    /// Returns the ordering key of a record with this key, or `None` if the record waits for no
    /// other.
    pub(super) fn ordering_key(&self, key: Option<&[u8]>) -> Option<OrderingKey> {
        match self.order {
            Order::Partition => Some(key_hash_of(self.order, &[])),
            _ => key.map(|key| key_hash_of(self.order, key)),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns the arrival number of the oldest open record with this ordering key.
    pub(super) fn first_arrival(&self, key: OrderingKey) -> Option<u64> {
        self.arrivals.get(&key)?.first().copied()
    }

    /// Allocates the arrival number for the next record that reaches the lane.
    pub(super) fn next_arrival(&mut self) -> u64 {
        self.last_arrival += 1;
        self.last_arrival
    }

    /// Adds a record behind the open records of its key, unless it is open already.
    pub(super) fn open(&mut self, record: RecordPosition, key: OrderingKey) {
        if !self.records.contains_key(&record) {
            let arrival = self.next_arrival();
            self.records.insert(record, OpenRecord { key, arrival });
            self.arrivals.entry(key).or_default().insert(arrival);
        }
    }

    /// Removes a record that has finished. Returns its ordering key if it was open.
    pub(super) fn close(&mut self, record: RecordPosition) -> Option<OrderingKey> {
        if self.records.is_empty() {
            return None;
        }
        let OpenRecord { key, arrival } = self.records.remove(&record)?;
        let arrivals = self.arrivals.entry(key).or_default();
        arrivals.remove(&arrival);
        if arrivals.is_empty() {
            self.arrivals.remove(&key);
        }
        Some(key)
    }

    /// Records that the lane has made its first attempt at a record, and so has read all earlier
    /// records of that partition.
    pub(super) fn note_read(&mut self, record: RecordPosition) -> Result<()> {
        if !self.is_empty() {
            self.open_waiting_before(record)?;
        }
        if let Some(unread) = self.unread.get_mut(&record.partition) {
            unread.from = unread.from.max(record.offset.next());
        }
        Ok(())
    }

    /// Opens the records before `position` that have had no attempt because they wait behind an
    /// open record. Returns `false` at the first record that has no such reason, since the lane may
    /// not have read it yet.
    pub(super) fn open_waiting_before(&mut self, position: RecordPosition) -> Result<bool> {
        let RecordPosition { partition, offset: end } = position;
        while let Some(UnreadRecord { offset, key }) = self.first_unread(partition, end)? {
            match key.filter(|key| self.arrivals.contains_key(key)) {
                Some(key) => self.open(RecordPosition { partition, offset }, key),
                None => return Ok(false),
            }
            self.unread.entry(partition).and_modify(|unread| unread.from = offset.next());
        }
        Ok(true)
    }

    /// Returns the first record before the offset `end` that the lane is not known to have read.
    fn first_unread(
        &mut self,
        partition: PartitionId,
        end: Offset,
    ) -> Result<Option<UnreadRecord>> {
        let Some(&Unread { from, mut first }) = self.unread.get(&partition) else {
            return Ok(None);
        };
        if from >= end {
            return Ok(None);
        }

        if first.is_none_or(|first| first.offset < from) {
            let found = self.reader.first_from(RecordPosition { partition, offset: from })?;
            first = found.map(|(offset, stored)| UnreadRecord {
                offset,
                key: self.ordering_key(stored.record.key()),
            });
            self.unread.insert(partition, Unread { from, first });
        }
        Ok(first.filter(|first| first.offset < end))
    }

    /// Frees the batches that the reader has cached.
    pub(super) fn shrink(&mut self) {
        self.reader.shrink();
    }
}
