//! A commit that recovery has found while scanning a journal file.

use logmill_model::{Offset, PartitionId};

use crate::OffsetRange;
use crate::files::{EntryLocation, IndexBuilder};
use crate::format::{CommitInfo, Head, Row};

/// A commit's location in a journal file and the list of its batches, without their records.
pub(super) struct ScannedCommit {
    /// The commit's sequence number, checksum and time.
    pub(super) newest: CommitInfo,
    /// The file position at which the commit's entry begins.
    pub(super) position: u64,
    /// The size of the commit's entry, in bytes.
    pub(super) length: u32,
    /// The partition and envelope of each of the commit's batches.
    pub(super) rows: Vec<Row>,
}

/// The error for a batch that begins at the offset `base`, although earlier batches of its
/// partition reach up to `end`.
#[derive(Debug, thiserror::Error)]
#[error("{partition} ends at offset {end}, but a batch begins at {base}")]
pub(super) struct Overlap {
    partition: PartitionId,
    end: Offset,
    base: Offset,
}

impl ScannedCommit {
    pub(super) fn new(position: u64, head: Head) -> Self {
        let Head { header, entry_crc, rows, .. } = head;
        let newest = CommitInfo { csn: header.csn, entry_crc, time: header.time };
        Self { newest, position, length: header.length, rows }
    }

    /// Adds the commit's batches to the `index` of its file. Returns the offsets that are missing
    /// between the file's earlier batches and these.
    pub(super) fn index(&self, index: &mut IndexBuilder) -> Result<Vec<OffsetRange>, Overlap> {
        let location = EntryLocation::new(self.position, self.length);
        let mut missing = Vec::new();
        for Row { partition, envelope, .. } in &self.rows {
            let base = envelope.base_offset;
            let partition = *partition;
            let end = index.partition(partition).map_or(base, |indexed| indexed.end);
            if base < end {
                return Err(Overlap { partition, end, base });
            }
            if base > end {
                missing.push(OffsetRange { partition, from: end, to: base });
            }
            index.add(partition, location, envelope);
        }
        Ok(missing)
    }
}
