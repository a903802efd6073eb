//! Runs operations on topics and deployments that are spread over shards.
//!
//! Any shard that has a part of the resource *coordinates*: it sends the operation to the shards that it
//! concerns, as a client would, and merges their responses. Each of them authorizes and audits its part.

mod definitions;
mod lanes;
mod producers;
mod queues;
mod replays;
mod trace;

use futures_util::future::join_all;
use logmill_engine::{Engine, Error};
use logmill_model::ShardId;
use logmill_model::internal::{PlacedName, shard_of_partition};
use logmill_wire::{Control, Effect, Fault, Request, Response};

use crate::Result;
use crate::caller::{Caller, Context, Work, erased};
use crate::forwarding::calls::{Call, Reply, mismatch};
use crate::permission::Permission;

/// Coordinates a change on its own task, so that a disconnect cannot stop it between two shards.
pub(crate) fn run_to_end<T: Send + 'static>(work: Work<T>) -> Work<T> {
    Box::pin(async move {
        match tokio::spawn(work).await {
            Ok(result) => result,
            Err(_) => Err(Error::Panicked("an operation panicked").into()),
        }
    })
}

/// The fault of one shard, when others may have changed.
fn after_change(mut fault: Fault, context: &str) -> Fault {
    // This truncates the text.
    fault.text = Fault::new(fault.code, format!("{context}: {}", fault.text)).text;
    fault.no_side_effects = false;
    fault.retryable = false;
    fault
}

/// The parts of a spread topic or deployment.
pub(crate) struct Parts {
    /// Its operations are not coordinated again.
    caller: Caller,
    /// From the controller shard on.
    shards: Vec<ShardId>,
}

impl Caller {
    /// The parts of a resource, if it is spread and a shard that the caller reaches has one of them.
    pub(crate) fn parts(&self, name: &PlacedName) -> Option<Parts> {
        let mut all = self.contexts().map(|cx| cx.engine().shards().spread_over(name));
        let shards = all.find(|shards| !shards.is_empty())?;
        Some(Parts { caller: self.clone().for_part(), shards })
    }

    /// Coordinates an operation, if it needs that.
    pub(crate) fn spread(&self, operation: &dyn erased::Operation) -> Option<Work<Response>> {
        if self.is_part() || !self.peer().service.is_clustered() {
            return None;
        }
        let work = self.coordinate(operation)?;
        Some(if operation.effect() == Effect::Admin { run_to_end(work) } else { work })
    }

    fn coordinate(&self, operation: &dyn erased::Operation) -> Option<Work<Response>> {
        let subject = operation.permission().subject();
        if let Some(parts) = subject.and_then(|name| self.parts(&name)) {
            let request = operation.to_request()?;
            return Some(Box::pin(async move { parts.run(request).await }));
        }
        // These create a resource, which may be spread afterward.
        let first = Parts { caller: self.clone().for_part(), shards: vec![ShardId::CONTROLLER] };
        let is_spreading = self.peer().service.is_spreading();
        match operation.to_request()? {
            Request::TopicCreate(create)
                if create.shard.is_none() && (is_spreading || create.like.is_some()) =>
            {
                Some(Box::pin(async move { first.create_topic(create).await.map(Response::from) }))
            }
            // These name no deployment.
            Request::ReplayShow(show) => {
                let parts = self.replay_parts(show.replay)?;
                Some(Box::pin(async move { parts.show_replay(show).await.map(Response::from) }))
            }
            Request::ReplaySet(set) => {
                let parts = self.replay_parts(set.replay)?;
                Some(Box::pin(async move { parts.set_replay(set).await.map(Response::from) }))
            }
            _ => None,
        }
    }
}

impl Context {
    /// The shards of a spread resource that this shard has a part of; empty for all others.
    pub(crate) fn spread_over(&self, name: Option<&PlacedName>) -> Vec<ShardId> {
        name.map(|name| self.engine().shards().spread_over(name)).unwrap_or_default()
    }

    /// Waits until the shards that a resource has now, or had `before` a change, have applied the change.
    pub(crate) async fn wait_for_replicas(
        &self,
        name: Option<PlacedName>,
        before: Vec<ShardId>,
    ) -> std::result::Result<(), Error> {
        let shards = if before.is_empty() { self.spread_over(name.as_ref()) } else { before };
        if shards.is_empty() {
            return Ok(());
        }
        let waiting = self.engine().shards().wait_for_replicas(&shards);
        self.shard.unless_stopping(waiting).await.map_err(|_| Error::Unknown)?
    }
}

impl Parts {
    /// The shard of a partition, or of a stream module's lane.
    pub(crate) fn shard_of(&self, partition: u32) -> ShardId {
        shard_of_partition(&self.shards, partition)
    }

    /// Rejects a request that no shard gets to authorize. Only an authorized caller learns that the resource
    /// exists.
    fn reject(&self, operation: &'static str, permission: &Permission<'_>, fault: Fault) -> Fault {
        let subject = permission.subject();
        let has_part = |engine: &Engine| {
            subject.as_ref().is_some_and(|name| !engine.shards().spread_over(name).is_empty())
        };
        let rejected =
            self.caller.route(has_part).look_up(operation, permission, || Err::<(), _>(fault));
        rejected.err().unwrap_or_else(mismatch)
    }

    /// Runs a request on one shard.
    async fn send(&self, shard: ShardId, request: Request) -> Result<Response> {
        match Box::pin(self.caller.call_shard(shard, &Call::Control(request))).await? {
            Reply::Control(response) => Ok(response),
            _ => Err(mismatch()),
        }
    }

    /// Runs an operation on one shard.
    pub(crate) async fn one<O: Control>(
        &self,
        shard: ShardId,
        operation: O,
    ) -> Result<O::Response> {
        self.send(shard, operation.into()).await?.try_into().map_err(|_| mismatch())
    }

    /// Runs an operation on all shards, and returns their responses in order. The controller shard goes first, so
    /// that a request which it rejects changes nothing, and is denied once.
    ///
    /// # Errors
    /// The first failure. If a change has succeeded elsewhere, the error says so.
    pub(crate) async fn all<O: Control>(&self, operation: O) -> Result<Vec<O::Response>> {
        let is_change = operation.effect() != Effect::Read;
        let responses = self.send_all(operation.into(), is_change).await?;
        responses.into_iter().map(|response| response.try_into().map_err(|_| mismatch())).collect()
    }

    async fn send_all(&self, request: Request, is_change: bool) -> Result<Vec<Response>> {
        let mut responses = vec![self.send(ShardId::CONTROLLER, request.clone()).await?];
        let others = &self.shards[1..];
        let results = join_all(others.iter().map(|shard| self.send(*shard, request.clone()))).await;
        for (shard, result) in others.iter().zip(results) {
            responses.push(result.map_err(|fault| {
                let context =
                    format!("done in shard 0 and perhaps others, but not in shard {shard}");
                if is_change { after_change(fault, &context) } else { fault }
            })?);
        }
        Ok(responses)
    }

    /// Sends each operation to the shards that it concerns. Without a wildcard, so that a new operation does
    /// not compile until it is listed.
    async fn run(&self, request: Request) -> Result<Response> {
        use Request as R;
        Ok(match request {
            R::TopicDescribe(op) => self.describe_topic(op.topic).await?.into(),
            R::TopicAlter(ref op) => self.change_topic(op.topic.clone(), request).await?.into(),
            R::TopicWebhook(ref op) => self.change_topic(op.topic.clone(), request).await?.into(),
            R::ModuleDescribe(op) => self.describe_deployment(op).await?.into(),
            R::ModuleVersions(op) => self.versions(op).await?.into(),
            R::ModuleResume(op) if op.skip_lost => self.skip_lost(op).await?.into(),

            // The partition's shard has all of it.
            R::DlqLs(ref op) => self.send(self.shard_of(op.partition), request).await?,
            R::DlqRedrive(ref op) => self.send(self.shard_of(op.partition), request).await?,
            R::DlqPurge(ref op) => self.send(self.shard_of(op.partition), request).await?,
            R::StateWait(ref op) => self.send(self.shard_of(op.record.partition), request).await?,

            R::Trace(ref op) => self.send(self.shard_of(op.partition), request).await?,
            R::TraceOf(op) => self.decisions(op.0).await?.into(),

            R::ModuleReset(op) => self.reset(op).await?.into(),
            R::ResetCheck(op) => self.check_reset(op).await?.into(),
            R::QueueSeek(op) => self.seek(op).await?.into(),
            R::ModuleLogs(op) => self.logs(op).await?.into(),
            R::StateRead(op) => self.read_state(*op.0).await?.into(),

            R::QueuePoll(op) => self.poll_reply(*op.0).await?.into(),
            R::QueuePending(op) => self.pending(op).await?.into(),
            R::QueueRelease(op) => self.release(op).await?.into(),

            R::ReplayStart(op) => Box::pin(self.start_replay(op.0)).await?.into(),
            R::RebuildStart(op) => self.start_rebuild(op).await?.into(),
            R::RebuildShow(op) => self.show_rebuild(op).await?.into(),
            R::RebuildConfirm(op) => self.confirm_rebuild(op).await?.into(),
            R::RebuildCancel(op) => self.cancel_rebuild(op).await?.into(),

            // The controller shard has the definition, and the delayed records and cron entries of a topic.
            R::TopicCreate(_) | R::TopicPlan(_) | R::TopicDelete(_) | R::TopicMove(_) | R::ModuleDeploy(_) | R::ModulePlan(_) | R::ModuleDownload(_)
            | R::ModulePause(_) | R::ModuleResume(_) | R::ModuleDiff(_) | R::ModuleRollback(_) | R::ModuleLimits(_) | R::ModuleDelete(_)
            | R::ModuleDependents(_) | R::WebhookCreate(_) | R::WebhookAlter(_) | R::WebhookReplace(_) | R::WebhookPlan(_) | R::WebhookRotate(_)
            | R::ScheduleCreate(_) | R::CronCreate(_) | R::CronReplace(_) | R::CronPlan(_) | R::GroupReset(_)
            // These are not about one topic or deployment.
            | R::TopicLs(_) | R::ProducerRegister(_) | R::Status(_) | R::UsageLs(_) | R::ClockAccept(_) | R::Backup(_) | R::ModuleLs(_)
            | R::Timeline(_) | R::ReplayLs(_) | R::ReplayShow(_) | R::ReplaySet(_) | R::GroupPoll(_) | R::GroupCommit(_) | R::GroupLeave(_)
            | R::GroupLs(_) | R::GroupDescribe(_) | R::GroupDelete(_) | R::QueueLs(_) | R::TokenCreate(_) | R::TokenLs(_) | R::TokenAlter(_)
            | R::TokenPlan(_) | R::TokenRevoke(_) | R::ClusterStatus(_) | R::ClusterDrain(_) | R::AuditLs(_) | R::ScheduleLs(_)
            | R::ScheduleDescribe(_) | R::ScheduleCancel(_) | R::CronLs(_) | R::CronDelete(_) => self.send(ShardId::CONTROLLER, request).await?,
        })
    }
}
