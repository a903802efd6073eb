//! The distribution of a topic's partitions over the shards of a cluster.
//!
//! A shard that writes to a topic has a log partition for each of the topic's partitions. One that
//! belongs to another shard is a *forwarding queue*: its records are sent to that shard, and then removed.

use serde::{Deserialize, Serialize};

use super::TopicRecord;
use crate::limits::PARTITIONS_MAX;
use crate::{PartitionId, ShardId};

/// The shards of a topic that is not stored in one shard's catalog alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicLayout {
    /// Partition `p` is in `shards[p % shards.len()]`. Never empty. Several shards are always those from 0
    /// on, so that topics with equally many are co-located.
    pub shards: Vec<ShardId>,
    /// The shard that stores this record. None in a *proxy*, which has only forwarding queues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub here: Option<ShardId>,
}

/// The shard of a partition, among those of its topic; the controller shard if there are none.
pub fn shard_of_partition(shards: &[ShardId], partition: u32) -> ShardId {
    (partition as usize).checked_rem(shards.len()).map_or(ShardId::CONTROLLER, |at| shards[at])
}

/// The shards of a new topic: as many as possible, while all have equally many partitions.
pub fn shards_for(partitions: u32, shard_count: u16) -> Vec<ShardId> {
    let count = (1..=shard_count).rev().find(|count| partitions.is_multiple_of(u32::from(*count)));
    (0..count.unwrap_or(1)).map(ShardId).collect()
}

impl TopicRecord {
    /// The shards of a spread topic or a proxy; empty if all partitions are in this shard.
    pub fn shards(&self) -> &[ShardId] {
        self.layout.as_ref().map_or(&[], |layout| &layout.shards)
    }

    /// Whether this is a copy of the controller shard's record of a spread topic.
    pub fn is_replica(&self) -> bool {
        let here = self.layout.as_ref().and_then(|layout| layout.here);
        here.is_some_and(|here| here != ShardId::CONTROLLER)
    }

    /// The shard of a partition, unless it is stored here.
    pub fn remote_shard(&self, partition: u32) -> Option<ShardId> {
        let layout = self.layout.as_ref()?;
        Some(shard_of_partition(&layout.shards, partition))
            .filter(|shard| Some(*shard) != layout.here)
    }

    /// The partitions that are stored here.
    pub fn local_partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        self.partition_ids().filter(|id| self.remote_shard(id.index).is_none())
    }

    /// The forwarding queues, each with the shard of its partition.
    pub fn queues(&self) -> impl Iterator<Item = (PartitionId, ShardId)> + '_ {
        self.partition_ids().filter_map(|id| Some((id, self.remote_shard(id.index)?)))
    }

    /// The log partitions from which lanes read the topic as a table: its own, and copies of remote ones.
    pub fn table_partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        self.partition_ids()
            .map(|id| if self.remote_shard(id.index).is_some() { id.table_copy() } else { id })
    }

    /// All of its log partitions in this shard, including queues and table copies.
    pub fn stored_partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        self.partition_ids().chain(self.queues().map(|(id, _)| id.table_copy()))
    }

    /// The index of a local partition for a record that must stay here, and would otherwise go to
    /// partition `index`. A proxy has none, so the index is unchanged.
    pub fn local_index(&self, index: u32) -> u32 {
        let Some(TopicLayout { shards, here: Some(here) }) = &self.layout else { return index };
        let count = u32::try_from(shards.len()).unwrap_or(1);
        index - index % count + u32::from(here.0)
    }

    /// A proxy of this topic, which is stored in `home` unless it is spread. Its ID is yet to be set.
    #[must_use]
    pub fn to_proxy(&self, home: ShardId) -> Self {
        let shards =
            self.layout.as_ref().map_or_else(|| vec![home], |layout| layout.shards.clone());
        // Table copies are compacted like their originals. A topic that only routes, or removes processed
        // records, cannot be a table here. All other rules apply in the topic's shards.
        let crate::TopicPolicy { compact, remove_processed, route_only, .. } = self.policy;
        let policy =
            crate::TopicPolicy { compact, remove_processed, route_only, ..Default::default() };
        Self {
            policy,
            identity: Some(self.identity()),
            webhook: None,
            queue_deleted_ts: None,
            is_independent: false,
            has_custom_retention: false,
            kafka_settings: crate::KafkaSettings::default(),
            labels: Default::default(),
            owner: None,
            layout: Some(TopicLayout { shards, here: None }),
            ..self.clone()
        }
    }
}

/// Whether a new topic must be in the controller shard, which has the consumer groups and serves AMQP and SNS.
#[must_use]
pub fn needs_first_shard(name: &crate::TopicName, policy: &crate::TopicPolicy) -> bool {
    policy.remove_processed || crate::ForeignName::needs_declaration(name)
}

impl PartitionId {
    /// The log partition with the local copy of this remote partition, for lanes that read it as a table.
    #[must_use]
    pub fn table_copy(self) -> Self {
        Self::new(self.topic, self.index + PARTITIONS_MAX)
    }

    /// The number of the topic's partition, also for a [table copy](Self::table_copy).
    pub fn number(self) -> u32 {
        if self.topic.is_internal() { self.index } else { self.index % PARTITIONS_MAX }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_gets_the_largest_divisor_of_its_partition_count() {
        for (partitions, shard_count, expected) in
            [(12, 5, 4), (7, 5, 1), (3, 8, 3), (64, 64, 64), (6, 1, 1)]
        {
            assert_eq!(shards_for(partitions, shard_count).len(), expected, "{partitions}");
        }
    }
}
