//! `_groups`: the committed offsets of consumer groups, and the topics that retain records for them.

use logmill_model::{Error, GroupName, Offset, PartitionId, Record, Timestamp, TopicId};
use serde::{Deserialize, Serialize};

use super::{Kind, key_parts};

const COMMITTED: Kind = Kind(27, "group offset");
const READER: Kind = Kind(33, "group reader");

/// The offset that a group has committed in a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedRecord {
    /// The offset of the next record to process.
    pub offset: Offset,
    /// Metadata from the member, which Kafka clients may set.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub metadata: String,
    /// When it was committed.
    pub committed_ts: Timestamp,
    /// The leader epoch that a Kafka client has passed, which is only returned to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader_epoch: Option<u32>,
}

/// States that a member of a group has subscribed to a topic that removes processed records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReaderRecord {
    /// When it was recorded, or last renewed.
    pub joined_ts: Timestamp,
}

/// A record of `_groups`. Its value is None if it was deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupsRecord {
    /// The committed offset of a group in a partition.
    Offset(GroupName, PartitionId, Option<CommittedRecord>),
    /// A topic that retains records for a group, also without members and offsets.
    Reader(GroupName, TopicId, Option<ReaderRecord>),
}

impl GroupsRecord {
    /// Encodes the record to append.
    pub fn encode(&self) -> Record {
        // Group names may contain slashes, so they come last.
        match self {
            Self::Offset(group, PartitionId { topic, index }, committed) => {
                COMMITTED.record(format!("offset/{}/{index}/{group}", topic.0), committed.as_ref())
            }
            Self::Reader(group, topic, reader) => {
                READER.record(format!("reader/{}/{group}", topic.0), reader.as_ref())
            }
        }
    }

    /// Decodes a record of `_groups`.
    ///
    /// # Errors
    /// [`Error::Layout`].
    pub fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, Error> {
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
