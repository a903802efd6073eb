//! Determines which shards need which definitions. The controller shard has the whole catalog, and
//! each other shard has a copy of the part that it needs.
//!
//! A shard needs the topics that it stores, writes to or reads as tables, and all deployments that
//! name one of them. It also needs the corrections of those topics. It applies their bindings and
//! alternate exchanges, and so writes to the destinations of those too.
//!
//! A shard *forwards* the records that it writes to a partition of another shard, through a
//! *forwarding queue*.

use std::collections::BTreeSet;

use logmill_model::internal::ResourceName;
use logmill_model::{DeploymentName, ShardId, TopicName, World};

use super::Catalog;
use crate::{DeploymentSet, Role};

impl Catalog {
    /// Returns the shards that must apply a change of a resource before the change is in effect:
    /// those that store or run the resource, and those that write to its topics, directly or
    /// through bindings.
    pub fn shards_affected_by(&self, name: &ResourceName) -> BTreeSet<ShardId> {
        let mut shards = BTreeSet::from_iter(self.shards_of(name));
        let mut pending = match name {
            ResourceName::Topic(topic) => vec![topic.clone()],
            ResourceName::Deployment(name) => self.topics_named_by(name),
        };

        let mut seen = BTreeSet::new();
        while let Some(name) = pending.pop() {
            let Some(topic) = self.topic(&name) else { continue };
            if !seen.insert(topic.id) {
                continue;
            }

            shards.extend(topic.shards());
            pending.extend(self.alternating_to(&name).cloned());
            pending.extend(self.topic_corrected_in(&name));
            for (writer, settings) in self.targeting(&name) {
                if settings.world() == World::Binding {
                    // A binding applies in every shard that writes to one of its sources.
                    pending.extend_from_slice(&settings.on);
                }
                if let Some(record) = self.deployment(writer) {
                    shards.extend(&record.shards);
                }
            }
        }
        shards
    }

    /// Returns whether a topic is a *relay*: it has a dedupe window, and bindings or an alternate
    /// exchange. Its records are copied only when they arrive in the shard that owns their
    /// partition, so a copy may be forwarded a second time.
    pub fn is_relay(&self, name: &TopicName) -> bool {
        self.topic(name).is_some_and(|topic| {
            topic.policy.dedupe_window_ms.is_some()
                && (self.has_user(name, Role::Binding) || topic.alternate().is_some())
        })
    }

    /// Returns the *entrances* of these `sources`, the topics in which forwarded records for them
    /// arrive: the sources themselves, and each topic with a dedupe window (a
    /// [relay](Self::is_relay)) whose bindings or alternate exchange lead to one of them.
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

    /// Returns the disjoint sets of topics whose records must be forwarded in one order, because
    /// they reach a common stream module. Each set has the modules' sources, and the topics with a
    /// dedupe window that [lead to them](Self::entrances).
    pub fn ordered_sets(&self) -> Vec<BTreeSet<TopicName>> {
        let modules =
            self.deployments_in(DeploymentSet::Modules).filter_map(|(name, _)| self.settings(name));
        let mut sets = Vec::<BTreeSet<_>>::new();
        for settings in modules.filter(|settings| settings.stream().is_some()) {
            // Merge the module's entrances with all sets that overlap them.
            let entrances = self.entrances(&settings.on);
            let mut set = entrances.clone();
            set.extend(sets.extract_if(.., |other| !other.is_disjoint(&entrances)).flatten());
            sets.push(set);
        }
        sets
    }

    /// Returns the resources that `shard` must copy from this catalog to its `own` catalog, or
    /// delete there, after a change of the `changed` resources.
    ///
    /// A shard keeps a resource until it is deleted, because the offsets of a forwarding queue must
    /// never restart.
    pub fn needed_in(
        &self,
        shard: ShardId,
        own: &Self,
        changed: &BTreeSet<ResourceName>,
    ) -> BTreeSet<ResourceName> {
        let mut needed = BTreeSet::new();
        let mut pending = Vec::from_iter(changed.iter().cloned());
        while let Some(name) = pending.pop() {
            let has_topic = |topic: &TopicName| {
                own.topic(topic).is_some() || needed.contains(&ResourceName::Topic(topic.clone()))
            };
            let is_used = own.has(&name) || self.shards_of(&name).contains(&shard);
            match &name {
                ResourceName::Topic(topic) => {
                    if needed.contains(&name) {
                        continue;
                    }
                    let is_needed =
                        is_used || (self.has(&name) && self.is_target_in(shard, topic, has_topic));
                    if !is_needed {
                        continue;
                    }

                    let alternates = self.alternates_of(topic).filter(|to| !has_topic(to));
                    pending.extend(alternates.map(ResourceName::Topic));
                    if let Some((corrections, _)) = self.corrections_of(topic) {
                        pending.push(ResourceName::Topic(corrections));
                    }
                    let users = self.readers_of(topic).chain(self.targeting(topic));
                    pending.extend(users.map(|(user, _)| ResourceName::Deployment(user.clone())));
                }
                ResourceName::Deployment(deployment) => {
                    let (present, absent): (Vec<_>, _) =
                        self.topics_named_by(deployment).into_iter().partition(has_topic);
                    if !is_used && present.is_empty() {
                        continue;
                    }
                    if self.acts_in(shard, deployment, has_topic) {
                        pending.extend(absent.into_iter().map(ResourceName::Topic));
                    }
                }
            }
            needed.insert(name);
        }
        needed
    }

    /// Returns whether `shard` needs `topic` because of another resource: a deployment that handles
    /// records in the shard uses it other than as a source, it is the source of a binding whose dead
    /// letters the shard redrives, or it is the alternate exchange or holds the corrections of a
    /// topic that the shard has. `has_topic` tells whether the shard has a topic.
    fn is_target_in(
        &self,
        shard: ShardId,
        topic: &TopicName,
        has_topic: impl Fn(&TopicName) -> bool + Copy,
    ) -> bool {
        let mut dlqs =
            self.users(topic, Role::Binding).filter_map(|(_, binding)| self.topic(binding.dlq()?));
        self.targeting(topic).any(|(user, _)| self.acts_in(shard, user, has_topic))
            || dlqs.any(|dlq| dlq.shards().contains(&shard))
            || self.alternating_to(topic).any(has_topic)
            || self.topic_corrected_in(topic).is_some_and(|corrected| has_topic(&corrected))
    }

    /// Returns whether a deployment handles records in `shard`. A binding also does so wherever
    /// one of its sources is known; `has_topic` tells whether the shard has a topic.
    fn acts_in(
        &self,
        shard: ShardId,
        name: &DeploymentName,
        has_topic: impl Fn(&TopicName) -> bool,
    ) -> bool {
        let Some(record) = self.deployment(name) else { return false };
        let Some(active) = self.active_version(name) else { return false };
        record.shards.contains(&shard)
            || (record.world == World::Binding && active.settings.on.iter().any(has_topic))
    }

    /// Returns all topics that a deployment's active version reads or may write to, and the topic
    /// with the corrections of its HTTP requests. The result is empty if there is no such
    /// deployment.
    fn topics_named_by(&self, name: &DeploymentName) -> Vec<TopicName> {
        let Some(active) = self.active_version(name) else { return Vec::new() };
        let corrections = Vec::from_iter(self.request_corrections_of(name).cloned());
        [active.settings.on.clone(), active.settings.targets(), corrections].concat()
    }
}
