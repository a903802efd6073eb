//! Whether this broker may still answer for a shard.
//!
//! The store refuses the writes of a former owner, but nothing would stop its reads. So a broker answers from
//! a shard only while the last round in which it told the others that it is alive, and saw nobody else who
//! wants the shard, is recent. After a pause, it also asks the store whether the log was taken over.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use logmill_log::Error;
use logmill_model::Csn;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{Notify, watch};

/// Since the machine has started, in milliseconds; also counts while it sleeps.
pub(crate) fn boot_ms() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    let (seconds, nanos) = (now.tv_sec.unsigned_abs(), now.tv_nsec.unsigned_abs());
    seconds * 1000 + nanos / 1_000_000
}

/// What a broker knows of its right to answer for a shard.
#[derive(Debug)]
pub struct Ownership {
    place: String,
    right: Mutex<Right>,
    /// Counts the changes of `right`.
    changes: watch::Sender<u64>,
    /// The newest durable entry, which the others remember.
    newest: AtomicU64,
    /// The broker will hand the shard over soon.
    leaving: Notify,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Right {
    /// Until this moment by [`boot_ms`].
    Until(u64),
    /// Only the store can tell: there was a pause, or another broker wants the shard.
    Doubtful,
    /// Another broker owns the shard.
    Lost,
}

impl Ownership {
    /// Without other brokers, which needs no confirmation.
    #[must_use]
    pub fn alone(place: &str) -> Self {
        Self::with(place, Right::Until(u64::MAX))
    }

    /// Nothing is confirmed yet.
    pub(crate) fn unconfirmed(place: &str) -> Self {
        Self::with(place, Right::Until(0))
    }

    fn with(place: &str, right: Right) -> Self {
        let (place, right) = (place.to_owned(), Mutex::new(right));
        let newest = AtomicU64::new(0);
        let (changes, leaving) = (watch::Sender::default(), Notify::new());
        Self { place, right, changes, newest, leaving }
    }

    /// The log gets ready for its next owner.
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

    fn right(&self) -> Right {
        *self.right.lock()
    }

    fn change(&self, change: impl FnOnce(Right) -> Right) {
        let mut right = self.right.lock();
        if *right != Right::Lost {
            *right = change(*right);
            self.changes.send_modify(|changes| *changes += 1);
        }
    }

    /// Confirms it for a while after a moment since the machine has started.
    pub(crate) fn confirm(&self, begin: Duration, valid: Duration) {
        let until = u64::try_from((begin + valid).as_millis()).unwrap_or(u64::MAX);
        self.change(|right| match right {
            Right::Until(0) => Right::Until(until),
            Right::Until(last) if boot_ms() < last => Right::Until(until.max(last)),
            _ => Right::Doubtful,
        });
    }

    /// Another broker wants the shard.
    pub(crate) fn dispute(&self) {
        self.change(|_| Right::Doubtful);
    }

    /// The store says that nobody has taken the log over.
    pub(crate) fn verified(&self) {
        self.change(|right| if right == Right::Doubtful { Right::Until(0) } else { right });
    }

    /// Another broker owns the shard now.
    pub(crate) fn lose(&self) {
        self.change(|_| Right::Lost);
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        matches!(self.right(), Right::Until(until) if boot_ms() < until)
    }

    /// Waits until it is confirmed.
    ///
    /// # Errors
    /// [`Error::Fenced`] when another broker owns the shard.
    pub(crate) async fn confirmed(&self) -> Result<(), Error> {
        let mut changes = self.changes.subscribe();
        loop {
            match self.right() {
                Right::Lost => return Err(Error::Fenced { place: self.place.clone() }),
                Right::Until(until) if boot_ms() < until => return Ok(()),
                // This can't fail, since `self` has the sender.
                _ => drop(changes.changed().await),
            }
        }
    }

    /// Waits until only the store can tell. False if it is lost.
    pub(crate) async fn is_doubtful(&self) -> bool {
        let mut changes = self.changes.subscribe();
        loop {
            match self.right() {
                Right::Doubtful => return true,
                Right::Lost => return false,
                // This can't fail, since `self` has the sender.
                Right::Until(_) => drop(changes.changed().await),
            }
        }
    }
}
