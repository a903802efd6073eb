//! A guard for work that must not end unnoticed.

/// Calls a function if it is dropped by a panic. The function must not panic.
pub struct OnPanic<F: Fn()>(pub F);

impl<F: Fn()> Drop for OnPanic<F> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            (self.0)();
        }
    }
}
