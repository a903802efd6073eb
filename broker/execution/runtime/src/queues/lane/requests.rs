//! Serves the [requests](QueueRequest) that workers send to a [`QueueLane`].
//!
//! A *step* serves requests until they fill one commit. Its *work* is the number of those requests
//! plus the number of their records, and is limited by [`QUEUE_STEP_MAX`]. An *unlimited* lease has
//! no deadline and no session, so workers address it by its record's offset.

use std::ops::ControlFlow::{self, Continue};
use std::sync::Arc;

use logmill_model::{Offset, Record, Timestamp};
use logmill_state::delivery::AttemptResult;
use logmill_state::internal::{Lease, Lessee};
use logmill_state::limits::OPEN_CHANGES_MAX;
use tokio::sync::oneshot;

use super::QueueLane;
use crate::limits::QUEUE_STEP_MAX;
use crate::queues::takeover::{JointAck, LeaseAction, LeaseChange, TransferAttempt};
use crate::queues::{Leased, LesseeKind, QueueRequest, Receive, SettleOutcome, SettledRecord};

impl QueueLane {
    /// Serves `first`, and as many further waiting requests as fit in one commit. Returns the work
    /// done.
    pub(super) async fn serve_requests(&mut self, first: QueueRequest) -> usize {
        let mut next = Some(first);
        let mut work = 0;
        while let Some(request) = next {
            match request {
                QueueRequest::Receive(wanted) => work = self.serve_receive(wanted, work).await,
                QueueRequest::Wait { session, wanted, until } => {
                    work += 1;
                    self.workers.wait(session, wanted, until);
                }
                QueueRequest::Release(unsent) => {
                    work += 1 + unsent.records.len();
                    self.release(unsent);
                }
                QueueRequest::Watch => {
                    work += 1;
                    if self.workers.excludes_polls(&self.driver.delivery) {
                        self.workers.note_standby_poll();
                    } else {
                        self.workers.note_waiting_poll();
                    }
                }
                QueueRequest::Overflowed(records) => {
                    work += 1 + records.len();
                    Box::pin(self.route_overflowed(records)).await;
                }
                QueueRequest::SkipWaiting(before, reply) => {
                    // The parked records may fill the commit.
                    work = QUEUE_STEP_MAX;
                    // At shutdown, the lane stops after this step.
                    let _ = Box::pin(self.skip_waiting(before, reply)).await;
                }
                QueueRequest::Settle(sent, reply) => {
                    work += 1 + sent.len();
                    self.serve_sender(sent, reply).await;
                }
                QueueRequest::Change(change, reply) => {
                    work += 1 + change.offsets.len();
                    let outcomes = Box::pin(self.change_leases(change)).await;
                    self.replies.settled.push((reply, outcomes));
                }
                QueueRequest::JointAck(ack) => {
                    // A joint ack is a commit of its own.
                    work = QUEUE_STEP_MAX;
                    // At shutdown, the lane stops after this step.
                    let _ = Box::pin(self.ack_jointly(ack)).await;
                }
                QueueRequest::Disposition(dispositions, settling, reply) => {
                    work += 1 + dispositions.len();
                    let outcomes = self.settle_dispositions(dispositions, settling).await;
                    self.replies.settled.push((reply, outcomes));
                }
            }

            let has_room = work < QUEUE_STEP_MAX && !self.driver.delivery.is_commit_full();
            next = if has_room { self.requests.try_recv().ok() } else { None };
        }
        work
    }

    /// Leases the records that are available now to a worker. Takes the `work` of the step so far,
    /// and returns it including this request.
    async fn serve_receive(&mut self, mut wanted: Receive, mut work: usize) -> usize {
        if wanted.reply.is_closed() {
            return work;
        }
        if wanted.session().is_none() && self.workers.excludes_polls(&self.driver.delivery) {
            self.workers.note_standby_poll();
            self.replies.leased.push((wanted.reply, Leased::default()));
            return work + 1;
        }
        if self.workers.would_overtake_consumer(&wanted) {
            self.serve_sessions(QUEUE_STEP_MAX.saturating_sub(work)).await;
            // The records of the sessions may fill the commit.
            work = QUEUE_STEP_MAX;
        }

        let mut leased = Leased::default();
        if !self.workers.would_overtake_consumer(&wanted)
            && let Some(allowance) = self.allowance(wanted.records_max)
        {
            wanted.records_max = allowance.records;
            leased = self.receive(&wanted).await;
            self.remove_expired(&mut leased).await;
            self.remove_unselected(&mut leased).await;
            allowance.spend(leased.records.len());
        }
        if leased.records.is_empty() {
            self.workers.note_waiting_poll();
        }
        work += 1 + leased.records.len();

        match self.leasing.lessee {
            LesseeKind::Clients => self.replies.leased.push((wanted.reply, leased)),
            LesseeKind::Sender => {
                if let Err(unsent) = wanted.reply.send(leased) {
                    self.release(unsent);
                }
            }
        }
        work
    }

    /// Settles the results of the broker's HTTP sender, and replies once they are durable.
    async fn serve_sender(
        &mut self,
        sent: Vec<SettledRecord>,
        reply: oneshot::Sender<Vec<SettleOutcome>>,
    ) {
        let are_all_postponed =
            sent.iter().all(|record| matches!(record.result, AttemptResult::Postponed { .. }));
        let outcomes = self.settle_sent(sent).await;
        if are_all_postponed {
            // Nothing was sent, so this need not be durable. Records that wait for a slow host
            // would otherwise cause many commits.
            let _ = reply.send(outcomes);
        } else {
            self.replies.settled.push((reply, outcomes));
        }
    }

    /// Passes on records that the sequencer rejected because the queue was full. They take the
    /// queue's route for failed records, if it has one.
    async fn route_overflowed(&mut self, records: Vec<Record>) {
        let offset = self.driver.delivery.cursor().next;
        for record in records {
            if self.failures.route_overflowed(&self.driver, record, offset).await {
                self.commit_if_dead_letters_fill().await;
            }
        }
    }

    /// Skips the records that are not leased, up to offset `before` or else all, in as many commits
    /// as that takes. Replies with their number. Breaks at shutdown.
    async fn skip_waiting(
        &mut self,
        before: Option<Offset>,
        reply: oneshot::Sender<u64>,
    ) -> ControlFlow<()> {
        self.expire_leases(usize::MAX).await?;
        let end = self.driver.source.end();
        let end = before.map_or(end, |before| before.min(end));

        let mut skipped = 0;
        loop {
            skipped += self.driver.delivery.skip_waiting(end, OPEN_CHANGES_MAX);
            if !self.driver.delivery.is_commit_full() {
                break;
            }
            self.commit().await?;
        }

        self.order.forget_delay();
        self.must_commit = true;
        self.replies.skipped.push((reply, skipped));
        Continue(())
    }

    /// Acknowledges or transfers unlimited leases. Returns one outcome for each offset, which is
    /// [`LeaseLost`](SettleOutcome::LeaseLost) if the record has no unlimited lease that meets the
    /// change's conditions.
    async fn change_leases(&mut self, change: LeaseChange) -> Vec<SettleOutcome> {
        let LeaseChange { offsets, holder, min_age_ms, action } = change;
        let now = self.driver.db.clock.now();
        let meets_conditions = |lease: &Lease| {
            let worker = lease.lessee.as_ref().map(|lessee| &lessee.worker);
            lease.is_unlimited()
                && lease.since.ms_until(now) >= min_age_ms
                && (holder.is_none() || holder.as_ref() == worker)
        };

        let mut outcomes = Vec::with_capacity(offsets.len());
        let mut new_lease = None;
        for offset in offsets {
            // At shutdown, the lane stops after this step.
            let _ = self.commit_if_changes_fill().await;
            let (id, current_attempt) = match self.driver.delivery.lease_of(offset) {
                Some((lease, attempt)) if meets_conditions(lease) => (lease.id, attempt),
                _ => {
                    outcomes.push(SettleOutcome::LeaseLost);
                    continue;
                }
            };
            let LeaseAction::Transfer { worker, since, attempt } = &action else {
                let done = AttemptResult::Done { outputs: 0 };
                outcomes.push(self.settle(id, offset, done, String::new()).await);
                continue;
            };

            if new_lease.is_none() {
                new_lease = self.new_unlimited_lease(worker, since.unwrap_or(now).min(now)).await;
            }
            let Some(lease) = new_lease.clone() else {
                outcomes.push(SettleOutcome::Failed("the queue is stopping".to_owned().into()));
                continue;
            };
            let attempt = match *attempt {
                TransferAttempt::Same => current_attempt,
                TransferAttempt::Next => current_attempt.saturating_add(1),
                TransferAttempt::Number(number) => number,
            };
            self.driver.delivery.transfer(offset, lease, attempt, now);
            outcomes.push(SettleOutcome::Done);
        }
        outcomes
    }

    /// Creates an unlimited lease for `worker`. Commits first if the next commit has no room for
    /// another lease. Returns `None` at shutdown.
    async fn new_unlimited_lease(&mut self, worker: &str, since: Timestamp) -> Option<Lease> {
        let now = self.driver.db.clock.now();
        let mut id = self.driver.delivery.new_lease(now);
        if id.is_none() {
            Box::pin(self.commit()).await.continue_value()?;
            id = self.driver.delivery.new_lease(now);
        }
        let lessee = Some(Arc::new(Lessee { session: None, worker: worker.to_owned() }));
        Some(Lease { id: id?, since, until: Lessee::NO_DEADLINE, lessee })
    }

    /// Acknowledges unlimited leases as a part of a commit that several writers share. The part has
    /// no other changes, so that its rejection affects no other worker. Breaks at shutdown.
    async fn ack_jointly(&mut self, ack: JointAck) -> ControlFlow<()> {
        self.commit().await?;

        let mut were_leased = Vec::with_capacity(ack.offsets.len());
        for offset in ack.offsets {
            let id = match self.driver.delivery.lease_of(offset) {
                Some((lease, _)) if lease.is_unlimited() => Some(lease.id),
                _ => None,
            };
            if let Some(id) = id {
                self.settle(id, offset, AttemptResult::Done { outputs: 0 }, String::new()).await;
            }
            were_leased.push(id.is_some());
        }
        // Fails only if the request was canceled, which also rejects the commit.
        let _ = ack.leased.send(were_leased);

        self.commit_to(Some(ack.part)).await?;
        if self.commits.is_newest_rejected() {
            self.finish_commits().await?;
        }
        Continue(())
    }
}
