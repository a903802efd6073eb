//! Reads a partition from its newest record to its oldest.
//!
//! The log reads only forward, so a partition is read in windows that move toward its start.

use std::ops::Range;

use logmill_log::StoredBatch;
use logmill_model::{Offset, PartitionId};
use logmill_state::database::Database;

use crate::Error;

/// The first window of a partition is small, because a topic may have thousands.
const WINDOW_OFFSETS_MIN: u64 = 16;
const READ_BYTES_MIN: usize = 16 << 10;
const READ_BYTES_MAX: usize = 512 << 10;

/// The offsets just before a position.
pub(crate) enum Window {
    /// All batches from this offset on. They may extend past the window at both ends.
    Batches(Offset, Vec<StoredBatch>),
    /// The records from this offset on are corrupt.
    Corrupt(Offset),
    /// Retention has moved the start of the partition to this offset.
    Trimmed(Offset),
}

/// Reads the windows of one partition, and adapts their size to its batches.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BackwardReader {
    /// The number of offsets in the next window.
    offsets: u64,
    /// The size of the next read.
    read_bytes: usize,
}

impl Default for BackwardReader {
    fn default() -> Self {
        Self { offsets: WINDOW_OFFSETS_MIN, read_bytes: READ_BYTES_MIN }
    }
}

impl BackwardReader {
    /// Reads the window at the end of `unread`. Halves it until a single read covers it.
    pub(crate) async fn read(
        &mut self,
        db: &Database,
        partition: PartitionId,
        unread: Range<Offset>,
    ) -> Result<Window, Error> {
        let before = unread.end;
        let planned = Offset(before.0.saturating_sub(self.offsets)).max(unread.start);
        let mut from = planned;
        loop {
            let reached = match db.read_with_permit(partition, from, self.read_bytes).await {
                Ok(batches) => match batches.last().map(|last| last.envelope.end_offset()) {
                    Some(end) if end < before => end,
                    _ => {
                        self.resize(from.distance_to(before), from == planned);
                        return Ok(Window::Batches(from, batches));
                    }
                },
                Err(Error::CorruptRange(range)) if range.to > from && range.to < before => range.to,
                Err(Error::CorruptRange(range)) if range.to >= before && range.from < before => {
                    return Ok(Window::Corrupt(range.from.max(unread.start)));
                }
                Err(error) => {
                    let start = db.log.start_offset(partition);
                    return if start > from { Ok(Window::Trimmed(start)) } else { Err(error) };
                }
            };
            from = reached.max(Offset(from.0.midpoint(before.0)));
        }
    }

    /// Sizes the next window, given the offsets of this one. It grows unless this one had to shrink, so
    /// that compacted ranges take few reads.
    fn resize(&mut self, offsets: u64, grows: bool) {
        self.offsets = offsets.saturating_mul(if grows { 2 } else { 1 });
        self.read_bytes = (2 * self.read_bytes).min(READ_BYTES_MAX);
    }
}
