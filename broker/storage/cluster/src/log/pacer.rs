//! Limits the rate of small writes, because the store bills each request.
//!
//! Without a limit, a fast store receives one PUT per commit.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::queue::Queue;

/// Writes that may follow each other at once, such as the steps of a pipeline for one record.
const BURST: u32 = 10;
/// A write of this size is worth its request, and never waits.
const LARGE_BYTES: usize = 1 << 20;
/// Writes that do not wait after two waits in a row gathered nothing. A single client that waits for each
/// ack would be slowed down without sharing any write.
const EXEMPT_WRITES: u32 = 200;

/// A token bucket for writes.
#[derive(Debug)]
pub(super) struct Pacer {
    interval: Duration,
    /// When the bucket is full again.
    full_at: Instant,
    /// Whether the latest wait gathered no further entry.
    was_futile: bool,
    /// The remaining writes that do not wait.
    exempt: u32,
}

impl Pacer {
    pub(super) fn new(interval: Duration) -> Self {
        Self { interval, full_at: Instant::now(), was_futile: false, exempt: 0 }
    }

    /// Waits until the queue has entries and a write is due.
    pub(super) async fn wait(&mut self, queue: &Queue) {
        queue.wait_for_bytes(1).await;
        if self.exempt > 0 {
            self.exempt -= 1;
            return;
        }
        let now = Instant::now();
        let burst = self.interval * (BURST - 1);
        let debt = self.full_at.saturating_duration_since(now);
        let delay = debt.saturating_sub(burst);
        if !delay.is_zero() {
            if timeout_at(now + delay, queue.wait_for_bytes(LARGE_BYTES)).await.is_ok() {
                return;
            }
            let is_futile = queue.len() == 1;
            if is_futile && self.was_futile {
                self.exempt = EXEMPT_WRITES;
            }
            self.was_futile = is_futile;
        }
        self.full_at = now + debt + self.interval;
    }
}
