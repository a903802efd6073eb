//! Looks up topics and their partitions by name, and describes them for clients.
//!
//! In a cluster, a partition may be in another shard. Its ID then stands for the local *forwarding
//! queue* that buffers the records for it.

use std::sync::Arc;

use logmill_model::{Offset, PartitionId, TopicName};
use logmill_wire::{PartitionDescription, TopicDescription, TopicPartition};

use super::Reader;
use crate::Error;
use crate::internal::{SegmentsRecord, TopicRecord};

/// Resolves the names of a shard's topics to their records and partitions. Cheap to clone.
#[derive(Clone)]
pub struct TopicLookup {
    pub(super) reader: Reader,
    /// False in a standalone broker, whose descriptions of topics name no shard.
    pub(super) is_clustered: bool,
}

impl TopicLookup {
    /// Returns the definition of a topic.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`](crate::CatalogError::UnknownTopic); [`Error::Quarantined`]
    /// instead if a part of the catalog is lost.
    pub fn get(&self, name: &TopicName) -> Result<Arc<TopicRecord>, Error> {
        let topic = self.reader.views.catalog().topic(name).cloned();
        topic.ok_or_else(|| self.reader.quarantine.no_topic(name))
    }

    /// Returns the ID under which consumer groups commit their offsets for a partition, which may
    /// be in any shard. Fails if the topic or partition does not exist.
    pub fn group_partition(
        &self,
        TopicPartition { topic, partition }: &TopicPartition,
    ) -> Result<PartitionId, Error> {
        self.partition_or_queue(topic, *partition)
    }

    /// Returns the ID of a partition that this shard stores.
    ///
    /// # Errors
    /// [`Error::OtherShard`] if another shard stores the partition; otherwise as for
    /// [`partition_or_queue`](Self::partition_or_queue).
    pub fn partition(&self, name: &TopicName, index: u32) -> Result<PartitionId, Error> {
        let id = self.partition_or_queue(name, index)?;
        match self.get(name)?.remote_shard(index) {
            Some(shard) => {
                Err(Error::OtherShard { name: format!("partition {index} of topic {name}"), shard })
            }
            None => Ok(id),
        }
    }

    /// Returns the ID of a partition, or of its forwarding queue if another shard stores it.
    ///
    /// # Errors
    /// [`Error::UnknownPartition`] if the topic has fewer partitions; otherwise as for
    /// [`get`](Self::get).
    pub fn partition_or_queue(&self, name: &TopicName, index: u32) -> Result<PartitionId, Error> {
        let topic = self.get(name)?;
        if index >= topic.partitions {
            return Err(Error::UnknownPartition {
                topic: name.clone(),
                partition: index,
                partitions: topic.partitions,
            });
        }
        Ok(PartitionId::new(topic.id, index))
    }

    /// Returns the tombstones that delete the start offsets of these partitions from `_segments`,
    /// for a commit that deletes the partitions. A partition that still starts at offset 0 has no
    /// such record.
    pub fn start_tombstones(
        &self,
        partitions: impl Iterator<Item = PartitionId>,
    ) -> Vec<SegmentsRecord> {
        partitions
            .filter(|partition| self.reader.log.start_offset(*partition) > Offset::ZERO)
            .map(|partition| SegmentsRecord::Start(partition, None))
            .collect()
    }

    /// Describes a topic for clients. The offsets and sizes of partitions in other shards are
    /// reported as zero.
    pub fn describe(&self, name: &TopicName, topic: &TopicRecord) -> TopicDescription {
        let partitions = (0..topic.partitions).map(|partition| {
            if topic.remote_shard(partition).is_some() {
                return PartitionDescription {
                    partition,
                    start: Offset::ZERO,
                    end: Offset::ZERO,
                    stable_end: None,
                    bytes: 0,
                    lost: 0,
                };
            }
            let id = PartitionId::new(topic.id, partition);
            let start = self.reader.log.start_offset(id);
            let end = self.reader.log.end_offset(id);
            let records = self.reader.log.count_outside_losses(id, start..end);
            let stable_end = self.reader.views.stable_end(id);
            PartitionDescription {
                partition,
                start,
                end,
                stable_end: (stable_end < end).then_some(stable_end),
                bytes: self.reader.log.partition_bytes(id),
                lost: start.distance_to(end) - records,
            }
        });
        TopicDescription {
            name: name.clone(),
            created_ts: topic.created_ts,
            policy: topic.policy,
            kafka_settings: topic.kafka_settings.clone(),
            labels: topic.labels.clone(),
            gateway: topic.gateway.clone(),
            exchange: topic.exchange.clone(),
            partitions: partitions.collect(),
            placement: topic.layout.placement,
            shard: self.is_clustered.then(|| topic.layout.shard_of(0)),
            shards: if topic.is_spread() { topic.shards() } else { Vec::new() },
            webhook: topic.webhook.as_ref().map(|webhook| webhook.scheme),
            webhook_key: topic.webhook_key.clone(),
            owner: topic.owner.clone(),
            corrections: self.count_corrections(name),
        }
    }

    /// Counts the records that this shard retains in `TOPIC.corrections`, to which repairs write
    /// the changed outputs for a topic.
    fn count_corrections(&self, topic: &TopicName) -> u64 {
        let catalog = self.reader.views.catalog();
        let Some((_, corrections)) = catalog.corrections_of(topic) else { return 0 };
        let ends = corrections.local_partitions().map(|partition| self.reader.log.ends(partition));
        ends.map(|ends| ends.start.distance_to(ends.end)).sum()
    }
}
