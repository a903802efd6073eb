//! The result of reading a partition.

use serde::{Deserialize, Serialize};

use crate::{Offset, Record, Timestamp};

/// Records of a partition.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ReadRecords {
    /// The records, in offset order.
    pub records: Vec<ReadRecord>,
    /// The offset after the last one scanned.
    pub next: Offset,
    /// The first existing offset.
    pub start: Offset,
    /// The durable end.
    pub end: Offset,
}

/// Some records of a partition's corrected view.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct CorrectedPage {
    /// The records, in the order of the view. One that a repair has added has its ID as its offset.
    pub records: Vec<ReadRecord>,
    /// Whether the view may have further records.
    pub has_more: bool,
}

/// A record of a partition.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReadRecord {
    /// Its offset.
    pub offset: Offset,
    /// When it was appended.
    pub append_ts: Timestamp,
    /// The record.
    pub record: Record,
}
