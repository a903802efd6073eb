//! The broker's time, which stands still until an operation advances it.
//!
//! The engine's timers are Tokio's, and read the clock again when they fire. So it is harmless that
//! Tokio's time also passes on its own, and [`skip`] makes timers fire without waiting for them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use logmill_engine::clock::TimeSource;
use logmill_model::Timestamp;

/// The interval at which the engine repeats what it could not do.
pub(crate) const TICK: Duration = Duration::from_millis(500);

/// The time of the first start. It is not on a second, when cron entries are due.
const EPOCH_MS: u64 = 1_800_000_000_025;

#[derive(Clone, Default)]
pub(crate) struct MockClock(Arc<AtomicU64>);

impl MockClock {
    pub(crate) async fn advance(&self, ms: u64) {
        self.0.fetch_add(ms, Ordering::SeqCst);
        skip(Duration::from_millis(ms)).await;
    }

    pub(crate) fn now_ms(&self) -> u64 {
        EPOCH_MS + self.since_boot_ms()
    }
}

impl TimeSource for MockClock {
    fn wall(&self) -> Timestamp {
        Timestamp(self.now_ms())
    }

    fn since_boot_ms(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

/// Fires the timers that are due within this time.
pub(crate) async fn skip(time: Duration) {
    let _paused = Paused::new();
    tokio::time::advance(time).await;
}

/// Returns once no task can run and no blocking task is running: only then does paused time pass.
pub(crate) async fn quiesce() {
    let _paused = Paused::new();
    logmill_tests::pause(Duration::from_millis(1)).await;
}

/// Pauses Tokio's time, and resumes it even if the caller is canceled.
struct Paused;

impl Paused {
    fn new() -> Self {
        tokio::time::pause();
        Self
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        tokio::time::resume();
    }
}
