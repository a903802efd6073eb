//! Notices the shards whose reads or writes in the object store are slow or fail.
//!
//! Heartbeats are small and have their own prefix, so they may succeed while a log cannot be
//! written. Each request therefore has a deadline, after which it is *overdue*. Requests are
//! compared within their [`Class`]: one slow request does not count if a later one of its class has
//! succeeded in time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use logmill_model::ShardId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The time after which a request without a payload is overdue.
const LATENCY_MAX: Duration = Duration::from_secs(2);
/// The lowest acceptable transfer rate. A request with a payload gets the additional time that this
/// rate needs.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;

/// Requests that do the same work, such as the writes to the write-ahead log of shard 3.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Class {
    pub(crate) shard: ShardId,
    /// The kind of object, as in the store's metrics, such as `wal` or `table`.
    pub(crate) kind: &'static str,
    /// The kind of request: `get`, `head` or `put`.
    pub(crate) operation: &'static str,
}

/// Watches the store requests of all shards of a broker.
#[derive(Debug, Default)]
pub(crate) struct Stalls(Mutex<BTreeMap<Class, Requests>>);

/// The recent requests of one [`Class`].
#[derive(Debug, Default)]
struct Requests {
    next_number: u64,
    /// When each request in flight becomes overdue, by its sequential number. A timely success
    /// removes all earlier requests.
    deadlines: BTreeMap<u64, Instant>,
    /// Whether the request that finished last was late or failed, and this was not yet reported.
    has_failure: bool,
}

/// The handle of a request in flight. Dropping it without a result counts as a cancellation, and
/// not as a failure.
#[derive(Debug)]
pub(crate) struct WatchedRequest {
    stalls: Arc<Stalls>,
    class: Class,
    number: u64,
}

impl Stalls {
    /// Starts to watch a request.
    pub(crate) fn watch(self: &Arc<Self>, class: Class) -> WatchedRequest {
        let mut classes = self.0.lock();
        let requests = classes.entry(class).or_default();
        let number = requests.next_number;
        requests.next_number += 1;
        requests.deadlines.insert(number, Instant::now() + LATENCY_MAX);
        WatchedRequest { stalls: Arc::clone(self), class, number }
    }

    /// Returns the shards that have an overdue request, or have had a failure since the last call.
    pub(crate) fn take_stalled(&self) -> BTreeSet<ShardId> {
        let now = Instant::now();
        let mut stalled = BTreeSet::new();
        for (class, requests) in &mut *self.0.lock() {
            let is_overdue = requests.deadlines.values().any(|deadline| *deadline < now);
            if std::mem::take(&mut requests.has_failure) || is_overdue {
                stalled.insert(class.shard);
            }
        }
        stalled
    }
}

impl WatchedRequest {
    fn update(&self, change: impl FnOnce(&mut Requests)) {
        change(self.stalls.0.lock().entry(self.class).or_default());
    }

    /// Extends the request's deadline by the time that it may take to transfer `bytes`.
    pub(crate) fn allow_transfer(&self, bytes: u64) {
        self.update(|requests| {
            if let Some(deadline) = requests.deadlines.get_mut(&self.number) {
                *deadline += Duration::from_millis(bytes * 1000 / BYTES_PER_SECOND_MIN);
            }
        });
    }

    /// Records the outcome of the request. Only the first call has an effect.
    pub(crate) fn finish(&self, error: Option<&object_store::Error>) {
        self.update(|requests| {
            let Some(deadline) = requests.deadlines.remove(&self.number) else { return };
            // The store has rejected an option without sending a request.
            if matches!(error, Some(object_store::Error::NotImplemented { .. })) {
                return;
            }
            requests.has_failure = error.is_some_and(is_failure) || deadline < Instant::now();
            if !requests.has_failure {
                requests.deadlines.retain(|number, _| *number > self.number);
            }
        });
    }
}

impl Drop for WatchedRequest {
    fn drop(&mut self) {
        self.update(|requests| {
            requests.deadlines.remove(&self.number);
        });
    }
}

/// Whether an error is anything but a regular response of a working store.
fn is_failure(error: &object_store::Error) -> bool {
    use object_store::Error::{AlreadyExists, NotFound, NotModified, Precondition};
    !matches!(
        error,
        NotFound { .. } | AlreadyExists { .. } | Precondition { .. } | NotModified { .. }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITES: Class = Class { shard: ShardId(1), kind: "wal", operation: "put" };

    #[tokio::test(start_paused = true)]
    async fn an_overdue_request_is_a_stall_until_a_later_one_of_its_class_succeeds() {
        let stalls = Arc::new(Stalls::default());
        let large = stalls.watch(WRITES);
        large.allow_transfer(10 << 20);
        tokio::time::advance(Duration::from_secs(11)).await;
        assert!(stalls.take_stalled().is_empty());

        tokio::time::advance(Duration::from_secs(2)).await;
        stalls.watch(Class { operation: "get", ..WRITES }).finish(None);
        assert_eq!(stalls.take_stalled(), [ShardId(1)].into());

        stalls.watch(WRITES).finish(None);
        assert!(stalls.take_stalled().is_empty());
    }
}
