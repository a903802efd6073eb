//! The lane's part of a maximum length: gives up the first records of a queue that is too long, and routes those
//! that the sequencer has rejected.

use std::ops::ControlFlow::{self, Continue};

use logmill_model::{DeathReason, FailureReason, LogLevel, Offset, Record, Timestamp};
use logmill_state::delivery::AttemptResult;
use logmill_state::internal::Lease;
use tokio::time::Instant;

use super::QueueLane;
use super::records::StoredRecord;
use super::routed::Routing;
use crate::limits::LANE_RETRY_WAIT;
use crate::queues::QueuedRecord;

impl QueueLane {
    /// By how many records the queue exceeds its maximum length, if it drops them.
    pub(super) fn excess(&self, end: Offset) -> u64 {
        let waiting = || self.driver.delivery.waiting_records(end);
        self.leasing.drops_beyond.map_or(0, |max| waiting().saturating_sub(max))
    }

    /// Gives up the excess records, in as many commits as that takes. Those for which a consumer has free credit do
    /// not count, since it is about to receive them. Breaks at shutdown.
    pub(super) async fn drop_excess(&mut self) -> ControlFlow<()> {
        if self.leasing.drops_beyond.is_none() || self.drop_at > Instant::now() {
            return Continue(());
        }
        let end = self.driver.source.end();
        if self.excess(end) == 0 || !self.prepare_lease() {
            return Continue(());
        }
        let credit = self.sessions.borrow().credit_on_arrival(self.driver.spec.source, end) as u64;
        let now = self.driver.db.clock.now();
        let mut lease = None;
        while self.excess(end) > credit && !self.driver.stop.is_cancelled() {
            self.commit_if_changes_fill().await?;
            lease = lease.or_else(|| self.driver.delivery.new_lease(now));
            let Some(id) = lease else { return self.commit().await };
            let before = self.excess(end);
            // Reading may also skip records, such as the markers of transactions.
            if let Some(record) = self.head(now).await.filter(|_| self.excess(end) > credit) {
                self.give_up(id, &record, now).await;
            }
            if self.excess(end) == before {
                self.drop_at = Instant::now() + LANE_RETRY_WAIT;
                break;
            }
        }
        Continue(())
    }

    /// The record that would be delivered next, or else the oldest one that waits.
    async fn head(&mut self, now: Timestamp) -> Option<QueuedRecord> {
        let delivery = &mut self.driver.delivery;
        let due = delivery.oldest_due_records(now, 1).pop_front();
        let oldest = || delivery.parked_in(&(Offset::ZERO..delivery.cursor().next)).next();
        match due.or_else(oldest) {
            Some(offset) => self.read_parked(offset).await.continue_value().flatten(),
            None => self.read_new().await,
        }
    }

    /// Settles a record under a lease of the lane's own. It stays if its dead letter cannot be written now.
    async fn give_up(&mut self, lease: u64, record: &QueuedRecord, now: Timestamp) {
        if !self.may_dead_letter() {
            return;
        }
        let info = self.info(record);
        self.driver.delivery.lease(Lease::own(lease, now), record.offset, || info);
        let result = match self.driver.spec.policy.drops_failed() {
            true => AttemptResult::Dropped,
            false => {
                AttemptResult::Failed { reason: FailureReason::Overflow, at: now, after_ms: None }
            }
        };
        let detail = "the queue exceeded its maximum length".to_owned();
        self.settle(lease, record.offset, result, detail).await;
        // It is still leased only if that has failed.
        let postponed = AttemptResult::Postponed { at: now, after_ms: 0 };
        self.driver.delivery.settle_leased(lease, record.offset, postponed);
    }

    /// Routes rejected records. Their producer was told that they are not stored, so a failure is only logged.
    pub(super) async fn route_overflowed(&mut self, records: Vec<Record>) {
        let Some(route) = self.leasing.route.clone() else { return };
        let offset = self.driver.delivery.cursor().next;
        for record in records {
            let stored = StoredRecord { record, append_ts: None, hops: 0, is_redriven: false };
            match self.route_failed(&route, &stored, DeathReason::Maxlen, 0).await {
                Ok(Routing::Write(write)) => {
                    self.write_routed(Some(&write), offset);
                    self.commit_if_full().await;
                }
                Ok(Routing::Drop) => {}
                Ok(Routing::Keep(why)) | Err(why) => {
                    let text = format!("a rejected record is not routed: {}", why.redacted());
                    let now = self.driver.db.clock.now();
                    self.driver.spec.log.write(now, LogLevel::Warn, None, &text);
                }
            }
        }
    }
}
