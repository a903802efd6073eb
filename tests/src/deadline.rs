//! Waits with a deadline.

use std::future::Future;
use std::time::Duration;

/// The deadline for anything that is not slow on purpose. Generous, because the machine may be
/// busy; passing tests never wait for it.
pub const DEADLINE: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Awaits `future`, and panics after [`DEADLINE`].
#[track_caller]
pub fn within<T>(what: &str, future: impl Future<Output = T>) -> impl Future<Output = T> {
    let caller = std::panic::Location::caller();
    async move {
        match tokio::time::timeout(DEADLINE, future).await {
            Ok(value) => value,
            Err(_) => panic!("{what}: not within {DEADLINE:?}, at {caller}"),
        }
    }
}

/// Polls until there is a value, and panics after [`DEADLINE`].
#[track_caller]
pub fn until<T>(what: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> impl Future<Output = T> {
    within(what, async move {
        let mut interval = tokio::time::interval(POLL_INTERVAL);
        loop {
            interval.tick().await;
            if let Some(found) = poll().await {
                return found;
            }
        }
    })
}

/// A delay that is part of the scenario, such as packet latency. Do not use it to wait for an
/// event.
pub async fn pause(time: Duration) {
    let _ = tokio::time::timeout(time, std::future::pending::<()>()).await;
}
