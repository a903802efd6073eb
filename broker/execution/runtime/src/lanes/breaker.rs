//! Pauses a deployment whose module fails on every record. Otherwise all records of its topics
//! would become dead letters.
//!
//! The *streak* has the records on which the module has failed since it last handled one. A record
//! joins it with its first fault, and not with its dead letter: under key order, the few bad records
//! of a backlog all use up their attempts together, after the good ones are done. For the same
//! reason, a record does not join if a later one has already succeeded.
//!
//! Once the streak has `BROKEN_RECORDS_MAX` records, new records wait, and only those that are
//! parked get attempts. If one of them succeeds, the fault was temporary, and the lanes continue. If
//! that many become dead letters instead, the deployment is paused.
//!
//! A record that had waited behind its key does not make new records wait. A few bad keys can have
//! many such records, and only a new record can then show that the module works for other keys.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use logmill_model::FailureReason;
use logmill_state::internal::RecordPosition;
use logmill_wire::Decision;
use tokio::sync::{mpsc, watch};

use crate::limits::{BROKEN_RECORDS_MAX, FOLLOWED_RECORDS_MAX};

/// The records on which a module has failed since it last handled one.
#[derive(Debug, Clone, Default)]
pub(super) struct Streak {
    /// The records that await another attempt, each with whether it makes new records wait.
    failing: BTreeMap<RecordPosition, bool>,
    /// The number of failing records that make new records wait.
    holding: usize,
    /// The number of records that have become dead letters.
    dead_letters: usize,
}

/// What an attempt does to the place of its record in a [`Streak`].
#[derive(Debug, Clone, Copy)]
enum Change {
    Joins {
        holds: bool,
    },
    BecomesDeadLetter,
    /// The record no longer fails because of the module, or no longer exists.
    Leaves,
}

impl Streak {
    pub(super) fn is_empty(&self) -> bool {
        self.dead_letters == 0 && self.failing.is_empty()
    }

    /// Whether new records and timers must wait.
    #[inline]
    pub(super) fn holds_new_records(&self) -> bool {
        self.dead_letters + self.holding >= BROKEN_RECORDS_MAX
    }

    /// Whether the deployment must be paused.
    #[inline]
    pub(super) fn requires_pause(&self) -> bool {
        self.dead_letters >= BROKEN_RECORDS_MAX
    }

    fn apply(&mut self, record: RecordPosition, change: Change) {
        let before = self.failing.remove(&record);
        self.holding -= usize::from(before == Some(true));
        match change {
            Change::Joins { holds } if self.failing.len() < FOLLOWED_RECORDS_MAX => {
                self.failing.insert(record, holds);
                self.holding += usize::from(holds);
            }
            Change::BecomesDeadLetter => self.dead_letters += usize::from(before.is_some()),
            Change::Joins { .. } | Change::Leaves => {}
        }
    }
}

/// A deployment's streak as one run sees it, and what the run has changed. The changes reach the
/// other lanes once the run is durable.
#[derive(Debug, Default, derive_more::Deref)]
pub(super) struct RunStreak {
    #[deref]
    streak: Streak,
    /// Whether the run has ended the streak of earlier runs.
    is_new: bool,
    /// The changes since the run's start, or since it last ended a streak.
    changes: Vec<(RecordPosition, Change)>,
}

/// The circumstances of a failed attempt that decide whether it extends a streak.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Circumstances {
    /// Whether the record has had a fault before.
    pub(super) has_earlier_fault: bool,
    /// Whether a later record of its partition has already succeeded.
    pub(super) is_overtaken: bool,
    /// Whether the record was parked before this attempt, other than for an HTTP call.
    pub(super) has_waited: bool,
    /// Whether an HTTP call of the record has failed, which then explains the failure.
    pub(super) has_failed_call: bool,
}

impl RunStreak {
    /// Counts the decision of an attempt at a record that was not redriven. A record that the
    /// module completes, drops or rejects ends the streak. Calls `circumstances` only for a fault.
    #[inline]
    pub(super) fn count(
        &mut self,
        record: RecordPosition,
        decision: Decision,
        circumstances: impl FnOnce() -> Circumstances,
    ) {
        match decision {
            Decision::Done
            | Decision::Dropped
            | Decision::DeadLettered(FailureReason::Rejected) => {
                self.is_new = true;
                if !self.streak.is_empty() || !self.changes.is_empty() {
                    *self = Self { is_new: true, ..Self::default() };
                }
            }
            Decision::Waiting => {}
            Decision::Retried(reason) | Decision::DeadLettered(reason)
                if is_module_fault(reason) =>
            {
                self.count_fault(record, decision, circumstances());
            }
            _ => self.forget(record),
        }
    }

    #[cold]
    fn count_fault(&mut self, record: RecordPosition, decision: Decision, facts: Circumstances) {
        if facts.has_failed_call {
            return self.forget(record);
        }
        if !facts.has_earlier_fault && !facts.is_overtaken {
            self.change(record, Change::Joins { holds: !facts.has_waited });
        }
        if !decision.runs_again() && self.streak.failing.contains_key(&record) {
            self.change(record, Change::BecomesDeadLetter);
        }
    }

    /// Removes a record from the streak, so that new records do not wait for its attempts.
    pub(super) fn forget(&mut self, record: RecordPosition) {
        if self.streak.failing.contains_key(&record) {
            self.change(record, Change::Leaves);
        }
    }

    fn change(&mut self, record: RecordPosition, change: Change) {
        self.streak.apply(record, change);
        self.changes.push((record, change));
    }
}

/// Whether a failure with this reason suggests that the module or its settings are wrong, rather
/// than the record or another system.
fn is_module_fault(reason: FailureReason) -> bool {
    matches!(
        reason,
        FailureReason::Error
            | FailureReason::Trap
            | FailureReason::Deadline
            | FailureReason::Memory
            | FailureReason::OutputLimit
            | FailureReason::NotGranted
            | FailureReason::InvalidOutput
            | FailureReason::StateLimit
            | FailureReason::InvalidCall
    )
}

/// Keeps the streak of a deployment across its lanes, and requests the pause. A restart, a deploy or
/// a resume begins a new streak.
pub(crate) struct CircuitBreaker {
    deployment: String,
    version: u32,
    streak: watch::Sender<Streak>,
    is_pause_requested: AtomicBool,
    pauses: mpsc::Sender<PauseRequest>,
}

/// A request to pause a deployment version.
#[derive(Debug)]
pub struct PauseRequest {
    pub deployment: String,
    pub version: u32,
    /// The explanation for operators.
    pub reason: String,
}

impl CircuitBreaker {
    pub(crate) fn new(
        deployment: String,
        version: u32,
        pauses: mpsc::Sender<PauseRequest>,
    ) -> Self {
        Self {
            deployment,
            version,
            streak: watch::Sender::new(Streak::default()),
            is_pause_requested: AtomicBool::new(false),
            pauses,
        }
    }

    /// Returns the streak that a run starts with.
    pub(super) fn begin_run(&self) -> RunStreak {
        RunStreak { streak: self.streak.borrow().clone(), ..RunStreak::default() }
    }

    /// Applies the changes of a committed run.
    pub(super) fn add(&self, run: &RunStreak) {
        self.streak.send_if_modified(|streak| {
            let was_holding = streak.holds_new_records();
            if run.is_new {
                *streak = Streak::default();
            }
            run.changes.iter().for_each(|(record, change)| streak.apply(*record, *change));
            was_holding
        });
    }

    /// Whether new records and timers must wait.
    pub(super) fn holds_new_records(&self) -> bool {
        self.streak.borrow().holds_new_records()
    }

    /// Waits until new records no longer have to wait.
    pub(super) async fn wait_for_release(&self) {
        // Cannot fail: `self` has the sender.
        let _ = self.streak.subscribe().wait_for(|streak| !streak.holds_new_records()).await;
    }

    /// Whether the deployment must be paused.
    pub(crate) fn is_open(&self) -> bool {
        self.streak.borrow().requires_pause()
    }

    /// Explains to operators why new records wait.
    pub(super) fn describe_hold(&self) -> String {
        format!(
            "the module has failed on {BROKEN_RECORDS_MAX} records in a row; new records wait until a \
             retry succeeds or a fixed module is deployed. `logmill module logs {}` shows why",
            self.deployment
        )
    }

    /// Requests that the deployment be paused. Only the first call sends the request.
    pub(super) async fn request_pause(&self, dlq: &str) {
        if self.is_pause_requested.swap(true, Ordering::Relaxed) {
            return;
        }
        let deployment = self.deployment.clone();
        let version = self.version;
        let records = self.streak.borrow().dead_letters.max(BROKEN_RECORDS_MAX);
        let reason = format!(
            "the module failed on {records} records in a row, which are in {dlq}; \
             `logmill dlq show {deployment}` shows why. Deploy a fixed module, or \
             `logmill module resume {deployment}`; then `logmill dlq redrive {deployment}`"
        );
        // Fails only during shutdown.
        let _ = self.pauses.send(PauseRequest { deployment, version, reason }).await;
    }
}

#[cfg(test)]
mod tests {
    use Decision::{DeadLettered, Done, Dropped, Duplicate, Retried, Waiting};
    use FailureReason::{Error, InvalidRecord, NotGranted, Rejected, Retry, Trap};
    use logmill_model::{Offset, PartitionId};

    use super::*;

    const FIRST: Circumstances = Circumstances {
        has_earlier_fault: false,
        is_overtaken: false,
        has_waited: false,
        has_failed_call: false,
    };
    const AGAIN: Circumstances = Circumstances { has_earlier_fault: true, ..FIRST };
    const FAILED_CALL: Circumstances = Circumstances { has_failed_call: true, ..FIRST };

    fn breaker() -> CircuitBreaker {
        CircuitBreaker::new("m".to_owned(), 1, mpsc::channel(1).0)
    }

    /// Commits a run in which the records at `offsets` all get the same decision.
    fn run(
        breaker: &CircuitBreaker,
        offsets: std::ops::Range<u64>,
        decision: Decision,
        circumstances: Circumstances,
    ) {
        let mut run = breaker.begin_run();
        for offset in offsets.map(Offset) {
            let record = RecordPosition { partition: PartitionId::CATALOG, offset };
            run.count(record, decision, || circumstances);
        }
        breaker.add(&run);
    }

    fn state(breaker: &CircuitBreaker) -> (bool, bool) {
        (breaker.holds_new_records(), breaker.is_open())
    }

    #[test]
    fn twenty_first_faults_hold_new_records_and_their_dead_letters_pause() {
        for reason in [Error, Trap, NotGranted] {
            let breaker = breaker();
            run(&breaker, 0..19, Retried(reason), FIRST);
            assert_eq!(state(&breaker), (false, false));
            run(&breaker, 19..20, Retried(reason), FIRST);
            run(&breaker, 0..20, Waiting, AGAIN);
            run(&breaker, 0..19, DeadLettered(reason), AGAIN);
            assert_eq!(state(&breaker), (true, false));
            run(&breaker, 19..20, DeadLettered(reason), AGAIN);
            assert_eq!(state(&breaker), (true, true));
        }
    }

    #[test]
    fn records_that_failed_before_a_verdict_do_not_count_when_they_become_dead_letters() {
        for verdict in [Done, Dropped, DeadLettered(Rejected)] {
            let breaker = breaker();
            run(&breaker, 0..20, Retried(Error), FIRST);
            run(&breaker, 20..21, verdict, FIRST);
            run(&breaker, 0..20, DeadLettered(Error), AGAIN);
            assert_eq!(state(&breaker), (false, false), "{verdict:?}");
        }
    }

    #[test]
    fn the_backlog_of_bad_keys_holds_no_new_records_and_pauses_only_if_none_has_succeeded() {
        for is_overtaken in [true, false] {
            let breaker = breaker();
            let backlog = Circumstances { has_waited: true, is_overtaken, ..FIRST };
            run(&breaker, 0..100, Retried(Error), backlog);
            assert_eq!(state(&breaker), (false, false));
            run(&breaker, 0..20, DeadLettered(Error), AGAIN);
            assert_eq!(breaker.is_open(), !is_overtaken);
        }
    }

    #[test]
    fn other_failures_neither_extend_nor_end_a_streak_and_their_records_leave_it() {
        for (decision, circumstances) in [
            (Retried(Retry), FIRST),
            (DeadLettered(Retry), FIRST),
            (DeadLettered(InvalidRecord), FIRST),
            (DeadLettered(Error), FAILED_CALL),
            (Duplicate, FIRST),
        ] {
            let breaker = breaker();
            run(&breaker, 0..19, DeadLettered(Error), FIRST);
            run(&breaker, 19..20, Retried(Error), FIRST);
            run(&breaker, 19..50, decision, circumstances);
            assert_eq!(state(&breaker), (false, false), "{decision:?}");
            run(&breaker, 50..51, DeadLettered(Error), FIRST);
            assert_eq!(state(&breaker), (true, true), "{decision:?}");
        }
    }
}
