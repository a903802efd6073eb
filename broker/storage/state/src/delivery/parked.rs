//! Parked records, which wait for a retry or for an earlier record with their key. To preserve
//! order, only the first record of each key is ever due, and only if no leased record
//! [blocks](ParkedQueue::blocking_leases) it.
//!
//! The first record of a key is the one with the lowest offset, unless another one has made HTTP calls. A redriven record must
//! not overtake that one: it could change the key's state, and with it a call that was already sent.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

use itertools::Itertools as _;
use logmill_model::{ChunkMap, ChunkSet, Clocks, Offset, Order, TimeDomain, Timestamp};

use crate::internal::{Arrival, ParkedCalls, ParkedRecord};
use crate::views::cursors::{Leases, ParkedRecords};

/// Stands for an unknown key, which blocks all others. With partition order, all records use it.
pub(super) const UNKNOWN_KEY: u64 = 0;
/// The due time of a record that awaits the result of a call.
const NEVER: Timestamp = Timestamp(u64::MAX);
/// The due time of a record whose call has its result. Zero would mean that the record has not been tried.
const ANSWERED: Timestamp = Timestamp(1);

/// The key under which a record with this key hash waits behind parked records.
pub fn ordering_key(order: Order, key: u64) -> u64 {
    if order == Order::Partition { UNKNOWN_KEY } else { key }
}

#[derive(Debug, derive_more::Deref)]
pub(super) struct ParkedQueue {
    order: Order,
    #[deref]
    records: ParkedRecords,
    keys: ChunkSet<(u64, Offset)>,
    /// As `keys`, for the leased records. Empty without an order.
    leased_keys: ChunkSet<(u64, Offset)>,
    /// As `keys`, for the records that have an [`Arrival`]. Redriven records have none, and any number
    /// of them may precede these.
    arrived_keys: ChunkSet<(u64, Offset)>,
    /// As `keys`, for the records that have made HTTP calls.
    keys_with_calls: ChunkSet<(u64, Offset)>,
    /// The first record of each key, by when it is due.
    due: ChunkSet<(Timestamp, Offset)>,
    /// Those of `due` that are due by `ready_ts`, by [`position`]. Only sessions need it.
    ready: ChunkSet<(u64, Offset)>,
    ready_ts: Option<Timestamp>,
    /// The highest sequence number of a requeued record.
    last_sequence: u64,
    /// How many records hold each of the [`clock_times`] back to each time.
    clocks: [ChunkMap<Timestamp, u64>; 3],
    /// Tracked from the first call of [`take_changed_keys`](Self::take_changed_keys).
    changed_keys: Option<Vec<u64>>,
    /// The keys of removed records. Tracked from the first call of [`take_freed_keys`](super::take_freed_keys).
    pub(super) freed_keys: Option<Vec<u64>>,
}

impl ParkedQueue {
    /// A queue whose indexes lack these records until they are [built](Self::build_index).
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

    /// Indexes the records of a new queue. The retry of one that failed after `now` moves back by the difference.
    pub(super) fn build_index(&mut self, leases: &Leases, now: Timestamp) {
        let mut keys = Vec::with_capacity(self.records.len());
        for (offset, record) in self.records.clone().range(..) {
            let ahead_ms = record.failed.as_ref().map_or(0, |at| now.ms_until(at.last_failed_ts));
            let mut due = due_at(record);
            if ahead_ms > 0 {
                let mut record = record.clone();
                if let Some(failed) = &mut record.failed {
                    failed.retry_at = failed.retry_at.minus_ms(ahead_ms);
                }
                due = due_at(&record);
                self.records.insert(offset, record);
            }
            self.count(offset, record);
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

    /// Adds a record that is not in the queue yet.
    pub(super) fn insert(&mut self, offset: Offset, record: ParkedRecord) {
        let key = self.key_of(offset, &record);
        self.count(offset, &record);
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
        self.freed_keys.iter_mut().for_each(|freed| freed.push(key));
        Some(record)
    }

    /// Accounts for the position and the clocks of a record that is added.
    fn count(&mut self, offset: Offset, record: &ParkedRecord) {
        if record.arrival.is_some() {
            self.arrived_keys.insert((self.key_of(offset, record), offset), ());
        }
        self.last_sequence = self.last_sequence.max(sequence(record));
        for (clock, time) in self.clocks.iter_mut().zip(clock_times(record)) {
            clock.increment(&time);
        }
    }

    /// Tracks a leased record, which is not parked.
    pub(super) fn begin_lease(&mut self, offset: Offset, record: &ParkedRecord) {
        // Without an order, no other record has its key.
        if self.order != Order::None {
            let key = self.key_of(offset, record);
            self.update(key, |queue| queue.leased_keys.insert((key, offset), ()));
        }
    }

    /// Stops tracking a leased record.
    pub(super) fn end_lease(&mut self, offset: Offset, record: &ParkedRecord) {
        if self.order != Order::None {
            let key = self.key_of(offset, record);
            self.update(key, |queue| queue.leased_keys.remove(&(key, offset)));
        }
    }

    /// The earliest value of each clock that a record holds back; `None` if none does.
    pub(super) fn earliest_clocks(&self) -> Option<Clocks> {
        let [processing, due, watermark] = self.clocks.each_ref().map(|at| at.first_key().copied());
        let held_ms = due?.ms_until(processing?);
        Some(Clocks { processing: processing?, watermark: watermark?, held_ms })
    }

    /// The arrival of the first record of a key that has one.
    pub(super) fn first_arrival(&self, key: u64) -> Option<&Arrival> {
        let offset = with_key(&self.arrived_keys, key, Offset::ZERO).next()?;
        self.records.get(offset)?.arrival.as_deref()
    }

    /// Whether a later record of this key has to wait.
    pub(super) fn blocks(&self, key: u64) -> bool {
        self.order != Order::None && [key, UNKNOWN_KEY].into_iter().any(|key| self.has_key(key))
    }

    pub(super) fn is_due(&self, offset: Offset, now: Timestamp) -> bool {
        let Some(record) = self.records.get(offset) else { return false };
        let first = self.first_of(self.key_of(offset, record));
        due_at(record) <= now && first.is_some_and(|(_, (_, first))| first == offset)
    }

    pub(super) fn next_due(&self) -> Option<Timestamp> {
        self.firsts().next().map(|(due_at, _)| due_at)
    }

    /// The first record of each key, by when it is due. Omits those that await the result of a call.
    pub(super) fn firsts(&self) -> impl Iterator<Item = (Timestamp, Offset)> + '_ {
        self.due.keys(..(NEVER, Offset::ZERO))
    }

    /// The first record of each key, if it is due.
    pub(super) fn first_due(&self, now: Timestamp) -> impl Iterator<Item = Offset> + '_ {
        self.due.keys(..=last_at(now)).map(|(_, offset)| offset)
    }

    /// Takes the lowest offsets across the due keys, since neighbors share a batch. Taking one key after
    /// the other would read each batch once for every key.
    pub(super) fn due_records(&self, now: Timestamp, max: usize) -> BTreeSet<Offset> {
        let untried = |offset: Offset| self.records.get(offset).filter(|at| at.failed.is_none());
        let queues = self.first_due(now).take(max).map(|first| {
            let key = untried(first).map(|record| self.key_of(first, record));
            let later =
                key.into_iter().flat_map(move |key| self.offsets_with_key(key, first.next()));
            std::iter::once(first).chain(later.take_while(|offset| untried(*offset).is_some()))
        });
        queues.kmerge().take(max).collect()
    }

    /// Up to `max` records that are first for their keys and due, by [`position`].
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

    /// The sequence number that puts a requeued record behind all others.
    pub(super) fn next_sequence(&self) -> u64 {
        self.last_sequence + 1
    }

    /// The keys whose records have changed since the last call. At first, all have.
    pub(super) fn take_changed_keys(&mut self) -> Vec<u64> {
        let all = || self.keys.keys(..).map(|(key, _)| key).dedup().collect();
        self.changed_keys.replace(Vec::new()).unwrap_or_else(all)
    }

    /// Sets whether the first record of a key is also the first among all inputs of the lane, and can be due.
    pub(super) fn set_first(&mut self, key: u64, is_first: bool) {
        if let Some(first) = self.first_of(key) {
            self.set_due(first, is_first);
        }
    }

    fn has_key(&self, key: u64) -> bool {
        self.is_leased(key) || self.offsets_with_key(key, Offset::ZERO).next().is_some()
    }

    fn is_leased(&self, key: u64) -> bool {
        !self.leased_keys.is_empty() && self.leased_with_key(key, Offset::ZERO).next().is_some()
    }

    /// The leased records that a parked one waits for: those with its key, except for the rest of a key run that it
    /// has left.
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

    /// The first of a key's records that has made HTTP calls.
    pub(super) fn first_with_calls(&self, key: u64) -> Option<Offset> {
        if self.keys_with_calls.is_empty() {
            return None;
        }
        with_key(&self.keys_with_calls, key, Offset::ZERO).next()
    }

    /// The next deliverable record of a key.
    fn first_of(&self, key: u64) -> Option<First> {
        let lowest = || self.offsets_with_key(key, Offset::ZERO).next();
        let offset = self.first_with_calls(key).or_else(lowest)?;
        let record = self.records.get(offset).filter(|_| !self.waits_for_lease(key, offset))?;
        Some((due_at(record), position(offset, record)))
    }

    /// The first parked record of a key, and when it is due unless the key is leased.
    pub(super) fn first_parked(&self, key: u64) -> Option<(Timestamp, Offset)> {
        let first = self.offsets_with_key(key, Offset::ZERO).next()?;
        Some((due_at(self.records.get(first)?), first))
    }

    /// Updates the records of a key, and which of them is due.
    fn update<T>(&mut self, key: u64, update: impl FnOnce(&mut Self) -> T) -> T {
        let before = self.first_of(key);
        let updated = update(self);
        let after = self.first_of(key);
        if before != after {
            before.into_iter().for_each(|first| self.set_due(first, false));
            after.into_iter().for_each(|first| self.set_due(first, true));
            self.changed_keys.iter_mut().for_each(|keys| keys.push(key));
        }
        updated
    }

    fn set_due(&mut self, (due_at, position): First, is_due: bool) {
        let (_, offset) = position;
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

/// When the first record of a key is due, and its [`position`].
type First = (Timestamp, (u64, Offset));

fn with_key(
    index: &ChunkSet<(u64, Offset)>,
    key: u64,
    from: Offset,
) -> impl Iterator<Item = Offset> + '_ {
    index.keys((key, from)..=last_at(key)).map(|(_, offset)| offset)
}

/// The highest entry of an index that begins with this value.
pub(super) fn last_at<T>(value: T) -> (T, Offset) {
    (value, Offset(u64::MAX))
}

/// The processing time, its due time and the watermark that a record holds back, in a stream module's lane.
fn clock_times(record: &ParkedRecord) -> impl Iterator<Item = Timestamp> {
    let clocks = record.arrival.as_ref().map(|arrival| arrival.settled()).into_iter();
    clocks.flat_map(|at| [at.processing, at.get(TimeDomain::Processing), at.watermark])
}

/// Orders records by priority. Within one, they are ordered by offset, followed by those that were moved to the back.
fn position(offset: Offset, record: &ParkedRecord) -> (u64, Offset) {
    ((u64::from(u8::MAX - record.priority) << 56) | sequence(record), offset)
}

fn sequence(record: &ParkedRecord) -> u64 {
    record.requeued.as_ref().map_or(0, |requeued| requeued.sequence)
}

/// When a record is due once it is the first of its key.
fn due_at(record: &ParkedRecord) -> Timestamp {
    match record.calls {
        Some(ParkedCalls::Awaiting(_)) => NEVER,
        Some(ParkedCalls::Answered(_)) => ANSWERED,
        _ => record.failed.as_ref().map_or(Timestamp::ZERO, |failed| failed.retry_at),
    }
}

#[cfg(test)]
mod tests;
