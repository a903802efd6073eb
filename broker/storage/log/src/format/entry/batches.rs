//! The batches of an entry, which follow its header and table.

use bytes::Bytes;
use logmill_model::RecordBatch;

use super::{Head, Row, entry_bytes};
use crate::{OffsetRange, StoredBatch};

type Checked = Result<RecordBatch, logmill_model::Error>;

/// Why the batches after a valid header and table are corrupt.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BatchError {
    #[error("the batch lengths do not match the entry length")]
    Lengths,
    #[error("its padding is not zero")]
    Padding,
    #[error(transparent)]
    Invalid(#[from] logmill_model::Error),
}

impl Head {
    /// Where each batch begins in the entry.
    pub(crate) fn batch_positions(&self) -> impl Iterator<Item = usize> + '_ {
        let mut at = self.header.head_bytes();
        self.rows.iter().map(move |row| {
            let begin = at;
            at += row.envelope.bytes as usize;
            begin
        })
    }

    /// The bytes of each batch of the entry, unchecked.
    pub(crate) fn batch_bytes(&self, entry: &Bytes) -> impl Iterator<Item = (&Row, Bytes)> {
        self.rows.iter().zip(self.batch_positions()).map(|(row, at)| {
            let end = (at + row.envelope.bytes as usize).min(entry.len());
            (row, entry.slice(at.min(end)..end))
        })
    }

    /// Each batch of the entry, checked.
    pub(crate) fn checked(&self, entry: &Bytes) -> impl Iterator<Item = (&Row, Checked)> {
        self.batch_bytes(entry).map(|(row, bytes)| (row, row.envelope.check_batch(bytes)))
    }

    /// The offsets of the corrupt batches.
    pub(crate) fn bad_batches(&self, entry: &Bytes) -> Vec<OffsetRange> {
        let bad = |(row, batch): (&Row, Checked)| batch.is_err().then(|| row.offsets());
        self.checked(entry).filter_map(bad).collect()
    }

    /// The batches of the entry, as zero-copy slices of `entry`, which must be the complete entry.
    pub(crate) fn batches(&self, entry: &Bytes) -> Result<Vec<StoredBatch>, BatchError> {
        let batch_bytes: usize = self.rows.iter().map(|row| row.envelope.bytes as usize).sum();
        // A coverage entry has appends without batches.
        if entry_bytes(self.header.appends as usize, batch_bytes) != entry.len() {
            return Err(BatchError::Lengths);
        }
        if entry[self.header.head_bytes() + batch_bytes..].iter().any(|byte| *byte != 0) {
            return Err(BatchError::Padding);
        }
        let stored = |(row, batch): (&Row, Checked)| {
            let Row { partition, envelope } = *row;
            Ok(StoredBatch { partition, envelope, batch: batch? })
        };
        self.checked(entry).map(stored).collect()
    }
}
