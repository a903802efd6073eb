//! Looks up and creates topics.

use std::sync::Arc;

use logmill_model::{Offset, Owner, PartitionId, TopicId, TopicName, TopicPolicy};
use logmill_wire::{PartitionDescription, TopicDescription, TopicPartition};

use super::{CatalogChange, Database};
use crate::Error;
use crate::internal::{CatalogRecord, SegmentsRecord, TopicRecord};
use crate::views::catalog::{CatalogCopy, GroupTopic};

impl Database {
    pub fn topic(&self, name: &TopicName) -> Result<Arc<TopicRecord>, Error> {
        let topic = self.views.catalog().topic(name).cloned();
        // A topic that is still being moved here is incomplete.
        let topic = topic.filter(|topic| !topic.is_arriving());
        topic.ok_or_else(|| self.quarantine.no_topic(name))
    }

    /// A topic that groups read, in any shard.
    pub fn group_topic(&self, name: &TopicName) -> Result<GroupTopic, Error> {
        self.views.catalog().group_topic(name).ok_or_else(|| self.quarantine.no_topic(name))
    }

    /// A partition that groups read, in any shard.
    pub fn group_partition(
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
    pub fn partition(&self, name: &TopicName, index: u32) -> Result<PartitionId, Error> {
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
    pub fn starts_of(&self, partitions: impl Iterator<Item = PartitionId>) -> Vec<SegmentsRecord> {
        partitions
            .filter(|partition| self.log.start_offset(*partition) > Offset::ZERO)
            .map(|partition| SegmentsRecord::Start(partition, None))
            .collect()
    }

    pub fn describe(&self, name: &TopicName, topic: &TopicRecord) -> TopicDescription {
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
            owner: topic.owner.clone(),
        }
    }
}

impl CatalogChange {
    /// Adds a new topic. Its id is computed from the offset that its record will have in the catalog.
    pub fn create_topic(
        &mut self,
        catalog: &CatalogCopy,
        name: &TopicName,
        partitions: u32,
        policy: TopicPolicy,
        owner: Option<Owner>,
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
            queue_deleted_ts: None,
            owner,
        };
        self.catalog.push(CatalogRecord::Topic(name.clone(), Some(topic)));
    }

    /// The offset that the next record of this change will have in `_catalog`.
    pub fn next_offset(&self, catalog: &CatalogCopy) -> u64 {
        catalog.end().0 + self.catalog.len() as u64
    }
}
