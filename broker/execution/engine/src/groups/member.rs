//! Request, response and error types for group members.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use bytes::{Buf, Bytes};
use logmill_model::{Right, TopicName};

use crate::Principal;

/// A request to join.
#[derive(Debug, Clone)]
pub struct Join {
    /// The client that joins.
    pub principal: Principal,
    /// The member ID; empty for a new member.
    pub member: String,
    /// The id of a static member, which keeps its partitions over a restart.
    pub instance: Option<String>,
    /// The client's name.
    pub client: String,
    /// The client's address.
    pub host: IpAddr,
    /// The protocol type, such as `consumer`.
    pub protocol_type: String,
    /// The supported protocols with their metadata, in order of preference.
    pub protocols: Vec<(String, Bytes)>,
    /// The session timeout.
    pub session: Duration,
    /// The rebalance timeout: how long the group waits for this member to rejoin.
    pub rebalance: Duration,
    /// Whether a new member must first obtain an ID and then rejoin with it.
    pub requires_member_id: bool,
}

impl Join {
    /// The topics that the member subscribes to and may consume. In the protocol type `consumer`, the
    /// metadata starts with a version and an array of topics; that of other types is opaque.
    pub(super) fn topics(&self) -> BTreeSet<TopicName> {
        let protocols = self.protocols.iter().filter(|_| self.protocol_type == "consumer");
        let topics = protocols.flat_map(|(_, metadata)| {
            let mut rest = metadata.clone();
            let count = rest.try_get_i16().and_then(|_| rest.try_get_i32()).unwrap_or(0);
            (0..count).map_while(move |_| read_topic(&mut rest))
        });
        topics.filter(|topic| self.principal.allows(Right::Consume, topic)).collect()
    }
}

/// The result of a join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    /// The member's id.
    pub member: String,
    /// The number of the generation.
    pub generation: i32,
    /// The protocol type.
    pub protocol_type: String,
    /// The chosen protocol, which all members support.
    pub protocol: String,
    /// The member that assigns partitions.
    pub leader: String,
    /// For a static leader that has restarted without a rebalance: its previous ID. It must not assign partitions.
    pub replaced_leader: Option<String>,
    /// The size of the member's metadata and assignment, which joining may have stored.
    pub stored_bytes: usize,
    /// For the leader: all members, with the instance ids of static ones and the metadata for the protocol.
    pub members: Vec<(String, Option<String>, Bytes)>,
}

/// A member of a group of Kafka's clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClassicMember {
    /// Its id.
    pub id: String,
    /// The id of a static member.
    pub instance: Option<String>,
    /// The client's name.
    pub client: String,
    /// The client's address.
    pub host: IpAddr,
    /// Its metadata for the group's protocol.
    pub metadata: Bytes,
    /// The assignment from the leader.
    pub assignment: Bytes,
}

/// The partitions in an assignment of the protocol type `consumer`: a version, then topics with their partitions.
pub(crate) fn assigned_partitions(mut assignment: Bytes) -> Vec<(TopicName, u32)> {
    let mut partitions = Vec::new();
    // Assignments of other protocol types are opaque.
    let _ = read_assignment(&mut assignment, &mut partitions);
    partitions
}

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

fn read_topic(from: &mut Bytes) -> Option<TopicName> {
    let length = usize::try_from(from.try_get_i16().ok()?).ok()?;
    let name = (from.len() >= length).then(|| from.split_to(length))?;
    std::str::from_utf8(&name).ok()?.parse().ok()
}
