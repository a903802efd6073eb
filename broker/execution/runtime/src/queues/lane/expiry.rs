//! Decides which records of a queue's lane have outlived their time to live (TTL).
//!
//! An expired record is dropped or dead-lettered instead of delivered. There are two exceptions: a
//! redriven record does not expire, and neither does a record for which a consuming session had
//! free [credit](crate::queues::credit) when it arrived. *Credit* is the number of further records
//! that a session is ready to receive. In this file, a *consumer* is a consuming session.

use logmill_model::{Failure, FailureReason, Offset, Timestamp};
use logmill_state::delivery::{AttemptResult, ExpiryPolicy};

use super::expiry_index::ExpiryIndex;
use super::workers::Workers;
use crate::lanes::driver::LaneDriver;
use crate::limits::QUEUE_SWEEP_MS_MIN;
use crate::queues::{Leased, Leasing, QueuedRecord};

/// The expiry rules of a queue's lane, and the expiry times of its records.
pub(super) struct Expiry {
    pub(super) index: ExpiryIndex,
    /// The queue's own TTL, in milliseconds after a record's append; `None` if only the topic and
    /// the record set one.
    ttl_ms: Option<u64>,
    /// Whether expired records follow the queue's route for failed records.
    routes_expired: bool,
    /// Whether the queue delays records, so that no consumer can receive them on arrival.
    is_delayed: bool,
    /// The source's end offset when the lane started, for example after a pause or a seek. The lane
    /// could not deliver the records before it on arrival.
    initial_end: Offset,
}

impl Expiry {
    pub(super) fn new(driver: &LaneDriver, leasing: &Leasing) -> Self {
        Self {
            index: ExpiryIndex::default(),
            ttl_ms: leasing.settings.ttl_ms,
            routes_expired: leasing.route.is_some() && !leasing.settings.drop_expired,
            is_delayed: leasing.settings.delay_ms > 0 || leasing.settings.default_delay_ms > 0,
            initial_end: driver.source.end(),
        }
    }

    /// Returns the current policy of the topic, combined with the queue's settings. Returns `None`
    /// for the lane of a module's HTTP requests, which do not expire.
    pub(super) fn policy(&self, driver: &LaneDriver) -> Option<ExpiryPolicy> {
        let catalog = driver.db.views.catalog();
        let policy = ExpiryPolicy::new(catalog.topic(&driver.spec.topic)?);
        Some(policy.for_queue(self.ttl_ms, self.routes_expired))
    }

    /// Whether an expired record that was just leased is delivered anyway, because it was redriven
    /// or a consumer had credit for it. `leased` holds the records of its lease that precede it.
    pub(super) fn is_exempt(
        &self,
        driver: &LaneDriver,
        workers: &Workers,
        leased: &Leased,
        queued: &QueuedRecord,
    ) -> bool {
        let parked = driver.delivery.leased_record(leased.id, queued.offset);
        if parked.is_some_and(|parked| parked.place.is_some()) {
            return true;
        }
        // The earlier records of this lease have not been subtracted from the credit yet.
        queued.attempt == 1
            && self.credit_on_arrival(driver, workers, queued.offset) > leased.records.len()
    }

    /// Whether a record has expired, and only the credit of a consumer keeps it in the queue.
    pub(super) fn is_kept_for_consumer(
        &self,
        driver: &LaneDriver,
        workers: &Workers,
        queued: &QueuedRecord,
        now: Timestamp,
    ) -> bool {
        queued.tried_ts.is_none()
            && self.credit_on_arrival(driver, workers, queued.offset) > 0
            && self.policy(driver).is_some_and(|policy| check(policy, queued, now).is_some())
    }

    /// Briefly postpones the expiry of a new record that a consumer is about to receive. Returns
    /// whether it did.
    pub(super) fn postpone_for_consumer(
        &mut self,
        driver: &LaneDriver,
        workers: &Workers,
        offset: Offset,
        now: Timestamp,
    ) -> bool {
        let is_about_to_be_leased = offset >= driver.delivery.cursor().next
            && driver.delivery.has_room()
            && self.credit_on_arrival(driver, workers, offset) > 0;
        if is_about_to_be_leased {
            self.index.postpone(offset, now.plus_ms(QUEUE_SWEEP_MS_MIN));
        }
        is_about_to_be_leased
    }

    /// Returns the free credit that the consumers already had when a record became readable, in
    /// records. Returns 0 if the lane could not deliver the record then.
    fn credit_on_arrival(&self, driver: &LaneDriver, workers: &Workers, offset: Offset) -> usize {
        if self.is_delayed || offset < self.initial_end {
            return 0;
        }
        workers.credit_on_arrival(driver.spec.source, offset)
    }
}

/// Returns the failure that describes a record's expiry, or `None` if the record has not expired by
/// `now`.
pub(super) fn check(
    policy: ExpiryPolicy,
    queued: &QueuedRecord,
    now: Timestamp,
) -> Option<Failure> {
    policy.check(queued.append_ts, queued.hops, &queued.record, now)
}

/// Returns the result that settles an expired record: it is dropped or dead-lettered, as the
/// `policy` requires.
pub(super) fn expired_result(policy: ExpiryPolicy, driver: &LaneDriver) -> AttemptResult {
    if policy.drops() {
        return AttemptResult::Expired;
    }
    let at = driver.db.clock.now();
    AttemptResult::Failed { reason: FailureReason::Expired, at, after_ms: None }
}
