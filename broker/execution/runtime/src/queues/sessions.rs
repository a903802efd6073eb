//! The open sessions of a queue. They exist only in memory, and outlive its lanes.
//!
//! A *session* is a connected worker whose leases last until it disconnects. A *consumer* is a
//! session that is not passive. Its *credit* is the number of further records that it is ready to
//! receive.
//!
//! A lease stores the ID of its session, and a lane ends each lease whose session is not open. That
//! one rule covers a closed session, a restart and a failover, and leaves the leases intact across
//! a redeploy.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{DeploymentName, Offset, PartitionId, Timestamp};
use tokio::sync::watch;

use super::credit::{FreeCredit, PartitionEnds};
use crate::{CatalogError, Error};

/// How a session takes part in its queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionRole {
    /// The session is one of the queue's consumers.
    Consumer,
    /// The session is the queue's only consumer. The queue admits no other consumer, and no worker
    /// without a session.
    Exclusive,
    /// The session holds leases, but does not count as a consumer: it conflicts with no other
    /// session, and does not keep an auto-delete queue alive.
    Passive,
}

/// The sessions of one queue. All clones share them.
#[derive(Clone)]
pub struct Sessions {
    state: watch::Sender<SessionsState>,
    /// Becomes true when the queue is deleted. Every consumer waits for that, so it is a channel of
    /// its own: otherwise closing one session would wake all others.
    deletion: watch::Sender<bool>,
}

/// The open sessions of a queue, and whether the queue is still in use. Watchers are notified only
/// when a session ends or becomes passive, and when the queue is deleted.
#[derive(Default)]
pub(crate) struct SessionsState {
    /// The IDs of all open sessions.
    open: BTreeSet<u64>,
    /// The open sessions that are not passive, by ID.
    consumers: BTreeMap<u64, Consumer>,
    /// The IDs of the consumers, keyed by a number that is higher for newer ones, so that the
    /// oldest is first.
    seniority: BTreeMap<u64, u64>,
    /// Whether the queue's only consumer is exclusive.
    is_exclusive: bool,
    /// Whether the queue has had a consumer since the shard was opened, while it was set to
    /// auto-delete.
    had_consumer: bool,
    /// The time until which the queue is known to be in use, not counting its current consumers.
    used_ts: Timestamp,
    /// Whether the queue's lifetime has ended, so that it admits no worker and is about to be
    /// deleted.
    is_ending: bool,
    is_deleted: bool,
}

/// A session that is not passive.
struct Consumer {
    /// The consumer's key in [`SessionsState::seniority`]. A newer consumer has a higher rank.
    rank: u64,
    credit: FreeCredit,
}

impl SessionsState {
    pub(super) fn is_open(&self, id: u64) -> bool {
        self.open.contains(&id)
    }

    pub(super) fn is_consumer(&self, id: u64) -> bool {
        self.consumers.contains_key(&id)
    }

    pub(super) fn has_consumers(&self) -> bool {
        !self.consumers.is_empty()
    }

    /// Returns how many more records the consumers were already able to take when the record at
    /// `offset` became readable.
    pub(super) fn credit_on_arrival(&self, partition: PartitionId, offset: Offset) -> usize {
        self.consumers.values().map(|consumer| consumer.credit.on_arrival(partition, offset)).sum()
    }

    fn idle_since(&self) -> Option<Timestamp> {
        self.consumers.is_empty().then_some(self.used_ts)
    }

    fn check_exists(&self, name: &DeploymentName) -> Result<(), Error> {
        if self.is_deleted || self.is_ending {
            return Err(CatalogError::UnknownDeployment(name.clone()).into());
        }
        Ok(())
    }

    /// Checks that the queue admits another worker: it exists, and has no exclusive session.
    fn check_access(&self, name: &DeploymentName) -> Result<(), Error> {
        self.check_exists(name)?;
        if self.is_exclusive {
            return Err(Error::ConsumerConflict(format!(
                "queue {name} has an exclusive session; try again after it has ended"
            )));
        }
        Ok(())
    }

    fn add(
        &mut self,
        name: &DeploymentName,
        id: u64,
        role: SessionRole,
        ends: PartitionEnds,
    ) -> Result<(), Error> {
        if role == SessionRole::Passive {
            self.check_exists(name)?;
            self.open.insert(id);
            return Ok(());
        }

        self.check_access(name)?;
        let is_exclusive = role == SessionRole::Exclusive;
        if is_exclusive && !self.consumers.is_empty() {
            return Err(Error::ConsumerConflict(format!(
                "cannot open an exclusive session on queue {name}, which has other sessions ({})",
                self.consumers.len()
            )));
        }

        self.open.insert(id);
        let rank = self.seniority.last_key_value().map_or(0, |(newest, _)| newest + 1);
        self.consumers.insert(id, Consumer { rank, credit: FreeCredit::new(ends) });
        self.seniority.insert(rank, id);
        self.is_exclusive = is_exclusive;
        Ok(())
    }

    fn remove_consumer(&mut self, id: u64) {
        if let Some(Consumer { rank, .. }) = self.consumers.remove(&id) {
            self.seniority.remove(&rank);
            self.is_exclusive = false;
        }
    }
}

impl Sessions {
    pub(crate) fn new() -> Self {
        Self { state: watch::Sender::default(), deletion: watch::Sender::default() }
    }

    /// Opens the session `id` on the queue `name`. `ends` has the current end of each partition,
    /// from which the session's first credit counts.
    ///
    /// # Errors
    /// Fails if the queue is deleted or about to be, or if an exclusive session and another
    /// consumer would coexist.
    pub fn open(
        &self,
        name: &DeploymentName,
        id: u64,
        role: SessionRole,
        ends: PartitionEnds,
    ) -> Result<(), Error> {
        let mut result = Ok(());
        self.update(|state| result = state.add(name, id, role, ends));
        result
    }

    /// Changes the state without notifying its watchers.
    fn update(&self, change: impl FnOnce(&mut SessionsState)) {
        self.state.send_if_modified(|state| {
            change(state);
            false
        });
    }

    /// Sets how many more `records` a consumer can take. Added credit counts for the records from
    /// the partitions' current `ends` on.
    pub fn set_free_credit(&self, id: u64, records: u32, ends: PartitionEnds) {
        self.update(|state| {
            if let Some(consumer) = state.consumers.get_mut(&id) {
                consumer.credit.set(records, ends);
            }
        });
    }

    /// Notes that the queue is in use until this time.
    pub fn touch(&self, until: Timestamp) {
        self.update(|state| state.used_ts = state.used_ts.max(until));
    }

    /// Starts the queue's idle time again at `now`, even if that is before its last use.
    pub fn restart_idle_time(&self, now: Timestamp) {
        self.update(|state| state.used_ts = now);
    }

    /// Notes that an auto-delete queue has a consumer.
    pub fn note_consumer(&self) {
        self.update(|state| state.had_consumer = true);
    }

    /// Whether a consumer was [noted](Self::note_consumer) since the shard was opened.
    pub fn had_consumer(&self) -> bool {
        self.state.borrow().had_consumer
    }

    /// Returns since when the queue has been unused; `None` while it has a consumer.
    pub fn idle_since(&self) -> Option<Timestamp> {
        self.state.borrow().idle_since()
    }

    /// Calls `decide` with [`idle_since`](Self::idle_since). If that returns a reason to delete the
    /// queue, stops admitting workers and returns the reason. No session can open in between.
    pub fn end_if<T>(&self, decide: impl FnOnce(Option<Timestamp>) -> Option<T>) -> Option<T> {
        let mut reason = None;
        self.update(|state| {
            reason = decide(state.idle_since());
            state.is_ending = reason.is_some();
        });
        reason
    }

    /// Whether the deletion of the queue has been [decided](Self::end_if).
    pub fn is_ending(&self) -> bool {
        self.state.borrow().is_ending
    }

    /// Admits workers again, because the queue could not be deleted.
    pub fn cancel_end(&self) {
        self.update(|state| state.is_ending = false);
    }

    /// Closes a session. The lanes then end its leases.
    pub fn close(&self, id: u64) {
        self.state.send_modify(|state| {
            state.open.remove(&id);
            state.remove_consumer(id);
        });
    }

    /// Stops counting a session as a consumer. It keeps its leases.
    pub fn make_passive(&self, id: u64) {
        self.state.send_modify(|state| state.remove_consumer(id));
    }

    /// Waits until the session `id` is the queue's oldest consumer. Returns at once if the session
    /// is not a consumer.
    pub async fn wait_until_oldest(&self, id: u64) {
        let is_oldest = |state: &SessionsState| {
            !state.is_consumer(id) || state.seniority.values().next() == Some(&id)
        };
        // This handle keeps the channel open.
        let _ = self.state.subscribe().wait_for(is_oldest).await;
    }

    pub fn is_open(&self, id: u64) -> bool {
        self.state.borrow().is_open(id)
    }

    pub fn consumer_count(&self) -> u64 {
        self.state.borrow().consumers.len() as u64
    }

    /// Checks that a worker without a session may poll the queue `name`.
    ///
    /// # Errors
    /// Fails if the queue is deleted or about to be, or has an exclusive session.
    pub fn admit_poll(&self, name: &DeploymentName) -> Result<(), Error> {
        self.state.borrow().check_access(name)
    }

    /// Returns the number of open sessions, including passive ones.
    pub fn count(&self) -> u64 {
        self.state.borrow().open.len() as u64
    }

    pub(crate) fn mark_deleted(&self) {
        self.state.send_modify(|state| state.is_deleted = true);
        self.deletion.send_replace(true);
    }

    pub fn is_deleted(&self) -> bool {
        self.state.borrow().is_deleted
    }

    /// Waits until the queue is deleted.
    pub async fn deleted(&self) {
        // This handle keeps the channel open.
        let _ = self.deletion.subscribe().wait_for(|is_deleted| *is_deleted).await;
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<SessionsState> {
        self.state.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Wake, Waker};

    use super::*;

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[test]
    fn closing_a_session_does_not_wake_the_other_consumers() {
        let sessions = Sessions::new();
        let name = "q".parse().unwrap();
        sessions.open(&name, 1, SessionRole::Consumer, PartitionEnds::new()).unwrap();
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(Arc::clone(&woken));
        let mut context = Context::from_waker(&waker);
        let mut deleted = pin!(sessions.deleted());
        assert!(deleted.as_mut().poll(&mut context).is_pending());

        sessions.close(1);
        assert!(!woken.0.load(Ordering::Relaxed));
        sessions.mark_deleted();
        assert!(woken.0.load(Ordering::Relaxed));
        assert!(deleted.poll(&mut context).is_ready());
    }
}
