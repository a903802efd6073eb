//! Declares, finds and removes queues, topics and bindings, for protocols whose clients manage
//! those themselves, such as AMQP and SNS.
//!
//! A *binding* copies the matching records of its *source* topic to a *destination* topic. An
//! *exchange* is a topic in the role of an AMQP exchange. A *private* queue has a name that the
//! broker generated for one token, and an *exclusive* queue belongs to one connection. A queue's
//! *ready* records are those that wait for a worker. A *deployment* is a named handler of records,
//! such as a queue, a binding or a webhook.
//!
//! All of this runs in shard 0, the *controller*: the log that commits the definitions.
//!
//! *Any right* or *a right* on a resource means `produce`, `consume`, `deploy` or `admin`. The
//! caller's *attempt* is one run of a request in [`Caller::retry_on_conflict`]: it records the
//! request's lookups, and its change fails if one of them is outdated.
//!
//! The `# Errors` sections name error codes in words: *queue locked* means that a queue is
//! exclusive to another connection.

use std::sync::Arc;

use logmill_engine::{
    Binding, BindingEnds, CatalogError, Command, Endpoints, Error, Observed, Outcome,
    OwnerConnection, Principal, QueueDeclaration, QueueState, RemoveIf, SessionRole,
};
use logmill_model::internal::TopicRecord;
use logmill_model::{
    DeploymentName, DeploymentSpec, ExchangeRef, Offset, PrivateKind, PrivateName, Right,
    SecretHeader, ShardId, TopicName,
};
use logmill_wire::ops::TopicCreate;
use logmill_wire::{ErrorCode, Fault, Mode};

use super::queue::any_right;
use super::session::QueueSession;
use crate::caller::Caller;
use crate::caller::attempts::ChangeError;
use crate::context::Context;
use crate::handlers::topology::{LazyConnection, QueueAdvance, QueueSkipReady};
use crate::permission::Permission;
use crate::token::random_token;
use crate::{Result, metrics, unless_missing};

/// How often a declaration is tried while other clients keep creating and deleting the same name.
const DECLARE_TRIES_MAX: usize = 16;

/// One connection's handle to the queues, topics and bindings in shard 0.
///
/// Finding or redeclaring a resource needs any right on it, and creating or removing one needs
/// `deploy`. A binding needs no right on its own name, but `deploy` on its destination and
/// [`Permission::Bind`] on its source. Only changes are audited.
///
/// The connection's exclusive queues are deleted when the last clone of this handle is dropped.
#[derive(Clone)]
pub struct Topology {
    cx: Context,
    connection: LazyConnection,
}

impl Caller {
    /// Opens the handle with which one connection manages queues, topics and bindings.
    ///
    /// # Errors
    /// Not owner, if this broker does not serve shard 0.
    pub fn topology(&self) -> Result<Topology> {
        let shard = self.identity().peer().service.shard(ShardId::CONTROLLER).ok_or_else(|| {
            Fault::new(ErrorCode::NotOwner, "this broker does not own shard 0; try again")
        })?;
        let caller = self.clone().pinned(Arc::clone(&shard));
        Ok(Topology { cx: Context::new(caller, shard), connection: LazyConnection::default() })
    }
}

/// Turns a redirect to another shard into a bad request, since the clients of these protocols
/// cannot follow one.
fn reject_redirect(fault: Fault) -> Fault {
    match fault.code {
        ErrorCode::OtherShard => Fault::bad_request(
            "the queue has a shard offset, so this protocol cannot reach it; use another name",
        ),
        _ => fault,
    }
}

impl Topology {
    /// Generates a name for a queue that is private to the caller's token. The token needs no grant
    /// to use that name.
    ///
    /// # Errors
    /// Internal, if the system's random number generator fails.
    pub fn private_name(&self, kind: PrivateKind) -> Result<String> {
        Ok(kind.name(&random_token()?, self.cx.principal().token_name()))
    }

    /// Describes a queue, and resets the idle time after which it may expire.
    ///
    /// # Errors
    /// Forbidden, unknown deployment, queue locked; bad request if the deployment is not a queue,
    /// or is spread over shards.
    pub async fn queue(&self, name: &DeploymentName) -> Result<QueueState> {
        self.queue_for(name, Right::Consume).await
    }

    /// Like [`queue`](Self::queue), but a denial names the `needed` right, which the caller's request
    /// requires next.
    ///
    /// # Errors
    /// As [`queue`](Self::queue). To a producer, the private queue of another token is locked.
    pub async fn queue_for(&self, name: &DeploymentName, needed: Right) -> Result<QueueState> {
        let granted = any_right(&self.cx, name);
        // Any producer may reply to a private queue, so it may also learn whether the queue still exists.
        if granted.is_none()
            && PrivateName::parse(name.as_str()).is_some()
            && self.cx.principal().has(Right::Produce)
        {
            let find = || -> Result<QueueState, Error> {
                self.cx.engine().queues().settings(name)?;
                Err(CatalogError::QueueLocked(name.clone()).into())
            };
            return self.find("queue.open", &Permission::AnyTopic(Right::Produce), find).await;
        }

        let right = granted.unwrap_or(needed);
        let find = || self.cx.engine().queues().state(name, self.connection.get());
        self.find("queue.open", &Permission::LocalQueue(right, name), find).await
    }

    /// Creates a queue with its topic in one commit, or returns the existing queue of that name
    /// unchanged.
    ///
    /// # Errors
    /// As [`queue`](Self::queue); deployment rejected or bad request for invalid settings; quota
    /// exceeded.
    pub async fn declare_queue(&self, declaration: QueueDeclaration) -> Result<QueueState> {
        let declaration = Box::new(declaration);
        let name = &declaration.name;
        let mut found = self.queue_for(name, Right::Deploy).await;
        // Another client may create the queue first, and delete it again before it is described.
        for _ in 0..DECLARE_TRIES_MAX {
            if !found.as_ref().is_err_and(|fault| fault.code == ErrorCode::UnknownDeployment) {
                break;
            }

            if declaration.is_exclusive && self.connection().is_none() {
                let new = self.cx.engine().queues().new_owner_connection()?;
                self.connection.get_or_init(|| new);
            }
            self.delete_if_ended(name).await?;
            let declared =
                self.change(Command::DeclareQueue(declaration.clone(), self.connection())).await?;
            found = self.queue_for(name, Right::Deploy).await;
            if let Some(created) = declared.queue {
                return Ok(match found {
                    Ok(state) if state.id == created.id => QueueState { is_created: true, ..state },
                    // The new queue may have expired already.
                    _ => *created,
                });
            }
        }
        found
    }

    /// Deletes a queue, its topic and the bindings to that topic in one commit. Returns the number
    /// of ready records that the queue had.
    ///
    /// # Errors
    /// As [`queue`](Self::queue); bad request if a condition in `only` does not hold.
    pub async fn remove_queue(&self, name: DeploymentName, only: RemoveIf) -> Result<u64> {
        self.delete_if_ended(&name).await?;
        Ok(self.change(Command::RemoveQueue(name, only, self.connection())).await?.ready)
    }

    /// Skips the ready records of a queue for good, and returns their number. Leased records stay.
    ///
    /// # Errors
    /// As [`queue`](Self::queue); forbidden without the right to consume.
    pub async fn purge_queue(&self, name: DeploymentName) -> Result<u64> {
        let skip = QueueSkipReady { name, connection: Arc::clone(&self.connection) };
        self.cx.caller.call(skip).await.map_err(reject_redirect)
    }

    /// Skips the ready records before an offset, in a queue on one partition. Leased records stay.
    ///
    /// # Errors
    /// As [`queue`](Self::queue); forbidden without `deploy` on the queue's name and its topics,
    /// including its dead-letter topic.
    pub async fn advance_queue(&self, name: DeploymentName, to: Offset) -> Result<()> {
        self.cx.caller.call(QueueAdvance { name, to }).await.map(drop).map_err(reject_redirect)
    }

    /// Opens a consumer's session on a queue, which may be an exclusive queue of this connection.
    ///
    /// # Errors
    /// As [`queue`](Self::queue); forbidden without the right to consume; consumer conflict.
    pub async fn open_session(
        &self,
        name: DeploymentName,
        role: SessionRole,
    ) -> Result<QueueSession> {
        self.queue(&name).await?;
        let queue = self.cx.caller.queues().open(name, Some(Right::Consume))?;
        Box::pin(queue.open_session(role, self.connection.get())).await
    }

    /// Looks up the definition of a topic.
    ///
    /// # Errors
    /// Forbidden, unknown topic.
    pub async fn topic(&self, name: &TopicName) -> Result<Arc<TopicRecord>> {
        self.topic_for(name, Some(Right::Consume)).await
    }

    /// Like [`topic`](Self::topic), but a denial names the `needed` right, which the caller's request
    /// requires next. Pass None for a declaration.
    ///
    /// # Errors
    /// As [`topic`](Self::topic).
    pub async fn topic_for(
        &self,
        name: &TopicName,
        needed: Option<Right>,
    ) -> Result<Arc<TopicRecord>> {
        let find = || {
            let found = self.cx.engine().topics().record(name);
            self.cx.caller.attempt().observe(|| Observed::topic(name, found.as_deref().ok()));
            found
        };
        self.find("topic.open", &Permission::Find(needed, name), find).await
    }

    /// Whether creating the topic `new` for an exchange would hide the topic `existing`, which
    /// already [acts as that exchange](crate::Metadata::acts_as_exchange). The caller needs no
    /// right on `existing`, so the result is `false` unless it may create `new`.
    #[must_use]
    pub fn would_hide(&self, new: &TopicName, existing: &TopicName) -> bool {
        self.cx.principal().require(Right::Deploy, [new]).is_ok()
            && self.cx.caller.metadata().acts_as_exchange(existing, None)
    }

    /// Checks that shard 0 can determine whether a topic exists.
    /// [`Metadata::topic`](crate::Metadata::topic) also reports an unknown topic if the shard
    /// cannot, so call this before dropping the records for a missing topic.
    ///
    /// # Errors
    /// Shutting down, once this broker stops serving the shard; corrupt, if the shard's catalog is
    /// corrupt.
    pub fn require_known_existence(&self, name: &TopicName) -> Result<()> {
        if self.cx.shard.is_stopping() {
            return Err(Fault::shutting_down());
        }
        match self.cx.engine().topics().record(name) {
            Ok(_) | Err(Error::Catalog(CatalogError::UnknownTopic(_))) => Ok(()),
            Err(error) => Err(self.cx.fault(error)),
        }
    }

    /// Waits until it is certain that this broker still owned shard 0 during the earlier lookups.
    /// Call this before acknowledging records that were dropped because of a lookup, since no
    /// commit proves ownership for them.
    ///
    /// # Errors
    /// Shutting down, if another broker owns the shard now; unknown, if the cluster's store does
    /// not respond.
    pub async fn confirm_ownership(&self) -> Result<()> {
        self.cx.confirmed(Ok(())).await
    }

    /// Lists the topics whose names start with `prefix` and on which the caller has a right, sorted
    /// by name.
    ///
    /// # Errors
    /// Unauthenticated, shutting down.
    pub async fn topics(&self, prefix: &str) -> Result<Vec<(TopicName, Arc<TopicRecord>)>> {
        let find = || {
            let mut topics = self.cx.engine().topics().records_with_prefix(prefix);
            topics.retain(|(name, _)| self.cx.principal().sees(name));
            Ok(topics)
        };
        self.find("topic.ls", &Permission::Authenticated, find).await
    }

    /// Creates the topic of `request` and returns `None`, or returns the existing topic of that name unchanged.
    ///
    /// # Errors
    /// Forbidden; bad request for invalid settings.
    pub async fn declare_topic(&self, request: TopicCreate) -> Result<Option<Arc<TopicRecord>>> {
        let new = Box::new(request);
        let name = &new.topic;
        // Another client may create the topic first, and delete it again before it is described.
        for _ in 0..DECLARE_TRIES_MAX {
            if let Some(existing) = unless_missing(self.topic_for(name, None).await)? {
                return Ok(Some(existing));
            }
            let declared = self.change(Command::DeclareTopic(new.clone())).await?;
            if !declared.report.exists {
                return Ok(None);
            }
        }
        self.topic(name).await.map(Some)
    }

    /// Deletes a topic with the bindings to and from it in one commit. This needs only `deploy`, and not
    /// `admin`, so pass only names that the protocol creates with [`declare_topic`](Self::declare_topic).
    ///
    /// # Errors
    /// Forbidden, unknown topic; topic in use if another kind of deployment uses it, or `if_unused` is set
    /// and it is the source of a binding.
    pub async fn remove_topic(&self, topic: TopicName, if_unused: bool) -> Result<()> {
        self.change(Command::RemoveTopic { topic, if_unused }).await.map(drop)
    }

    /// Lifts the restriction on an exchange's `alternate`, the exchange that gets its unrouted
    /// records.
    ///
    /// An alternate's name can stand for two topics, and is restricted to one if the exchange's
    /// creator had no right on the other. This does nothing if there is no restriction, or the
    /// caller lacks the rights to lift it.
    ///
    /// # Errors
    /// Unknown topic.
    pub async fn widen_alternate(&self, topic: TopicName, alternate: &ExchangeRef) -> Result<()> {
        let principal = self.cx.principal();
        if alternate.only.is_some()
            && principal.allows(Right::Deploy, &topic)
            && principal.authorize_widening(alternate).is_ok()
        {
            self.change(Command::WidenAlternate(topic)).await?;
        }
        Ok(())
    }

    /// Creates a binding, or leaves an existing binding unchanged. Returns whether the binding is
    /// new. `ends` describes its source and destination as the caller has found them, and the
    /// binding is created only if that still holds.
    ///
    /// `ends` can also [list topics](BindingEnds::declared) to create with the binding. That needs
    /// no further right, so list only topics that the protocol predefines, with no settings from
    /// the client.
    ///
    /// # Errors
    /// Forbidden, unknown topic, queue locked, quota exceeded; deployment rejected for invalid
    /// conditions, or if source and destination are the same; unknown deployment if the destination
    /// queue was deleted.
    pub async fn bind_between(&self, binding: Binding, ends: BindingEnds) -> Result<bool> {
        let binding = Box::new(binding);
        let ends = Box::new(ends);
        let to = Permission::Find(Some(Right::Deploy), &binding.destination);
        self.cx.caller.authorize("binding.open", &to)?;

        let from =
            Permission::Find(Some(Principal::right_to_bind(&binding.source)), &binding.source);
        let find = || self.cx.engine().reports().is_bound(&binding, self.connection.get());
        if self.find("binding.open", &from, find).await? {
            return Ok(false);
        }

        Ok(!self.change(Command::Bind(binding, ends, self.connection())).await?.report.exists)
    }

    /// Deletes a binding, and returns whether it existed. Here and in [`remove_topic`](Self::remove_topic), the
    /// binding of an SNS subscription is deleted with its webhook and unused topics.
    ///
    /// # Errors
    /// Forbidden, queue locked.
    pub async fn unbind(&self, name: DeploymentName) -> Result<bool> {
        Ok(self.change(Command::Unbind(name, self.connection())).await?.report.exists)
    }

    /// Looks up a binding. Returns `None` unless it exists and the caller has a right on both of
    /// its topics.
    ///
    /// # Errors
    /// Unauthenticated, shutting down.
    pub async fn binding(&self, name: &DeploymentName) -> Result<Option<Binding>> {
        let find = || {
            self.cx.observe_deployment(name);
            let binding = self.cx.engine().reports().binding(name);
            Ok(binding.filter(|binding| self.sees(binding)))
        };
        self.find("binding.open", &Permission::Authenticated, find).await
    }

    /// Lists the bindings from `source`, or from all topics for `None`, sorted by name. Omits a
    /// binding unless the caller has a right on both of its topics.
    ///
    /// # Errors
    /// Unauthenticated, shutting down.
    pub async fn bindings(&self, source: Option<&TopicName>) -> Result<Vec<Binding>> {
        let find = || {
            let mut bindings = self.cx.engine().reports().bindings(source);
            bindings.retain(|binding| self.sees(binding));
            Ok(bindings)
        };
        self.find("binding.ls", &Permission::Authenticated, find).await
    }

    /// Makes the change of the caller's [attempt](Caller::retry_on_conflict) fail with a conflict
    /// if the topic's subscriptions for these endpoints change meanwhile. Call it before listing
    /// the subscriptions. The whole list is not made a precondition, since unrelated requests would
    /// then conflict.
    pub fn observe_subscriptions(&self, topic: &TopicName, endpoints: Endpoints) {
        let shards = self.cx.engine().shards();
        self.cx.caller.attempt().observe(|| {
            shards.with_definitions(|catalog| Observed::subscriptions(catalog, topic, endpoints))
        });
    }

    /// Whether `source` has a binding that satisfies `relevant`, and that
    /// [`bindings`](Self::bindings) hides from the caller. Only a caller with the admin right on
    /// the topic may learn that.
    ///
    /// # Errors
    /// Forbidden, unauthenticated, shutting down.
    pub async fn hides_binding(
        &self,
        source: &TopicName,
        relevant: impl Fn(&Binding) -> bool,
    ) -> Result<bool> {
        let find = || {
            let bindings = self.cx.engine().reports().bindings(Some(source));
            Ok(bindings.iter().any(|binding| !self.sees(binding) && relevant(binding)))
        };
        self.find("binding.ls", &Permission::Topic(Right::Admin, source), find).await
    }

    /// Returns the settings of a deployment without its secrets, or `None` unless it exists and the
    /// caller may manage it. This is meant as a part of another lookup, so it is not counted in the
    /// metrics, and audits no denial.
    ///
    /// # Errors
    /// As [`confirm_ownership`](Self::confirm_ownership).
    pub async fn deployment_settings(
        &self,
        name: &DeploymentName,
    ) -> Result<Option<DeploymentSpec>> {
        self.cx.observe_deployment(name);
        let found = self.cx.engine().reports().displayed_settings(name);
        let is_visible = found.is_some() && self.cx.allows(Permission::Deployment(name));
        let visible = if is_visible { found } else { None };
        self.cx.confirmed(Ok(visible)).await
    }

    /// Lists the queues and webhooks that read `source`, or any topic for `None`, sorted by name,
    /// with their settings but without secrets. Includes only the queues on which the caller has a
    /// right, and the webhooks that it may manage.
    ///
    /// # Errors
    /// Unauthenticated, shutting down.
    pub async fn subscribers(
        &self,
        source: Option<&TopicName>,
    ) -> Result<Vec<(DeploymentName, DeploymentSpec)>> {
        let find = || {
            let mut all = self.cx.engine().reports().subscribers(source);
            all.retain(|(name, settings)| self.sees_subscriber(name, settings));
            Ok(all)
        };
        self.find("queue.ls", &Permission::Authenticated, find).await
    }

    /// Returns the settings of one queue or webhook without its secrets, or `None` unless
    /// [`subscribers`](Self::subscribers) would list it.
    ///
    /// # Errors
    /// Unauthenticated, shutting down.
    pub async fn subscriber(&self, name: &DeploymentName) -> Result<Option<DeploymentSpec>> {
        let find = || {
            self.cx.observe_deployment(name);
            let found = self.cx.engine().reports().displayed_settings(name);
            Ok(found.filter(|settings| self.sees_subscriber(name, settings)))
        };
        self.find("queue.open", &Permission::Authenticated, find).await
    }

    /// Whether any deployment has this name, even one that the caller may not see. Reveal that only to a client
    /// that could create it.
    #[must_use]
    pub fn is_taken(&self, name: &DeploymentName) -> bool {
        self.cx.observe_deployment(name);
        self.cx.engine().reports().displayed_settings(name).is_some()
    }

    fn sees_subscriber(&self, name: &DeploymentName, settings: &DeploymentSpec) -> bool {
        match settings.queue() {
            Some(_) => any_right(&self.cx, name).is_some(),
            None => settings.webhook().is_some() && self.cx.allows(Permission::Deployment(name)),
        }
    }

    /// Returns encrypted credentials for a subscriber's webhook and URL that the broker can still
    /// decrypt: the `stored` ones, or else the ones that the webhook was given since. Returns
    /// `None` if neither can be decrypted.
    #[must_use]
    pub fn readable_credentials(
        &self,
        webhook: &DeploymentName,
        url: &str,
        stored: &SecretHeader,
    ) -> Option<SecretHeader> {
        self.cx.engine().reports().readable_header(webhook, url, stored)
    }

    fn sees(&self, binding: &Binding) -> bool {
        self.cx.principal().sees(&binding.source) && self.cx.principal().sees(&binding.destination)
    }

    /// Runs the lookup `find` if the caller has a permission, confirms that this broker still owns
    /// the shard, and counts the result in the metrics as `operation`.
    async fn find<T>(
        &self,
        operation: &'static str,
        permission: &Permission<'_>,
        find: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T> {
        self.cx.caller.authorize(operation, permission)?;
        let found = self.cx.confirmed(find()).await;
        self.cx.identity().count(operation, found)
    }

    /// Makes several changes in one commit, and returns the outcome of each. Each command needs the
    /// same right as the method with the same effect.
    ///
    /// # Errors
    /// The error of the first command that is rejected, in which case none is applied. Overloaded
    /// if a lookup of the caller's [attempt](Caller::retry_on_conflict) is outdated.
    pub async fn apply(&self, commands: Vec<Command>, mode: Mode) -> Result<Vec<Outcome>> {
        let attempt = self.cx.caller.attempt();
        let applied = self.apply_if_current(commands, mode, attempt.observed()).await;
        applied.map_err(|error| attempt.note_failure(error))
    }

    /// Like [`apply`](Self::apply), but only if the `observed` lookups would still have the same results.
    pub(crate) async fn apply_if_current(
        &self,
        mut commands: Vec<Command>,
        mode: Mode,
        observed: Vec<Observed>,
    ) -> Result<Vec<Outcome>, ChangeError> {
        let Some((operation, ..)) = commands.first().map(|command| self.cx.describe(command))
        else {
            return Ok(Vec::new());
        };
        let count = commands.len();
        if !observed.is_empty() {
            commands.push(Command::Expect(observed));
        }

        let applied = match self.cx.apply(commands, mode, None).await {
            Ok(mut outcomes) => {
                outcomes.truncate(count);
                Ok(outcomes)
            }
            Err(ChangeError::Failed(fault)) => Err(Error::Fault(Box::new(fault))),
            Err(ChangeError::Conflict) => {
                // A broker that has lost the shard reports that, since its catalog may be stale.
                let error = match self.cx.confirmed(Ok(())).await {
                    Ok(()) => ChangeError::Conflict,
                    Err(fault) => ChangeError::Failed(fault),
                };
                let protocol = self.cx.identity().peer().protocol;
                metrics::request(operation, protocol, error.code().name());
                return Err(error);
            }
        };
        let confirmed = self.cx.confirmed_write(applied).await;
        Ok(self.cx.identity().count(operation, confirmed)?)
    }

    async fn change(&self, command: Command) -> Result<Outcome> {
        Ok(self.apply(vec![command], Mode::default()).await?.swap_remove(0))
    }

    /// The ID by which commands name this connection as the owner of exclusive queues. `None` until
    /// the connection declares its first exclusive queue.
    #[must_use]
    pub fn connection(&self) -> Option<u64> {
        self.connection.get().map(OwnerConnection::id)
    }

    /// Deletes a topic whose expiry has passed, without waiting for the broker's periodic check. This needs no right,
    /// since the expiry was authorized when it was set.
    ///
    /// # Errors
    /// If the change of the catalog cannot be committed, for example during a shutdown.
    pub async fn delete_if_expired(&self, topic: &TopicName) -> Result<()> {
        let deleted = self.cx.engine().executor().delete_if_expired(topic).await;
        deleted.map_err(|error| self.cx.fault(error))
    }

    /// Deletes a queue whose lifetime has ended, without waiting for the broker to do so. Such a
    /// queue already counts as missing, but still occupies its name.
    async fn delete_if_ended(&self, name: &DeploymentName) -> Result<()> {
        let deleted = self.cx.engine().executor().delete_if_ended(name).await;
        deleted.map_err(|error| self.cx.fault(error))
    }
}
