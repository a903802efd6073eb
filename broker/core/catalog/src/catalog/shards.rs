//! Which shards need which definitions. Pure.
//!
//! A shard needs the topics that it stores, writes to or reads as tables, and all deployments that name one of
//! them. It also needs the corrections of those topics. It applies their bindings, and so writes to the destinations of those too.

use std::collections::BTreeSet;

use logmill_model::internal::ResourceName;
use logmill_model::{DeploymentName, ShardId, TopicName, World};

use super::Catalog;
use crate::{DeploymentSet, Role};

impl Catalog {
    /// The shards that must apply a change of a resource before it is in effect.
    pub fn shards_affected_by(&self, name: &ResourceName) -> BTreeSet<ShardId> {
        let mut shards = BTreeSet::from_iter(self.shards_of(name));
        let mut pending = match name {
            ResourceName::Topic(topic) => vec![topic.clone()],
            ResourceName::Deployment(name) => self.topics_named_by(name),
        };
        let mut seen = BTreeSet::new();
        while let Some(name) = pending.pop() {
            let Some(topic) = self.topic(&name).filter(|topic| seen.insert(topic.id)) else {
                continue;
            };
            shards.extend(topic.shards());
            pending.extend(self.alternating_to(&name).cloned());
            pending.extend(self.topic_corrected_in(&name));
            for (writer, settings) in self.targeting(&name) {
                match settings.world() {
                    World::Binding => pending.extend_from_slice(&settings.on),
                    _ => {
                        shards.extend(self.deployment(writer).into_iter().flat_map(|at| &at.shards))
                    }
                }
            }
        }
        shards
    }

    /// Whether a topic's records are copied only on their arrival, and may thus be forwarded twice: it has a dedupe
    /// window, and bindings.
    pub fn is_relay(&self, name: &TopicName) -> bool {
        self.topic(name).is_some_and(|topic| {
            topic.policy.dedupe_window_ms.is_some()
                && (self.has_user(name, Role::Binding) || topic.alternate().is_some())
        })
    }

    /// The topics in which forwarded records for these `sources` arrive: the sources, and each
    /// [relay](Self::is_relay) that leads to one.
    pub fn entrances(&self, sources: &[TopicName]) -> BTreeSet<TopicName> {
        let mut upstream = BTreeSet::new();
        let mut pending = Vec::from_iter(sources);
        while let Some(name) = pending.pop() {
            if upstream.insert(name) {
                let writers = self.targeting(name).map(|(_, settings)| settings);
                let bindings = writers.filter(|settings| settings.world() == World::Binding);
                pending.extend(bindings.flat_map(|binding| &binding.on));
                pending.extend(self.alternating_to(name));
            }
        }
        upstream
            .into_iter()
            .filter(|name| sources.contains(name) || self.is_relay(name))
            .cloned()
            .collect()
    }

    /// The disjoint sets of topics whose records must be forwarded in one order, because they are
    /// [entrances](Self::entrances) of a common stream module.
    pub fn ordered_sets(&self) -> Vec<BTreeSet<TopicName>> {
        let modules =
            self.deployments_in(DeploymentSet::Modules).filter_map(|(name, _)| self.settings(name));
        let mut sets = Vec::<BTreeSet<_>>::new();
        for settings in modules.filter(|settings| settings.stream().is_some()) {
            let own = self.entrances(&settings.on);
            let mut set = own.clone();
            set.extend(sets.extract_if(.., |other| !other.is_disjoint(&own)).flatten());
            sets.push(set);
        }
        sets
    }

    /// The resources that `shard` must copy from this catalog to its `own`, or delete there, after a change of
    /// the `changed` ones.
    ///
    /// A shard keeps a resource until it is deleted, because the offsets of a forwarding queue must never restart.
    pub fn needed_in(
        &self,
        shard: ShardId,
        own: &Self,
        changed: &BTreeSet<ResourceName>,
    ) -> BTreeSet<ResourceName> {
        let mut needed = BTreeSet::new();
        let mut pending = Vec::from_iter(changed.iter().cloned());
        while let Some(name) = pending.pop() {
            let has = |topic: &TopicName| {
                own.topic(topic).is_some() || needed.contains(&ResourceName::Topic(topic.clone()))
            };
            let is_used = own.has(&name) || self.shards_of(&name).contains(&shard);
            match &name {
                ResourceName::Topic(topic) => {
                    let is_target = || {
                        self.targeting(topic).any(|(user, _)| self.acts_in(shard, user, has))
                            || self.alternating_to(topic).any(has)
                            || self
                                .topic_corrected_in(topic)
                                .is_some_and(|corrected| has(&corrected))
                    };
                    if needed.contains(&name) || !(is_used || (self.has(&name) && is_target())) {
                        continue;
                    }
                    pending.extend(
                        self.alternates_of(topic).filter(|to| !has(to)).map(ResourceName::Topic),
                    );
                    pending.extend(
                        self.corrections_of(topic).map(|(name, _)| ResourceName::Topic(name)),
                    );
                    let users = self.readers_of(topic).chain(self.targeting(topic));
                    pending.extend(users.map(|(user, _)| ResourceName::Deployment(user.clone())));
                }
                ResourceName::Deployment(deployment) => {
                    let (present, absent): (Vec<_>, _) =
                        self.topics_named_by(deployment).into_iter().partition(has);
                    if !is_used && present.is_empty() {
                        continue;
                    }
                    if self.acts_in(shard, deployment, has) {
                        pending.extend(absent.into_iter().map(ResourceName::Topic));
                    }
                }
            }
            needed.insert(name);
        }
        needed
    }

    /// Whether a deployment handles records in a shard that `has` some topics.
    fn acts_in(
        &self,
        shard: ShardId,
        name: &DeploymentName,
        has: impl Fn(&TopicName) -> bool,
    ) -> bool {
        self.deployment(name).zip(self.active_version(name)).is_some_and(|(record, active)| {
            match record.world {
                World::Binding => active.settings.on.iter().any(has),
                _ => record.shards.contains(&shard),
            }
        })
    }

    fn topics_named_by(&self, name: &DeploymentName) -> Vec<TopicName> {
        let Some(active) = self.active_version(name) else { return Vec::new() };
        let corrections = Vec::from_iter(self.request_corrections_of(name).cloned());
        [active.settings.on.clone(), active.settings.targets(), corrections].concat()
    }
}
