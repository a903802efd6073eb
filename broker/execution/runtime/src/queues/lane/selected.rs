//! Drops the records that a lane's [`Selection`] does not select.
//!
//! A new record is dropped as the cursor reaches it, without a lease and whether or not a worker
//! waits. A parked record is evaluated again each time it is leased, since the selection may have changed.
//! A redriven record becomes a dead letter again instead, because its redrive has closed the earlier one.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use logmill_model::{FailureReason, Offset, Order};
use logmill_state::delivery::AttemptResult;
use logmill_state::internal::DecisionsRecord;
use logmill_wire::Decision;

use super::QueueLane;
use crate::Error;
use crate::lanes::driver::LaneDriver;
use crate::lanes::run::record_info;
use crate::lanes::traced::TracedAttempt;
use crate::limits::QUEUE_SCAN_MAX;
use crate::queues::selection::{Selection, Skipped, WINDOW_RECORDS, postponed};
use crate::queues::{Leased, QueuedRecord, SettleOutcome};

/// The time after which a step evaluates no more new records, so that acks are not delayed.
const STEP_TIME_MAX: Duration = Duration::from_millis(100);

/// The detail of the dead letter of a redriven record that is not selected.
const NOT_SELECTED: &str = "it does not match the current expression or filter";

/// A lane's selection, and its progress.
pub(super) struct Selector {
    selection: Selection,
    /// The position of the cursor at which no more records can be dropped without a worker.
    stopped_at: Option<Offset>,
    /// The records that this step has dropped.
    dropped: usize,
    /// The time that this step has spent evaluating.
    spent: Duration,
}

impl From<Selection> for Selector {
    fn from(selection: Selection) -> Self {
        Self { selection, stopped_at: None, dropped: 0, spent: Duration::ZERO }
    }
}

impl Selector {
    fn begin_step(&mut self) {
        self.dropped = 0;
        self.spent = Duration::ZERO;
    }
}

impl QueueLane {
    /// Returns the next undelivered record, after dropping those that are not selected. `None` at the
    /// end of the source, or if the lane cannot continue in this step.
    pub(super) async fn new_record(&mut self) -> Result<Option<QueuedRecord>, Error> {
        if let Some(selector) = &mut self.selector {
            selector.selection.follow_filter();
        }
        loop {
            let Some(record) = self.record_at_cursor().await? else { return Ok(None) };
            let Some(selector) = &self.selector else { return Ok(Some(record)) };
            if selector.dropped >= QUEUE_SCAN_MAX {
                return Ok(None);
            }
            if selector.selection.result(record.offset).is_none() && selector.spent < STEP_TIME_MAX
            {
                let upcoming = self.upcoming(WINDOW_RECORDS);
                self.evaluate(upcoming).await;
            }
            let Some(selector) = &mut self.selector else { return Ok(Some(record)) };
            match selector.selection.result(record.offset).cloned() {
                None => return Ok(None),
                Some(Some((AttemptResult::Dropped, _))) => {
                    selector.selection.take_result(record.offset);
                    selector.dropped += 1;
                    self.drop_new(&record);
                }
                // The filter is unavailable, so later records would only be parked as well.
                Some(Some((AttemptResult::Postponed { .. }, why))) => {
                    selector.selection.take_result(record.offset);
                    self.pause_for(why.into());
                    return Ok(None);
                }
                // A failure of the filter is an attempt, which is settled under a lease.
                Some(_) => return Ok(Some(record)),
            }
        }
    }

    /// Whether records that arrive at the cursor may be dropped without a worker.
    pub(super) fn can_drop(&self) -> bool {
        let delivery = &self.driver.delivery;
        let next = delivery.cursor().next;
        self.selector.as_ref().is_some_and(|selector| selector.stopped_at != Some(next))
            && !self.leasing.is_paused
            && self.paused_until.is_none()
            && delivery.has_room()
            && self.commits.has_room()
    }

    /// Drops a bounded number of the records before the next selected one. Called between steps.
    pub(super) async fn drop_unselected(&mut self) {
        let Some(selector) = &mut self.selector else { return };
        selector.begin_step();
        let before = self.driver.delivery.cursor().next;
        if !self.can_drop() || before >= self.driver.source.end() {
            return;
        }
        let found = self.new_record().await;
        let next = self.driver.delivery.cursor().next;
        let is_stopped = match found {
            Ok(Some(_)) => true,
            Ok(None) => next == before && self.paused_until.is_none(),
            Err(error) => {
                self.read_failed(next, &error);
                false
            }
        };
        if let Some(selector) = &mut self.selector {
            selector.stopped_at = is_stopped.then_some(next);
            selector.begin_step();
        }
    }

    /// Settles the records of a lease that are not selected, and returns the others.
    pub(super) async fn without_unselected(&mut self, mut leased: Leased) -> Leased {
        let Some(selector) = &mut self.selector else { return leased };
        selector.selection.follow_filter();
        for edited in leased.records.iter().filter(|record| record.edited_ts.is_some()) {
            selector.selection.take_result(edited.offset);
        }
        let is_ordered = self.driver.spec.policy.order != Order::None;
        let mut rest = VecDeque::from(std::mem::take(&mut leased.records));
        // The keys of records that stay in the queue. Later records must not overtake them.
        let mut held = Vec::new();
        while let Some(record) = rest.pop_front() {
            let skipped = match record.record.key.as_ref().is_some_and(|key| held.contains(key)) {
                true => Some((AttemptResult::Released, String::new())),
                false => self.skip_reason(&record, &rest).await,
            };
            let Some((mut result, mut detail)) = skipped else {
                leased.records.push(record);
                continue;
            };
            let mut stays = result != AttemptResult::Dropped;
            if !stays && record.redriven_from.is_some() {
                let at = self.driver.db.clock.now();
                result =
                    AttemptResult::Failed { reason: FailureReason::Rejected, at, after_ms: None };
                NOT_SELECTED.clone_into(&mut detail);
            }
            let outcome = self.settle(leased.id, record.offset, result, detail).await;
            if let SettleOutcome::Failed(why) = outcome {
                let (result, detail) = postponed(self.driver.db.clock.now(), why.to_string());
                self.settle(leased.id, record.offset, result, detail).await;
                stays = true;
            }
            if is_ordered && stays {
                held.extend(record.record.key);
            }
        }
        leased
    }

    /// The reason not to deliver a leased record, if any. Evaluates later records along with it.
    async fn skip_reason(
        &mut self,
        record: &QueuedRecord,
        later: &VecDeque<QueuedRecord>,
    ) -> Option<Skipped> {
        if self.selector.as_ref()?.selection.result(record.offset).is_none() {
            let window = [record].into_iter().chain(later).take(WINDOW_RECORDS).cloned().collect();
            self.evaluate(window).await;
        }
        let result = self.selector.as_mut()?.selection.take_result(record.offset);
        // It has no result only if the lane is stopping.
        result.unwrap_or_else(|| postponed(self.driver.db.clock.now(), String::new()).into())
    }

    /// Evaluates records, unless the lane is stopped first.
    async fn evaluate(&mut self, records: Vec<QueuedRecord>) {
        let Some(selector) = &mut self.selector else { return };
        let started = Instant::now();
        let evaluation = Box::pin(selector.selection.evaluate(records));
        self.driver.stop.run_until_cancelled(evaluation).await;
        selector.spent += started.elapsed();
    }

    /// Drops the record at the cursor.
    fn drop_new(&mut self, queued: &QueuedRecord) {
        let QueuedRecord { offset, attempt, ref record, .. } = *queued;
        let LaneDriver { id, spec, db, delivery, .. } = &mut self.driver;
        delivery.settle(offset, AttemptResult::Dropped, || record_info(offset, record));
        delivery.note_skipped(offset);
        let new = || DecisionsRecord::new(id.source, spec.version, db.clock.now());
        self.decisions.get_or_insert_with(new).push(offset, attempt, Decision::Dropped, &[], None);
        if let Some(span) = TracedAttempt::begin(spec, &db.clock, record, offset, attempt) {
            span.end(spec, None);
        }
    }
}
