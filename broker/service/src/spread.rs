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

use std::collections::BTreeSet;

use futures_util::future::{BoxFuture, join_all};
use logmill_engine::{Engine, Error, StateError};
use logmill_model::internal::{ResourceName, shard_of_partition};
use logmill_model::{DeploymentName, ShardId};
use logmill_wire::{Control, Effect, Fault, Request, Response, ops};

use crate::Result;
use crate::caller::{Caller, Context, Work};
use crate::dispatch::erased;
use crate::forwarding::calls::{ForwardedRequest, mismatch};
use crate::operation::Scope;
use crate::permission::Permission;

/// Coordinates a change on its own task, so that a disconnect cannot stop it between two shards.
pub(crate) fn run_to_end<T, E>(
    work: BoxFuture<'static, Result<T, E>>,
) -> BoxFuture<'static, Result<T, E>>
where
    T: Send + 'static,
    E: From<Fault> + Send + 'static,
{
    Box::pin(async move {
        match tokio::spawn(work).await {
            Ok(result) => result,
            Err(_) => Err(Fault::from(StateError::Panicked("an operation panicked")).into()),
        }
    })
}

/// The fault of one shard, when others may have changed.
pub(crate) fn after_change(mut fault: Fault, context: &str) -> Fault {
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
    /// From that of partition 0 on.
    shards: Vec<ShardId>,
}

impl Caller {
    /// The parts of a resource that a shard of the caller knows.
    fn all_parts(&self, name: &ResourceName) -> Option<Parts> {
        let mut all = self.contexts().map(|cx| cx.engine().shards().of(name));
        let shards = all.find(|shards| !shards.is_empty())?;
        Some(Parts { caller: self.clone().for_part(), shards })
    }

    /// Like [`all_parts`](Self::all_parts), if there are several.
    pub(crate) fn parts(&self, name: &ResourceName) -> Option<Parts> {
        self.all_parts(name).filter(|parts| parts.shards.len() > 1)
    }

    /// The parts of a deployment's dead-letter topic, which may be more than its own.
    pub(crate) fn dead_letter_parts(&self, name: &DeploymentName) -> Option<Parts> {
        let topic = self
            .home()
            .engine
            .shards()
            .with_definitions(|catalog| catalog.settings(name)?.dlq().cloned())?;
        self.parts(&ResourceName::Topic(topic))
    }

    /// Coordinates an operation, if it needs that.
    pub(crate) fn spread(&self, operation: &dyn erased::Operation) -> Option<Work<Response>> {
        if self.is_part() || self.peer().service.shard_count() == 1 {
            return None;
        }
        let work = self.coordinate(operation)?;
        Some(if operation.effect() == Effect::Admin { run_to_end(work) } else { work })
    }

    fn coordinate(&self, operation: &dyn erased::Operation) -> Option<Work<Response>> {
        use Request as R;
        let request = operation.to_request()?;
        let subject = operation.permission().subject();
        let parts = match &request {
            R::ReplayShow(ops::ReplayShow { replay, .. })
            | R::ReplayConfirm(ops::ReplayConfirm { replay, .. })
            | R::ReplaySet(ops::ReplaySet { replay, .. }) => self.replay_parts(*replay),
            R::DlqLs(ops::DlqLs { name, .. })
            | R::DlqRedrive(ops::DlqRedrive { name, .. })
            | R::DlqPurge(ops::DlqPurge { name, .. }) => self.dead_letter_parts(name),
            // These begin in the controller shard, and continue in those of the resource.
            R::TopicAlter(_)
            | R::TopicWebhook(_)
            | R::ReplayStart(_)
            | R::ModuleResume(ops::ModuleResume { skip_lost: true, .. }) => {
                self.all_parts(&subject?)?.with_controller()
            }
            _ if operation.properties().scope == Scope::Owner => self.parts(&subject?),
            _ => None,
        }?;
        Some(Box::pin(async move { parts.run(request).await }))
    }
}

impl Context {
    /// The shards that must apply a change of a resource.
    pub(crate) fn affected_shards(&self, name: Option<&ResourceName>) -> BTreeSet<ShardId> {
        let find = |name| {
            self.engine().shards().with_definitions(|catalog| catalog.shards_affected_by(name))
        };
        name.map(find).unwrap_or_default()
    }

    /// Waits until these shards have applied all changes of the catalog so far.
    pub(crate) async fn wait_for_replicas(
        &self,
        shards: BTreeSet<ShardId>,
    ) -> std::result::Result<(), Error> {
        let others = Vec::from_iter(shards.into_iter().filter(|shard| *shard != self.shard.id()));
        if others.is_empty() {
            return Ok(());
        }
        let waiting = self.engine().shards().wait_for_replicas(&others);
        self.shard.unless_stopping(waiting).await.map_err(|_| StateError::Unknown)?
    }
}

impl Parts {
    /// Puts the controller shard first, also if it has no part. None if there is no other.
    fn with_controller(mut self) -> Option<Self> {
        self.shards.retain(|shard| *shard != ShardId::CONTROLLER);
        self.shards.insert(0, ShardId::CONTROLLER);
        (self.shards.len() > 1).then_some(self)
    }

    /// The shard of a partition, or of a stream module's lane.
    pub(crate) fn shard_of(&self, partition: u32) -> ShardId {
        shard_of_partition(&self.shards, partition)
    }

    /// Rejects a request that no shard gets to authorize. Only an authorized caller learns that the resource
    /// exists.
    fn reject(&self, operation: &'static str, permission: &Permission<'_>, fault: Fault) -> Fault {
        let subject = permission.subject();
        let has_part =
            |engine: &Engine| subject.as_ref().is_some_and(|name| engine.shards().has_part(name));
        let rejected =
            self.caller.route(has_part).look_up(operation, permission, || Err::<(), _>(fault));
        rejected.err().unwrap_or_else(mismatch)
    }

    /// Runs a request on one shard.
    async fn send(&self, shard: ShardId, request: Request) -> Result<Response> {
        self.caller.call_shard(shard, &ForwardedRequest::operation(request)).await
    }

    /// Runs an operation on one shard.
    pub(crate) async fn one<O: Control>(
        &self,
        shard: ShardId,
        operation: O,
    ) -> Result<O::Response> {
        self.send(shard, operation.into()).await?.try_into().map_err(|_| mismatch())
    }

    /// Runs an operation on all shards, and returns their responses in order. One shard goes first, so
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
        let mut responses = vec![self.send(self.shards[0], request.clone()).await?];
        let others = &self.shards[1..];
        let results = join_all(others.iter().map(|shard| self.send(*shard, request.clone()))).await;
        for (shard, result) in others.iter().zip(results) {
            responses.push(result.map_err(|fault| {
                let context = format!(
                    "done in shard {} and perhaps others, but not in shard {shard}",
                    self.shards[0]
                );
                if is_change { after_change(fault, &context) } else { fault }
            })?);
        }
        Ok(responses)
    }

    /// Sends each operation to the shards that it concerns.
    async fn run(&self, request: Request) -> Result<Response> {
        use Request as R;
        Ok(match request {
            R::TopicDescribe(op) => self.describe_topic(op.topic).await?.into(),
            R::TopicAlter(ref op) => self.change_topic(op.topic.clone(), request).await?.into(),
            R::TopicWebhook(ref op) => self.change_topic(op.topic.clone(), request).await?.into(),
            R::ModuleDescribe(op) => self.describe_deployment(op).await?.into(),
            R::ModuleVersions(op) => self.versions(op).await?.into(),
            R::ModuleResume(op) => self.skip_lost(op).await?.into(),

            // The partition's shard has all of it.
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

            R::ReplayShow(op) => self.show_replay(op).await?.into(),
            R::ReplaySet(op) => self.set_replay(op).await?.into(),
            // The shard of partition 0 has the delayed records of a topic.
            _ => self.send(self.shards[0], request).await?,
        })
    }
}
