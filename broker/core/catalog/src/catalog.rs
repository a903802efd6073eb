//! The topics and deployments that exist.
//! The controller shard has all of them, and every other shard those that it [needs](Catalog::needed_in).

mod index;
mod measure;
mod shards;

use std::collections::HashSet;
use std::sync::Arc;

use logmill_matching::shared_map::SharedMap;
use logmill_model::internal::{
    CatalogRecord, DeploymentRecord, FormerInputs, ResourceName, TopicRecord, VersionRecord,
};
use logmill_model::{
    DeploymentId, DeploymentName, DeploymentSpec, ExchangeRef, LaneId, ModuleDigest, PartitionId,
    ShardId, TopicId, TopicName,
};

use crate::Error;

pub use index::{DeploymentSet, Role, TopicSet};
pub use measure::{DeploymentMeasure, Measure, TopicMeasure};

/// What a record of the catalog does to the partitions of the log.
#[derive(Debug, PartialEq, Eq)]
pub enum PartitionChange {
    Created(Vec<PartitionId>),
    Deleted(Vec<PartitionId>),
}

/// Topics and deployments as of some commit. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Catalog {
    topics: SharedMap<TopicName, Arc<TopicRecord>>,
    names: SharedMap<TopicId, TopicName>,
    /// Topics that reject records, with the size of a partition at which they do, in bytes.
    full_at_bytes: SharedMap<TopicId, u64>,
    /// Topics with a dedupe window.
    deduplicated: SharedMap<TopicId, Arc<TopicRecord>>,
    deployments: SharedMap<DeploymentName, Arc<DeploymentRecord>>,
    versions: SharedMap<(DeploymentName, u32), Arc<VersionRecord>>,
    index: index::Index,
    recent: index::RecentChanges,
    /// The topics that have partitions in other shards.
    distributed: SharedMap<TopicId, Arc<TopicRecord>>,
}

impl Catalog {
    /// Applies one record.
    pub fn apply(&mut self, record: &CatalogRecord) -> Option<PartitionChange> {
        self.set_indexed(record, false);
        let change = self.store(record);
        self.set_indexed(record, true);
        self.recent.push(record);
        change
    }

    fn store(&mut self, record: &CatalogRecord) -> Option<PartitionChange> {
        match record {
            CatalogRecord::Topic(name, Some(topic)) => {
                self.names.insert(topic.id, name.clone());
                match topic.policy.full_at_bytes() {
                    Some(bytes) => self.full_at_bytes.insert(topic.id, bytes),
                    None => self.full_at_bytes.remove(&topic.id),
                };
                let topic = Arc::new(topic.clone());
                match topic.policy.dedupe_window_ms {
                    Some(_) => self.deduplicated.insert(topic.id, Arc::clone(&topic)),
                    None => self.deduplicated.remove(&topic.id),
                };
                let old = self.topics.insert(name.clone(), Arc::clone(&topic));
                self.add_partitions(old.as_deref(), topic)
            }
            CatalogRecord::Topic(name, None) => {
                let topic = self.topics.remove(name)?;
                self.full_at_bytes.remove(&topic.id);
                self.deduplicated.remove(&topic.id);
                Some(self.remove_partitions(&topic))
            }
            CatalogRecord::Deployment(name, deployment) => {
                let old = match deployment {
                    Some(deployment) => {
                        self.deployments.insert(name.clone(), Arc::new(deployment.clone()))
                    }
                    None => self.deployments.remove(name),
                };
                match (old, deployment) {
                    (Some(old), Some(new)) if old.id == new.id => None,
                    (_, Some(new)) => Some(PartitionChange::Created(new.partition_ids().collect())),
                    (Some(old), None) => {
                        Some(PartitionChange::Deleted(old.partition_ids().collect()))
                    }
                    (None, None) => None,
                }
            }
            CatalogRecord::Version(name, number, version) => {
                let key = (name.clone(), *number);
                match version {
                    Some(version) => self.versions.insert(key, Arc::new(version.clone())),
                    None => self.versions.remove(&key),
                };
                None
            }
        }
    }

    fn add_partitions(
        &mut self,
        old: Option<&TopicRecord>,
        topic: Arc<TopicRecord>,
    ) -> Option<PartitionChange> {
        let before = old.filter(|old| old.id == topic.id).map_or(0, |old| old.partitions);
        let added = topic.stored_partitions().filter(|id| id.number() >= before);
        let change = (before < topic.partitions).then(|| PartitionChange::Created(added.collect()));
        if !topic.is_local() {
            self.distributed.insert(topic.id, topic);
        }
        change
    }

    fn remove_partitions(&mut self, topic: &TopicRecord) -> PartitionChange {
        self.names.remove(&topic.id);
        self.distributed.remove(&topic.id);
        PartitionChange::Deleted(topic.stored_partitions().collect())
    }

    /// The topics that have partitions in other shards, in no order.
    pub fn distributed(&self) -> impl Iterator<Item = (&TopicName, &Arc<TopicRecord>)> {
        self.distributed.iter().filter_map(|(id, topic)| Some((self.names.get(id)?, topic)))
    }

    /// See [`TopicRecord::is_routed_on_arrival`].
    pub fn is_routed_on_arrival(&self, partition: PartitionId) -> bool {
        self.distributed
            .get(&partition.topic)
            .is_some_and(|topic| topic.is_routed_on_arrival(partition.index))
    }

    /// The shard that a log partition is the forwarding queue for, if it is one.
    pub fn forwarded_to(&self, partition: PartitionId) -> Option<ShardId> {
        let topic = self.distributed.get(&partition.topic)?;
        topic.remote_shard(partition.index).filter(|_| partition.index < topic.partitions)
    }

    /// The shards that store a topic or run a deployment, from that of partition 0 on; empty if it is unknown.
    pub fn shards_of(&self, name: &ResourceName) -> Vec<ShardId> {
        let shards = match name {
            ResourceName::Topic(name) => self.topic(name).map(|topic| topic.shards()),
            ResourceName::Deployment(name) => {
                self.deployment(name).map(|record| record.shards.clone())
            }
        };
        shards.unwrap_or_default()
    }

    /// The newest record of each key.
    pub fn records(&self) -> impl Iterator<Item = CatalogRecord> {
        let topics = self
            .topics
            .iter()
            .map(|(name, topic)| CatalogRecord::Topic(name.clone(), Some((**topic).clone())));
        let deployments = self.deployments.iter().map(|(name, deployment)| {
            CatalogRecord::Deployment(name.clone(), Some((**deployment).clone()))
        });
        let versions = self.versions.iter().map(|((name, number), version)| {
            CatalogRecord::Version(name.clone(), *number, Some((**version).clone()))
        });
        topics.chain(deployments).chain(versions)
    }

    /// Whether it has a topic or deployment of this name.
    pub fn has(&self, name: &ResourceName) -> bool {
        match name {
            ResourceName::Topic(name) => self.topics.contains_key(name),
            ResourceName::Deployment(name) => self.deployments.contains_key(name),
        }
    }

    pub fn topic(&self, name: &TopicName) -> Option<&Arc<TopicRecord>> {
        self.topics.get(name)
    }

    pub fn topics(&self) -> impl Iterator<Item = (&TopicName, &Arc<TopicRecord>)> {
        self.topics.iter()
    }

    /// All partitions except those of internal topics that always exist.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        let topic_partitions = self.topics.values().flat_map(|topic| topic.stored_partitions());
        topic_partitions
            .chain(self.deployments.values().flat_map(|deployment| deployment.partition_ids()))
    }

    pub fn topic_name(&self, id: TopicId) -> Option<&TopicName> {
        self.names.get(&id)
    }

    /// The name of a topic, or its ID if the name is unknown.
    pub fn display_topic(&self, id: TopicId) -> String {
        self.topic_name(id).map_or_else(|| id.to_string(), ToString::to_string)
    }

    /// Whether a topic routes records without storing them.
    pub fn is_route_only(&self, topic: &TopicName) -> bool {
        self.topic(topic).is_some_and(|topic| topic.policy.route_only)
    }

    /// The size at which a partition of the topic rejects records, in bytes; `None` if it never does.
    pub fn full_at_bytes(&self, id: TopicId) -> Option<u64> {
        self.full_at_bytes.get(&id).copied()
    }

    /// How long a partition stores only one record per idempotency key, in ms; `None` if it ignores keys, or
    /// another shard checks them.
    pub fn dedupe_window_ms(&self, partition: PartitionId) -> Option<u64> {
        self.deduplicated(partition.topic)
            .filter(|topic| topic.remote_shard(partition.index).is_none())?
            .policy
            .dedupe_window_ms
    }

    /// The topic with this ID, if it has a dedupe window in any shard.
    pub fn deduplicated(&self, id: TopicId) -> Option<&Arc<TopicRecord>> {
        self.deduplicated.get(&id)
    }

    /// The topics that have a dedupe window, in no order.
    pub fn deduplicated_topics(&self) -> impl Iterator<Item = &TopicName> {
        self.deduplicated.keys().filter_map(|id| self.topic_name(*id))
    }

    /// Whether the active version of a deployment in this shard sends its dead letters to a topic.
    pub fn is_dead_letter_topic(&self, id: TopicId) -> bool {
        self.topic_name(id).is_some_and(|name| self.has_user(name, Role::DeadLetters))
    }

    /// Whether only the last value of each key is kept. A forwarding queue keeps all.
    pub fn is_compacted(&self, partition: PartitionId) -> bool {
        let id = partition.topic;
        if id.is_internal() {
            return id.is_compacted();
        }
        let topic = self.topic_name(id).and_then(|name| self.topic(name));
        topic.is_some_and(|topic| topic.policy.compact) && self.forwarded_to(partition).is_none()
    }

    pub fn deployment(&self, name: &DeploymentName) -> Option<&Arc<DeploymentRecord>> {
        self.deployments.get(name)
    }

    /// The deployment with this name, for a request about it.
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`].
    pub fn existing(&self, name: &DeploymentName) -> Result<&Arc<DeploymentRecord>, Error> {
        self.deployment(name).ok_or_else(|| Error::UnknownDeployment(name.clone()))
    }

    pub fn deployments(&self) -> impl Iterator<Item = (&DeploymentName, &Arc<DeploymentRecord>)> {
        self.deployments.iter()
    }

    pub fn version(&self, name: &DeploymentName, number: u32) -> Option<&Arc<VersionRecord>> {
        self.versions.get(&(name.clone(), number))
    }

    /// The settings of a deployment's active version.
    pub fn settings(&self, name: &DeploymentName) -> Option<&DeploymentSpec> {
        Some(&self.active_version(name)?.settings)
    }

    /// The numbers of a deployment's versions, in ascending order.
    pub fn version_numbers(&self, name: &DeploymentName) -> Vec<u32> {
        self.stored_versions(name).map(|(number, _)| number).collect()
    }

    /// The stored versions of a deployment with their numbers, in ascending order.
    pub fn stored_versions(
        &self,
        name: &DeploymentName,
    ) -> impl Iterator<Item = (u32, &VersionRecord)> {
        let range = (name.clone(), 0)..=(name.clone(), u32::MAX);
        self.versions.range(range).map(|((_, number), version)| (*number, &**version))
    }

    /// The sources and tables of all versions of a stream module, including those that are no longer stored.
    /// Empty for other deployments.
    pub fn inputs_of_all_versions(&self, name: &DeploymentName) -> FormerInputs {
        let removed = self.deployment(name).map(|record| record.former_inputs.clone());
        let mut inputs = removed.unwrap_or_default();
        for (_, version) in self.stored_versions(name) {
            inputs.add(&version.settings, &[]);
        }
        inputs
    }

    /// The modules that versions use.
    pub fn modules(&self) -> HashSet<ModuleDigest> {
        let modules = self.deployments_in(DeploymentSet::Modules);
        let versions = modules.flat_map(|(name, _)| self.stored_versions(name));
        versions.filter_map(|(_, version)| version.digest).collect()
    }

    /// The version of a deployment that is active.
    pub fn active_version(&self, name: &DeploymentName) -> Option<&Arc<VersionRecord>> {
        self.version(name, self.deployment(name)?.active_version)
    }

    /// All deployments by name, with the settings of their active versions.
    pub fn active_settings(&self) -> impl Iterator<Item = (&DeploymentName, &DeploymentSpec)> {
        self.deployments.keys().filter_map(|name| Some((name, self.settings(name)?)))
    }

    /// The topic that is now the exchange of this name, if there is one.
    pub fn exchange(&self, exchange: &ExchangeRef) -> Option<TopicName> {
        exchange.resolve(|topic| Some(self.topic(topic)?.lifetime))
    }

    /// The stream module whose timers topic this is.
    pub fn timers_owner(&self, topic: &TopicName) -> Option<DeploymentName> {
        self.users(topic, Role::Timers).next().map(|(name, _)| name.clone())
    }

    /// The topic for the corrections of a consumer's HTTP requests, once it exists.
    pub fn request_corrections_of(&self, name: &DeploymentName) -> Option<&TopicName> {
        self.deployment(name)?.request_corrections.as_ref()
    }

    /// The topic for the corrections of a topic's records, once it exists.
    pub fn corrections_of(&self, topic: &TopicName) -> Option<(TopicName, &TopicRecord)> {
        let name = topic.corrections_topic()?;
        let corrections = self.topic(&name)?;
        (corrections.corrects == Some(self.topic(topic)?.id)).then_some((name, corrections))
    }

    /// The partition for the corrections of a partition's records, once it exists.
    pub fn corrections_partition(&self, partition: PartitionId) -> Option<PartitionId> {
        let (_, corrections) = self.corrections_of(self.topic_name(partition.topic)?)?;
        Some(PartitionId::new(corrections.id, partition.index))
    }

    /// The topic whose corrections are in this one.
    pub fn topic_corrected_in(&self, corrections: &TopicName) -> Option<TopicName> {
        self.topic(corrections)?.corrects?;
        corrections.corrected_topic()
    }

    /// Checks that clients and deployments may write to a topic and delete it.
    ///
    /// # Errors
    /// [`Error::TimersTopic`], [`Error::CorrectionsTopic`].
    pub fn require_ordinary(&self, topic: &TopicName) -> Result<(), Error> {
        if topic.as_str().ends_with(TopicName::CORRECTIONS_SUFFIX) {
            return Err(Error::CorrectionsTopic(topic.clone()));
        }
        self.require_no_timers(topic)
    }

    /// Checks that a topic's settings may change, and that its bindings apply.
    ///
    /// # Errors
    /// [`Error::TimersTopic`].
    pub fn require_no_timers(&self, topic: &TopicName) -> Result<(), Error> {
        match self.timers_owner(topic) {
            Some(_) => Err(Error::TimersTopic(topic.clone())),
            None => Ok(()),
        }
    }

    /// The deployments whose active version reads from a topic, writes to it, or sends dead letters
    /// to it.
    pub fn users_of<'a>(
        &'a self,
        topic: &'a TopicName,
    ) -> impl Iterator<Item = &'a DeploymentName> {
        self.referrers(topic)
            .filter(move |(_, settings)| settings.topics().any(|used| used == topic))
            .map(|(name, _)| name)
    }

    /// The lanes of a deployment on those of these topics that exist.
    pub fn lanes<'a>(
        &self,
        deployment: DeploymentId,
        on: impl IntoIterator<Item = &'a TopicName>,
    ) -> Vec<LaneId> {
        on.into_iter()
            .filter_map(|name| self.topic(name))
            .flat_map(|topic| topic.local_partitions())
            .map(|source| LaneId { deployment, source })
            .collect()
    }
}
