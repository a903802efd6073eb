//! The catalog: the definitions of the topics and deployments that exist.
//!
//! The *controller shard* has all definitions, and every other shard has those that it
//! [needs](Catalog::needed_in). A deployment has numbered *versions*, of which one is *active*. A
//! *forwarding queue* is a local log partition for records that belong to another shard. A *repair*
//! writes *corrections* for a topic's records to `TOPIC.corrections`, and for a module's HTTP
//! requests to `NAME.requests.corrections`.

mod index;
mod measure;
mod requests;
mod shards;

use std::collections::HashSet;
use std::sync::Arc;

use logmill_matching::shared_map::SharedMap;
use logmill_model::internal::{
    CatalogRecord, DeploymentRecord, FormerInputs, ResourceName, TopicRecord, VersionRecord,
};
use logmill_model::{
    DeploymentId, DeploymentName, DeploymentSpec, ExchangeRef, Idempotency, IdempotencyScope,
    LaneId, ModuleDigest, PartitionId, ShardId, TopicId, TopicName,
};

use crate::Error;

use index::IndexUpdate;
pub use index::{DeploymentSet, Role, TopicSet};
pub use measure::{DeploymentMeasure, Measure, TopicMeasure};

/// The log partitions that a catalog record creates or deletes.
#[derive(Debug, PartialEq, Eq)]
pub enum PartitionChange {
    Created(Vec<PartitionId>),
    Deleted(Vec<PartitionId>),
}

/// The definitions of topics and deployments as of some commit, with their indexes. Cloning is
/// cheap.
#[derive(Debug, Clone, Default)]
pub struct Catalog {
    topics: SharedMap<TopicName, Arc<TopicRecord>>,
    /// The name of each topic, by its ID.
    names: SharedMap<TopicId, TopicName>,
    /// For each topic that rejects records when it is full, the size of a partition at which it
    /// does, in bytes.
    full_at_bytes: SharedMap<TopicId, u64>,
    /// The topics that have a dedupe window, by ID.
    deduplicated: SharedMap<TopicId, Arc<TopicRecord>>,
    deployments: SharedMap<DeploymentName, Arc<DeploymentRecord>>,
    /// The stored versions of all deployments, by deployment name and version number.
    versions: SharedMap<(DeploymentName, u32), Arc<VersionRecord>>,
    index: index::Index,
    recent: index::RecentChanges,
    /// The topics that have partitions in other shards, by ID.
    distributed: SharedMap<TopicId, Arc<TopicRecord>>,
}

impl Catalog {
    /// Applies one record of `_catalog`, and returns the log partitions that it creates or deletes,
    /// if any.
    pub fn apply(&mut self, record: &CatalogRecord) -> Option<PartitionChange> {
        self.update_index(record, IndexUpdate::Remove);
        let change = self.store(record);
        self.update_index(record, IndexUpdate::Add);
        self.recent.push(record);
        change
    }

    /// Stores or deletes the definition in `record`, without updating `index`.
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

    /// Notes whether a stored `topic` has remote partitions, and returns the log partitions that it
    /// has in addition to its `old` definition.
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

    /// Forgets the ID of a deleted topic, and returns its log partitions.
    fn remove_partitions(&mut self, topic: &TopicRecord) -> PartitionChange {
        self.names.remove(&topic.id);
        self.distributed.remove(&topic.id);
        PartitionChange::Deleted(topic.stored_partitions().collect())
    }

    /// Iterates over the topics that have partitions in other shards, in no particular order.
    pub fn distributed(&self) -> impl Iterator<Item = (&TopicName, &Arc<TopicRecord>)> {
        self.distributed.iter().filter_map(|(id, topic)| Some((self.names.get(id)?, topic)))
    }

    /// Returns whether the bindings of this partition's topic apply to its records only once they
    /// arrive in the shard that owns it; see [`TopicRecord::is_routed_on_arrival`].
    pub fn is_routed_on_arrival(&self, partition: PartitionId) -> bool {
        self.distributed
            .get(&partition.topic)
            .is_some_and(|topic| topic.is_routed_on_arrival(partition.index))
    }

    /// Returns the shard that this log partition forwards to, or `None` if it is not a forwarding
    /// queue.
    pub fn forwarded_to(&self, partition: PartitionId) -> Option<ShardId> {
        let topic = self.distributed.get(&partition.topic)?;
        // Higher indices belong to table copies, which forward nothing.
        if partition.index >= topic.partitions {
            return None;
        }
        topic.remote_shard(partition.index)
    }

    /// Returns the shards that store a topic or run a deployment, starting with the shard of
    /// partition 0. The result is empty if there is no such resource.
    pub fn shards_of(&self, name: &ResourceName) -> Vec<ShardId> {
        let shards = match name {
            ResourceName::Topic(name) => self.topic(name).map(|topic| topic.shards()),
            ResourceName::Deployment(name) => {
                self.deployment(name).map(|record| record.shards.clone())
            }
        };
        shards.unwrap_or_default()
    }

    /// Iterates over the records that would rebuild this catalog: one for each topic, deployment
    /// and stored version.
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

    /// Returns whether the catalog has a topic or deployment with this name.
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

    /// Iterates over the log partitions of all topics and deployments. It omits the partitions of
    /// internal topics that always exist.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        let topic_partitions = self.topics.values().flat_map(|topic| topic.stored_partitions());
        topic_partitions
            .chain(self.deployments.values().flat_map(|deployment| deployment.partition_ids()))
    }

    pub fn topic_name(&self, id: TopicId) -> Option<&TopicName> {
        self.names.get(&id)
    }

    /// Returns the name of a topic for a message, or its ID if the name is unknown.
    pub fn display_topic(&self, id: TopicId) -> String {
        self.topic_name(id).map_or_else(|| id.to_string(), ToString::to_string)
    }

    /// Returns whether `topic` exists and routes records without storing them.
    pub fn is_route_only(&self, topic: &TopicName) -> bool {
        self.topic(topic).is_some_and(|topic| topic.policy.route_only)
    }

    /// Returns the size at which a partition of this topic rejects records, in bytes, or `None` if
    /// it never does.
    pub fn full_at_bytes(&self, id: TopicId) -> Option<u64> {
        self.full_at_bytes.get(&id).copied()
    }

    /// Returns how long a partition stores only one record per idempotency key, in milliseconds.
    /// Returns `None` if its topic has no dedupe window, or if another shard owns the partition and
    /// checks the keys.
    pub fn dedupe_window_ms(&self, partition: PartitionId) -> Option<u64> {
        let topic = self.deduplicated(partition.topic)?;
        if topic.remote_shard(partition.index).is_some() {
            return None;
        }
        topic.policy.dedupe_window_ms
    }

    /// Returns the topic with this ID if it has a dedupe window, whichever shards own its
    /// partitions.
    pub fn deduplicated(&self, id: TopicId) -> Option<&Arc<TopicRecord>> {
        self.deduplicated.get(&id)
    }

    /// Returns among which records a topic compares idempotency keys.
    ///
    /// A module that claims the keys of this header per record key shows that they repeat among
    /// different record keys. Unless a dedupe window says otherwise, the topic then does not take
    /// such records for duplicates either.
    pub fn key_scope(&self, topic: &TopicRecord) -> IdempotencyScope {
        let claims_per_key = |settings: &DeploymentSpec| {
            settings.consumer().is_some_and(|consumer| {
                consumer.idempotency_scope == IdempotencyScope::Key
                    && matches!(&consumer.idempotency, Idempotency::Header(name) if name == Idempotency::HEADER)
            })
        };
        if topic.policy.dedupe_window_ms.is_none()
            && let Some(name) = self.topic_name(topic.id)
            && self.readers_of(name).any(|(_, settings)| claims_per_key(settings))
        {
            return IdempotencyScope::Key;
        }
        topic.policy.dedupe_scope
    }

    /// Iterates over the names of the topics that have a dedupe window, in no particular order.
    pub fn deduplicated_topics(&self) -> impl Iterator<Item = &TopicName> {
        self.deduplicated.keys().filter_map(|id| self.topic_name(*id))
    }

    /// Returns the default dead-letter topic of the binding `name`, if that
    /// [lacks it](DeploymentSpec::missing_binding_dlq) and no topic has its name.
    pub fn addable_binding_dlq(&self, name: &DeploymentName) -> Option<TopicName> {
        self.settings(name)?.missing_binding_dlq(name).filter(|dlq| self.topic(dlq).is_none())
    }

    /// Returns whether the active version of any deployment in this catalog sends its dead letters
    /// to this topic.
    pub fn is_dead_letter_topic(&self, id: TopicId) -> bool {
        self.topic_name(id).is_some_and(|name| self.has_user(name, Role::DeadLetters))
    }

    /// Returns whether a log partition keeps only the last value of each key. A forwarding queue
    /// keeps all records, even for a compacted topic.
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

    /// Returns the deployment with this name, for a request that requires it to exist.
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`] if there is none.
    pub fn existing(&self, name: &DeploymentName) -> Result<&Arc<DeploymentRecord>, Error> {
        self.deployment(name).ok_or_else(|| Error::UnknownDeployment(name.clone()))
    }

    pub fn deployments(&self) -> impl Iterator<Item = (&DeploymentName, &Arc<DeploymentRecord>)> {
        self.deployments.iter()
    }

    pub fn version(&self, name: &DeploymentName, number: u32) -> Option<&Arc<VersionRecord>> {
        self.versions.get(&(name.clone(), number))
    }

    /// Returns the settings of a deployment's active version, or `None` if there is no such
    /// deployment.
    pub fn settings(&self, name: &DeploymentName) -> Option<&DeploymentSpec> {
        Some(&self.active_version(name)?.settings)
    }

    /// Returns the numbers of a deployment's stored versions, in ascending order.
    pub fn version_numbers(&self, name: &DeploymentName) -> Vec<u32> {
        self.stored_versions(name).map(|(number, _)| number).collect()
    }

    /// Iterates over the stored versions of a deployment with their numbers, in ascending order.
    pub fn stored_versions(
        &self,
        name: &DeploymentName,
    ) -> impl Iterator<Item = (u32, &VersionRecord)> {
        let range = (name.clone(), 0)..=(name.clone(), u32::MAX);
        self.versions.range(range).map(|((_, number), version)| (*number, &**version))
    }

    /// Returns the source topics and tables of all versions of a stream module, including versions
    /// that are no longer stored. The result is empty for other deployments.
    pub fn inputs_of_all_versions(&self, name: &DeploymentName) -> FormerInputs {
        let removed = self.deployment(name).map(|record| record.former_inputs.clone());
        let mut inputs = removed.unwrap_or_default();
        for (_, version) in self.stored_versions(name) {
            inputs.add(&version.settings, &[]);
        }
        inputs
    }

    /// Returns the digests of the WebAssembly modules that any stored version uses.
    pub fn modules(&self) -> HashSet<ModuleDigest> {
        let modules = self.deployments_in(DeploymentSet::Modules);
        let versions = modules.flat_map(|(name, _)| self.stored_versions(name));
        versions.filter_map(|(_, version)| version.digest).collect()
    }

    /// Returns the active version of a deployment, or `None` if there is no such deployment.
    pub fn active_version(&self, name: &DeploymentName) -> Option<&Arc<VersionRecord>> {
        self.version(name, self.deployment(name)?.active_version)
    }

    /// Iterates over all deployments in the order of their names, with the settings of their active
    /// versions.
    pub fn active_settings(&self) -> impl Iterator<Item = (&DeploymentName, &DeploymentSpec)> {
        self.deployments.keys().filter_map(|name| Some((name, self.settings(name)?)))
    }

    /// Returns the topic that currently serves as this AMQP exchange, if there is one.
    pub fn exchange(&self, exchange: &ExchangeRef) -> Option<TopicName> {
        exchange.resolve(|topic| Some(self.topic(topic)?.lifetime))
    }

    /// Returns the stream module that records its fired timers in `topic`, if there is one.
    pub fn timers_owner(&self, topic: &TopicName) -> Option<DeploymentName> {
        self.users(topic, Role::Timers).next().map(|(name, _)| name.clone())
    }

    /// Returns the topic with the corrections of a consumer's HTTP requests, if it exists.
    pub fn request_corrections_of(&self, name: &DeploymentName) -> Option<&TopicName> {
        self.deployment(name)?.request_corrections.as_ref()
    }

    /// Returns the name and the definition of the topic with the corrections of `topic`, if it
    /// exists.
    pub fn corrections_of(&self, topic: &TopicName) -> Option<(TopicName, &TopicRecord)> {
        let name = topic.corrections_topic()?;
        let corrections = self.topic(&name)?;
        (corrections.corrects == Some(self.topic(topic)?.id)).then_some((name, corrections))
    }

    /// Returns the partition with the corrections of this partition's records, if it exists.
    pub fn corrections_partition(&self, partition: PartitionId) -> Option<PartitionId> {
        let (_, corrections) = self.corrections_of(self.topic_name(partition.topic)?)?;
        Some(PartitionId::new(corrections.id, partition.index))
    }

    /// Returns the topic whose corrections are stored in `corrections`, or `None` if that is not a
    /// corrections topic.
    pub fn topic_corrected_in(&self, corrections: &TopicName) -> Option<TopicName> {
        self.topic(corrections)?.corrects?;
        corrections.corrected_topic()
    }

    /// Checks that clients and deployments may write to `topic` and delete it, which is not so for
    /// the topics that the broker manages.
    ///
    /// # Errors
    /// [`Error::TimersTopic`] for a stream module's timers topic, and [`Error::CorrectionsTopic`]
    /// for a name that is reserved for corrections.
    pub fn require_ordinary(&self, topic: &TopicName) -> Result<(), Error> {
        if topic.as_str().ends_with(TopicName::CORRECTIONS_SUFFIX) {
            return Err(Error::CorrectionsTopic(topic.clone()));
        }
        self.require_no_timers(topic)
    }

    /// Checks that `topic` is not the timers topic of a stream module, whose settings cannot change
    /// and on which bindings do not apply.
    ///
    /// # Errors
    /// [`Error::TimersTopic`] if it is.
    pub fn require_no_timers(&self, topic: &TopicName) -> Result<(), Error> {
        match self.timers_owner(topic) {
            Some(_) => Err(Error::TimersTopic(topic.clone())),
            None => Ok(()),
        }
    }

    /// Iterates over the deployments whose active version reads `topic`, writes to it, or sends
    /// dead letters to it.
    pub fn users_of<'a>(
        &'a self,
        topic: &'a TopicName,
    ) -> impl Iterator<Item = &'a DeploymentName> {
        self.referrers(topic)
            .filter(move |(_, settings)| settings.topics().any(|used| used == topic))
            .map(|(name, _)| name)
    }

    /// Returns the lanes that a deployment has in this shard: one for each local partition of the
    /// topics `on`. Topics that do not exist are skipped.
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
