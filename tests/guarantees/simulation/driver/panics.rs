//! Notices a panic in a task of the broker, which Tokio would only log.

use std::cell::RefCell;
use std::sync::Once;

use crate::violation::{Checked, Violation};

thread_local! {
    /// A run has all its tasks on one thread.
    static FIRST: RefCell<Option<String>> = const { RefCell::new(None) };
}

pub(crate) fn watch() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            FIRST.with_borrow_mut(|first| _ = first.get_or_insert_with(|| panic.to_string()));
            previous(panic);
        }));
    });
}

/// Fails if this thread has panicked since the last check.
pub(crate) fn check() -> Checked {
    FIRST.take().map_or(Ok(()), |panic| Err(Violation::new("no task panics", panic)))
}
