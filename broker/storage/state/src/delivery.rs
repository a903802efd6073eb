//! A consumer's progress on one partition: which record is next, and how each is settled.
//!
//! Every record before `next` has an outcome, except *parked* records, which wait for a retry, for the result of an
//! HTTP call or for an earlier record with their key, and leased records. A driver, such as a lane,
//! reads the records, reports the result of each attempt, and commits the
//! [changes](Delivery::commit). While nothing is parked, a successful record costs no hash,
//! allocation or lookup.
//!
//! Only a memory budget limits the parked and leased records, so there may be millions. No step of a running lane
//! may scan them, and no commit can [hold](Delivery::is_commit_full) them all.
//!
//! Pure: no threads, modules, log or clock. Nothing is rolled back: after a rejected commit, the
//! driver drops the `Delivery` and [loads](Delivery::load) the durable state.

mod attempt;
mod changes;
mod dead_letter;
mod expiry;
mod key_runs;
mod lane;
mod leases;
mod parked;
mod passes;
mod redrive;
mod skip;

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use logmill_model::{
    Backoff, DeliverySpec, FailureAction, FailureReason, Offset, OnFailure, Order, Timestamp,
};

use crate::internal::{CursorRecord, LeasePart, ParkedCalls, ParkedRecord, Requeued};
use crate::limits::{OPEN_RECORD_BYTES, PROBE_CANDIDATES_MAX};
use crate::views::cursors::{LaneCursor, first_in_source};
use attempt::postponed;
use leases::LeaseQueue;
use parked::ParkedQueue;

pub use attempt::{AttemptResult, Settlement};
pub use changes::DeliveryChanges;
pub use dead_letter::{DeadLetterOrigin, FailedRecord};
pub use expiry::ExpiryPolicy;
pub use key_runs::NextOfKey;
pub use lane::{InputOffset, LaneDelivery, align_keys, take_freed_keys};
pub use parked::ordering_key;
pub use redrive::{RedriveCandidate, RedriveOutcome};

/// How a consumer orders and retries records.
#[derive(Debug, Clone, Default)]
pub struct DeliveryPolicy {
    pub max_attempts: u32,
    pub on_failure: FailureAction,
    pub backoff: Backoff,
    /// For the jitter of the backoff.
    pub seed: u64,
    pub order: Order,
    /// The number of parked and leased records from which new records wait.
    pub max_parked: u32,
}

/// The metadata needed to park a record.
#[derive(Debug, Clone, Copy)]
pub struct RecordInfo {
    /// A hash of the record's key, never 0. Unique for a record without a key.
    pub key: u64,
    /// See [`ParkedRecord::priority`].
    pub priority: u8,
}

impl RecordInfo {
    /// A record without a priority.
    pub fn new(key: u64) -> Self {
        Self { key, priority: 0 }
    }
}

/// Whether a new record may be handled now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    Now,
    /// It is parked until an earlier record of its key has its outcome.
    Later,
    /// No new record may be handled until a parked one has its outcome.
    Full,
}

#[derive(Debug)]
pub struct Delivery {
    policy: DeliveryPolicy,
    cursor: CursorRecord,
    /// As of the last [`commit`](Self::commit), whether that is durable yet or not.
    committed: CursorRecord,
    parked: ParkedQueue,
    leases: LeaseQueue,
    /// How many parked and leased records the memory budget allows.
    capacity: u64,
    /// How many leases the next commit grants.
    granted: u64,
    /// The keys that the next commit writes or deletes.
    changed: BTreeSet<Change>,
    /// How many records those keys had or have, at most.
    changed_records: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    Parked(Offset),
    Lease(LeasePart),
}

/// A placeholder for use while the real value is moved out.
impl Default for Delivery {
    fn default() -> Self {
        Self::stopped(DeliveryPolicy::default(), &LaneCursor::new(0, Offset::ZERO))
    }
}

impl DeliveryPolicy {
    pub fn new(spec: &DeliverySpec, seed: u64) -> Self {
        let DeliverySpec { max_attempts, ref backoff, order, max_parked, .. } = *spec;
        let on_failure = match spec.on_failure {
            OnFailure::Drop => FailureAction::Drop,
            OnFailure::DeadLetter { .. } | OnFailure::Route { .. } => FailureAction::DeadLetter,
        };
        Self { max_attempts, on_failure, backoff: backoff.clone(), seed, order, max_parked }
    }

    /// Whether a record is dropped instead of dead-lettered.
    pub fn drops_failed(&self) -> bool {
        self.on_failure == FailureAction::Drop
    }
}

impl Delivery {
    /// Resumes from the state in `_cursors`. A failure time after `now`, caused by a wrong clock,
    /// is clamped to `now`.
    pub fn load(policy: DeliveryPolicy, durable: &LaneCursor, now: Timestamp) -> Self {
        let mut loaded = Self::stopped(policy, durable);
        loaded.parked.build_index(&durable.leases, now);
        loaded.leases.build_index();
        loaded
    }

    /// Like [`load`](Self::load), in constant time, to redrive or skip records of a lane that does not run. The
    /// result does not know which records are due, blocked or expired.
    pub fn stopped(policy: DeliveryPolicy, durable: &LaneCursor) -> Self {
        Self {
            parked: ParkedQueue::new(policy.order, durable.parked_records.clone()),
            leases: LeaseQueue::new(durable.leases.clone()),
            policy,
            cursor: durable.record.clone(),
            committed: durable.record.clone(),
            capacity: u64::MAX,
            granted: 0,
            changed: BTreeSet::new(),
            changed_records: 0,
        }
    }

    /// The memory to charge for the parked and leased records, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        (self.open_records() + self.leases.lessee_count() as u64) * OPEN_RECORD_BYTES
    }

    /// Sets by how many bytes its [memory](Self::memory_bytes) may grow from now on. One record is always
    /// allowed, so that a lane whose records succeed never waits.
    pub fn set_room(&mut self, bytes: u64) {
        self.capacity = (self.open_records() + bytes / OPEN_RECORD_BYTES).max(1);
    }

    /// Whether the memory budget allows no further parked or leased record.
    pub fn is_at_capacity(&self) -> bool {
        self.open_records() >= self.capacity
    }

    /// Whether a record may be parked out of turn.
    fn may_park(&self) -> bool {
        self.open_records() < self.policy.max_parked.into() && !self.is_at_capacity()
    }

    /// Whether a record from `next` on may be handled now. Calls `info` only while records are parked or leased.
    #[inline]
    pub fn admit(&mut self, offset: Offset, info: impl FnOnce() -> RecordInfo) -> Admission {
        if self.open_records() == 0 {
            return Admission::Now;
        }
        let info = info();
        let admission = std::slice::from_ref(self).admission(info.key);
        if admission == Admission::Later {
            self.settle(offset, AttemptResult::Released, || info);
        }
        admission
    }

    /// Parks the next new record until `due`, to reach a later one. Returns `false` if there is no room.
    pub fn pass_over(
        &mut self,
        offset: Offset,
        info: RecordInfo,
        now: Timestamp,
        due: Timestamp,
    ) -> bool {
        if !self.may_park() {
            return false;
        }
        self.skip_to(offset);
        self.cursor.next = offset.next();
        // Without a time, it would precede all retries, and a steady backlog could starve them.
        let failed = Some(postponed(None, now, now.ms_until(due)));
        self.park(offset, ParkedRecord { failed, ..ParkedRecord::from(info) });
        true
    }

    /// Settles an attempt at a new or parked record. Calls `info` only to park a new record.
    #[inline]
    pub fn settle(
        &mut self,
        offset: Offset,
        result: AttemptResult,
        info: impl FnOnce() -> RecordInfo,
    ) -> Settlement {
        result.count(&mut self.cursor.counts);
        if result == AttemptResult::Expired {
            self.note_skipped(offset);
        }
        let is_new = offset >= self.cursor.next;
        if is_new {
            self.skip_to(offset);
            self.cursor.next = offset.next();
            if result.is_final() {
                return Settlement::Final;
            }
        }
        let record = if is_new { Some(info().into()) } else { self.unpark(offset) };
        match record {
            Some(record) if !result.is_final() => self.settle_failed(offset, record, result),
            _ => Settlement::Final,
        }
    }

    fn settle_failed(
        &mut self,
        offset: Offset,
        mut record: ParkedRecord,
        result: AttemptResult,
    ) -> Settlement {
        if let Some((failed, is_last)) = self.policy.fail(offset, Some(&record), result) {
            if is_last && self.policy.drops_failed() {
                let is_expired =
                    matches!(result, AttemptResult::Failed { reason: FailureReason::Expired, .. });
                let outcome =
                    if is_expired { AttemptResult::Expired } else { AttemptResult::Dropped };
                outcome.count(&mut self.cursor.counts);
                if is_expired && record.place.is_none() {
                    self.note_skipped(offset);
                }
                return Settlement::Final;
            }
            if is_last {
                self.cursor.counts.dead_lettered += 1;
                return Settlement::DeadLetter(failed);
            }
            self.cursor.counts.retried += 1;
            record.failed = Some(Box::new(failed));
            record.calls = record.calls.and(Some(ParkedCalls::Retrying));
            record.changed_calls = None;
        }
        if let AttemptResult::Waiting { ticket } = result {
            record.calls = Some(ParkedCalls::Awaiting(ticket));
            record.changed_calls = None;
            // The run has ended normally, so it was not the cause of any crash.
            record.crashes = 0;
        }
        if let AttemptResult::Postponed { at, after_ms } = result {
            record.failed = Some(postponed(record.failed, at, after_ms));
        }
        self.park(offset, record);
        Settlement::Retry
    }

    /// Makes a record due if it awaits the call with this ticket. This changes nothing durable.
    pub fn answer_call(&mut self, offset: Offset, ticket: u32) {
        let awaits = |record: &ParkedRecord| record.calls == Some(ParkedCalls::Awaiting(ticket));
        if self.parked.get(offset).is_some_and(awaits)
            && let Some(record) = self.parked.remove(offset)
        {
            let calls = Some(ParkedCalls::Answered(ticket));
            self.parked.insert(offset, ParkedRecord { calls, ..record });
        }
    }

    /// Counts a call that has ended without a response.
    pub fn count_failed_call(&mut self) {
        self.cursor.counts.failed_calls += 1;
    }

    /// The number of records that are [calling](ParkedRecord::is_calling).
    pub fn calling_records(&self) -> usize {
        self.parked.calling()
    }

    /// Whether this result would dead-letter the record.
    pub fn is_last(&self, offset: Offset, result: AttemptResult) -> bool {
        let failed = self.policy.fail(offset, self.parked.get(offset), result);
        failed.is_some_and(|(_, is_last)| is_last) && !self.policy.drops_failed()
    }

    /// The parked records to read now, in order: those that are due, and those that will be as soon as the
    /// one before them is settled.
    pub fn due_records(&self, now: Timestamp, max: usize) -> BTreeSet<Offset> {
        self.parked.due_records(now, max)
    }

    /// The first due records by priority and offset, however long each has been due, and then those that were
    /// [moved to the back](Self::move_to_back). At most one of each key.
    pub fn oldest_due_records(&mut self, now: Timestamp, max: usize) -> VecDeque<Offset> {
        self.parked.oldest_due_records(now, max)
    }

    /// Moves a parked record behind the other parked ones, and behind the new ones before `end`. With an
    /// order, it keeps its position.
    pub fn move_to_back(&mut self, offset: Offset, end: Offset) {
        if self.policy.order == Order::None
            && let Some(record) = self.unpark(offset)
        {
            let requeued = Some(Box::new(Requeued { end, sequence: self.parked.next_sequence() }));
            self.park(offset, ParkedRecord { requeued, ..record });
        }
    }

    /// Whether the next new record precedes a parked one. That is still due, so that it can make room if no
    /// new record is admitted.
    pub fn is_behind_new(&self, offset: Offset) -> bool {
        let requeued = self.parked.get(offset).and_then(|record| record.requeued.as_deref());
        requeued.is_some_and(|requeued| self.cursor.next < requeued.end)
    }

    /// Of the longest due records that are first for their keys, the one that was tried least recently. One that
    /// was never tried comes before all others.
    pub fn least_recently_tried(&self, now: Timestamp) -> Option<Offset> {
        let due = self.parked.first_due(now).take(PROBE_CANDIDATES_MAX);
        due.min_by_key(|offset| (self.tried_ts(*offset), *offset))
    }

    /// When a parked record's last attempt failed; `None` if it had none.
    pub fn tried_ts(&self, offset: Offset) -> Option<Timestamp> {
        let failed = self.parked.get(offset)?.failed.as_deref()?;
        (failed.attempts > 0).then_some(failed.last_failed_ts)
    }

    /// Whether a parked record may be handled now.
    pub fn is_due(&self, offset: Offset, now: Timestamp) -> bool {
        self.parked.is_due(offset, now)
    }

    /// When the next parked record is due; `None` if none is parked.
    pub fn next_due(&self) -> Option<Timestamp> {
        self.parked.next_due()
    }

    pub fn parked_record(&self, offset: Offset) -> Option<&ParkedRecord> {
        self.parked.get(offset)
    }

    pub fn parked_in(&self, range: &Range<Offset>) -> impl Iterator<Item = Offset> + '_ {
        self.parked.range(range.clone()).map(|(offset, _)| offset)
    }

    /// Increments a parked record's crash count. Commit it before the next attempt, so that it
    /// survives another crash.
    pub fn count_crash(&mut self, offset: Offset) {
        if let Some(record) = self.unpark(offset) {
            let crashes = record.crashes.saturating_add(1);
            self.park(offset, ParkedRecord { crashes, ..record });
        }
    }

    /// The first offset of the source that is still to be read. Records that were redriven or have made calls are read elsewhere.
    pub fn low_watermark(&self) -> Offset {
        first_in_source(&self.parked, &self.leases).unwrap_or(self.cursor.next)
    }

    /// The first offset at or after `from` that has no outcome.
    pub fn first_unsettled(&self, from: Offset) -> Offset {
        if from >= self.cursor.next {
            return from;
        }
        let parked = self.parked.range(from..self.cursor.next).next().map(|(offset, _)| offset);
        let leased = self.leases.range(from..).next().map(|(offset, _)| offset);
        parked.into_iter().chain(leased).min().unwrap_or(self.cursor.next)
    }

    pub fn cursor(&self) -> &CursorRecord {
        &self.cursor
    }

    /// How many records are parked or leased.
    pub fn open_records(&self) -> u64 {
        (self.parked.len() + self.leases.len()) as u64
    }

    /// How many records are not leased and have no outcome, if the source ends here.
    pub fn waiting_records(&self, end: Offset) -> u64 {
        self.parked.len() as u64 + self.cursor.next.distance_to(end)
    }

    /// Whether new records may be handled.
    pub fn has_room(&self) -> bool {
        std::slice::from_ref(self).has_room()
    }

    /// See [`LaneDelivery::describe_limit`].
    pub fn describe_limit(&self) -> Option<String> {
        std::slice::from_ref(self).describe_limit()
    }

    fn park(&mut self, offset: Offset, record: ParkedRecord) {
        self.changed_records += usize::from(self.changed.insert(Change::Parked(offset)));
        self.parked.insert(offset, record);
    }

    fn unpark(&mut self, offset: Offset) -> Option<ParkedRecord> {
        let record = self.parked.remove(offset)?;
        self.changed_records += usize::from(self.changed.insert(Change::Parked(offset)));
        Some(record)
    }
}

impl From<RecordInfo> for ParkedRecord {
    fn from(RecordInfo { key, priority }: RecordInfo) -> Self {
        Self { priority, ..Self::new(key) }
    }
}

#[cfg(test)]
mod tests;
