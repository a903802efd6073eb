//! Leases: records that an external worker holds until a deadline, or until its *session* ends. A
//! worker's ack settles a record like the result of an attempt; an expired lease counts as a failed
//! attempt.
//!
//! A lease covers all records that a worker received at once. Its ID, `id` below, is never reused,
//! so a lease that has ended cannot affect a later one. There are two exceptions for a slow worker:
//! its [ack](Delivery::lease_for_ack) may still count, and its lease can be
//! [resumed](Delivery::resume_lease) if the record has not been leased again.
//!
//! A lease is stored in *parts*, each with its records in one block of 32 offsets.

use std::collections::BTreeSet;

use logmill_model::{ChunkSet, Offset, Order, Timestamp};

use super::parked::last_at;
use super::{AttemptResult, Change, Delivery, RecordInfo, Settlement};
use crate::internal::{
    EndedLeases, FailedAttempts, Lease, LeasePart, LeasedRecord, Lessee, ParkedRecord,
};
use crate::views::cursors::Leases;

/// The maximum number of leases that one commit grants. Each commit reserves this many lease IDs.
pub(crate) const LEASES_PER_COMMIT: u64 = 1 << 10;
/// The number of bits by which the time in milliseconds is shifted before it is added to a lease
/// ID. One millisecond then advances the IDs as much as 2,048 commits.
const TIME_SHIFT: u32 = 21;

/// The leased records of a partition, with indexes for finding those whose leases have ended.
#[derive(Debug, Default, derive_more::Deref)]
pub(super) struct LeaseQueue {
    #[deref]
    leases: Leases,
    /// The deadline and offset of each leased record that has a deadline.
    by_deadline: ChunkSet<(Timestamp, Offset)>,
    /// The session ID and offset of each record that a session holds.
    by_session: ChunkSet<(u64, Offset)>,
    /// The IDs of the sessions that have ended, but still hold records.
    ended: BTreeSet<u64>,
}

impl LeaseQueue {
    /// Wraps these leases. The indexes are empty until [`build_index`](Self::build_index) is
    /// called.
    pub(super) fn new(leases: Leases) -> Self {
        Self { leases, ..Self::default() }
    }

    pub(super) fn build_index(&mut self) {
        let all = || self.leases.range(..).map(|(offset, leased)| (&leased.lease, offset));
        self.by_deadline = all().filter_map(|(lease, at)| Some((deadline(lease)?, at))).collect();
        self.by_session = all().filter_map(|(lease, at)| Some((lease.session()?, at))).collect();
    }

    /// Returns the record at `offset`, if the lease `id` covers it.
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

/// Returns when a lease times out; `None` if it has no deadline.
fn deadline(lease: &Lease) -> Option<Timestamp> {
    Some(lease.until).filter(|until| *until != Lessee::NO_DEADLINE)
}

impl Delivery {
    /// Allocates a lease ID for the next commit. Returns `None` if that commit already grants the
    /// maximum number of leases.
    ///
    /// The ID is derived from the cursor's revision, which makes it unique within a log, and from
    /// the time, which keeps it unique when restoring a backup repeats revisions.
    pub fn new_lease(&mut self, now: Timestamp) -> Option<u64> {
        // The IDs that were allocated so far were not used, and no commit will reset their count.
        if !self.has_changes() {
            self.granted = 0;
        }
        if self.granted >= LEASES_PER_COMMIT {
            return None;
        }
        let first = (self.cursor.revision + 1).checked_mul(LEASES_PER_COMMIT)?;
        let id = (first + self.granted).wrapping_add(now.0 << TIME_SHIFT);
        self.granted += 1;
        Some(id)
    }

    /// Leases a new record, or a parked one that is due, to a worker. Returns the number of the
    /// record's failed attempts. Calls `info` only for a new record.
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

    /// Returns the ID of the session that holds the record at `offset`; `None` if the record is not
    /// leased by a session.
    pub fn session_of(&self, offset: Offset) -> Option<u64> {
        self.leases.get(offset)?.lease.session()
    }

    /// Makes the leases of all sessions that are no longer open count as
    /// [expired](Self::expired_leases). This is not stored, so repeat it after each
    /// [`load`](Self::load).
    pub fn expire_sessions(&mut self, is_open: impl Fn(u64) -> bool) {
        let sessions = self.leases.sessions().map(|(session, _)| session);
        self.leases.ended = sessions.filter(|session| !is_open(*session)).collect();
    }

    /// Parks all leased records again, because their workers are gone. This does not count as an
    /// attempt.
    pub fn release_all(&mut self) {
        let leased: Vec<_> =
            self.leases.range(..).map(|(offset, leased)| (leased.lease.id, offset)).collect();
        for (id, offset) in leased {
            self.settle_leased(id, offset, AttemptResult::Released);
        }
    }

    /// Returns the delivery state of the record at `offset`, if the lease `id` still covers it.
    pub fn leased_record(&self, id: u64, offset: Offset) -> Option<&ParkedRecord> {
        self.leases.record(id, offset).map(|leased| &leased.record)
    }

    /// Returns the current lease of a record, and the number of its current attempt, from 1.
    /// Returns `None` if the record is not leased.
    pub fn lease_of(&self, offset: Offset) -> Option<(&Lease, u32)> {
        self.leases.get(offset).map(|leased| (&leased.lease, leased.record.next_attempt()))
    }

    /// Moves a leased record to another lease, and sets the number of its current attempt, from 1.
    /// The previous lease no longer covers it. Does nothing if the record is not leased.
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
                requested: None,
            })
        });
        self.put_leased(offset, LeasedRecord { lease, record });
    }

    /// Checks an ack that the holder of the lease `id` has sent for a record, possibly late.
    /// Returns the ID of the lease under which to [settle](Self::settle_leased) the record; `None`
    /// if the ack does not count. If the record was parked, this leases it, and the caller must
    /// settle it next.
    ///
    /// An ack still counts after its lease has ended, until the record has an outcome. If the queue
    /// preserves an order, it counts only until the record is leased again: the next record of its
    /// key must not start while another worker has this one.
    pub fn lease_for_ack(&mut self, id: u64, offset: Offset) -> Option<u64> {
        let is_ordered = self.policy.order != Order::None;
        let was_held_by_lease = |record: &ParkedRecord| {
            record.ended_leases.as_deref().is_some_and(|ended| {
                id == ended.last || (!is_ordered && (ended.first..ended.last).contains(&id))
            })
        };
        if let Some(LeasedRecord { lease, record }) = self.leases.get(offset) {
            let counts = lease.id == id || (!is_ordered && was_held_by_lease(record));
            return counts.then_some(lease.id);
        }

        if !was_held_by_lease(self.parked.get(offset)?) {
            return None;
        }
        let record = self.unpark(offset)?;
        self.put_leased(offset, LeasedRecord { lease: Lease::own(id, Timestamp::ZERO), record });
        Some(id)
    }

    /// Gives a parked record back to the worker whose lease `id` has ended. Does nothing unless
    /// that was the record's last lease, and no other worker has a record of its key.
    ///
    /// The attempt that ended with the lease continues, and no longer counts as failed. The caller
    /// must extend or settle the lease next.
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

    /// Applies a worker's result to a leased record. Returns `None`, and changes nothing, if the
    /// lease `id` no longer covers the record.
    pub fn settle_leased(
        &mut self,
        id: u64,
        offset: Offset,
        result: AttemptResult,
    ) -> Option<Settlement> {
        self.leases.record(id, offset)?;
        let LeasedRecord { mut record, .. } = self.take_leased(offset)?;
        result.count(&mut self.cursor.counts);
        // Workers cannot drop a record, so a dropped one did not match the queue's selection.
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

    /// Whether settling the record at `offset` of the lease `id` with this result would dead-letter
    /// it.
    pub fn is_last_leased(&self, id: u64, offset: Offset, result: AttemptResult) -> bool {
        let failed = self.fail(offset, self.leased_record(id, offset), result);
        failed.is_some_and(|(_, is_last)| is_last) && !self.policy.drops_failed()
    }

    /// Sets the deadline of one record of the lease `id` to `until`. Returns `false` if that lease
    /// no longer covers the record.
    pub fn extend(&mut self, id: u64, offset: Offset, until: Timestamp) -> bool {
        let Some(mut leased) = self.leases.record(id, offset).cloned() else { return false };
        leased.lease.until = until;
        self.take_leased(offset);
        self.put_leased(offset, leased);
        true
    }

    /// Iterates over the lease ID and offset of each record whose deadline has passed, or whose
    /// session has ended. The records of a session are in the order of their offsets.
    pub fn expired_leases(&self, now: Timestamp) -> impl Iterator<Item = (u64, Offset)> + '_ {
        let leases = &self.leases;
        let timed_out = leases.by_deadline.keys(..=last_at(now)).map(|(_, offset)| offset);
        let abandoned = leases.ended.iter().flat_map(|session| leases.held_by(*session));
        timed_out.chain(abandoned).filter_map(|offset| Some((leases.get(offset)?.lease.id, offset)))
    }

    /// Returns when the next lease expires, which is time zero if an ended session still holds
    /// records. Returns `None` if no lease has a deadline.
    pub fn next_lease_expiry(&self) -> Option<Timestamp> {
        if !self.leases.ended.is_empty() {
            return Some(Timestamp::ZERO);
        }
        self.leases.by_deadline.first_key().map(|(deadline, _)| *deadline)
    }

    /// Adds a leased record, which blocks its key, and notes the change for the next commit.
    fn put_leased(&mut self, offset: Offset, leased: LeasedRecord) {
        self.change_part(LeasePart::new(leased.lease.id, offset));
        self.parked.begin_lease(offset, &leased.record);
        self.leases.insert(offset, leased);
    }

    /// Removes a leased record, which unblocks its key, and notes the change for the next commit.
    pub(super) fn take_leased(&mut self, offset: Offset) -> Option<LeasedRecord> {
        let leased = self.leases.remove(offset)?;
        self.change_part(LeasePart::new(leased.lease.id, offset));
        self.parked.end_lease(offset, &leased.record);
        Some(leased)
    }

    /// Notes that one record of a stored lease part has changed. The next commit rewrites the whole
    /// part, so its other records count toward the size of that commit too.
    fn change_part(&mut self, part: LeasePart) {
        self.changed_records += 1;
        let is_first_change = self.changed.insert(Change::Lease(part));
        if is_first_change {
            self.changed_records += self.leases.of_part(part).count();
        }
    }
}
