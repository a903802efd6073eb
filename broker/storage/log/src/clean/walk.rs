//! Reads the batches of some partitions from byte ranges of a log file for the cleaner, in order,
//! and verifies each.

use std::fmt::Display;
use std::ops::Range;
use std::sync::Arc;

use logmill_model::{PartitionId, RecordBatch};

use super::Throttle;
use crate::Error;
use crate::files::{Files, LogFile};
use crate::format::Row;

/// Sorts byte ranges, and merges those that overlap or touch.
pub(super) fn joined(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut joined: Vec<Range<u64>> = Vec::with_capacity(ranges.len());
    for range in ranges {
        match joined.last_mut() {
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => joined.push(range),
        }
    }
    joined
}

/// A callback that receives each batch, with its partition and envelope as the log entry lists
/// them.
pub(super) type Visit<'a> = &'a mut dyn FnMut(&Row, RecordBatch) -> Result<(), Error>;

/// A reader of one log file, whose rate the throttle limits.
pub(super) struct Walk<'a> {
    pub(super) files: &'a Files,
    pub(super) file: &'a Arc<LogFile>,
    pub(super) throttle: &'a Throttle,
}

impl Walk<'_> {
    /// Calls `visit` with each batch of a `wanted` partition in these byte ranges, which must begin
    /// and end where entries do. Fails at the first corruption.
    pub(super) fn visit(
        &self,
        ranges: &[Range<u64>],
        wanted: &dyn Fn(PartitionId) -> bool,
        visit: Visit<'_>,
    ) -> Result<(), Error> {
        let mut buffer = self.file.buffer(self.files.open(self.file)?);
        for range in ranges {
            buffer.read_ahead_to(range.end);
            let mut entries = buffer.entries(self.file.header.salt, range.clone());
            while let Some(entry) = entries.next_entry()? {
                let position = entries.position;
                let (head, bytes) = entry.map_err(|what| self.corrupt(position, what))?;
                self.throttle.take(bytes.len() as u64)?;
                for (row, batch) in head.batch_bytes(&bytes) {
                    if wanted(row.partition) {
                        let batch = row.check_batch(batch);
                        let corrupt = |error| self.corrupt(position, error);
                        visit(row, batch.map_err(corrupt)?)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn corrupt(&self, position: u64, what: impl Display) -> Error {
        Error::corrupt(&self.file.path, position, what)
    }
}
