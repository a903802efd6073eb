//! Schedules the sweeps of a queue's lane.
//!
//! A *sweep* settles expired records, and skips removed records and empty batches, whether or not a
//! worker polls. After a sweep that leaves nothing to do, the lane *rests*: it does not sweep again
//! until a record expires or an event occurs.

use std::time::Duration;

use logmill_model::{Offset, Timestamp};
use logmill_state::clock::Clock;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::lanes::driver::LaneDriver;

/// Decides when a lane with a backlog sweeps next.
pub(super) struct SweepTimer {
    /// The earliest time of the next sweep.
    next_at: Instant,
    /// While the lane rests, the time of the next expiry, or the maximum timestamp if there is
    /// none. Otherwise `None`.
    rests_until: Option<Timestamp>,
    /// Signals a change of the source partition.
    source: watch::Receiver<Offset>,
    /// Signals a change of a topic's policy, such as its time to live.
    policies: watch::Receiver<()>,
}

impl SweepTimer {
    /// Creates a timer whose first sweep is due after `wait`.
    pub(super) fn new(driver: &LaneDriver, wait: Duration) -> Self {
        Self {
            next_at: Instant::now() + wait,
            rests_until: None,
            source: driver.db.views.watch(driver.id.source),
            policies: driver.db.catalog_writer.policies.subscribe(),
        }
    }

    /// Returns the time until the next sweep; zero if one is due.
    pub(super) fn remaining(&self, clock: &Clock) -> Duration {
        let remaining = self.next_at.saturating_duration_since(Instant::now());
        match self.rests_until {
            Some(until) => remaining.max(Duration::from_millis(clock.now().ms_until(until))),
            None => remaining,
        }
    }

    /// Notes that a sweep begins, and thus covers all earlier changes of the source and the
    /// policies.
    pub(super) fn begin_sweep(&mut self) {
        self.source.mark_unchanged();
        self.policies.mark_unchanged();
    }

    /// Schedules the next sweep in `wait_ms` milliseconds.
    pub(super) fn schedule(&mut self, wait_ms: u64) {
        self.next_at = Instant::now() + Duration::from_millis(wait_ms);
    }

    /// Brings the next sweep forward, if necessary, so that it is due within `wait_ms`
    /// milliseconds.
    pub(super) fn schedule_within(&mut self, wait_ms: u64) {
        self.next_at = self.next_at.min(Instant::now() + Duration::from_millis(wait_ms));
    }

    /// Suspends the sweeps until `next_expiry`, or until [`end_rest`](Self::end_rest).
    pub(super) fn rest_until(&mut self, next_expiry: Timestamp) {
        self.rests_until = Some(next_expiry);
    }

    pub(super) fn end_rest(&mut self) {
        self.rests_until = None;
    }

    /// Returns once the source or a policy has changed since the last sweep began. Never returns
    /// unless the lane rests.
    pub(super) async fn rest_interrupted(&mut self) {
        let is_resting = self.rests_until.is_some();
        tokio::select! {
            Ok(()) = self.source.changed(), if is_resting => {}
            Ok(()) = self.policies.changed(), if is_resting => {}
            else => std::future::pending().await,
        }
    }
}
