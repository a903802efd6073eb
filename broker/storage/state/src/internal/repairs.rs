//! `_repairs`: the changes of repairs, one partition per deployment.
//!
//! It holds *pages*: CBOR arrays of any size, each split over consecutive records, of which only the last has a key.
//! A page has no effect unless a [`RepairRecord`](super::RepairRecord) refers to it, so a repair of any size is
//! committed by one record.

use bytes::Bytes;
use logmill_model::limits::VALUE_BYTES_DEFAULT;
use logmill_model::{Offset, PartitionId, Record, Timestamp};
use serde::{Deserialize, Serialize};

use super::RecordWrite;
use super::{Kind, RecordPosition};

/// The type of a page.
pub const REPAIR_PAGE: Kind = Kind(30, "page of a repair");

/// A change that the lanes must not run without. Repeating it has no further effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SwapStep {
    /// Sets or deletes keys of the state of a lane.
    State(PartitionId, Vec<(Bytes, Option<Bytes>)>),
    /// Claims a key for a record, as of a time.
    Claim(Bytes, RecordPosition, Timestamp),
    /// Frees a claimed key.
    Release(crate::fingerprints::Fingerprint),
    /// Closes a dead letter.
    Close(RecordPosition),
    /// Replaces a dead letter with this one, if it is still open.
    ReplaceLetter(RecordPosition, RecordWrite),
    /// Keeps the HTTP request at this offset of `_requests` from being sent, and purges its open dead letter.
    Withdraw(Offset, Option<RecordPosition>),
    /// Writes the last value of a key to a compacted topic.
    Output(RecordWrite),
    /// Notes in the cursor of a source partition how far its corrections are applied.
    Corrections(PartitionId, super::CorrectionsProgress),
}

/// Marks the record of a page with the results of HTTP calls.
pub(crate) const CALLS_PAGE_HEADER: &str = "calls";

/// The records of an encoded page.
pub(crate) fn page_records(page: &Bytes) -> impl Iterator<Item = Record> {
    let count = page.len().div_ceil(VALUE_BYTES_DEFAULT);
    page.chunks(VALUE_BYTES_DEFAULT).zip(1..).map(move |(part, number)| Record {
        key: (number == count).then(Bytes::new),
        value: Some(page.slice_ref(part)),
        ..Record::default()
    })
}
