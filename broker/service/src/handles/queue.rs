//! Queues, for protocols that address them instead of topics.

use std::collections::BTreeMap;

use logmill_engine::{CatalogError, Error, LeaseChange, LeaseTable, Polled, WaitReason};
use logmill_model::internal::ResourceName;
use logmill_model::{DeploymentName, DeploymentSpec, Offset, Right, Timestamp};
use logmill_wire::{
    DeadLettersMarked, Disposition, ErrorCode, Fault, LeaseId, Mode, QueuePoll,
    ScheduleDescription, ScheduleRequest, SettleOutcome, ops,
};

use crate::caller::Caller;
use crate::context::Context;
use crate::forwarding::calls::Forwarder;
use crate::forwarding::requests::ForwardedRequest;
use crate::handlers::queues::{
    QueuePurge, QueueRedrive, QueueStats, poll, wait_for_response_memory,
};
use crate::handlers::schedules::QueueSchedule;
use crate::operation::run_to_end;
use crate::permission::Permission;
use crate::spread::Parts;
use crate::{Result, metrics};

/// A queue.
#[derive(Clone)]
pub struct Queue {
    cx: Context,
    /// Its name.
    pub name: DeploymentName,
    /// Its settings when it was opened.
    pub settings: DeploymentSpec,
    /// The name under which it leases records; None uses the caller's address.
    pub worker: Option<String>,
    /// Whether it leases and settles [key runs](QueuePoll::key_runs).
    pub key_runs: bool,
    /// See [`QueuePoll::resumes_expired`].
    pub resumes_expired: bool,
    /// See [`QueuePoll::retries_last`].
    pub retries_last: bool,
}

/// Opens, purges and lists queues for one client.
#[derive(Clone, Copy)]
pub struct Queues<'a> {
    caller: &'a Caller,
}

impl Caller {
    /// The queues, as this client may see them.
    pub fn queues(&self) -> Queues<'_> {
        Queues { caller: self }
    }
}

impl Queues<'_> {
    /// Opens a queue on which it has this right, or any right for None.
    ///
    /// # Errors
    /// Forbidden, unknown deployment, other shard.
    pub fn open(self, name: DeploymentName, right: Option<Right>) -> Result<Queue> {
        self.open_queue(name, right, Right::Consume)
    }

    /// Opens a queue on which the caller has any right. A denial names the `needed` right, which the caller's
    /// request requires next.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_for(self, name: DeploymentName, needed: Right) -> Result<Queue> {
        self.open_queue(name, None, needed)
    }

    fn open_queue(
        self,
        name: DeploymentName,
        right: Option<Right>,
        needed: Right,
    ) -> Result<Queue> {
        let cx = Context::for_resource(self.caller, || ResourceName::Deployment(name.clone()));
        cx.observe_deployment(&name);
        let right = right.or_else(|| any_right(&cx, &name)).unwrap_or(needed);
        let settings = cx.look_up("queue.open", &Permission::LocalQueue(right, &name), || {
            cx.engine().queues().settings(&name).map_err(|error| open_fault(&cx, error))
        })?;
        Ok(Queue {
            cx,
            name,
            settings,
            worker: None,
            key_runs: false,
            resumes_expired: false,
            retries_last: false,
        })
    }

    /// Runs a [`QueuePurge`] in each shard of a queue.
    ///
    /// # Errors
    /// Forbidden, unknown deployment; bad request if other readers would lose delayed records.
    pub async fn purge(self, name: DeploymentName) -> Result<()> {
        match Parts::if_spread(self.caller, &ResourceName::Deployment(name.clone())) {
            Some(parts) => run_to_end(Box::pin(async move { parts.purge(name).await })).await,
            None => self.caller.call(QueuePurge { name }).await,
        }
    }

    /// Makes the later messages of a purged queue no duplicates of the earlier ones.
    ///
    /// # Errors
    /// Forbidden; not owner or unknown, if the controller shard is unavailable.
    pub async fn forget_deduplication_ids(self, name: DeploymentName) -> Result<()> {
        Forwarder::new(self.caller)
            .call_shard(logmill_model::ShardId::CONTROLLER, &ForwardedRequest::note_purge(name))
            .await
    }

    /// The queues of all shards on which it has any right, with their settings.
    ///
    /// # Errors
    /// Not owner or unknown, if the controller shard is unavailable.
    pub async fn list(self) -> Result<BTreeMap<DeploymentName, DeploymentSpec>> {
        let queues = Forwarder::new(self.caller)
            .call_shard(logmill_model::ShardId::CONTROLLER, &ForwardedRequest::queues())
            .await?;
        Ok(queues.into_iter().collect())
    }

    /// Like [`list`](Self::list), for the shards of this broker.
    pub fn list_local(self) -> Vec<(DeploymentName, DeploymentSpec)> {
        let mut queues = BTreeMap::new();
        for shard in self.caller.local_shards() {
            let cx = Context::new(self.caller.clone(), shard);
            let all = cx.engine().queues().list().into_iter();
            queues.extend(all.filter(|(name, _)| any_right(&cx, name).is_some()));
        }
        metrics::request("queue.ls", self.caller.identity().peer().protocol, "ok");
        queues.into_iter().collect()
    }
}

/// A deployment of another kind counts as a missing queue. Only a caller that may see it learns its kind.
fn open_fault(cx: &Context, error: Error) -> Fault {
    match error {
        Error::Catalog(CatalogError::NotAQueue { name, .. }) if cx.redactor().hides(&name) => {
            cx.fault(Error::Catalog(CatalogError::UnknownDeployment(name)))
        }
        Error::Catalog(CatalogError::NotAQueue { .. }) => {
            Fault::new(ErrorCode::UnknownDeployment, error.to_string())
        }
        error => cx.fault(error),
    }
}

pub(super) fn any_right(cx: &Context, name: &DeploymentName) -> Option<Right> {
    Right::DESCRIBING.into_iter().find(|right| cx.allows(Permission::LocalQueue(*right, name)))
}

impl Queue {
    /// A queue that reads its dead-letter topic: `preferred` if that does, and otherwise one on which the caller
    /// has a right.
    pub fn dead_letter_queue(&self, preferred: Option<&DeploymentName>) -> Option<DeploymentName> {
        let dlq = self.settings.dlq()?;
        let queues = self.cx.engine().queues().readers_of(dlq).into_iter();
        queues
            .filter(|name| Some(name) == preferred || any_right(&self.cx, name).is_some())
            .min_by_key(|name| (Some(name) != preferred, name.as_str() != dlq.as_str()))
    }

    /// Durably schedules a record for one of its topics.
    ///
    /// # Errors
    /// As [`ops::ScheduleCreate`]; unknown deployment once the queue is deleted, so that the record cannot reach
    /// a later queue of its name. That is not checked for a topic that is spread over shards.
    pub async fn schedule(&self, request: ScheduleRequest) -> Result<ScheduleDescription> {
        let caller = &self.cx.caller;
        let topics = self.cx.engine().topics();
        let is_local = topics.record(&request.topic).is_ok_and(|topic| topic.is_local());
        let request = Box::new(request);
        match is_local {
            true => caller.call(QueueSchedule { request, queue: self.name.clone() }).await,
            false => caller.call(ops::ScheduleCreate(request)).await,
        }
    }

    /// Its default lease duration, in milliseconds.
    #[must_use]
    pub fn lease_ms(&self) -> u64 {
        self.settings.queue().expect("only queues can be opened").lease_ms
    }

    /// Leases up to `max` records, and waits up to `wait_ms` for the first.
    ///
    /// # Errors
    /// Forbidden without the right to consume; unauthenticated or shutting down, also while it waits.
    pub async fn receive(&self, max: u32, wait_ms: u64, lease_ms: Option<u64>) -> Result<Polled> {
        // Leases nothing while the response would not fit. A long poll holds no memory.
        wait_for_response_memory(&self.cx.caller).await;
        self.receive_reserved(max, wait_ms, lease_ms).await
    }

    /// Like [`receive`](Self::receive), for a caller that holds the memory for its response. It must not wait for more.
    ///
    /// # Errors
    /// As [`receive`](Self::receive).
    pub async fn receive_reserved(
        &self,
        max: u32,
        wait_ms: u64,
        lease_ms: Option<u64>,
    ) -> Result<Polled> {
        let cx = self.consumer()?;
        let request = QueuePoll {
            max,
            wait_ms,
            lease_ms,
            worker: self.worker.clone(),
            key_runs: self.key_runs,
            ..QueuePoll::new(self.name.clone())
        };
        if let Some(parts) = self.parts() {
            return cx.interruptible(Box::pin(parts.poll(request))).await?;
        }
        cx.confirmed(cx.interruptible(Box::pin(poll(&cx, request))).await?).await
    }

    /// Settles or extends leases, and returns the outcome of each.
    ///
    /// # Errors
    /// Forbidden without the right to consume.
    pub async fn settle(&self, answers: Vec<(LeaseId, Disposition)>) -> Result<Vec<SettleOutcome>> {
        let cx = self.consumer()?;
        let request = QueuePoll {
            max: 0,
            answers,
            key_runs: self.key_runs,
            resumes_expired: self.resumes_expired,
            retries_last: self.retries_last,
            ..QueuePoll::new(self.name.clone())
        };
        if let Some(parts) = self.parts() {
            return Ok(Box::pin(parts.poll(request)).await?.outcomes);
        }
        Ok(cx.confirmed(poll(&cx, request).await).await?.outcomes)
    }

    /// Waits until a record may be available in this shard, and leases nothing. So it may be canceled.
    ///
    /// # Errors
    /// As [`receive`](Self::receive); unknown deployment.
    pub async fn wait_for_records(&self) -> Result<()> {
        let cx = self.consumer()?;
        let queues = cx.engine().queues();
        cx.interruptible(queues.wait_for_records(&self.name))
            .await?
            .map_err(|error| cx.fault(error))
    }

    /// Its [unlimited leases](logmill_model::QueueSpec::unlimited_leases).
    ///
    /// # Errors
    /// Forbidden without the right to consume; bad request unless it has such leases, and reads one partition.
    pub async fn lease_table(&self) -> Result<LeaseTable> {
        let cx = self.consumer()?;
        cx.confirmed(cx.engine().queues().lease_table(cx.principal(), &self.name)).await
    }

    /// Acknowledges or transfers unlimited leases, and returns whether each was changed.
    ///
    /// # Errors
    /// As [`lease_table`](Self::lease_table).
    pub async fn change_leases(&self, change: LeaseChange) -> Result<Vec<bool>> {
        let cx = self.consumer()?;
        let format = |reason: &WaitReason| cx.redactor().format_wait_reason(reason);
        let queues = cx.engine().queues();
        cx.confirmed_write(queues.change_leases(cx.principal(), &self.name, change, &format).await)
            .await
    }

    /// Sends dead letters that this queue has delivered back to the deployment that they came from.
    ///
    /// # Errors
    /// Forbidden without the right to produce to that deployment's topics; bad request if it has another
    /// dead-letter topic by now.
    pub async fn redrive(
        &self,
        name: DeploymentName,
        partition: u32,
        offsets: Vec<Offset>,
    ) -> Result<DeadLettersMarked> {
        let dlq = self.consumer()?.engine().reports().describe(&name)?.dlq();
        if !self.settings.on.contains(&dlq) {
            return Err(Fault::bad_request(format!(
                "{name} no longer sends its dead letters to {}",
                self.name
            )));
        }
        let parts = Parts::for_dead_letters(&self.cx.caller, &name);
        let redrive = ops::DlqRedrive {
            name,
            partition,
            offsets,
            mode: Mode::default(),
            force: false,
            reason: None,
            accept: Default::default(),
            changed_calls: None,
        };
        match parts {
            Some(parts) => Box::pin(parts.redrive_for_queue(redrive)).await,
            None => self.cx.caller.call(QueueRedrive(redrive)).await,
        }
    }

    /// Counts its records.
    ///
    /// # Errors
    /// Unknown deployment.
    pub async fn stats(&self) -> Result<QueueStats> {
        match self.parts() {
            Some(parts) => Box::pin(parts.queue_stats(&self.name)).await,
            None => self.local_stats().await,
        }
    }

    /// Counts its records in this shard.
    pub(crate) async fn local_stats(&self) -> Result<QueueStats> {
        let engine = self.cx.engine();
        let lanes = self.cx.confirmed(engine.reports().describe(&self.name)).await?.lanes;
        let leased = lanes.iter().map(|lane| lane.in_flight).sum();
        let lag: u64 = lanes.iter().map(|lane| lane.lag).sum();
        let delayed = engine.queues().count_delayed(&self.name).await?;
        let scheduled = engine.schedules().list(0, |topic| self.settings.on.contains(topic)).total;
        Ok(QueueStats {
            available: lag.saturating_sub(leased).saturating_sub(delayed),
            leased,
            delayed: delayed + scheduled,
            modified_ts: engine
                .reports()
                .versions(&self.name)?
                .first()
                .map(|version| version.created_ts)
                .unwrap_or_default(),
        })
    }

    /// Whether it issued a lease, which may have expired. Only the shard of a lease can tell, so one of
    /// another shard passes. If it is forged, settling it changes nothing.
    pub fn has_issued(&self, lease: &LeaseId) -> bool {
        let shard = self.parts().map(|parts| parts.shard_of(lease.lane.source.index));
        shard.is_some_and(|shard| shard != self.cx.shard.id())
            || self.cx.engine().queues().has_issued(&self.name, lease)
    }

    /// The ID of a topic in its shard, for deriving message IDs; 0 if it no longer exists.
    pub fn topic_id(&self, topic: &str) -> u64 {
        topic
            .parse()
            .ok()
            .and_then(|topic| self.cx.engine().topics().id(&topic).ok())
            .unwrap_or_default()
    }

    /// When it was last purged or replaced. Its deduplication IDs end with this time, since its topic may still
    /// remember the earlier ones.
    #[must_use]
    pub fn emptied_ts(&self) -> Option<Timestamp> {
        let topic = self.settings.on.first();
        let topic = topic.and_then(|topic| self.cx.engine().topics().record(topic).ok());
        let replaced_ts = self.settings.queue().and_then(|queue| queue.predecessor_deleted_ts);
        topic.and_then(|topic| topic.queue_purged_ts).max(replaced_ts)
    }

    fn parts(&self) -> Option<Parts> {
        Parts::if_spread(&self.cx.caller, &ResourceName::Deployment(self.name.clone()))
    }

    pub(super) fn consumer(&self) -> Result<Context> {
        self.cx.clone().open("queue.poll", &Permission::Queue(Right::Consume, &self.name))
    }
}
