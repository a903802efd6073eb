//! Applies a [`LeaseChange`] to the leases of a lane.

use std::ops::ControlFlow::{self, Continue};
use std::sync::Arc;

use logmill_model::Timestamp;
use logmill_state::delivery::AttemptResult;
use logmill_state::internal::{Lease, Lessee};

use super::QueueLane;
use crate::queues::SettleOutcome;
use crate::queues::takeover::{JointAck, LeaseAction, LeaseChange, TransferAttempt};

impl QueueLane {
    /// Returns [`LeaseLost`](SettleOutcome::LeaseLost) for each offset without an unlimited lease that meets the
    /// conditions.
    pub(super) async fn change_leases(&mut self, change: LeaseChange) -> Vec<SettleOutcome> {
        let LeaseChange { offsets, holder, min_age_ms, action } = change;
        let now = self.driver.db.clock.now();
        let mut outcomes = Vec::with_capacity(offsets.len());
        let mut new_lease = None;
        for offset in offsets {
            // At shutdown, the lane stops after this step.
            let _ = self.commit_if_changes_fill().await;
            let found = self.driver.delivery.lease_of(offset).filter(|(lease, _)| {
                let worker = lease.lessee.as_ref().map(|lessee| &lessee.worker);
                lease.is_unlimited()
                    && lease.since.ms_until(now) >= min_age_ms
                    && (holder.is_none() || holder.as_ref() == worker)
            });
            let Some((id, current)) = found.map(|(lease, attempt)| (lease.id, attempt)) else {
                outcomes.push(SettleOutcome::LeaseLost);
                continue;
            };
            let LeaseAction::Transfer { worker, since, attempt } = &action else {
                let done = AttemptResult::Done { outputs: 0 };
                outcomes.push(self.settle(id, offset, done, String::new()).await);
                continue;
            };
            if new_lease.is_none() {
                new_lease = self.unlimited_lease(worker, since.unwrap_or(now).min(now)).await;
            }
            let Some(lease) = new_lease.clone() else {
                outcomes.push(SettleOutcome::Failed("the queue is stopping".to_owned().into()));
                continue;
            };
            let attempt = match *attempt {
                TransferAttempt::Same => current,
                TransferAttempt::Next => current.saturating_add(1),
                TransferAttempt::Number(number) => number,
            };
            self.driver.delivery.transfer(offset, lease, attempt, now);
            outcomes.push(SettleOutcome::Done);
        }
        outcomes
    }

    /// Acknowledges records in a commit that has no other changes, so that its rejection affects no other worker.
    /// Breaks at shutdown.
    pub(super) async fn ack_jointly(&mut self, ack: JointAck) -> ControlFlow<()> {
        self.commit().await?;
        let mut leased = Vec::with_capacity(ack.offsets.len());
        for offset in ack.offsets {
            let lease = self.driver.delivery.lease_of(offset).map(|(lease, _)| lease);
            let id = lease.filter(|lease| lease.is_unlimited()).map(|lease| lease.id);
            if let Some(id) = id {
                self.settle(id, offset, AttemptResult::Done { outputs: 0 }, String::new()).await;
            }
            leased.push(id.is_some());
        }
        // Fails only if the request was canceled, which also rejects the commit.
        let _ = ack.leased.send(leased);
        self.commit_to(Some(ack.part)).await?;
        if self.commits.is_newest_rejected() {
            self.outcomes().await?;
        }
        Continue(())
    }

    /// A new lease, after a commit if the next one has too many. None at shutdown.
    async fn unlimited_lease(&mut self, worker: &str, since: Timestamp) -> Option<Lease> {
        let now = self.driver.db.clock.now();
        let mut id = self.driver.delivery.new_lease(now);
        if id.is_none() {
            Box::pin(self.commit()).await.continue_value()?;
            id = self.driver.delivery.new_lease(now);
        }
        let lessee = Some(Arc::new(Lessee { session: None, worker: worker.to_owned() }));
        Some(Lease { id: id?, since, until: Lessee::NO_DEADLINE, lessee })
    }
}
