//! Declares and removes queues, topics and bindings, for protocols whose clients manage those themselves.
//!
//! **Each change is one commit that checks its own conditions**, so concurrent clients need no lock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use logmill_model::internal::TopicRecord;
use logmill_model::{
    Annotations, DeploymentId, DeploymentKind, DeploymentName, DeploymentPatch, DeploymentSpec,
    ExchangeKind, FilterPolicyScope, OutputGrant, Placement, RecordConditions, Right, ShardId,
    SnsSubscription, TopicLifetime, TopicName, TopicPolicy, Unrouted,
};
use logmill_state::Precondition;
use logmill_state::database::CatalogChange;
use logmill_state::database::Database;
use logmill_state::views::catalog::{Catalog, CatalogCopy, Role};
use logmill_wire::DeployRequest;

use super::Deployments;
use super::lifetimes::require_connection;
use super::queues::require_queue;
use crate::cascade::{Ending, Removal};
use crate::settings::{ResolvedSettings, rejected};
use crate::{Error, OwnerConnection, Principal};

/// The placement of the topics that clients declare.
pub(super) const DECLARED: Placement = Placement { shard_offset: 0, spread: false };

/// A queue on the topic of the same name, which is created with one partition if it is missing.
#[derive(Debug, Clone)]
pub struct QueueDeclaration {
    /// The name of the queue and its topic.
    pub name: DeploymentName,
    /// The settings of the queue, without sources.
    pub patch: DeploymentPatch,
    /// Whether it is exclusive to the connection that declares it, and is deleted when that closes.
    pub is_exclusive: bool,
    /// The policy of a new topic. One that the queue [takes over](Deployments::may_take_over) gets its retention.
    pub policy: TopicPolicy,
}

impl QueueDeclaration {
    /// A permanent queue with the default settings. Its topic keeps each record until it is processed.
    #[must_use]
    pub fn new(name: DeploymentName) -> Self {
        Self {
            name,
            patch: DeploymentPatch::default(),
            is_exclusive: false,
            policy: TopicPolicy { remove_processed: true, ..TopicPolicy::default() },
        }
    }

    fn to_request(&self, connection: Option<u64>) -> Result<DeployRequest, Error> {
        if self.is_exclusive && connection.is_none() {
            return Err(rejected("an exclusive queue needs a connection"));
        }
        let patch = DeploymentPatch {
            owner_connection: connection.filter(|_| self.is_exclusive),
            ..self.patch.clone()
        };
        Ok(DeployRequest {
            queue_topic: Some(self.policy.into()),
            ..DeployRequest::queue(self.name.clone(), None, patch)
        })
    }
}

/// A queue as it is now.
#[derive(Debug, Clone)]
pub struct QueueState {
    /// Distinguishes it from earlier and later queues of its name.
    pub id: DeploymentId,
    /// Whether this request has created it.
    pub is_created: bool,
    /// Its settings, which include its [lifetime](DeploymentSpec::queue_lifetime).
    pub settings: DeploymentSpec,
    /// Its first source.
    pub topic: TopicName,
    /// The policy and labels of that topic.
    pub topic_record: Arc<TopicRecord>,
    /// The number of records that have no outcome and are not leased.
    pub ready: u64,
    /// The number of its sessions that are not passive.
    pub consumers: u64,
}

/// The conditions for removing a queue. The default has none.
#[derive(Debug, Clone, Copy, Default)]
pub struct RemoveIf {
    /// It has no [consumers](QueueState::consumers).
    pub unused: bool,
    /// It has no [ready](QueueState::ready) records.
    pub empty: bool,
}

/// What was deleted with a queue.
#[derive(Debug, Clone)]
pub struct RemovedQueue {
    /// The number of its [ready](QueueState::ready) records.
    pub ready: u64,
    /// The bindings and topics.
    pub dependents: Removal,
}

/// A binding from one topic to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binding {
    /// Its name.
    pub name: DeploymentName,
    /// The topic whose records it copies.
    pub source: TopicName,
    /// The topic that gets the copies.
    pub destination: TopicName,
    /// The records to copy.
    pub conditions: RecordConditions,
    /// The topic of a subscribed queue's dead-letter queue.
    pub fallback: Option<TopicName>,
    /// The queue with which it is deleted.
    pub queue: Option<DeploymentName>,
    /// The SNS subscription that it implements.
    pub subscription: Option<Box<SnsSubscription>>,
    /// Its annotations, at most 64 KiB.
    pub annotations: Annotations,
}

/// The policy and lifetime that a protocol predefines for topics, by name. A missing one is created with one partition
/// in the commit of a deployment that uses it, so it cannot be deleted as unused in between.
pub type DeclaredTopics = BTreeMap<TopicName, (TopicPolicy, TopicLifetime)>;

/// What a declaration has found at the ends of a binding. The binding's commit checks it again, because another
/// client may have deleted an end meanwhile, and declared it differently. By default, both topics must just exist.
#[derive(Debug, Clone, Default)]
pub struct BindingEnds {
    /// The destinations that are created if they are missing. A route-only one may also be the source, which needs no right.
    pub declared: DeclaredTopics,
    /// The type that the source must have as an exchange, because the conditions were derived from it.
    pub source_kind: Option<ExchangeKind>,
    /// The queue that the binding is for, and its [ID](QueueState::id). Its topic may outlive it.
    pub queue: Option<(DeploymentName, DeploymentId)>,
}

impl BindingEnds {
    /// An end that was replaced is reported as missing, which it was in between.
    fn check(&self, catalog: &Catalog, source: &TopicName) -> Result<(), Error> {
        let kind = catalog.topic(source).and_then(|topic| Some(topic.exchange.as_ref()?.kind));
        if let Some((queue, id)) = &self.queue
            && catalog.existing(queue)?.id != *id
        {
            return Err(Error::UnknownDeployment(queue.clone()));
        }
        if self.source_kind.is_some() && kind != self.source_kind {
            return Err(Error::UnknownTopic(source.clone()));
        }
        Ok(())
    }
}

/// The change that creates the missing topics for which `is_used` holds. A deploy needs `deploy` on those.
pub(super) fn plan_declared(
    db: &Database,
    catalog: &CatalogCopy,
    declared: &DeclaredTopics,
    is_used: impl Fn(&TopicName) -> bool,
) -> CatalogChange {
    let mut change = CatalogChange::default();
    for (topic, (policy, lifetime)) in declared {
        if is_used(topic) && catalog.topic(topic).is_none() {
            change
                .create_topic(catalog, topic, 1, *policy, db.directory.layout(DECLARED))
                .lifetime = *lifetime;
        }
    }
    change
}

impl Binding {
    /// A binding that copies all records.
    #[must_use]
    pub fn new(name: DeploymentName, source: TopicName, destination: TopicName) -> Self {
        Self {
            name,
            source,
            destination,
            conditions: RecordConditions::default(),
            fallback: None,
            queue: None,
            subscription: None,
            annotations: Annotations::new(),
        }
    }

    /// The binding that implements a subscription.
    #[must_use]
    pub fn for_subscription(subscription: SnsSubscription, destination: TopicName) -> Self {
        let plain = Self::new(
            subscription.subscriber.binding(),
            subscription.subscriber.topic(),
            destination,
        );
        Self { subscription: Some(subscription.into()), ..plain }
    }

    /// None unless the deployment is a binding with one source and one destination.
    pub(super) fn find(catalog: &Catalog, name: &DeploymentName) -> Option<Self> {
        let settings = &catalog.active_version(name)?.settings;
        let DeploymentKind::Binding { conditions, queue, subscription, .. } = &settings.kind else {
            return None;
        };
        let ([source], [destination, others @ ..]) = (&settings.on[..], &settings.out[..]) else {
            return None;
        };
        (others.is_empty() || settings.needs_queue()).then(|| Self {
            conditions: conditions.clone(),
            fallback: others.first().map(|output| output.topic.clone()),
            queue: queue.clone(),
            subscription: subscription.clone(),
            annotations: settings.annotations.clone(),
            ..Self::new(name.clone(), source.clone(), destination.topic.clone())
        })
    }

    /// Its destination, and the one for when that has no queue.
    fn outputs(&self) -> impl Iterator<Item = TopicName> {
        std::iter::once(self.destination.clone()).chain(self.fallback.clone())
    }

    fn to_request(&self) -> DeployRequest {
        let patch = DeploymentPatch {
            on: Some(vec![self.source.clone()]),
            out: Some(self.outputs().map(|topic| OutputGrant { alias: None, topic }).collect()),
            queue: self.queue.clone(),
            subscription: self.subscription.clone(),
            ..DeploymentPatch::default().annotated(self.annotations.clone())
        };
        let request = DeployRequest::binding(self.name.clone(), self.conditions.clone(), patch);
        DeployRequest { complete: true, confirmed: true, ..request }
    }

    /// Whether it only subscribes to its source: it changes no records, and does not
    /// parse their values for a filter policy. Any other binding needs `deploy` on its source.
    fn only_subscribes(&self) -> bool {
        let RecordConditions { filter_policy, filter_policy_scope, set_headers, .. } =
            &self.conditions;
        let reads_value =
            filter_policy.is_some() && *filter_policy_scope == FilterPolicyScope::MessageBody;
        !reads_value && set_headers.is_empty()
    }

    /// The change that creates its missing topics. Fails unless all of those are declared.
    fn plan_topics(
        &self,
        db: &Database,
        catalog: &CatalogCopy,
        declared: &DeclaredTopics,
    ) -> Result<CatalogChange, Error> {
        let topics: Vec<_> = self.outputs().chain([self.source.clone()]).collect();
        for topic in topics.iter().filter(|topic| catalog.topic(topic).is_none()) {
            if !declared
                .get(topic)
                .is_some_and(|(policy, _)| policy.route_only || *topic != self.source)
            {
                return Err(Error::UnknownTopic(topic.clone()));
            }
        }
        Ok(plan_declared(db, catalog, declared, |topic| topics.contains(topic)))
    }

    /// Whether it only subscribes, to a source that this principal may bind from.
    pub(super) fn subscribes_for(&self, principal: &Principal) -> bool {
        self.only_subscribes() && principal.may_bind_from(&self.source)
    }

    fn check_connection(&self, catalog: &Catalog, connection: Option<u64>) -> Result<(), Error> {
        match self.destination.as_str().parse::<DeploymentName>() {
            Ok(queue) => require_connection(catalog, &queue, connection),
            Err(_) => Ok(()),
        }
    }

    /// Whether it exists, perhaps with other conditions. Fails if its name belongs to something else.
    fn exists(&self, catalog: &Catalog) -> Result<bool, Error> {
        let name = &self.name;
        match Self::find(catalog, name) {
            Some(found) if found.source == self.source && found.destination == self.destination => {
                Ok(true)
            }
            None if catalog.deployment(name).is_none() => Ok(false),
            _ => Err(rejected(format!("{name} exists, and is no binding between these topics"))),
        }
    }
}

fn not_empty(name: &DeploymentName) -> Error {
    Error::QueueRejected(format!("queue {name} is not empty"))
}

impl Deployments {
    /// Describes a queue without reading the log, and restarts its idle time. One whose lifetime has ended
    /// counts as missing.
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`], [`Error::NotAQueue`], [`Error::QueueLocked`]; [`Error::QueueRejected`]
    /// if it is spread over shards.
    pub fn queue_state(
        &self,
        name: &DeploymentName,
        connection: Option<&OwnerConnection>,
    ) -> Result<QueueState, Error> {
        // Before the catalog, since the supervisor forgets a queue right after its deletion.
        let running = self.supervisor.get(name);
        let catalog = self.db.views.catalog();
        if self.has_ended(&catalog, name) {
            return Err(Error::UnknownDeployment(name.clone()));
        }
        let state = self.use_queue(&catalog, name, connection.map(OwnerConnection::id))?;
        // A queue no longer counts as idle once its deletion has stopped its lanes. This follows the restart of
        // the idle time, so an expiry either sees that restart or is seen here.
        if state.settings.queue_lifetime().expires_ms.is_some()
            && running.is_some_and(|running| running.sessions.is_ending())
        {
            return Err(Error::UnknownDeployment(name.clone()));
        }
        Ok(state)
    }

    fn use_queue(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
        connection: Option<u64>,
    ) -> Result<QueueState, Error> {
        let unknown = || self.db.quarantine.no_deployment(name);
        let record = catalog.deployment(name).ok_or_else(unknown)?;
        require_queue(name, record.world)?;
        require_connection(catalog, name, connection)?;
        if record.shards != [ShardId::CONTROLLER] {
            return Err(Error::QueueRejected(format!(
                "queue {name} is spread over shards or has a shard offset, and cannot have sessions; use another name"
            )));
        }
        let settings = catalog.active_version(name).ok_or_else(unknown)?.settings.clone();
        let topic = settings.on.first().ok_or_else(unknown)?.clone();
        let topic_record =
            Arc::clone(catalog.topic(&topic).ok_or_else(|| Error::UnknownTopic(topic.clone()))?);
        let mut consumers = 0;
        if let Some(running) = self.supervisor.get(name) {
            running.sessions.touch(self.db.clock.now());
            consumers = running.sessions.consumer_count();
        }
        let id = record.id;
        let ready = self.count_ready(name, id);
        Ok(QueueState { id, is_created: false, settings, topic, topic_record, ready, consumers })
    }

    /// The records of a closed session count at once, although its lanes release them a moment later.
    pub(super) fn count_ready(&self, name: &DeploymentName, id: DeploymentId) -> u64 {
        let running = self.supervisor.get(name);
        let mut ready = 0;
        for (lane, cursor) in self.db.views.lanes_of(id) {
            let held = cursor.leases.values().filter(|lease| {
                lease.session().is_none_or(|session| {
                    running.as_ref().is_some_and(|queue| queue.sessions.is_open(session))
                })
            });
            let leased = held.map(|lease| lease.0.len() as u64).sum();
            ready += self.db.lag(lane, &cursor).saturating_sub(leased);
        }
        ready
    }

    /// Creates a queue and its topic in one commit, unless the queue exists. An existing queue is not
    /// changed, nor is the policy of an existing topic unless the queue [takes it over](Self::may_take_over).
    ///
    /// # Errors
    /// Those of a [deploy](Self::deploy) and of [`queue_state`](Self::queue_state); [`Error::Invalid`] for
    /// the topic's policy.
    pub async fn declare_queue(
        &self,
        principal: &Principal,
        declaration: QueueDeclaration,
        connection: Option<&OwnerConnection>,
    ) -> Result<QueueState, Error> {
        let principal = principal.clone();
        let connection = connection.map(OwnerConnection::id);
        let this = self.clone();
        self.run_change(declaration.name.clone(), async move {
            let name = &declaration.name;
            let _quota = this.lock_quota(&principal).await;
            let _control = this.supervisor.control.lock(name).await;
            Box::pin(this.delete_if_ended(name)).await?;
            let is_created = this.db.views.catalog().deployment(name).is_none();
            if is_created {
                Box::pin(this.create_queue(&principal, &declaration, connection)).await?;
            }
            let state = this.use_queue(&this.db.views.catalog(), name, connection)?;
            // Another tenant may have created it since the request was authorized.
            let denial = |_| principal.denial(Right::Deploy, &format!("a topic of queue {name}"));
            principal.require(Right::Deploy, &state.settings.on).map_err(denial)?;
            Ok(QueueState { is_created, ..state })
        })
        .await
    }

    async fn create_queue(
        &self,
        principal: &Principal,
        declaration: &QueueDeclaration,
        connection: Option<u64>,
    ) -> Result<(), Error> {
        self.db.require_controller()?;
        let topic: TopicName = declaration.name.as_str().parse()?;
        let check = |catalog: &CatalogCopy| match catalog.topic(&topic) {
            Some(existing) if !existing.is_local() => Err(rejected(format!(
                "topic {topic} is spread over shards or has a shard offset; use another name"
            ))),
            _ => Ok(CatalogChange::default()),
        };
        self.deploy_locked(principal, &declaration.to_request(connection)?, check).await
    }

    /// Deploys a new queue, or a binding, after what `prepare` changes. The caller holds its lock.
    async fn deploy_locked(
        &self,
        principal: &Principal,
        request: &DeployRequest,
        prepare: impl Fn(&CatalogCopy) -> Result<CatalogChange, Error> + Send + Sync,
    ) -> Result<(), Error> {
        let name = &request.name;
        let plan = ResolvedSettings::resolve(principal, request, None, &self.db.views.catalog())?;
        if plan.keeps_version() {
            return Ok(());
        }
        self.check_dependencies(name, &plan.settings)?;
        Box::pin(self.prepare_version(name, &plan.settings, None, request.confirmed)).await?;
        Box::pin(self.commit_deploy(request, &plan, prepare)).await?;
        Box::pin(self.supervisor.activate(name)).await;
        Ok(())
    }

    /// Deletes a queue in one commit with its topic and the bindings to that. The topic stays if no client has
    /// created it, if it keeps processed records , or if it has other readers. Then
    /// only the bindings that clients made to the queue are deleted, and a queue that is declared later skips
    /// its records.
    ///
    /// # Errors
    /// Those of [`queue_state`](Self::queue_state); [`Error::QueueRejected`] if a condition does not hold.
    pub async fn remove_queue(
        &self,
        name: DeploymentName,
        only: RemoveIf,
        connection: Option<&OwnerConnection>,
    ) -> Result<RemovedQueue, Error> {
        let connection = connection.map(OwnerConnection::id);
        let this = self.clone();
        self.run_change(name.clone(), async move {
            let _control = this.supervisor.control.lock(&name).await;
            Box::pin(this.delete_if_ended(&name)).await?;
            let state = this.use_queue(&this.db.views.catalog(), &name, connection)?;
            // Also checked here, so that the lanes are not interrupted.
            if only.empty && (state.ready > 0 || this.has_records_in_transit(&state.topic).await?) {
                return Err(not_empty(&name));
            }
            let running = this.supervisor.get(&name);
            let running = running.ok_or_else(|| Error::UnknownDeployment(name.clone()))?;
            let may_end =
                running.sessions.end_if(|idle| (idle.is_some() || !only.unused).then_some(()));
            if may_end.is_none() {
                return Err(Error::QueueRejected(format!("queue {name} is in use")));
            }
            let ready = AtomicU64::new(0);
            let check = |_: &Catalog| {
                // Read before the count, so that a record is either counted or rejects the commit.
                let lanes = this.db.views.lanes_of(state.id).into_iter().filter(|_| only.empty);
                let ends = lanes
                    .map(|(lane, _)| Precondition::EndOffset {
                        partition: lane.source,
                        end: this.db.log.end_offset(lane.source),
                    })
                    .collect();
                let count = this.count_ready(&name, state.id);
                ready.store(count, Ordering::Relaxed);
                if only.empty && count > 0 { Err(not_empty(&name)) } else { Ok(ends) }
            };
            let dependents = this
                .discard_queue(&name, &check)
                .await
                .inspect_err(|_| running.sessions.cancel_end())?;
            Ok(RemovedQueue { ready: ready.into_inner(), dependents })
        })
        .await
    }

    /// Whether a binding exists, perhaps with other conditions.
    ///
    /// # Errors
    /// [`Error::QueueLocked`]; [`Error::DeploymentRejected`] if its name belongs to something else.
    pub fn is_bound(
        &self,
        binding: &Binding,
        connection: Option<&OwnerConnection>,
    ) -> Result<bool, Error> {
        let catalog = self.db.views.catalog();
        let exists = binding.exists(&catalog)?;
        if exists {
            binding.check_connection(&catalog, connection.map(OwnerConnection::id))?;
        }
        Ok(exists)
    }

    /// Creates a binding unless it exists, and returns whether it has. With `replace`, changes an existing
    /// one instead, and creates none. It creates those of the binding's topics that are missing and
    /// [declared](BindingEnds::declared). For a binding
    /// that only subscribes, [less than `deploy`](Principal::may_bind_from) on its source may be enough.
    ///
    /// # Errors
    /// Those of a [deploy](Self::deploy) and of [`is_bound`](Self::is_bound); [`Error::UnknownTopic`];
    /// [`Error::UnknownDeployment`] if there is none to replace, or the queue of `ends` was deleted.
    pub async fn bind(
        &self,
        principal: &Principal,
        binding: Binding,
        ends: BindingEnds,
        replace: bool,
        connection: Option<&OwnerConnection>,
    ) -> Result<bool, Error> {
        let principal = if binding.subscribes_for(principal) {
            principal.deploying_on(&binding.source)?
        } else {
            principal.clone()
        };
        let connection = connection.map(OwnerConnection::id);
        let this = self.clone();
        self.run_change(binding.name.clone(), async move {
            let _quota = this.lock_quota(&principal).await;
            let _control = this.supervisor.control.lock(&binding.name).await;
            if !replace && binding.exists(&this.db.views.catalog())? {
                return Ok(false);
            }
            let check = |catalog: &CatalogCopy| -> Result<CatalogChange, Error> {
                if replace && !binding.exists(catalog)? {
                    return Err(Error::UnknownDeployment(binding.name.clone()));
                }
                ends.check(catalog, &binding.source)?;
                let change = binding.plan_topics(&this.db, catalog, &ends.declared)?;
                binding.check_connection(catalog, connection)?;
                Ok(change)
            };
            let request = binding.to_request();
            Box::pin(this.deploy_locked(&principal, &request, check)).await?;
            Ok(!replace)
        })
        .await
    }

    /// Deletes a binding, and returns what was deleted with it; `None` if it did not exist.
    ///
    /// # Errors
    /// [`Error::Forbidden`] without the right to deploy on its destination, and to
    /// [bind from](Principal::may_bind_from) its source; [`Error::QueueLocked`].
    pub async fn unbind(
        &self,
        principal: &Principal,
        name: DeploymentName,
        connection: Option<&OwnerConnection>,
    ) -> Result<Option<Removal>, Error> {
        let principal = principal.clone();
        let connection = connection.map(OwnerConnection::id);
        let deleted = self.delete_if(name.clone(), Ending::Deleted, move |catalog| {
            let binding = Binding::find(catalog, &name)
                .ok_or_else(|| Error::UnknownDeployment(name.clone()))?;
            let denial =
                |right, side| principal.denial(right, &format!("the {side} of binding {name}"));
            if !principal.allows(Right::Deploy, &binding.destination) {
                return Err(denial(Right::Deploy, "destination"));
            }
            let unrouted =
                catalog.active_version(&name).and_then(|active| active.settings.unrouted());
            if unrouted != Some(&Unrouted::Keep)
                && !principal.allows(Right::Deploy, &binding.source)
            {
                return Err(denial(Right::Deploy, "source"));
            }
            if !principal.may_bind_from(&binding.source) {
                return Err(denial(Principal::right_to_bind(&binding.source), "source"));
            }
            binding.check_connection(catalog, connection)
        });
        match deleted.await {
            Err(Error::UnknownDeployment(_)) => Ok(None),
            deleted => deleted.map(Some),
        }
    }

    /// The settings of a deployment's active version, without its secrets.
    #[must_use]
    pub fn displayed_settings(&self, name: &DeploymentName) -> Option<DeploymentSpec> {
        let catalog = self.db.views.catalog();
        catalog.active_version(name).map(|version| version.settings.without_secrets())
    }

    /// A binding that has one source and one destination.
    #[must_use]
    pub fn binding(&self, name: &DeploymentName) -> Option<Binding> {
        Binding::find(&self.db.views.catalog(), name)
    }

    /// The bindings that have one source and one destination, by name: those from a topic, or all.
    #[must_use]
    pub fn bindings(&self, source: Option<&TopicName>) -> Vec<Binding> {
        let catalog = self.db.views.catalog();
        let find = |name| Binding::find(&catalog, name);
        match source {
            Some(source) => {
                catalog.users(source, Role::Binding).filter_map(|(name, _)| find(name)).collect()
            }
            None => catalog.deployments().filter_map(|(name, _)| find(name)).collect(),
        }
    }
}
