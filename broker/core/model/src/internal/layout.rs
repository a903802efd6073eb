//! The distribution of a topic's partitions over the shards of a cluster.
//!
//! A *spread* topic has partition `p` in shard `(shard_offset + p) mod shards`; any other topic has
//! all partitions in the shard of its first. A partition is *local* if the shard that holds the
//! topic's catalog record owns it, and *remote* otherwise. The *controller shard* is shard 0.
//!
//! A shard that writes to a topic has a log partition for each of the topic's partitions. The log
//! partition for a remote one is a *forwarding queue*: its records are sent to the owning shard,
//! and then removed. A *table copy* is a local copy of a remote partition, for stream modules that
//! look up values in the topic.

use serde::{Deserialize, Serialize};

use super::TopicRecord;
use crate::limits::PARTITIONS_MAX;
use crate::{PartitionId, Placement, ShardId, partition_of_key};

/// The placement of a topic in one cluster, as one shard sees it. The default describes a
/// standalone broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicLayout {
    /// The shard offset of the topic, and whether it is spread.
    pub placement: Placement,
    /// The number of shards in the cluster, at least 1.
    pub shard_count: u16,
    /// The shard whose copy of the catalog holds this layout. Its partitions are the local ones.
    pub here: ShardId,
}

impl Default for TopicLayout {
    fn default() -> Self {
        Self { placement: Placement::default(), shard_count: 1, here: ShardId::CONTROLLER }
    }
}

impl TopicLayout {
    /// Returns the shard that owns a partition, and that runs the lanes with the same number.
    pub fn shard_of(self, partition: u32) -> ShardId {
        let position = u32::from(self.placement.shard_offset) + partition % self.period();
        ShardId(u16::try_from(position % u32::from(self.shard_count)).expect("less than a u16"))
    }

    /// Returns after how many partitions the sequence of shards repeats: the number of shards for a
    /// spread topic, and otherwise 1.
    fn period(self) -> u32 {
        if self.placement.spread { self.shard_count.into() } else { 1 }
    }
}

/// Returns the shard of a partition, given the [shards of its topic](TopicRecord::shards). Returns
/// the controller shard if `shards` is empty.
pub fn shard_of_partition(shards: &[ShardId], partition: u32) -> ShardId {
    if shards.is_empty() {
        return ShardId::CONTROLLER;
    }
    shards[partition as usize % shards.len()]
}

impl TopicRecord {
    /// Returns the distinct shards that store the topic's partitions, in the order of the
    /// partitions. The result is never empty.
    pub fn shards(&self) -> Vec<ShardId> {
        (0..self.partitions.min(self.layout.period()))
            .map(|index| self.layout.shard_of(index))
            .collect()
    }

    /// Returns whether the topic's partitions are in more than one shard.
    pub fn is_spread(&self) -> bool {
        self.partitions > 1 && self.layout.period() > 1
    }

    /// Returns whether all of the topic's partitions are local.
    pub fn is_local(&self) -> bool {
        !self.is_spread() && self.remote_shard(0).is_none()
    }

    /// Returns whether the topic's bindings apply to records for this partition only when they
    /// arrive in its shard. That is so for a remote partition of a topic with a dedupe window: only
    /// the owner detects duplicates, and their copies must be dropped with them.
    pub fn is_routed_on_arrival(&self, partition: u32) -> bool {
        self.policy.dedupe_window_ms.is_some() && self.remote_shard(partition).is_some()
    }

    /// Returns whether all of the topic's partitions are [routed on
    /// arrival](Self::is_routed_on_arrival).
    pub fn is_routed_elsewhere(&self) -> bool {
        self.policy.dedupe_window_ms.is_some() && self.local_partitions().next().is_none()
    }

    /// Returns the partition in which the broker places a record with this key, or `None` if any
    /// partition will do. A topic that deduplicates per key treats a missing key as the empty one,
    /// so that duplicates without a key reach the same partition too.
    pub fn partition_for(&self, key: Option<&[u8]>) -> Option<u32> {
        if key.is_none() && !self.policy.dedupes_per_key() {
            return None;
        }
        Some(partition_of_key(key.unwrap_or_default(), self.partitions))
    }

    /// Returns whether `key` hashes to `partition`, with the current number of partitions or with
    /// any earlier one.
    pub fn has_placed(&self, key: &[u8], partition: u32) -> bool {
        let mut counts = std::iter::once(&self.partitions).chain(&self.earlier_partitions);
        counts.any(|count| partition_of_key(key, *count) == partition)
    }

    /// Returns whether every key would stay in its shard if the topic had this many partitions.
    pub fn keeps_shards_with(&self, partitions: u32) -> bool {
        let period = self.layout.period();
        partitions == self.partitions
            || (partitions.is_multiple_of(period) && self.partitions.is_multiple_of(period))
    }

    /// Returns the shard that owns a remote partition, or `None` for a local partition.
    pub fn remote_shard(&self, partition: u32) -> Option<ShardId> {
        let shard = self.layout.shard_of(partition);
        if shard == self.layout.here { None } else { Some(shard) }
    }

    /// Iterates over the topic's local partitions.
    pub fn local_partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        self.partition_ids().filter(|id| self.remote_shard(id.index).is_none())
    }

    /// Iterates over the topic's forwarding queues, each with the shard that it forwards to.
    pub fn queues(&self) -> impl Iterator<Item = (PartitionId, ShardId)> + '_ {
        self.partition_ids().filter_map(|id| Some((id, self.remote_shard(id.index)?)))
    }

    /// Iterates over the log partitions from which stream modules read the topic as a table: the
    /// local partitions, and the table copies of the remote ones.
    pub fn table_partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        self.partition_ids()
            .map(|id| if self.remote_shard(id.index).is_some() { id.table_copy() } else { id })
    }

    /// Iterates over all log partitions that the topic may have in this shard: local partitions,
    /// forwarding queues, table copies, and [those with its keys](Self::key_partitions).
    pub fn stored_partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        let copies = self.queues().map(|(id, _)| id.table_copy());
        self.partition_ids().chain(copies).chain(self.key_partitions())
    }

    /// Iterates over the topic's partitions of `_claims` and `_keys`, which store its idempotency
    /// keys.
    pub fn key_partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        PartitionId::claims_of_topic(self.id).into_iter().chain(PartitionId::keys_of_topic(self.id))
    }

    /// Returns a local partition for a record that must stay in this shard: partition `index` if it
    /// is local, or else the next local one, wrapping around. Returns `index` if no partition is
    /// local.
    pub fn local_index(&self, index: u32) -> u32 {
        let mut from_index = (index..self.partitions).chain(0..index);
        from_index.find(|next| self.remote_shard(*next).is_none()).unwrap_or(index)
    }
}

/// Returns whether a new topic must be in the controller shard, which has the consumer groups and
/// serves AMQP and SNS.
#[must_use]
pub fn needs_controller(name: &crate::TopicName, policy: &crate::TopicPolicy) -> bool {
    policy.follows_readers() || crate::ForeignName::needs_declaration(name)
}

impl PartitionId {
    /// Returns the log partition that holds the table copy of this remote partition.
    #[must_use]
    pub fn table_copy(self) -> Self {
        Self::new(self.topic, self.index + PARTITIONS_MAX)
    }

    /// Returns the number of the topic's partition that this log partition stands for, even if it
    /// is a [table copy](Self::table_copy).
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
