//! Records and batches returned by a subscriber.

use std::ops::Range;

use logmill_model::{Envelope, Offset, PlainBatch, Record, RecordBatch, Timestamp};

/// A record that a subscriber has read, with its position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumedRecord {
    /// The record's partition.
    pub partition: u32,
    /// The record's offset.
    pub offset: Offset,
    /// The time at which the broker appended the record.
    pub append_ts: Timestamp,
    /// The record's key, value, headers and create time.
    pub record: Record,
}

/// A batch of records that a subscriber has read, with its position. Its checksum has been
/// verified.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumedBatch {
    /// The batch's partition.
    pub partition: u32,
    /// The metadata that the broker stores with the batch, such as its offsets and its append time.
    pub envelope: Envelope,
    /// The batch as stored on disk, compressed or not. It may have records outside the requested
    /// range.
    pub batch: RecordBatch,
    /// The decompressed records of the batch.
    pub(super) plain: PlainBatch,
    /// The offsets that the subscription has requested and not yet delivered.
    pub(super) wanted: Range<u64>,
}

impl ConsumedBatch {
    /// Iterates over the batch's records that are within the subscription's range, in order.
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

/// The records that a subscription has omitted because its filter expression cannot be decided for
/// them, for example because a value is not JSON or a field has the wrong type.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnevaluatedRecords {
    /// The number of omitted records, which is at least 1.
    pub count: u64,
    /// The partition of the first omitted record.
    pub first_partition: u32,
    /// The offset of the first omitted record.
    pub first_offset: Offset,
    /// The expression's error for the first omitted record, of at most 1 KiB. It may quote the
    /// record.
    pub first_error: String,
}

impl UnevaluatedRecords {
    /// Returns a warning that names the first of the records, and its cause.
    #[must_use]
    pub fn warning(&self) -> String {
        let Self { first_partition, first_offset, first_error, .. } = self;
        format!(
            "a subscription omits records for which its expression cannot be decided; the first is {first_partition}@{first_offset}: {first_error}"
        )
    }
}
