//! Dispatches records round-robin to the sessions that wait for them.
//!
//! A *session* is a connected worker, and has at most one *request* for records waiting at a lane.
//! The *rotation* is the order in which the waiting requests get records. A session that gets a
//! record moves to its end.
//!
//! A session cannot request more records while its last lease is being committed. If that lease did
//! not fill its request, its next request is *expected*, and dispatch pauses briefly for it.
//! Otherwise another session would get the rest of a burst.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use logmill_state::internal::Lessee;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::draft::LeaseDraft;
use crate::limits::QUEUE_DISPATCH_WAIT;
use crate::queues::{Leased, Receive};

/// The open sessions that have waited at a lane. There may be thousands, so no record or request
/// scans them.
#[derive(Default)]
pub(super) struct Dispatcher {
    /// All known sessions, by ID.
    waiters: BTreeMap<u64, Waiter>,
    /// The IDs of the sessions that have a request, by position. The first one gets the next
    /// record.
    rotation: BTreeMap<u64, u64>,
    /// The IDs of the sessions that have a request, ordered by when the request times out.
    deadlines: BTreeSet<(Instant, u64)>,
    /// The IDs of the sessions without a request, ordered by when dispatch stops expecting their
    /// next one.
    expected: BTreeSet<(Instant, u64)>,
    /// The highest position in the rotation that has been assigned.
    last_position: u64,
}

/// The state of one session in a [`Dispatcher`].
struct Waiter {
    /// The session's position in the rotation, which it keeps between requests.
    position: u64,
    /// The session's waiting request, if it has one.
    wanted: Option<Receive>,
    /// When the request times out. Without a request, when dispatch stops expecting the next one.
    until: Instant,
}

/// A session's request, and the records that one round of dispatch has leased for it.
pub(super) struct Assignment {
    pub(super) session: u64,
    pub(super) wanted: Receive,
    pub(super) draft: LeaseDraft,
    /// The session's position in the rotation.
    position: u64,
    /// When the request times out.
    until: Instant,
    /// Whether the request can take no further record.
    is_full: bool,
}

/// One round of dispatch, in which the waiting requests take turns to get one record each.
#[derive(Default)]
pub(super) struct Round {
    /// The requests that this round has taken from the dispatcher. Each must be handed back to it.
    pub(super) assignments: Vec<Assignment>,
    /// The indexes of the assignments that have a record and room for more, in the order of their
    /// next turns.
    with_room: VecDeque<usize>,
    /// The index of the assignment that gets the next record; `None` between two turns.
    turn: Option<usize>,
}

impl Round {
    /// Returns the assignment that gets the next record, which stays the same until its turn is
    /// ended. Returns `None` if no request has room.
    pub(super) fn current_turn(&mut self, dispatcher: &mut Dispatcher) -> Option<&mut Assignment> {
        if self.turn.is_none() {
            // Each request gets a record before any gets a second one.
            self.turn = match dispatcher.take_request(Instant::now()) {
                Some(assignment) => {
                    self.assignments.push(assignment);
                    Some(self.assignments.len() - 1)
                }
                None => self.with_room.pop_front(),
            };
        }
        Some(&mut self.assignments[self.turn?])
    }

    /// Ends the current turn after its session got a record, and moves the session to the end of
    /// the rotation.
    pub(super) fn end_turn(&mut self, dispatcher: &mut Dispatcher) {
        let Some(index) = self.turn.take() else { return };
        let assignment = &mut self.assignments[index];
        assignment.position = dispatcher.next_position();
        assignment.is_full = assignment.draft.is_full(&assignment.wanted);
        if !assignment.is_full {
            self.with_room.push_back(index);
        }
    }

    /// Ends the current turn because the next record exceeds its request's byte limit. The request
    /// gets no further turn.
    pub(super) fn end_turn_as_full(&mut self) {
        if let Some(index) = self.turn.take() {
            self.assignments[index].is_full = true;
        }
    }
}

impl Dispatcher {
    /// Registers a session's request, which times out at `until`. Its earlier request, if any, was
    /// canceled.
    pub(super) fn register(&mut self, session: u64, wanted: Receive, until: Instant) {
        let position = match self.remove(session) {
            Some(waiter) => waiter.position,
            None => self.next_position(),
        };
        self.insert(session, Waiter { position, wanted: Some(wanted), until });
    }

    /// Takes back an assignment that got no records. Its request keeps waiting.
    pub(super) fn keep_waiting(&mut self, assignment: Assignment) {
        let Assignment { session, position, wanted, until, .. } = assignment;
        self.insert(session, Waiter { position, wanted: Some(wanted), until });
    }

    /// Takes back an assignment that got records, and returns them with the channel for the
    /// response. Expects the session's next request unless this one was filled.
    pub(super) fn complete(&mut self, assignment: Assignment) -> (oneshot::Sender<Leased>, Leased) {
        let Assignment { session, position, wanted, draft, is_full, .. } = assignment;
        let now = Instant::now();
        let until = if is_full { now } else { now + QUEUE_DISPATCH_WAIT };
        self.insert(session, Waiter { position, wanted: None, until });
        (wanted.reply, draft.leased)
    }

    fn insert(&mut self, session: u64, waiter: Waiter) {
        if waiter.wanted.is_some() {
            self.rotation.insert(waiter.position, session);
            self.deadlines.insert((waiter.until, session));
        } else {
            self.expected.insert((waiter.until, session));
        }
        self.waiters.insert(session, waiter);
    }

    fn remove(&mut self, session: u64) -> Option<Waiter> {
        let waiter = self.waiters.remove(&session)?;
        self.rotation.remove(&waiter.position);
        self.deadlines.remove(&(waiter.until, session));
        self.expected.remove(&(waiter.until, session));
        Some(waiter)
    }

    /// Removes the sessions that are not open, with their requests.
    pub(super) fn retain(&mut self, is_open: impl Fn(u64) -> bool) {
        let closed: Vec<_> = self.waiters.keys().copied().filter(|id| !is_open(*id)).collect();
        for session in closed {
            self.remove(session);
        }
    }

    /// Returns the sessions whose next request is still expected, as pairs of the time until which
    /// it is expected and the session's ID.
    fn expected_after(&self, now: Instant) -> impl Iterator<Item = &(Instant, u64)> {
        self.expected.range((now, u64::MAX)..)
    }

    /// Returns the IDs of the sessions that have a waiting request, or whose next request is still
    /// expected.
    pub(super) fn ready_sessions(&self, now: Instant) -> impl Iterator<Item = u64> {
        let waiting = self.requests().map(|(session, _)| session);
        waiting.chain(self.expected_after(now).map(|(_, session)| *session))
    }

    /// Returns how many records the waiting requests can take together, up to `max`.
    pub(super) fn wanted_records(&self, max: usize) -> usize {
        let wanted = self.requests().take(max).map(|(_, wanted)| wanted.records_max);
        max.min(wanted.sum())
    }

    /// Whether to dispatch now: a request is waiting, and it has timed out or no other request is
    /// expected.
    pub(super) fn is_ready(&self, now: Instant) -> bool {
        let Some((first_deadline, _)) = self.deadlines.first() else { return false };
        *first_deadline <= now || self.expected_after(now).next().is_none()
    }

    /// Returns when the next request times out or dispatch stops expecting one, whichever is first.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let firsts = [self.deadlines.first(), self.expected_after(now).next()];
        firsts.into_iter().flatten().map(|(until, _)| *until).min()
    }

    /// Allocates the position at the end of the rotation.
    fn next_position(&mut self) -> u64 {
        self.last_position += 1;
        self.last_position
    }

    /// Returns the requests that are not canceled, with the IDs of their sessions, in the order of
    /// the rotation.
    fn requests(&self) -> impl Iterator<Item = (u64, &Receive)> {
        self.rotation.values().filter_map(|session| {
            let wanted = self.waiters[session].wanted.as_ref()?;
            (!wanted.reply.is_closed()).then_some((*session, wanted))
        })
    }

    /// Takes the first request of the rotation that is not canceled. The dispatcher forgets its
    /// session until the assignment is handed back.
    fn take_request(&mut self, now: Instant) -> Option<Assignment> {
        loop {
            let (_, &session) = self.rotation.first_key_value()?;
            let Waiter { position, wanted, until } = self.remove(session)?;
            let Some(wanted) = wanted.filter(|wanted| !wanted.reply.is_closed()) else {
                self.insert(session, Waiter { position, wanted: None, until: now });
                continue;
            };
            let draft = LeaseDraft::new(Leased { until: Lessee::NO_DEADLINE, ..Leased::default() });
            return Some(Assignment { session, wanted, draft, position, until, is_full: false });
        }
    }

    /// Sends an empty response to each request that has timed out.
    pub(super) fn time_out_requests(&mut self, now: Instant) {
        while let Some(&(until, session)) = self.deadlines.first()
            && until <= now
            && let Some(mut waiter) = self.remove(session)
        {
            if let Some(wanted) = waiter.wanted.take() {
                // This fails only if the request was canceled.
                let _ = wanted.reply.send(Leased::default());
            }
            self.insert(session, waiter);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::queues::ReceiveMode;

    fn request() -> (Receive, oneshot::Receiver<Leased>) {
        let (reply, replied) = oneshot::channel();
        let (mode, lease_ms, lessee) = (ReceiveMode::Default, None, None);
        (Receive { records_max: 1, bytes_max: 1, lease_ms, mode, lessee, reply }, replied)
    }

    #[test]
    fn requests_are_taken_in_turn_unless_they_are_canceled_closed_or_overdue() {
        let now = Instant::now();
        let later = now + Duration::from_secs(1);
        let mut dispatcher = Dispatcher::default();
        let mut replies = BTreeMap::new();
        for (session, until) in
            [(9, later), (7, later), (8, now), (6, later), (5, later), (9, later)]
        {
            let (wanted, replied) = request();
            dispatcher.register(session, wanted, until);
            replies.insert(session, replied);
        }
        replies.remove(&7);
        dispatcher.retain(|session| session != 6);
        dispatcher.time_out_requests(now);
        assert!(replies.get_mut(&8).unwrap().try_recv().unwrap().records.is_empty());
        assert_eq!((dispatcher.is_ready(now), dispatcher.next_deadline(now)), (true, Some(later)));
        let taken = std::iter::from_fn(|| dispatcher.take_request(now));
        assert_eq!(Vec::from_iter(taken.map(|taken| taken.session)), [9, 5]);
        assert_eq!((dispatcher.is_ready(now), dispatcher.next_deadline(now)), (false, None));
    }
}
