//! The read lease of a shard.
//!
//! The store fences a former owner's writes, but not its reads. A broker therefore serves reads
//! only for a limited time after a heartbeat round in which no peer disputed the shard. After a
//! pause, it also checks the store for fencing.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use logmill_log::Error;
use logmill_model::{Csn, as_ms};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// The work of a commit apart from its size, in bytes.
const ENTRY_WORK: u64 = 1024;

/// Milliseconds since boot, including time spent suspended.
#[cfg(not(test))]
pub(crate) fn boot_ms() -> u64 {
    as_ms(logmill_platform::current().since_boot())
}

/// Follows Tokio's clock, which the simulation of the brokers advances.
#[cfg(test)]
pub(crate) fn boot_ms() -> u64 {
    static BOOT: std::sync::LazyLock<std::time::Instant> =
        std::sync::LazyLock::new(|| std::time::Instant::now() - Duration::from_secs(60));
    as_ms(tokio::time::Instant::now().into_std() - *BOOT)
}

/// A broker's lease to serve reads for a shard.
#[derive(Debug)]
pub struct Ownership {
    place: String,
    lease: Mutex<Lease>,
    /// Counts the changes of `lease`.
    changes: watch::Sender<u64>,
    /// The latest durable CSN, published in heartbeats.
    newest: AtomicU64,
    /// The work done for the shard, in bytes, from which its load is computed.
    work: AtomicU64,
    /// Signals an upcoming handoff.
    leaving: Notify,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lease {
    /// Valid until this time, by [`boot_ms`].
    Until(u64),
    /// Must be verified against the store, after a pause or a dispute.
    Doubtful,
    /// Another broker owns the shard.
    Lost,
}

impl Ownership {
    /// Permanent ownership, for use without peers.
    #[must_use]
    pub fn alone(place: &str) -> Self {
        Self::with(place, Lease::Until(u64::MAX))
    }

    /// Ownership that is not yet confirmed.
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

    pub(crate) async fn is_leaving(&self) {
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

    /// Counts durable entries toward the shard's load.
    pub(crate) fn add_work(&self, entries: u64, bytes: u64) {
        self.work.fetch_add(entries * ENTRY_WORK + bytes, Ordering::Relaxed);
    }

    fn lease(&self) -> Lease {
        *self.lease.lock()
    }

    fn change(&self, change: impl FnOnce(Lease) -> Lease) {
        let mut lease = self.lease.lock();
        if *lease != Lease::Lost {
            *lease = change(*lease);
            self.changes.send_modify(|changes| *changes += 1);
        }
    }

    /// Extends the lease to `valid` after `begin`, a time since boot.
    pub(crate) fn confirm(&self, begin: Duration, valid: Duration) {
        let until = as_ms(begin + valid);
        self.change(|lease| match lease {
            Lease::Until(0) => Lease::Until(until),
            Lease::Until(last) if boot_ms() < last => Lease::Until(until.max(last)),
            _ => Lease::Doubtful,
        });
    }

    /// Records that another broker wants the shard.
    pub(crate) fn dispute(&self) {
        self.change(|_| Lease::Doubtful);
    }

    /// Records that the store has confirmed the log is not fenced.
    pub(crate) fn verified(&self) {
        self.change(|lease| if lease == Lease::Doubtful { Lease::Until(0) } else { lease });
    }

    /// Records that another broker now owns the shard.
    pub(crate) fn lose(&self) {
        self.change(|_| Lease::Lost);
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        matches!(self.lease(), Lease::Until(until) if boot_ms() < until)
    }

    /// Waits until ownership is confirmed.
    ///
    /// # Errors
    /// [`Error::Fenced`] when another broker owns the shard.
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

    /// Waits until ownership must be verified against the store. Returns false if it is lost.
    pub(crate) async fn is_doubtful(&self) -> bool {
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
