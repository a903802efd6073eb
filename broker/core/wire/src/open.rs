//! The first exchange of produce, subscribe and upload streams.

use logmill_model::{Offset, ProducerIdentity, RecordFilter, ShardId, StartPosition, TopicName};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::DeadLetterEdit;

/// Opens a produce stream.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProduceOpen {
    /// The topic.
    pub topic: TopicName,
    /// The partition, if the stream is for a single one; else each frame has its own.
    pub partition: Option<u32>,
    /// The producer, if its batches have sequences.
    pub producer: Option<ProducerIdentity>,
}

/// The reply to a [`ProduceOpen`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProduceOpened {
    /// The topic's number of partitions.
    pub partitions: u32,
    /// Set if the topic is spread: partition `p` needs a stream to `shards[p % shards.len()]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shards: Vec<ShardId>,
}

/// Opens a subscribe stream.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscribeOpen {
    /// The topic.
    pub topic: TopicName,
    /// The partition.
    pub partition: u32,
    /// The start position.
    pub from: StartPosition,
    /// Selects the records to send.
    pub filter: Option<RecordFilter>,
    /// Initial credit in bytes of data frames' bodies: see [`Credit`](crate::Credit).
    pub credit: u64,
    /// To resume a subscription: the ID of the topic read so far. The broker rejects a topic with
    /// another ID.
    pub topic_id: Option<u64>,
    /// Set to read the corrected view of the partition instead of its log.
    pub corrected: Option<CorrectedRead>,
}

/// The extent of a read of a partition's corrected view.
///
/// The read ends at the end that the partition had when it began. Records that a repair has added or moved come in batches of
/// their own, whose base offset is their ID, so offsets do not ascend. The broker sends no record outside the requested range,
/// and ends with a progress frame at [`CorrectedRead::END`].
#[skip_serializing_none]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CorrectedRead {
    /// The offset before which it ends at the latest.
    pub to: Option<Offset>,
    /// To resume a read: the snapshot from the broker's first reply.
    pub snapshot: Option<CorrectedSnapshot>,
    /// With `snapshot`, the last offset of the last batch that was received, if any was.
    pub after: Option<Offset>,
}

impl CorrectedRead {
    /// The position after all records of a corrected read.
    pub const END: Offset = Offset(u64::MAX);
}

/// Fixes the records of a corrected read, so that a later repair does not change them while it continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorrectedSnapshot {
    /// The first offset to read.
    pub start: Offset,
    /// Added and moved records from before this time are left out.
    pub since: logmill_model::Timestamp,
    /// The stable end of the partition.
    pub end: Offset,
    /// The end of the partition's corrections.
    pub corrections_end: Offset,
}

/// The reply to a [`SubscribeOpen`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscribeOpened {
    /// The first offset to read.
    pub start: Offset,
    /// The partition's durable end.
    pub end: Offset,
    /// The topic's ID, unique across names, time and brokers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic_id: Option<u64>,
    /// Set for a corrected read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<CorrectedSnapshot>,
}

/// Opens an upload stream. The bytes of a module, or the value of a dead letter or delayed record, follow the frame
/// without frames of their own, then the end of the stream.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// Number of bytes that follow.
    pub length: u64,
    /// The dead letter whose value they replace.
    pub edit: Option<DeadLetterEdit>,
    /// The delayed record whose value they are. With neither, they are a module.
    pub schedule: Option<Box<crate::ScheduleRequest>>,
}

impl Upload {
    /// Opens the upload of a module of this size.
    pub fn for_module(length: u64) -> Self {
        Self { length, edit: None, schedule: None }
    }
}
