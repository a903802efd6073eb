//! Settles the leased records of a [`QueueLane`], when a worker reports a result or a lease
//! expires.
//!
//! A record whose last attempt has failed is settled only if its dead letter can be written in the
//! same commit. Otherwise it keeps its lease, and the worker gets an error.

use std::ops::ControlFlow::{self, Break, Continue};

use logmill_model::{FailureReason, Offset};
use logmill_state::delivery::{AttemptResult, Settlement};
use logmill_state::internal::{ParkedRecord, RecordPosition};
use logmill_wire::{Decision, Disposition, LeaseId, TracedAttempt};

use super::QueueLane;
use super::attempts::{EndedAttempt, log_failure};
use super::failures::{Disposal, PreparedLetter};
use crate::lanes::driver::LaneDriver;
use crate::limits::QUEUE_UNROUTABLE_MS;
use crate::queues::{SettleOutcome, SettledRecord, Settling};
use crate::requests::withheld::note_may_have_arrived;
use crate::rules::wait::WaitReason;

const LEASE_EXPIRED: &str = "the lease expired before the worker settled the record";
const SESSION_ENDED: &str = "the session ended before the worker settled the record";

/// The party that reports the result of an attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reporter {
    /// The holder of the lease, or the lane itself.
    Lessee,
    /// A worker whose own lease has ended. Only its ack can still settle the record.
    LateWorker,
    /// The HTTP sender, for a module's request that may have reached its receiver even if the
    /// result is a failure.
    UncertainSender,
}

impl QueueLane {
    /// Applies a worker's acks, retries, rejections, releases and lease extensions. Returns one
    /// outcome for each.
    pub(super) async fn settle_dispositions(
        &mut self,
        dispositions: Vec<(LeaseId, Disposition)>,
        Settling { position, is_in_order, resumes_expired, is_abandoning }: Settling,
    ) -> Vec<SettleOutcome> {
        let mut outcomes = Vec::with_capacity(dispositions.len());
        for (LeaseId { mut lease, offset, .. }, disposition) in dispositions {
            // At shutdown, the lane stops after this step.
            let _ = self.commit_if_changes_fill().await;
            let now = self.driver.db.clock.now();
            let delivery = &mut self.driver.delivery;
            if resumes_expired && disposition != Disposition::Ack {
                delivery.resume_lease(lease, offset, now);
            }
            let reporter = match delivery.leased_record(lease, offset) {
                Some(_) => Reporter::Lessee,
                None => Reporter::LateWorker,
            };

            let is_retry = matches!(disposition, Disposition::Retry { .. });
            let failed = |reason, after_ms| AttemptResult::Failed { reason, at: now, after_ms };
            let (result, detail) = match disposition {
                Disposition::Extend { lease_ms } => {
                    if delivery.extend(lease, offset, now.plus_ms(lease_ms)) {
                        outcomes.push(SettleOutcome::Done);
                    } else {
                        outcomes.push(SettleOutcome::LeaseLost);
                    }
                    continue;
                }
                Disposition::Ack => {
                    lease = delivery.lease_for_ack(lease, offset).unwrap_or(lease);
                    if is_in_order && delivery.follows_unsettled(lease, offset) {
                        self.settle(lease, offset, AttemptResult::Released, String::new()).await;
                        outcomes.push(SettleOutcome::LeaseLost);
                        continue;
                    }
                    (AttemptResult::Done { outputs: 0 }, String::new())
                }
                Disposition::Release => (AttemptResult::Released, String::new()),
                Disposition::Retry { reason, .. } if is_abandoning => {
                    (AttemptResult::Abandoned { at: now }, reason)
                }
                Disposition::Retry { after_ms, reason } => {
                    (failed(FailureReason::Retry, after_ms), reason)
                }
                Disposition::Reject { reason } => (failed(FailureReason::Rejected, None), reason),
            };

            let outcome = self.settle_as(lease, offset, result, detail, reporter).await;
            if is_retry && outcome == SettleOutcome::Done {
                self.order.place_retry(&mut self.driver, offset, position);
            }
            outcomes.push(outcome);
        }
        outcomes
    }

    /// Settles the attempts of the broker's HTTP sender. Returns one outcome for each.
    pub(super) async fn settle_sent(&mut self, sent: Vec<SettledRecord>) -> Vec<SettleOutcome> {
        let mut outcomes = Vec::with_capacity(sent.len());
        for SettledRecord { lease, offset, result, detail, may_have_arrived } in sent {
            let result = enforce_backoff(&self.driver, lease, offset, result);
            let reporter =
                if may_have_arrived { Reporter::UncertainSender } else { Reporter::Lessee };
            outcomes.push(self.settle_as(lease, offset, result, detail, reporter).await);
        }
        outcomes
    }

    /// Settles up to `max` records whose leases have expired, as failed attempts. The record of a
    /// session that has ended is retried without backoff. Does nothing while the lane has stopped
    /// trying to write dead letters, because their destination accepts no records. Breaks at
    /// shutdown.
    pub(super) async fn expire_leases(&mut self, max: usize) -> ControlFlow<()> {
        let now = self.driver.db.clock.now();
        if self.failures.blocked_reason().is_some()
            || self.driver.delivery.next_lease_expiry().is_none_or(|expiry| expiry > now)
        {
            return Continue(());
        }
        let was_blocked = self.failures.clear_block();
        // A lease that expires during its commit reaches no worker, and is released instead.
        self.finish_commits().await?;

        // After a block, the records that need a dead letter must not hold up the others. Only the
        // first record is settled in any case, which tests whether the destination accepts records
        // again.
        let delivery = &self.driver.delivery;
        let timed_out =
            AttemptResult::Failed { reason: FailureReason::Deadline, at: now, after_ms: None };
        let needs_dead_letter = |lease, offset| delivery.is_last_leased(lease, offset, timed_out);
        let mut expired = delivery.expired_leases(now);
        let first = expired.next();
        let others =
            expired.filter(|&(lease, offset)| !(was_blocked && needs_dead_letter(lease, offset)));
        let expired: Vec<_> = first.into_iter().chain(others).take(max).collect();

        for (lease, offset) in expired {
            let (result, detail) = match self.driver.delivery.session_of(offset) {
                Some(_) => (AttemptResult::Abandoned { at: now }, SESSION_ENDED),
                None => (timed_out, LEASE_EXPIRED),
            };
            // On error, the record keeps its lease until its dead letter can be written.
            self.settle(lease, offset, result, detail.to_owned()).await;
            self.commit_if_changes_fill().await?;
        }
        Continue(())
    }

    /// Settles a leased record with a result of its lessee, or of the lane itself. `detail`
    /// describes a failure. Fails without changing the record if it needs a dead letter that cannot
    /// be written now.
    pub(super) async fn settle(
        &mut self,
        lease: u64,
        offset: Offset,
        result: AttemptResult,
        detail: String,
    ) -> SettleOutcome {
        self.settle_as(lease, offset, result, detail, Reporter::Lessee).await
    }

    /// Settles a leased record as [`settle`](Self::settle) does, with a result of any `reporter`.
    async fn settle_as(
        &mut self,
        lease: u64,
        offset: Offset,
        mut result: AttemptResult,
        mut detail: String,
        reporter: Reporter,
    ) -> SettleOutcome {
        let Some(leased) = self.driver.delivery.leased_record(lease, offset) else {
            return SettleOutcome::LeaseLost;
        };
        let redriven_from = leased.dead_letter();
        let mut number = match reporter {
            Reporter::LateWorker => TracedAttempt::LATE_ACK,
            Reporter::Lessee | Reporter::UncertainSender => leased.next_attempt(),
        };

        // The destination is checked first, since settling cannot be undone.
        let mut prepared = None;
        let mut failure = None;
        if let Some(reason) = result.failure_reason()
            && self.driver.delivery.is_last_leased(lease, offset, result)
        {
            prepared = match self.prepare_dead_letter(lease, offset, redriven_from, reason).await {
                Continue(prepared) => prepared,
                Break(outcome) => return outcome,
            };
            match &mut prepared {
                // A later repair must know that the request may have had an effect.
                Some(PreparedLetter::Stored(stored)) if reporter == Reporter::UncertainSender => {
                    note_may_have_arrived(&mut stored.record);
                }
                Some(_) => {}
                None => {
                    result = AttemptResult::Dropped;
                    let detail = std::mem::take(&mut detail);
                    failure = Some(log_failure(&self.driver, offset, number, reason, detail));
                }
            }
        }

        let settlement = self.driver.delivery.settle_leased(lease, offset, result);
        let mut dead_letter = None;
        let decision = match result {
            AttemptResult::Released
            | AttemptResult::Postponed { .. }
            | AttemptResult::Waiting { .. } => return SettleOutcome::Done,
            AttemptResult::Done { .. } => Decision::Done,
            AttemptResult::Dropped => Decision::Dropped,
            AttemptResult::Duplicate => Decision::Duplicate,
            AttemptResult::Expired => Decision::Expired,
            AttemptResult::Failed { .. } | AttemptResult::Abandoned { .. } => {
                let reason = result.failure_reason().expect("the attempt has failed");
                let is_expired = reason == FailureReason::Expired;
                if is_expired && let Some(last) = self.attempts.last_failure(offset) {
                    detail = format!("{detail}; its last attempt failed: {last}");
                }
                let failure =
                    failure.insert(log_failure(&self.driver, offset, number, reason, detail));
                match &settlement {
                    Some(Settlement::DeadLetter(failed)) => {
                        // An expiry or an eviction is not an attempt.
                        number = failed.attempts.max(1);
                        if let Some(letter) = prepared {
                            dead_letter =
                                self.failures.write(&self.driver, offset, letter, failure, failed);
                        }
                        Decision::DeadLettered(reason)
                    }
                    // The queue drops failed records.
                    Some(Settlement::Final) if is_expired => Decision::Expired,
                    Some(Settlement::Final) => Decision::Dropped,
                    _ => Decision::Retried(reason),
                }
            }
        };

        let is_redriven = redriven_from.is_some();
        let attempt = EndedAttempt { offset, number, decision, failure, dead_letter, is_redriven };
        self.attempts.end(&self.driver, attempt);
        if dead_letter.is_some() {
            self.commit_if_dead_letters_fill().await;
        }
        SettleOutcome::Done
    }

    /// Reads a leased record whose last attempt has failed, and checks its destination.
    /// `redriven_from` is the position of its earlier dead letter, if it was redriven.
    ///
    /// Continues with the prepared dead letter, or with `None` if the destination rejects the
    /// record, which must then be dropped. Breaks with the outcome for the worker if the record no
    /// longer exists, if it returns to the queue because it cannot be routed, or if its dead letter
    /// cannot be written now.
    async fn prepare_dead_letter(
        &mut self,
        lease: u64,
        offset: Offset,
        redriven_from: Option<RecordPosition>,
        reason: FailureReason,
    ) -> ControlFlow<SettleOutcome, Option<PreparedLetter>> {
        if let Some(why) = self.failures.blocked_reason() {
            return Break(SettleOutcome::Failed(why.clone()));
        }
        let Self { driver, reader, attempts, failures, expiry, .. } = self;

        let stored = match reader.batches.stored_record(driver, offset, redriven_from).await {
            Ok(Some(stored)) => stored,
            Ok(None) => {
                driver.delivery.settle_leased(lease, offset, AttemptResult::Released);
                attempts.forget_span(offset);
                reader.skip_missing(driver, attempts, offset);
                return Break(SettleOutcome::Done);
            }
            Err(error) => {
                let why = WaitReason::from(error);
                failures.block(driver, why.clone());
                return Break(SettleOutcome::Failed(why));
            }
        };

        match failures.prepare(driver, lease, offset, stored, reason).await {
            Ok(Disposal::Write(letter)) => Continue(Some(letter)),
            Ok(Disposal::Drop) => Continue(None),
            Ok(Disposal::Keep(why)) => {
                // The record returns without spending an attempt, and is neither delivered nor
                // expired for a while.
                let now = driver.db.clock.now();
                let result = AttemptResult::Postponed { at: now, after_ms: QUEUE_UNROUTABLE_MS };
                driver.delivery.settle_leased(lease, offset, result);
                expiry.index.postpone(offset, now.plus_ms(QUEUE_UNROUTABLE_MS));
                attempts.forget_span(offset);
                failures.report_unroutable(driver, offset, why, now);
                Break(SettleOutcome::Done)
            }
            Err(why) => {
                let why = why.context("cannot write dead letters");
                failures.block(driver, why.clone());
                Break(SettleOutcome::Failed(why))
            }
        }
    }
}

/// Raises the retry delay in a failed `result` to the deployment's backoff. The receiver of an HTTP
/// request may ask for a longer delay, but not for a shorter one.
fn enforce_backoff(
    driver: &LaneDriver,
    lease: u64,
    offset: Offset,
    result: AttemptResult,
) -> AttemptResult {
    let AttemptResult::Failed { reason, at, after_ms: Some(requested_ms) } = result else {
        return result;
    };
    let leased = driver.delivery.leased_record(lease, offset);
    let attempt = leased.map_or(1, ParkedRecord::next_attempt);
    let backoff_ms = driver.spec.policy.backoff.wait_ms(attempt, offset.0);
    AttemptResult::Failed { reason, at, after_ms: Some(requested_ms.max(backoff_ms)) }
}
