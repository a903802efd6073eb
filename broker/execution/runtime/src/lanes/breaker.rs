//! Pauses a deployment whose module traps, times out or runs out of memory on many consecutive
//! records. Otherwise every record of its topics would be dead-lettered.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use logmill_model::FailureReason;
use logmill_wire::Decision;
use tokio::sync::mpsc;

use crate::limits::BROKEN_RECORDS_MAX;

/// Counts the consecutive records of one run that were dead-lettered because the module trapped,
/// timed out or ran out of memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct FailureStreak {
    length: u32,
    /// Whether a record of the run has reset the streak, so that it does not extend the streak of
    /// earlier runs.
    is_new: bool,
}

impl FailureStreak {
    /// Counts the decision of an attempt. A record that the module completes, drops or rejects
    /// resets the streak. A retry, or an error that the module returns, leaves it unchanged.
    pub(crate) fn count(&mut self, decision: Decision) {
        match decision {
            Decision::Done
            | Decision::Dropped
            | Decision::DeadLettered(FailureReason::Rejected) => {
                *self = Self { length: 0, is_new: true };
            }
            Decision::DeadLettered(
                FailureReason::Trap | FailureReason::Deadline | FailureReason::Memory,
            ) => self.length += 1,
            _ => {}
        }
    }

    /// Returns the length of the deployment's streak after this run, if it was `before` at the
    /// run's start.
    pub(crate) fn after(self, before: u32) -> u32 {
        if self.is_new { self.length } else { before.saturating_add(self.length) }
    }
}

/// Counts the consecutive records on which a deployment's module fails, across its lanes, and
/// requests a pause when there are too many. A restart or a resume resets the count.
pub(crate) struct CircuitBreaker {
    deployment: String,
    version: u32,
    streak: AtomicU32,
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
            streak: AtomicU32::new(0),
            is_pause_requested: AtomicBool::new(false),
            pauses,
        }
    }

    /// Returns the number of consecutive records on which the module has failed.
    pub(crate) fn length(&self) -> u32 {
        self.streak.load(Ordering::Relaxed)
    }

    /// Extends or resets the deployment's count of consecutive failed records by the results of a
    /// committed run.
    pub(super) fn add(&self, run: FailureStreak) {
        // Cannot fail: the closure always returns `Some`.
        let _ = self
            .streak
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |before| Some(run.after(before)));
    }

    /// Whether the deployment must be paused.
    pub(crate) fn is_open(&self) -> bool {
        self.length() >= BROKEN_RECORDS_MAX
    }

    /// Requests that the deployment be paused. Only the first call sends the request.
    pub(super) async fn request_pause(&self, dlq: &str) {
        if self.is_pause_requested.swap(true, Ordering::Relaxed) {
            return;
        }
        let deployment = self.deployment.clone();
        let version = self.version;
        let reason = format!(
            "the module failed (trap, deadline or memory) on {} records in a row, which are in {dlq}; \
             `logmill dlq show {deployment}` shows why. Deploy a fixed module, or \
             `logmill module resume {deployment}`",
            self.length()
        );
        // Fails only during shutdown.
        let _ = self.pauses.send(PauseRequest { deployment, version, reason }).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_reset_a_streak_and_only_module_faults_extend_it() {
        use Decision::{DeadLettered, Done, Dropped, Duplicate, Retried, TooManyHops};
        use FailureReason::{Deadline, Error, Memory, Rejected, Retry, Trap};
        for (case, before, decisions, after) in [
            ("nothing", 3, vec![], 3),
            ("each kind of fault", 3, [Trap, Deadline, Memory].map(DeadLettered).to_vec(), 6),
            ("an attempt that failed", 3, vec![Retried(Trap), DeadLettered(Trap)], 4),
            (
                "errors returned by the module",
                3,
                [Error, Retry, Trap].map(DeadLettered).to_vec(),
                4,
            ),
            ("malformed records", 3, vec![DeadLettered(FailureReason::InvalidRecord); 30], 3),
            ("records without a call", 3, vec![Duplicate, TooManyHops, DeadLettered(Trap)], 4),
            ("a record that is done", 3, vec![DeadLettered(Trap), Done], 0),
            ("a record that is dropped", 3, vec![Dropped, DeadLettered(Trap)], 1),
            ("a record that is rejected", 3, [Trap, Rejected, Trap].map(DeadLettered).to_vec(), 1),
        ] {
            let mut streak = FailureStreak::default();
            decisions.into_iter().for_each(|decision| streak.count(decision));
            assert_eq!(streak.after(before), after, "{case}");
        }
    }
}
