//! Stops a module's calls for reasons that are not the module's fault, for example from another
//! thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A flag that cancels all calls of the instances that hold it. A running call stops within about a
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

/// The reason why a call was stopped through no fault of the module.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(crate) enum Interrupt {
    #[error("canceled by the broker")]
    Canceled,
    #[error("its state is unavailable")]
    StateUnavailable,
}
