//! Leases: records held by an external worker until a deadline. A worker's ack settles a record
//! like the result of an attempt; an expired lease counts as a failed attempt.
//!
//! A lease covers all records that a worker received at once. Its ID is never reused, so a lease
//! that has ended cannot affect a later one. Only its [ack](Delivery::lease_for_ack) may still count, unless it is
//! [resumed](Delivery::resume_lease) before there is a later one.

use std::collections::BTreeSet;

use logmill_model::{ChunkSet, Offset, Order, Timestamp};

use super::parked::last_at;
use super::{AttemptResult, Change, Delivery, RecordInfo, Settlement};
use crate::internal::{
    EndedLeases, FailedAttempts, Lease, LeasePart, LeasedRecord, Lessee, ParkedRecord,
};
use crate::views::cursors::Leases;

/// Maximum leases per commit, and thus the distance between the first IDs of two commits.
pub(crate) const LEASES_PER_COMMIT: u64 = 1 << 10;
/// Spaces the lease ids of two milliseconds 2,048 commits apart.
const TIME_SHIFT: u32 = 21;

/// The leased records, and when their leases end.
#[derive(Debug, Default, derive_more::Deref)]
pub(super) struct LeaseQueue {
    #[deref]
    leases: Leases,
    /// The records that have a deadline.
    by_deadline: ChunkSet<(Timestamp, Offset)>,
    /// The records that sessions hold.
    by_session: ChunkSet<(u64, Offset)>,
    /// The sessions that have ended, and still hold records.
    ended: BTreeSet<u64>,
}

impl LeaseQueue {
    /// A queue whose indexes lack these leases until they are [built](Self::build_index).
    pub(super) fn new(leases: Leases) -> Self {
        Self { leases, ..Self::default() }
    }

    pub(super) fn build_index(&mut self) {
        let all = || self.leases.range(..).map(|(offset, leased)| (&leased.lease, offset));
        self.by_deadline = all().filter_map(|(lease, at)| Some((deadline(lease)?, at))).collect();
        self.by_session = all().filter_map(|(lease, at)| Some((lease.session()?, at))).collect();
    }

    /// The record at this offset, if this lease covers it.
    fn record(&self, id: u64, offset: Offset) -> Option<&LeasedRecord> {
        self.leases.get(offset).filter(|leased| leased.lease.id == id)
    }

    fn held_by(&self, session: u64) -> impl Iterator<Item = Offset> + '_ {
        self.by_session.keys((session, Offset::ZERO)..=last_at(session)).map(|(_, offset)| offset)
    }

    fn insert(&mut self, offset: Offset, leased: LeasedRecord) {
        if let Some(until) = deadline(&leased.lease) {
            self.by_deadline.insert((until, offset), ());
        }
        if let Some(session) = leased.lease.session() {
            self.by_session.insert((session, offset), ());
        }
        self.leases.insert(offset, leased);
    }

    fn remove(&mut self, offset: Offset) -> Option<LeasedRecord> {
        let leased = self.leases.remove(offset)?;
        if let Some(until) = deadline(&leased.lease) {
            self.by_deadline.remove(&(until, offset));
        }
        if let Some(session) = leased.lease.session() {
            self.by_session.remove(&(session, offset));
            if self.ended.contains(&session) && self.held_by(session).next().is_none() {
                self.ended.remove(&session);
            }
        }
        Some(leased)
    }
}

fn deadline(lease: &Lease) -> Option<Timestamp> {
    Some(lease.until).filter(|until| *until != Lessee::NO_DEADLINE)
}

impl Delivery {
    /// Allocates a lease ID for the next commit; `None` if that commit is at its limit.
    ///
    /// The revision makes it unique within a log. The time keeps it unique when a restore repeats revisions.
    pub fn new_lease(&mut self, now: Timestamp) -> Option<u64> {
        // The earlier IDs were not used, and no commit will release them.
        if !self.has_changes() {
            self.granted = 0;
        }
        let first = (self.cursor.revision + 1).checked_mul(LEASES_PER_COMMIT)?;
        let id = (first + self.granted).wrapping_add(now.0 << TIME_SHIFT);
        (self.granted < LEASES_PER_COMMIT).then(|| {
            self.granted += 1;
            id
        })
    }

    /// Leases a deliverable record to a worker, and returns its number of failed attempts.
    pub fn lease(
        &mut self,
        lease: Lease,
        offset: Offset,
        info: impl FnOnce() -> RecordInfo,
    ) -> u32 {
        let mut record = self.unpark(offset).unwrap_or_else(|| info().into());
        record.requeued = None;
        self.skip_to(offset);
        self.cursor.next = self.cursor.next.max(offset.next());
        let attempts = record.failed.as_ref().map_or(0, |failed| failed.attempts);
        self.put_leased(offset, LeasedRecord { lease, record });
        attempts
    }

    /// Whether any record is leased.
    pub fn has_leases(&self) -> bool {
        !self.leases.is_empty()
    }

    /// The ID of the session that holds a record, if any.
    pub fn session_of(&self, offset: Offset) -> Option<u64> {
        self.leases.get(offset)?.lease.session()
    }

    /// Makes the leases of sessions that have ended [expire](Self::expired_leases) at once. This alone
    /// needs no commit, so repeat it after each [load](Self::load).
    pub fn expire_sessions(&mut self, is_open: impl Fn(u64) -> bool) {
        let sessions = self.leases.sessions().map(|(session, _)| session);
        self.leases.ended = sessions.filter(|session| !is_open(*session)).collect();
    }

    /// Releases all leased records because their workers are gone. Does not count as an attempt.
    pub fn release_all(&mut self) {
        let leased: Vec<_> =
            self.leases.range(..).map(|(offset, leased)| (leased.lease.id, offset)).collect();
        for (id, offset) in leased {
            self.settle_leased(id, offset, AttemptResult::Released);
        }
    }

    /// Returns the record if this lease still covers it.
    pub fn leased_record(&self, id: u64, offset: Offset) -> Option<&ParkedRecord> {
        self.leases.record(id, offset).map(|leased| &leased.record)
    }

    /// The current lease of a record, and the number of its attempt.
    pub fn lease_of(&self, offset: Offset) -> Option<(&Lease, u32)> {
        self.leases.get(offset).map(|leased| (&leased.lease, leased.record.next_attempt()))
    }

    /// Replaces the lease of a leased record, which is then in this attempt, from 1. The earlier lease is lost.
    pub fn transfer(&mut self, offset: Offset, lease: Lease, attempt: u32, now: Timestamp) {
        let Some(LeasedRecord { mut record, .. }) = self.take_leased(offset) else { return };
        let first_failed_ts = record.failed.map_or(now, |failed| failed.first_failed_ts);
        record.failed = (attempt > 1).then(|| {
            let attempts = attempt - 1;
            Box::new(FailedAttempts {
                attempts,
                first_failed_ts,
                last_failed_ts: now,
                retry_at: now,
            })
        });
        self.put_leased(offset, LeasedRecord { lease, record });
    }

    /// The lease with which to settle a record that the holder of lease `id` has acked; `None` if
    /// the ack does not count. A parked record is leased for this, and must be settled next.
    ///
    /// An ack counts after its lease has ended, until the record has an outcome. With an order, it
    /// counts only until the record is leased again: the next record of its key must not start while
    /// another worker has this one.
    pub fn lease_for_ack(&mut self, id: u64, offset: Offset) -> Option<u64> {
        let is_ordered = self.policy.order != Order::None;
        let counts = |record: &ParkedRecord| {
            record.ended_leases.as_deref().is_some_and(|ended| {
                id == ended.last || (!is_ordered && (ended.first..ended.last).contains(&id))
            })
        };
        if let Some(LeasedRecord { lease, record }) = self.leases.get(offset) {
            return (lease.id == id || (!is_ordered && counts(record))).then_some(lease.id);
        }
        if !counts(self.parked.get(offset)?) {
            return None;
        }
        let record = self.unpark(offset)?;
        self.put_leased(offset, LeasedRecord { lease: Lease::own(id, Timestamp::ZERO), record });
        Some(id)
    }

    /// Returns a parked record to the worker that had it last, if that was under lease `id` and no other worker
    /// has a record of its key. The attempt that ended with that lease continues, and must be extended or settled next.
    pub fn resume_lease(&mut self, id: u64, offset: Offset, now: Timestamp) {
        let Some(parked) = self.parked.get(offset) else { return };
        let was_last = parked.ended_leases.as_deref().is_some_and(|ended| ended.last == id);
        let key = self.parked.key_of(offset, parked);
        let has_other_worker = self
            .parked
            .leased_with_key(key, Offset::ZERO)
            .any(|leased| self.leased_record(id, leased).is_none());
        if !was_last || has_other_worker {
            return;
        }
        let Some(mut record) = self.unpark(offset) else { return };
        record.requeued = None;
        record.failed.take_if(|failed| failed.attempts <= 1);
        if let Some(failed) = &mut record.failed {
            failed.attempts -= 1;
        }
        let lease = Lease { since: now, ..Lease::own(id, now) };
        self.put_leased(offset, LeasedRecord { lease, record });
    }

    /// Settles a leased record; `None` if its lease is lost.
    pub fn settle_leased(
        &mut self,
        id: u64,
        offset: Offset,
        result: AttemptResult,
    ) -> Option<Settlement> {
        self.leases.record(id, offset)?;
        let LeasedRecord { mut record, .. } = self.take_leased(offset)?;
        result.count(&mut self.cursor.counts);
        // Workers cannot drop a record, so a dropped one was not selected.
        let is_skipped = matches!(result, AttemptResult::Dropped | AttemptResult::Expired);
        if is_skipped && record.place.is_none() {
            self.note_skipped(offset);
        }
        if result.is_final() {
            return Some(Settlement::Final);
        }
        // No worker has received a postponed record, so an earlier lease is still the last one.
        if !matches!(result, AttemptResult::Postponed { .. }) {
            let first = record.ended_leases.as_deref().map_or(id, |ended| ended.first);
            record.ended_leases = Some(Box::new(EndedLeases { first, last: id }));
        }
        Some(self.settle_failed(offset, record, result))
    }

    /// Whether this result would dead-letter a leased record.
    pub fn is_last_leased(&self, id: u64, offset: Offset, result: AttemptResult) -> bool {
        let failed = self.policy.fail(offset, self.leased_record(id, offset), result);
        failed.is_some_and(|(_, is_last)| is_last) && !self.policy.drops_failed()
    }

    /// Extends a record's lease to `until`. Returns `false` if the lease is lost.
    pub fn extend(&mut self, id: u64, offset: Offset, until: Timestamp) -> bool {
        let Some(mut leased) = self.leases.record(id, offset).cloned() else { return false };
        leased.lease.until = until;
        self.take_leased(offset);
        self.put_leased(offset, leased);
        true
    }

    /// The records whose leases have expired, each with its lease. Those of a session are in order.
    pub fn expired_leases(&self, now: Timestamp) -> impl Iterator<Item = (u64, Offset)> + '_ {
        let leases = &self.leases;
        let timed_out = leases.by_deadline.keys(..=last_at(now)).map(|(_, offset)| offset);
        let abandoned = leases.ended.iter().flat_map(|session| leases.held_by(*session));
        timed_out.chain(abandoned).filter_map(|offset| Some((leases.get(offset)?.lease.id, offset)))
    }

    /// When the next lease expires.
    pub fn next_lease_expiry(&self) -> Option<Timestamp> {
        match self.leases.ended.is_empty() {
            true => self.leases.by_deadline.first_key().map(|(end, _)| *end),
            false => Some(Timestamp::ZERO),
        }
    }

    fn put_leased(&mut self, offset: Offset, leased: LeasedRecord) {
        self.change_part(LeasePart::new(leased.lease.id, offset));
        self.parked.begin_lease(offset, &leased.record);
        self.leases.insert(offset, leased);
    }

    pub(super) fn take_leased(&mut self, offset: Offset) -> Option<LeasedRecord> {
        let leased = self.leases.remove(offset)?;
        self.change_part(LeasePart::new(leased.lease.id, offset));
        self.parked.end_lease(offset, &leased.record);
        Some(leased)
    }

    /// Notes a change of one record of a part. The next commit also writes its other records.
    fn change_part(&mut self, part: LeasePart) {
        let is_first = self.changed.insert(Change::Lease(part));
        self.changed_records += 1 + if is_first { self.leases.of_part(part).count() } else { 0 };
    }
}
