//! Looks up and describes topics.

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
    pub fn get(&self, name: &TopicName) -> Result<Arc<TopicRecord>, Error> {
        let topic = self.reader.views.catalog().topic(name).cloned();
        topic.ok_or_else(|| self.reader.quarantine.no_topic(name))
    }

    /// A partition that groups read, in any shard.
    pub fn group_partition(
        &self,
        TopicPartition { topic, partition }: &TopicPartition,
    ) -> Result<PartitionId, Error> {
        self.partition_or_queue(topic, *partition)
    }

    /// The id of one partition of a topic, if it exists and is in this shard.
    pub fn partition(&self, name: &TopicName, index: u32) -> Result<PartitionId, Error> {
        let id = self.partition_or_queue(name, index)?;
        match self.get(name)?.remote_shard(index) {
            Some(shard) => {
                Err(Error::OtherShard { name: format!("partition {index} of topic {name}"), shard })
            }
            None => Ok(id),
        }
    }

    /// Like [`partition`](Self::partition), but returns the forwarding queue for a partition of another shard.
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

    /// The records that delete the start records of these partitions.
    pub fn start_tombstones(
        &self,
        partitions: impl Iterator<Item = PartitionId>,
    ) -> Vec<SegmentsRecord> {
        partitions
            .filter(|partition| self.reader.log.start_offset(*partition) > Offset::ZERO)
            .map(|partition| SegmentsRecord::Start(partition, None))
            .collect()
    }

    pub fn describe(&self, name: &TopicName, topic: &TopicRecord) -> TopicDescription {
        let partitions = (0..topic.partitions).map(|partition| {
            if topic.remote_shard(partition).is_some() {
                let (start, end) = Default::default();
                return PartitionDescription {
                    partition,
                    start,
                    end,
                    stable_end: None,
                    bytes: 0,
                    lost: 0,
                };
            }
            let id = PartitionId::new(topic.id, partition);
            let start = self.reader.log.start_offset(id);
            let end = self.reader.log.end_offset(id);
            let records = self.reader.log.count_outside_losses(id, start..end);
            PartitionDescription {
                partition,
                start,
                end,
                stable_end: Some(self.reader.views.stable_end(id)).filter(|stable| *stable < end),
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

    /// The number of retained corrections in the local partitions of a topic.
    fn count_corrections(&self, topic: &TopicName) -> u64 {
        let catalog = self.reader.views.catalog();
        let Some((_, corrections)) = catalog.corrections_of(topic) else { return 0 };
        let ends = corrections.local_partitions().map(|partition| self.reader.log.ends(partition));
        ends.map(|ends| ends.start.distance_to(ends.end)).sum()
    }
}
