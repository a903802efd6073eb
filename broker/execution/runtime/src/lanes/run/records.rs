//! Iterates over the records of a batch, across calls.

use logmill_log::StoredBatch;
use logmill_model::{EncodedRecord, Envelope, Offset, PlainBatch, RecordBatch, RecordRef};

use crate::lanes::blocker::Blocker;

/// A decompressed batch, and a position in it.
pub struct OpenBatch {
    pub envelope: Envelope,
    records: PlainBatch,
    /// The bytes of the records that were taken or skipped, and the offset after them.
    position: usize,
    next: Offset,
    /// The position of the last record that was taken.
    last: usize,
}

impl OpenBatch {
    pub fn new(stored: &StoredBatch) -> Result<Self, Blocker> {
        let envelope = stored.envelope;
        let records = stored.batch.decompressed();
        let records = records.map_err(|error| Blocker::Batch(envelope.base_offset, error))?;
        Ok(Self { envelope, records, position: 0, next: envelope.base_offset, last: 0 })
    }

    pub(super) fn bytes(&self) -> usize {
        self.records.bytes().len()
    }

    /// The last record that was taken, and those after it.
    pub(super) fn last_and_rest(&self) -> impl Iterator<Item = RecordRef<'_>> {
        self.records.iter_after(self.last)
    }

    /// Takes the first record at or after an offset, and moves the position past it.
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
