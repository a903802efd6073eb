//! The parked records of one partition, with the indexes that find the next one to deliver without
//! a scan.
//!
//! A *parked* record waits for a retry, or for an earlier record with its *ordering key*. That key
//! is the hash of the record's key if the consumer preserves key order, the same for all records
//! with partition order, and unique without an order. Only the first record of each ordering key is
//! ever *due*, and only if no leased record [blocks](ParkedQueue::blocking_leases) it.
//!
//! The first record of a key is the one with the lowest offset, unless another one has made HTTP
//! calls. A record that is redriven from a dead-letter topic must not overtake that one: it could
//! change the key's state, and with it a call that was already sent.
//!
//! A queue can *move a record to the back*, behind all others that wait; a *sequence number* orders
//! such records. In a stream module's lane, a record's *arrival* has the lane's clocks from when it
//! was parked. The record holds the clocks back to those values.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

use itertools::Itertools as _;
use logmill_model::{ChunkMap, ChunkSet, Clocks, Offset, Order, TimeDomain, Timestamp};

use crate::internal::{Arrival, ParkedCalls, ParkedRecord};
use crate::views::cursors::{Leases, ParkedRecords};

/// The ordering key that blocks the records of all keys. A record has it if its key is unknown, and
/// with partition order, all records have it.
pub(super) const UNKNOWN_KEY: u64 = 0;
/// The due time of a record that awaits the response to an HTTP call.
const NEVER: Timestamp = Timestamp(u64::MAX);
/// The due time of a record whose HTTP call has its response: in the past, but not zero, which
/// would mean that the record has not been tried.
const ANSWERED: Timestamp = Timestamp(1);

/// Returns the key by which a record with this key hash is ordered behind parked records: the hash
/// itself, or with partition order one key that all records share.
pub fn ordering_key(order: Order, key: u64) -> u64 {
    if order == Order::Partition { UNKNOWN_KEY } else { key }
}

/// The parked records of one partition, and their indexes.
#[derive(Debug, derive_more::Deref)]
pub(super) struct ParkedQueue {
    order: Order,
    #[deref]
    records: ParkedRecords,
    /// The ordering key and offset of each parked record.
    keys: ChunkSet<(u64, Offset)>,
    /// The ordering key and offset of each leased record. Empty if the consumer preserves no order.
    leased_keys: ChunkSet<(u64, Offset)>,
    /// The ordering key and offset of each parked record that has an [`Arrival`]. Redriven records
    /// have none, and any number of them may precede these.
    arrived_keys: ChunkSet<(u64, Offset)>,
    /// The ordering key and offset of each parked record that has made HTTP calls.
    keys_with_calls: ChunkSet<(u64, Offset)>,
    /// The due time and offset of the first record of each key, unless a lease blocks it.
    due: ChunkSet<(Timestamp, Offset)>,
    /// The first records of their keys that were due at the last call of
    /// [`oldest_due_records`](Self::oldest_due_records), in the order in which a queue delivers
    /// them; see [`position`]. Only queues use it.
    ready: ChunkSet<(u64, Offset)>,
    /// The time of the last call of [`oldest_due_records`](Self::oldest_due_records), as of which
    /// the index `ready` lists the due records. Until the first call, it is `None`, and that index
    /// is not maintained.
    ready_ts: Option<Timestamp>,
    /// The highest sequence number among the records that were moved to the back of the queue.
    last_sequence: u64,
    /// For the processing time, the time up to which processing-time timers are due, and the
    /// watermark: how many parked records hold that clock back to each time.
    clocks: [ChunkMap<Timestamp, u64>; 3],
    /// The keys whose first record has changed since the last call of
    /// [`take_changed_keys`](Self::take_changed_keys); `None` until the first call.
    changed_keys: Option<Vec<u64>>,
    /// The keys of the records that were removed since the last call of
    /// [`take_freed_keys`](super::take_freed_keys); `None` until the first call.
    pub(super) freed_keys: Option<Vec<u64>>,
}

impl ParkedQueue {
    /// Wraps these records. The indexes are empty until [`build_index`](Self::build_index) is
    /// called.
    pub(super) fn new(order: Order, records: ParkedRecords) -> Self {
        Self {
            order,
            records,
            keys: ChunkSet::default(),
            leased_keys: ChunkSet::default(),
            arrived_keys: ChunkSet::default(),
            keys_with_calls: ChunkSet::default(),
            due: ChunkSet::default(),
            ready: ChunkSet::default(),
            ready_ts: None,
            last_sequence: 0,
            clocks: Default::default(),
            changed_keys: None,
            freed_keys: None,
        }
    }

    /// Builds the indexes, which must still be empty. If a record's last failure is after `now`,
    /// because the clock was ahead, moves its retry earlier by the difference.
    pub(super) fn build_index(&mut self, leases: &Leases, now: Timestamp) {
        let mut keys = Vec::with_capacity(self.records.len());
        for (offset, record) in self.records.clone().range(..) {
            let ahead_ms =
                record.failed.as_ref().map_or(0, |failed| now.ms_until(failed.last_failed_ts));
            let mut due = due_at(record);
            if ahead_ms > 0 {
                let mut record = record.clone();
                if let Some(failed) = &mut record.failed {
                    failed.retry_at = failed.retry_at.minus_ms(ahead_ms);
                }
                due = due_at(&record);
                self.records.insert(offset, record);
            }
            self.track_arrival_and_clocks(offset, record);
            let key = self.key_of(offset, record);
            if record.calls.is_some() {
                self.keys_with_calls.insert((key, offset), ());
            }
            keys.push((key, offset, due));
        }

        if self.order != Order::None {
            let leased = leases.range(..).map(|(at, leased)| (self.key_of(at, &leased.record), at));
            self.leased_keys = leased.collect();
        }

        keys.sort_unstable();
        let may_be_first = |(key, offset, _): &&(u64, Offset, Timestamp)| {
            self.first_with_calls(*key).is_none_or(|first| first == *offset)
        };
        let firsts = keys.iter().filter(may_be_first).dedup_by(|one, other| one.0 == other.0);
        let firsts = firsts.filter(|(key, offset, _)| !self.waits_for_lease(*key, *offset));
        self.due = firsts.map(|(_, offset, due_at)| (*due_at, *offset)).collect();
        self.keys = keys.into_iter().map(|(key, offset, _)| (key, offset)).collect();
    }

    /// Adds a record that is not parked yet.
    pub(super) fn insert(&mut self, offset: Offset, record: ParkedRecord) {
        let key = self.key_of(offset, &record);
        self.track_arrival_and_clocks(offset, &record);
        self.update(key, |queue| {
            queue.keys.insert((key, offset), ());
            if record.calls.is_some() {
                queue.keys_with_calls.insert((key, offset), ());
            }
            queue.records.insert(offset, record);
        });
    }

    pub(super) fn remove(&mut self, offset: Offset) -> Option<ParkedRecord> {
        let key = self.key_of(offset, self.records.get(offset)?);
        let record = self.update(key, |queue| {
            queue.keys.remove(&(key, offset));
            if !queue.keys_with_calls.is_empty() {
                queue.keys_with_calls.remove(&(key, offset));
            }
            queue.records.remove(offset)
        })?;
        if record.arrival.is_some() {
            self.arrived_keys.remove(&(key, offset));
        }
        for (clock, time) in self.clocks.iter_mut().zip(clock_times(&record)) {
            clock.decrement(&time);
        }
        if let Some(freed_keys) = &mut self.freed_keys {
            freed_keys.push(key);
        }
        Some(record)
    }

    /// Adds a record that is being parked to the indexes of arrivals and of held-back clocks, and
    /// notes its sequence number if it was moved to the back.
    fn track_arrival_and_clocks(&mut self, offset: Offset, record: &ParkedRecord) {
        if record.arrival.is_some() {
            self.arrived_keys.insert((self.key_of(offset, record), offset), ());
        }
        self.last_sequence = self.last_sequence.max(sequence(record));
        for (clock, time) in self.clocks.iter_mut().zip(clock_times(record)) {
            clock.increment(&time);
        }
    }

    /// Notes that a record is leased, so that it blocks the parked records of its key.
    pub(super) fn begin_lease(&mut self, offset: Offset, record: &ParkedRecord) {
        // Without an order, no other record has its key.
        if self.order != Order::None {
            let key = self.key_of(offset, record);
            self.update(key, |queue| queue.leased_keys.insert((key, offset), ()));
        }
    }

    /// Notes that a record is no longer leased, so that the next parked record of its key can
    /// become due.
    pub(super) fn end_lease(&mut self, offset: Offset, record: &ParkedRecord) {
        if self.order != Order::None {
            let key = self.key_of(offset, record);
            self.update(key, |queue| queue.leased_keys.remove(&(key, offset)));
        }
    }

    /// Returns the earliest value to which any parked record holds back each clock of a stream
    /// module; `None` if no record does.
    pub(super) fn earliest_clocks(&self) -> Option<Clocks> {
        let [processing, due, watermark] =
            self.clocks.each_ref().map(|counts| counts.first_key().copied());
        let held_ms = due?.ms_until(processing?);
        Some(Clocks { processing: processing?, watermark: watermark?, held_ms })
    }

    /// Returns the [`Arrival`] of the parked record with the lowest offset, among those of this key
    /// that have one.
    pub(super) fn first_arrival(&self, key: u64) -> Option<&Arrival> {
        let offset = with_key(&self.arrived_keys, key, Offset::ZERO).next()?;
        self.records.get(offset)?.arrival.as_deref()
    }

    /// Whether a new record with this key hash has to wait for a parked or leased record.
    pub(super) fn blocks(&self, key: u64) -> bool {
        self.order != Order::None && [key, UNKNOWN_KEY].into_iter().any(|key| self.has_key(key))
    }

    pub(super) fn is_due(&self, offset: Offset, now: Timestamp) -> bool {
        let Some(record) = self.records.get(offset) else { return false };
        let first = self.first_of(self.key_of(offset, record));
        due_at(record) <= now && first.is_some_and(|first| first.offset() == offset)
    }

    pub(super) fn next_due(&self) -> Option<Timestamp> {
        self.firsts().next().map(|(due_at, _)| due_at)
    }

    /// Iterates over the due time and offset of the first record of each key, earliest first. Omits
    /// records that await the response to an HTTP call.
    pub(super) fn firsts(&self) -> impl Iterator<Item = (Timestamp, Offset)> + '_ {
        self.due.keys(..(NEVER, Offset::ZERO))
    }

    /// Iterates over the offsets of the records that are first for their keys and due by `now`, the
    /// longest due first.
    pub(super) fn first_due(&self, now: Timestamp) -> impl Iterator<Item = Offset> + '_ {
        self.due.keys(..=last_at(now)).map(|(_, offset)| offset)
    }

    /// Returns up to `max` parked records to read now: the due first record of each key and, if
    /// that is untried, the untried records that follow it.
    ///
    /// Prefers the lowest offsets across all due keys, since neighbors share a batch. Taking one
    /// key after the other would read each batch once for every key.
    pub(super) fn due_records(&self, now: Timestamp, max: usize) -> BTreeSet<Offset> {
        let untried =
            |offset: Offset| self.records.get(offset).filter(|record| record.failed.is_none());
        let queues = self.first_due(now).take(max).map(|first| {
            let key = untried(first).map(|record| self.key_of(first, record));
            let later =
                key.into_iter().flat_map(move |key| self.offsets_with_key(key, first.next()));
            std::iter::once(first).chain(later.take_while(|offset| untried(*offset).is_some()))
        });
        queues.kmerge().take(max).collect()
    }

    /// Returns up to `max` records that are first for their keys and due by `now`: the highest
    /// priority first, and within a priority by offset, followed by those that were moved to the
    /// back.
    pub(super) fn oldest_due_records(&mut self, now: Timestamp, max: usize) -> VecDeque<Offset> {
        let before = self.ready_ts.replace(now);
        // The records between the two times enter `ready`, or leave it if the clock has gone back.
        let from = before.map_or(Bound::Unbounded, |time| Bound::Excluded(last_at(time.min(now))));
        let to = Bound::Included(last_at(before.map_or(now, |time| time.max(now))));
        for (due_at, offset) in self.due.keys((from, to)) {
            let Some(record) = self.records.get(offset) else { continue };
            if due_at <= now {
                self.ready.insert(position(offset, record), ());
            } else {
                self.ready.remove(&position(offset, record));
            }
        }
        self.ready.keys(..).take(max).map(|(_, offset)| offset).collect()
    }

    /// Returns the sequence number that puts a record behind all others that were moved to the back
    /// of the queue.
    pub(super) fn next_sequence(&self) -> u64 {
        self.last_sequence + 1
    }

    /// Returns the keys whose first record has changed since the last call. The first call returns
    /// all keys.
    pub(super) fn take_changed_keys(&mut self) -> Vec<u64> {
        let all = || self.keys.keys(..).map(|(key, _)| key).dedup().collect();
        self.changed_keys.replace(Vec::new()).unwrap_or_else(all)
    }

    /// Sets whether this partition's first record of a key is also the first among all inputs of
    /// the lane. If not, it is not due.
    pub(super) fn set_first(&mut self, key: u64, is_first: bool) {
        if let Some(first) = self.first_of(key) {
            self.set_due(first, is_first);
        }
    }

    /// Whether any parked or leased record has this ordering key.
    fn has_key(&self, key: u64) -> bool {
        self.is_leased(key) || self.offsets_with_key(key, Offset::ZERO).next().is_some()
    }

    fn is_leased(&self, key: u64) -> bool {
        !self.leased_keys.is_empty() && self.leased_with_key(key, Offset::ZERO).next().is_some()
    }

    /// Iterates over the leased records that the parked record at `offset` has to wait for: all
    /// that have its key. But if the parked record has itself returned from a lease, which may
    /// still have later records of its key, it waits only for the earlier ones. That exception does
    /// not apply to a redriven record.
    pub(super) fn blocking_leases(
        &self,
        key: u64,
        offset: Offset,
    ) -> impl Iterator<Item = Offset> + '_ {
        let has_left_run = move || {
            let record = self.records.get(offset);
            record.is_some_and(|record| record.ended_leases.is_some() && record.place.is_none())
        };
        let leased = self.leased_with_key(key, Offset::ZERO);
        leased.take_while(move |leased| *leased < offset || !has_left_run())
    }

    fn waits_for_lease(&self, key: u64, offset: Offset) -> bool {
        !self.leased_keys.is_empty() && self.blocking_leases(key, offset).next().is_some()
    }

    /// Returns the ordering key of a record. Without an order, it is derived from the offset, so
    /// that no other record shares it.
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
        with_key(&self.keys, key, from)
    }

    pub(super) fn leased_with_key(
        &self,
        key: u64,
        from: Offset,
    ) -> impl Iterator<Item = Offset> + '_ {
        with_key(&self.leased_keys, key, from)
    }

    /// Returns the lowest offset among the parked records of a key that have made HTTP calls.
    pub(super) fn first_with_calls(&self, key: u64) -> Option<Offset> {
        if self.keys_with_calls.is_empty() {
            return None;
        }
        with_key(&self.keys_with_calls, key, Offset::ZERO).next()
    }

    /// Returns the next parked record of a key to deliver; `None` if the key has none, or a lease
    /// blocks it.
    fn first_of(&self, key: u64) -> Option<FirstOfKey> {
        let lowest = || self.offsets_with_key(key, Offset::ZERO).next();
        let offset = self.first_with_calls(key).or_else(lowest)?;
        let record = self.records.get(offset)?;
        if self.waits_for_lease(key, offset) {
            return None;
        }
        Some(FirstOfKey { due_at: due_at(record), position: position(offset, record) })
    }

    /// Returns the due time and offset of the parked record of a key with the lowest offset,
    /// regardless of any leases that block it.
    pub(super) fn first_parked(&self, key: u64) -> Option<(Timestamp, Offset)> {
        let first = self.offsets_with_key(key, Offset::ZERO).next()?;
        Some((due_at(self.records.get(first)?), first))
    }

    /// Calls `update` to change the parked or leased records of one key, and then updates which of
    /// the key's records is in the index of due records.
    fn update<T>(&mut self, key: u64, update: impl FnOnce(&mut Self) -> T) -> T {
        let before = self.first_of(key);
        let updated = update(self);
        let after = self.first_of(key);
        if before != after {
            if let Some(first) = before {
                self.set_due(first, false);
            }
            if let Some(first) = after {
                self.set_due(first, true);
            }
            if let Some(changed_keys) = &mut self.changed_keys {
                changed_keys.push(key);
            }
        }
        updated
    }

    /// Adds the first record of a key to the indexes of due records if `is_due` is set, and
    /// otherwise removes it from them.
    fn set_due(&mut self, first: FirstOfKey, is_due: bool) {
        let FirstOfKey { due_at, position } = first;
        let offset = first.offset();
        if is_due {
            self.due.insert((due_at, offset), ());
            if Some(due_at) <= self.ready_ts {
                self.ready.insert(position, ());
            }
        } else {
            self.due.remove(&(due_at, offset));
            self.ready.remove(&position);
        }
    }
}

/// The parked record of a key that is next to be delivered.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FirstOfKey {
    due_at: Timestamp,
    /// The record's sort key in the order in which a queue delivers due records; see [`position`].
    position: (u64, Offset),
}

impl FirstOfKey {
    fn offset(self) -> Offset {
        self.position.1
    }
}

/// Iterates over the offsets from `from` on that an index has for one ordering key.
fn with_key(
    index: &ChunkSet<(u64, Offset)>,
    key: u64,
    from: Offset,
) -> impl Iterator<Item = Offset> + '_ {
    index.keys((key, from)..=last_at(key)).map(|(_, offset)| offset)
}

/// Returns the highest possible entry of a `(value, offset)` index that has this value, for use as
/// an inclusive upper bound.
pub(super) fn last_at<T>(value: T) -> (T, Offset) {
    (value, Offset(u64::MAX))
}

/// Returns the three times to which a parked record holds back the clocks of a stream module's
/// lane: the processing time, the time up to which processing-time timers are due, and the
/// watermark. It is empty for a record without an [`Arrival`].
fn clock_times(record: &ParkedRecord) -> impl Iterator<Item = Timestamp> {
    let clocks = record.arrival.as_ref().map(|arrival| arrival.settled()).into_iter();
    clocks.flat_map(|held| [held.processing, held.get(TimeDomain::Processing), held.watermark])
}

/// Returns the sort key by which a queue delivers due records: the highest priority first, and
/// within a priority by offset, followed by the records that were moved to the back. The priority
/// takes the top 8 bits of the first field, and the sequence number the rest.
fn position(offset: Offset, record: &ParkedRecord) -> (u64, Offset) {
    ((u64::from(u8::MAX - record.priority) << 56) | sequence(record), offset)
}

/// Returns the sequence number of a record that was moved to the back of the queue, from 1; 0 for
/// any other record.
fn sequence(record: &ParkedRecord) -> u64 {
    record.requeued.as_ref().map_or(0, |requeued| requeued.sequence)
}

/// Returns when a record is due, once it is the first of its key. That is time zero if it has had
/// no attempt and no delay.
fn due_at(record: &ParkedRecord) -> Timestamp {
    match record.calls {
        Some(ParkedCalls::Awaiting(_)) => NEVER,
        Some(ParkedCalls::Answered(_)) => ANSWERED,
        _ => record.failed.as_ref().map_or(Timestamp::ZERO, |failed| failed.retry_at),
    }
}

#[cfg(test)]
mod tests;
