//! Runs operations on topics and deployments that are spread over shards.
//!
//! A *shard* is a log with one owning broker. A *spread* topic or deployment has a *part* in each
//! of several shards: some of its partitions, or its *lanes*, each of which processes one
//! partition. The *controller* shard commits all definitions.
//!
//! Any shard that gets a request for such a resource *coordinates* it: it sends the operation to
//! the shards that it concerns, as a client would, and merges their responses. Each of those shards
//! authorizes and audits its own part.

mod definitions;
mod lanes;
mod queues;
mod replays;
mod trace;

use futures_util::future::join_all;
use logmill_model::internal::{ResourceName, shard_of_partition};
use logmill_model::{DeploymentName, ShardId};
use logmill_wire::{Control, Effect, Fault, Request, Response, ops};

use crate::Result;
use crate::caller::Caller;
use crate::context::Context;
use crate::dispatch::erased;
use crate::forwarding::calls::Forwarder;
use crate::forwarding::requests::{ForwardedRequest, mismatch};
use crate::operation::{Scope, Work, after_change, run_to_end};
use crate::permission::Permission;

/// The shards that have a part of one topic or deployment, with the methods that coordinate
/// operations across them.
pub(crate) struct Parts {
    /// The client, marked so that the shards run its operations on their own part and do not
    /// coordinate them again.
    caller: Caller,
    /// The shards of the parts, beginning with the shard of partition 0.
    shards: Vec<ShardId>,
}

impl Parts {
    /// Finds the parts of a resource, even if it has only one. Returns `None` if none of the
    /// caller's local shards knows the resource.
    fn find(caller: &Caller, name: &ResourceName) -> Option<Self> {
        let mut all = caller.local_shards().into_iter().map(|shard| shard.engine.shards().of(name));
        let shards = all.find(|shards| !shards.is_empty())?;
        Some(Self { caller: caller.clone().for_part(), shards })
    }

    /// Finds the parts of a resource. Returns `None` unless it is spread over several shards.
    pub(crate) fn if_spread(caller: &Caller, name: &ResourceName) -> Option<Self> {
        Self::find(caller, name).filter(|parts| parts.shards.len() > 1)
    }

    /// Finds the parts of a deployment's dead-letter topic, which may be in more shards than the
    /// deployment. Returns `None` unless that topic is spread.
    pub(crate) fn for_dead_letters(caller: &Caller, name: &DeploymentName) -> Option<Self> {
        let shards = caller.identity().home().engine.shards();
        let topic = shards.with_definitions(|catalog| catalog.settings(name)?.dlq().cloned())?;
        Self::if_spread(caller, &ResourceName::Topic(topic))
    }

    /// Returns the future that runs an operation in the shards that it concerns, or `None` if the
    /// operation needs no coordination.
    pub(crate) fn coordinate(
        caller: &Caller,
        operation: &dyn erased::Operation,
    ) -> Option<Work<Response>> {
        if caller.is_part() || caller.identity().peer().service.shard_count() == 1 {
            return None;
        }
        let request = operation.to_request()?;
        let parts = Self::for_request(caller, &request, operation)?;
        let work: Work<Response> = Box::pin(async move { parts.run(request).await });
        Some(if operation.effect() == Effect::Admin { run_to_end(work) } else { work })
    }

    /// Finds the shards that a request concerns, or `None` if one shard can serve it alone.
    fn for_request(
        caller: &Caller,
        request: &Request,
        operation: &dyn erased::Operation,
    ) -> Option<Self> {
        use Request as R;
        let subject = operation.permission().subject();
        match request {
            R::ReplayShow(ops::ReplayShow { replay, .. })
            | R::ReplayConfirm(ops::ReplayConfirm { replay, .. })
            | R::ReplaySet(ops::ReplaySet { replay, .. }) => Self::for_replay(caller, *replay),
            R::DlqLs(ops::DlqLs { name, .. })
            | R::DlqRedrive(ops::DlqRedrive { name, .. })
            | R::DlqPurge(ops::DlqPurge { name, .. }) => Self::for_dead_letters(caller, name),
            // These begin in the controller shard, and continue in the shards of the resource.
            R::TopicAlter(_)
            | R::TopicWebhook(_)
            | R::ReplayStart(_)
            | R::ModuleResume(ops::ModuleResume { skip_lost: true, .. }) => {
                Self::find(caller, &subject?)?.with_controller()
            }
            _ if operation.properties().scope == Scope::Owner => Self::if_spread(caller, &subject?),
            _ => None,
        }
    }

    /// The shards that have a part, beginning with the shard of partition 0.
    pub(crate) fn into_shards(self) -> Vec<ShardId> {
        self.shards
    }

    fn forwarder(&self) -> Forwarder<'_> {
        Forwarder::new(&self.caller)
    }

    /// Puts the controller shard first, even if it has no part. Returns `None` if no other shard
    /// has a part.
    fn with_controller(mut self) -> Option<Self> {
        self.shards.retain(|shard| *shard != ShardId::CONTROLLER);
        self.shards.insert(0, ShardId::CONTROLLER);
        (self.shards.len() > 1).then_some(self)
    }

    /// The shard of a partition, or of a stream module's lane.
    pub(crate) fn shard_of(&self, partition: u32) -> ShardId {
        shard_of_partition(&self.shards, partition)
    }

    /// Rejects an invalid request before it is sent to any shard. Returns `fault` only if the
    /// caller has the permission, and otherwise the denial, so that only an authorized caller
    /// learns that the resource exists.
    fn reject(&self, operation: &'static str, permission: &Permission<'_>, fault: Fault) -> Fault {
        let cx = match permission.subject() {
            Some(name) => Context::for_resource(&self.caller, || name),
            None => Context::in_any_shard(&self.caller),
        };
        let rejected = cx.look_up(operation, permission, || Err::<(), _>(fault));
        rejected.err().unwrap_or_else(mismatch)
    }

    /// Runs a request on one shard.
    async fn send(&self, shard: ShardId, request: Request) -> Result<Response> {
        self.forwarder().call_shard(shard, &ForwardedRequest::operation(request)).await
    }

    /// Runs an operation on one shard.
    pub(crate) async fn one<O: Control>(
        &self,
        shard: ShardId,
        operation: O,
    ) -> Result<O::Response> {
        self.send(shard, operation.into()).await?.try_into().map_err(|_| mismatch())
    }

    /// Runs an operation in all shards, and returns their responses in the order of the shards. The
    /// first shard runs it before the others, so that a request which it rejects changes nothing,
    /// and is denied only once.
    ///
    /// # Errors
    /// The first failure. If a change has succeeded in another shard, the error says so.
    pub(crate) async fn all<O: Control>(&self, operation: O) -> Result<Vec<O::Response>> {
        let is_change = operation.effect() != Effect::Read;
        let responses = self.send_all(operation.into(), is_change).await?;
        responses.into_iter().map(|response| response.try_into().map_err(|_| mismatch())).collect()
    }

    async fn send_all(&self, request: Request, is_change: bool) -> Result<Vec<Response>> {
        let mut responses = vec![self.send(self.shards[0], request.clone()).await?];
        let others = &self.shards[1..];
        let results = join_all(others.iter().map(|shard| self.send(*shard, request.clone()))).await;
        for (shard, result) in others.iter().zip(results) {
            match result {
                Ok(response) => responses.push(response),
                Err(fault) if is_change => {
                    let first = self.shards[0];
                    let context = format!(
                        "done in shard {first} and perhaps others, but not in shard {shard}"
                    );
                    return Err(after_change(fault, &context));
                }
                Err(fault) => return Err(fault),
            }
        }
        Ok(responses)
    }

    /// Sends a request to the shards that it concerns, and merges their responses.
    async fn run(&self, request: Request) -> Result<Response> {
        use Request as R;
        Ok(match request {
            R::TopicDescribe(op) => self.describe_topic(op.topic).await?.into(),
            R::TopicAlter(ref op) => self.change_topic(op.topic.clone(), request).await?.into(),
            R::TopicWebhook(ref op) => self.change_topic(op.topic.clone(), request).await?.into(),
            R::ModuleDescribe(op) => self.describe_deployment(op).await?.into(),
            R::ModuleVersions(op) => self.versions(op).await?.into(),
            R::ModuleResume(op) => self.skip_lost(op).await?.into(),

            // These concern one partition, so its shard serves them alone.
            R::DlqLs(ref op) => self.send(self.shard_of(op.partition), request).await?,
            R::DlqRedrive(ref op) => self.send(self.shard_of(op.partition), request).await?,
            R::DlqPurge(ref op) => self.send(self.shard_of(op.partition), request).await?,
            R::StateWait(ref op) => self.send(self.shard_of(op.record.partition), request).await?,

            R::Trace(ref op) => self.send(self.shard_of(op.partition), request).await?,
            R::TraceOf(op) => self.decisions(op.0).await?.into(),

            R::ModuleAdvance(op) => self.advance_watermark(op).await?.into(),
            R::ModuleReset(op) => self.reset(op).await?.into(),
            R::QueueSeek(op) => self.seek(op).await?.into(),
            R::ModuleLogs(op) => self.logs(op).await?.into(),
            R::StateRead(op) => self.read_state(*op.0).await?.into(),

            R::QueuePoll(op) => self.poll_reply(*op.0).await?.into(),
            R::QueuePending(op) => self.pending(op).await?.into(),
            R::QueueRelease(op) => self.release(op).await?.into(),

            R::ReplayStart(op) => Box::pin(self.start_replay(op.0)).await?.into(),
            R::ReplayConfirm(op) => self.confirm_repair(op).await?.into(),

            R::ReplaySince(op) => self.version_start(op).await?.into(),
            R::ReplayShow(op) => self.show_replay(op).await?.into(),
            R::ReplaySet(op) => self.set_replay(op).await?.into(),
            // The shard of partition 0 has the delayed records of a topic.
            _ => self.send(self.shards[0], request).await?,
        })
    }
}
