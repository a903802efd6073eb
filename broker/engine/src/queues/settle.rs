//! Settles leased records on a worker's verdict or on lease expiry.

use std::time::Duration;

use logmill_model::{
    CommitClass, FailureReason, LogLevel, ModuleDigest, Offset, PartitionId, TopicName,
};
use logmill_state::delivery::{
    AttemptResult, DeadLetterOrigin, FailedRecord, RecordWrite, Settlement,
};
use logmill_state::internal::DecisionsRecord;
use logmill_state::seed::mix;
use logmill_wasm::Failure;
use logmill_wire::{Decision, Disposition, LeaseId, SettleOutcome};
use tokio::time::Instant;

use super::SettledRecord;
use super::lane::QueueLane;
use super::records::StoredRecord;
use crate::limits::{LANE_RETRY_WAIT, QUEUE_STEP_MAX, QUEUE_WRITES_BYTES};
use crate::spans::{Span, Work};

const LEASE_EXPIRED: &str = "the lease expired before the worker settled the record";

impl QueueLane {
    pub(super) async fn answer(
        &mut self,
        answers: Vec<(LeaseId, Disposition)>,
    ) -> Vec<SettleOutcome> {
        let mut outcomes = Vec::with_capacity(answers.len());
        for (LeaseId { lease, offset, .. }, answer) in answers {
            let now = self.db.clock.now();
            let failed = |reason, after_ms| AttemptResult::Failed { reason, at: now, after_ms };
            let (result, detail) = match answer {
                Disposition::Extend { lease_ms } => {
                    let is_extended = self.delivery.extend(lease, offset, now.plus_ms(lease_ms));
                    outcomes.push(outcome_of(Ok(is_extended)));
                    continue;
                }
                Disposition::Ack => (AttemptResult::Done { outputs: 0 }, String::new()),
                Disposition::Release => (AttemptResult::Released, String::new()),
                Disposition::Retry { after_ms, reason } => {
                    (failed(FailureReason::Retry, after_ms), reason)
                }
                Disposition::Reject { reason } => (failed(FailureReason::Rejected, None), reason),
            };
            outcomes.push(outcome_of(self.settle(lease, offset, result, detail).await));
        }
        outcomes
    }

    /// Settles the attempts of the broker's own sender.
    pub(super) async fn settle_sent(&mut self, sent: Vec<SettledRecord>) -> Vec<SettleOutcome> {
        let mut outcomes = Vec::with_capacity(sent.len());
        for SettledRecord { lease, offset, result, detail, reply } in sent {
            let result = self.enforce_backoff(lease, offset, result);
            let settled = match self.check_reply(reply.as_ref()) {
                Ok(()) => self.settle(lease, offset, result, detail).await,
                Err(why) => Err(why),
            };
            if let (Ok(true), Some(reply)) = (&settled, &reply) {
                let added = self.writes.add(&self.db.views.catalog(), reply, offset.0);
                added.expect("the topic existed just before, or the commit is rejected");
                if self.writes.bytes() > QUEUE_WRITES_BYTES {
                    // At shutdown, the lane stops after this step.
                    let _ = self.commit().await;
                }
            }
            outcomes.push(outcome_of(settled));
        }
        outcomes
    }

    /// Checks that the response to an HTTP request can be written now.
    fn check_reply(&self, reply: Option<&RecordWrite>) -> Result<(), String> {
        let Some(RecordWrite { topic, .. }) = reply else { return Ok(()) };
        self.check_topic(topic).map_err(|why| {
            let why = format!("cannot write responses: {why}");
            self.report(Some(why.clone()));
            why
        })
    }

    /// Checks that a topic is writable now. A rejected commit would also discard the results of
    /// other records.
    fn check_topic(&self, name: &TopicName) -> Result<(), String> {
        if !self.db.space_level().admits(CommitClass::Produce) {
            return Err("disk full".to_owned());
        }
        let catalog = self.db.views.catalog();
        let Some(topic) = catalog.topic(name) else {
            return Err(format!("topic {name} does not exist; create it to continue"));
        };
        let is_full = |id: PartitionId| {
            let max = catalog.full_at_bytes(id.topic);
            max.is_some_and(|max| self.db.log.partition_bytes(id) >= max)
        };
        if topic.partition_ids().any(is_full) {
            let what = format!("topic {name} is full, and rejects records");
            return Err(format!("{what}; raise its limit with `logmill topic alter {name}`"));
        }
        Ok(())
    }

    /// A receiver may request a longer delay than the backoff, but not a shorter one.
    fn enforce_backoff(&self, lease: u64, offset: Offset, result: AttemptResult) -> AttemptResult {
        let AttemptResult::Failed { reason, at, after_ms: Some(ms) } = result else {
            return result;
        };
        let leased = self.delivery.leased_record(lease, offset);
        let failed =
            leased.and_then(|parked| parked.failed.as_deref()).map_or(0, |failed| failed.attempts);
        let backoff_ms = self.policy.backoff.wait_ms(failed.saturating_add(1), offset.0);
        AttemptResult::Failed { reason, at, after_ms: Some(ms.max(backoff_ms)) }
    }

    /// Settles each expired lease as a failed attempt.
    pub(super) async fn expire(&mut self) {
        let now = self.db.clock.now();
        let is_held = self.undeliverable.as_ref().is_some_and(|(at, _)| *at > Instant::now());
        if is_held || self.delivery.next_lease_expiry().is_none_or(|end| end > now) {
            return;
        }
        self.undeliverable = None;
        for (count, (lease, offset)) in
            self.delivery.expired_leases(now, usize::MAX).into_iter().enumerate()
        {
            let reason = FailureReason::Deadline;
            let after_ms = None;
            let result = AttemptResult::Failed { reason, at: now, after_ms };
            // On error, the record keeps its lease until its dead letter can be written.
            let _ = self.settle(lease, offset, result, LEASE_EXPIRED.to_owned()).await;
            if count % QUEUE_STEP_MAX == QUEUE_STEP_MAX - 1 && self.commit().await.is_break() {
                return;
            }
        }
    }

    /// Settles a leased record. Returns `false` if the lease is lost. Fails without changing
    /// anything if its dead letter cannot be written.
    pub(super) async fn settle(
        &mut self,
        lease: u64,
        offset: Offset,
        result: AttemptResult,
        detail: String,
    ) -> Result<bool, String> {
        let Some(leased) = self.delivery.leased_record(lease, offset) else { return Ok(false) };
        let place = leased.place.as_deref().copied();
        let attempt =
            leased.failed.as_deref().map_or(0, |failed| failed.attempts).saturating_add(1);
        let stored = match self.delivery.is_last_leased(lease, offset, result) {
            true => {
                self.check_dead_letters()?;
                let stored = self.stored_record(offset, place).await;
                if let Err(why) = &stored {
                    self.report(Some(why.clone()));
                    self.undeliverable = Some((Instant::now() + LANE_RETRY_WAIT, why.clone()));
                }
                Some(stored?)
            }
            false => None,
        };
        let settlement = self.delivery.settle_leased(lease, offset, result);
        let mut dead_letter = None;
        let mut failure = None;
        let decision = match result {
            AttemptResult::Released | AttemptResult::Postponed { .. } => return Ok(true),
            AttemptResult::Done { .. } => Decision::Done,
            AttemptResult::Dropped => Decision::Dropped,
            AttemptResult::Duplicate => Decision::Duplicate,
            AttemptResult::Expired => Decision::Expired,
            AttemptResult::Failed { reason, .. } => {
                let text = format!(
                    "attempt at offset {offset} of {} failed: {reason}: {detail}",
                    self.topic
                );
                self.context.log.write(self.db.clock.now(), LogLevel::Warn, None, &text);
                let failure = failure.insert(Failure { reason, detail, instance_lost: false });
                if let Some(Settlement::DeadLetter(failed)) = &settlement {
                    dead_letter = stored
                        .flatten()
                        .map(|stored| self.dead_letter(offset, &stored, failure, failed));
                    if dead_letter.is_none() {
                        tracing::error!(queue = %self.context.deployment, topic = %self.topic, %offset, "cannot write a dead letter: the record was already removed");
                    }
                    Decision::DeadLettered(reason)
                } else {
                    Decision::Retried(reason)
                }
            }
        };
        // A module's decisions are about its source records, not about its HTTP requests.
        if !self.id.source.topic.is_internal() {
            let decisions = self.decisions.get_or_insert_with(|| {
                DecisionsRecord::new(self.id.source, self.context.version, self.db.clock.now())
            });
            decisions.push(offset, attempt, decision, dead_letter.as_slice(), None);
            decisions.redriven.extend(place.map(|_| offset));
        }
        self.end_span(offset, attempt, failure);
        if dead_letter.is_some() && self.writes.bytes() > QUEUE_WRITES_BYTES {
            // At shutdown, the lane stops after this step.
            let _ = self.commit().await;
        }
        Ok(true)
    }

    /// Reports the time from a lease to its outcome, if the record belongs to a trace.
    fn end_span(&mut self, offset: Offset, attempt: u32, failure: Option<Failure>) {
        let Some(tracer) = &self.context.tracer else { return };
        let Some((parent, started)) = self.spans.remove(&offset) else { return };
        let version = self.context.version;
        tracer.report(Span {
            trace: parent.trace,
            parent: parent.span,
            id: mix(self.policy.seed ^ u64::from(version), offset.0, attempt).max(1),
            work: Work::Attempt { deployment: self.context.deployment.clone(), version, attempt },
            topic: self.topic.clone(),
            partition: self.id.source.index,
            offset: Some(offset),
            failure: failure.map(|failure| format!("{}: {}", failure.reason, failure.detail)),
            started,
            duration: Duration::from_millis(started.ms_until(self.db.clock.now())),
        });
    }

    /// Checks that dead letters can be written now.
    fn check_dead_letters(&mut self) -> Result<(), String> {
        if let Some((at, why)) = &self.undeliverable
            && *at > Instant::now()
        {
            return Err(why.clone());
        }
        let Err(why) = self.check_topic(&self.context.dlq) else { return Ok(()) };
        let why = format!("cannot write dead letters: {why}");
        self.report(Some(why.clone()));
        self.undeliverable = Some((Instant::now() + LANE_RETRY_WAIT, why.clone()));
        Err(why)
    }

    fn dead_letter(
        &mut self,
        offset: Offset,
        stored: &StoredRecord,
        failure: &Failure,
        failed: &logmill_state::internal::FailedAttempts,
    ) -> PartitionId {
        let context = &self.context;
        let origin = DeadLetterOrigin {
            deployment: &context.deployment,
            version: context.version,
            digest: ModuleDigest::NONE,
            topic: &self.topic,
            partition: self.id.source.index,
            dlq: &context.dlq,
        };
        let StoredRecord { record, append_ts, hops } = stored;
        let failed_record = FailedRecord { offset, append_ts: *append_ts, hops: *hops, record };
        let write = origin.dead_letter(failed_record, failure, failed);
        let catalog = self.db.views.catalog();
        let added = self.writes.add(&catalog, &write, offset.0);
        added.expect("the topic existed just before, or the commit is rejected")
    }
}

fn outcome_of(settled: Result<bool, String>) -> SettleOutcome {
    match settled {
        Ok(true) => SettleOutcome::Done,
        Ok(false) => SettleOutcome::LeaseLost,
        Err(why) => SettleOutcome::Failed(why),
    }
}
