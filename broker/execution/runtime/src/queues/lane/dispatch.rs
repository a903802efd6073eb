//! Dispatches records round-robin to the sessions that wait for them.
//!
//! A session cannot request more records while its last lease is being committed. If it has credit left,
//! dispatch pauses briefly for its next request. Otherwise another session would get the rest of a burst.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow::Continue;

use logmill_model::limits::SHARED_BATCH_BYTES_MAX;
use logmill_state::internal::Lessee;
use tokio::time::Instant;

use super::{QueueLane, lease};
use crate::limits::QUEUE_DISPATCH_WAIT;
use crate::queues::{Leased, Receive};

/// The open sessions that have waited at a lane. There may be thousands, so no record or request scans them.
#[derive(Default)]
pub(super) struct Dispatcher {
    waiters: BTreeMap<u64, Waiter>,
    /// The sessions that have a request, by position. The first one gets the next record.
    rotation: BTreeMap<u64, u64>,
    /// The same sessions, by when their request times out.
    deadlines: BTreeSet<(Instant, u64)>,
    /// The sessions without a request, by until when dispatch waits for their next one.
    expected: BTreeSet<(Instant, u64)>,
    last_position: u64,
}

struct Waiter {
    /// Its position in the rotation.
    position: u64,
    wanted: Option<Receive>,
    /// When its request times out. Without a request, until when dispatch waits for the next one.
    until: Instant,
}

/// The records that one round of dispatch assigns to a session.
struct Assignment {
    session: u64,
    position: u64,
    wanted: Receive,
    until: Instant,
    leased: Leased,
    bytes: usize,
    is_full: bool,
}

impl Dispatcher {
    /// Registers the request of a session. Its earlier request, if any, was canceled.
    pub(super) fn register(&mut self, session: u64, wanted: Receive, until: Instant) {
        let position = match self.remove(session) {
            Some(waiter) => waiter.position,
            None => self.next_position(),
        };
        self.insert(session, Waiter { position, wanted: Some(wanted), until });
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

    pub(super) fn retain(&mut self, is_open: impl Fn(u64) -> bool) {
        let closed = self.waiters.keys().copied().filter(|session| !is_open(*session));
        Vec::from_iter(closed).into_iter().for_each(|session| drop(self.remove(session)));
    }

    /// The sessions whose next request is still expected, each with until when.
    fn expected_after(&self, now: Instant) -> impl Iterator<Item = &(Instant, u64)> {
        self.expected.range((now, u64::MAX)..)
    }

    /// Whether to dispatch now: a request is waiting, and it has timed out or no other request is expected.
    pub(super) fn is_ready(&self, now: Instant) -> bool {
        self.deadlines
            .first()
            .is_some_and(|(first, _)| *first <= now || self.expected_after(now).next().is_none())
    }

    /// When the next request times out, or dispatch stops waiting for an expected one.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let firsts = [self.deadlines.first(), self.expected_after(now).next()];
        firsts.into_iter().flatten().map(|(until, _)| *until).min()
    }

    fn next_position(&mut self) -> u64 {
        self.last_position += 1;
        self.last_position
    }

    /// The sessions whose request is not canceled, in the order of the rotation.
    fn requests(&self) -> impl Iterator<Item = (u64, &Receive)> {
        let wanted = |session: &u64| Some((*session, self.waiters[session].wanted.as_ref()?));
        self.rotation.values().filter_map(wanted).filter(|(_, wanted)| !wanted.reply.is_closed())
    }

    /// Takes the first request of the rotation that is not canceled. Its session is unknown until it is inserted again.
    fn take_request(&mut self, now: Instant) -> Option<Assignment> {
        loop {
            let session = *self.rotation.first_key_value()?.1;
            let Waiter { position, wanted, until } = self.remove(session)?;
            let Some(wanted) = wanted.filter(|wanted| !wanted.reply.is_closed()) else {
                self.insert(session, Waiter { position, wanted: None, until: now });
                continue;
            };
            let leased = Leased { until: Lessee::NO_DEADLINE, ..Leased::default() };
            let (bytes, is_full) = (0, false);
            return Some(Assignment { session, position, wanted, until, leased, bytes, is_full });
        }
    }

    /// Sends an empty response to each request that has timed out.
    fn time_out_requests(&mut self, now: Instant) {
        while let Some(&(_, session)) = self.deadlines.first().filter(|(until, _)| *until <= now)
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

impl QueueLane {
    /// Whether a request is from a passive session, while a consumer has credit: it is waiting, or its next
    /// request is expected.
    pub(super) fn would_overtake(&self, wanted: &Receive) -> bool {
        let sessions = self.sessions.borrow();
        let waiting = self.dispatcher.requests().map(|(session, _)| session);
        let expected = self.dispatcher.expected_after(Instant::now()).map(|(_, session)| *session);
        wanted.session().is_some_and(|id| !sessions.is_consumer(id))
            && waiting.chain(expected).any(|id| sessions.is_consumer(id))
    }

    /// Leases up to `max` records to the waiting sessions, and times out the requests that are overdue.
    pub(super) async fn serve_sessions(&mut self, max: usize) {
        let now = Instant::now();
        if self.can_dispatch(now)
            && self.has_available()
            && self.prepare_lease()
            && let Some(allowance) = self.allowance(max)
        {
            let assignments = self.dispatch(allowance.records).await;
            self.note_leased();
            let mut leased = 0;
            for assignment in assignments {
                leased += self.complete_assignment(assignment).await;
            }
            allowance.spend(leased);
            // Records that cannot be leased yet must not keep the thread busy.
            tokio::task::coop::consume_budget().await;
        }
        self.dispatcher.time_out_requests(now);
    }

    async fn dispatch(&mut self, max: usize) -> Vec<Assignment> {
        let now = self.driver.db.clock.now();
        let mut due = VecDeque::new();
        if self.driver.delivery.next_due().is_some_and(|due| due <= now) {
            let credit = self.dispatcher.requests().take(max).map(|(_, wanted)| wanted.records_max);
            due = self.driver.delivery.oldest_due_records(now, max.min(credit.sum()));
        }
        let mut assignments = Vec::new();
        // The assignments that have room, in the order of their turns.
        let mut rotation = VecDeque::new();
        let mut turn = None;
        for _ in 0..max {
            turn = turn.or_else(|| {
                // Each request gets a record before any gets a second one.
                let first = self.dispatcher.take_request(Instant::now());
                let Some(first) = first else { return rotation.pop_front() };
                assignments.push(first);
                Some(assignments.len() - 1)
            });
            let Some(at) = turn else { break };
            let Continue(next) = self.next_to_lease(&mut due, now).await else { break };
            let Some(record) = next else { continue };
            turn = None;
            let assignment = &mut assignments[at];
            if assignment.leased.records.is_empty() {
                let Some(id) = self.driver.delivery.new_lease(now) else {
                    self.must_commit = true;
                    break;
                };
                assignment.leased.id = id;
                assignment.leased.since = now;
            }
            let fits = self.add_to_lease(
                &assignment.wanted,
                &mut assignment.leased,
                &mut assignment.bytes,
                record,
            );
            if fits {
                assignment.position = self.dispatcher.next_position();
            }
            assignment.is_full =
                !fits || lease::is_full(&assignment.wanted, &assignment.leased, assignment.bytes);
            if !assignment.is_full {
                rotation.push_back(at);
            }
            if assignment.bytes > SHARED_BATCH_BYTES_MAX {
                // Send a large record before reading another, which may have to wait for its memory.
                break;
            }
        }
        assignments
    }

    /// Responds to a session after the next commit. If it got no records, its request keeps waiting. Returns the number of
    /// its records.
    async fn complete_assignment(&mut self, assignment: Assignment) -> usize {
        let Assignment { session, position, wanted, until, mut leased, is_full, .. } = assignment;
        if !leased.records.is_empty() {
            leased = self.without_expired(leased).await;
            leased = self.without_unselected(leased).await;
        }
        if !self.sessions.borrow().is_open(session) {
            self.release(leased);
            return 0;
        }
        if leased.records.is_empty() {
            let waiter = Waiter { position, wanted: Some(wanted), until };
            self.dispatcher.insert(session, waiter);
            return 0;
        }
        let now = Instant::now();
        let until = if is_full { now } else { now + QUEUE_DISPATCH_WAIT };
        self.dispatcher.insert(session, Waiter { position, wanted: None, until });
        let records = leased.records.len();
        self.next_commit.leased.push((wanted.reply, leased));
        records
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot;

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
