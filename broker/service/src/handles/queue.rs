//! Handles to queues, for protocols that address queues instead of topics.
//!
//! A *queue* is a deployment that reads topics and *leases* their records to workers, which then
//! *settle* each lease, for example with an ack. Records that fail for good go to its *dead-letter
//! topic*. A *shard* is a log with one owning broker, a *spread* queue has partitions in several
//! shards, and the *controller* shard has all definitions.
//!
//! *Any right* on a queue means `produce`, `consume`, `deploy` or `admin`.
//!
//! The `# Errors` sections name error codes in words: *other shard* redirects a request, *not
//! owner* means that a shard's owner cannot be reached, and *unknown* that a request may or may not
//! have taken effect.

use std::collections::BTreeMap;

use logmill_engine::{CatalogError, Error, LeaseChange, LeaseTable, Polled, WaitReason};
use logmill_model::internal::ResourceName;
use logmill_model::{DeploymentName, DeploymentSpec, Offset, Right, ShardId, Timestamp};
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

/// A client's handle to one queue. [`Queues::open`] opens it.
#[derive(Clone)]
pub struct Queue {
    cx: Context,
    /// The queue's name.
    pub name: DeploymentName,
    /// The queue's settings at the time that the handle was opened.
    pub settings: DeploymentSpec,
    /// The worker name under which this handle leases records. `None` uses the client's protocol
    /// and address.
    pub worker: Option<String>,
    /// Whether this handle leases and settles [key runs](QueuePoll::key_runs): several consecutive
    /// records of one key at once.
    pub key_runs: bool,
    /// Whether any settlement through this handle, and not only an ack, still counts after its
    /// lease has expired, as long as no other worker has received the record.
    pub resumes_expired: bool,
    /// Whether the records that this handle retries go behind up to 100 waiting records, in a queue
    /// without an order or priorities. If false, they are delivered first once they are due.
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
    /// Opens a queue on which the caller has `right`, or any right for `None`.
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

    /// Records in the catalog that a queue was just purged, so that messages which are sent from
    /// now on do not count as duplicates of the purged ones.
    ///
    /// # Errors
    /// Forbidden; not owner or unknown, if the controller shard is unavailable.
    pub async fn forget_deduplication_ids(self, name: DeploymentName) -> Result<()> {
        let call = ForwardedRequest::note_purge(name);
        Forwarder::new(self.caller).call_shard(ShardId::CONTROLLER, &call).await
    }

    /// Lists the queues of all shards on which the caller has any right, with their settings.
    ///
    /// # Errors
    /// Not owner or unknown, if the controller shard is unavailable.
    pub async fn list(self) -> Result<BTreeMap<DeploymentName, DeploymentSpec>> {
        let call = ForwardedRequest::queues();
        let queues = Forwarder::new(self.caller).call_shard(ShardId::CONTROLLER, &call).await?;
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

/// Converts an error from opening a queue. A deployment of another kind is reported as a missing
/// queue, and only a caller that may see that deployment learns its kind.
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

/// Returns a right that the caller has on a queue and that lets it see the queue, or `None` if it
/// has no such right.
pub(super) fn any_right(cx: &Context, name: &DeploymentName) -> Option<Right> {
    Right::DESCRIBING.into_iter().find(|right| cx.allows(Permission::LocalQueue(*right, name)))
}

impl Queue {
    /// Finds a queue that reads this queue's dead-letter topic. That is `preferred` if it reads the
    /// topic. Otherwise it is a queue on which the caller has a right, preferably the one with the
    /// topic's name.
    pub fn dead_letter_queue(&self, preferred: Option<&DeploymentName>) -> Option<DeploymentName> {
        let dlq = self.settings.dlq()?;
        let queues = self.cx.engine().queues().readers_of(dlq).into_iter();
        queues
            .filter(|name| Some(name) == preferred || any_right(&self.cx, name).is_some())
            .min_by_key(|name| (Some(name) != preferred, name.as_str() != dlq.as_str()))
    }

    /// Durably schedules a delayed record for one of the queue's topics.
    ///
    /// # Errors
    /// As [`ops::ScheduleCreate`]; unknown deployment once the queue is deleted, so that the record
    /// cannot reach a later queue of the same name. That is not checked for a topic that is spread
    /// over shards.
    pub async fn schedule(&self, request: ScheduleRequest) -> Result<ScheduleDescription> {
        let caller = &self.cx.caller;
        let topics = self.cx.engine().topics();
        let is_local = topics.record(&request.topic).is_ok_and(|topic| topic.is_local());
        let request = Box::new(request);
        if is_local {
            caller.call(QueueSchedule { request, queue: self.name.clone() }).await
        } else {
            caller.call(ops::ScheduleCreate(request)).await
        }
    }

    /// The queue's default lease duration, in milliseconds.
    #[must_use]
    pub fn lease_ms(&self) -> u64 {
        self.settings.queue().expect("only queues can be opened").lease_ms
    }

    /// Leases up to `max` records for `lease_ms`, or for the queue's default duration. Waits up to
    /// `wait_ms` for the first record.
    ///
    /// # Errors
    /// Forbidden without the right to consume; unauthenticated or shutting down, also during the
    /// wait.
    pub async fn receive(&self, max: u32, wait_ms: u64, lease_ms: Option<u64>) -> Result<Polled> {
        // Leases nothing while the response would not fit. A long poll holds no memory.
        wait_for_response_memory(&self.cx.caller).await;
        self.receive_reserved(max, wait_ms, lease_ms).await
    }

    /// Like [`receive`](Self::receive), for a caller that already holds the memory for its
    /// response, and so must not wait for more memory.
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
        let polled = cx.interruptible(Box::pin(poll(&cx, request))).await?;
        cx.confirmed(polled).await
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

    /// Waits until the queue may have a record to lease in this handle's shard. Leases nothing, so
    /// the future can safely be canceled.
    ///
    /// # Errors
    /// As [`receive`](Self::receive); unknown deployment.
    pub async fn wait_for_records(&self) -> Result<()> {
        let cx = self.consumer()?;
        let queues = cx.engine().queues();
        let waited = cx.interruptible(queues.wait_for_records(&self.name)).await?;
        waited.map_err(|error| cx.fault(error))
    }

    /// Returns the queue's current [unlimited leases](logmill_model::QueueSpec::unlimited_leases),
    /// which last until they are settled.
    ///
    /// # Errors
    /// Forbidden without the right to consume; bad request unless the queue has such leases, and
    /// reads one partition.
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
        let changed = queues.change_leases(cx.principal(), &self.name, change, &format).await;
        cx.confirmed_write(changed).await
    }

    /// Sends dead letters that this queue has delivered back to the deployment `name` that they
    /// came from. They are at these `offsets` in a `partition` of its dead-letter topic.
    ///
    /// # Errors
    /// Forbidden without the right to produce to that deployment's topics; bad request if the
    /// deployment has another dead-letter topic by now.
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

    /// Counts the queue's available, leased and delayed records in all shards.
    ///
    /// # Errors
    /// Unknown deployment.
    pub async fn stats(&self) -> Result<QueueStats> {
        match self.parts() {
            Some(parts) => Box::pin(parts.queue_stats(&self.name)).await,
            None => self.local_stats().await,
        }
    }

    /// Counts the queue's available, leased and delayed records in this handle's shard only.
    pub(crate) async fn local_stats(&self) -> Result<QueueStats> {
        let engine = self.cx.engine();
        let lanes = self.cx.confirmed(engine.reports().describe(&self.name)).await?.lanes;
        let leased = lanes.iter().map(|lane| lane.in_flight).sum();
        let lag: u64 = lanes.iter().map(|lane| lane.lag).sum();
        let delayed = engine.queues().count_delayed(&self.name).await?;
        let scheduled = engine.schedules().list(0, |topic| self.settings.on.contains(topic)).total;
        let versions = engine.reports().versions(&self.name)?;
        Ok(QueueStats {
            available: lag.saturating_sub(leased).saturating_sub(delayed),
            leased,
            delayed: delayed + scheduled,
            modified_ts: versions.first().map(|version| version.created_ts).unwrap_or_default(),
        })
    }

    /// Whether the queue issued a lease, which may have expired since. Only the lease's own shard
    /// can tell, so this is always true for a lease of another shard. If such a lease is forged,
    /// settling it changes nothing.
    pub fn has_issued(&self, lease: &LeaseId) -> bool {
        let shard = self.parts().map(|parts| parts.shard_of(lease.lane.source.index));
        shard.is_some_and(|shard| shard != self.cx.shard.id())
            || self.cx.engine().queues().has_issued(&self.name, lease)
    }

    /// The ID of a topic in the queue's shard, for deriving message IDs. Returns 0 if the topic
    /// does not exist.
    pub fn topic_id(&self, topic: &str) -> u64 {
        let Ok(topic) = topic.parse() else { return 0 };
        self.cx.engine().topics().id(&topic).unwrap_or_default()
    }

    /// When the queue was last purged, or an earlier queue of its name was deleted; `None` if
    /// neither happened. Gateways append this time to deduplication IDs, since the queue's topic
    /// may still remember the IDs of earlier messages.
    #[must_use]
    pub fn emptied_ts(&self) -> Option<Timestamp> {
        let topic = self.settings.on.first();
        let topic = topic.and_then(|topic| self.cx.engine().topics().record(topic).ok());
        let replaced_ts = self.settings.queue().and_then(|queue| queue.predecessor_deleted_ts);
        topic.and_then(|topic| topic.queue_purged_ts).max(replaced_ts)
    }

    /// The shards of the queue, if it is spread over several.
    fn parts(&self) -> Option<Parts> {
        Parts::if_spread(&self.cx.caller, &ResourceName::Deployment(self.name.clone()))
    }

    /// Checks that the caller may still consume from the queue, and returns the context in which to
    /// do so.
    pub(super) fn consumer(&self) -> Result<Context> {
        self.cx.clone().open("queue.poll", &Permission::Queue(Right::Consume, &self.name))
    }
}
