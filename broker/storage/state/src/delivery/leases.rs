//! Leases: records held by an external worker until a deadline. A worker's ack settles a record
//! like the result of an attempt; an expired lease counts as a failed attempt.
//!
//! A lease covers all records that a worker received at once. Its ID is never reused, so a lease
//! that has ended cannot affect a later one. Only its [ack](Delivery::lease_for_ack) may still count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use logmill_model::{Offset, Order, Timestamp};

use super::{AttemptResult, Change, Delivery, RecordInfo, Settlement};
use crate::internal::{EndedLeases, Lease, LeasedRecord, Lessee, ParkedRecord};

/// Maximum leases per commit, and thus the distance between the first IDs of two commits.
pub(crate) const LEASES_PER_COMMIT: u64 = 1 << 10;
/// Spaces the lease ids of two milliseconds 2,048 commits apart.
const TIME_SHIFT: u32 = 21;

#[derive(Debug, Default)]
pub(super) struct Leases {
    by_id: BTreeMap<u64, Lease>,
    /// The earliest expiry of each lease.
    expiries: BTreeSet<(Timestamp, u64)>,
    /// The lease of each record.
    by_offset: BTreeMap<Offset, u64>,
}

impl Leases {
    pub(super) fn new(durable: &BTreeMap<u64, Lease>) -> Self {
        let expiries = durable.iter().filter_map(|(id, lease)| Some((first_expiry(lease)?, *id)));
        let by_offset = durable
            .iter()
            .flat_map(|(id, lease)| lease.0.iter().map(|leased| (leased.offset, *id)));
        Self {
            by_id: durable.clone(),
            expiries: expiries.collect(),
            by_offset: by_offset.collect(),
        }
    }

    /// A copy for the log.
    pub(super) fn get(&self, id: u64) -> Option<Lease> {
        self.by_id.get(&id).cloned()
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = u64> + '_ {
        self.by_id.keys().copied()
    }

    pub(super) fn records(&self) -> impl Iterator<Item = (u64, &LeasedRecord)> + '_ {
        self.by_id.iter().flat_map(|(id, lease)| lease.0.iter().map(|leased| (*id, leased)))
    }

    /// The first leased offset at or after `from`.
    pub(super) fn first_from(&self, from: Offset) -> Option<Offset> {
        self.by_offset.range(from..).next().map(|(offset, _)| *offset)
    }

    /// The records of one lease.
    pub(super) fn records_of(&self, id: u64) -> &[LeasedRecord] {
        self.by_id.get(&id).map_or(&[][..], |lease| lease.0.as_slice())
    }

    /// The record at this offset, if it is leased.
    pub(super) fn record_at(&self, offset: Offset) -> Option<&ParkedRecord> {
        self.record(*self.by_offset.get(&offset)?, offset).map(|leased| &leased.record)
    }

    fn record(&self, id: u64, offset: Offset) -> Option<&LeasedRecord> {
        self.by_id.get(&id)?.0.iter().find(|leased| leased.offset == offset)
    }

    fn insert(&mut self, id: u64, record: LeasedRecord) {
        self.by_offset.insert(record.offset, id);
        self.update(id, |lease| lease.0.push(record));
    }

    fn remove(&mut self, id: u64, offset: Offset) -> Option<LeasedRecord> {
        let at = self.by_id.get(&id)?.0.iter().position(|leased| leased.offset == offset)?;
        self.by_offset.remove(&offset);
        Some(self.update(id, |lease| lease.0.swap_remove(at)))
    }

    fn update<T>(&mut self, id: u64, update: impl FnOnce(&mut Lease) -> T) -> T {
        let lease = self.by_id.entry(id).or_default();
        let before = first_expiry(lease);
        let updated = update(lease);
        let after = first_expiry(lease);
        if after.is_none() {
            self.by_id.remove(&id);
        }
        if before != after {
            before.map(|end| self.expiries.remove(&(end, id)));
            after.map(|end| self.expiries.insert((end, id)));
        }
        updated
    }
}

fn first_expiry(lease: &Lease) -> Option<Timestamp> {
    lease.0.iter().map(|leased| leased.until).min()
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
        id: u64,
        offset: Offset,
        until: Timestamp,
        info: impl FnOnce() -> RecordInfo,
    ) -> u32 {
        let mut record = self.unpark(offset).unwrap_or_else(|| info().into());
        record.requeued = None;
        self.skip_to(offset);
        self.cursor.next = self.cursor.next.max(offset.next());
        let attempts = record.failed.as_ref().map_or(0, |failed| failed.attempts);
        self.put_leased(id, LeasedRecord { offset, until, record, lessee: None });
        attempts
    }

    /// Names the worker of a lease that was granted since the last commit.
    pub fn set_lessee(&mut self, id: u64, lessee: Lessee) {
        let Some(lease) = self.leases.by_id.get_mut(&id) else { return };
        let lessee = Arc::new(lessee);
        for leased in &mut lease.0 {
            leased.lessee = Some(Arc::clone(&lessee));
        }
    }

    /// The ID of the session that holds a lease, if any.
    pub fn session_of(&self, id: u64) -> Option<u64> {
        self.leases.by_id.get(&id)?.session()
    }

    /// Makes the leases of sessions that have ended [expire](Self::expired_leases) at once. This alone
    /// needs no commit, so repeat it after each [load](Self::load).
    pub fn expire_sessions(&mut self, is_open: impl Fn(u64) -> bool) {
        let has_ended = |id: &u64| self.session_of(*id).is_some_and(|session| !is_open(session));
        let ended: Vec<u64> = self.leases.ids().filter(has_ended).collect();
        for id in ended {
            self.leases.update(id, |lease| {
                for leased in &mut lease.0 {
                    leased.until = Timestamp::ZERO;
                }
            });
        }
    }

    /// Releases all leased records because their workers are gone. Does not count as an attempt.
    pub fn release_all(&mut self) {
        let leased: Vec<_> =
            self.leases.records().map(|(id, leased)| (id, leased.offset)).collect();
        for (id, offset) in leased {
            self.settle_leased(id, offset, AttemptResult::Released);
        }
    }

    /// Returns the record if this lease still covers it.
    pub fn leased_record(&self, id: u64, offset: Offset) -> Option<&ParkedRecord> {
        self.leases.record(id, offset).map(|leased| &leased.record)
    }

    /// When a record's lease expires; `None` if this lease no longer covers it.
    pub fn lease_end(&self, id: u64, offset: Offset) -> Option<Timestamp> {
        self.leases.record(id, offset).map(|leased| leased.until)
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
        if let Some(current) = self.leases.by_offset.get(&offset).copied() {
            let record = self.leased_record(current, offset)?;
            return (current == id || (!is_ordered && counts(record))).then_some(current);
        }
        if !counts(self.parked.get(offset)?) {
            return None;
        }
        let record = self.unpark(offset)?;
        self.put_leased(id, LeasedRecord { offset, until: Timestamp::ZERO, record, lessee: None });
        Some(id)
    }

    /// Settles a leased record; `None` if its lease is lost.
    pub fn settle_leased(
        &mut self,
        id: u64,
        offset: Offset,
        result: AttemptResult,
    ) -> Option<Settlement> {
        let LeasedRecord { mut record, .. } = self.take_leased(id, offset)?;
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
        let Some(leased) = self.take_leased(id, offset) else { return false };
        self.put_leased(id, LeasedRecord { until, ..leased });
        true
    }

    /// Returns up to `max` records whose leases have expired.
    pub fn expired_leases(&self, now: Timestamp, max: usize) -> Vec<(u64, Offset)> {
        let expired = self.leases.expiries.iter().take_while(|(end, _)| *end <= now);
        let records = expired.filter_map(|(_, id)| Some((*id, self.leases.by_id.get(id)?)));
        let records =
            records.flat_map(|(id, lease)| lease.0.iter().map(move |leased| (id, leased)));
        let expired = records
            .filter(|(_, leased)| leased.until <= now)
            .map(|(id, leased)| (id, leased.offset));
        expired.take(max).collect()
    }

    /// When the next lease expires.
    pub fn next_lease_expiry(&self) -> Option<Timestamp> {
        self.leases.expiries.first().map(|(end, _)| *end)
    }

    fn put_leased(&mut self, id: u64, leased: LeasedRecord) {
        self.changed.insert(Change::Lease(id));
        self.parked.begin_lease(leased.offset, &leased.record);
        self.leases.insert(id, leased);
    }

    pub(super) fn take_leased(&mut self, id: u64, offset: Offset) -> Option<LeasedRecord> {
        let leased = self.leases.remove(id, offset)?;
        self.changed.insert(Change::Lease(id));
        self.parked.end_lease(offset, &leased.record);
        Some(leased)
    }
}
