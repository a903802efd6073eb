//! Stops calls without a fault of the guest, for example from another thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Cancels all calls of the instances that hold it. A running call stops within about a
/// millisecond. Clones share one flag, which is never reset.
#[derive(Debug, Clone, Default)]
pub struct CancelFlag(Arc<AtomicBool>);

impl CancelFlag {
    /// Cancels current and future calls.
    pub fn cancel(&self) {
        self.0.store(true, Ordering::Release);
    }

    /// Whether the calls are canceled.
    #[must_use]
    pub fn is_canceled(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// Why a call was stopped without a fault of the guest.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(crate) enum Interrupt {
    #[error("canceled by the broker")]
    Canceled,
    #[error("its state is unavailable")]
    StateUnavailable,
}
