//! Parked records, which wait for a retry or for an earlier record with their key. To preserve
//! order, only the first record of each key is ever due, and none while a record with that key is
//! leased.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Range;

use itertools::Itertools as _;
use logmill_model::{Offset, Order, Timestamp};

use super::ParkedLimits;
use crate::internal::ParkedRecord;

/// Stands for an unknown key, which blocks all others. With partition order, all records use it.
pub(super) const UNKNOWN_KEY: u64 = 0;

/// The key under which a record with this key hash waits behind parked records.
pub fn ordering_key(order: Order, key: u64) -> u64 {
    if order == Order::Partition { UNKNOWN_KEY } else { key }
}

#[derive(Debug)]
pub(super) struct ParkedQueue {
    order: Order,
    records: BTreeMap<Offset, ParkedRecord>,
    keys: BTreeSet<(u64, Offset)>,
    /// The [`position`] of each record.
    positions: BTreeSet<(u64, Offset)>,
    /// The first record of each key, by when it is due.
    due: BTreeSet<(Timestamp, Offset)>,
    /// How many records of each key are leased.
    leased_keys: HashMap<u64, u32>,
    /// How many records are leased.
    leased: u64,
    /// The size of all parked and leased records.
    bytes: u64,
}

impl ParkedQueue {
    pub(super) fn new(order: Order) -> Self {
        let (records, keys, positions, due, leased_keys) = Default::default();
        Self { order, records, keys, positions, due, leased_keys, leased: 0, bytes: 0 }
    }

    /// Adds a record that is not in the queue yet.
    pub(super) fn insert(&mut self, offset: Offset, record: ParkedRecord) {
        let key = self.key_of(offset, &record);
        self.update(key, |queue| {
            queue.bytes += u64::from(record.bytes);
            queue.keys.insert((key, offset));
            queue.positions.insert(position(offset, &record));
            queue.records.insert(offset, record);
        });
    }

    pub(super) fn remove(&mut self, offset: Offset) -> Option<ParkedRecord> {
        let key = self.key_of(offset, self.records.get(&offset)?);
        self.update(key, |queue| {
            queue.keys.remove(&(key, offset));
            let record = queue.records.remove(&offset)?;
            queue.positions.remove(&position(offset, &record));
            queue.bytes -= u64::from(record.bytes);
            Some(record)
        })
    }

    /// Tracks a leased record, which is not parked.
    pub(super) fn begin_lease(&mut self, offset: Offset, record: &ParkedRecord) {
        self.leased += 1;
        self.bytes += u64::from(record.bytes);
        // Without an order, no other record has its key.
        if self.order != Order::None {
            let key = self.key_of(offset, record);
            self.update(key, |queue| *queue.leased_keys.entry(key).or_default() += 1);
        }
    }

    /// Stops tracking a leased record.
    pub(super) fn end_lease(&mut self, offset: Offset, record: &ParkedRecord) {
        self.leased -= 1;
        self.bytes -= u64::from(record.bytes);
        if self.order != Order::None {
            let key = self.key_of(offset, record);
            self.update(key, |queue| {
                if let Entry::Occupied(mut leased) = queue.leased_keys.entry(key) {
                    *leased.get_mut() -= 1;
                    if *leased.get() == 0 {
                        leased.remove();
                    }
                }
            });
        }
    }

    /// Whether no record is parked or leased.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty() && self.leased == 0
    }

    #[inline]
    pub(super) fn get(&self, offset: Offset) -> Option<&ParkedRecord> {
        self.records.get(&offset)
    }

    pub(super) fn range(
        &self,
        range: Range<Offset>,
    ) -> impl Iterator<Item = (Offset, &ParkedRecord)> {
        self.records.range(range).map(|(offset, record)| (*offset, record))
    }

    /// Whether a later record of this key has to wait.
    pub(super) fn blocks(&self, key: u64) -> bool {
        self.order != Order::None && [key, UNKNOWN_KEY].into_iter().any(|key| self.has_key(key))
    }

    /// The size of all parked and leased records.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether a record of this size may be parked out of turn. A single one may exceed the limit.
    pub(super) fn has_room_for(&self, bytes: u32, limits: ParkedLimits) -> bool {
        let bytes = self.bytes.saturating_add(bytes.into());
        self.len() < limits.records && (bytes <= limits.bytes || self.is_empty())
    }

    pub(super) fn is_due(&self, offset: Offset, now: Timestamp) -> bool {
        let due_at = self.get(offset).map(due_at).filter(|due_at| *due_at <= now);
        due_at.is_some_and(|due_at| self.due.contains(&(due_at, offset)))
    }

    pub(super) fn next_due(&self) -> Option<Timestamp> {
        self.due.first().map(|(due_at, _)| *due_at)
    }

    /// The first record of each key, by when it is due.
    pub(super) fn firsts(&self) -> impl Iterator<Item = (Timestamp, Offset)> + '_ {
        self.due.iter().copied()
    }

    /// The first record of each key, if it is due.
    pub(super) fn first_due(&self, now: Timestamp) -> impl Iterator<Item = Offset> + '_ {
        self.due.iter().take_while(move |(due_at, _)| *due_at <= now).map(|(_, offset)| *offset)
    }

    pub(super) fn due_records(&self, now: Timestamp, max: usize) -> BTreeSet<Offset> {
        let is_untried = |offset: &Offset| self.records[offset].failed.is_none();
        let mut due = BTreeSet::new();
        for (_, first) in self.due.iter().take_while(|(due_at, _)| *due_at <= now) {
            let room = max - due.len();
            if room == 0 {
                break;
            }
            due.insert(*first);
            if is_untried(first) {
                let key = self.key_of(*first, &self.records[first]);
                let later = self.offsets_with_key(key, first.next()).take_while(is_untried);
                due.extend(later.take(room - 1));
            }
        }
        due
    }

    /// Up to `max` records that are first for their keys and due, by [`position`].
    pub(super) fn oldest_due_records(&self, now: Timestamp, max: usize) -> VecDeque<Offset> {
        // This saves passing the records that are not due.
        if self.first_due(now).nth(max).is_none() {
            let positions =
                self.first_due(now).map(|offset| position(offset, &self.records[&offset]));
            return positions.sorted_unstable().map(|(_, offset)| offset).collect();
        }
        let offsets = self.positions.iter().map(|(_, offset)| *offset);
        offsets.filter(|offset| self.is_due(*offset, now)).take(max).collect()
    }

    /// The sequence number that puts a requeued record behind all others.
    pub(super) fn next_sequence(&self) -> u64 {
        self.positions.last().map_or(0, |(sequence, _)| *sequence) + 1
    }

    /// How many records are parked or leased.
    pub(super) fn len(&self) -> u64 {
        self.records.len() as u64 + self.leased
    }

    fn has_key(&self, key: u64) -> bool {
        self.leased_keys.contains_key(&key)
            || self.offsets_with_key(key, Offset::ZERO).next().is_some()
    }

    pub(super) fn key_of(&self, offset: Offset, record: &ParkedRecord) -> u64 {
        match self.order {
            Order::Partition | Order::Key => ordering_key(self.order, record.key),
            Order::None => offset.0.saturating_add(1),
        }
    }

    pub(super) fn offsets_with_key(
        &self,
        key: u64,
        from: Offset,
    ) -> impl Iterator<Item = Offset> + '_ {
        self.keys.range((key, from)..=(key, Offset(u64::MAX))).map(|(_, offset)| *offset)
    }

    /// The next deliverable record of a key, and when it is due.
    fn first_of(&self, key: u64) -> Option<(Timestamp, Offset)> {
        if self.leased_keys.contains_key(&key) {
            return None;
        }
        self.first_parked(key)
    }

    /// The first parked record of a key, and when it is due unless the key is leased.
    pub(super) fn first_parked(&self, key: u64) -> Option<(Timestamp, Offset)> {
        let first = self.offsets_with_key(key, Offset::ZERO).next()?;
        Some((due_at(&self.records[&first]), first))
    }

    /// Updates the records of a key, and which of them is due.
    fn update<T>(&mut self, key: u64, update: impl FnOnce(&mut Self) -> T) -> T {
        let before = self.first_of(key);
        let updated = update(self);
        let after = self.first_of(key);
        if before != after {
            before.map(|first| self.due.remove(&first));
            after.map(|first| self.due.insert(first));
        }
        updated
    }
}

/// Orders records by offset, followed by those that were moved to the back.
fn position(offset: Offset, record: &ParkedRecord) -> (u64, Offset) {
    (record.requeued.as_ref().map_or(0, |requeued| requeued.sequence), offset)
}

/// When a record is due once it is the first of its key.
fn due_at(record: &ParkedRecord) -> Timestamp {
    record.failed.as_ref().map_or(Timestamp::ZERO, |failed| failed.retry_at)
}

#[cfg(test)]
mod tests;
