//! Dispatches records round-robin to the sessions that wait for them.
//!
//! A session cannot request more records while its last lease is being committed. If it has credit left,
//! dispatch pauses briefly for its next request. Otherwise another session would get the rest of a burst.

use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow::Continue;

use logmill_state::internal::Lessee;
use tokio::time::Instant;

use super::lane::QueueLane;
use super::{Leased, Receive};
use crate::limits::QUEUE_DISPATCH_WAIT;

/// The open sessions that have waited at a lane, by ID.
#[derive(Default)]
pub(super) struct Dispatcher {
    waiters: BTreeMap<u64, Waiter>,
    last_position: u64,
}

struct Waiter {
    /// Its position in the rotation. The waiting session with the lowest one gets the next record.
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
    leased: Leased,
    bytes: usize,
    is_full: bool,
}

impl Dispatcher {
    /// Registers the request of a session. Its earlier request, if any, was canceled.
    pub(super) fn register(&mut self, session: u64, wanted: Receive, until: Instant) {
        let position = match self.waiters.get(&session) {
            Some(waiter) => waiter.position,
            None => self.next_position(),
        };
        self.waiters.insert(session, Waiter { position, wanted: Some(wanted), until });
    }

    pub(super) fn retain(&mut self, is_open: impl Fn(u64) -> bool) {
        self.waiters.retain(|session, _| is_open(*session));
    }

    /// Whether to dispatch now: a request is waiting, and it has timed out or no other request is expected.
    pub(super) fn is_ready(&self, now: Instant) -> bool {
        let is_expected = |waiter: &Waiter| waiter.wanted.is_none() && waiter.until > now;
        let waiting = self.waiters.values().filter(|waiter| waiter.wanted.is_some());
        let first_deadline = waiting.map(|waiter| waiter.until).min();
        first_deadline
            .is_some_and(|deadline| deadline <= now || !self.waiters.values().any(is_expected))
    }

    /// When the next request times out, or dispatch stops waiting for an expected one.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let waiters =
            self.waiters.values().filter(|waiter| waiter.wanted.is_some() || waiter.until > now);
        waiters.map(|waiter| waiter.until).min()
    }

    fn next_position(&mut self) -> u64 {
        self.last_position += 1;
        self.last_position
    }

    /// Takes the requests that are not canceled, in the order of the rotation.
    fn take_requests(&mut self, now: Instant) -> Vec<Assignment> {
        let mut assignments = Vec::new();
        for (&session, waiter) in &mut self.waiters {
            let Some(wanted) = waiter.wanted.take() else { continue };
            if wanted.reply.is_closed() {
                waiter.until = now;
                continue;
            }
            let leased = Leased { until: Lessee::NO_DEADLINE, ..Leased::default() };
            assignments.push(Assignment {
                session,
                position: waiter.position,
                wanted,
                leased,
                bytes: 0,
                is_full: false,
            });
        }
        assignments.sort_unstable_by_key(|assignment| assignment.position);
        assignments
    }

    /// Sends an empty response to each request that has timed out.
    fn time_out_requests(&mut self, now: Instant) {
        for waiter in self.waiters.values_mut().filter(|waiter| waiter.until <= now) {
            if let Some(wanted) = waiter.wanted.take() {
                // This fails only if the request was canceled.
                let _ = wanted.reply.send(Leased::default());
            }
        }
    }
}

impl QueueLane {
    /// Whether a request is from a passive session, while a consumer has credit: it is waiting, or its next
    /// request is expected.
    pub(super) fn would_overtake(&self, wanted: &Receive) -> bool {
        let now = Instant::now();
        let sessions = self.sessions.borrow();
        let has_credit = |waiter: &Waiter| match &waiter.wanted {
            Some(waiting) => !waiting.reply.is_closed(),
            None => waiter.until > now,
        };
        let mut waiters = self.dispatcher.waiters.iter();
        wanted.session().is_some_and(|id| !sessions.is_consumer(id))
            && waiters.any(|(id, waiter)| sessions.is_consumer(*id) && has_credit(waiter))
    }

    /// Leases up to `max` records to the waiting sessions, and times out the requests that are overdue.
    pub(super) async fn serve_sessions(&mut self, max: usize) {
        let now = Instant::now();
        if self.can_dispatch(now) && self.has_available() && self.prepare_lease() {
            let mut assignments = self.dispatcher.take_requests(now);
            self.dispatch(&mut assignments, max).await;
            self.note_leased();
            for assignment in assignments {
                self.complete_assignment(assignment).await;
            }
            // Records that cannot be leased yet must not keep the thread busy.
            tokio::task::coop::consume_budget().await;
        }
        self.dispatcher.time_out_requests(now);
    }

    async fn dispatch(&mut self, assignments: &mut [Assignment], max: usize) {
        let now = self.driver.db.clock.now();
        let credit: usize =
            assignments.iter().map(|assignment| assignment.wanted.records_max).sum();
        let mut due = self.driver.delivery.oldest_due_records(now, credit.min(max));
        let mut rotation: VecDeque<usize> = (0..assignments.len()).collect();
        for _ in 0..max {
            if rotation.is_empty() {
                break;
            }
            let Continue(next) = self.next_to_lease(&mut due, now).await else { break };
            let Some(record) = next else { continue };
            let Some(at) = rotation.pop_front() else { break };
            let assignment = &mut assignments[at];
            if assignment.leased.records.is_empty() {
                let Some(id) = self.driver.delivery.new_lease(now) else {
                    self.must_commit = true;
                    break;
                };
                assignment.leased.id = id;
                assignment.leased.since = now;
            }
            let fits =
                self.add(&assignment.wanted, &mut assignment.leased, &mut assignment.bytes, record);
            if fits {
                assignment.position = self.dispatcher.next_position();
            }
            assignment.is_full =
                !fits || assignment.leased.records.len() >= assignment.wanted.records_max;
            if !assignment.is_full {
                rotation.push_back(at);
            }
        }
    }

    /// Responds to a session after the next commit. If it got no records, its request keeps waiting.
    async fn complete_assignment(&mut self, assignment: Assignment) {
        let Assignment { session, position, wanted, mut leased, is_full, .. } = assignment;
        if !leased.records.is_empty() {
            leased = self.without_expired(leased).await;
            leased = self.without_unselected(leased).await;
        }
        let Some(waiter) = self.dispatcher.waiters.get_mut(&session) else {
            return self.release(leased);
        };
        if leased.records.is_empty() {
            waiter.wanted = Some(wanted);
            return;
        }
        let now = Instant::now();
        waiter.position = position;
        waiter.until = if is_full { now } else { now + QUEUE_DISPATCH_WAIT };
        self.next_commit.leased.push((wanted.reply, leased));
    }
}
