//! The requests and descriptions of consumer groups, whose members share the partitions of topics
//! and commit their offsets, as in Kafka.

use logmill_model::{GroupName, Offset, ShardId, StartPosition, TopicName};
use serde::{Deserialize, Serialize};

logmill_model::open_enum! {
    /// The state of a consumer group's membership.
    GroupState {
        /// The group has no members.
        Empty = "empty",
        /// The group's partitions are being assigned to its members.
        Rebalancing = "rebalancing",
        /// Every partition is assigned to a member.
        Stable = "stable",
    }
}

/// A topic's name and the index of one of its partitions.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TopicPartition {
    /// The topic's name.
    pub topic: TopicName,
    /// The partition's index in the topic.
    pub partition: u32,
}

/// The members, offsets and lag of a consumer group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupDescription {
    /// The group's name.
    pub group: GroupName,
    /// The group's state.
    pub state: GroupState,
    /// The group's current members.
    pub members: Vec<GroupMember>,
    /// The group's positions in all partitions of the topics for which it has committed an offset,
    /// and in the partitions that its members read.
    pub partitions: Vec<GroupPartition>,
}

impl GroupDescription {
    /// Returns the number of offsets that the group has not processed, in all of its partitions.
    #[must_use]
    pub fn lag(&self) -> u64 {
        self.partitions.iter().map(|partition| partition.lag).sum()
    }
}

/// A member of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupMember {
    /// The member's ID.
    pub id: String,
    /// The client's self-reported name.
    pub client: String,
    /// The partitions that the member reads.
    pub partitions: Vec<TopicPartition>,
}

/// A group's position in a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupPartition {
    /// The topic's name.
    pub topic: TopicName,
    /// The partition's index in the topic.
    pub partition: u32,
    /// The offset of the next record to process; None if the group has committed nothing.
    pub committed: Option<Offset>,
    /// The offset after the partition's last durable record.
    pub end: Offset,
    /// The number of offsets that the group has not processed. Unless the partition is in another
    /// shard, it is 0 if only transaction markers and aborted records remain.
    pub lag: u64,
    /// The number of offsets after the committed one that retention has removed. They are not part
    /// of the lag, and the group skips them.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub removed: u64,
    /// The age of the oldest record that the group has not processed, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_ms: Option<u64>,
    /// The shard that holds the partition, if that is not the shard that stores the groups. `end`
    /// and `lag` may then be a few seconds old.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<ShardId>,
}

/// A member's heartbeat, which reports its owned partitions and requests its assignment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupPoll {
    /// The group to join or stay in.
    pub group: GroupName,
    /// The member's ID, which the member chooses at random.
    pub member: String,
    /// The client's name, which the group's description shows.
    pub client: String,
    /// The topics that the member subscribes to.
    pub topics: Vec<TopicName>,
    /// The partitions that the member is still reading. It has committed its offsets in all others,
    /// so they may be assigned to other members.
    #[serde(default)]
    pub owned: Vec<TopicPartition>,
    /// The time to wait for a change of the assignment, in milliseconds; at most 2000.
    #[serde(default)]
    pub wait_ms: u64,
}

/// The partitions that a member may read. The member stops reading all others, commits its offsets
/// there, and polls again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupAssignment {
    /// The assigned partitions, each with the group's committed offset if there is one.
    pub partitions: Vec<(TopicPartition, Option<Offset>)>,
    /// Whether more partitions may follow, once other members release them or time out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_settling: bool,
    /// The session timeout, in milliseconds: a member that does not poll within it is removed.
    pub session_ms: u64,
}

/// A request to move the committed offsets of a group in one topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupReset {
    /// The group whose offsets to move.
    pub group: GroupName,
    /// The topic in which to move the offsets.
    pub topic: TopicName,
    /// The only partition whose offset to move. `None` selects all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<u32>,
    /// The position from which the group continues.
    pub to: StartPosition,
    /// Whether this is a dry run, or else the destructive effects that the client accepts.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub mode: crate::Mode,
}

/// The result of resetting a group's offset in one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedOffset {
    /// The topic's name.
    pub topic: TopicName,
    /// The partition's index in the topic.
    pub partition: u32,
    /// The previous committed offset, or `None` if there was none.
    pub from: Option<Offset>,
    /// The new committed offset.
    pub to: Offset,
}
