//! A consumer's progress on one partition: which record is next, and what happens to each after an
//! attempt.
//!
//! The *cursor* has the offset `next` of the first *new* record, which the consumer has not fetched
//! yet. Every earlier record has its *outcome* (done, dropped or dead-lettered), except for the
//! *open* records:
//!
//! - A *parked* record waits for a retry, for the result of an HTTP call, or for an earlier record
//!   with its key. A *redriven* record, which an operator has sent back from a dead-letter topic,
//!   is parked too.
//! - A *leased* record is held by an external worker.
//!
//! A *driver*, such as a lane, reads the records, [settles](Delivery::settle) each by reporting the
//! result of its attempt, and commits the [changes](Delivery::commit). While nothing is parked, a
//! successful record costs no hash, allocation or lookup.
//!
//! Only a memory budget limits the open records, so there may be millions. No step of a running
//! lane may scan them, and no commit can [hold](Delivery::is_commit_full) them all.
//!
//! This code is pure: it uses no threads, modules, log or clock. Nothing is rolled back: after a
//! rejected commit, the driver drops the `Delivery` and [loads](Delivery::load) the durable state.
//!
//! A parked record is *due* once its retry time has come, and no other record of its key precedes
//! it.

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
mod retries;
mod skip;

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use logmill_model::{
    Backoff, DeliverySpec, FailureAction, FailureReason, Offset, OnFailure, Order, Timestamp,
};

use crate::internal::{
    CallStart, CursorRecord, FailedAttempts, LeasePart, ParkedCalls, ParkedRecord, Requeued,
};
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

/// The settings that determine how a consumer orders and retries records.
#[derive(Debug, Clone, Default)]
pub struct DeliveryPolicy {
    /// The number of failed attempts after which a record is given up.
    pub max_attempts: u32,
    /// How long a record is retried while its module or worker asks for that, in milliseconds. With
    /// 0, those attempts count toward `max_attempts` instead.
    pub retry_for_ms: u64,
    /// Whether a record that is given up is dead-lettered or dropped.
    pub on_failure: FailureAction,
    pub backoff: Backoff,
    /// The seed for the random jitter of the backoff.
    pub seed: u64,
    /// Which later records must wait behind a parked or leased one: all, those with its key, or
    /// none.
    pub order: Order,
    /// The number of parked and leased records at which new records have to wait.
    pub max_parked: u32,
}

/// The facts about a record that are needed to park or lease it.
#[derive(Debug, Clone, Copy)]
pub struct RecordInfo {
    /// A hash of the record's key, which is never 0. A record without a key gets a unique value.
    pub key: u64,
    /// The record's priority, in a queue that has priorities. Higher ones are delivered first.
    pub priority: u8,
}

impl RecordInfo {
    /// Describes a record with this key hash and the lowest priority.
    pub fn new(key: u64) -> Self {
        Self { key, priority: 0 }
    }
}

/// The decision whether a new record may be handled now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The record may be handled now.
    Now,
    /// The record has to be parked until an earlier record with its key has its outcome.
    Later,
    /// The limit of parked and leased records is reached. No new record may be handled until one of
    /// them has its outcome.
    Full,
}

/// The delivery state of one consumer on one partition: its cursor, its parked and leased records,
/// and the changes that are not committed yet.
#[derive(Debug)]
pub struct Delivery {
    policy: DeliveryPolicy,
    /// The current cursor, including changes that are not committed yet.
    cursor: CursorRecord,
    /// The cursor as of the last call of [`commit`](Self::commit), whether that commit is durable
    /// yet or not.
    committed: CursorRecord,
    parked: ParkedQueue,
    leases: LeaseQueue,
    /// How many parked and leased records the memory budget allows.
    capacity: u64,
    /// The highest offset whose record was done or dropped since this value was loaded, or zero.
    last_success: Offset,
    /// How many lease IDs have been allocated for the next commit.
    granted: u64,
    /// The records of `_cursors` that the next commit writes or deletes, besides the cursor.
    changed: BTreeSet<Change>,
    /// An upper bound on the number of parked and leased records that the next commit writes or
    /// deletes.
    changed_records: usize,
}

/// Identifies a record of the internal topic `_cursors` that has changed since the last commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    /// The parked record at this offset.
    Parked(Offset),
    /// A group of leased records that are stored together.
    Lease(LeasePart),
}

/// Creates an empty placeholder, for use while the real value is moved out.
impl Default for Delivery {
    fn default() -> Self {
        Self::stopped(DeliveryPolicy::default(), &LaneCursor::new(0, Offset::ZERO))
    }
}

impl DeliveryPolicy {
    /// Creates the policy for a deployment's settings. `seed` determines the jitter of its backoff.
    pub fn new(spec: &DeliverySpec, seed: u64) -> Self {
        let DeliverySpec { max_attempts, ref backoff, order, max_parked, .. } = *spec;
        let on_failure = match spec.on_failure {
            OnFailure::Drop => FailureAction::Drop,
            OnFailure::DeadLetter { .. } | OnFailure::Route { .. } => FailureAction::DeadLetter,
        };
        let retry_for_ms = spec.retry_period_ms();
        let backoff = backoff.clone();
        Self { max_attempts, retry_for_ms, on_failure, backoff, seed, order, max_parked }
    }

    /// Whether a record that has failed its last attempt is dropped instead of dead-lettered.
    pub fn drops_failed(&self) -> bool {
        self.on_failure == FailureAction::Drop
    }
}

impl Delivery {
    /// Resumes delivery from a lane's durable cursor, and indexes its parked and leased records. If
    /// a record's last failure is after `now`, because the clock was ahead, its retry moves earlier
    /// by the difference.
    pub fn load(policy: DeliveryPolicy, durable: &LaneCursor, now: Timestamp) -> Self {
        let mut loaded = Self::stopped(policy, durable);
        loaded.parked.build_index(&durable.leases, now);
        loaded.leases.build_index();
        loaded
    }

    /// Like [`load`](Self::load), but in constant time, for redriving or skipping records of a lane
    /// that does not run. The result has no indexes, so it does not know which records are due,
    /// blocked or expired.
    pub fn stopped(policy: DeliveryPolicy, durable: &LaneCursor) -> Self {
        Self {
            parked: ParkedQueue::new(policy.order, durable.parked_records.clone()),
            leases: LeaseQueue::new(durable.leases.clone()),
            policy,
            cursor: durable.record.clone(),
            committed: durable.record.clone(),
            capacity: u64::MAX,
            last_success: Offset::ZERO,
            granted: 0,
            changed: BTreeSet::new(),
            changed_records: 0,
        }
    }

    /// Returns the memory to charge for the parked and leased records, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        (self.open_records() + self.leases.lessee_count() as u64) * OPEN_RECORD_BYTES
    }

    /// Sets by how many bytes the [memory](Self::memory_bytes) of the parked and leased records may
    /// grow from now on. A lane that has no such records is always allowed one, so that a lane
    /// whose records succeed never waits.
    pub fn set_room(&mut self, bytes: u64) {
        self.capacity = (self.open_records() + bytes / OPEN_RECORD_BYTES).max(1);
    }

    /// Whether the memory budget allows no further parked or leased record.
    pub fn is_at_capacity(&self) -> bool {
        self.open_records() >= self.capacity
    }

    /// Whether both `max_parked` and the memory budget allow one more parked record, such as a
    /// redriven one.
    fn may_park(&self) -> bool {
        self.open_records() < self.policy.max_parked.into() && !self.is_at_capacity()
    }

    /// Decides whether the new record at `offset` may be handled now, and parks it if the result is
    /// [`Admission::Later`]. Calls `info` only while any record is parked or leased.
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

    /// Parks the next new record without an attempt until the time `due`, so that the driver can
    /// reach a later record. Returns `false`, and changes nothing, if no more records may be
    /// parked.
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
        // The record gets a due time even if that is now. Without one, it would precede all
        // retries, and a steady backlog could starve them.
        let failed = Some(postponed(None, now, now.ms_until(due)));
        self.park(offset, ParkedRecord { failed, ..ParkedRecord::from(info) });
        true
    }

    /// Applies the result of an attempt at a new or parked record: counts it, advances the cursor,
    /// and parks the record if it is to be retried. Calls `info` only to park a new record.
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
        if result.is_success() {
            self.cursor.outage = None;
            self.last_success = self.last_success.max(offset);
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

    /// Applies a result that is not final by itself to a record that has been taken out of the
    /// parked or leased ones. Parks the record again, unless this was its last attempt.
    fn settle_failed(
        &mut self,
        offset: Offset,
        mut record: ParkedRecord,
        result: AttemptResult,
    ) -> Settlement {
        if let Some((failed, is_last)) = self.fail(offset, Some(&record), result) {
            if let Some(outage) = self.policy.outage_after(result, &failed) {
                self.cursor.outage = Some(Box::new(outage));
            }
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
            if record.calls.is_some() {
                record.calls = Some(ParkedCalls::Retrying);
            }
            record.changed_calls = None;
            record.may_repeat_calls = false;
            record.call_start = None;
        }

        if let AttemptResult::Waiting { ticket } = result {
            record.calls = Some(ParkedCalls::Awaiting(ticket));
            record.changed_calls = None;
            record.may_repeat_calls = false;
            record.call_start = None;
            // The run has ended normally, so it was not the cause of any crash.
            record.crashes = 0;
        }
        if let AttemptResult::Postponed { at, after_ms } = result {
            record.failed = Some(postponed(record.failed, at, after_ms));
        }
        self.park(offset, record);
        Settlement::Retry
    }

    /// Notes that the response to an HTTP call has arrived: makes the parked record at `offset`
    /// due, if the call that it awaits has the number `ticket` among the record's calls. This
    /// changes nothing durable.
    pub fn answer_call(&mut self, offset: Offset, ticket: u32) {
        let awaits = |record: &ParkedRecord| record.calls == Some(ParkedCalls::Awaiting(ticket));
        if self.parked.get(offset).is_some_and(awaits)
            && let Some(record) = self.parked.remove(offset)
        {
            let calls = Some(ParkedCalls::Answered(ticket));
            self.parked.insert(offset, ParkedRecord { calls, ..record });
        }
    }

    /// Stores whether the call with this `ticket` may have begun. Returns `false`, and changes
    /// nothing, unless the parked record at `offset` awaits that call.
    pub fn set_call_start(&mut self, offset: Offset, ticket: u32, start: CallStart) -> bool {
        let awaits = |record: &ParkedRecord| record.calls == Some(ParkedCalls::Awaiting(ticket));
        if self.parked.get(offset).is_some_and(awaits)
            && let Some(record) = self.unpark(offset)
        {
            self.park(offset, ParkedRecord { call_start: Some(Box::new(start)), ..record });
            return true;
        }
        false
    }

    /// Counts an HTTP call that has ended without a response.
    pub fn count_failed_call(&mut self) {
        self.cursor.counts.failed_calls += 1;
    }

    /// Returns the number of parked records that are [in the middle of an HTTP
    /// call](ParkedRecord::is_calling).
    pub fn calling_records(&self) -> usize {
        self.parked.calling()
    }

    /// Whether settling the new or parked record at `offset` with this result would dead-letter it.
    pub fn is_last(&self, offset: Offset, result: AttemptResult) -> bool {
        let failed = self.fail(offset, self.parked.get(offset), result);
        failed.is_some_and(|(_, is_last)| is_last) && !self.policy.drops_failed()
    }

    /// Returns the offsets of up to `max` parked records to read now: those that are due, and the
    /// untried ones that will be due as soon as the one before them with their key is settled.
    pub fn due_records(&self, now: Timestamp, max: usize) -> BTreeSet<Offset> {
        self.parked.due_records(now, max)
    }

    /// Returns the offsets of up to `max` parked records that are due, at most one of each key, in
    /// the order in which a queue delivers them. That is by priority and then by offset, regardless
    /// of how long each has been due. Within a priority, records that were [moved to the
    /// back](Self::move_to_back) come last.
    pub fn oldest_due_records(&mut self, now: Timestamp, max: usize) -> VecDeque<Offset> {
        self.parked.oldest_due_records(now, max)
    }

    /// Moves a parked record behind the other parked ones, and behind the new records before the
    /// offset `end`. Does nothing if the consumer preserves an order.
    pub fn move_to_back(&mut self, offset: Offset, end: Offset) {
        if self.policy.order == Order::None
            && let Some(record) = self.unpark(offset)
        {
            let requeued = Some(Box::new(Requeued { end, sequence: self.parked.next_sequence() }));
            self.park(offset, ParkedRecord { requeued, ..record });
        }
    }

    /// Whether a parked record was [moved to the back](Self::move_to_back), behind new records that
    /// are not fetched yet, so that the next new record goes first. The parked record still counts
    /// as due: if the limit of open records blocks new ones, delivering it makes room for them.
    pub fn is_behind_new(&self, offset: Offset) -> bool {
        let requeued = self.parked.get(offset).and_then(|record| record.requeued.as_deref());
        requeued.is_some_and(|requeued| self.cursor.next < requeued.end)
    }

    /// Chooses a parked record to send as a test of whether a failing HTTP host has recovered: one
    /// that was never tried, or else the one whose last attempt is the oldest. Considers only the
    /// records that have been due the longest, and are first for their keys.
    pub fn least_recently_tried(&self, now: Timestamp) -> Option<Offset> {
        let due = self.parked.first_due(now).take(PROBE_CANDIDATES_MAX);
        due.min_by_key(|offset| (self.tried_ts(*offset), *offset))
    }

    /// Returns when a parked record's last attempt failed; `None` if it has had no attempt, or is
    /// not parked.
    pub fn tried_ts(&self, offset: Offset) -> Option<Timestamp> {
        let failed = self.parked.get(offset)?.failed.as_deref()?;
        (failed.attempts > 0).then_some(failed.last_failed_ts)
    }

    /// Whether a later record than the one at `offset` was done or dropped since this value was
    /// loaded.
    pub fn is_overtaken(&self, offset: Offset) -> bool {
        offset < self.last_success
    }

    /// Whether a parked record may be handled now: its retry time has come, and no other record of
    /// its key precedes it.
    pub fn is_due(&self, offset: Offset, now: Timestamp) -> bool {
        self.parked.is_due(offset, now)
    }

    /// Returns when the next parked record is due; `None` if none is parked, or all wait for leases
    /// or HTTP calls.
    pub fn next_due(&self) -> Option<Timestamp> {
        self.parked.next_due()
    }

    pub fn parked_record(&self, offset: Offset) -> Option<&ParkedRecord> {
        self.parked.get(offset)
    }

    pub fn parked_in(&self, range: &Range<Offset>) -> impl Iterator<Item = Offset> + '_ {
        self.parked.range(range.clone()).map(|(offset, _)| offset)
    }

    /// Increments the number of times that a parked record has crashed the broker. Commit this
    /// before the next attempt, so that it survives another crash.
    pub fn count_crash(&mut self, offset: Offset) {
        if let Some(record) = self.unpark(offset) {
            let crashes = record.crashes.saturating_add(1);
            self.park(offset, ParkedRecord { crashes, ..record });
        }
    }

    /// Returns the lowest offset that the consumer still has to read from its source partition.
    /// Parked records that were redriven or have made HTTP calls do not count, since they are read
    /// from elsewhere.
    pub fn low_watermark(&self) -> Offset {
        first_in_source(&self.parked, &self.leases).unwrap_or(self.cursor.next)
    }

    /// Returns the first offset at or after `from` whose record has no outcome yet.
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

    /// Returns how many records are parked or leased.
    pub fn open_records(&self) -> u64 {
        (self.parked.len() + self.leases.len()) as u64
    }

    /// Returns how many records wait to be delivered, if the source partition ends at `end`: the
    /// new and the parked ones, but not the leased ones.
    pub fn waiting_records(&self, end: Offset) -> u64 {
        self.parked.len() as u64 + self.cursor.next.distance_to(end)
    }

    /// Whether new records may be handled. They may not while the parked and leased records are at
    /// their limit.
    pub fn has_room(&self) -> bool {
        std::slice::from_ref(self).has_room()
    }

    /// Describes for an operator which limit of parked and leased records blocks new records.
    /// Returns `None` if they are not blocked, or if blocking is expected, as with partition order.
    pub fn describe_limit(&self) -> Option<String> {
        std::slice::from_ref(self).describe_limit()
    }

    /// Applies the [retry policy](DeliveryPolicy::fail) to a record of this partition.
    fn fail(
        &self,
        offset: Offset,
        record: Option<&ParkedRecord>,
        result: AttemptResult,
    ) -> Option<(FailedAttempts, bool)> {
        self.policy.fail(offset, record, self.cursor.outage.as_deref(), result)
    }

    /// Parks a record, and notes the change for the next commit.
    fn park(&mut self, offset: Offset, record: ParkedRecord) {
        self.changed_records += usize::from(self.changed.insert(Change::Parked(offset)));
        self.parked.insert(offset, record);
    }

    /// Removes a parked record, and notes the change for the next commit. Returns `None` if no
    /// record is parked at `offset`.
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
