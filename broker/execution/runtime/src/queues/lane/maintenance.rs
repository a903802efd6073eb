//! The work that a [`QueueLane`] does without a worker's request: it drops records that the queue
//! does not select, parks records by priority, evicts records beyond the maximum length, and
//! [sweeps](super::sweep) for expired and removed records.
//!
//! To drop or dead-letter a waiting record, the lane leases it to itself and then settles it as a
//! worker would. Methods that return [`ControlFlow`] break when the broker shuts down.

use std::ops::ControlFlow::{self, Continue};
use std::time::{Duration, Instant};

use logmill_model::{CommitClass, Timestamp};
use logmill_state::delivery::AttemptResult;
use logmill_state::internal::Lease;

use super::expiry_index::{can_expire, is_unsettled};
use super::{QueueLane, expiry, max_length};
use crate::limits::{QUEUE_SWEEP_MS_MAX, QUEUE_SWEEP_MS_MIN};
use crate::queues::{QueuedRecord, SettleOutcome};

/// The time after which a step dead-letters no more undecidable records, so that acks are not delayed.
const UNDECIDABLE_TIME_MAX: Duration = Duration::from_millis(20);

impl QueueLane {
    /// Whether the lane may now drop the unselected records at its cursor without a worker.
    pub(super) fn can_drop_unselected(&self) -> bool {
        self.reader.may_drop_unselected(&self.driver)
            && !self.leasing.is_paused
            && self.commits.has_room()
    }

    /// Drops or dead-letters a bounded number of the new records that precede the next selected one.
    /// The lane calls this once per step.
    pub(super) async fn drop_unselected(&mut self) {
        let Some(selector) = &mut self.reader.selector else { return };
        selector.begin_step();
        let started = Instant::now();
        while self.can_drop_unselected()
            && self.driver.has_unread()
            && let Some(record) =
                self.reader.drop_unselected(&mut self.driver, &mut self.attempts).await
            && Box::pin(self.fail_undecidable(&record)).await
        {
            if self.driver.delivery.is_commit_full() || started.elapsed() > UNDECIDABLE_TIME_MAX {
                break;
            }
        }
    }

    /// Dead-letters the new `record` if the expression cannot be decided for it, and returns whether
    /// it did. The record stays in the queue if its dead letter cannot be written now.
    async fn fail_undecidable(&mut self, record: &QueuedRecord) -> bool {
        let offset = record.offset;
        let selector = self.reader.selector.as_ref();
        let Some(failure) = selector.and_then(|selector| selector.undecidable(offset)) else {
            return false;
        };
        if !self.prepare_lease() || !self.failures.check_ready(&self.driver) {
            return false;
        }

        let now = self.driver.db.clock.now();
        let lease = self.driver.delivery.new_lease(now);
        self.must_commit = true;
        let Some(selector) = &mut self.reader.selector else { return false };
        // Without a lease, the next step tries again after this one's commit.
        selector.stopped_at = None;
        let Some(lease) = lease else { return false };
        selector.forget(offset);

        let info = self.order.info(record);
        self.driver.delivery.lease(Lease::own(lease, now), offset, || info);
        if self.settle(lease, offset, failure.result, failure.detail).await == SettleOutcome::Done {
            return true;
        }
        self.driver.delivery.settle_leased(lease, offset, AttemptResult::Released);
        false
    }

    /// Applies the priorities and the maximum length to the records that have arrived or returned
    /// to the queue.
    pub(super) async fn handle_arrivals(&mut self) -> ControlFlow<()> {
        let Some(arrivals) = &mut self.arrivals else { return Continue(()) };
        arrivals.mark_unchanged();
        Box::pin(self.park_by_priority()).await?;
        Box::pin(self.evict_excess()).await
    }

    /// Parks the new records of a queue with priorities, in as many commits as that takes.
    async fn park_by_priority(&mut self) -> ControlFlow<()> {
        if !self.order.has_priorities() || !self.driver.has_new() || !self.prepare_lease() {
            return Continue(());
        }
        let now = self.driver.db.clock.now();
        let end = self.driver.source.end();
        while self.driver.delivery.cursor().next < end && !self.driver.stop.is_cancelled() {
            self.commit_if_changes_fill().await?;
            let record = self.reader.read_new(&mut self.driver, &mut self.attempts).await;
            let Some(record) = record else { break };
            if !self.order.park_new(&mut self.driver.delivery, &record, now) {
                break;
            }
        }
        Continue(())
    }

    /// Evicts the first records of a queue that exceeds its maximum length, in as many commits as
    /// that takes. Records that a worker's session is ready to receive do not count, since it is
    /// about to get them.
    async fn evict_excess(&mut self) -> ControlFlow<()> {
        if !self.max_length.may_evict() {
            return Continue(());
        }
        let end = self.driver.source.end();
        let excess = |lane: &Self| lane.max_length.excess(&lane.driver.delivery, end);
        if excess(self) == 0 || !self.prepare_lease() {
            return Continue(());
        }

        let credit = self.workers.credit_on_arrival(self.driver.spec.source, end) as u64;
        let now = self.driver.db.clock.now();
        let mut lease = None;
        while excess(self) > credit && !self.driver.stop.is_cancelled() {
            self.commit_if_changes_fill().await?;
            lease = lease.or_else(|| self.driver.delivery.new_lease(now));
            let Some(id) = lease else { return self.commit().await };

            let excess_before = excess(self);
            let Self { driver, reader, attempts, .. } = self;
            let first = match max_length::first_parked(&mut driver.delivery, now) {
                Some(offset) => {
                    reader.read_parked(driver, attempts, offset).await.continue_value().flatten()
                }
                None => reader.read_new(driver, attempts).await,
            };
            // Reading may have shortened the queue, by skipping transaction markers for example.
            if let Some(record) = first
                && excess(self) > credit
            {
                self.evict(id, &record, now).await;
            }

            if excess(self) == excess_before {
                self.max_length.back_off();
                break;
            }
        }
        Continue(())
    }

    /// Drops or dead-letters a waiting record under the lane's own `lease`. The record stays in the
    /// queue if its dead letter cannot be written now.
    async fn evict(&mut self, lease: u64, record: &QueuedRecord, now: Timestamp) {
        if !self.failures.check_ready(&self.driver) {
            return;
        }
        let info = self.order.info(record);
        self.driver.delivery.lease(Lease::own(lease, now), record.offset, || info);
        let result = max_length::evicted_result(&self.driver, now);
        let detail = "the queue exceeded its maximum length".to_owned();
        self.settle(lease, record.offset, result, detail).await;

        // The record is still leased only if settling it has failed.
        let postponed = AttemptResult::Postponed { at: now, after_ms: 0 };
        self.driver.delivery.settle_leased(lease, record.offset, postponed);
    }

    /// Whether any record of the partition has no outcome yet.
    pub(super) fn has_backlog(&self) -> bool {
        self.driver.delivery.open_records() > 0 || self.driver.has_unread()
    }

    /// Returns the time until the next sweep; `None` while too many commits are in flight to
    /// propose another.
    pub(super) fn next_sweep(&self) -> Option<Duration> {
        self.commits.has_room().then(|| self.sweeps.remaining(&self.driver.db.clock))
    }

    /// Sweeps and commits, if the lane has a backlog and a sweep is due.
    pub(super) async fn sweep_if_due(&mut self) -> ControlFlow<()> {
        self.sweeps.end_rest();
        if (self.leasing.settings.ttl_ms.is_some() || self.leasing.route.is_some())
            && !self.has_backlog()
        {
            // The next record may expire soon after it arrives.
            self.sweeps.schedule_within(QUEUE_SWEEP_MS_MIN);
        }
        if self.next_sweep() != Some(Duration::ZERO) || !self.has_backlog() {
            return Continue(());
        }

        self.sweeps.begin_sweep();
        let has_disk_space = self.driver.db.committer.disk_level().admits(CommitClass::Progress);
        let wait_ms = if has_disk_space { self.sweep().await } else { QUEUE_SWEEP_MS_MAX };
        self.sweeps.schedule(wait_ms);
        self.commit().await
    }

    /// Skips removed records and empty batches, and settles expired records. Returns the time until
    /// the next sweep, in milliseconds.
    async fn sweep(&mut self) -> u64 {
        let mut has_progressed = self.reader.skip_removed(&mut self.driver, &mut self.attempts) > 0;
        // Like a paused module, a paused queue settles no record by itself.
        if !self.leasing.is_paused {
            has_progressed |= self.settle_expired_records().await > 0;
            has_progressed |= self.reader.skip_empty(&mut self.driver).await;
        }
        if has_progressed {
            // There may be more work than fits in one commit.
            return 0;
        }

        let now = self.driver.db.clock.now();
        let next_expiry = self.expiry.index.next_after(now).unwrap_or(Timestamp(u64::MAX));
        let has_nothing_left = self.leasing.is_paused
            || (self.reader.is_at_record_or_end(&self.driver)
                && self.expiry.index.is_settled(now)
                && self.max_length.excess(&self.driver.delivery, self.driver.source.end()) == 0);
        if has_nothing_left {
            self.sweeps.rest_until(next_expiry);
        }
        now.ms_until(next_expiry).clamp(QUEUE_SWEEP_MS_MIN, QUEUE_SWEEP_MS_MAX)
    }

    /// Settles expired records that are not leased, as many as fit in one commit. Returns their
    /// number.
    async fn settle_expired_records(&mut self) -> usize {
        let Some(policy) = self.expiry.policy(&self.driver) else { return 0 };
        self.expiry.index.extend(&self.driver, policy).await;

        let now = self.driver.db.clock.confirmed_now();
        let mut lease = None;
        let mut expired = 0;
        for offset in self.expiry.index.first_due(&self.driver.delivery, now) {
            if !can_expire(&self.driver.delivery, offset) {
                continue;
            }
            if self.expiry.postpone_for_consumer(&self.driver, &self.workers, offset, now) {
                // The later records arrived with at least as much credit.
                break;
            }
            if self.driver.delivery.is_commit_full()
                || !(policy.drops() || self.failures.check_ready(&self.driver))
            {
                break;
            }

            let Self { order, driver, reader, attempts, .. } = self;
            let record = order.read_out_of_turn(driver, reader, attempts, offset, now).await;
            let Some(record) = record else {
                if is_unsettled(&self.driver.delivery, offset) {
                    break;
                }
                continue;
            };
            // After a compaction, this may be a later record, which has not expired.
            let Some(failure) = expiry::check(policy, &record, now) else { continue };

            lease = lease.or_else(|| self.driver.delivery.new_lease(now));
            let Some(id) = lease else { break };
            let info = self.order.info(&record);
            self.driver.delivery.lease(Lease::own(id, now), record.offset, || info);
            self.must_commit = true;
            let result = expiry::expired_result(policy, &self.driver);
            if self.settle(id, record.offset, result, failure.detail).await != SettleOutcome::Done {
                self.driver.delivery.settle_leased(id, record.offset, AttemptResult::Released);
                break;
            }
            expired += 1;
        }
        expired
    }
}
