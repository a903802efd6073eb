//! The requests and responses of the Kafka members of consumer groups, and parsers for the metadata
//! and assignments of Kafka's `consumer` protocol type.
//!
//! A *static* member has an instance ID, and keeps its partitions when it restarts.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use bytes::{Buf, Bytes};
use logmill_model::{Right, TopicName};

use crate::Principal;

/// A Kafka client's request to join a consumer group.
#[derive(Debug, Clone)]
pub struct Join {
    /// The client that joins.
    pub principal: Principal,
    /// The member ID; empty for a new member.
    pub member: String,
    /// The instance ID of a static member, which keeps its partitions over a restart; `None` for a
    /// dynamic member.
    pub instance: Option<String>,
    /// The client's name.
    pub client: String,
    /// The client's address.
    pub host: IpAddr,
    /// The protocol type, such as `consumer`.
    pub protocol_type: String,
    /// The supported protocols with their metadata, in order of preference.
    pub protocols: Vec<(String, Bytes)>,
    /// The session timeout: the member is removed if it sends no heartbeat for this long.
    pub session: Duration,
    /// The rebalance timeout: how long the group waits for this member to rejoin.
    pub rebalance: Duration,
    /// Whether a new member must first obtain an ID and then rejoin with it.
    pub requires_member_id: bool,
}

impl Join {
    /// Returns the topics that the member subscribes to and may consume. For the protocol type
    /// `consumer`, the metadata starts with a version and an array of topics. The metadata of other
    /// types is opaque, so they have no topics.
    pub(super) fn topics(&self) -> BTreeSet<TopicName> {
        if self.protocol_type != "consumer" {
            return BTreeSet::new();
        }
        let topics = self.protocols.iter().flat_map(|(_, metadata)| {
            let mut rest = metadata.clone();
            let count = rest.try_get_i16().and_then(|_| rest.try_get_i32()).unwrap_or(0);
            (0..count).map_while(move |_| read_topic(&mut rest))
        });
        topics.filter(|topic| self.principal.allows(Right::Consume, topic)).collect()
    }
}

/// The response to a Kafka client that has joined a consumer group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    /// The member's ID.
    pub member: String,
    /// The number of the generation that the member has joined.
    pub generation: i32,
    /// The group's protocol type, such as `consumer`.
    pub protocol_type: String,
    /// The chosen protocol, which all members support.
    pub protocol: String,
    /// The member ID of the leader, which assigns the partitions.
    pub leader: String,
    /// The member's previous ID, if it is a static leader that has restarted without a rebalance.
    /// Such a leader must not assign partitions.
    pub replaced_leader: Option<String>,
    /// The size of the member's metadata and assignment in bytes, which the join may have written
    /// to the log.
    pub stored_bytes: usize,
    /// All members of the group, each as its member ID, instance ID and metadata for the chosen
    /// protocol. Empty unless the response is for the leader.
    pub members: Vec<(String, Option<String>, Bytes)>,
}

/// The description of one member of a group of Kafka clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClassicMember {
    /// The member's ID.
    pub id: String,
    /// The instance ID of a static member; `None` for a dynamic member.
    pub instance: Option<String>,
    /// The client's name.
    pub client: String,
    /// The client's address.
    pub host: IpAddr,
    /// The member's metadata for the group's chosen protocol.
    pub metadata: Bytes,
    /// The member's assignment, as the leader has encoded it.
    pub assignment: Bytes,
}

/// Parses the partitions in an assignment of the protocol type `consumer`, which has a version and
/// then topics with their partitions. Stops at the first malformed entry.
pub(crate) fn assigned_partitions(mut assignment: Bytes) -> Vec<(TopicName, u32)> {
    let mut partitions = Vec::new();
    // Assignments of other protocol types are opaque.
    let _ = read_assignment(&mut assignment, &mut partitions);
    partitions
}

/// Parses an assignment, and appends its partitions to `partitions`. Returns `None` at the first
/// malformed entry.
fn read_assignment(from: &mut Bytes, partitions: &mut Vec<(TopicName, u32)>) -> Option<()> {
    from.try_get_i16().ok()?;
    for _ in 0..from.try_get_i32().ok()? {
        let name = read_topic(from)?;
        for _ in 0..from.try_get_i32().ok()? {
            partitions.push((name.clone(), from.try_get_u32().ok()?));
        }
    }
    Some(())
}

/// Reads a topic name that is prefixed with its 16-bit length. Returns `None` if it is truncated or
/// invalid.
fn read_topic(from: &mut Bytes) -> Option<TopicName> {
    let length = usize::try_from(from.try_get_i16().ok()?).ok()?;
    let name = (from.len() >= length).then(|| from.split_to(length))?;
    std::str::from_utf8(&name).ok()?.parse().ok()
}
