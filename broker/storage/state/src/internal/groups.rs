//! The internal topic `_groups`: the members and committed offsets of consumer groups, and the
//! topics that retain records for them.
//!
//! A *classic* member is a Kafka client, which takes part in Kafka's classic rebalance protocol. A
//! *native* member is a Logmill client.

use std::collections::BTreeMap;
use std::net::IpAddr;

use bytes::Bytes;
use logmill_model::{
    Error, GroupName, Offset, PartitionId, Record, Rights, Timestamp, TokenName, TopicId,
};
use serde::{Deserialize, Serialize};

use super::{Kind, key_parts};

const COMMITTED: Kind = Kind(27, "group offset");
const READER: Kind = Kind(33, "group reader");
const GENERATION: Kind = Kind(34, "group generation");
const MEMBER: Kind = Kind(35, "group member");

/// The offset that a consumer group has committed in a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedRecord {
    /// The offset of the next record to process.
    pub offset: Offset,
    /// The metadata that the member has attached to the offset, as Kafka clients may.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub metadata: String,
    /// When the offset was committed.
    pub committed_ts: Timestamp,
    /// The leader epoch that a Kafka client has passed with the offset. The broker only returns it
    /// to clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader_epoch: Option<u32>,
    /// The name of the token that first committed for the group, or `operator`. Unlike other readers,
    /// it may commit without being a member. `None` if no client has committed since format 32.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_committer: Option<String>,
}

/// Notes that a member of a group has subscribed to a topic that removes processed records, so that
/// the topic keeps its records for the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReaderRecord {
    /// When the subscription was recorded, or last renewed.
    pub joined_ts: Timestamp,
}

/// The result of the latest rebalance of a group of Kafka clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GenerationRecord {
    /// The generation ID, which grows with each rebalance.
    pub generation: i32,
    /// The group's protocol type, such as `consumer`.
    pub protocol_type: String,
    /// The protocol that the members have agreed on, such as the name of a partition assignor.
    pub protocol: String,
    /// The ID of the group's leader: the member that assigns the partitions.
    pub leader: String,
    /// Whether the stored members have their assignments. If not, they must rejoin the group.
    pub is_stable: bool,
}

/// A member of a consumer group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberRecord {
    /// A Logmill client.
    Native(NativeMemberRecord),
    /// A Kafka client.
    Classic(Box<ClassicMemberRecord>),
}

/// A Logmill client that is a member of a group, with the partitions that it owns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NativeMemberRecord {
    /// The client's name.
    pub client: String,
    /// The topics that the member subscribes to, with their numbers of partitions.
    pub topics: BTreeMap<TopicId, u32>,
    /// The numbers of the partitions that the member owns in each topic, including those that it
    /// has yet to release.
    pub owned: BTreeMap<TopicId, Vec<u32>>,
}

/// A Kafka client that is a member of a group: its latest request to join, and its assignment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassicMemberRecord {
    /// The member's access token, with the rights that it had when it joined; `None` for the
    /// operator. These stored rights authorize no request.
    pub token: Option<(TokenName, Rights)>,
    /// The `group.instance.id` of a static member; `None` for a dynamic one.
    pub instance: Option<String>,
    /// The client's name.
    pub client: String,
    /// The client's address.
    pub host: IpAddr,
    /// The protocols that the member supports, each with its metadata, in order of preference.
    pub protocols: Vec<(String, Bytes)>,
    /// The member's session timeout, in milliseconds.
    pub session_ms: u64,
    /// The member's rebalance timeout, in milliseconds.
    pub rebalance_ms: u64,
    /// The member's assignment, as the group's leader has encoded it.
    pub assignment: Bytes,
}

/// A record of the internal topic `_groups`. In each variant, a value of `None` deletes the key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupsRecord {
    /// The committed offset of a group in a partition.
    Offset(GroupName, PartitionId, Option<CommittedRecord>),
    /// A topic that retains its records for a group, even while the group has no members or
    /// offsets.
    Reader(GroupName, TopicId, Option<ReaderRecord>),
    /// The latest generation of a group of Kafka clients.
    Generation(GroupName, Option<GenerationRecord>),
    /// The member of a group that has this member ID.
    Member(GroupName, String, Option<MemberRecord>),
}

impl GroupsRecord {
    /// Encodes this value as a record to append to `_groups`.
    pub fn encode(&self) -> Record {
        // Group names may contain slashes, so they come last.
        match self {
            Self::Offset(group, PartitionId { topic, index }, committed) => {
                COMMITTED.record(format!("offset/{}/{index}/{group}", topic.0), committed.as_ref())
            }
            Self::Reader(group, topic, reader) => {
                READER.record(format!("reader/{}/{group}", topic.0), reader.as_ref())
            }
            Self::Generation(group, generation) => {
                GENERATION.record(format!("generation/{group}"), generation.as_ref())
            }
            // Member IDs may contain slashes too, so their length precedes them.
            Self::Member(group, id, member) => {
                MEMBER.record(format!("member/{}/{id}/{group}", id.len()), member.as_ref())
            }
        }
    }

    /// Decodes a record of `_groups`.
    ///
    /// # Errors
    /// [`Error::Layout`] if the key or the value is malformed.
    pub fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, Error> {
        if let ["generation", group] = key_parts(key, 2)[..] {
            return Ok(Self::Generation(group.parse()?, GENERATION.decode(value)?));
        }
        if let ["member", length, rest] = key_parts(key, 3)[..] {
            let length = length.parse().map_err(|error| MEMBER.bad(error))?;
            let (id, group) = rest
                .split_at_checked(length)
                .and_then(|(id, rest)| Some((id, rest.strip_prefix('/')?)))
                .ok_or_else(|| MEMBER.bad("unknown key"))?;
            return Ok(Self::Member(group.parse()?, id.to_owned(), MEMBER.decode(value)?));
        }
        if let ["reader", topic, group] = key_parts(key, 3)[..] {
            let topic = TopicId(topic.parse().map_err(|error| READER.bad(error))?);
            return Ok(Self::Reader(group.parse()?, topic, READER.decode(value)?));
        }
        let ["offset", topic, index, group] = key_parts(key, 4)[..] else {
            return Err(COMMITTED.bad("unknown key"));
        };
        let topic = TopicId(topic.parse().map_err(|error| COMMITTED.bad(error))?);
        let index = index.parse().map_err(|error| COMMITTED.bad(error))?;
        Ok(Self::Offset(group.parse()?, PartitionId::new(topic, index), COMMITTED.decode(value)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_id_may_contain_slashes() {
        let record = GroupsRecord::Member("a/b".parse().unwrap(), "é/1".to_owned(), None);
        let key = record.encode().key;
        assert_eq!(key.as_deref(), Some("member/4/é/1/a/b".as_bytes()));
        assert_eq!(GroupsRecord::decode(key.as_deref(), None), Ok(record));
        for key in ["member/1/é/g", "member/9/m/g", "member/1/mm/g", "member/x/m/g"] {
            assert!(GroupsRecord::decode(Some(key.as_bytes()), None).is_err(), "{key}");
        }
    }

    #[test]
    fn a_reader_has_golden_bytes() {
        let reader = ReaderRecord { joined_ts: Timestamp(5) };
        let record = GroupsRecord::Reader("a/b".parse().unwrap(), TopicId(17), Some(reader));
        let Record { key, value, .. } = record.encode();
        assert_eq!(key.as_deref(), Some(&b"reader/17/a/b"[..]));
        assert_eq!(value.as_deref(), Some(&b"\x21\x01\xa1\x69joined_ts\x05"[..]));
        assert_eq!(GroupsRecord::decode(key.as_deref(), value.as_deref()), Ok(record));
        for key in ["reader/1", "reader/x/g"] {
            assert!(GroupsRecord::decode(Some(key.as_bytes()), None).is_err(), "{key}");
        }
    }

    #[test]
    fn an_offset_has_golden_bytes() {
        let committed = CommittedRecord {
            offset: Offset(7),
            metadata: String::new(),
            committed_ts: Timestamp(5),
            leader_epoch: None,
            first_committer: None,
        };
        let partition = PartitionId::new(TopicId(17), 2);
        let record = GroupsRecord::Offset("a/b".parse().unwrap(), partition, Some(committed));
        let Record { key, value, .. } = record.encode();
        assert_eq!(key.as_deref(), Some(&b"offset/17/2/a/b"[..]));
        let expected = b"\x1b\x01\xa2\x66offset\x07\x6ccommitted_ts\x05";
        assert_eq!(value.as_deref(), Some(&expected[..]));
        assert_eq!(GroupsRecord::decode(key.as_deref(), value.as_deref()), Ok(record));
        let GroupsRecord::Offset(group, _, committed) =
            GroupsRecord::decode(key.as_deref(), value.as_deref()).unwrap()
        else {
            panic!("not an offset")
        };
        let committed =
            committed.map(|committed| CommittedRecord { leader_epoch: Some(3), ..committed });
        let value = GroupsRecord::Offset(group, partition, committed).encode().value.unwrap();
        assert!(value.ends_with(b"\x6cleader_epoch\x03"));
        for key in ["", "offset/1/2", "offset/x/2/g", "offset/1/4294967296/g", "other/1/2/g"] {
            assert!(GroupsRecord::decode(Some(key.as_bytes()), None).is_err(), "{key}");
        }
    }
}
