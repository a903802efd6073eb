//! Isolates a poison record: one that crashes the process.
//!
//! The records that were in flight at a crash are *suspects*. Earlier records are handled as usual.
//! The suspects are parked, regardless of ordering, and then handled one at a time, each with its
//! crash count committed before the module is invoked. A harmless record is settled as usual. One
//! that keeps crashing the process is dead-lettered once its crash count exceeds the attempt limit.
//! A *candidate* is a suspect that is parked, and has yet to be handled in isolation.

use std::collections::BTreeSet;
use std::ops::ControlFlow::Continue;
use std::ops::Range;

use logmill_model::{FailureReason, Offset};
use logmill_state::delivery::{InputOffset, LaneDelivery as _};
use logmill_wasm::Failure;

use super::run::RunResult;
use super::stream::TIMERS;
use super::{Flow, Lane};
use crate::modules::in_flight::InFlightRanges;

/// A lane's progress in checking the records that were in flight at a crash.
#[derive(Default)]
pub(super) struct PoisonCheck {
    /// The offsets that were in flight at the crash and are not parked yet, each range with the
    /// index of its input.
    pub(super) ranges: Vec<(usize, Range<Offset>)>,
    /// The suspects that are parked, and have yet to be handled in isolation.
    candidates: BTreeSet<InputOffset>,
    /// The suspect whose crash count is committed, but that has not been handled since.
    counted: Option<InputOffset>,
}

impl PoisonCheck {
    /// Creates the check from the ranges that were in flight at the crash. `found` has one list for
    /// each input of the lane, in order.
    pub(super) fn new(found: impl IntoIterator<Item = Vec<InFlightRanges>>) -> Self {
        let ranges = found.into_iter().enumerate().flat_map(|(input, notes)| {
            notes.into_iter().flat_map(move |noted| [(input, noted.parked), (input, noted.new)])
        });
        Self { ranges: ranges.filter(|(_, range)| !range.is_empty()).collect(), ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty() && self.candidates.is_empty()
    }

    /// Returns the `due` records without those that must be handled in isolation.
    pub(super) fn exclude(&self, mut due: Vec<InputOffset>) -> Vec<InputOffset> {
        due.retain(|record| !self.candidates.contains(record));
        due
    }
}

impl Lane {
    /// Adds the suspects that runs have parked to the candidates for isolation. While there are
    /// suspects, the lane has no commit pending.
    pub(super) fn collect_candidates(&mut self) {
        let has_backlog = !self.poison.ranges.is_empty() && self.has_available();
        let before = self.poison.candidates.len();
        let is_stream = self.context.stream.is_some();
        let PoisonCheck { ranges, candidates, .. } = &mut self.poison;
        ranges.retain_mut(|(input, range)| {
            let driver = &self.drivers[*input];
            let parked = driver.delivery.parked_in(range);
            candidates.extend(parked.map(|offset| InputOffset { input: *input, offset }));
            // Timers get their offsets when they fire. Those that were in flight at the crash have
            // fired again once nothing is due.
            if !(is_stream && *input == TIMERS && has_backlog) {
                range.end = range.end.min(driver.source.end());
            }
            range.start = range.start.max(driver.delivery.cursor().next);
            !Range::is_empty(range)
        });

        if candidates.len() > before
            && let Some(first) = candidates.first()
        {
            let records = candidates.len();
            tracing::warn!(first = %first.offset, records, "the process crashed with these records in flight; retrying each in isolation");
        }
    }

    /// Commits the changes of the cursors that were made outside a run, if there are any.
    async fn commit_delivery(&mut self) -> Flow {
        if !self.has_changes() {
            return Continue(());
        }
        self.commit(RunResult::default()).await
    }

    /// Returns the first due record that must be isolated, if any.
    pub(super) fn next_candidate(&self, due: &[InputOffset]) -> Option<InputOffset> {
        let mut candidates = due.iter().copied().filter(|at| self.poison.candidates.contains(at));
        candidates.find(|at| self.drivers.is_due(*at, self.db.clock.now()))
    }

    /// Handles a parked suspect in a run of its own, after committing an increment of its crash
    /// count. Fails the record instead if that count exceeds the attempt limit.
    pub(super) async fn handle_isolated(&mut self, at: InputOffset) -> Flow {
        if self.poison.counted == Some(at) {
            return self.run_alone(at).await;
        }

        let driver = &mut self.drivers[at.input];
        let parked = driver.delivery.parked_record(at.offset);
        let crashes = parked.map_or(0, |parked| parked.crashes).saturating_add(1);
        if crashes > driver.spec.policy.max_attempts {
            let detail = format!("the broker crashed {crashes} times with this record in flight");
            let failure = Failure { reason: FailureReason::Crash, detail, instance_lost: false };
            self.failed = Some((at, failure));
        } else {
            driver.delivery.count_crash(at.offset);
            // The count must be durable before the invocation, to survive a crash.
            self.commit_delivery().await?;
            self.poison.counted = Some(at);
        }
        self.run_alone(at).await
    }

    /// Executes a run of one suspect, which is no longer a candidate once that run has settled its
    /// attempt.
    async fn run_alone(&mut self, at: InputOffset) -> Flow {
        let parked =
            |lane: &Self| lane.drivers[at.input].delivery.parked_record(at.offset).cloned();
        let before = parked(self);
        let batches = self.read_due(&[at]).await?;
        let flow = self.handle_batches(batches).await;
        // If the parked record is unchanged, it was not handled, or its commit was rejected.
        if parked(self) != before {
            self.poison.candidates.remove(&at);
            self.poison.counted = None;
        }
        flow
    }
}
