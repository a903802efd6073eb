//! Declares and removes queues, topics and bindings, for protocols whose clients manage those themselves.
//!
//! **Each change is one commit that checks its own conditions**, so concurrent clients need no lock.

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

/// A queue on the topic of the same name, which is created with one partition if it is missing.
#[derive(Debug, Clone)]
pub struct QueueDeclaration {
    /// The name of the queue and its topic.
    pub name: DeploymentName,
    /// The settings of the queue, without sources.
    pub patch: DeploymentPatch,
    /// Whether it is exclusive to the connection that declares it, and is deleted when that closes.
    pub is_exclusive: bool,
    /// The policy of a new topic. One that the queue takes over gets its retention.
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

/// The conditions for removing a queue. The default has none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RemoveIf {
    /// It has no consumers.
    pub unused: bool,
    /// It has no records without an outcome or a lease.
    pub empty: bool,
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
    pub subscription: Option<Box<FanOutSubscription>>,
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
    /// The queue that the binding is for, and its ID. Its topic may outlive it.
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
    pub fn for_subscription(subscription: FanOutSubscription, destination: TopicName) -> Self {
        let plain = Self::new(
            subscription.subscriber.binding(),
            subscription.subscriber.topic(),
            destination,
        );
        Self { subscription: Some(subscription.into()), ..plain }
    }

    /// None unless the deployment is a binding with one source and one destination.
    pub fn find(catalog: &Catalog, name: &DeploymentName) -> Option<Self> {
        let settings = catalog.settings(name)?;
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
        DeployRequest { complete: true, ..request }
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

    /// Whether it only subscribes, to a source that this principal may bind from.
    pub fn subscribes_for(&self, principal: &Principal) -> bool {
        self.only_subscribes() && principal.may_bind_from(&self.source)
    }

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

    /// Whether it exists, perhaps with other conditions. Fails if its name belongs to something else.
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

/// Rejects the use of a queue that has another connection.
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

pub fn require_queue(name: &DeploymentName, world: World) -> Result<(), Error> {
    match world {
        World::Queue => Ok(()),
        _ => Err(Error::NotAQueue { name: name.clone(), world }),
    }
}

/// Checks that a connection may declare, consume or remove an existing queue.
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

/// Whether a topic waits for a queue of its name, and no deployment reads it.
pub(crate) fn is_vacant(catalog: &Catalog, topic: &TopicName) -> bool {
    catalog.topic(topic).is_some_and(|record| record.lifetime == TopicLifetime::Vacant)
        && catalog.readers_of(topic).next().is_none()
        && !catalog.has_user(topic, Role::Table)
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

impl Planner<'_> {
    pub(super) fn declare_queue(
        &mut self,
        queue: &QueueDeclaration,
        connection: Option<u64>,
    ) -> Result<(), Error> {
        if self.catalog.deployment(&queue.name).is_some() {
            return self
                .managed(&queue.name)
                .and_then(|_| require_declarable(&self.catalog, &queue.name, connection));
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

    pub(super) fn remove_queue(
        &mut self,
        name: &DeploymentName,
        only: RemoveIf,
        connection: Option<u64>,
    ) -> Result<(), Error> {
        let (_, active) = self.managed(name)?;
        require_declarable(&self.catalog, name, connection)?;
        if only.empty
            && active
                .settings
                .on
                .iter()
                .any(|topic| self.of_topic(topic, TopicMeasure::InTransit) > 0)
        {
            return Err(Error::QueueNotEmpty(name.clone()));
        }
        self.step.conditions.push(Condition::QueueIs(name.clone(), only));
        self.delete(Deletion::Deployment(name, Ending::Discarded { is_admin: false }))
    }

    /// For a binding that only subscribes, [less than `deploy`](Principal::may_bind_from) on its source may be enough.
    pub(super) fn bind(
        &mut self,
        binding: &Binding,
        ends: &BindingEnds,
        connection: Option<u64>,
    ) -> Result<(), Error> {
        let principal = match binding.subscribes_for(self.principal) {
            true => self.principal.deploying_on(&binding.source)?,
            false => self.principal.clone(),
        };
        let topics = Vec::from_iter([binding.source.clone()].into_iter().chain(binding.outputs()));
        // Before any error reveals which of them exist.
        principal.require(Right::Deploy, &topics)?;
        ends.check(&self.catalog, &binding.source)?;
        for topic in topics.iter().rev() {
            if !ends
                .declared
                .get(topic)
                .is_some_and(|(policy, _)| policy.route_only || *topic != binding.source)
            {
                self.topic(topic)?;
            }
        }
        binding.check_connection(&self.catalog, connection)?;
        self.deploy_as(&principal, &binding.to_request(), &ends.declared)
    }

    pub(super) fn unbind(
        &mut self,
        name: &DeploymentName,
        connection: Option<u64>,
    ) -> Result<(), Error> {
        let (principal, catalog) = (self.principal, &self.catalog);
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
