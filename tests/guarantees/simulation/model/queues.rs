//! Queues: selection, leases, key runs, and the answers of workers, on time or late.

use std::collections::BTreeSet;

use logmill_wire::ops::PendingLease;
use logmill_wire::{LeaseDescription, LeaseId, SettleOutcome};

use super::Model;
use super::deployments::Deployment;
use super::lanes::{Attempt, Entry, LaneId, Outcome};
use super::lifetimes::Fate;
use super::topics::{Position, Removal};
use crate::feature::Feature;
use crate::operation::{Answer, LEASE_MS, Leases, Lifetime, SESSION_WORKER};
use crate::violation::{Checked, Violation, ensure};

/// The deadline of a lease while its session is open: the end of the year 9999.
const SESSION_OPEN_MS: u64 = 253_402_300_799_999;
/// Its deadline in the model once the session has ended. It has then expired like any other.
pub(super) const SESSION_ENDED_MS: u64 = 0;

/// A lease that a worker has received. It may have ended.
#[derive(Debug, Clone)]
pub(crate) struct Ticket {
    pub(crate) id: LeaseId,
    lane: LaneId,
    offset: u64,
    poll: Poll,
    since_ms: u64,
}

/// The request that leased a record.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Poll {
    pub(crate) worker: u32,
    /// The index of its first ticket, if it asked for key runs.
    pub(crate) run: Option<usize>,
}

/// What a ticket still counts for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    Current,
    /// The lease has ended, but an ack counts.
    Late,
    /// The record has an outcome, was sought or redriven, or is ordered and was leased again.
    Void,
}

impl Ticket {
    pub(crate) fn is_of_session(&self) -> bool {
        self.poll.worker == SESSION_WORKER
    }
}

impl Deployment {
    pub(crate) fn end_session(&mut self, now_ms: u64) {
        self.has_session = false;
        self.used_ms = now_ms;
        if self.spec.lifetime == Some(Lifetime::AutoDelete) {
            self.fate = Fate::Ends;
        }
        for entry in self.lanes.values_mut().flat_map(|lane| lane.pending.values_mut()) {
            if entry.leased_until_ms == Some(SESSION_OPEN_MS) {
                entry.leased_until_ms = Some(SESSION_ENDED_MS);
            }
        }
    }

    /// The ticket of a leased record.
    fn ticket(&self, entry: &Entry) -> Option<&Ticket> {
        let last = entry.tickets.last().filter(|_| entry.leased_until_ms.is_some());
        last.map(|ticket| &self.tickets[*ticket])
    }
}

impl Model {
    pub(crate) fn lease(
        &mut self,
        name: &str,
        partition: u32,
        lease: &LeaseDescription,
        poll: Poll,
        value: &str,
    ) -> Checked {
        let lane = LaneId::Partition(partition);
        let offset = lease.offset.0;
        let entry = self.deployments.get_mut(name).unwrap().lane(lane).pending.get(&offset);
        ensure!(
            entry.is_some_and(
                |entry| entry.leased_until_ms.is_none() && entry.content.value == value
            ),
            "only a record without a lease or an outcome is leased",
            "{name}: {value} with {lease:?}; {entry:?}"
        );
        let queue = &self.deployments[name];
        ensure!(
            queue.selects(queue.version, &queue.lanes[&lane].pending[&offset].content),
            "a queue delivers only selected records",
            "{name}: {value}"
        );
        let entry = &queue.lanes[&lane].pending[&offset];
        let has_left_run = !entry.tickets.is_empty() && entry.redriven.is_none();
        let mut leased = Vec::new();
        for (at, other) in queue.rivals(lane, offset) {
            match queue.ticket(other) {
                Some(ticket)
                    if at < offset && poll.run.is_some() && ticket.poll.run == poll.run =>
                {
                    self.exercised.mark(queue.spec.on, Feature::KeyRuns);
                }
                Some(_) if at > offset && has_left_run => {}
                Some(_) => leased.push((at, other)),
                None => {}
            }
        }
        let blockers = self.overtaken(name, lane, offset).chain(leased);
        for (at, other) in
            blockers.map(|(at, other)| (at, format!("{other:?}"))).collect::<Vec<_>>()
        {
            let rule = "the records of a key are leased in order, to one poll at a time";
            let violation = Violation::new(rule, format!("{name}: {value} despite {other}"));
            self.presume_removed(name, lane, at, violation);
        }
        self.check_turn(name, lane, offset)?;
        let queue = self.deployments.get_mut(name).unwrap();
        let ticket = queue.tickets.len();
        let until_ms = if poll.worker == SESSION_WORKER {
            self.exercised.mark(queue.spec.on, Feature::Sessions);
            SESSION_OPEN_MS
        } else {
            self.now_ms + lease_ms(queue.revision)
        };
        queue.tickets.push(Ticket { id: lease.id, lane, offset, poll, since_ms: self.now_ms });
        self.exercised.mark(queue.spec.on, Feature::Queues);
        let entry = queue.lane(lane).pending.get_mut(&offset).unwrap();
        ensure!(
            lease.attempt == entry.failures + 1,
            "a lease counts the attempts",
            "{lease:?}; {entry:?}"
        );
        entry.tickets.push(ticket);
        entry.leased_until_ms = Some(until_ms);
        Ok(())
    }

    /// Accepts a response only if its record was removed, which may have happened since the last snapshot.
    fn presume_removed(&mut self, name: &str, lane: LaneId, offset: u64, otherwise: Violation) {
        let lane = self.deployments.get_mut(name).unwrap().lane(lane);
        let entry = lane.pending.get_mut(&offset).unwrap();
        entry.removed.get_or_insert(Removal::Retention);
        self.unless_removed.push((entry.home.unwrap(), otherwise));
    }

    /// Checks that a poll with room for more has leased the available records of its keys.
    pub(crate) fn check_runs_complete(&mut self, name: &str, first_ticket: usize, max: usize) {
        let queue = &self.deployments[name];
        let tickets = &queue.tickets[first_ticket..];
        let Some(first) = tickets.first() else { return };
        // A parked record that has expired or is no longer selected counts toward the maximum.
        let pending = queue.lanes[&first.lane].pending.values();
        let withheld = pending.filter(|entry| !self.is_deliverable(queue, entry)).count();
        if tickets.len() + withheld >= max {
            return;
        }
        let mut missed = BTreeSet::new();
        for Ticket { lane, offset, .. } in tickets {
            let next = queue.rivals(*lane, *offset).find(|(at, _)| at > offset);
            let next = next.filter(|(at, next)| {
                let mut later = queue.rivals(*lane, *at).filter(|(other, _)| other > at);
                let is_last = later.all(|(_, other)| other.leased_until_ms.is_none());
                next.leased_until_ms.is_none()
                    && (next.redriven.is_none() || is_last)
                    && next.due_ms <= self.now_ms
                    && self.is_deliverable(queue, next)
            });
            missed.extend(next.map(|(at, _)| (*lane, at)));
        }
        for (lane, at) in missed {
            let detail = format!("{name} {lane:?}@{at}");
            let violation = Violation::new("a key run has the available records", detail);
            self.presume_removed(name, lane, at, violation);
        }
    }

    fn is_deliverable(&self, queue: &Deployment, entry: &Entry) -> bool {
        !self.may_block(queue.spec.dlq)
            && !self.is_expired(queue.spec, entry)
            && queue.selects(queue.version, &entry.content)
    }

    /// Fails if a poll must return a record.
    pub(crate) fn check_empty(&self, name: &str) -> Checked {
        let queue = &self.deployments[name];
        for (id, lane) in queue.lanes.iter().filter(|_| !queue.is_paused) {
            let ready = lane.pending.iter().find(|(offset, entry)| {
                queue.is_ready(*id, **offset, self.now_ms) && self.is_deliverable(queue, entry)
            });
            ensure!(
                ready.is_none(),
                "a queue delivers an available record",
                "{name} {id:?}: {ready:?}"
            );
        }
        Ok(())
    }

    pub(crate) fn standing(&self, name: &str, ticket: usize) -> Standing {
        let queue = &self.deployments[name];
        let Ticket { lane, offset, .. } = &queue.tickets[ticket];
        match queue.lanes[lane].pending.get(offset) {
            Some(entry) if entry.tickets.last() == Some(&ticket) => match entry.leased_until_ms {
                Some(_) => Standing::Current,
                None => Standing::Late,
            },
            Some(entry) if entry.tickets.contains(&ticket) && !queue.spec.by_key => Standing::Late,
            _ => Standing::Void,
        }
    }

    /// Checks the response to a worker's answer; `None` if a crash has left it unknown.
    pub(crate) fn answer(
        &mut self,
        name: &str,
        ticket: usize,
        answer: Answer,
        outcome: Option<&SettleOutcome>,
    ) -> Checked {
        let standing = self.standing(name, ticket);
        let may_block = self.may_block(self.deployments[name].spec.dlq);
        let queue = self.deployments.get_mut(name).unwrap();
        let Ticket { lane, offset, .. } = queue.tickets[ticket];
        if standing != Standing::Current {
            self.exercised.mark(queue.spec.on, Feature::LateSettle);
        }
        let counts =
            standing == Standing::Current || (standing, answer) == (Standing::Late, Answer::Ack);
        let entry = queue.lane(lane).pending.get_mut(&offset);
        let detail =
            format!("{name}: {answer:?} of a {standing:?} lease got {outcome:?}; {entry:?}");
        let Some(entry) = entry.filter(|_| counts) else {
            ensure!(
                outcome != Some(&SettleOutcome::Done),
                "a stale lease settles nothing",
                "{detail}"
            );
            return Ok(());
        };
        match (outcome, answer) {
            (Some(SettleOutcome::Done), Answer::Release) => entry.leased_until_ms = None,
            (Some(SettleOutcome::Done), Answer::Extend) => {
                entry.leased_until_ms = Some(self.now_ms + LEASE_MS)
            }
            (Some(SettleOutcome::Done) | None, _) => {
                entry.answer = Some(answer);
                entry.is_answer_unknown = outcome.is_none();
            }
            (Some(SettleOutcome::Failed(_)), Answer::Retry | Answer::Reject) if may_block => {}
            _ => {
                let rule = format!("the answer to a {standing:?} lease counts");
                self.presume_removed(name, lane, offset, Violation::new(rule, detail));
            }
        }
        Ok(())
    }

    /// Checks a response of `queue pending`. It may still list a record that was removed.
    pub(super) fn check_pending(
        &self,
        name: &str,
        only: Leases,
        listed: &[PendingLease],
    ) -> Checked {
        let queue = &self.deployments[name];
        let mut listed = listed.to_vec();
        for entry in queue.lanes.values().flat_map(|lane| lane.pending.values()) {
            let Some(Ticket { lane, offset, poll, since_ms, .. }) = queue.ticket(entry) else {
                continue;
            };
            let age_ms = self.now_ms - since_ms;
            let matches = match only {
                Leases::All => true,
                Leases::Worker(worker) => poll.worker == worker,
                Leases::MinAge(ms) => age_ms >= ms,
            };
            let is_it = |found: &mut PendingLease| {
                matches
                    && (LaneId::Partition(found.partition), found.offset.0) == (*lane, *offset)
                    && found.worker == Some(worker_name(poll.worker))
                    && (found.age_ms, found.attempt) == (Some(age_ms), entry.failures + 1)
                    && [Some(found.until_ts.0), Some(SESSION_ENDED_MS)]
                        .contains(&entry.leased_until_ms)
            };
            let is_listed = listed.extract_if(.., is_it).count() == 1;
            ensure!(
                is_listed == matches || entry.removed.is_some(),
                "each lease is pending",
                "{name} {only:?}: {entry:?} of {poll:?}; {listed:?}"
            );
        }
        let stray = listed.iter().find(|PendingLease { partition, offset, .. }| {
            let source = Position { topic: queue.spec.on, partition: *partition, offset: offset.0 };
            self.removal(source).is_none() && !self.topics[queue.spec.dlq].may_remove()
        });
        ensure!(stray.is_none(), "only leases are pending", "{name} {only:?}: {stray:?}");
        Ok(())
    }

    /// An operator's release ends the leases that are listed for its filter, and costs no attempt.
    pub(crate) fn release(
        &mut self,
        name: &str,
        only: Leases,
        listed: &[PendingLease],
        released: u64,
    ) -> Checked {
        self.check_pending(name, only, listed)?;
        ensure!(
            released == listed.len() as u64,
            "a release counts its leases",
            "{name}: {released} of {listed:?}"
        );
        let queue = self.deployments.get_mut(name).unwrap();
        for PendingLease { partition, offset, .. } in listed {
            let lane = queue.lane(LaneId::Partition(*partition));
            lane.pending.entry(offset.0).and_modify(|entry| entry.leased_until_ms = None);
        }
        Ok(())
    }

    pub(super) fn drop_unselected(&mut self, attempt: &Attempt<'_>) -> Checked<Outcome> {
        let is_leased = attempt.entry.leased_until_ms.is_some();
        ensure!(!is_leased, "a lease lasts its time", "{}", attempt.describe());
        self.exercised.mark(attempt.spec.on, Feature::Selection);
        // A redriven record becomes a dead letter again.
        Ok(if attempt.entry.redriven.is_some() { Outcome::Rejected } else { Outcome::Dropped })
    }

    pub(super) fn end_lease(&self, attempt: &Attempt<'_>) -> Checked<Outcome> {
        let entry = &attempt.entry;
        let has_expired = entry.leased_until_ms.is_some_and(|until| until < self.now_ms);
        ensure!(
            entry.answer.is_some() || has_expired,
            "a lease lasts its time",
            "{}",
            attempt.describe()
        );
        if entry.answer == Some(Answer::Ack) {
            return Ok(Outcome::Done);
        }
        Ok(if entry.answer == Some(Answer::Reject) { Outcome::Rejected } else { Outcome::Failed })
    }

    pub(super) fn check_answers(&mut self, name: &str) -> Checked {
        let lanes = self.deployments.get_mut(name).unwrap().lanes.values_mut();
        for entry in lanes.flat_map(|lane| lane.pending.values_mut()) {
            let is_due =
                entry.answer.is_some() && !entry.is_answer_unknown && entry.removed.is_none();
            ensure!(!is_due, "an accepted answer is durable", "{name}: {entry:?}");
            entry.answer = None;
        }
        Ok(())
    }

    /// Records that an earlier version has selected may wait for a poll.
    pub(super) fn check_selection_idle(&self, name: &str, lane: LaneId) -> Checked {
        let queue = &self.deployments[name];
        let first = queue.lanes[&lane].pending.values().next().filter(|entry| {
            queue.versions.len() == 1 && entry.redriven.is_none() && entry.removed.is_none()
        });
        ensure!(
            first.is_none_or(|entry| queue.selects(queue.version, &entry.content)),
            "an unselected record is dropped without a worker",
            "{name}: {first:?}"
        );
        Ok(())
    }

    pub(super) fn check_leases_idle(&self, name: &str, lane: LaneId) -> Checked {
        let mut entries = self.deployments[name].lanes[&lane].pending.values();
        let overdue = entries.find(|entry| {
            entry.removed.is_none()
                && entry.leased_until_ms.is_some_and(|until| until < self.now_ms)
        });
        ensure!(overdue.is_none(), "a lease expires", "{name}: {overdue:?}");
        Ok(())
    }
}

pub(crate) fn worker_name(worker: u32) -> String {
    format!("worker{worker}")
}

/// The lease duration of a queue's revision.
pub(crate) fn lease_ms(revision: u32) -> u64 {
    LEASE_MS + 100 * u64::from(revision)
}
