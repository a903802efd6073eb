//! The types that are written to and read from the log.
//!
//! An *entry* is the log's record of one commit, and is numbered by its commit sequence number
//! (CSN). A *segment* is a file into which the log cleaner has copied batches, without the entries
//! that they were in.

use logmill_model::{
    Csn, ENVELOPE_BYTES, Envelope, Offset, PartitionId, Record, RecordBatch, RecordRef, Timestamp,
};

/// A record batch with its partition and its envelope, the broker's metadata. Clones share the
/// bytes of the records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredBatch {
    pub partition: PartitionId,
    pub envelope: Envelope,
    pub batch: RecordBatch,
}

impl StoredBatch {
    /// The size in bytes that counts toward read limits and retention: the batch plus the fixed
    /// part of its envelope.
    #[must_use]
    pub fn bytes(&self) -> usize {
        ENVELOPE_BYTES + self.batch.bytes().len()
    }

    /// The record at an offset; `None` if it is not in this batch.
    ///
    /// # Errors
    /// If the records can't be decompressed.
    pub fn record_at(&self, offset: Offset) -> Result<Option<Record>, logmill_model::Error> {
        if !(self.envelope.base_offset..self.envelope.end_offset()).contains(&offset) {
            return Ok(None);
        }

        let records = self.batch.decompressed()?;
        let is_at_offset = |record: &RecordRef<'_>| {
            RecordBatch::offset_at(self.envelope.base_offset, record.offset_delta) == offset
        };
        Ok(records.iter().find(is_at_offset).map(|record| record.to_record(records.bytes())))
    }
}

/// A half-open range of offsets in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OffsetRange {
    pub partition: PartitionId,
    /// The first offset.
    pub from: Offset,
    /// The offset after the last one in the range.
    pub to: Offset,
}

/// Identifies an entry of the log. The checksum distinguishes the entry from one with the same CSN
/// in a log that has diverged, for example after a restore. All copies of an entry have the same
/// ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryId {
    pub csn: Csn,
    /// The entry's checksum. `None` if only its batches are left, in a segment.
    pub crc: Option<u32>,
}

impl EntryId {
    /// Whether both IDs can refer to the same entry: their CSNs are equal, and so are their
    /// checksums if both are known.
    #[must_use]
    pub fn agrees_with(self, other: Self) -> bool {
        let crcs = self.crc.zip(other.crc);
        self.csn == other.csn && crcs.is_none_or(|(mine, other)| mine == other)
    }
}

/// A commit that is about to be written to the log, which adds the epoch, shard and checksums.
#[derive(Debug, Clone)]
pub struct NewEntry {
    /// The commit sequence number, which must be one above the previous entry's.
    pub csn: Csn,
    /// When the commit was sequenced. This is earlier than the previous entry's time only if the
    /// commit corrects a wrong clock.
    pub time: Timestamp,
    /// The batches that the commit appends, in order, with complete envelopes.
    pub appends: Vec<StoredBatch>,
}

/// The outcome of appending an entry to the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The entry survives a power failure, and readers see it.
    Durable,
    /// The log has failed or stopped. The next recovery finds the entry either complete or absent.
    Unknown,
}

/// The callback that receives the outcome of an appended entry. Callbacks run on the writer's
/// thread, in the order of entries, once each entry is durable and visible. If the log stops first,
/// they receive [`Durability::Unknown`]. A callback must be fast and must not block.
pub type Completion = Box<dyn FnOnce(Durability) + Send>;
