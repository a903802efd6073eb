//! A manually advanced clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use logmill_engine::clock::TimeSource;
use logmill_model::Timestamp;

/// A time source that stands still until it is advanced.
#[derive(Clone)]
pub(crate) struct MockClock(Arc<AtomicU64>);

impl MockClock {
    pub(crate) fn new() -> Self {
        Self(Arc::new(AtomicU64::new(1_000_000)))
    }

    pub(crate) fn advance(&self, ms: u64) {
        self.0.fetch_add(ms, Ordering::SeqCst);
    }
}

impl TimeSource for MockClock {
    fn wall(&self) -> Timestamp {
        Timestamp(self.0.load(Ordering::SeqCst))
    }

    fn since_boot_ms(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}
