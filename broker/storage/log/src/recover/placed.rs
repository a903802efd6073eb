//! A recovered commit with its position.

use logmill_model::{Offset, PartitionId};

use crate::OffsetRange;
use crate::files::{EntryLocation, IndexBuilder};
use crate::format::{Head, Newest, Row};

pub(super) struct Placed {
    pub(super) newest: Newest,
    pub(super) position: u64,
    pub(super) length: u32,
    pub(super) rows: Vec<Row>,
}

/// A batch overlaps an earlier one.
#[derive(Debug, thiserror::Error)]
#[error("{partition} ends at offset {end}, but a batch begins at {base}")]
pub(super) struct Overlap {
    partition: PartitionId,
    end: Offset,
    base: Offset,
}

impl Placed {
    pub(super) fn new(position: u64, head: Head) -> Self {
        let Head { header, entry_crc, rows, .. } = head;
        let newest = Newest { csn: header.csn, entry_crc, time: header.time };
        Self { newest, position, length: header.length, rows }
    }

    /// Adds its batches to the index of its file, and returns the offsets that are missing before
    /// them.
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
