//! Fills the leases of a [`QueueLane`]: for one request, or for all sessions that wait.
//!
//! Records are first leased in the queue's [order](super::order). Before the worker gets the lease,
//! the lane settles those of its records that have expired, or that the queue's expression or
//! filter does not select.

use std::collections::VecDeque;
use std::ops::ControlFlow::Continue;

use logmill_model::limits::SHARED_BATCH_BYTES_MAX;
use logmill_model::{
    BatchBuilder, CommitClass, DeadLetter, FailureReason, Offset, Record, Timestamp, as_ms,
};
use logmill_state::delivery::AttemptResult;
use logmill_state::internal::{Lease, Lessee};
use tokio::time::Instant;

use super::dispatch::{Assignment, Round};
use super::draft::LeaseDraft;
use super::order::KeyRunScan;
use super::rate::Allowance;
use super::{QueueLane, expiry};
use crate::limits::{LANE_RETRY_WAIT, QUEUE_SCAN_MAX};
use crate::queues::selection::{Evaluation, Skipped};
use crate::queues::{Leased, QueuedRecord, Receive, ReceiveMode, SettleOutcome};

/// The failure detail in the dead letter of a redriven record that the queue does not select.
const NOT_SELECTED: &str = "it does not match the current expression or filter";

/// Whether the queue had selected the record of a dead letter. If its expression could not be decided
/// instead, a redrive that finds no match has settled the question.
fn was_selected(dead_letter: &Record) -> bool {
    let provenance = DeadLetter::from_record(dead_letter).map(DeadLetter::latest);
    provenance.is_none_or(|latest| latest.reason != FailureReason::Undecidable.as_str())
}

impl QueueLane {
    /// Returns whether records may be leased now. If so, first skips the records that retention has
    /// removed.
    pub(super) fn prepare_lease(&mut self) -> bool {
        if self.leasing.is_paused || self.reader.pause.is_active() {
            return false;
        }
        // The records of the previous consumer must return before its successor gets later ones.
        if self.workers.is_handoff_pending() {
            return false;
        }
        if !self.driver.db.committer.disk_level().admits(CommitClass::Progress) {
            self.reader.pause.begin(&self.driver.status, "disk full".to_owned().into());
            return false;
        }
        self.reader.follow_retention(&mut self.driver, &mut self.attempts);
        true
    }

    /// Allows up to `max` records within the queue's rate limit, and reports throttling in the
    /// lane's status. Returns `None` if no record may be leased now.
    pub(super) fn allowance(&mut self, max: usize) -> Option<Allowance> {
        let Some((rate, _)) = self.leasing.rate else { return self.rate.allow(max) };
        // A lane without records must not take tokens from the other lanes.
        if max == 0 || !self.order.has_available(&self.driver) {
            self.driver.status.set_throttled(None);
            return None;
        }

        let allowance = self.rate.allow(max);
        let is_throttled = allowance.as_ref().is_none_or(|allowance| allowance.records < max);
        if is_throttled {
            self.driver.status.set_throttled(Some(format!("throttled to {rate}")));
        }
        allowance
    }

    /// Leases records for one request. The lease is empty if none are available.
    pub(super) async fn receive(&mut self, wanted: &Receive) -> Leased {
        if !self.prepare_lease() {
            return Leased::default();
        }
        let now = self.driver.db.clock.now();
        let Some(id) = self.driver.delivery.new_lease(now) else {
            self.must_commit = true;
            return Leased::default();
        };

        // The lease of a session lasts as long as the session.
        let is_session = wanted.session().is_some();
        let lease_ms = if is_session {
            None
        } else {
            wanted.lease_ms.or_else(|| self.leasing.default_lease_ms())
        };
        let until = lease_ms.map_or(Lessee::NO_DEADLINE, |ms| now.plus_ms(ms));
        let mut draft = LeaseDraft::new(Leased { id, since: now, until, records: Vec::new() });
        match wanted.mode {
            ReceiveMode::Default => {
                let delivery = &mut self.driver.delivery;
                let due = if is_session {
                    delivery.oldest_due_records(now, wanted.records_max)
                } else {
                    self.order.due_for_poll(delivery, now, wanted.records_max)
                };
                self.fill(wanted, due, &mut draft, now).await;
            }
            ReceiveMode::KeyRuns => self.fill_key_runs(wanted, &mut draft, now).await,
            ReceiveMode::Probe | ReceiveMode::UntriedProbe => {
                self.fill_probe(wanted, &mut draft, now).await;
            }
        }

        let mut leased = draft.leased;
        if let Some(lease_ms) = lease_ms {
            self.restart_if_slow(&mut leased, lease_ms);
        }
        self.reader.pause.clear_corruption(&self.driver.status);
        leased
    }

    /// Restarts the duration of a new lease if reading its records has used up more than a tenth of
    /// it.
    fn restart_if_slow(&mut self, leased: &mut Leased, lease_ms: u64) {
        let now = self.driver.db.clock.now();
        if lease_ms > 0 && leased.since.ms_until(now) > lease_ms / 10 {
            leased.until = now.plus_ms(lease_ms);
            for record in &leased.records {
                self.driver.delivery.extend(leased.id, record.offset, leased.until);
            }
        }
    }

    /// Adds the `due` parked records and new ones to a lease. If a read fails, the records added
    /// before stay leased.
    async fn fill(
        &mut self,
        wanted: &Receive,
        mut due: VecDeque<Offset>,
        draft: &mut LeaseDraft,
        now: Timestamp,
    ) {
        for _ in 0..due.len() + QUEUE_SCAN_MAX {
            if draft.is_full(wanted) {
                break;
            }
            let Self { order, driver, reader, attempts, .. } = self;
            let next = order.next_to_lease(driver, reader, attempts, &mut due, now).await;
            let Continue(next) = next else { break };
            let Some(record) = next else { continue };

            if self.workers.is_passive(wanted)
                && self.expiry.is_kept_for_consumer(&self.driver, &self.workers, &record, now)
            {
                break;
            }
            if !self.add_to_lease(wanted, draft, record) {
                break;
            }
        }
    }

    /// Adds as many records of one key as possible to a lease, then those of the next key, and so
    /// on.
    async fn fill_key_runs(&mut self, wanted: &Receive, draft: &mut LeaseDraft, now: Timestamp) {
        let mut scan = KeyRunScan::new(draft.leased.id, now);
        while !draft.is_full(wanted) && !scan.is_exhausted() {
            let Self { order, driver, reader, attempts, .. } = self;
            let next = order.next_in_key_runs(driver, reader, attempts, &mut scan).await;
            let Continue(next) = next else { break };
            let Some(record) = next else { continue };
            if !self.add_to_lease(wanted, draft, record) {
                break;
            }
        }
    }

    /// Leases a record with which the HTTP sender probes a failing host: a parked or new record
    /// that was never tried, or else, if the request's mode allows it, the record that was tried
    /// least recently.
    async fn fill_probe(&mut self, wanted: &Receive, draft: &mut LeaseDraft, now: Timestamp) {
        let best = self.driver.delivery.least_recently_tried(now);
        let untried = best.filter(|offset| self.driver.delivery.tried_ts(*offset).is_none());
        self.fill(wanted, untried.into_iter().collect(), draft, now).await;
        if wanted.mode == ReceiveMode::UntriedProbe {
            return;
        }
        // If the scan of new records ended early, the sender's next request continues it.
        if draft.is_empty() && !self.reader.pause.is_active() && !self.driver.has_new() {
            self.fill(wanted, best.into_iter().collect(), draft, now).await;
        }
    }

    /// Adds a record to a lease. Returns `false`, and changes nothing, if the record would exceed
    /// the request's byte limit.
    fn add_to_lease(
        &mut self,
        wanted: &Receive,
        draft: &mut LeaseDraft,
        mut record: QueuedRecord,
    ) -> bool {
        let bytes = BatchBuilder::encoded_bytes(&record.record);
        if !draft.fits(wanted, bytes) {
            return false;
        }

        let Leased { id, since, until, .. } = draft.leased;
        let lease = Lease { id, since, until, lessee: wanted.lessee.clone() };
        let info = self.order.info(&record);
        let failed_attempts = self.driver.delivery.lease(lease, record.offset, || info);
        record.attempt = failed_attempts.saturating_add(1);
        self.attempts.begin(&self.driver, self.leasing.lessee, &mut record);

        draft.bytes += bytes;
        draft.leased.records.push(record);
        true
    }

    /// Leases up to `max` records to the waiting sessions, and times out the requests that are
    /// overdue.
    pub(super) async fn serve_sessions(&mut self, max: usize) {
        let now = Instant::now();
        if self.can_dispatch(now)
            && self.order.has_available(&self.driver)
            && self.prepare_lease()
            && let Some(allowance) = self.allowance(max)
        {
            let assignments = self.dispatch(allowance.records).await;
            self.reader.pause.clear_corruption(&self.driver.status);
            let mut leased = 0;
            for assignment in assignments {
                leased += self.complete_assignment(assignment).await;
            }
            allowance.spend(leased);
            // Records that cannot be leased yet must not keep the thread busy.
            tokio::task::coop::consume_budget().await;
        }
        self.workers.dispatcher.time_out_requests(now);
    }

    /// Leases up to `max` records round-robin to the waiting requests of sessions. Returns the
    /// requests that had a turn.
    async fn dispatch(&mut self, max: usize) -> Vec<Assignment> {
        let now = self.driver.db.clock.now();
        let mut due = VecDeque::new();
        if self.driver.delivery.next_due().is_some_and(|due| due <= now) {
            let wanted = self.workers.dispatcher.wanted_records(max);
            due = self.driver.delivery.oldest_due_records(now, wanted);
        }

        let mut round = Round::default();
        for _ in 0..max {
            let Some(assignment) = round.current_turn(&mut self.workers.dispatcher) else { break };
            let Self { order, driver, reader, attempts, .. } = self;
            let next = order.next_to_lease(driver, reader, attempts, &mut due, now).await;
            let Continue(next) = next else { break };
            let Some(record) = next else { continue };

            let Assignment { wanted, draft, .. } = assignment;
            if draft.is_empty() {
                let Some(id) = self.driver.delivery.new_lease(now) else {
                    self.must_commit = true;
                    break;
                };
                draft.leased.id = id;
                draft.leased.since = now;
            }
            let is_added = self.add_to_lease(wanted, draft, record);
            let is_large = draft.bytes > SHARED_BATCH_BYTES_MAX;

            if is_added {
                round.end_turn(&mut self.workers.dispatcher);
            } else {
                round.end_turn_as_full();
            }
            if is_large {
                // Send a large record before reading another, which may have to wait for its
                // memory.
                break;
            }
        }
        round.assignments
    }

    /// Adds the response to a session's request to the replies of the next commit, and returns its
    /// number of records. A request that got no records keeps waiting instead.
    async fn complete_assignment(&mut self, mut assignment: Assignment) -> usize {
        if !assignment.draft.is_empty() {
            self.remove_expired(&mut assignment.draft.leased).await;
            self.remove_unselected(&mut assignment.draft.leased).await;
        }
        if !self.workers.is_open(assignment.session) {
            self.release(assignment.draft.leased);
            return 0;
        }

        let records = assignment.draft.leased.records.len();
        if records == 0 {
            self.workers.dispatcher.keep_waiting(assignment);
        } else {
            self.replies.leased.push(self.workers.dispatcher.complete(assignment));
        }
        records
    }

    /// Removes the expired records from a new lease, and settles them. If a dead letter cannot be
    /// written now, its record returns to the queue without spending an attempt.
    pub(super) async fn remove_expired(&mut self, leased: &mut Leased) {
        let Some(policy) = self.expiry.policy(&self.driver) else { return };
        let now = self.driver.db.clock.now();
        for record in std::mem::take(&mut leased.records) {
            let Some(failure) = expiry::check(policy, &record, now) else {
                leased.records.push(record);
                continue;
            };
            if self.expiry.is_exempt(&self.driver, &self.workers, leased, &record) {
                leased.records.push(record);
                continue;
            }

            let result = expiry::expired_result(policy, &self.driver);
            let outcome = self.settle(leased.id, record.offset, result, failure.detail).await;
            if outcome != SettleOutcome::Done {
                // If the record were only released, the next receive would lease it again at once.
                let result = AttemptResult::Postponed { at: now, after_ms: as_ms(LANE_RETRY_WAIT) };
                self.driver.delivery.settle_leased(leased.id, record.offset, result);
            }
        }
    }

    /// Removes the records that the queue does not select from a new lease, and settles them.
    pub(super) async fn remove_unselected(&mut self, leased: &mut Leased) {
        let Some(selector) = &mut self.reader.selector else { return };
        selector.begin_lease(&leased.records);

        let mut rest = VecDeque::from(std::mem::take(&mut leased.records));
        // The keys of records that stay in the queue. Later records must not overtake them.
        let mut held_keys = Vec::new();
        while let Some(record) = rest.pop_front() {
            let is_held = record.record.key.as_ref().is_some_and(|key| held_keys.contains(key));
            let evaluation = match &mut self.reader.selector {
                Some(_) if is_held => Evaluation::Skipped(Skipped::new(AttemptResult::Released)),
                Some(selector) => selector.check_leased(&self.driver, &record, &rest).await,
                None => Evaluation::Selected,
            };
            let Evaluation::Skipped(Skipped { mut result, mut detail }) = evaluation else {
                leased.records.push(record);
                continue;
            };

            let mut stays = result != AttemptResult::Dropped;
            if !stays && record.redriven_from.as_deref().is_some_and(was_selected) {
                // The redrive has closed the record's earlier dead letter, so it needs a new one.
                let at = self.driver.db.clock.now();
                let reason = FailureReason::Rejected;
                result = AttemptResult::Failed { reason, at, after_ms: None };
                NOT_SELECTED.clone_into(&mut detail);
            }
            let outcome = self.settle(leased.id, record.offset, result, detail).await;
            if let SettleOutcome::Failed(why) = outcome {
                let postponed = Skipped::postponed(self.driver.db.clock.now(), why.to_string());
                self.settle(leased.id, record.offset, postponed.result, postponed.detail).await;
                stays = true;
            }

            if stays && self.order.is_ordered() {
                held_keys.extend(record.record.key);
            }
        }
    }
}
