//! A client's request in one shard: the checks before it runs, and before its result is returned.
//!
//! A *shard* is a log with one owning broker, and its *engine* runs requests. A *local* shard is one
//! that this broker owns. The *controller* shard commits the *catalog* of topics and deployments,
//! and every other shard has a replica of it. A shard can fail over to another broker at any time,
//! so a result is *confirmed* before it is returned: the engine checks that this broker still owned
//! the shard after the result was computed. A *fault* is an error in the form that clients get.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use logmill_engine::{Engine, Error, Observed, Principal, Removal, StateError};
use logmill_model::internal::ResourceName;
use logmill_model::{DeploymentName, ShardId, TopicName};
use logmill_wire::{Effect, Fault};

use crate::Result;
use crate::audit::removal_detail;
use crate::caller::Caller;
use crate::identity::Identity;
use crate::permission::Permission;
use crate::redaction::Redactor;
use crate::service::Service;
use crate::shard::Shard;

/// A caller, and the local shard in which its request runs.
#[derive(Clone)]
pub struct Context {
    pub(crate) caller: Caller,
    pub(crate) shard: Arc<Shard>,
    /// Receives the text for the audit entry that lists the topics and deployments which the
    /// operation has deleted along with its resource. `None` if the operation is not audited.
    pub(crate) removed: Option<Arc<OnceLock<String>>>,
}

impl Context {
    pub(crate) fn new(caller: Caller, shard: Arc<Shard>) -> Self {
        Self { caller, shard, removed: None }
    }

    /// A context in the caller's first local shard, for a request that any shard can serve.
    pub(crate) fn in_any_shard(caller: &Caller) -> Self {
        Self::new(caller.clone(), caller.local_shards().swap_remove(0))
    }

    /// A context in the controller shard, which coordinates consumer groups and transactions. Fails
    /// with `ErrorCode::OtherShard` unless the caller can use that shard locally.
    pub(crate) fn in_coordinator(caller: &Caller) -> Result<Self> {
        // The shards are ordered by ID, so the controller is the first if it is local.
        let cx = Self::in_any_shard(caller);
        cx.engine().require_controller()?;
        Ok(cx)
    }

    /// A context in the first local shard that has a part of a resource. If none has, it is in the
    /// first local shard, whose errors name the resource's shard. `name` is called only if there
    /// are several shards to choose from.
    pub(crate) fn for_resource(caller: &Caller, name: impl FnOnce() -> ResourceName) -> Self {
        let mut shards = caller.local_shards();
        let mut chosen = 0;
        if shards.len() > 1 {
            let name = name();
            let has_part = |shard: &Arc<Shard>| shard.engine.shards().has_part(&name);
            chosen = shards.iter().position(has_part).unwrap_or(0);
        }
        Self::new(caller.clone(), shards.swap_remove(chosen))
    }

    /// A context in the shard of a partition, if the caller can use that shard locally. Otherwise it
    /// stays in this shard, whose errors name the partition's shard.
    pub(crate) fn for_partition(&self, topic: &TopicName, partition: u32) -> Self {
        if !self.caller.is_pinned()
            && let Some(id) = self.remote_shard(topic, partition)
            && let Some(shard) = self.service().shard(id)
            && shard.engine.topics().id(topic).is_ok()
        {
            return Self::new(self.caller.clone(), shard);
        }
        Self::new(self.caller.clone(), Arc::clone(&self.shard))
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.shard.engine
    }

    pub(crate) fn identity(&self) -> &Identity {
        self.caller.identity()
    }

    pub(crate) fn principal(&self) -> &Principal {
        self.identity().principal()
    }

    pub(crate) fn service(&self) -> &Service {
        &self.identity().peer().service
    }

    /// The redactor that hides from this caller what it may not see in this shard.
    pub(crate) fn redactor(&self) -> Redactor<'_> {
        Redactor::new(self.principal(), self.engine())
    }

    /// The shard of a partition, if this shard knows the topic and another shard has the partition.
    pub(crate) fn remote_shard(&self, topic: &TopicName, partition: u32) -> Option<ShardId> {
        let record = self.engine().topics().record(topic).ok()?;
        if partition >= record.partitions {
            return None;
        }
        record.remote_shard(partition)
    }

    /// Whether the caller has a permission. Audits no denial, so it suits filtering a response.
    pub(crate) fn allows(&self, permission: Permission<'_>) -> bool {
        permission.check(self.principal(), self.engine()).is_ok()
    }

    /// Authorizes the opening of a handle, such as a topic's writer, and counts it in the metrics
    /// as `operation`. Returns the context for the handle to keep.
    pub(crate) fn open(self, operation: &'static str, permission: &Permission<'_>) -> Result<Self> {
        self.look_up(operation, permission, || Ok(()))?;
        Ok(self)
    }

    /// Runs `find` if the caller has a permission, and counts the result in the metrics as
    /// `operation`.
    pub(crate) fn look_up<T>(
        &self,
        operation: &'static str,
        permission: &Permission<'_>,
        find: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let identity = self.identity();
        let authorized = identity.authorize(&self.shard, operation, Effect::Read, permission);
        identity.count(operation, authorized.and_then(|()| find()))
    }

    /// Within [`Caller::retry_on_conflict`], notes the current definition of a deployment, so that
    /// the request's later change of the catalog fails with a conflict if that definition has
    /// changed. Call it before looking the deployment up, so that a change in between is a conflict
    /// too.
    pub(crate) fn observe_deployment(&self, name: &DeploymentName) {
        self.caller.attempt().observe(|| {
            self.engine().shards().with_definitions(|catalog| Observed::deployment(catalog, name))
        });
    }

    /// Lists the resources that an operation has deleted along with its own in its audit entry, even
    /// if the operation then fails. The response cannot carry that list, since the caller may not be
    /// allowed to see these names.
    pub(crate) fn audit_removal(&self, removal: &Removal) {
        if let Some(removed) = &self.removed {
            removed.get_or_init(|| removal_detail(removal));
        }
    }

    /// Converts an engine error to the fault for this caller. An error for a missing name becomes a
    /// redirect if another shard has that name, and the names of resources that the caller may not
    /// see are removed. Only an administrator gets paths and URLs.
    pub(crate) fn fault(&self, error: Error) -> Fault {
        let error = self.engine().redirect(error);
        let mut text = self.redactor().redacted_text(&error);
        if text.is_none() && self.principal().is_administrator() {
            text = Some(error.to_string());
        }

        let fault = Fault::from(error);
        match text {
            // `Fault::new` truncates the text.
            Some(text) => Fault { text: Fault::new(fault.code, text).text, ..fault },
            None => fault,
        }
    }

    /// Returns a result once it is certain that this broker still owned the shard when the result was
    /// computed, so that no read is stale.
    pub(crate) async fn confirmed<T>(&self, result: Result<T, Error>) -> Result<T> {
        self.engine().confirm().await.and(result).map_err(|error| self.fault(error))
    }

    /// Like [`confirmed`](Self::confirmed), for an operation that is not safe to retry. If the
    /// operation may have committed before the shard was lost, the fault reports an unknown outcome
    /// instead of claiming that it had no effect.
    pub(crate) async fn confirmed_write<T>(&self, result: Result<T, Error>) -> Result<T> {
        let may_have_committed = !result.as_ref().is_err_and(Error::has_no_side_effects);
        let result = match self.engine().confirm().await {
            Ok(()) => result,
            Err(Error::State(StateError::ShuttingDown)) if may_have_committed => {
                Err(StateError::Unknown.into())
            }
            Err(error) => Err(error),
        };
        result.map_err(|error| self.fault(error))
    }

    /// Awaits `work`, such as a long poll. Fails as soon as the shard stops or the caller's token
    /// becomes invalid.
    pub(crate) async fn interruptible<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let has_token = matches!(self.principal(), Principal::Token(_));
        tokio::select! {
            biased;
            done = work => self.identity().verify().map(|()| done),
            () = self.shard.stopping() => Err(Fault::shutting_down()),
            fault = self.identity().revoked(), if has_token => Err(fault),
        }
    }

    /// Waits until the token's quota allows producing. Fails if the token is no longer valid by then.
    pub(crate) async fn ready_to_write(&self) -> Result<()> {
        match self.identity().meter().throttle() {
            Some(throttle) => Box::pin(self.interruptible(throttle.produce.ready())).await,
            None => self.identity().verify(),
        }
    }

    /// The shards that must apply a change of a resource's definition. Empty for `None`.
    pub(crate) fn affected_shards(&self, name: Option<&ResourceName>) -> BTreeSet<ShardId> {
        let Some(name) = name else { return BTreeSet::new() };
        self.engine().shards().with_definitions(|catalog| catalog.shards_affected_by(name))
    }

    /// Waits until these shards have applied all changes of the catalog so far.
    pub(crate) async fn wait_for_replicas(&self, shards: BTreeSet<ShardId>) -> Result<(), Error> {
        let others = Vec::from_iter(shards.into_iter().filter(|shard| *shard != self.shard.id()));
        if others.is_empty() {
            return Ok(());
        }
        let waiting = self.engine().shards().wait_for_replicas(&others);
        self.shard.unless_stopping(waiting).await.map_err(|_| StateError::Unknown)?
    }
}
