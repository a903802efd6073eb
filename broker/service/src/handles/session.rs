//! Sessions on queues, for protocols whose leases last as long as a connection.

use std::sync::Arc;

use logmill_engine::{Credit, Polled, QueueHolder, Session, WaitReason};
use logmill_model::{DeploymentName, DeploymentSpec, World};
use logmill_wire::{DeployRequest, Disposition, Fault, LeaseId, SettleOutcome, ops};

use super::queue::Queue;
use crate::Result;
use crate::caller::{Caller, Context};
use crate::handlers::queues::{default_worker, record_sent, wait_for_response_memory};

/// A consumer of a queue, whose leases have no timeout. Dropping it closes it: each unsettled record
/// then has a failed attempt, and is redelivered at once. Drop it when its connection ends.
pub struct QueueSession {
    cx: Context,
    queue: Queue,
    session: Session,
}

/// A queue that is deleted when this handle is dropped, and that only its sessions may consume.
pub struct HeldQueue {
    caller: Caller,
    name: DeploymentName,
    holder: QueueHolder,
}

impl Caller {
    /// Creates a queue that is exclusive to the returned handle, in a shard of this broker.
    ///
    /// # Errors
    /// Those of a deploy, which is also rejected if the queue exists; other shard.
    pub async fn create_held_queue(&self, mut request: DeployRequest) -> Result<HeldQueue> {
        if request.world != Some(World::Queue) {
            return Err(Fault::bad_request("only a queue can be exclusive to a connection"));
        }
        let cx = self.route(|engine| {
            request.patch.on.iter().flatten().any(|topic| engine.topics().id(topic).is_ok())
        });
        let holder = cx.engine().queues().new_holder().map_err(|error| cx.fault(error))?;
        request.config_set.push((DeploymentSpec::QUEUE_HOLDER.to_owned(), holder.id().to_string()));
        let name = request.name.clone();
        let caller = self.clone().pinned(Arc::clone(&cx.shard));
        Box::pin(caller.call(ops::ModuleDeploy(Box::new(request)))).await?;
        Ok(HeldQueue { caller, name, holder })
    }
}

impl HeldQueue {
    /// Opens a session.
    ///
    /// # Errors
    /// As [`Queue::open_session`].
    pub async fn open_session(&self, is_exclusive: bool) -> Result<QueueSession> {
        let queue = self.caller.queue(self.name.clone(), None)?;
        queue.open_session_as(is_exclusive, Some(&self.holder)).await
    }
}

impl Queue {
    /// Opens a session. While an exclusive one is open, no other worker receives records.
    ///
    /// # Errors
    /// Forbidden without the right to consume; unknown deployment; bad request if the queue is spread
    /// over shards, leases key runs or is a [`HeldQueue`], or the session conflicts with another one.
    pub async fn open_session(&self, is_exclusive: bool) -> Result<QueueSession> {
        self.open_session_as(is_exclusive, None).await
    }

    async fn open_session_as(
        &self,
        is_exclusive: bool,
        holder: Option<&QueueHolder>,
    ) -> Result<QueueSession> {
        let cx = self.consumer()?;
        if self.key_runs {
            return Err(Fault::bad_request("a session cannot lease key runs".to_owned()));
        }
        let worker = self.worker.clone().unwrap_or_else(|| default_worker(&cx.caller));
        let opened =
            cx.engine().queues().open_session(&self.name, worker, is_exclusive, holder).await;
        let session = cx.confirmed(opened).await?;
        Ok(QueueSession { cx, queue: self.clone(), session })
    }
}

impl QueueSession {
    /// Leases records, as far as `credit` exceeds the unsettled ones. Waits up to `wait_ms`, at most 30 s,
    /// for credit and for a record. It may be canceled, for example to change the credit.
    ///
    /// # Errors
    /// Unknown deployment once the queue is deleted; forbidden; unauthenticated or shutting down, also
    /// while it waits.
    pub async fn receive(&self, credit: Credit, wait_ms: u64) -> Result<Polled> {
        let cx = self.queue.consumer()?;
        wait_for_response_memory(&cx.caller).await;
        cx.caller.ready_to_read().await;
        let receive = Box::pin(self.session.receive(cx.principal(), credit, wait_ms));
        match cx.interruptible(receive).await? {
            // The commit of the lease has confirmed ownership. A cancellation during a further wait
            // would strand the records.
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
        let format = |reason: &WaitReason| cx.format_wait_reason(reason);
        let outcomes = self.session.settle(answers, &format).await;
        cx.confirmed(outcomes).await
    }

    /// Waits until its queue is deleted.
    ///
    /// # Errors
    /// Unauthenticated or shutting down, if the token is revoked or the shard stops first.
    pub async fn deleted(&self) -> Result<()> {
        self.cx.interruptible(self.session.deleted()).await
    }
}
