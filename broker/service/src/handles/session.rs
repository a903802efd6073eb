//! Sessions on queues, for protocols whose leases last as long as a connection.
//!
//! A *lease* is a consumer's hold on a record of a queue, which ends when the consumer *settles*
//! it, for example with an ack. A session's *credit* is the most records that it may hold
//! unsettled. A *key run* is a lease of several consecutive records with the same key.

use logmill_engine::{
    Credit, OwnerConnection, Polled, RetryPosition, Session, SessionRole, WaitReason,
};
use logmill_model::DeploymentName;
use logmill_wire::{Disposition, Fault, LeaseId, SettleOutcome};

use super::queue::Queue;
use crate::Result;
use crate::context::Context;
use crate::handlers::queues::{default_worker, record_sent, wait_for_response_memory};

/// One consumer of a queue, whose leases have no timeout. Dropping the session closes it: each
/// unsettled record then counts a failed attempt, and is redelivered at once. Drop it when the
/// client's connection ends.
pub struct QueueSession {
    cx: Context,
    queue: Queue,
    session: Session,
}

impl Queue {
    /// Opens a session on the queue. While a session with the exclusive role is open, no other
    /// worker receives records. If the queue is exclusive to a connection, `connection` must be
    /// that one.
    ///
    /// # Errors
    /// Forbidden without the right to consume; unknown deployment; bad request if the queue is
    /// spread over shards or this handle leases key runs; queue locked; consumer conflict.
    pub async fn open_session(
        &self,
        role: SessionRole,
        connection: Option<&OwnerConnection>,
    ) -> Result<QueueSession> {
        let cx = self.consumer()?;
        if self.key_runs {
            return Err(Fault::bad_request("a session cannot lease key runs".to_owned()));
        }

        let worker = self.worker.clone().unwrap_or_else(|| default_worker(&cx.caller));
        let opened = cx.engine().queues().open_session(&self.name, worker, role, connection).await;
        let session = cx.confirmed(opened).await?;
        Ok(QueueSession { cx, queue: self.clone(), session })
    }
}

impl QueueSession {
    /// Leases as many records as `credit` allows beyond the unsettled ones. Waits up to `wait_ms`,
    /// at most 30 s, for free credit and for a record. The future may be canceled, for example to
    /// change the credit.
    ///
    /// # Errors
    /// Unknown deployment once the queue is deleted; forbidden; unauthenticated or shutting down,
    /// also during the wait.
    pub async fn receive(&self, credit: Credit, wait_ms: u64) -> Result<Polled> {
        let cx = self.queue.consumer()?;
        wait_for_response_memory(&cx.caller).await;
        cx.identity().meter().ready_to_read().await;

        let receive = Box::pin(self.session.receive(cx.principal(), credit, wait_ms));
        match cx.interruptible(receive).await? {
            // Committing the leases has confirmed that this broker owns the shard. Waiting for
            // another confirmation would strand the records if the future were canceled meanwhile.
            Ok(polled) if !polled.records.is_empty() => {
                record_sent(&cx.caller, &polled);
                Ok(polled)
            }
            other => cx.confirmed(other).await,
        }
    }

    /// Settles up to 1,000 leases, which frees their credit, and returns the outcome of each.
    ///
    /// # Errors
    /// Forbidden, unknown deployment; bad request for [`Disposition::Extend`].
    pub async fn settle(&self, answers: Vec<(LeaseId, Disposition)>) -> Result<Vec<SettleOutcome>> {
        let cx = self.queue.consumer()?;
        let format = |reason: &WaitReason| cx.redactor().format_wait_reason(reason);
        let outcomes = self.session.settle(answers, &format).await;
        cx.confirmed(outcomes).await
    }

    /// Leases one more record if one is ready, regardless of how many are unsettled.
    ///
    /// # Errors
    /// As [`receive`](Self::receive).
    pub async fn receive_one(&self) -> Result<Polled> {
        let records = u32::try_from(self.session.unsettled_count() + 1).unwrap_or(u32::MAX);
        Box::pin(self.receive(Credit { records }, 0)).await
    }

    /// Sets the session's credit until the next [`receive`](Self::receive). Records that arrive
    /// while the session has free credit do not expire, so a consumer that stops receiving must
    /// withdraw its credit.
    pub fn set_credit(&self, credit: Credit) {
        self.session.set_credit(credit);
    }

    /// Announces that these leases are about to be settled. From now on, their credit keeps
    /// arriving records from expiring, although it can be spent only after the settlement.
    pub fn announce_settlements(&self, leases: impl Iterator<Item = LeaseId>) {
        self.session.announce_settlements(leases);
    }

    /// The number of the session's leases that use up credit.
    #[must_use]
    pub fn unsettled_count(&self) -> usize {
        self.session.unsettled_count()
    }

    /// Sets where in the queue the session's later [retries](Disposition::Retry) go. Initially they
    /// go to the front.
    pub fn set_retry_position(&self, position: RetryPosition) {
        self.session.set_retry_position(position);
    }

    /// Notes that the session's worker is gone, so that later [retries](Disposition::Retry) go to
    /// the front, and count like expired leases.
    pub fn abandon(&self) {
        self.session.abandon();
    }

    /// The name of the session's queue.
    #[must_use]
    pub fn queue_name(&self) -> &DeploymentName {
        &self.queue.name
    }

    /// Makes the session [passive](SessionRole::Passive), for a canceled consumer. It keeps its
    /// leases, but no longer conflicts with other sessions or keeps an auto-delete queue alive.
    pub fn make_passive(&self) {
        self.session.make_passive();
    }

    /// Waits until the session's queue is deleted.
    ///
    /// # Errors
    /// Unauthenticated or shutting down, if the token is revoked or the shard stops first.
    pub async fn deleted(&self) -> Result<()> {
        self.cx.interruptible(self.session.deleted()).await
    }
}
