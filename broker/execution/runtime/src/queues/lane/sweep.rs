//! The lane's timer: settles expired records, and skips removed ones and empty batches, whether or not a worker polls.
//!
//! After a sweep that leaves nothing to do, the lane *rests*: until an event, only an expiry needs another sweep.

use std::ops::ControlFlow::{self, Continue};
use std::time::Duration;

use logmill_model::{CommitClass, LogLevel, Offset, Timestamp};
use tokio::sync::watch;
use tokio::time::Instant;

use super::QueueLane;
use crate::lanes::driver::LaneDriver;
use crate::limits::{QUEUE_STEP_MAX, QUEUE_SWEEP_MS};

/// Whether a lane rests, and the changes that only its sweeps have to notice.
pub(super) struct Rest {
    /// Set while it rests: the next expiry, or the maximum.
    until: Option<Timestamp>,
    source: watch::Receiver<Offset>,
    policies: watch::Receiver<()>,
}

impl Rest {
    pub(super) fn new(LaneDriver { db, id, .. }: &LaneDriver) -> Self {
        Self { until: None, source: db.views.watch(id.source), policies: db.policies.subscribe() }
    }

    /// Waits until the lane rests, and its source or a policy has changed since the last sweep began.
    pub(super) async fn interrupted(&mut self) {
        tokio::select! {
            Ok(()) = self.source.changed(), if self.until.is_some() => {}
            Ok(()) = self.policies.changed(), if self.until.is_some() => {}
            else => std::future::pending().await,
        }
    }
}

impl QueueLane {
    /// Whether any record has no outcome.
    pub(super) fn has_backlog(&self) -> bool {
        let delivery = &self.driver.delivery;
        delivery.open_records() > 0 || delivery.cursor().next < self.driver.source.end()
    }

    /// Time until the next sweep; `None` while no commit can be proposed.
    pub(super) fn next_sweep(&self) -> Option<Duration> {
        let remaining = self.sweep_at.saturating_duration_since(Instant::now());
        let rest_ms = self.rest.until.map_or(0, |until| self.driver.db.clock.now().ms_until(until));
        self.commits.has_room().then_some(remaining.max(Duration::from_millis(rest_ms)))
    }

    /// Sweeps and commits, if it is time. Breaks at shutdown.
    pub(super) async fn sweep(&mut self) -> ControlFlow<()> {
        self.rest.until = None;
        let (min_ms, max_ms) = QUEUE_SWEEP_MS;
        if (self.leasing.ttl_ms.is_some() || self.leasing.route.is_some()) && !self.has_backlog() {
            // The next record may expire soon after it arrives.
            self.sweep_at = self.sweep_at.min(Instant::now() + Duration::from_millis(min_ms));
        }
        if self.next_sweep() != Some(Duration::ZERO) || !self.has_backlog() {
            return Continue(());
        }
        self.rest.source.mark_unchanged();
        self.rest.policies.mark_unchanged();
        let mut wait_ms = max_ms;
        if self.driver.db.space_level().admits(CommitClass::Progress) {
            let removed = self.skip_removed();
            // Like a paused module, a paused queue settles no record by itself.
            let expired = if self.leasing.is_paused { 0 } else { self.expire_waiting().await };
            let has_skipped = !self.leasing.is_paused && self.skip_empty().await;
            let now = self.driver.db.clock.now();
            if removed > 0 || expired > 0 || has_skipped {
                // There may be more than fit one commit.
                wait_ms = 0;
            } else {
                let next = self.expiries.next_after(now).unwrap_or(Timestamp(u64::MAX));
                wait_ms = now.ms_until(next).clamp(min_ms, max_ms);
                self.rest.until = self.is_swept(now).then_some(next);
            }
        }
        self.sweep_at = Instant::now() + Duration::from_millis(wait_ms);
        self.commit().await
    }

    /// Whether the sweep has left nothing to retry or to continue.
    fn is_swept(&self, now: Timestamp) -> bool {
        let delivery = &self.driver.delivery;
        let is_at_record =
            self.records_at == Some(delivery.cursor().next) || !self.driver.has_unread();
        self.leasing.is_paused
            || (is_at_record
                && self.expiries.is_settled(now)
                && self.excess(self.driver.source.end()) == 0)
    }

    /// Moves the cursor past a bounded number of batches without records, such as markers and aborted
    /// ones, and past discarded records. They would otherwise count as lag until a worker polls. Returns whether it has moved.
    async fn skip_empty(&mut self) -> bool {
        let before = self.driver.delivery.cursor().next;
        for _ in 0..QUEUE_STEP_MAX {
            self.skip_discarded();
            let next = self.driver.delivery.cursor().next;
            if self.records_at == Some(next) || !self.driver.has_unread() {
                break;
            }
            let source = &self.driver.source;
            // The lane reports an error when it needs the record.
            let Ok(Some(stored)) = source.batch_at(source.position(next)).await else { break };
            if stored.envelope.records > 0 {
                self.records_at = Some(next);
                break;
            }
            self.driver.delivery.skip_to(stored.envelope.end_offset());
            self.must_commit = true;
        }
        self.driver.delivery.cursor().next > before
    }

    /// Skips records that retention has removed, as many as fit one commit. Returns their number.
    pub(super) fn skip_removed(&mut self) -> u64 {
        let start = self.driver.source.start();
        let now = self.driver.db.clock.now();
        let mut removed = self.driver.delivery.skip_removed(start, QUEUE_STEP_MAX, now);
        // An unlimited lease would otherwise outlast its record forever.
        if self.leasing.lease_ms.is_none() {
            removed += self.driver.delivery.skip_removed_leases(start, QUEUE_STEP_MAX, now);
        }
        if removed > 0 {
            let delivery = &self.driver.delivery;
            self.spans.retain(|offset, _| delivery.first_unsettled(*offset) == *offset);
            self.report_removed(removed, start);
        }
        removed
    }

    /// Skips a parked or leased record that retention has removed.
    pub(super) fn skip_removed_record(&mut self, offset: Offset) {
        self.driver.delivery.skip_removed_record(offset, self.driver.db.clock.now());
        self.spans.remove(&offset);
        self.report_removed(1, offset.next());
    }

    fn report_removed(&mut self, records: u64, before: Offset) {
        self.must_commit = true;
        let spec = &self.driver.spec;
        let text = format!(
            "retention removed unprocessed records ({records}) before offset {before} of {}/{}",
            spec.topic, spec.source.index
        );
        spec.log.write(self.driver.db.clock.now(), LogLevel::Warn, None, &text);
        tracing::warn!(records, %before, "retention removed unprocessed records; the lane continues");
    }
}
