//! Declares and removes queues, topics and bindings, for protocols whose clients manage those themselves.
//!
//! **Each change is one commit that checks its own conditions**, so concurrent clients need no lock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use logmill_model::internal::TopicRecord;
use logmill_model::{
    DeploymentId, DeploymentKind, DeploymentName, DeploymentPatch, DeploymentSpec,
    FilterPolicyScope, ModuleLimits, OutputGrant, PolicyChange, RecordConditions, Right,
    StartPosition, TopicLabels, TopicName, TopicPolicy, Unrouted, World,
};
use logmill_model::{Placement, ShardId};
use logmill_state::database::CatalogChange;
use logmill_state::database::Database;
use logmill_state::internal::CatalogRecord;
use logmill_state::views::catalog::{Catalog, CatalogCopy, Role};
use logmill_wire::DeployRequest;

use super::lifetimes::require_holder;
use super::queues::require_queue;
use super::removal::Removal;
use super::{Deployments, run_to_completion};
use crate::dependencies::{never, outlives, second_topic};
use crate::settings::{ResolvedSettings, rejected};
use crate::{Error, Principal, QueueHolder};

/// The placement of the topics that clients declare.
const DECLARED: Placement = Placement { shard_offset: 0, spread: false };

/// A queue on the topic of the same name, which is created with one partition if it is missing.
#[derive(Debug, Clone)]
pub struct QueueDeclaration {
    /// The name of the queue and its topic.
    pub name: DeploymentName,
    /// The settings of the queue, without sources.
    pub patch: DeploymentPatch,
    /// Whether it is exclusive to the connection that declares it, and is deleted when that closes.
    pub is_held: bool,
    /// Whether it is deleted when its last consumer is canceled.
    pub auto_delete: bool,
    /// How long it may be unused, in milliseconds; at least 1,000.
    pub expires_ms: Option<u64>,
    /// The policy of a new topic. One that the queue [takes over](Deployments::may_take_over) gets its retention.
    pub policy: TopicPolicy,
    /// The labels of a new topic.
    pub labels: TopicLabels,
}

impl QueueDeclaration {
    /// A permanent queue with the default settings. Its topic keeps each record until it is processed.
    #[must_use]
    pub fn new(name: DeploymentName) -> Self {
        Self {
            name,
            patch: DeploymentPatch::default(),
            is_held: false,
            auto_delete: false,
            expires_ms: None,
            policy: TopicPolicy { remove_processed: true, ..TopicPolicy::default() },
            labels: TopicLabels::default(),
        }
    }

    fn to_request(&self, topic: &TopicName, holder: Option<u64>) -> Result<DeployRequest, Error> {
        if self.patch.on.is_some() {
            return Err(rejected("a declared queue reads only the topic of its name"));
        }
        if self.is_held && holder.is_none() {
            return Err(rejected("an exclusive queue needs a connection"));
        }
        let patch = DeploymentPatch { on: Some(vec![topic.clone()]), ..self.patch.clone() };
        let lifetime = [
            (
                DeploymentSpec::QUEUE_HOLDER,
                holder.filter(|_| self.is_held).map(|id| id.to_string()),
            ),
            (DeploymentSpec::QUEUE_AUTO_DELETE, self.auto_delete.then(|| "true".to_owned())),
            (DeploymentSpec::QUEUE_EXPIRES, self.expires_ms.map(|ms| ms.to_string())),
        ];
        let config_set = lifetime
            .into_iter()
            .filter_map(|(key, value)| Some((key.to_owned(), value?)))
            .collect();
        Ok(DeployRequest { config_set, ..DeployRequest::queue(self.name.clone(), None, patch) })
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
    /// Whether it also copies the records that no binding of its source matches.
    pub takes_unrouted: bool,
    /// Texts that are stored with it, at most 64 KiB. [`DeploymentSpec::BINDING_WITHOUT_QUEUE`] may name a
    /// second destination.
    pub config: Vec<(String, String)>,
}

/// The labels of topics that exist only for their bindings, by name. A missing one is created in the commit of
/// a binding from or to it: route-only, and with the label [`TopicLabels::IMPLICIT`]. It is deleted with its last
/// binding, so the quota of deployments also limits these topics.
pub type ImplicitTopics = BTreeMap<TopicName, TopicLabels>;

/// The policy and labels that a protocol predefines for topics, by name. A missing one is created with one partition
/// in the commit of a deployment that uses it, so it cannot be deleted as unused in between.
pub type DeclaredTopics = BTreeMap<TopicName, (TopicPolicy, TopicLabels)>;

/// What a declaration has found at the ends of a binding. The binding's commit checks it again, because another
/// client may have deleted an end meanwhile, and declared it differently. By default, both topics must just exist.
#[derive(Debug, Clone, Default)]
pub struct BindingEnds {
    /// The topics that are created if they are missing.
    pub implicit: ImplicitTopics,
    /// The destinations that are created if they are missing. An [alternate](Binding::alternate) may also have its
    /// source here.
    pub declared: DeclaredTopics,
    /// The name and value of a label that the source must have, because the binding was derived from it.
    pub source_label: Option<(String, String)>,
    /// The queue that the binding is for, and its [ID](QueueState::id). Its topic may outlive it.
    pub queue: Option<(DeploymentName, DeploymentId)>,
}

impl BindingEnds {
    /// An end that was replaced is reported as missing, which it was in between.
    fn check(&self, catalog: &Catalog, source: &TopicName) -> Result<(), Error> {
        let labels = catalog.topic(source).map(|topic| &topic.labels);
        let labels = labels.or_else(|| self.declared.get(source).map(|(_, labels)| labels));
        if let Some((queue, id)) = &self.queue
            && catalog.existing(queue)?.id != *id
        {
            return Err(Error::UnknownDeployment(queue.clone()));
        }
        if let Some((label, value)) = &self.source_label
            && labels.and_then(|labels| labels.0.get(label)) != Some(value)
        {
            return Err(Error::UnknownTopic(source.clone()));
        }
        Ok(())
    }
}

/// Adds the creation of an [implicit](ImplicitTopics) topic to a change.
pub(super) fn create_implicit(
    db: &Database,
    change: &mut CatalogChange,
    catalog: &CatalogCopy,
    topic: &TopicName,
    mut labels: TopicLabels,
) -> Result<(), Error> {
    labels.0.insert(TopicLabels::IMPLICIT.to_owned(), "true".to_owned());
    let labels = TopicLabels::default().changed(&labels.into_change())?;
    let policy = TopicPolicy { route_only: true, ..TopicPolicy::default() };
    change.create_topic(catalog, topic, 1, policy, db.directory.layout(DECLARED)).labels = labels;
    Ok(())
}

/// The change that creates the missing topics for which `is_used` holds. A deploy needs `deploy` on those.
pub(super) fn plan_declared(
    db: &Database,
    catalog: &CatalogCopy,
    declared: &DeclaredTopics,
    is_used: impl Fn(&TopicName) -> bool,
) -> Result<CatalogChange, Error> {
    let mut change = CatalogChange::default();
    for (topic, (policy, labels)) in declared {
        if is_used(topic) && catalog.topic(topic).is_none() {
            let labels = TopicLabels::default().changed(&labels.clone().into_change())?;
            change.create_topic(catalog, topic, 1, *policy, db.directory.layout(DECLARED)).labels =
                labels;
        }
    }
    Ok(change)
}

impl Binding {
    /// A binding that copies only the records that no other binding of `source` matches. It does not count as a
    /// use of its source, so it neither prevents nor causes the removal of that. A destination that is a
    /// [custom exchange](logmill_model::ForeignName::is_custom_exchange) may be missing, and is looked up for each write. So is
    /// the exchange in the entry [`DeploymentSpec::BINDING_EXCHANGE`].
    #[must_use]
    pub fn alternate(name: DeploymentName, source: TopicName, destination: TopicName) -> Self {
        Self {
            name,
            source,
            destination,
            conditions: never(),
            takes_unrouted: true,
            config: Vec::new(),
        }
    }

    /// None unless the deployment is a binding with one source and one destination.
    pub(super) fn find(catalog: &Catalog, name: &DeploymentName) -> Option<Self> {
        let settings = &catalog.active_version(name)?.settings;
        let has_fallback = settings.config_entry(DeploymentSpec::BINDING_WITHOUT_QUEUE).is_some();
        let out = if has_fallback { settings.out.get(..1)? } else { settings.out.as_slice() };
        match (&settings.kind, settings.on.as_slice(), out) {
            (DeploymentKind::Binding { conditions, .. }, [source], [destination]) => Some(Self {
                name: name.clone(),
                source: source.clone(),
                destination: destination.topic.clone(),
                conditions: conditions.clone(),
                takes_unrouted: settings.unrouted().and_then(Unrouted::alternate)
                    == Some(&destination.topic),
                config: settings.config.clone(),
            }),
            _ => None,
        }
    }

    /// Its destination, and the one for when that has no queue.
    fn outputs(&self) -> impl Iterator<Item = TopicName> {
        let entry =
            self.config.iter().find(|(key, _)| key == DeploymentSpec::BINDING_WITHOUT_QUEUE);
        // The deploy rejects an entry that is neither empty nor a name.
        let fallback = entry.and_then(|(_, topic)| topic.parse::<TopicName>().ok());
        std::iter::once(self.destination.clone()).chain(fallback)
    }

    fn to_request(&self) -> DeployRequest {
        let patch = DeploymentPatch {
            on: Some(vec![self.source.clone()]),
            out: Some(self.outputs().map(|topic| OutputGrant { alias: None, topic }).collect()),
            config: Some(self.config.clone()),
            unrouted: self.takes_unrouted.then(|| Unrouted::Alternate(self.destination.clone())),
            ..DeploymentPatch::default()
        };
        let request = DeployRequest::binding(self.name.clone(), self.conditions.clone(), patch);
        DeployRequest { complete: true, confirmed: true, ..request }
    }

    /// Whether it only subscribes to its source: it takes no records from others, changes none, and does not
    /// parse their values for a filter policy. Any other binding needs `deploy` on its source.
    fn only_subscribes(&self) -> bool {
        let RecordConditions { filter_policy, filter_policy_scope, set_headers, .. } =
            &self.conditions;
        let reads_value =
            filter_policy.is_some() && *filter_policy_scope == FilterPolicyScope::MessageBody;
        !self.takes_unrouted && !reads_value && set_headers.is_empty()
    }

    /// The topics that it needs, but that do not exist.
    fn missing_topics(&self, catalog: &Catalog) -> BTreeSet<TopicName> {
        let mut settings = DeploymentSpec::new(&self.name, World::Binding);
        let is_valid =
            self.to_request().patch.apply(&mut settings, &mut ModuleLimits::default()).is_ok();
        let outputs = self.outputs().filter(|topic| !(is_valid && outlives(&settings, topic)));
        let topics = std::iter::once(self.source.clone()).chain(outputs);
        topics.filter(|topic| catalog.topic(topic).is_none()).collect()
    }

    /// The change that creates its missing topics. Fails unless all of those are implicit or declared.
    fn plan_topics(
        &self,
        db: &Database,
        principal: &Principal,
        catalog: &CatalogCopy,
        ends: &BindingEnds,
    ) -> Result<CatalogChange, Error> {
        let BindingEnds { implicit, declared, .. } = ends;
        let mut missing = self.missing_topics(catalog);
        // Other bindings may lack `deploy` on their source.
        let is_declared = |topic: &TopicName| {
            declared.contains_key(topic) && (*topic != self.source || self.takes_unrouted)
        };
        if missing.contains(&self.source) && is_declared(&self.source) {
            principal.authorize_exchange(catalog, &self.source)?;
        }
        let mut change = plan_declared(db, catalog, declared, |topic| {
            missing.contains(topic) && is_declared(topic)
        })?;
        missing.retain(|topic| !is_declared(topic));
        for topic in missing {
            let labels = implicit.get(&topic).ok_or_else(|| Error::UnknownTopic(topic.clone()))?;
            create_implicit(db, &mut change, catalog, &topic, labels.clone())?;
        }
        Ok(change)
    }

    /// Whether it only subscribes, to a source that this principal may bind from.
    pub(super) fn subscribes_for(&self, principal: &Principal) -> bool {
        self.only_subscribes() && principal.may_bind_from(&self.source)
    }

    /// Checks that its topics exist, and that it leads to no queue of another holder.
    fn check_topics(&self, catalog: &Catalog, holder: Option<u64>) -> Result<(), Error> {
        match self.missing_topics(catalog).pop_first() {
            Some(topic) => Err(Error::UnknownTopic(topic)),
            None => self.check_holder(catalog, holder),
        }
    }

    fn check_holder(&self, catalog: &Catalog, holder: Option<u64>) -> Result<(), Error> {
        match self.destination.as_str().parse::<DeploymentName>() {
            Ok(queue) => require_holder(catalog, &queue, holder),
            Err(_) => Ok(()),
        }
    }

    /// Whether it exists, perhaps with other conditions. Fails if its name belongs to something else.
    fn exists(&self, catalog: &Catalog) -> Result<bool, Error> {
        let name = &self.name;
        // The two topics of an alternate may have been swapped.
        let leads_there = |found: &Self| {
            let active = catalog.active_version(name);
            let second = active.and_then(|version| second_topic(&version.settings));
            found.destination == self.destination || second.as_ref() == Some(&self.destination)
        };
        match Self::find(catalog, name) {
            Some(found) if found.source == self.source && leads_there(&found) => Ok(true),
            None if catalog.deployment(name).is_none() => Ok(false),
            _ => Err(rejected(format!("{name} exists, and is no binding between these topics"))),
        }
    }
}

pub(super) fn not_empty(name: &DeploymentName) -> Error {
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
        holder: Option<&QueueHolder>,
    ) -> Result<QueueState, Error> {
        // Before the catalog, since the supervisor forgets a queue right after its deletion.
        let running = self.supervisor.get(name);
        let catalog = self.db.views.catalog();
        if self.has_ended(&catalog, name) {
            return Err(Error::UnknownDeployment(name.clone()));
        }
        let state = self.use_queue(&catalog, name, holder.map(QueueHolder::id))?;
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
        holder: Option<u64>,
    ) -> Result<QueueState, Error> {
        let unknown = || self.db.quarantine.no_deployment(name);
        let record = catalog.deployment(name).ok_or_else(unknown)?;
        require_queue(name, record.world)?;
        require_holder(catalog, name, holder)?;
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
    /// the topic's policy or labels.
    pub async fn declare_queue(
        &self,
        principal: &Principal,
        declaration: QueueDeclaration,
        holder: Option<&QueueHolder>,
    ) -> Result<QueueState, Error> {
        let principal = principal.clone();
        let holder = holder.map(QueueHolder::id);
        let this = self.clone();
        self.run_change(declaration.name.clone(), async move {
            let name = &declaration.name;
            let _quota = this.lock_quota(&principal).await;
            let _control = this.supervisor.control.lock(name).await;
            Box::pin(this.delete_if_ended(name)).await?;
            let is_created = this.db.views.catalog().deployment(name).is_none();
            if is_created {
                Box::pin(this.create_queue(&principal, &declaration, holder)).await?;
            }
            let state = this.use_queue(&this.db.views.catalog(), name, holder)?;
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
        holder: Option<u64>,
    ) -> Result<(), Error> {
        self.db.require_controller()?;
        let topic: TopicName = declaration.name.as_str().parse()?;
        let mut request = declaration.to_request(&topic, holder)?;
        let deleted_ts =
            self.db.views.catalog().topic(&topic).and_then(|kept| kept.queue_deleted_ts);
        // The records of a deleted queue do not become messages again.
        if let Some(time) = deleted_ts {
            request.patch.from = Some(StartPosition::after(time));
            let entry = (DeploymentSpec::QUEUE_PREDECESSOR_DELETED.to_owned(), time.0.to_string());
            request.config_set.extend([entry]);
        }
        let policy = declaration.policy.check()?;
        if policy.route_only {
            return Err(rejected("the topic of a queue cannot be route-only"));
        }
        let labels = TopicLabels::default().changed(&declaration.labels.clone().into_change())?;
        let is_adoptable =
            self.db.views.catalog().topic(&topic).is_some() && self.may_take_over(&topic);
        let retention = |kept: &TopicPolicy| {
            let needs_records = kept.compact || kept.dedupe_window_ms.is_some();
            PolicyChange {
                retention_time_ms: policy.as_change().retention_time_ms,
                remove_processed: (!needs_records).then_some(policy.remove_processed),
                ..PolicyChange::default()
            }
        };
        let add_topic = |catalog: &CatalogCopy| -> Result<CatalogChange, Error> {
            let mut change = CatalogChange::default();
            match catalog.topic(&topic) {
                Some(existing) if !existing.is_local() => {
                    return Err(rejected(format!(
                        "topic {topic} is spread over shards or has a shard offset; use another name"
                    )));
                }
                Some(existing) if is_adoptable && self.may_take_over_in(catalog, &topic) => {
                    let policy = existing.policy.changed(&retention(&existing.policy))?;
                    if policy != existing.policy {
                        let adopted = TopicRecord { policy, ..(**existing).clone() };
                        change.catalog.push(CatalogRecord::Topic(topic.clone(), Some(adopted)));
                    }
                }
                // The deletion of the queue must not take it for its own.
                Some(existing) if !existing.exists_for_queue() => {
                    let marked = TopicRecord { is_independent: true, ..(**existing).clone() };
                    change.catalog.push(CatalogRecord::Topic(topic.clone(), Some(marked)));
                }
                Some(_) => {}
                None => {
                    change
                        .create_topic(
                            catalog,
                            &topic,
                            1,
                            policy,
                            self.db.directory.layout(DECLARED),
                        )
                        .labels = labels.clone();
                }
            }
            Ok(change)
        };
        self.deploy_locked(principal, &request, add_topic).await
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
    /// created it, if it keeps processed records and is not owned by the queue, or if it has other readers. Then
    /// only the bindings that clients made to the queue are deleted, and a queue that is declared later skips
    /// its records.
    ///
    /// # Errors
    /// Those of [`queue_state`](Self::queue_state); [`Error::QueueRejected`] if a condition does not hold.
    pub async fn remove_queue(
        &self,
        name: DeploymentName,
        only: RemoveIf,
        holder: Option<&QueueHolder>,
    ) -> Result<RemovedQueue, Error> {
        let holder = holder.map(QueueHolder::id);
        let this = self.clone();
        self.run_change(name.clone(), async move {
            let _control = this.supervisor.control.lock(&name).await;
            Box::pin(this.delete_if_ended(&name)).await?;
            let state = this.use_queue(&this.db.views.catalog(), &name, holder)?;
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
            let removed = Box::pin(this.delete_with_topics(&name, Some(only))).await;
            removed
                .inspect_err(|_| running.sessions.cancel_end())
                .map_err(|error| if error.is_end_moved() { not_empty(&name) } else { error })
        })
        .await
    }

    /// Deletes a topic in one commit with the bindings to and from it, and returns what was deleted with it.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`]; [`Error::TopicInUse`] if anything else uses it, or `if_unused` is set and it
    /// is the source of a binding.
    pub async fn remove_topic(&self, topic: TopicName, if_unused: bool) -> Result<Removal, Error> {
        let this = self.clone();
        let change = async move {
            let _change = this.supervisor.control.begin().await;
            this.db.topic(&topic)?;
            let select = |catalog: &CatalogCopy| -> Result<Removal, Error> {
                let mut removal = Removal::default();
                removal.add_with_bindings(catalog, &topic, if_unused)?;
                Ok(removal)
            };
            let mut removal = this.commit_removal(select).await?;
            this.finish_removal(&removal).await;
            removal.topics.remove(&topic);
            Ok(removal)
        };
        run_to_completion(Box::pin(change)).await
    }

    /// Whether a binding exists, perhaps with other conditions.
    ///
    /// # Errors
    /// [`Error::QueueLocked`]; [`Error::DeploymentRejected`] if its name belongs to something else.
    pub fn is_bound(&self, binding: &Binding, holder: Option<&QueueHolder>) -> Result<bool, Error> {
        let catalog = self.db.views.catalog();
        let exists = binding.exists(&catalog)?;
        if exists {
            binding.check_topics(&catalog, holder.map(QueueHolder::id))?;
        }
        Ok(exists)
    }

    /// Creates a binding unless it exists, and returns whether it has. With `replace`, changes an existing
    /// one instead, and creates none. It creates those of the binding's topics that are missing and
    /// [implicit](BindingEnds::implicit), which needs no further right, or [declared](BindingEnds::declared). For a binding
    /// that only subscribes, [less than `deploy`](Principal::may_bind_from) on its source may be enough.
    ///
    /// # Errors
    /// Those of a [deploy](Self::deploy) and of [`is_bound`](Self::is_bound); [`Error::UnknownTopic`];
    /// [`Error::UnknownDeployment`] if there is none to replace, or the queue of `ends` was deleted;
    /// [`Error::Invalid`] for the labels.
    pub async fn bind(
        &self,
        principal: &Principal,
        binding: Binding,
        ends: BindingEnds,
        replace: bool,
        holder: Option<&QueueHolder>,
    ) -> Result<bool, Error> {
        let principal = if binding.subscribes_for(principal) {
            principal.deploying_on(&binding.source)?
        } else {
            principal.clone()
        };
        let holder = holder.map(QueueHolder::id);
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
                let change = binding.plan_topics(&this.db, &principal, catalog, &ends)?;
                binding.check_holder(catalog, holder)?;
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
        holder: Option<&QueueHolder>,
    ) -> Result<Option<Removal>, Error> {
        let principal = principal.clone();
        let holder = holder.map(QueueHolder::id);
        let this = self.clone();
        self.run_change(name.clone(), async move {
            let (_change, lock) = this.supervisor.control.lock(&name).await;
            let catalog = this.db.views.catalog();
            let Some(binding) = Binding::find(&catalog, &name) else { return Ok(None) };
            let denial =
                |right, side| principal.denial(right, &format!("the {side} of binding {name}"));
            if !principal.allows(Right::Deploy, &binding.destination) {
                return Err(denial(Right::Deploy, "destination"));
            }
            if binding.takes_unrouted && !principal.allows(Right::Deploy, &binding.source) {
                return Err(denial(Right::Deploy, "source"));
            }
            if !principal.may_bind_from(&binding.source) {
                return Err(denial(Principal::right_to_bind(&binding.source), "source"));
            }
            binding.check_topics(&catalog, holder)?;
            match Box::pin(this.delete_binding(&name, lock)).await {
                // It was deleted with one of its topics.
                Err(Error::UnknownDeployment(_)) => Ok(None),
                deleted => deleted.map(Some),
            }
        })
        .await
    }

    /// Deletes the topics of a `replaced` version that are now [abandoned](Self::is_abandoned), if the principal has
    /// `deploy` on them, and returns them. A failure is only logged, since the new version is in effect.
    pub async fn release(
        &self,
        principal: &Principal,
        replaced: Option<DeploymentSpec>,
    ) -> Removal {
        let mut removal = Removal::default();
        let Some(replaced) = replaced else { return removal };
        let mut topics: Vec<TopicName> = replaced.topics().cloned().collect();
        topics.retain(|topic| principal.allows(Right::Deploy, topic) && self.is_abandoned(topic));
        for topic in topics {
            match Box::pin(self.remove_abandoned(&topic)).await {
                Ok(is_deleted) => removal.topics.extend(is_deleted.then_some(topic)),
                Err(Error::UnknownTopic(_)) => {}
                Err(error) => tracing::warn!(%topic, %error, "failed to delete an unused topic"),
            }
        }
        removal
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
