//! The types that are written to and read from the log.

use logmill_model::{
    Csn, ENVELOPE_BYTES, Envelope, Offset, PartitionId, Record, RecordBatch, RecordRef, Timestamp,
};

/// A batch with its position. Clones share the records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredBatch {
    pub partition: PartitionId,
    pub envelope: Envelope,
    pub batch: RecordBatch,
}

impl StoredBatch {
    /// The size that counts toward a read's byte limit: batch and envelope.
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

/// Offsets of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OffsetRange {
    pub partition: PartitionId,
    /// The first offset.
    pub from: Offset,
    /// The offset after the last.
    pub to: Offset,
}

/// An entry of the log. The checksum distinguishes it from an entry with the same number in another
/// history. All copies of an entry have the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryId {
    pub csn: Csn,
    /// Its entry CRC. `None` when only its batches are left, in a segment.
    pub crc: Option<u32>,
}

impl EntryId {
    /// Whether both can be the same entry.
    #[must_use]
    pub fn agrees_with(self, other: Self) -> bool {
        let crcs = self.crc.zip(other.crc);
        self.csn == other.csn && crcs.is_none_or(|(mine, other)| mine == other)
    }
}

/// A commit to be written. The journal adds epoch, shard and checksums.
#[derive(Debug, Clone)]
pub struct NewEntry {
    /// One above that of the previous entry.
    pub csn: Csn,
    /// When it was sequenced. Earlier than the previous entry only if it corrects the time.
    pub time: Timestamp,
    /// Its appends, in order, with complete envelopes.
    pub appends: Vec<StoredBatch>,
}

/// The outcome of an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// It survives a power cut, and readers see it.
    Durable,
    /// The journal has failed or stopped. Recovery finds the entry either complete or absent.
    Unknown,
}

/// Runs on the writer's thread, in the order of entries, once each is durable and visible; or with
/// [`Durability::Unknown`] when the journal stops. It must be fast and must not block.
pub type Completion = Box<dyn FnOnce(Durability) + Send>;
