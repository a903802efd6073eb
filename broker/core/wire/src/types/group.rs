//! Consumer groups, whose members share the partitions of topics.

use logmill_model::{GroupName, Offset, ShardId, StartPosition, TopicName, named_enum};
use serde::{Deserialize, Serialize};

named_enum! {
    /// The state of a group.
    GroupState {
        /// It has no members.
        Empty = "empty",
        /// Its partitions are being assigned.
        Rebalancing = "rebalancing",
        /// Every partition is assigned to a member.
        Stable = "stable",
    }
}

/// A partition by the name of its topic.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TopicPartition {
    /// The topic.
    pub topic: TopicName,
    /// Its partition.
    pub partition: u32,
}

/// A group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupDescription {
    /// Its name.
    pub group: GroupName,
    /// The group's state.
    pub state: GroupState,
    /// Its members.
    pub members: Vec<GroupMember>,
    /// All partitions of the topics with a committed offset, and those that members read.
    pub partitions: Vec<GroupPartition>,
}

impl GroupDescription {
    /// The lag of all partitions.
    #[must_use]
    pub fn lag(&self) -> u64 {
        self.partitions.iter().map(|partition| partition.lag).sum()
    }
}

/// A member of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupMember {
    /// Its id.
    pub id: String,
    /// The client's self-reported name.
    pub client: String,
    /// The partitions that it reads.
    pub partitions: Vec<TopicPartition>,
}

/// A group's position in a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupPartition {
    /// The topic.
    pub topic: TopicName,
    /// Its partition.
    pub partition: u32,
    /// The offset of the next record to process; None if the group has committed nothing.
    pub committed: Option<Offset>,
    /// The durable end.
    pub end: Offset,
    /// How many offsets the group has not processed. Unless the partition is in another shard, it is 0 if
    /// only transaction markers and aborted records remain.
    pub lag: u64,
    /// How many offsets after the committed one retention has removed. They are not part of the lag,
    /// and the group skips them.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub removed: u64,
    /// The age of the oldest record of the lag, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_ms: Option<u64>,
    /// The topic's shard, if it is not the groups' shard: the end and the lag are then seconds old.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<ShardId>,
}

/// A member's heartbeat, which reports its owned partitions and requests its assignment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupPoll {
    /// The group.
    pub group: GroupName,
    /// The member's id, chosen at random by the member.
    pub member: String,
    /// The client's name.
    pub client: String,
    /// The topics that it subscribes to.
    pub topics: Vec<TopicName>,
    /// The partitions that the member owns. It has committed its offsets in all others.
    #[serde(default)]
    pub owned: Vec<TopicPartition>,
    /// How long to wait for a change, in milliseconds; at most 2000.
    #[serde(default)]
    pub wait_ms: u64,
}

/// A member's assignment. The member releases all other partitions, commits, and polls again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupAssignment {
    /// The partitions, each with the committed offset if there is one.
    pub partitions: Vec<(TopicPartition, Option<Offset>)>,
    /// Whether more partitions may follow, once other members release them or time out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_settling: bool,
    /// The session timeout, in milliseconds: a member that does not poll within it is removed.
    pub session_ms: u64,
}

/// A request to move the offsets of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupReset {
    /// The group.
    pub group: GroupName,
    /// The topic.
    pub topic: TopicName,
    /// Only this partition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<u32>,
    /// Where the group continues.
    pub to: StartPosition,
    /// Whether it takes effect, and with which impacts.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub mode: crate::Mode,
}

/// An offset of a group that was moved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedOffset {
    /// The topic.
    pub topic: TopicName,
    /// Its partition.
    pub partition: u32,
    /// The previous committed offset.
    pub from: Option<Offset>,
    /// The new committed offset.
    pub to: Offset,
}
