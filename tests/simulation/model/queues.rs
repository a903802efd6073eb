//! Queues: leases, and the answers of workers, on time or late.

use logmill_wire::{LeaseDescription, LeaseId, SettleOutcome};

use super::Model;
use super::lanes::{Attempt, LaneId, Outcome};
use super::topics::Removal;
use crate::feature::Feature;
use crate::operation::{Answer, LEASE_MS};
use crate::violation::{Checked, Violation, ensure};

/// A lease that a worker has received. It may have ended.
#[derive(Debug, Clone)]
pub(crate) struct Ticket {
    pub(crate) id: LeaseId,
    lane: LaneId,
    offset: u64,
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

impl Model {
    pub(crate) fn lease(
        &mut self,
        name: &str,
        partition: u32,
        lease: &LeaseDescription,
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
        let rivals = self.deployments[name].rivals(lane, offset);
        let leased = rivals.filter(|(_, other)| other.leased_until_ms.is_some());
        let blockers = self.overtaken(name, lane, offset).chain(leased);
        for (at, other) in
            blockers.map(|(at, other)| (at, format!("{other:?}"))).collect::<Vec<_>>()
        {
            let rule = "the records of a key are leased in order, one at a time";
            let violation = Violation::new(rule, format!("{name}: {value} despite {other}"));
            self.presume_removed(name, lane, at, violation);
        }
        self.check_turn(name, lane, offset)?;
        let queue = self.deployments.get_mut(name).unwrap();
        let ticket = queue.tickets.len();
        let lease_ms = lease_ms(queue.revision);
        queue.tickets.push(Ticket { id: lease.id, lane, offset });
        self.exercised.mark(queue.spec.on, Feature::Queues);
        let entry = queue.lane(lane).pending.get_mut(&offset).unwrap();
        ensure!(
            lease.attempt == entry.failures + 1,
            "a lease counts the attempts",
            "{lease:?}; {entry:?}"
        );
        entry.tickets.push(ticket);
        entry.leased_until_ms = Some(self.now_ms + lease_ms);
        Ok(())
    }

    /// Accepts a response only if its record was removed, which may have happened since the last snapshot.
    fn presume_removed(&mut self, name: &str, lane: LaneId, offset: u64, otherwise: Violation) {
        let lane = self.deployments.get_mut(name).unwrap().lane(lane);
        let entry = lane.pending.get_mut(&offset).unwrap();
        entry.removed.get_or_insert(Removal::Retention);
        self.unless_removed.push((entry.home.unwrap(), otherwise));
    }

    /// Fails if a poll must return a record.
    pub(crate) fn check_empty(&self, name: &str) -> Checked {
        let queue = &self.deployments[name];
        for (id, lane) in
            queue.lanes.iter().filter(|_| !queue.is_paused && !self.may_block(queue.spec.dlq))
        {
            let ready = lane.pending.iter().find(|(offset, entry)| {
                queue.is_ready(*id, **offset, self.now_ms) && !self.is_expired(queue.spec, entry)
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

    pub(super) fn end_lease(&self, attempt: &Attempt<'_>) -> Checked<Outcome> {
        let has_expired = attempt.entry.leased_until_ms.is_some_and(|until| until < self.now_ms);
        match attempt.entry.answer {
            Some(Answer::Ack) => Ok(Outcome::Done),
            Some(Answer::Reject) => Ok(Outcome::Rejected),
            answer => {
                ensure!(
                    answer.is_some() || has_expired,
                    "a lease lasts its time",
                    "{}",
                    attempt.describe()
                );
                Ok(Outcome::Failed)
            }
        }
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

/// The lease duration of a queue's revision.
pub(crate) fn lease_ms(revision: u32) -> u64 {
    LEASE_MS + 100 * u64::from(revision)
}
