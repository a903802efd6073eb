//! Settles expired records instead of delivering them.

use logmill_model::FailureReason;
use logmill_state::delivery::{AttemptResult, ExpiryPolicy};

use super::lane::QueueLane;
use super::{Leased, QueuedRecord};

impl QueueLane {
    /// Removes expired records from a lease. If a dead letter cannot be written now, it is retried
    /// when the lease expires.
    pub(super) async fn without_expired(&mut self, mut leased: Leased) -> Leased {
        let catalog = self.driver.db.views.catalog();
        let Some(topic) = catalog.topic(&self.driver.spec.topic) else { return leased };
        let policy = ExpiryPolicy::new(topic);
        let now = self.driver.db.clock.now();
        let records = std::mem::take(&mut leased.records);
        for record in records {
            let QueuedRecord { offset, append_ts, record: content, .. } = &record;
            let is_redriven = || {
                self.driver
                    .delivery
                    .leased_record(leased.id, *offset)
                    .is_some_and(|parked| parked.place.is_some())
            };
            let failure = policy.check(*append_ts, content, now).filter(|_| !is_redriven());
            let Some(failure) = failure else {
                leased.records.push(record);
                continue;
            };
            let result = match policy.drops() {
                true => AttemptResult::Expired,
                false => {
                    let reason = FailureReason::Expired;
                    AttemptResult::Failed { reason, at: now, after_ms: None }
                }
            };
            self.settle(leased.id, *offset, result, failure.detail).await;
        }
        leased
    }
}
