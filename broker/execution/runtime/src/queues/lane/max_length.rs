//! Tracks the maximum length of a queue that makes room by evicting its first records.
//!
//! The length is the number of records that are neither leased nor settled. To *evict* a record is
//! to drop or dead-letter it without delivering it.

use logmill_model::{FailureReason, Offset, Timestamp};
use logmill_state::delivery::{AttemptResult, Delivery};
use tokio::time::Instant;

use crate::lanes::driver::LaneDriver;
use crate::limits::LANE_RETRY_WAIT;

/// The length beyond which a queue's lane evicts records.
pub(super) struct MaxLength {
    /// The maximum number of waiting records; `None` if the queue never evicts any.
    max: Option<u64>,
    /// The earliest time of the next eviction. It lies in the future after an eviction has failed.
    retry_at: Instant,
}

impl MaxLength {
    pub(super) fn new(max: Option<u64>) -> Self {
        Self { max, retry_at: Instant::now() }
    }

    /// Returns by how many records the queue is too long, if its source ends at offset `end`.
    pub(super) fn excess(&self, delivery: &Delivery, end: Offset) -> u64 {
        match self.max {
            Some(max) => delivery.waiting_records(end).saturating_sub(max),
            None => 0,
        }
    }

    /// Whether the queue has a maximum length, and no eviction has failed recently.
    pub(super) fn may_evict(&self) -> bool {
        self.max.is_some() && self.retry_at <= Instant::now()
    }

    /// Suspends evictions for [`LANE_RETRY_WAIT`], because one has failed.
    pub(super) fn back_off(&mut self) {
        self.retry_at = Instant::now() + LANE_RETRY_WAIT;
    }
}

/// Returns the parked record to evict: the one that would be delivered next, or else the oldest.
/// Returns `None` if no record is parked.
pub(super) fn first_parked(delivery: &mut Delivery, now: Timestamp) -> Option<Offset> {
    if let Some(due) = delivery.oldest_due_records(now, 1).pop_front() {
        return Some(due);
    }
    delivery.parked_in(&(Offset::ZERO..delivery.cursor().next)).next()
}

/// Returns the result that settles an evicted record: it is dropped or dead-lettered, as the
/// queue's failed records are.
pub(super) fn evicted_result(driver: &LaneDriver, now: Timestamp) -> AttemptResult {
    if driver.spec.policy.drops_failed() {
        return AttemptResult::Dropped;
    }
    AttemptResult::Failed { reason: FailureReason::Overflow, at: now, after_ms: None }
}
