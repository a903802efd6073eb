//! The *read lease* of a shard: its owner's right to serve reads.
//!
//! Once another broker opens a shard, the store *fences* the former owner: it rejects its writes,
//! but not its reads, which would be stale. A broker therefore serves reads only for a limited time
//! after a heartbeat round in which no peer disputed the shard. If the lease has run out or was
//! disputed, it is *doubtful*, and the broker must check the store for fencing before the lease can
//! be renewed.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use logmill_log::Error;
use logmill_model::{Csn, as_ms};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// The fixed number of bytes that each commit counts for, besides its actual size, in the write
/// load by which shards are balanced among brokers.
const ENTRY_WORK: u64 = 1024;

/// Milliseconds since boot, including time spent suspended.
#[cfg(not(test))]
pub(crate) fn boot_ms() -> u64 {
    as_ms(logmill_platform::current().since_boot())
}

/// Milliseconds since a simulated boot. In tests, this follows Tokio's clock, which the simulation
/// of the brokers advances.
#[cfg(test)]
pub(crate) fn boot_ms() -> u64 {
    static BOOT: std::sync::LazyLock<std::time::Instant> =
        std::sync::LazyLock::new(|| std::time::Instant::now() - Duration::from_secs(60));
    as_ms(tokio::time::Instant::now().into_std() - *BOOT)
}

/// A broker's read lease for one shard, together with the other state that the shard's log shares
/// with the heartbeat task.
#[derive(Debug)]
pub struct Ownership {
    /// A description of the shard's location, for error messages.
    place: String,
    lease: Mutex<Lease>,
    /// A counter of the changes of the read lease, by which tasks wait for one.
    changes: watch::Sender<u64>,
    /// The sequence number of the shard's newest durable commit, which heartbeats publish.
    newest: AtomicU64,
    /// The total bytes committed to the shard, plus a fixed amount for each commit. The load by
    /// which shards are balanced is the rate at which this grows.
    work: AtomicU64,
    /// Notifies the shard's log that it is about to be handed off to another broker.
    leaving: Notify,
}

/// The state of a read lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lease {
    /// The lease is valid until this time, by [`boot_ms`]. With 0, it awaits its confirmation by
    /// the next heartbeat round.
    Until(u64),
    /// The lease has run out or was disputed, so the store must be checked for fencing.
    Doubtful,
    /// This broker no longer owns the shard: another broker has taken it over, or this one has
    /// given it up.
    Lost,
}

impl Ownership {
    /// Creates a lease that never expires, for a log that has no competing brokers. `place`
    /// describes the log in error messages.
    #[must_use]
    pub fn alone(place: &str) -> Self {
        Self::with(place, Lease::Until(u64::MAX))
    }

    /// Creates a lease that is not valid until a heartbeat round confirms it.
    pub(crate) fn unconfirmed(place: &str) -> Self {
        Self::with(place, Lease::Until(0))
    }

    fn with(place: &str, lease: Lease) -> Self {
        let place = place.to_owned();
        let lease = Mutex::new(lease);
        let newest = AtomicU64::new(0);
        let changes = watch::Sender::default();
        let leaving = Notify::new();
        Self { place, lease, changes, newest, work: AtomicU64::new(0), leaving }
    }

    /// Signals the log to prepare for a handoff.
    pub(crate) fn prepare_to_leave(&self) {
        self.leaving.notify_one();
    }

    /// Waits until the shard is about to be handed off to another broker, which
    /// [`prepare_to_leave`](Self::prepare_to_leave) signals.
    pub(crate) async fn wait_for_handoff(&self) {
        self.leaving.notified().await;
    }

    pub(crate) fn newest(&self) -> u64 {
        self.newest.load(Ordering::Acquire)
    }

    pub(crate) fn set_newest(&self, csn: Csn) {
        self.newest.store(csn.0, Ordering::Release);
    }

    pub(crate) fn work(&self) -> u64 {
        self.work.load(Ordering::Relaxed)
    }

    /// Adds commits that became durable to the shard's load: their number, `entries`, and their
    /// total size, `bytes`.
    pub(crate) fn add_work(&self, entries: u64, bytes: u64) {
        self.work.fetch_add(entries * ENTRY_WORK + bytes, Ordering::Relaxed);
    }

    fn lease(&self) -> Lease {
        *self.lease.lock()
    }

    /// Replaces the lease with the result of `change`, and wakes all waiters. A lost lease never
    /// changes.
    fn change(&self, change: impl FnOnce(Lease) -> Lease) {
        let mut lease = self.lease.lock();
        if *lease != Lease::Lost {
            *lease = change(*lease);
            self.changes.send_modify(|changes| *changes += 1);
        }
    }

    /// Extends the lease to last for `valid` after `begin`, the time since boot at which an
    /// undisputed heartbeat round began. If the lease has already run out, it becomes doubtful
    /// instead.
    pub(crate) fn confirm(&self, begin: Duration, valid: Duration) {
        let until = as_ms(begin + valid);
        self.change(|lease| match lease {
            Lease::Until(0) => Lease::Until(until),
            Lease::Until(last) if boot_ms() < last => Lease::Until(until.max(last)),
            _ => Lease::Doubtful,
        });
    }

    /// Records that another broker wants the shard, which makes the lease doubtful.
    pub(crate) fn dispute(&self) {
        self.change(|_| Lease::Doubtful);
    }

    /// Records that the store has shown that the log is not fenced. The next heartbeat round can
    /// then renew a doubtful lease.
    pub(crate) fn verified(&self) {
        self.change(|lease| if lease == Lease::Doubtful { Lease::Until(0) } else { lease });
    }

    /// Ends the lease for good, because another broker has taken over the shard or this one has
    /// given it up.
    pub(crate) fn lose(&self) {
        self.change(|_| Lease::Lost);
    }

    /// Whether the lease is valid now, so that reads may be served.
    pub(crate) fn is_confirmed(&self) -> bool {
        matches!(self.lease(), Lease::Until(until) if boot_ms() < until)
    }

    /// Waits until the lease is valid, so that reads may be served.
    ///
    /// # Errors
    /// [`Error::Fenced`] if this broker no longer owns the shard.
    pub(crate) async fn confirmed(&self) -> Result<(), Error> {
        let mut changes = self.changes.subscribe();
        loop {
            match self.lease() {
                Lease::Lost => return Err(Error::Fenced { place: self.place.clone() }),
                Lease::Until(until) if boot_ms() < until => return Ok(()),
                // This can't fail, since `self` has the sender.
                _ => drop(changes.changed().await),
            }
        }
    }

    /// Waits until the lease is doubtful, so that the store must be checked for fencing. Returns
    /// `false` if the lease is lost instead.
    pub(crate) async fn wait_until_doubtful(&self) -> bool {
        let mut changes = self.changes.subscribe();
        loop {
            match self.lease() {
                Lease::Doubtful => return true,
                Lease::Lost => return false,
                // This can't fail, since `self` has the sender.
                Lease::Until(_) => drop(changes.changed().await),
            }
        }
    }
}
