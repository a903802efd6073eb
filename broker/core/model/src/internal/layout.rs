//! The distribution of a topic's partitions over the shards of a cluster.
//!
//! A shard that writes to a topic has a log partition for each of the topic's partitions. One that
//! belongs to another shard is a *forwarding queue*: its records are sent to that shard, and then removed.

use serde::{Deserialize, Serialize};

use super::TopicRecord;
use crate::limits::PARTITIONS_MAX;
use crate::{PartitionId, Placement, ShardId, partition_of_key};

/// The placement of a topic in one cluster, as one shard sees it. The default is that of a standalone broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicLayout {
    /// Its placement.
    pub placement: Placement,
    /// The number of shards, at least 1.
    pub shard_count: u16,
    /// The shard whose catalog has this record.
    pub here: ShardId,
}

impl Default for TopicLayout {
    fn default() -> Self {
        Self { placement: Placement::default(), shard_count: 1, here: ShardId::CONTROLLER }
    }
}

impl TopicLayout {
    /// The shard of a partition, and of the lanes with its number.
    pub fn shard_of(self, partition: u32) -> ShardId {
        let position = u32::from(self.placement.shard_offset) + partition % self.period();
        ShardId(u16::try_from(position % u32::from(self.shard_count)).expect("less than a u16"))
    }

    /// The number of partitions after which the shards repeat.
    fn period(self) -> u32 {
        if self.placement.spread { self.shard_count.into() } else { 1 }
    }
}

/// The shard of a partition, among those of its topic; the controller shard if there are none.
pub fn shard_of_partition(shards: &[ShardId], partition: u32) -> ShardId {
    (partition as usize).checked_rem(shards.len()).map_or(ShardId::CONTROLLER, |at| shards[at])
}

impl TopicRecord {
    /// The shards that store its partitions, from that of partition 0 on. Never empty.
    pub fn shards(&self) -> Vec<ShardId> {
        (0..self.partitions.min(self.layout.period()))
            .map(|index| self.layout.shard_of(index))
            .collect()
    }

    /// Whether its partitions are in several shards.
    pub fn is_spread(&self) -> bool {
        self.partitions > 1 && self.layout.period() > 1
    }

    /// Whether all of its partitions are stored here.
    pub fn is_local(&self) -> bool {
        !self.is_spread() && self.remote_shard(0).is_none()
    }

    /// Whether another shard applies the topic's bindings to the records that this one writes to a partition. Only
    /// that shard detects duplicates, whose copies must be dropped with them.
    pub fn is_routed_on_arrival(&self, partition: u32) -> bool {
        self.policy.dedupe_window_ms.is_some() && self.remote_shard(partition).is_some()
    }

    /// Whether all of its partitions are [routed on arrival](Self::is_routed_on_arrival).
    pub fn is_routed_elsewhere(&self) -> bool {
        self.policy.dedupe_window_ms.is_some() && self.local_partitions().next().is_none()
    }

    /// The partition in which the broker places a record with this key; None if any will do. A topic that
    /// deduplicates per key treats a missing key as the empty one, so that its duplicates meet too.
    pub fn partition_for(&self, key: Option<&[u8]>) -> Option<u32> {
        (key.is_some() || self.policy.dedupes_per_key())
            .then(|| partition_of_key(key.unwrap_or_default(), self.partitions))
    }

    /// Whether a key belongs in a partition, or did before partitions were added.
    pub fn has_placed(&self, key: &[u8], partition: u32) -> bool {
        let mut counts = std::iter::once(&self.partitions).chain(&self.earlier_partitions);
        counts.any(|count| partition_of_key(key, *count) == partition)
    }

    /// Whether each key would be in the same shard if the topic had this many partitions.
    pub fn keeps_shards_with(&self, partitions: u32) -> bool {
        let period = self.layout.period();
        partitions == self.partitions
            || (partitions.is_multiple_of(period) && self.partitions.is_multiple_of(period))
    }

    /// The shard of a partition, unless it is stored here.
    pub fn remote_shard(&self, partition: u32) -> Option<ShardId> {
        Some(self.layout.shard_of(partition)).filter(|shard| *shard != self.layout.here)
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

    /// All of its log partitions in this shard, including queues, table copies and its partition of `_keys`.
    pub fn stored_partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        let copies = self.queues().map(|(id, _)| id.table_copy());
        self.partition_ids().chain(copies).chain(PartitionId::keys_of_topic(self.id))
    }

    /// The index of a local partition for a record that must stay here, and would otherwise go to partition
    /// `index`. If there is none, the index is unchanged.
    pub fn local_index(&self, index: u32) -> u32 {
        let mut from_index = (index..self.partitions).chain(0..index);
        from_index.find(|next| self.remote_shard(*next).is_none()).unwrap_or(index)
    }
}

/// Whether a new topic must be in the controller shard, which has the consumer groups and serves AMQP and SNS.
#[must_use]
pub fn needs_controller(name: &crate::TopicName, policy: &crate::TopicPolicy) -> bool {
    policy.follows_readers() || crate::ForeignName::needs_declaration(name)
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
    use crate::{Timestamp, TopicId};

    fn topic(partitions: u32, shard_offset: u16, spread: bool) -> TopicRecord {
        let placement = Placement { shard_offset, spread };
        let layout = TopicLayout { placement, shard_count: 3, here: ShardId(1) };
        TopicRecord { layout, ..TopicRecord::new(TopicId(32), partitions, Timestamp(1)) }
    }

    #[test]
    fn partitions_go_round_the_shards_from_the_offset() {
        for (topic, expected) in [
            (topic(4, 0, true), &[0, 1, 2, 0][..]),
            (topic(2, 5, true), &[2, 0]),
            (topic(3, 1, false), &[1, 1, 1]),
        ] {
            for (index, shard) in (0..).zip(expected) {
                assert_eq!(topic.layout.shard_of(index), ShardId(*shard));
                assert_eq!(shard_of_partition(&topic.shards(), index), ShardId(*shard));
            }
        }
    }

    #[test]
    fn a_record_that_must_stay_gets_a_local_partition_although_the_shares_are_unequal() {
        let indices = |topic: TopicRecord| {
            Vec::from_iter((0..topic.partitions).map(|index| topic.local_index(index)))
        };
        assert_eq!(indices(topic(7, 0, true)), [1, 1, 4, 4, 4, 1, 1]);
        assert_eq!(indices(topic(2, 2, true)), [0, 1]);
    }

    #[test]
    fn a_table_is_read_from_copies_of_the_remote_partitions() {
        let indices: Vec<_> =
            topic(3, 0, true).table_partitions().map(|id| (id.index, id.number())).collect();
        assert_eq!(indices, [(PARTITIONS_MAX, 0), (1, 1), (PARTITIONS_MAX + 2, 2)]);
    }
}
