//! Limits the rate of small writes to a shard's log, because the object store bills each request.
//!
//! Without a limit, a fast store receives one PUT per commit. With it, a log makes one write per
//! interval, unless its *queue* of *entries*, the commits that wait to be written, is
//! [*urgent*](Queue::wait_until_urgent): it is large, or one of its commits must not wait. The
//! limit is also lifted for a *lone client*: one that waits for each ack, and would be slowed down
//! without sharing any write.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::queue::{PendingEntry, Queue};

/// The number of writes that may follow each other without a delay, such as the steps of a pipeline
/// for one record.
const BURST: u32 = 10;
/// The number of writes that skip the delay once two delays in a row have found a lone client.
const EXEMPT_WRITES: u32 = 200;
/// How long no client counts as a lone client after a background commit: one of a lane, or of the
/// task that forwards records to another shard.
const SHARED_FOR: Duration = Duration::from_secs(5);

/// A token bucket for writes, which gains one token per `interval` and holds at most [`BURST`].
#[derive(Debug)]
pub(super) struct Pacer {
    pub(super) interval: Duration,
    /// When the bucket has all its tokens again.
    full_at: Instant,
    /// The time until which no client counts as a lone client, because background commits share the
    /// log.
    shared_until: Instant,
    /// Whether the latest delay ended with only a lone client's entry in the queue.
    was_alone: bool,
    /// The number of further writes that skip the delay, for a lone client.
    exempt: u32,
}

impl Pacer {
    pub(super) fn new(interval: Duration) -> Self {
        let now = Instant::now();
        Self { interval, full_at: now, shared_until: now, was_alone: false, exempt: 0 }
    }

    /// Waits until a write is due, and takes its entries from the queue. Returns no entries once
    /// the queue is closed and empty.
    pub(super) async fn next_group(&mut self, queue: &Queue) -> Vec<PendingEntry> {
        queue.wait_for_entry().await;
        let has_waited = self.exempt == 0 && self.take_token(queue).await;
        self.exempt = self.exempt.saturating_sub(1);
        let group = queue.take_group();

        let now = Instant::now();
        if group.iter().any(PendingEntry::is_background) {
            self.shared_until = now + SHARED_FOR;
            self.exempt = 0;
        }
        if has_waited {
            let is_alone = group.len() == 1 && now >= self.shared_until;
            if is_alone && self.was_alone {
                self.exempt = EXEMPT_WRITES;
            }
            self.was_alone = is_alone;
        }
        group
    }

    /// Waits for a token and takes it, unless the queue becomes urgent first. Returns whether it
    /// had to wait the full time for the token.
    async fn take_token(&mut self, queue: &Queue) -> bool {
        let now = Instant::now();
        let debt = self.full_at.saturating_duration_since(now);
        let delay = debt.saturating_sub(self.interval * (BURST - 1));
        if !delay.is_zero() && timeout_at(now + delay, queue.wait_until_urgent()).await.is_ok() {
            return false;
        }
        self.full_at = now + debt + self.interval;
        !delay.is_zero()
    }
}
