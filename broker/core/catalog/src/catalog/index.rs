//! The indexes of the catalog, with which a change or a background task visits only what concerns it.
//!
//! **An entry depends only on the records of its own topic or deployment**, so no change invalidates another's.

use std::collections::BTreeSet;
use std::sync::Arc;

use itertools::Itertools;
use logmill_matching::shared_map::{NestedMap, SharedMap};
use logmill_model::internal::{
    CatalogRecord, DeploymentRecord, ResourceName, TopicRecord, VersionRecord,
};
use logmill_model::{
    DeploymentId, DeploymentName, DeploymentSpec, ExchangeRef, OnFull, PrivateName,
    SubscriptionState, TopicId, TopicName, World,
};

use super::Catalog;
use crate::limits::CATALOG_CHANGES_KEPT;

/// A deployment, with the settings of its active version.
type User<'a> = (&'a DeploymentName, &'a DeploymentSpec);

/// How the active version of a deployment uses a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// As a source of a consumer, queue, webhook or filter.
    Reader,
    /// As a source of a router.
    Router,
    /// As a source of a binding.
    Binding,
    Timers,
    /// For the corrections of its HTTP requests.
    RequestCorrections,
    Table,
    Output,
    DeadLetters,
    /// As a possible destination of failed or unrouted records, which need not exist.
    Route,
}

impl Role {
    const SOURCES: [Self; 3] = [Self::Reader, Self::Router, Self::Binding];
    const TARGETS: [Self; 6] = [
        Self::Timers,
        Self::RequestCorrections,
        Self::Table,
        Self::Output,
        Self::DeadLetters,
        Self::Route,
    ];
}

/// The topics that these settings name.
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
    let mut routed = settings.targets();
    routed.retain(|topic| !all[settings.on.len()..].iter().any(|(_, known)| known == topic));
    all.extend(routed.into_iter().map(|topic| (Role::Route, topic)));
    all
}

/// The deployments that need some kind of maintenance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeploymentSet {
    /// Those with a module.
    Modules,
    /// The queues with a lifetime, and the unconfirmed subscriptions.
    Expiring,
    /// Those with a [`PrivateName`], or with an output that has one.
    Private,
}

/// The topics that need some kind of maintenance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopicSet {
    /// Those that remove records by age or size.
    Limited,
    /// Those that remove processed records.
    RemovingProcessed,
    /// The topics that are deleted at a [set time](TopicRecord::expires_ts).
    Expiring,
    /// Those with a [`PrivateName`].
    Private,
}

fn is_private(name: &str) -> bool {
    PrivateName::parse(name).is_some()
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Index {
    users: NestedMap<(Role, TopicName), DeploymentName, Arc<VersionRecord>>,
    /// The exchanges, by each candidate for their alternate.
    alternates: NestedMap<TopicName, TopicName, ()>,
    /// The queues that make a topic reject records, each with the length at which it does.
    bounded_queues: NestedMap<TopicName, DeploymentId, u64>,
    deployment_names: SharedMap<DeploymentId, DeploymentName>,
    deployments: NestedMap<DeploymentSet, DeploymentName, Arc<DeploymentRecord>>,
    topics: NestedMap<TopicSet, TopicName, Arc<TopicRecord>>,
}

/// The resources that the most recent records have changed, numbered from 0.
#[derive(Debug, Clone, Default)]
pub(super) struct RecentChanges(SharedMap<u64, ResourceName>);

impl RecentChanges {
    fn end(&self) -> u64 {
        self.0.last().map_or(0, |(number, _)| number + 1)
    }

    pub(super) fn push(&mut self, record: &CatalogRecord) {
        let name = match record {
            CatalogRecord::Topic(name, _) => ResourceName::Topic(name.clone()),
            CatalogRecord::Deployment(name, _) | CatalogRecord::Version(name, ..) => {
                ResourceName::Deployment(name.clone())
            }
        };
        let number = self.end();
        self.0.insert(number, name);
        if let Some(oldest) = number.checked_sub(CATALOG_CHANGES_KEPT) {
            self.0.remove(&oldest);
        }
    }
}

impl Catalog {
    /// Adds or removes the entries of the topic or deployment that a record is about, as it is stored now.
    pub(super) fn set_indexed(&mut self, record: &CatalogRecord, is_added: bool) {
        match record {
            CatalogRecord::Topic(name, _) => self.index_topic(name, is_added),
            CatalogRecord::Deployment(name, _) | CatalogRecord::Version(name, ..) => {
                self.index_deployment(name, is_added)
            }
        }
    }

    fn index_topic(&mut self, name: &TopicName, is_added: bool) {
        let Some(topic) = self.topics.get(name) else { return };
        for candidate in topic.alternate().into_iter().flat_map(ExchangeRef::candidates) {
            self.index.alternates.set_in(&candidate, name, is_added.then_some(()));
        }
        let policy = &topic.policy;
        let is_limited = policy.removed_after_ms().is_some()
            || (policy.retention_bytes.is_some() && policy.on_full == OnFull::DropOldest);
        let sets = [
            is_limited.then_some(TopicSet::Limited),
            policy.follows_readers().then_some(TopicSet::RemovingProcessed),
            topic.expires_ts.map(|_| TopicSet::Expiring),
            is_private(name.as_str()).then_some(TopicSet::Private),
        ];
        for set in sets.iter().flatten() {
            self.index.topics.set_in(set, name, is_added.then(|| Arc::clone(topic)));
        }
    }

    fn index_deployment(&mut self, name: &DeploymentName, is_added: bool) {
        let Some(record) = self.deployments.get(name) else { return };
        self.index.deployment_names.set(&record.id, is_added.then(|| name.clone()));
        let mut sets = Vec::from_iter(record.world.has_module().then_some(DeploymentSet::Modules));
        if let Some(version) = self.version(name, record.active_version).cloned() {
            let settings = &version.settings;
            let corrections =
                record.request_corrections.clone().map(|topic| (Role::RequestCorrections, topic));
            for reference in references(settings).into_iter().chain(corrections) {
                self.index.users.set_in(&reference, name, is_added.then(|| Arc::clone(&version)));
            }
            if let Some(max) = settings.queue().and_then(|queue| queue.rejects_at()) {
                for topic in &settings.on {
                    self.index.bounded_queues.set_in(topic, &record.id, is_added.then_some(max));
                }
            }
            if settings.queue_lifetime().is_limited()
                || settings
                    .subscription()
                    .is_some_and(|found| found.endpoint.state != SubscriptionState::Confirmed)
            {
                sets.push(DeploymentSet::Expiring);
            }
            if is_private(name.as_str()) || settings.outputs().any(|to| is_private(to.as_str())) {
                sets.push(DeploymentSet::Private);
            }
        }
        for set in sets {
            self.index.deployments.set_in(&set, name, is_added.then(|| Arc::clone(record)));
        }
    }

    /// The deployments that use a topic in one role, by name.
    pub fn users<'a>(
        &'a self,
        topic: &TopicName,
        role: Role,
    ) -> impl Iterator<Item = User<'a>> + use<'a> {
        let users = self.index.users.iter_in(&(role, topic.clone()));
        users.map(|(name, version)| (name, &version.settings))
    }

    /// The queues that make a topic reject records, each with the length at which it does.
    pub fn bounded_queues(&self, topic: TopicId) -> impl Iterator<Item = (DeploymentId, u64)> {
        let all = Some(&self.index.bounded_queues).filter(|all| !all.is_empty());
        let queues = all.and_then(|all| all.get(self.topic_name(topic)?));
        queues.into_iter().flat_map(|queues| queues.iter()).map(|(id, max)| (*id, *max))
    }

    /// Whether a topic rejects records at some size, or at some length of a queue.
    pub fn can_be_full(&self, topic: TopicId) -> bool {
        self.full_at_bytes(topic).is_some() || self.bounded_queues(topic).next().is_some()
    }

    /// Whether any deployment uses a topic in this role.
    pub fn has_user(&self, topic: &TopicName, role: Role) -> bool {
        self.index.users.contains_key(&(role, topic.clone()))
    }

    /// Like [`users`](Self::users), for several roles. Returns each deployment once.
    pub fn users_in<'a>(
        &'a self,
        topic: &TopicName,
        roles: &[Role],
    ) -> impl Iterator<Item = User<'a>> + use<'a> {
        let by_role = roles.iter().map(|role| self.users(topic, *role));
        let all = by_role.kmerge_by(|left, right| left.0 < right.0);
        all.dedup_by(|left, right| left.0 == right.0)
    }

    /// The deployments that name a topic in any role.
    pub fn referrers<'a>(&'a self, topic: &TopicName) -> impl Iterator<Item = User<'a>> + use<'a> {
        self.users_in(topic, &[&Role::SOURCES[..], &Role::TARGETS].concat())
    }

    /// The deployments that have a topic as a source.
    pub fn readers_of<'a>(&'a self, topic: &TopicName) -> impl Iterator<Item = User<'a>> + use<'a> {
        self.users_in(topic, &Role::SOURCES)
    }

    /// The deployments that have a topic among their [targets](DeploymentSpec::targets), or for their request corrections.
    pub fn targeting<'a>(&'a self, topic: &TopicName) -> impl Iterator<Item = User<'a>> + use<'a> {
        self.users_in(topic, &Role::TARGETS)
    }

    /// The exchanges whose alternate has a topic among its [candidates](ExchangeRef::candidates).
    pub fn alternating_to<'a>(
        &'a self,
        topic: &TopicName,
    ) -> impl Iterator<Item = &'a TopicName> + use<'a> {
        self.index.alternates.iter_in(topic).map(|(name, ())| name)
    }

    /// The candidates for the alternate exchange of a topic.
    pub fn alternates_of(&self, topic: &TopicName) -> impl Iterator<Item = TopicName> + use<> {
        self.topic(topic)
            .and_then(|topic| topic.alternate())
            .map(ExchangeRef::candidates)
            .into_iter()
            .flatten()
    }

    /// The queues that read a topic, by name.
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

    /// The resources that may have been created, changed or deleted since an `older` clone of this catalog was made.
    /// If that is too long ago, these are all resources of both.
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
