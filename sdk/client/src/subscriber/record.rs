//! Records and batches returned by a subscriber.

use std::ops::Range;

use logmill_model::{Envelope, Offset, PlainBatch, Record, RecordBatch, Timestamp};

/// A record and its position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumedRecord {
    /// The record's partition.
    pub partition: u32,
    /// The record's offset.
    pub offset: Offset,
    /// When the broker sequenced it.
    pub append_ts: Timestamp,
    /// The record.
    pub record: Record,
}

/// A batch with a verified checksum, and its position.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumedBatch {
    /// The batch's partition.
    pub partition: u32,
    /// The broker's metadata.
    pub envelope: Envelope,
    /// The batch as stored on disk, compressed or not. It may have records outside the requested
    /// range.
    pub batch: RecordBatch,
    pub(super) plain: PlainBatch,
    pub(super) wanted: Range<u64>,
}

impl ConsumedBatch {
    /// The requested records, in order.
    pub fn records(&self) -> impl Iterator<Item = ConsumedRecord> + '_ {
        let Self { partition, envelope, wanted, .. } = self;
        self.plain.to_records().filter_map(move |(delta, record)| {
            let offset = RecordBatch::offset_at(envelope.base_offset, delta);
            wanted.contains(&offset.0).then_some(ConsumedRecord {
                partition: *partition,
                offset,
                append_ts: envelope.append_ts,
                record,
            })
        })
    }
}

/// The records that a subscription has omitted because its expression failed on them, for example
/// because a value is not JSON or lacks a field.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnevaluatedRecords {
    /// Their number, at least 1.
    pub count: u64,
    /// The partition of the first.
    pub first_partition: u32,
    /// The offset of the first.
    pub first_offset: Offset,
    /// The error for the first, at most 1 KiB. It may quote the record.
    pub first_error: String,
}
