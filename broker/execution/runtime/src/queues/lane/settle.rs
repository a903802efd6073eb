//! Settles leased records on a worker's verdict or on lease expiry.

use std::ops::ControlFlow::{self, Break, Continue};

use logmill_catalog::Catalog;
use logmill_model::{CommitClass, FailureReason, LogLevel, Offset, PartitionId, TopicName};
use logmill_state::delivery::{AttemptResult, FailedRecord, Settlement};
use logmill_state::internal::{
    DecisionsRecord, FailedAttempts, ParkedRecord, RecordPosition, RecordWrite,
};
use logmill_wasm::Failure;
use logmill_wire::{Decision, Disposition, LeaseId, TracedAttempt};
use tokio::time::Instant;

use super::QueueLane;
use super::records::StoredRecord;
use super::routed::Routing;
use crate::Error;
use crate::lanes::driver::LaneDriver;
use crate::limits::{LANE_RETRY_WAIT, QUEUE_RECORDS_BEFORE_RETRY_MAX, QUEUE_WRITES_BYTES};
use crate::queues::{RetryPosition, SettleOutcome, SettledRecord, Settling};
use crate::requests::withheld::note_may_have_arrived;
use crate::rules::table::RoutingTable;
use crate::rules::to_rejection;
use crate::rules::wait::WaitReason;

const LEASE_EXPIRED: &str = "the lease expired before the worker settled the record";
const SESSION_ENDED: &str = "the session ended before the worker settled the record";

/// A failed record whose destination accepts it.
enum PreparedLetter {
    /// For the dead-letter topic.
    Stored(StoredRecord),
    /// For the queue's route; `None` if it leads nowhere.
    Routed(Option<RecordWrite>),
}

/// Where the result of an attempt comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ResultOf {
    /// The holder of the lease, or the lane itself.
    Lessee,
    /// A worker whose own lease has ended. Only its ack finds a lease.
    LateWorker,
    /// The sender of a module's request that may have arrived, whatever the result says.
    UncertainRequest,
}

impl PreparedLetter {
    /// Adds what a later repair must know about the attempts.
    fn noting(mut self, source: ResultOf) -> Self {
        if let (Self::Stored(stored), ResultOf::UncertainRequest) = (&mut self, source) {
            note_may_have_arrived(&mut stored.record);
        }
        self
    }
}

impl QueueLane {
    pub(super) async fn settle_dispositions(
        &mut self,
        answers: Vec<(LeaseId, Disposition)>,
        Settling { position, is_in_order, resumes_expired }: Settling,
    ) -> Vec<SettleOutcome> {
        let mut outcomes = Vec::with_capacity(answers.len());
        let moves_back = position != RetryPosition::Front && self.leasing.max_priority == 0;
        for (LeaseId { mut lease, offset, .. }, answer) in answers {
            // At shutdown, the lane stops after this step.
            let _ = self.commit_if_changes_fill().await;
            let now = self.driver.db.clock.now();
            let failed = |reason, after_ms| AttemptResult::Failed { reason, at: now, after_ms };
            if resumes_expired && answer != Disposition::Ack {
                self.driver.delivery.resume_lease(lease, offset, now);
            }
            let is_late = self.driver.delivery.leased_record(lease, offset).is_none();
            let is_retry = matches!(answer, Disposition::Retry { .. });
            let (result, detail) = match answer {
                Disposition::Extend { lease_ms } => {
                    let is_extended =
                        self.driver.delivery.extend(lease, offset, now.plus_ms(lease_ms));
                    outcomes.push(if is_extended {
                        SettleOutcome::Done
                    } else {
                        SettleOutcome::LeaseLost
                    });
                    continue;
                }
                Disposition::Ack => {
                    lease = self.driver.delivery.lease_for_ack(lease, offset).unwrap_or(lease);
                    if is_in_order && self.driver.delivery.follows_unsettled(lease, offset) {
                        self.settle(lease, offset, AttemptResult::Released, String::new()).await;
                        outcomes.push(SettleOutcome::LeaseLost);
                        continue;
                    }
                    (AttemptResult::Done { outputs: 0 }, String::new())
                }
                Disposition::Release => (AttemptResult::Released, String::new()),
                Disposition::Retry { after_ms, reason } => {
                    (failed(FailureReason::Retry, after_ms), reason)
                }
                Disposition::Reject { reason } => (failed(FailureReason::Rejected, None), reason),
            };
            let source = if is_late { ResultOf::LateWorker } else { ResultOf::Lessee };
            let outcome = self.settle_as(lease, offset, result, detail, source).await;
            if outcome == SettleOutcome::Done && is_retry && moves_back {
                let mut end = self.driver.source.end();
                if position == RetryPosition::BehindNext {
                    let next = self.driver.delivery.cursor().next;
                    end = end.min(Offset(next.0 + QUEUE_RECORDS_BEFORE_RETRY_MAX));
                }
                self.driver.delivery.move_to_back(offset, end);
            }
            outcomes.push(outcome);
        }
        outcomes
    }

    /// Settles the attempts of the broker's own sender.
    pub(super) async fn settle_sent(&mut self, sent: Vec<SettledRecord>) -> Vec<SettleOutcome> {
        let mut outcomes = Vec::with_capacity(sent.len());
        for SettledRecord { lease, offset, result, detail, may_have_arrived } in sent {
            let result = self.enforce_backoff(lease, offset, result);
            let source =
                if may_have_arrived { ResultOf::UncertainRequest } else { ResultOf::Lessee };
            outcomes.push(self.settle_as(lease, offset, result, detail, source).await);
        }
        outcomes
    }

    /// Adds a record to the next commit. Its topic must have been checked.
    fn write(&mut self, write: &RecordWrite, offset: Offset) -> PartitionId {
        let added = self.writes.add(&self.driver.db.views.catalog(), write, offset.0);
        added.expect("the topic existed just before, or the commit is rejected")
    }

    pub(super) async fn commit_if_full(&mut self) {
        if self.commits.fan_out().fills(&self.writes, QUEUE_WRITES_BYTES) {
            // At shutdown, the lane stops after this step.
            let _ = self.commit().await;
        }
    }

    /// Checks that a topic, and all that its bindings lead to, are writable now. A rejected commit would
    /// also discard the results of other records.
    pub(super) fn check_topic(&self, name: &TopicName) -> Result<(), WaitReason> {
        self.check_topic_in(&self.commits.rules.table(), name)
    }

    /// Like [`check_topic`](Self::check_topic). All topics are looked up in the catalog of this table.
    pub(super) fn check_topic_in(
        &self,
        table: &RoutingTable,
        name: &TopicName,
    ) -> Result<(), WaitReason> {
        table.check_ready(name).map_err(|error| Error::from(to_rejection(error)))?;
        table
            .limiting_topics(name)
            .iter()
            .try_for_each(|topic| self.check_room(&table.catalog, topic))
    }

    fn check_room(&self, catalog: &Catalog, name: &TopicName) -> Result<(), WaitReason> {
        if !self.driver.db.space_level().admits(CommitClass::Produce) {
            return Err("disk full".to_owned().into());
        }
        let Some(topic) = catalog.topic(name) else {
            let text = format!("topic {name} does not exist; create it to continue");
            return Err(WaitReason::for_topic(name, text));
        };
        let is_full = |id: PartitionId| {
            let max = catalog.full_at_bytes(id.topic);
            max.is_some_and(|max| self.driver.db.log.partition_bytes(id) >= max)
        };
        let log = &*self.driver.db.log;
        if let Some((_, shard)) =
            topic.queues().find(|(id, _)| logmill_state::commit::is_backlogged(log, *id))
        {
            return Err(Error::from(logmill_state::Rejection::Backlog(shard)).into());
        }
        if topic.local_partitions().any(is_full) {
            let text = format!(
                "topic {name} is full, and rejects records; raise its limit with `logmill topic alter {name}`"
            );
            return Err(WaitReason::for_topic(name, text));
        }
        if catalog.bounded_queues(topic.id).next().is_some() {
            for partition in topic.local_partitions() {
                let room = self.driver.db.sequencer.room(partition).map_err(Error::from)?;
                room.map_err(|full| self.driver.db.views.to_error(full))?;
            }
        }
        Ok(())
    }

    /// A receiver may request a longer delay than the backoff, but not a shorter one.
    fn enforce_backoff(&self, lease: u64, offset: Offset, result: AttemptResult) -> AttemptResult {
        let AttemptResult::Failed { reason, at, after_ms: Some(ms) } = result else {
            return result;
        };
        let attempt =
            self.driver.delivery.leased_record(lease, offset).map_or(1, ParkedRecord::next_attempt);
        let backoff_ms = self.driver.spec.policy.backoff.wait_ms(attempt, offset.0);
        AttemptResult::Failed { reason, at, after_ms: Some(ms.max(backoff_ms)) }
    }

    /// Settles up to `max` expired leases as failed attempts, without backoff if their session has ended. Breaks at
    /// shutdown.
    pub(super) async fn expire(&mut self, max: usize) -> ControlFlow<()> {
        let now = self.driver.db.clock.now();
        let is_held = self.undeliverable.as_ref().is_some_and(|(at, _)| *at > Instant::now());
        if is_held || self.driver.delivery.next_lease_expiry().is_none_or(|end| end > now) {
            return Continue(());
        }
        let was_held = self.undeliverable.take().is_some();
        // A lease that expires during its commit reaches no worker, and is released instead.
        self.outcomes().await?;
        let delivery = &self.driver.delivery;
        let failed = |reason, after_ms| AttemptResult::Failed { reason, at: now, after_ms };
        let mut expired = delivery.expired_leases(now);
        // Those that wait for their dead letters must not hold up the others. One tries whether they still have to.
        let first = expired.next();
        let others = expired.filter(|(lease, offset)| {
            !(was_held
                && delivery.is_last_leased(*lease, *offset, failed(FailureReason::Retry, None)))
        });
        let expired: Vec<_> = first.into_iter().chain(others).take(max).collect();
        for (lease, offset) in expired {
            let (reason, after_ms, detail) = match self.driver.delivery.session_of(offset) {
                Some(_) => (FailureReason::Retry, Some(0), SESSION_ENDED),
                None => (FailureReason::Deadline, None, LEASE_EXPIRED),
            };
            let result = failed(reason, after_ms);
            // On error, the record keeps its lease until its dead letter can be written.
            self.settle(lease, offset, result, detail.to_owned()).await;
            self.commit_if_changes_fill().await?;
        }
        Continue(())
    }

    /// Settles a leased record. Fails without changing anything if its dead letter cannot be written.
    pub(super) async fn settle(
        &mut self,
        lease: u64,
        offset: Offset,
        result: AttemptResult,
        detail: String,
    ) -> SettleOutcome {
        self.settle_as(lease, offset, result, detail, ResultOf::Lessee).await
    }

    /// Like [`settle`](Self::settle), for a result from any source.
    async fn settle_as(
        &mut self,
        lease: u64,
        offset: Offset,
        mut result: AttemptResult,
        detail: String,
        source: ResultOf,
    ) -> SettleOutcome {
        let Some(leased) = self.driver.delivery.leased_record(lease, offset) else {
            return SettleOutcome::LeaseLost;
        };
        let place = leased.dead_letter();
        let mut attempt = if source == ResultOf::LateWorker {
            TracedAttempt::LATE_ACK
        } else {
            leased.next_attempt()
        };
        let mut prepared = None;
        let mut failure = None;
        if let AttemptResult::Failed { reason, .. } = result
            && self.driver.delivery.is_last_leased(lease, offset, result)
        {
            match self.prepare_dead_letter(lease, offset, place, reason).await {
                Continue(Some(letter)) => prepared = Some(letter.noting(source)),
                Continue(None) => {
                    result = AttemptResult::Dropped;
                    self.last_failures.take(offset);
                    failure = Some(self.report_failure(offset, attempt, reason, detail.clone()));
                }
                Break(outcome) => return outcome,
            }
        }
        let settlement = self.driver.delivery.settle_leased(lease, offset, result);
        let mut dead_letter = None;
        let decision = match result {
            AttemptResult::Released
            | AttemptResult::Postponed { .. }
            | AttemptResult::Waiting { .. } => {
                return SettleOutcome::Done;
            }
            AttemptResult::Done { .. } => Decision::Done,
            AttemptResult::Dropped => Decision::Dropped,
            AttemptResult::Duplicate => Decision::Duplicate,
            AttemptResult::Expired => Decision::Expired,
            AttemptResult::Failed { reason, .. } => {
                let detail = match self.last_failures.take(offset) {
                    Some(last) if reason == FailureReason::Expired => {
                        format!("{detail}; its last attempt failed: {last}")
                    }
                    _ => detail,
                };
                let failure = failure.insert(self.report_failure(offset, attempt, reason, detail));
                if let Some(Settlement::DeadLetter(failed)) = &settlement {
                    // An expiry or an overflow is not an attempt.
                    attempt = failed.attempts.max(1);
                    dead_letter = prepared
                        .and_then(|letter| self.dead_letter(offset, letter, failure, failed));
                    Decision::DeadLettered(reason)
                } else if settlement == Some(Settlement::Final) {
                    // The queue drops failed records.
                    if reason == FailureReason::Expired {
                        Decision::Expired
                    } else {
                        Decision::Dropped
                    }
                } else {
                    self.last_failures.insert(offset, &failure.to_string());
                    Decision::Retried(reason)
                }
            }
        };
        if failure.is_none() {
            self.last_failures.take(offset);
        }
        // A module's decisions are about its source records, not about its HTTP requests.
        let LaneDriver { id, spec, db, .. } = &self.driver;
        if !id.source.topic.is_internal() {
            let new = || DecisionsRecord::new(id.source, spec.version, db.clock.now());
            let decisions = self.decisions.get_or_insert_with(new);
            decisions.push(offset, attempt, decision, dead_letter.as_slice(), None);
            decisions.redriven.extend(place.map(|_| offset));
        }
        if let Some(span) = self.spans.remove(&offset) {
            span.end(spec, failure.as_ref());
        }
        if dead_letter.is_some() {
            self.commit_if_full().await;
        }
        SettleOutcome::Done
    }

    /// Adds a failed attempt to the deployment's log and to its recent failures.
    fn report_failure(
        &self,
        offset: Offset,
        attempt: u32,
        reason: FailureReason,
        detail: String,
    ) -> Failure {
        let LaneDriver { id, spec, db, .. } = &self.driver;
        let failure = Failure { reason, detail, instance_lost: false };
        let text = format!("attempt at offset {offset} of {} failed: {failure}", spec.topic);
        spec.log.write(db.clock.now(), LogLevel::Warn, None, &text);
        let position = RecordPosition { partition: id.source, offset };
        spec.log.failures.add(db.clock.now(), position, attempt, &failure);
        failure
    }

    /// Reads a record whose last attempt has failed, and checks its destination. Breaks with the outcome
    /// if the record no longer exists, if it stays in the queue, or if its dead letter cannot be written now.
    /// Continues with `None` if its destination does not accept it, and it is dropped.
    async fn prepare_dead_letter(
        &mut self,
        lease: u64,
        offset: Offset,
        place: Option<RecordPosition>,
        reason: FailureReason,
    ) -> ControlFlow<SettleOutcome, Option<PreparedLetter>> {
        if let Some((at, why)) = &self.undeliverable
            && *at > Instant::now()
        {
            return Break(SettleOutcome::Failed(why.clone()));
        }
        let stored = match self.stored_record(offset, place).await {
            Ok(stored) => stored,
            Err(error) => return Break(self.defer_dead_letters(error.into())),
        };
        let Some(stored) = stored else {
            self.driver.delivery.settle_leased(lease, offset, AttemptResult::Released);
            self.spans.remove(&offset);
            self.skip_missing(offset);
            return Break(SettleOutcome::Done);
        };
        let prepared = match self.leasing.route.clone() {
            Some(route) => {
                let leased = self.driver.delivery.leased_record(lease, offset);
                let attempts = leased.map_or(1, ParkedRecord::next_attempt)
                    - u32::from(reason.is_undelivered());
                match Box::pin(self.route_failed(&route, &stored, reason.into(), attempts)).await {
                    Ok(Routing::Write(write)) => Ok(PreparedLetter::Routed(Some(write))),
                    Ok(Routing::Drop) => Ok(PreparedLetter::Routed(None)),
                    Ok(Routing::Keep(why)) => {
                        self.keep_unroutable(lease, offset, why);
                        return Break(SettleOutcome::Done);
                    }
                    Err(why) => Err(why),
                }
            }
            None => match self.check_redrive_queue(offset, &stored.record) {
                Ok(true) => self.check_dead_letter_topic().map(|()| PreparedLetter::Stored(stored)),
                Ok(false) => return Continue(None),
                Err(error) => Err(error.into()),
            },
        };
        match prepared {
            Ok(letter) => Continue(Some(letter)),
            Err(why) => Break(self.defer_dead_letters(why.context("cannot write dead letters"))),
        }
    }

    /// Whether to try writing a dead letter now. Reports why not, and when that reason has ended.
    pub(super) fn may_dead_letter(&mut self) -> bool {
        if self.driver.spec.policy.drops_failed() {
            return true;
        }
        if self.undeliverable.as_ref().is_some_and(|(at, _)| *at > Instant::now()) {
            return false;
        }
        if let Err(why) = self.check_dead_letter_topic() {
            self.defer_dead_letters(why.context("cannot write dead letters"));
            return false;
        }
        if self.undeliverable.take().is_some() {
            self.driver.status.report(None);
        }
        true
    }

    /// Fails a final attempt, and any others for a while, because no dead letter can be written.
    fn defer_dead_letters(&mut self, why: WaitReason) -> SettleOutcome {
        self.driver.status.report(Some(why.clone()));
        self.undeliverable = Some((Instant::now() + LANE_RETRY_WAIT, why.clone()));
        SettleOutcome::Failed(why)
    }

    /// Adds a dead letter to the next commit. Returns its partition, unless it has no destination.
    fn dead_letter(
        &mut self,
        offset: Offset,
        letter: PreparedLetter,
        failure: &Failure,
        failed: &FailedAttempts,
    ) -> Option<PartitionId> {
        let stored = match letter {
            PreparedLetter::Stored(stored) => stored,
            PreparedLetter::Routed(write) => return self.write_routed(write.as_ref(), offset),
        };
        let StoredRecord { ref record, append_ts, hops, is_redriven } = stored;
        let record = FailedRecord { offset, append_ts, hops, record, is_redriven };
        let origin = self.driver.spec.dead_letter_origin(self.driver.delivery.cursor().reset_ts);
        let write = origin.dead_letter(record, failure, failed);
        Some(self.write(&write, offset))
    }
}
