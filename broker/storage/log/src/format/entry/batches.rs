//! Locates and verifies the batches of a log entry. They follow its *head*, which is its header and
//! a table with one *row* for each batch. A small batch may be *packed*: stored without its zero
//! bytes.

use bytes::Bytes;
use logmill_model::RecordBatch;

use super::{ALIGNMENT, Head, Row, packing};
use crate::{OffsetRange, StoredBatch};

/// A batch that was verified, or the reason why it is corrupt.
type Checked = Result<RecordBatch, logmill_model::Error>;

/// The reason why the batches after a valid header and table are corrupt.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BatchError {
    #[error("the batch lengths do not match the entry length")]
    Lengths,
    #[error("its padding is not zero")]
    Padding,
    #[error(transparent)]
    Invalid(#[from] logmill_model::Error),
}

impl Row {
    /// Unpacks this row's batch from its [stored bytes](Self::stored_bytes) if necessary, and
    /// verifies it against its envelope.
    pub(crate) fn check_batch(&self, stored: Bytes) -> Checked {
        if self.packed_bytes.is_none() {
            return self.envelope.check_batch(stored);
        }
        match packing::unpack(&stored, self.envelope.bytes as usize) {
            Some(batch) => self.envelope.check_batch(batch.into()),
            None => Err(logmill_model::Error::Batch { what: "it does not unpack to its length" }),
        }
    }
}

impl Head {
    /// The position of each batch, relative to the start of the entry.
    pub(crate) fn batch_positions(&self) -> impl Iterator<Item = usize> + '_ {
        let mut at = self.header.head_bytes();
        self.rows.iter().map(move |row| {
            let begin = at;
            at += row.stored_bytes();
            begin
        })
    }

    /// Slices the stored bytes of each batch out of the whole `entry`, without verifying them. Pass
    /// them to [`Row::check_batch`].
    pub(crate) fn batch_bytes(&self, entry: &Bytes) -> impl Iterator<Item = (&Row, Bytes)> {
        self.rows.iter().zip(self.batch_positions()).map(|(row, at)| {
            let end = (at + row.stored_bytes()).min(entry.len());
            (row, entry.slice(at.min(end)..end))
        })
    }

    /// Verifies each batch of the whole `entry`, and returns the results with their rows.
    pub(crate) fn checked(&self, entry: &Bytes) -> impl Iterator<Item = (&Row, Checked)> {
        self.batch_bytes(entry).map(|(row, bytes)| (row, row.check_batch(bytes)))
    }

    /// Returns the offsets of the corrupt batches in the whole `entry`.
    pub(crate) fn bad_batches(&self, entry: &Bytes) -> Vec<OffsetRange> {
        let bad = |(row, batch): (&Row, Checked)| batch.is_err().then(|| row.offsets());
        self.checked(entry).filter_map(bad).collect()
    }

    /// Verifies and returns all batches of the whole `entry`. Those that are not packed share its
    /// memory. Fails if any batch or the padding is corrupt.
    pub(crate) fn batches(&self, entry: &Bytes) -> Result<Vec<StoredBatch>, BatchError> {
        let end = self.header.head_bytes() + self.rows.iter().map(Row::stored_bytes).sum::<usize>();
        if end.next_multiple_of(ALIGNMENT) != entry.len() {
            return Err(BatchError::Lengths);
        }
        if entry[end..].iter().any(|byte| *byte != 0) {
            return Err(BatchError::Padding);
        }
        let stored = |(row, batch): (&Row, Checked)| {
            let Row { partition, envelope, .. } = *row;
            Ok(StoredBatch { partition, envelope, batch: batch? })
        };
        self.checked(entry).map(stored).collect()
    }
}
