//! The results of reading a partition.
//!
//! The *corrected view* of a partition is its log merged with the corrections that repairs have
//! recorded for it.

use serde::{Deserialize, Serialize};

use crate::{Offset, Record, Timestamp};

/// The records that one read of a partition returned, and the partition's bounds at that time.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ReadRecords {
    /// The records, in offset order.
    pub records: Vec<ReadRecord>,
    /// The offset after the last one that the read scanned, where the next read continues.
    pub next: Offset,
    /// The first offset that the partition still has.
    pub start: Offset,
    /// The end of the partition: the offset after its last durable record.
    pub end: Offset,
}

/// One page of the records in a partition's corrected view.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct CorrectedPage {
    /// The records, in the order of the view. A record that a repair has added has no offset, and
    /// has an [ID of 2^52 or more](crate::Correction::added_id) in its place.
    pub records: Vec<ReadRecord>,
    /// Whether the view may have more records after this page.
    pub has_more: bool,
}

/// A record that was read from a partition, with its position.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReadRecord {
    /// The offset of the record in its partition.
    pub offset: Offset,
    /// When the broker appended the record.
    pub append_ts: Timestamp,
    /// The key, value, headers and create time of the record.
    pub record: Record,
}
