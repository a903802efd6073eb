//! Creates, alters, deletes and describes topics.

pub(crate) mod partitions;
pub(crate) mod produce;
pub(crate) mod read;
pub(crate) mod subscribe;
pub(crate) mod transfer;
pub(crate) mod webhooks;

use std::sync::Arc;

use logmill_model::internal::{CatalogRecord, SegmentsRecord, TopicRecord};
use logmill_model::{
    CommitClass, DeploymentName, Offset, PartitionDescription, PartitionId, PolicyChange, ShardId,
    TopicDescription, TopicId, TopicName, TopicPartition, TopicPolicy, limits,
};

use crate::maintenance::retention;
use crate::services::{CatalogChange, Services};
use crate::views::catalog::{CatalogCopy, GroupTopic};
use crate::{Engine, Error};

impl Engine {
    /// Creates a topic, durably.
    ///
    /// # Errors
    /// [`Error::TopicExists`], [`Error::PartitionCount`]; [`Error::Invalid`] if the policy's settings
    /// conflict.
    pub async fn create_topic(
        &self,
        name: &TopicName,
        partitions: u32,
        policy: TopicPolicy,
    ) -> Result<TopicDescription, Error> {
        let policy = policy.check()?;
        if !(1..=limits::PARTITIONS_MAX).contains(&partitions) {
            return Err(Error::PartitionCount { asked: partitions });
        }
        self.services()
            .change_catalog(|catalog| {
                if catalog.topic(name).is_some() {
                    return Err(Error::TopicExists(name.clone()));
                }
                let mut change = CatalogChange::default();
                change.create_topic(catalog, name, partitions, policy);
                Ok((change, ()))
            })
            .await?;
        self.topic(name)
    }

    /// Creates a topic in a shard of the cluster; None is this one.
    ///
    /// # Errors
    /// As [`create_topic`](Self::create_topic). [`Error::OtherShard`] if it belongs in another one; [`Error::NoCluster`],
    /// [`Error::ShardNumber`].
    pub async fn create_topic_in(
        &self,
        shard: Option<ShardId>,
        name: &TopicName,
        partitions: u32,
        policy: TopicPolicy,
    ) -> Result<TopicDescription, Error> {
        self.require_shard(name, shard)?;
        self.create_topic(name, partitions, policy).await
    }

    /// Durably changes the policy of a topic. Settings absent from `requested` are kept.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`]; [`Error::Invalid`] if the settings would conflict.
    pub async fn alter_topic(
        &self,
        name: &TopicName,
        requested: &PolicyChange,
    ) -> Result<TopicDescription, Error> {
        self.services()
            .change_catalog(|catalog| {
                let topic = catalog.topic(name).ok_or_else(|| Error::UnknownTopic(name.clone()))?;
                let policy = topic.policy.changed(requested)?;
                // Allowed on a full disk, since a shorter retention frees space.
                let class = CommitClass::Housekeeping;
                let mut change = CatalogChange { class, ..CatalogChange::default() };
                if policy != topic.policy {
                    let topic = TopicRecord { policy, ..(**topic).clone() };
                    change.catalog.push(CatalogRecord::Topic(name.clone(), Some(topic)));
                }
                Ok((change, ()))
            })
            .await?;
        self.services().policies.send_replace(());
        self.topic(name)
    }

    /// Checks a change of a topic's policy without applying it.
    ///
    /// # Errors
    /// As [`alter_topic`](Self::alter_topic); [`Error::ConfirmationRequired`] if it would remove existing
    /// records and is not `confirmed`.
    pub async fn check_policy_change(
        &self,
        name: &TopicName,
        change: &PolicyChange,
        confirmed: bool,
    ) -> Result<(), Error> {
        let services = self.services();
        let topic = services.topic(name)?;
        let policy = topic.policy.changed(change)?;
        if confirmed {
            return Ok(());
        }
        let has_records = topic.partition_ids().any(|id| !services.log.ends(id).is_empty());
        let consequence = match retention::removed_by(services, &topic, &policy).await {
            0 if policy.compact && !topic.policy.compact && has_records => {
                format!("delete all but the latest record of each key in topic {name}")
            }
            0 => return Ok(()),
            records => format!("delete the oldest records of topic {name} ({records})"),
        };
        Err(Error::ConfirmationRequired { consequence, flag: "--yes" })
    }

    /// Deletes a topic and its records.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`]; [`Error::TopicInUse`] while a deployment reads from or writes to it.
    pub async fn delete_topic(&self, name: &TopicName) -> Result<(), Error> {
        self.services()
            .change_catalog(|catalog| {
                let topic = catalog.topic(name).ok_or_else(|| Error::UnknownTopic(name.clone()))?;
                if let Some(user) = catalog.users_of(name).first() {
                    let deployment = DeploymentName::clone(user);
                    return Err(Error::TopicInUse { topic: name.clone(), deployment });
                }
                let segments = self.services().starts_of(topic.partition_ids());
                let catalog = vec![CatalogRecord::Topic(name.clone(), None)];
                let class = CommitClass::Housekeeping;
                Ok((CatalogChange { catalog, segments, class, ..CatalogChange::default() }, ()))
            })
            .await
    }

    /// The users' topics, by name.
    #[must_use]
    pub fn topics(&self) -> Vec<TopicDescription> {
        let catalog = self.services().views.catalog();
        let topics = catalog.topics().filter(|(_, topic)| !topic.is_arriving());
        topics.map(|(name, topic)| self.services().describe(name, topic)).collect()
    }

    /// One topic.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`].
    pub fn topic(&self, name: &TopicName) -> Result<TopicDescription, Error> {
        let topic = self.services().topic(name)?;
        Ok(self.services().describe(name, &topic))
    }

    /// One topic. If it is missing and the broker creates topics on demand, creates it with one partition.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`].
    pub async fn open_topic(&self, name: &TopicName) -> Result<TopicDescription, Error> {
        match self.topic(name) {
            Err(Error::UnknownTopic(_)) if self.options().topics_on_demand => {
                match self.create_topic(name, 1, TopicPolicy::default()).await {
                    Err(Error::TopicExists(_)) => self.topic(name),
                    created => created,
                }
            }
            found => found,
        }
    }

    /// The number of partitions of a topic that clients want to use. May create the topic, as
    /// [`open_topic`](Self::open_topic) does.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`].
    pub async fn partition_count(&self, name: &TopicName) -> Result<u32, Error> {
        match self.services().topic(name) {
            Ok(topic) => Ok(topic.partitions),
            Err(_) => {
                let topic = self.open_topic(name).await?;
                Ok(u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX))
            }
        }
    }

    /// The settings of a topic, without reading its partitions.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`].
    pub fn topic_record(&self, name: &TopicName) -> Result<Arc<TopicRecord>, Error> {
        self.services().topic(name)
    }

    /// A number that identifies the topic. No other topic has it, not even a deleted one of the same name or
    /// one of another broker.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`].
    pub fn topic_id(&self, name: &TopicName) -> Result<u64, Error> {
        Ok(self.services().topic(name)?.identity())
    }
}

impl Services {
    pub(crate) fn topic(&self, name: &TopicName) -> Result<Arc<TopicRecord>, Error> {
        let topic = self.views.catalog().topic(name).cloned();
        // A topic that is still being moved here is incomplete.
        let topic = topic.filter(|topic| !topic.is_arriving());
        topic.ok_or_else(|| self.quarantine.no_topic(name))
    }

    /// A topic that groups read, in any shard.
    pub(crate) fn group_topic(&self, name: &TopicName) -> Result<GroupTopic, Error> {
        self.views.catalog().group_topic(name).ok_or_else(|| self.quarantine.no_topic(name))
    }

    /// A partition that groups read, in any shard.
    pub(crate) fn group_partition(
        &self,
        TopicPartition { topic, partition }: &TopicPartition,
    ) -> Result<PartitionId, Error> {
        let GroupTopic { id, partitions, .. } = self.group_topic(topic)?;
        if *partition >= partitions {
            let topic = topic.clone();
            let partition = *partition;
            return Err(Error::UnknownPartition { topic, partition, partitions });
        }
        Ok(PartitionId::new(id, *partition))
    }

    /// The id of one partition of a topic, if it exists.
    pub(crate) fn partition(&self, name: &TopicName, index: u32) -> Result<PartitionId, Error> {
        let topic = self.topic(name)?;
        if index >= topic.partitions {
            return Err(Error::UnknownPartition {
                topic: name.clone(),
                partition: index,
                partitions: topic.partitions,
            });
        }
        Ok(PartitionId::new(topic.id, index))
    }

    /// The records that delete the start records of these partitions.
    pub(crate) fn starts_of(
        &self,
        partitions: impl Iterator<Item = PartitionId>,
    ) -> Vec<SegmentsRecord> {
        partitions
            .filter(|partition| self.log.start_offset(*partition) > Offset::ZERO)
            .map(|partition| SegmentsRecord::Start(partition, None))
            .collect()
    }

    pub(crate) fn describe(&self, name: &TopicName, topic: &TopicRecord) -> TopicDescription {
        let partitions = (0..topic.partitions).map(|partition| {
            let id = PartitionId::new(topic.id, partition);
            let start = self.log.start_offset(id);
            let end = self.log.end_offset(id);
            let records = self.log.count_outside_losses(id, start..end);
            PartitionDescription {
                partition,
                start,
                end,
                bytes: self.log.partition_bytes(id),
                lost: start.distance_to(end) - records,
            }
        });
        TopicDescription {
            name: name.clone(),
            created_ts: topic.created_ts,
            policy: topic.policy,
            partitions: partitions.collect(),
            shard: self.directory.cluster_shard(),
            webhook: topic.webhook.as_ref().map(|webhook| webhook.scheme),
        }
    }
}

impl CatalogChange {
    /// Adds a new topic. Its id is computed from the offset that its record will have in the catalog.
    pub(crate) fn create_topic(
        &mut self,
        catalog: &CatalogCopy,
        name: &TopicName,
        partitions: u32,
        policy: TopicPolicy,
    ) {
        let id = TopicId(TopicId::FIRST_USER + self.next_offset(catalog));
        let created_ts = crate::clock::now();
        let topic = TopicRecord {
            id,
            partitions,
            created_ts,
            policy,
            moving: None,
            identity: None,
            webhook: None,
        };
        self.catalog.push(CatalogRecord::Topic(name.clone(), Some(topic)));
    }

    /// The offset that the next record of this change will have in `_catalog`.
    pub(crate) fn next_offset(&self, catalog: &CatalogCopy) -> u64 {
        catalog.end().0 + self.catalog.len() as u64
    }
}
