//! Applies a queue's [`Selection`], which is its expression and filter module, within the time
//! limits of a lane.
//!
//! A new record that is not selected is dropped as the cursor reaches it, without a lease and
//! whether or not a worker waits. One for which the expression cannot be decided becomes a dead
//! letter at that point. A parked record is evaluated again each time it is leased, since
//! the selection may have changed.
//!
//! A *step* is one turn of the lane's event loop. Each step evaluates and drops only a limited
//! number of new records, so that acks are not delayed.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use logmill_model::{FailureReason, Offset};
use logmill_state::delivery::AttemptResult;

use super::batches::BatchCache;
use crate::lanes::driver::LaneDriver;
use crate::limits::QUEUE_SCAN_MAX;
use crate::queues::QueuedRecord;
use crate::queues::selection::{Evaluation, Selection, Skipped, WINDOW_RECORDS};

/// The time after which a step evaluates no more new records.
const STEP_TIME_MAX: Duration = Duration::from_millis(100);

/// A lane's selection, and the work that the current step has spent on it.
pub(super) struct Selector {
    selection: Selection,
    /// The cursor position at which the lane last stopped dropping unselected records, because the
    /// record there is selected or there was none to drop. The lane does not look there again until
    /// a worker moves the cursor.
    pub(super) stopped_at: Option<Offset>,
    /// The number of records that this step has dropped.
    dropped: usize,
    /// The time that this step has spent evaluating records.
    spent: Duration,
}

/// The action to take on the new record at the cursor.
pub(super) enum NewRecordAction {
    /// Lease the record. It is selected, or its evaluation failed, which is an attempt that is
    /// settled under a lease.
    Lease,
    /// Drop the record, which is not selected.
    Drop,
    /// Leave the record to a later step, since this one has reached a limit or the lane is
    /// stopping.
    Defer,
    /// Pause the lane, since the filter is unavailable for this reason.
    Pause(String),
}

impl From<Selection> for Selector {
    fn from(selection: Selection) -> Self {
        Self { selection, stopped_at: None, dropped: 0, spent: Duration::ZERO }
    }
}

impl Selector {
    /// Resets the limits on the dropped records and the evaluation time of one step.
    pub(super) fn begin_step(&mut self) {
        self.dropped = 0;
        self.spent = Duration::ZERO;
    }

    /// Discards the cached evaluations if another version of the filter has become active.
    pub(super) fn follow_filter(&mut self) {
        self.selection.follow_filter();
    }

    /// Decides what to do with the new record at `offset`. Evaluates later records of its batch
    /// along with it.
    pub(super) async fn check_new(
        &mut self,
        driver: &LaneDriver,
        batches: &BatchCache,
        offset: Offset,
    ) -> NewRecordAction {
        if self.dropped >= QUEUE_SCAN_MAX {
            return NewRecordAction::Defer;
        }
        if self.selection.evaluation(offset).is_none() && self.spent < STEP_TIME_MAX {
            let upcoming = batches.upcoming(driver.delivery.cursor().next, WINDOW_RECORDS);
            self.evaluate(driver, upcoming).await;
        }

        let skipped = match self.selection.evaluation(offset) {
            None => return NewRecordAction::Defer,
            Some(Evaluation::Selected) => return NewRecordAction::Lease,
            Some(Evaluation::Skipped(skipped)) => skipped,
        };
        let action = match skipped.result {
            AttemptResult::Dropped => {
                self.dropped += 1;
                NewRecordAction::Drop
            }
            // Later records would only be postponed as well.
            AttemptResult::Postponed { .. } => NewRecordAction::Pause(skipped.detail.clone()),
            _ => return NewRecordAction::Lease,
        };
        self.selection.take_evaluation(offset);
        action
    }

    /// Returns the failure of the new record at `offset`, if the expression cannot be decided for it.
    pub(super) fn undecidable(&self, offset: Offset) -> Option<Skipped> {
        let Evaluation::Skipped(skipped) = self.selection.evaluation(offset)? else { return None };
        matches!(skipped.result, AttemptResult::Failed { reason: FailureReason::Undecidable, .. })
            .then(|| skipped.clone())
    }

    /// Discards the cached evaluation of a record that the lane has settled.
    pub(super) fn forget(&mut self, offset: Offset) {
        self.selection.take_evaluation(offset);
    }

    /// Discards the cached evaluations that are outdated for the records of a new lease: all of
    /// them if the filter has changed, and those of records that were edited as dead letters.
    pub(super) fn begin_lease(&mut self, records: &[QueuedRecord]) {
        self.selection.follow_filter();
        for edited in records.iter().filter(|record| record.edited_ts.is_some()) {
            self.selection.take_evaluation(edited.offset);
        }
    }

    /// Decides whether to deliver a leased record. Evaluates the `later` records of its lease along
    /// with it.
    pub(super) async fn check_leased(
        &mut self,
        driver: &LaneDriver,
        record: &QueuedRecord,
        later: &VecDeque<QueuedRecord>,
    ) -> Evaluation {
        if self.selection.evaluation(record.offset).is_none() {
            let window = [record].into_iter().chain(later).take(WINDOW_RECORDS).cloned().collect();
            self.evaluate(driver, window).await;
        }
        match self.selection.take_evaluation(record.offset) {
            Some(evaluation) => evaluation,
            // The lane is stopping.
            None => Evaluation::Skipped(Skipped::postponed(driver.db.clock.now(), String::new())),
        }
    }

    /// Evaluates records and caches the results, unless the lane is stopped first.
    async fn evaluate(&mut self, driver: &LaneDriver, records: Vec<QueuedRecord>) {
        let started = Instant::now();
        let evaluation = Box::pin(self.selection.evaluate(records));
        driver.stop.run_until_cancelled(evaluation).await;
        self.spent += started.elapsed();
    }
}
