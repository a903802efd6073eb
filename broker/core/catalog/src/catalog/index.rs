//! The indexes of the catalog, with which a change or a background task visits only the resources
//! that concern it.
//!
//! A deployment *uses* a topic in a [`Role`] if its active version names the topic. A *private*
//! name belongs to an AMQP queue that the broker has named. An exchange's *alternate* is the
//! exchange for its unmatched records, and the *candidates* of an exchange are the topics that its
//! name can resolve to.
//!
//! **An index entry depends only on the records of its own topic or deployment**, so a change never
//! invalidates the entries of another resource.

use std::collections::BTreeSet;
use std::sync::Arc;

use itertools::Itertools;
use logmill_matching::shared_map::{NestedMap, SharedMap};
use logmill_model::internal::{
    CatalogRecord, DeploymentRecord, ResourceName, TopicRecord, VersionRecord,
};
use logmill_model::{
    DeploymentId, DeploymentName, DeploymentSpec, ExchangeRef, PrivateName, SubscriptionState,
    TopicId, TopicName, World,
};

use super::Catalog;
use crate::limits::CATALOG_CHANGES_KEPT;

/// A deployment that uses a topic: its name, and the settings of its active version.
type User<'a> = (&'a DeploymentName, &'a DeploymentSpec);

/// How the active version of a deployment uses a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// The topic is a source of a consumer, queue, webhook or filter.
    Reader,
    /// The topic is a source of a router.
    Router,
    /// The topic is a source of a binding.
    Binding,
    /// The topic records the fired timers of a stream module.
    Timers,
    /// The topic holds the corrections of a consumer's HTTP requests.
    RequestCorrections,
    /// A stream module looks up the latest value per key in the topic.
    Table,
    /// The deployment writes outputs or copies to the topic.
    Output,
    /// The topic receives the deployment's dead letters.
    DeadLetters,
    /// The topic is a possible destination of a queue's route for failed records. It need not
    /// exist.
    Route,
}

impl Role {
    /// The roles in which a deployment reads a topic as a source.
    const SOURCES: [Self; 3] = [Self::Reader, Self::Router, Self::Binding];
    /// All roles other than the [sources](Self::SOURCES).
    const TARGETS: [Self; 6] = [
        Self::Timers,
        Self::RequestCorrections,
        Self::Table,
        Self::Output,
        Self::DeadLetters,
        Self::Route,
    ];
}

/// Returns each topic that a deployment with these `settings` uses, with its role.
fn references(settings: &DeploymentSpec) -> Vec<(Role, TopicName)> {
    let source = match settings.world() {
        World::Router => Role::Router,
        World::Binding => Role::Binding,
        World::Consumer | World::Filter | World::Queue | World::Webhook => Role::Reader,
    };
    let mut all = Vec::from_iter(settings.on.iter().map(|topic| (source, topic.clone())));
    all.extend(settings.timers().map(|topic| (Role::Timers, topic.clone())));
    all.extend(settings.tables().iter().map(|topic| (Role::Table, topic.clone())));
    all.extend(settings.outputs().map(|topic| (Role::Output, topic.clone())));
    all.extend(settings.dlq().map(|topic| (Role::DeadLetters, topic.clone())));

    // The targets that have no other role yet are those of the route for failed records.
    let other_targets = &all[settings.on.len()..];
    let mut routed = settings.targets();
    routed.retain(|topic| !other_targets.iter().any(|(_, known)| known == topic));
    all.extend(routed.into_iter().map(|topic| (Role::Route, topic)));
    all
}

/// An indexed set of the deployments that need a certain kind of maintenance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeploymentSet {
    /// The deployments that run a module.
    Modules,
    /// The deployments that the broker may delete by itself: queues with a limited lifetime, and
    /// unconfirmed SNS subscriptions.
    Expiring,
    /// The deployments that have a [`PrivateName`], or an output topic with one.
    Private,
}

/// An indexed set of the topics that need a certain kind of maintenance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopicSet {
    /// The topics that remove records by age or size.
    Limited,
    /// The topics that remove records once their readers have processed them.
    RemovingProcessed,
    /// The topics that are deleted at a [set time](TopicRecord::expires_ts).
    Expiring,
    /// The topics that have a [`PrivateName`].
    Private,
}

fn is_private(name: &str) -> bool {
    PrivateName::parse(name).is_some()
}

/// Whether the entries of a resource are added to the index or removed from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IndexUpdate {
    Add,
    Remove,
}

impl IndexUpdate {
    /// Returns the value to store for an entry, or `None` if the entry is to be removed.
    fn entry<T>(self, value: impl FnOnce() -> T) -> Option<T> {
        match self {
            Self::Add => Some(value()),
            Self::Remove => None,
        }
    }
}

/// The lookup tables that the catalog derives from its definitions.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Index {
    /// For each role and topic, the deployments that use the topic in that role, with their active
    /// versions.
    users: NestedMap<(Role, TopicName), DeploymentName, Arc<VersionRecord>>,
    /// For each topic, the exchanges whose alternate has that topic as a candidate.
    alternates: NestedMap<TopicName, TopicName, ()>,
    /// For each topic, the queues that make it reject records, each with the number of waiting
    /// records at which it does.
    bounded_queues: NestedMap<TopicName, DeploymentId, u64>,
    deployment_names: SharedMap<DeploymentId, DeploymentName>,
    deployments: NestedMap<DeploymentSet, DeploymentName, Arc<DeploymentRecord>>,
    topics: NestedMap<TopicSet, TopicName, Arc<TopicRecord>>,
}

/// The resources that the most recent catalog records have changed, by the number of the record,
/// counting from 0.
#[derive(Debug, Clone, Default)]
pub(super) struct RecentChanges(SharedMap<u64, ResourceName>);

impl RecentChanges {
    /// Returns the number that the next change gets.
    fn end(&self) -> u64 {
        self.0.last().map_or(0, |(number, _)| number + 1)
    }

    /// Notes the resource that `record` changes, and forgets the oldest change beyond the limit.
    pub(super) fn push(&mut self, record: &CatalogRecord) {
        let number = self.end();
        self.0.insert(number, record.resource());
        if let Some(oldest) = number.checked_sub(CATALOG_CHANGES_KEPT) {
            self.0.remove(&oldest);
        }
    }
}

impl Catalog {
    /// Adds or removes the index entries of the topic or deployment that `record` is about, based
    /// on its currently stored definition.
    pub(super) fn update_index(&mut self, record: &CatalogRecord, update: IndexUpdate) {
        match record {
            CatalogRecord::Topic(name, _) => self.index_topic(name, update),
            CatalogRecord::Deployment(name, _) | CatalogRecord::Version(name, ..) => {
                self.index_deployment(name, update)
            }
        }
    }

    /// Adds or removes the index entries of the topic `name`, if it exists.
    fn index_topic(&mut self, name: &TopicName, update: IndexUpdate) {
        let Some(topic) = self.topics.get(name) else { return };
        for candidate in topic.alternate().into_iter().flat_map(ExchangeRef::candidates) {
            self.index.alternates.set_in(&candidate, name, update.entry(|| ()));
        }

        let policy = &topic.policy;
        let is_limited = policy.route_only || policy.removes_oldest();
        let memberships = [
            (TopicSet::Limited, is_limited),
            (TopicSet::RemovingProcessed, policy.follows_readers()),
            (TopicSet::Expiring, topic.expires_ts.is_some()),
            (TopicSet::Private, is_private(name.as_str())),
        ];
        for (set, is_member) in memberships {
            if is_member {
                self.index.topics.set_in(&set, name, update.entry(|| Arc::clone(topic)));
            }
        }
    }

    /// Adds or removes the index entries of the deployment `name` and its active version, as far as they exist.
    fn index_deployment(&mut self, name: &DeploymentName, update: IndexUpdate) {
        let Some(record) = self.deployments.get(name) else { return };
        self.index.deployment_names.set(&record.id, update.entry(|| name.clone()));

        let mut sets = Vec::new();
        if record.world.has_module() {
            sets.push(DeploymentSet::Modules);
        }
        if let Some(version) = self.version(name, record.active_version).cloned() {
            let settings = &version.settings;
            let corrections =
                record.request_corrections.clone().map(|topic| (Role::RequestCorrections, topic));
            for reference in references(settings).into_iter().chain(corrections) {
                self.index.users.set_in(&reference, name, update.entry(|| Arc::clone(&version)));
            }
            if let Some(max) = settings.queue().and_then(|queue| queue.rejects_at()) {
                for topic in &settings.on {
                    self.index.bounded_queues.set_in(topic, &record.id, update.entry(|| max));
                }
            }

            let is_unconfirmed = settings.subscription().is_some_and(|subscription| {
                subscription.endpoint.state != SubscriptionState::Confirmed
            });
            if settings.queue_lifetime().is_limited() || is_unconfirmed {
                sets.push(DeploymentSet::Expiring);
            }
            if is_private(name.as_str())
                || settings.outputs().any(|output| is_private(output.as_str()))
            {
                sets.push(DeploymentSet::Private);
            }
        }

        for set in sets {
            self.index.deployments.set_in(&set, name, update.entry(|| Arc::clone(record)));
        }
    }

    /// Iterates over the deployments that use `topic` in this `role`, in the order of their names.
    pub fn users<'a>(
        &'a self,
        topic: &TopicName,
        role: Role,
    ) -> impl Iterator<Item = User<'a>> + use<'a> {
        let users = self.index.users.iter_in(&(role, topic.clone()));
        users.map(|(name, version)| (name, &version.settings))
    }

    /// Iterates over the queues that make `topic` reject records, each with the number of waiting
    /// records at which it does.
    pub fn bounded_queues(&self, topic: TopicId) -> impl Iterator<Item = (DeploymentId, u64)> {
        // Most brokers have no such queue, and can skip looking up the topic's name.
        let all = &self.index.bounded_queues;
        let queues = if all.is_empty() {
            None
        } else {
            self.topic_name(topic).and_then(|name| all.get(name))
        };
        queues.into_iter().flat_map(|queues| queues.iter()).map(|(id, max)| (*id, *max))
    }

    /// Returns whether `topic` can reject records: at some size of a partition, or at some length
    /// of a queue.
    pub fn can_be_full(&self, topic: TopicId) -> bool {
        self.full_at_bytes(topic).is_some() || self.bounded_queues(topic).next().is_some()
    }

    /// Returns whether any deployment uses `topic` in this `role`.
    pub fn has_user(&self, topic: &TopicName, role: Role) -> bool {
        self.index.users.contains_key(&(role, topic.clone()))
    }

    /// Iterates over the deployments that use `topic` in any of these `roles`, each once, in the
    /// order of their names.
    pub fn users_in<'a>(
        &'a self,
        topic: &TopicName,
        roles: &[Role],
    ) -> impl Iterator<Item = User<'a>> + use<'a> {
        let by_role = roles.iter().map(|role| self.users(topic, *role));
        let all = by_role.kmerge_by(|left, right| left.0 < right.0);
        all.dedup_by(|left, right| left.0 == right.0)
    }

    /// Iterates over the deployments that use `topic` in any role.
    pub fn referrers<'a>(&'a self, topic: &TopicName) -> impl Iterator<Item = User<'a>> + use<'a> {
        self.users_in(topic, &[&Role::SOURCES[..], &Role::TARGETS].concat())
    }

    /// Iterates over the deployments that have `topic` as a source.
    pub fn readers_of<'a>(&'a self, topic: &TopicName) -> impl Iterator<Item = User<'a>> + use<'a> {
        self.users_in(topic, &Role::SOURCES)
    }

    /// Iterates over the deployments that use `topic` other than as a source: for outputs, dead
    /// letters or other failed records, timers, a table, or the corrections of their HTTP requests.
    pub fn targeting<'a>(&'a self, topic: &TopicName) -> impl Iterator<Item = User<'a>> + use<'a> {
        self.users_in(topic, &Role::TARGETS)
    }

    /// Iterates over the exchanges whose alternate has `topic` among its
    /// [candidates](ExchangeRef::candidates).
    pub fn alternating_to<'a>(
        &'a self,
        topic: &TopicName,
    ) -> impl Iterator<Item = &'a TopicName> + use<'a> {
        self.index.alternates.iter_in(topic).map(|(name, ())| name)
    }

    /// Iterates over the candidate topics for the alternate exchange of `topic`, if it has one.
    pub fn alternates_of(&self, topic: &TopicName) -> impl Iterator<Item = TopicName> + use<> {
        self.topic(topic)
            .and_then(|topic| topic.alternate())
            .map(ExchangeRef::candidates)
            .into_iter()
            .flatten()
    }

    /// Iterates over the queues that read `topic`, in the order of their names.
    pub fn queues_on<'a>(&'a self, topic: &TopicName) -> impl Iterator<Item = User<'a>> + use<'a> {
        self.users(topic, Role::Reader).filter(|(_, settings)| settings.world() == World::Queue)
    }

    pub fn deployment_name(&self, id: DeploymentId) -> Option<&DeploymentName> {
        self.index.deployment_names.get(&id)
    }

    pub fn deployment_count(&self) -> usize {
        self.deployments.size()
    }

    pub fn deployments_in(
        &self,
        set: DeploymentSet,
    ) -> impl Iterator<Item = (&DeploymentName, &Arc<DeploymentRecord>)> {
        self.index.deployments.iter_in(&set)
    }

    pub fn topics_in(
        &self,
        set: TopicSet,
    ) -> impl Iterator<Item = (&TopicName, &Arc<TopicRecord>)> {
        self.index.topics.iter_in(&set)
    }

    /// Returns the resources that may have been created, changed or deleted since `older` was
    /// cloned from this catalog. If that was too many changes ago, it returns all resources of both
    /// catalogs.
    pub fn changed_since(&self, older: &Self) -> BTreeSet<ResourceName> {
        let since = older.recent.end();
        if self.recent.end() > since + CATALOG_CHANGES_KEPT {
            let topics = self.topics.keys().chain(older.topics.keys()).cloned();
            let deployments = self.deployments.keys().chain(older.deployments.keys()).cloned();
            return topics
                .map(ResourceName::Topic)
                .chain(deployments.map(ResourceName::Deployment))
                .collect();
        }
        self.recent.0.range(since..).map(|(_, name)| name.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{
        DeadLetterRoute, DeploymentKind, Exchange, ExchangeKind, OnFailure, OutputGrant,
        RouteTarget, Timestamp, TopicId,
    };
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn topic(number: u64) -> TopicName {
        format!("t{number}").parse().unwrap()
    }

    /// Records in any order, as compaction leaves them.
    fn records() -> impl Strategy<Value = Vec<CatalogRecord>> {
        let record = (0..9_u8, 0..4_u64, 1..3_u32, vec(0..4_u64, 3));
        vec(
            record.prop_map(|(kind, id, number, topics)| {
                let name: DeploymentName = format!("d{id}").parse().unwrap();
                let world =
                    [World::Binding, World::Router, World::Queue, World::Consumer][id as usize];
                let mut settings = DeploymentSpec::new(&name, world);
                settings.on.push(topic(topics[0]));
                settings.out.push(OutputGrant { alias: None, topic: topic(topics[1]) });
                if let DeploymentKind::Queue(queue) = &mut settings.kind {
                    let route = DeadLetterRoute::new(RouteTarget::Topic(topic(topics[2]))).into();
                    queue.delivery.on_failure = OnFailure::Route { route };
                }
                let version = VersionRecord {
                    digest: None,
                    settings,
                    created_ts: Timestamp(0),
                    note: None,
                    records: 0,
                };
                let deployment = DeploymentRecord {
                    active_version: number,
                    ..DeploymentRecord::new(DeploymentId(id), world)
                };
                let mut stored =
                    TopicRecord::new(TopicId(TopicId::FIRST_USER + id), 1, Timestamp(0));
                stored.policy.retention_time_ms = (number == 1).then_some(1000);
                let alternate = Some(ExchangeRef::new("", topic(topics[0]).as_str()));
                stored.exchange =
                    Some(Exchange { alternate, ..Exchange::new(ExchangeKind::Topic) });
                match kind {
                    0..3 => CatalogRecord::Deployment(name, (kind > 0).then_some(deployment)),
                    3..7 => CatalogRecord::Version(name, number, (kind > 3).then_some(version)),
                    _ => CatalogRecord::Topic(topic(id), (kind > 7).then_some(stored)),
                }
            }),
            0..40,
        )
    }

    fn applied(mut catalog: Catalog, records: impl IntoIterator<Item = CatalogRecord>) -> Catalog {
        for record in records {
            catalog.apply(&record);
        }
        catalog
    }

    proptest! {
            #[test]
            fn a_lookup_finds_what_a_scan_finds(earlier in records(), later in records()) {
                let older = applied(Catalog::default(), earlier);
                let newer = applied(older.clone(), later);
                for catalog in [&older, &newer] {
                    assert_eq!(catalog.index, applied(Catalog::default(), catalog.records()).index);
                    for name in (0..4).map(topic).chain(["d3.dlq".parse().unwrap()]) {
                        let scanned = catalog.active_settings().filter(|(_, settings)| {
                            let route = settings.dead_letter_route();
                            settings.topics().contains(&name)
                                || route.is_some_and(|route| route.topics().contains(&name))
                        });
                        itertools::assert_equal(catalog.referrers(&name), scanned);
    let scanned = catalog.active_settings().filter(|(_, user)| user.on.contains(&name));
    itertools::assert_equal(catalog.readers_of(&name), scanned);
    let scanned = catalog.active_settings().filter(|(_, user)| user.targets().contains(&name));
    itertools::assert_equal(catalog.targeting(&name), scanned);
                    }
                }
                let changed = newer.changed_since(&older);
                for (name, _) in older.deployments().chain(newer.deployments()) {
                    let is_same = older.deployment(name) == newer.deployment(name)
                        && older.active_version(name) == newer.active_version(name);
                    assert!(is_same || changed.contains(&ResourceName::Deployment(name.clone())), "{name}");
                }
                assert!(newer.changed_since(&newer).is_empty());
            }
        }
}
