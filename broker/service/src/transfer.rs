//! A timeout for receiving a request or sending a response, which adapts to its size.

use std::time::Duration;

use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout};

use crate::limits::TRANSFER_BYTES_PER_SECOND_MIN;

/// Detects a stalled transfer, but lets a large one take as long as it needs.
///
/// A transfer starts with a grace period. Waiting for the client uses that time up, and each
/// transferred byte earns some back, up to the full period. So the transfer fails if the client
/// pauses for a whole period, or stays slower than [`TRANSFER_BYTES_PER_SECOND_MIN`]. Only the time
/// spent in [`wait`](Self::wait) counts.
#[derive(Debug, Clone)]
pub struct TransferDeadline {
    grace: Duration,
    remaining: Duration,
}

impl TransferDeadline {
    /// Starts a transfer that may pause for `grace`.
    #[must_use]
    pub fn new(grace: Duration) -> Self {
        Self { grace, remaining: grace }
    }

    /// Awaits one read or write of the transfer.
    ///
    /// # Errors
    /// If the transfer has stalled: its remaining time ran out before `step` was done.
    pub async fn wait<T>(&mut self, step: impl Future<Output = T>) -> Result<T, Elapsed> {
        let started = Instant::now();
        let result = timeout(self.remaining, step).await;
        self.remaining = self.remaining.saturating_sub(started.elapsed());
        result
    }

    /// Records that this many bytes were transferred.
    pub fn advance(&mut self, bytes: usize) {
        let earned = Duration::from_secs(bytes as u64) / TRANSFER_BYTES_PER_SECOND_MIN;
        self.remaining = (self.remaining + earned).min(self.grace);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_pause_or_a_trickle_fails_a_transfer() {
        // Each step takes some seconds, and then transfers some bytes.
        for (seconds, bytes, is_completed) in
            [(1, 10_000, true), (29, 1 << 20, true), (31, 1 << 20, false), (1, 100, false)]
        {
            let mut deadline = TransferDeadline::new(Duration::from_secs(30));
            deadline.advance(1 << 30);
            let mut steps = 0;
            let step = || timeout(Duration::from_secs(seconds), std::future::pending::<()>());
            while steps < 1000 && deadline.wait(step()).await.is_ok() {
                deadline.advance(bytes);
                steps += 1;
            }
            assert_eq!(steps == 1000, is_completed, "{bytes} bytes every {seconds} s");
        }
    }
}
