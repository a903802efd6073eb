//! Tracks the workers that wait for records of a queue's lane.
//!
//! A worker either *polls*, or holds a *session*. A poll that gets no records waits for a
//! notification and then polls again. A session's request waits at the lane until records are
//! dispatched to it. A *consumer* is a session that is not
//! [passive](crate::queues::sessions::SessionRole::Passive). In a queue with a *single active
//! consumer*, only one worker gets records at a time.

use logmill_model::{Offset, PartitionId};
use logmill_state::delivery::Delivery;
use tokio::sync::watch;
use tokio::time::Instant;

use super::dispatch::Dispatcher;
use crate::queues::sessions::SessionsState;
use crate::queues::{Leasing, Receive};

/// The polls and sessions that wait for records of one lane.
pub(super) struct Workers {
    /// The waiting requests of sessions.
    pub(super) dispatcher: Dispatcher,
    sessions: watch::Receiver<SessionsState>,
    /// Notifies the polls that wait for any lane of the queue.
    available: watch::Sender<()>,
    /// Whether the queue has a single active consumer.
    is_single_active: bool,
    /// Whether a poll may be waiting for a notification that this lane has records.
    has_waiting_poll: bool,
    /// Whether a poll got no records because [another worker was active](Self::excludes_polls).
    has_standby_poll: bool,
}

impl Workers {
    pub(super) fn new(leasing: &Leasing) -> Self {
        Self {
            dispatcher: Dispatcher::default(),
            sessions: leasing.sessions.subscribe(),
            available: leasing.available.clone(),
            is_single_active: leasing.settings.single_active_consumer,
            has_waiting_poll: true,
            has_standby_poll: false,
        }
    }

    /// Whether polls must wait, because the queue has a single active consumer and another worker
    /// is active.
    pub(super) fn excludes_polls(&self, delivery: &Delivery) -> bool {
        self.is_single_active && (delivery.has_leases() || self.sessions.borrow().has_consumers())
    }

    /// Whether a poll may be waiting for a notification that this lane has records.
    pub(super) fn has_waiting_poll(&self) -> bool {
        self.has_waiting_poll
    }

    /// Notes that a poll waits for a notification that this lane has records.
    pub(super) fn note_waiting_poll(&mut self) {
        self.has_waiting_poll = true;
    }

    /// Notes that a poll waits until no other worker is active.
    pub(super) fn note_standby_poll(&mut self) {
        self.has_standby_poll = true;
    }

    /// Lets the polls that waited for an active worker wait for records instead, if no worker is
    /// active anymore.
    pub(super) fn promote_standby_polls(&mut self, delivery: &Delivery) {
        if self.has_standby_poll && !self.excludes_polls(delivery) {
            self.has_standby_poll = false;
            self.has_waiting_poll = true;
        }
    }

    /// Notifies the waiting polls that a record may be available.
    pub(super) fn notify_polls(&mut self) {
        self.has_waiting_poll = false;
        self.available.send_replace(());
    }

    /// Makes a session's request wait for records, at most `until` that time.
    pub(super) fn wait(&mut self, session: u64, wanted: Receive, until: Instant) {
        // A session that has closed meanwhile would never be removed from the dispatcher.
        if self.is_open(session) {
            self.dispatcher.register(session, wanted, until);
        }
    }

    pub(super) fn is_open(&self, session: u64) -> bool {
        self.sessions.borrow().is_open(session)
    }

    /// Whether a request comes from a session that is not a consumer.
    pub(super) fn is_passive(&self, wanted: &Receive) -> bool {
        wanted.session().is_some_and(|id| !self.sessions.borrow().is_consumer(id))
    }

    /// Whether a request comes from a passive session while a consumer is ready for records: the
    /// consumer's request is waiting, or its next one is expected.
    pub(super) fn would_overtake_consumer(&self, wanted: &Receive) -> bool {
        let Some(session) = wanted.session() else { return false };
        let sessions = self.sessions.borrow();
        !sessions.is_consumer(session)
            && self.dispatcher.ready_sessions(Instant::now()).any(|id| sessions.is_consumer(id))
    }

    /// Returns how many more records the consumers were already able to take when the record at
    /// `offset` became readable.
    pub(super) fn credit_on_arrival(&self, partition: PartitionId, offset: Offset) -> usize {
        self.sessions.borrow().credit_on_arrival(partition, offset)
    }

    /// Whether the single active consumer may have changed since
    /// [`expire_sessions`](Self::expire_sessions) last ran.
    pub(super) fn is_handoff_pending(&self) -> bool {
        self.is_single_active && self.sessions.has_changed().unwrap_or(false)
    }

    /// Waits until a session ends or becomes passive, or the queue is deleted. Cancel safe.
    pub(super) async fn sessions_changed(&mut self) -> Result<(), watch::error::RecvError> {
        self.sessions.changed().await
    }

    /// Expires the leases of all sessions that are not open, and drops their waiting requests.
    pub(super) fn expire_sessions(&mut self, delivery: &mut Delivery) {
        let sessions = self.sessions.borrow_and_update();
        delivery.expire_sessions(|id| sessions.is_open(id));
        self.dispatcher.retain(|id| sessions.is_open(id));
    }
}
