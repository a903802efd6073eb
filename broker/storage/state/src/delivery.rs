//! A consumer's progress on one partition: which record is next, and how each is settled.
//!
//! Every record before `next` has an outcome, except *parked* records, which wait for a retry or
//! for an earlier record with their key, and leased records. A driver, such as a lane,
//! reads the records, reports the result of each attempt, and commits the
//! [changes](Delivery::commit). While nothing is parked, a successful record costs no hash,
//! allocation or lookup.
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

use crate::internal::{CursorRecord, ParkedRecord, Requeued};
use crate::limits::PARKED_BYTES_MAX;
use crate::views::cursors::LaneCursor;
use attempt::postponed;
use leases::Leases;
use parked::ParkedQueue;

pub use attempt::{AttemptResult, Settlement};
pub use changes::DeliveryChanges;
pub use dead_letter::{DeadLetterOrigin, FailedRecord, RecordWrite};
pub use expiry::ExpiryPolicy;
pub use key_runs::NextOfKey;
pub use lane::{InputOffset, LaneDelivery};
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
    pub limits: ParkedLimits,
}

/// Limits on parked records, beyond which new records wait.
#[derive(Debug, Clone, Copy, Default)]
pub struct ParkedLimits {
    pub records: u64,
    pub bytes: u64,
}

impl ParkedLimits {
    /// Whether new records may be handled while records of this number and size are parked or leased.
    fn has_room(self, order: Order, (records, bytes): (u64, u64)) -> bool {
        match order {
            Order::Partition => records == 0,
            Order::Key | Order::None => records < self.records && bytes < self.bytes,
        }
    }
}

/// The metadata needed to park a record.
#[derive(Debug, Clone, Copy)]
pub struct RecordInfo {
    /// A hash of the record's key, never 0. Unique for a record without a key.
    pub key: u64,
    /// Its size in a batch.
    pub bytes: u32,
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
    leases: Leases,
    /// How many leases the next commit grants.
    granted: u64,
    /// The keys that the next commit writes or deletes.
    changed: BTreeSet<Change>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    Parked(Offset),
    Lease(u64),
}

/// A placeholder for use while the real value is moved out.
impl Default for Delivery {
    fn default() -> Self {
        Self::load(DeliveryPolicy::default(), &LaneCursor::new(0, Offset::ZERO), Timestamp::ZERO)
    }
}

impl DeliveryPolicy {
    pub fn new(spec: &DeliverySpec, seed: u64) -> Self {
        let DeliverySpec { max_attempts, ref backoff, order, max_parked, .. } = *spec;
        let on_failure = match spec.on_failure {
            OnFailure::Drop => FailureAction::Drop,
            OnFailure::DeadLetter { .. } | OnFailure::Route { .. } => FailureAction::DeadLetter,
        };
        // Without ordering, only records awaiting a retry are parked.
        let bytes = if order == Order::None { u64::MAX } else { PARKED_BYTES_MAX };
        let limits = ParkedLimits { records: max_parked.into(), bytes };
        Self { max_attempts, on_failure, backoff: backoff.clone(), seed, order, limits }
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
        let parked = ParkedQueue::new(policy.order);
        let leases = Leases::new(&durable.leases);
        let cursor = durable.record.clone();
        let committed = durable.record.clone();
        let (granted, changed) = Default::default();
        let mut loaded = Self { policy, cursor, committed, parked, leases, granted, changed };
        for leased in durable.leased() {
            loaded.parked.begin_lease(leased.offset, &leased.record);
        }
        for (offset, record) in durable.parked_records.iter() {
            let mut record = record.clone();
            if let Some(failed) = &mut record.failed {
                let ahead_ms = now.ms_until(failed.last_failed_ts);
                failed.retry_at = failed.retry_at.minus_ms(ahead_ms);
            }
            loaded.parked.insert(*offset, record);
        }
        loaded
    }

    /// Whether a record from `next` on may be handled now. Calls `info` only while records are parked or leased.
    #[inline]
    pub fn admit(&mut self, offset: Offset, info: impl FnOnce() -> RecordInfo) -> Admission {
        if self.parked.is_empty() {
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
        if !self.parked.has_room_for(info.bytes, self.policy.limits) {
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
        }
        if let AttemptResult::Postponed { at, after_ms } = result {
            record.failed = Some(postponed(record.failed, at, after_ms));
        }
        self.park(offset, record);
        Settlement::Retry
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

    /// The first due records by offset, however long each has been due, and then those that were
    /// [moved to the back](Self::move_to_back). At most one of each key.
    pub fn oldest_due_records(&self, now: Timestamp, max: usize) -> VecDeque<Offset> {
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

    /// Of the due records that are first for their keys, the one that was tried least recently. One that
    /// was never tried comes before all others.
    pub fn least_recently_tried(&self, now: Timestamp) -> Option<Offset> {
        self.parked.first_due(now).min_by_key(|offset| (self.tried_ts(*offset), *offset))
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

    /// The first offset of the source that is still to be read. Redriven records are read elsewhere.
    pub fn low_watermark(&self) -> Offset {
        let mut parked = self.parked.range(Offset::ZERO..self.cursor.next);
        let first = parked.find(|(_, record)| record.place.is_none()).map(|(offset, _)| offset);
        let leased = self.leases.records().filter(|(_, leased)| leased.record.place.is_none());
        leased.map(|(_, leased)| leased.offset).chain(first).min().unwrap_or(self.cursor.next)
    }

    /// The first offset at or after `from` that has no outcome.
    pub fn first_unsettled(&self, from: Offset) -> Offset {
        if from >= self.cursor.next {
            return from;
        }
        let parked = self.parked.range(from..self.cursor.next).next().map(|(offset, _)| offset);
        parked.into_iter().chain(self.leases.first_from(from)).min().unwrap_or(self.cursor.next)
    }

    pub fn cursor(&self) -> &CursorRecord {
        &self.cursor
    }

    /// How many records are parked or leased.
    pub fn open_records(&self) -> u64 {
        self.parked.len()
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
        self.changed.insert(Change::Parked(offset));
        self.parked.insert(offset, record);
    }

    fn unpark(&mut self, offset: Offset) -> Option<ParkedRecord> {
        let record = self.parked.remove(offset)?;
        self.changed.insert(Change::Parked(offset));
        Some(record)
    }
}

impl From<RecordInfo> for ParkedRecord {
    fn from(RecordInfo { key, bytes }: RecordInfo) -> Self {
        Self::new(key, bytes)
    }
}

#[cfg(test)]
mod tests;
