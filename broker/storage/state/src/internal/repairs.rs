//! The internal topic `_repairs`: the changes that repairs make, with one partition per deployment.
//!
//! A *repair* reprocesses a period of a deployment's input, and applies the result. It stages its
//! changes here as *pages*: CBOR arrays of any size, each split over consecutive records, of which
//! only the last has a key. A page has no effect unless a [`RepairRecord`](super::RepairRecord)
//! refers to it, so one record commits a repair of any size.

use bytes::Bytes;
use logmill_model::limits::VALUE_BYTES_DEFAULT;
use logmill_model::{Offset, PartitionId, Record, Timestamp};
use serde::{Deserialize, Serialize};

use super::RecordWrite;
use super::{Kind, RecordPosition};
use crate::fingerprints::Fingerprint;

/// The record type of a page, which encodes and decodes its value.
pub const REPAIR_PAGE: Kind = Kind(30, "page of a repair");

/// One step of a repair's *swap*: the changes that bring a deployment's live state in line with the
/// repaired one. Its lanes may not run until all steps are applied. Repeating a step has no further
/// effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SwapStep {
    /// Sets keys in the module state of the lane with this source partition. A value of `None`
    /// deletes its key.
    State(PartitionId, Vec<(Bytes, Option<Bytes>)>),
    /// Claims an idempotency key for the record at this position, with a window that begins at this
    /// time.
    Claim(Fingerprint, RecordPosition, Timestamp),
    /// Frees the claimed idempotency key with this fingerprint.
    Release(Fingerprint),
    /// Closes the dead letter at this position, because the repair has handled its record.
    Close(RecordPosition),
    /// Replaces the dead letter at this position with a new one, if it is still open.
    ReplaceLetter(RecordPosition, RecordWrite),
    /// Keeps the HTTP request at this offset of `_requests` from being sent, and purges its dead
    /// letter, if it has an open one.
    Withdraw(Offset, Option<RecordPosition>),
    /// Writes the repaired last value of a key to a compacted topic.
    Output(RecordWrite),
    /// Stores in the cursor of this source partition how far its corrections are applied.
    Corrections(PartitionId, super::CorrectionsProgress),
}

/// The name of the header that identifies a page with the results of HTTP calls.
pub(crate) const CALLS_PAGE_HEADER: &str = "calls";

/// Splits an encoded page into records. Only the last one has a key, which is empty.
pub(crate) fn page_records(page: &Bytes) -> impl Iterator<Item = Record> {
    let count = page.len().div_ceil(VALUE_BYTES_DEFAULT);
    page.chunks(VALUE_BYTES_DEFAULT).zip(1..).map(move |(part, number)| Record {
        key: (number == count).then(Bytes::new),
        value: Some(page.slice_ref(part)),
        ..Record::default()
    })
}
