//! Iterates over the records of a stored batch, and keeps its position between module invocations.

use logmill_log::StoredBatch;
use logmill_model::{EncodedRecord, Envelope, Offset, PlainBatch, RecordBatch, RecordRef};

use crate::lanes::blocker::Blocker;

/// A decompressed batch, and the position up to which its records were taken.
pub struct OpenBatch {
    pub envelope: Envelope,
    records: PlainBatch,
    /// The byte position after the records that were taken or skipped.
    position: usize,
    /// The offset after the records that were taken or skipped.
    next: Offset,
    /// The byte position of the last record that was taken.
    last: usize,
}

impl OpenBatch {
    /// Decompresses a stored batch.
    ///
    /// # Errors
    /// Returns [`Blocker::Batch`] if the batch cannot be decompressed.
    pub fn new(stored: &StoredBatch) -> Result<Self, Blocker> {
        let envelope = stored.envelope;
        let records = stored.batch.decompressed();
        let records = records.map_err(|error| Blocker::Batch(envelope.base_offset, error))?;
        Ok(Self { envelope, records, position: 0, next: envelope.base_offset, last: 0 })
    }

    pub(super) fn bytes(&self) -> usize {
        self.records.bytes().len()
    }

    /// Returns the last record that was taken, followed by all later ones.
    pub(super) fn last_and_rest(&self) -> impl Iterator<Item = RecordRef<'_>> {
        self.records.iter_after(self.last)
    }

    /// Takes the first record at or after offset `from`, and moves the position past it. Starts
    /// over at the beginning if the position is already beyond `from`.
    #[inline]
    pub fn take_from(&mut self, from: Offset) -> Option<(Offset, EncodedRecord)> {
        let base = self.envelope.base_offset;
        if from < self.next {
            self.position = 0;
        }
        for record in self.records.iter_after(self.position) {
            let offset = RecordBatch::offset_at(base, record.offset_delta);
            self.last = self.position;
            self.position += record.encoded().len();
            self.next = offset.next();
            if offset >= from {
                return Some((offset, self.records.share(&record)));
            }
        }
        None
    }
}
