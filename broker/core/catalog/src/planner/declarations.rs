//! Declares and removes queues, topics and bindings, for protocols such as AMQP and SQS whose
//! clients manage those themselves. To *declare* a resource is to create it unless it exists.
//!
//! **Each change is one commit that checks its own conditions**, so concurrent clients need no
//! lock.
//!
//! An *exclusive* queue can be used only by the connection that declared it. A `connection`
//! parameter is the ID of the requesting connection, or `None` if the client has none that can own
//! such queues.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::internal::TopicRecord;
use logmill_model::{
    Annotations, DeploymentId, DeploymentKind, DeploymentName, DeploymentPatch, DeploymentSpec,
    ExchangeKind, FanOutSubscription, FilterPolicyScope, OutputGrant, RecordConditions, Right,
    ShardId, TopicLifetime, TopicName, TopicPolicy, Unrouted, World,
};
use logmill_wire::DeployRequest;

use crate::cascade::{Deletion, Ending};
use crate::planner::{Condition, Planner};
use crate::settings::{rejected, version};
use crate::{Catalog, Error, Principal, Role, TopicMeasure};

/// A request to declare a queue that reads the topic of the same name. If that topic is missing, it
/// is created with one partition.
#[derive(Debug, Clone)]
pub struct QueueDeclaration {
    /// The name of the queue and its topic.
    pub name: DeploymentName,
    /// The settings of the queue, without sources.
    pub patch: DeploymentPatch,
    /// Whether the queue is exclusive to the connection that declares it, and is deleted when that
    /// connection closes.
    pub is_exclusive: bool,
    /// The policy of the queue's topic, if that is created. An existing topic that the queue takes
    /// over gets only the retention settings, and the record size limit if it has none.
    pub policy: TopicPolicy,
}

impl QueueDeclaration {
    /// Creates the declaration of a permanent queue with the default settings. Its topic keeps each
    /// record until it is processed.
    #[must_use]
    pub fn new(name: DeploymentName) -> Self {
        Self {
            name,
            patch: DeploymentPatch::default(),
            is_exclusive: false,
            policy: TopicPolicy { remove_processed: true, ..TopicPolicy::default() },
        }
    }

    /// Returns the deploy request that creates the queue. Fails if the queue is exclusive and there
    /// is no `connection`.
    fn to_request(&self, connection: Option<u64>) -> Result<DeployRequest, Error> {
        if self.is_exclusive && connection.is_none() {
            return Err(rejected("an exclusive queue needs a connection"));
        }

        let owner_connection = if self.is_exclusive { connection } else { None };
        let patch = DeploymentPatch { owner_connection, ..self.patch.clone() };
        Ok(DeployRequest {
            queue_topic: Some(self.policy.into()),
            ..DeployRequest::queue(self.name.clone(), None, patch)
        })
    }
}

/// The conditions for removing a queue. The default has none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RemoveIf {
    /// Whether the queue must have no consumers.
    pub unused: bool,
    /// Whether the queue must have no ready records, which are those with neither an outcome nor a
    /// lease.
    pub empty: bool,
}

/// A client's view of a binding, a deployment that copies records from one topic to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binding {
    /// The name of the binding's deployment.
    pub name: DeploymentName,
    /// The topic whose records the binding copies.
    pub source: TopicName,
    /// The topic that gets the copies.
    pub destination: TopicName,
    /// The conditions that select the records to copy.
    pub conditions: RecordConditions,
    /// For the SNS subscription of a queue, the topic of its dead-letter queue. It gets the copies
    /// while the destination has no queue.
    pub fallback: Option<TopicName>,
    /// The queue with which the binding is deleted, if any.
    pub queue: Option<DeploymentName>,
    /// The SNS subscription that the binding implements, if any.
    pub subscription: Option<Box<FanOutSubscription>>,
    /// The binding's annotations, at most 64 KiB.
    pub annotations: Annotations,
}

/// The policy and lifetime that a protocol predefines for topics, by name. A missing topic is
/// created with one partition in the same commit as the deployment that uses it, so it cannot be
/// deleted as unused in between.
pub type DeclaredTopics = BTreeMap<TopicName, (TopicPolicy, TopicLifetime)>;

/// The state of a binding's source and destination, as the client found it before declaring the
/// binding. The binding's commit checks it again, because another client may have deleted one of
/// them meanwhile, and declared it differently. By default, both topics just have to exist.
#[derive(Debug, Clone, Default)]
pub struct BindingEnds {
    /// The destinations that are created if they are missing. A route-only topic among them may
    /// also be the source, and creating it needs no right.
    pub declared: DeclaredTopics,
    /// The exchange type that the source must have, because the binding's conditions were derived
    /// from it. `None` accepts any topic.
    pub source_kind: Option<ExchangeKind>,
    /// The queue that the binding is for, and the ID that this queue must still have. Checking the
    /// destination is not enough, since a topic may outlive its queue.
    pub queue: Option<(DeploymentName, DeploymentId)>,
}

impl BindingEnds {
    /// Checks that the queue and the `source` are still as the client found them. One that was
    /// replaced is reported as missing, which it was in between.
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

impl Binding {
    /// Creates a binding that copies all records.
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

    /// Creates the binding that implements an SNS subscription.
    #[must_use]
    pub fn for_subscription(subscription: FanOutSubscription, destination: TopicName) -> Self {
        let plain = Self::new(
            subscription.subscriber.binding(),
            subscription.subscriber.topic(),
            destination,
        );
        Self { subscription: Some(subscription.into()), ..plain }
    }

    /// Looks up a binding in the catalog. Returns `None` unless the deployment `name` is a binding
    /// with one source and one destination, apart from the fallback of an SNS subscription.
    pub fn find(catalog: &Catalog, name: &DeploymentName) -> Option<Self> {
        let settings = catalog.settings(name)?;
        let DeploymentKind::Binding { conditions, queue, subscription, .. } = &settings.kind else {
            return None;
        };
        let ([source], [destination, others @ ..]) = (&settings.on[..], &settings.out[..]) else {
            return None;
        };
        if !others.is_empty() && !settings.needs_queue() {
            return None;
        }

        Some(Self {
            conditions: conditions.clone(),
            fallback: others.first().map(|output| output.topic.clone()),
            queue: queue.clone(),
            subscription: subscription.clone(),
            annotations: settings.annotations.clone(),
            ..Self::new(name.clone(), source.clone(), destination.topic.clone())
        })
    }

    /// Iterates over the topics that the binding writes to: its destination, then for an SNS
    /// subscription the topic of its dead-letter queue, if any.
    fn outputs(&self) -> impl Iterator<Item = TopicName> {
        std::iter::once(self.destination.clone()).chain(self.fallback.clone())
    }

    /// Returns the deploy request that creates the binding, or replaces all of its settings.
    fn to_request(&self) -> DeployRequest {
        let patch = DeploymentPatch {
            on: Some(vec![self.source.clone()]),
            out: Some(self.outputs().map(|topic| OutputGrant { alias: None, topic }).collect()),
            queue: self.queue.clone(),
            subscription: self.subscription.clone(),
            unrouted: Some(Unrouted::Keep),
            ..DeploymentPatch::default().annotated(self.annotations.clone())
        };
        let request = DeployRequest::binding(self.name.clone(), self.conditions.clone(), patch);
        DeployRequest { complete: true, ..request }
    }

    /// Returns whether the binding only subscribes to its source: it changes no records, and does
    /// not parse their values for a filter policy. Any other binding needs `deploy` on its source.
    fn only_subscribes(&self) -> bool {
        let RecordConditions { filter_policy, filter_policy_scope, set_headers, .. } =
            &self.conditions;
        let reads_value =
            filter_policy.is_some() && *filter_policy_scope == FilterPolicyScope::MessageBody;
        !reads_value && set_headers.is_empty()
    }

    /// Returns whether the binding only subscribes to its source, without changing records or
    /// parsing their values, and `principal` may bind from that source.
    pub fn subscribes_for(&self, principal: &Principal) -> bool {
        self.only_subscribes() && principal.may_bind_from(&self.source)
    }

    /// Checks that `connection` may change this binding.
    ///
    /// # Errors
    /// [`Error::QueueLocked`] if the queue that is named like the destination is exclusive to
    /// another connection.
    pub fn check_connection(
        &self,
        catalog: &Catalog,
        connection: Option<u64>,
    ) -> Result<(), Error> {
        match self.destination.as_str().parse::<DeploymentName>() {
            Ok(queue) => require_connection(catalog, &queue, connection),
            Err(_) => Ok(()),
        }
    }

    /// Returns whether a binding of this name exists between the same topics, perhaps with other
    /// conditions.
    ///
    /// # Errors
    /// [`Error::DeploymentRejected`] if the name belongs to any other deployment.
    pub fn exists(&self, catalog: &Catalog) -> Result<bool, Error> {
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

/// Checks that the queue `name` is not exclusive to a connection other than `connection`. A missing
/// queue passes.
///
/// # Errors
/// [`Error::QueueLocked`] if it is.
pub fn require_connection(
    catalog: &Catalog,
    name: &DeploymentName,
    connection: Option<u64>,
) -> Result<(), Error> {
    let active = catalog.active_version(name);
    let required = active.and_then(|version| version.settings.queue_lifetime().owner_connection);
    if required.is_some() && required != connection {
        return Err(Error::QueueLocked(name.clone()));
    }
    Ok(())
}

/// Checks that the deployment `name`, whose kind is `world`, is a queue.
///
/// # Errors
/// [`Error::NotAQueue`] if it is not.
pub fn require_queue(name: &DeploymentName, world: World) -> Result<(), Error> {
    match world {
        World::Queue => Ok(()),
        _ => Err(Error::NotAQueue { name: name.clone(), world }),
    }
}

/// Checks that a connection may declare, consume or remove an existing queue.
///
/// # Errors
/// - [`Error::UnknownDeployment`] or [`Error::NotAQueue`] if there is no such queue.
/// - [`Error::QueueLocked`] if it is exclusive to another connection.
/// - [`Error::InvalidChange`] if it runs in any shard other than the controller shard.
pub fn require_declarable(
    catalog: &Catalog,
    name: &DeploymentName,
    connection: Option<u64>,
) -> Result<(), Error> {
    let record = catalog.existing(name)?;
    require_queue(name, record.world)?;
    require_connection(catalog, name, connection)?;
    if record.shards != [ShardId::CONTROLLER] {
        return Err(Error::InvalidChange(format!(
            "queue {name} is spread over shards or has a shard offset, and cannot have sessions; use another name"
        )));
    }
    Ok(())
}

/// Returns whether a topic belongs to a client's queue of its name that no longer exists or does
/// not exist yet, and no deployment reads it.
pub(crate) fn is_vacant(catalog: &Catalog, topic: &TopicName) -> bool {
    catalog.topic(topic).is_some_and(|record| record.lifetime == TopicLifetime::Vacant)
        && catalog.readers_of(topic).next().is_none()
        && !catalog.has_user(topic, Role::Table)
}

/// A snapshot of a queue, as it is reported to the client that declares or inspects it.
#[derive(Debug, Clone)]
pub struct QueueState {
    /// The queue's ID, which distinguishes it from earlier and later queues of the same name.
    pub id: DeploymentId,
    /// Whether the current request has created the queue.
    pub is_created: bool,
    /// The queue's settings, which include its [lifetime](DeploymentSpec::queue_lifetime).
    pub settings: DeploymentSpec,
    /// The queue's first source topic.
    pub topic: TopicName,
    /// The definition of `topic`, with its policy and labels.
    pub topic_record: Arc<TopicRecord>,
    /// The number of records that have no outcome and are not leased.
    pub ready: u64,
    /// The number of the queue's sessions that consume. A passive session, which only holds leases,
    /// does not count.
    pub consumers: u64,
}

impl Planner<'_> {
    /// Creates a queue with its topic, and puts its state into the step's outcome. If the queue
    /// exists, only checks that the client may use it.
    pub(super) fn declare_queue(
        &mut self,
        queue: &QueueDeclaration,
        connection: Option<u64>,
    ) -> Result<(), Error> {
        if self.catalog.deployment(&queue.name).is_some() {
            self.managed(&queue.name)?;
            return require_declarable(&self.catalog, &queue.name, connection);
        }

        let topic: TopicName = queue.name.as_str().parse()?;
        if self.catalog.topic(&topic).is_some_and(|existing| !existing.is_local()) {
            return Err(rejected(format!(
                "topic {topic} is spread over shards or has a shard offset; use another name"
            )));
        }
        self.deploy_as(self.principal, &queue.to_request(connection)?, &DeclaredTopics::new())?;

        let record = self.catalog.existing(&queue.name)?;
        self.step.outcome.queue = Some(Box::new(QueueState {
            id: record.id,
            is_created: true,
            settings: version(&self.catalog, &queue.name, record.active_version)?.settings.clone(),
            topic_record: self.topic(&topic)?.into(),
            topic,
            ready: 0,
            consumers: 0,
        }));
        Ok(())
    }

    /// Deletes a client's queue with its messages. The conditions in `only` are checked at the
    /// commit.
    pub(super) fn remove_queue(
        &mut self,
        name: &DeploymentName,
        only: RemoveIf,
        connection: Option<u64>,
    ) -> Result<(), Error> {
        let (_, active) = self.managed(name)?;
        require_declarable(&self.catalog, name, connection)?;

        // Records that other shards are still forwarding would arrive after the commit's check.
        let is_in_transit = |topic| self.measure_topic(topic, TopicMeasure::InTransit) > 0;
        if only.empty && active.settings.on.iter().any(is_in_transit) {
            return Err(Error::QueueNotEmpty(name.clone()));
        }

        self.step.conditions.push(Condition::QueueIs(name.clone(), only));
        self.delete(Deletion::Deployment(name, Ending::Discarded { is_admin: false }))
    }

    /// Creates or replaces a client's binding. If it neither sets headers nor parses values for a
    /// filter policy, [`consume` may be enough](Principal::may_bind_from) on its source, instead of
    /// `deploy`.
    pub(super) fn bind(
        &mut self,
        binding: &Binding,
        ends: &BindingEnds,
        connection: Option<u64>,
    ) -> Result<(), Error> {
        let principal = if binding.subscribes_for(self.principal) {
            self.principal.deploying_on(&binding.source)?
        } else {
            self.principal.clone()
        };
        let topics = Vec::from_iter([binding.source.clone()].into_iter().chain(binding.outputs()));
        // Authorize before any error reveals which of the topics exist.
        principal.require(Right::Deploy, &topics)?;

        ends.check(&self.catalog, &binding.source)?;
        for topic in topics.iter().rev() {
            let may_create = ends
                .declared
                .get(topic)
                .is_some_and(|(policy, _)| policy.route_only || *topic != binding.source);
            if !may_create {
                // Fails if the topic does not exist.
                self.topic(topic)?;
            }
        }

        binding.check_connection(&self.catalog, connection)?;
        self.deploy_as(&principal, &binding.to_request(), &ends.declared)
    }

    /// Deletes a client's binding. Does nothing if `name` is not such a binding.
    pub(super) fn unbind(
        &mut self,
        name: &DeploymentName,
        connection: Option<u64>,
    ) -> Result<(), Error> {
        let principal = self.principal;
        let catalog = &self.catalog;
        let Some(binding) = Binding::find(catalog, name) else { return Ok(()) };

        let denial =
            |right, side| principal.denial(right, &format!("the {side} of binding {name}"));
        if !principal.allows(Right::Deploy, &binding.destination) {
            return Err(denial(Right::Deploy, "destination"));
        }
        let unrouted = catalog.settings(name).and_then(DeploymentSpec::unrouted);
        if unrouted != Some(&Unrouted::Keep) && !principal.allows(Right::Deploy, &binding.source) {
            return Err(denial(Right::Deploy, "source"));
        }
        if !principal.may_bind_from(&binding.source) {
            return Err(denial(Principal::right_to_bind(&binding.source), "source"));
        }

        binding.check_connection(catalog, connection)?;
        self.delete(Deletion::Deployment(name, Ending::Deleted))
    }
}
