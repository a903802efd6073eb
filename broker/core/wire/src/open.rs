//! The messages that open produce, subscribe and upload streams, and the broker's replies.
//!
//! A *repair* reprocesses records with a fixed module, and writes the outputs that differ as
//! *corrections*. A partition's *corrected view* is its log with those corrections applied, and a
//! *corrected read* is a subscription to that view.

use logmill_model::{Offset, ProducerIdentity, RecordFilter, ShardId, StartPosition, TopicName};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::DeadLetterEdit;

/// Opens a produce stream.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProduceOpen {
    /// The topic that the stream writes to.
    pub topic: TopicName,
    /// The only partition that the stream writes to. With `None`, its frames may name any
    /// partition.
    pub partition: Option<u32>,
    /// The registered producer whose sequence numbers the batches carry, or `None` if they have
    /// none.
    pub producer: Option<ProducerIdentity>,
}

/// The reply to a [`ProduceOpen`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProduceOpened {
    /// The topic's number of partitions.
    pub partitions: u32,
    /// The shards that hold the topic's partitions: partition `p` needs a stream to
    /// `shards[p % shards.len()]`. Empty unless the topic is spread over several shards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shards: Vec<ShardId>,
}

/// Opens a subscribe stream.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscribeOpen {
    /// The topic to read.
    pub topic: TopicName,
    /// The partition to read.
    pub partition: u32,
    /// The position at which the subscription starts.
    pub from: StartPosition,
    /// The filter that selects the records to send. `None` sends all.
    pub filter: Option<RecordFilter>,
    /// The number of bytes of data frames' bodies that may be in flight: see
    /// [`Credit`](crate::Credit).
    pub credit: u64,
    /// When resuming a subscription, the ID of the topic that it has read so far. If the topic was
    /// deleted and created again, its ID differs, and the broker rejects the subscription.
    pub topic_id: Option<u64>,
    /// The extent of a read of the partition's corrected view. `None` reads the log as it is.
    pub corrected: Option<CorrectedRead>,
}

/// The extent of a read of a partition's corrected view.
///
/// The read ends at the end that the partition had when it began. Records that a repair has added
/// or moved come in batches of their own. The base offset of such a batch is the record's ID: its
/// original offset, or a number of 2^52 or more if a repair has added it. So offsets do not ascend.
/// The broker sends no record outside the requested range, and ends with a progress frame at
/// [`CorrectedRead::END`].
#[skip_serializing_none]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CorrectedRead {
    /// The offset before which the read ends at the latest. `None` reads to the partition's end.
    pub to: Option<Offset>,
    /// When resuming a read, the bounds that the broker returned in its first reply, so that the
    /// read keeps the same records.
    pub snapshot: Option<CorrectedSnapshot>,
    /// When resuming a read, the last offset of the last batch that the client received, if it
    /// received any.
    pub after: Option<Offset>,
}

impl CorrectedRead {
    /// The position after all records of a corrected read.
    pub const END: Offset = Offset(u64::MAX);
}

/// The bounds that determine the records of a corrected read, so that a later repair does not
/// change them, even if the read is resumed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorrectedSnapshot {
    /// The first offset to read.
    pub start: Offset,
    /// The read omits the records that a repair has added at, or moved to, a time before this.
    pub since: logmill_model::Timestamp,
    /// The partition's stable end when the read began: the first offset of its oldest open
    /// transaction, or else its end.
    pub end: Offset,
    /// The end offset of the partition's corrections when the read began. Later ones are ignored.
    pub corrections_end: Offset,
}

/// The reply to a [`SubscribeOpen`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscribeOpened {
    /// The first offset to read.
    pub start: Offset,
    /// The offset after the partition's last durable record, or [`CorrectedRead::END`] for a
    /// corrected read.
    pub end: Offset,
    /// The topic's ID. No other topic has it, even with the same name or on another broker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic_id: Option<u64>,
    /// For a corrected read, the bounds that determine its records. The client sends them back to
    /// resume the read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<CorrectedSnapshot>,
}

/// Opens an upload stream. The bytes of a module, or the value of a dead letter or delayed record, follow the frame
/// without frames of their own, then the end of the stream.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// The number of bytes that follow the frame.
    pub length: u64,
    /// The dead letter whose value the uploaded bytes replace.
    pub edit: Option<DeadLetterEdit>,
    /// The delayed record whose value the uploaded bytes are. If this and `edit` are `None`, the
    /// bytes are a module.
    pub schedule: Option<Box<crate::ScheduleRequest>>,
}

impl Upload {
    /// Creates the message for uploading a module of `length` bytes.
    pub fn for_module(length: u64) -> Self {
        Self { length, edit: None, schedule: None }
    }
}
