//! The records that a lane has read, but not finished, at one point of its history.
//!
//! An inserted attempt must not overtake such a record if it has the same key. Decisions show the records that await a retry
//! or a response. Those that wait behind them have had no attempt, and show only as gaps among the attempted offsets.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use logmill_model::{Offset, Order, PartitionId, RecordView as _};
use logmill_runtime::lanes::stream::key_hash_of;
use logmill_state::internal::RecordPosition;

use crate::replay::Result;
use crate::replay::history::HistoryReader;

/// A hash that is equal for the records whose order a lane keeps.
pub(super) type OrderingKey = u64;

pub(super) struct OpenRecords {
    order: Order,
    /// Each record with its key and its arrival number.
    records: HashMap<RecordPosition, (OrderingKey, u64)>,
    /// The arrival numbers of each key's records.
    arrivals: HashMap<OrderingKey, BTreeSet<u64>>,
    last_arrival: u64,
    /// For each source, the first offset that the lane is not known to have read.
    unread: BTreeMap<PartitionId, Unread>,
    /// Reads the keys of the records that have had no attempt.
    reader: HistoryReader,
}

struct Unread {
    from: Offset,
    /// The offset and key of the first record at or after `from`; `None` until that record has been read.
    first: Option<(Offset, Option<OrderingKey>)>,
}

impl OpenRecords {
    /// Begins without open records, at these offsets of the lane's sources.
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

    /// `None` for a record that waits for no other.
    pub(super) fn ordering_key(&self, key: Option<&[u8]>) -> Option<OrderingKey> {
        match self.order {
            Order::Partition => Some(key_hash_of(self.order, &[])),
            _ => key.map(|key| key_hash_of(self.order, key)),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// The arrival number of a key's first open record.
    pub(super) fn first_arrival(&self, key: OrderingKey) -> Option<u64> {
        self.arrivals.get(&key)?.first().copied()
    }

    /// The number of the next record that arrives.
    pub(super) fn next_arrival(&mut self) -> u64 {
        self.last_arrival += 1;
        self.last_arrival
    }

    pub(super) fn open(&mut self, record: RecordPosition, key: OrderingKey) {
        if !self.records.contains_key(&record) {
            let arrival = self.next_arrival();
            self.records.insert(record, (key, arrival));
            self.arrivals.entry(key).or_default().insert(arrival);
        }
    }

    /// Removes a record, and returns its key if it was open.
    pub(super) fn close(&mut self, record: RecordPosition) -> Option<OrderingKey> {
        if self.records.is_empty() {
            return None;
        }
        let (key, arrival) = self.records.remove(&record)?;
        let arrivals = self.arrivals.entry(key).or_default();
        arrivals.remove(&arrival);
        if arrivals.is_empty() {
            self.arrivals.remove(&key);
        }
        Some(key)
    }

    /// Accounts for the first attempt at a record of a source.
    pub(super) fn note_read(&mut self, record: RecordPosition) -> Result<()> {
        if !self.is_empty() {
            self.open_waiting_before(record)?;
        }
        if let Some(unread) = self.unread.get_mut(&record.partition) {
            unread.from = unread.from.max(record.offset.next());
        }
        Ok(())
    }

    /// Opens the records before a position that have had no attempt, because they wait behind an open one. Returns false if one of
    /// them has no such reason, since the lane may not have read it yet.
    pub(super) fn open_waiting_before(&mut self, position: RecordPosition) -> Result<bool> {
        let RecordPosition { partition, offset: end } = position;
        while let Some((offset, key)) = self.first_unread(partition, end)? {
            match key.filter(|key| self.arrivals.contains_key(key)) {
                Some(key) => self.open(RecordPosition { partition, offset }, key),
                None => return Ok(false),
            }
            self.unread.entry(partition).and_modify(|unread| unread.from = offset.next());
        }
        Ok(true)
    }

    /// The first record before the offset `end` that the lane is not known to have read, and its key.
    fn first_unread(
        &mut self,
        partition: PartitionId,
        end: Offset,
    ) -> Result<Option<(Offset, Option<OrderingKey>)>> {
        let Some(&Unread { from, mut first }) = self.unread.get(&partition) else {
            return Ok(None);
        };
        if from >= end {
            return Ok(None);
        }
        if first.is_none_or(|(offset, _)| offset < from) {
            let found = self.reader.first_from(RecordPosition { partition, offset: from })?;
            first = found.map(|(offset, stored)| (offset, self.ordering_key(stored.record.key())));
            self.unread.insert(partition, Unread { from, first });
        }
        Ok(first.filter(|(offset, _)| *offset < end))
    }

    /// Frees the batches that it has read.
    pub(super) fn shrink(&mut self) {
        self.reader.shrink();
    }
}
