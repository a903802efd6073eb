//! Reads a partition from its newest record to its oldest.
//!
//! The log can only be read forward, so a partition is read in *windows*: ranges of offsets that
//! move toward its start. **Every window makes progress**, also past records that are corrupt or
//! that retention has removed.

use std::ops::Range;

use logmill_log::StoredBatch;
use logmill_model::{Offset, PartitionId, RecordRef};
use logmill_state::database::{Database, Isolation};

use crate::{Error, StateError};

/// The number of offsets in the first window of a partition. It is small, because a topic may have
/// thousands of partitions.
const WINDOW_OFFSETS_MIN: u64 = 16;
/// The size of the first read of a partition, in bytes. Each further read is twice as large.
const READ_BYTES_MIN: usize = 16 << 10;
/// The size at which reads stop growing, in bytes.
const READ_BYTES_MAX: usize = 512 << 10;
/// The maximum uncompressed size of a window with several batches, in bytes. Even a small read of
/// compressed batches may expand to any size.
const WINDOW_BYTES_MAX: usize = 4 << 20;

/// The read quota of the client on whose behalf a search, a timeline or a trace scans the log.
pub struct ScanQuota {
    /// The bytes of keys, values and headers after which a page of results ends, provided that the
    /// scan has made progress.
    pub bytes_max: usize,
    charge: Box<dyn Fn(usize) + Send + Sync>,
}

impl ScanQuota {
    /// Creates a quota that ends a page after `bytes_max` scanned bytes. `charge` receives the
    /// bytes during the scan, so a request that fails or is canceled also counts.
    pub fn new(bytes_max: usize, charge: impl Fn(usize) + Send + Sync + 'static) -> Self {
        Self { bytes_max, charge: Box::new(charge) }
    }

    /// Creates a quota that has no limit and charges nothing.
    #[must_use]
    pub fn unlimited() -> Self {
        Self::new(usize::MAX, |_| {})
    }

    /// Charges scanned bytes to the client.
    pub fn charge(&self, bytes: usize) {
        (self.charge)(bytes);
    }
}

/// Returns the bytes of a scanned record that count against a [`ScanQuota`]: its key, value and
/// headers.
pub fn record_bytes(record: RecordRef<'_>) -> usize {
    let headers: usize = record.headers().map(|(name, value)| name.len() + value.len()).sum();
    headers + record.key.unwrap_or_default().len() + record.value.unwrap_or_default().len()
}

/// The result of one backward read: the offsets from `start` up to the end of the requested range.
pub struct Window {
    pub start: Offset,
    /// The batches that cover the window, oldest first. The first and the last may extend beyond
    /// it.
    pub batches: Vec<StoredBatch>,
    /// Whether the window has no batches because they are corrupt.
    pub is_corrupt: bool,
}

impl Window {
    fn empty(start: Offset) -> Self {
        Self { start, batches: Vec::new(), is_corrupt: false }
    }

    fn corrupt(start: Offset) -> Self {
        Self { is_corrupt: true, ..Self::empty(start) }
    }

    /// Creates the window for a read that covers `offsets`. If the uncompressed `batches` exceed
    /// [`WINDOW_BYTES_MAX`], the oldest ones are left out and the window starts after them, but at
    /// least one batch is kept.
    fn new(offsets: Range<Offset>, mut batches: Vec<StoredBatch>) -> Self {
        batches.retain(|stored| stored.envelope.base_offset < offsets.end);
        let mut start = offsets.start;
        let mut bytes: usize = batches.iter().map(batch_bytes).sum();
        let mut dropped = 0;
        while bytes > WINDOW_BYTES_MAX && dropped + 1 < batches.len() {
            bytes -= batch_bytes(&batches[dropped]);
            dropped += 1;
            start = batches[dropped].envelope.base_offset;
        }
        Self { start, batches: batches.split_off(dropped), is_corrupt: false }
    }
}

/// Returns the size of a batch in bytes. A compressed batch counts with the size of its
/// uncompressed records.
pub(crate) fn batch_bytes(stored: &StoredBatch) -> usize {
    stored.bytes().max(stored.batch.records_bytes())
}

/// Reads the windows of one partition, and adapts their size to its batches.
#[derive(Debug, Clone, Copy)]
pub struct BackwardReader {
    /// The number of offsets in the next window.
    offsets: u64,
    /// The size of the next read, in bytes.
    read_bytes: usize,
}

impl Default for BackwardReader {
    fn default() -> Self {
        Self::new(WINDOW_OFFSETS_MIN, READ_BYTES_MIN)
    }
}

impl BackwardReader {
    /// Creates a reader whose first window has this many offsets, if they fit into a read of
    /// `read_bytes`.
    pub fn new(offsets: u64, read_bytes: usize) -> Self {
        Self { offsets, read_bytes }
    }

    /// Reads the window at the end of the offsets `unread`. The window shrinks until a single read
    /// covers it.
    ///
    /// # Errors
    ///
    /// Any error of the log, except for corrupt and removed records, which yield an empty window.
    pub async fn read(
        &mut self,
        db: &Database,
        partition: PartitionId,
        unread: Range<Offset>,
    ) -> Result<Window, Error> {
        let end = unread.end;
        let planned = Offset(end.0.saturating_sub(self.offsets)).max(unread.start);
        let mut from = planned;
        let window = loop {
            from = from.max(db.log.start_offset(partition));
            if from >= end {
                return Ok(Window::empty(unread.start));
            }
            let read = db.reader.read_limited(
                &db.reads,
                Isolation::Committed,
                partition,
                from,
                self.read_bytes,
            );
            match read.await.map(|(batches, _)| batches) {
                Ok(batches) => match batches.last().map(|last| last.envelope.end_offset()) {
                    Some(reached) if reached < end => {
                        // The read did not reach the end, so the window shrinks by at least half.
                        let fitting = from.distance_to(reached).min(from.distance_to(end) / 2);
                        from = Offset(end.0 - fitting.max(1));
                    }
                    _ => break Window::new(from..end, batches),
                },
                // Retention has removed the batches in the meantime.
                Err(_) if db.log.start_offset(partition) > from => {}
                Err(StateError::CorruptRange(lost)) if lost.from >= end => {
                    break Window::empty(from);
                }
                Err(StateError::CorruptRange(lost)) if lost.to >= end => {
                    return Ok(Window::corrupt(lost.from.max(unread.start)));
                }
                Err(StateError::CorruptRange(lost)) if lost.to > from => from = lost.to,
                // The log could not determine which offsets are lost.
                Err(error) if error.corrupt().is_some() => break Window::corrupt(from),
                Err(error) => return Err(error.into()),
            }
        };

        // The next window doubles unless this one had to shrink, so that compacted ranges take few
        // reads.
        let offsets = window.start.distance_to(end);
        let had_to_shrink = window.start != planned;
        self.offsets = if had_to_shrink { offsets } else { offsets.saturating_mul(2) };
        self.read_bytes = (2 * self.read_bytes).min(READ_BYTES_MAX);
        Ok(window)
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{Record, RecordBatch};
    use logmill_state::testing::stored_batch;

    use super::*;

    #[test]
    fn a_window_keeps_its_newest_batches_up_to_the_size_limit() {
        let record = Record { value: Some(vec![0_u8; 1 << 20].into()), ..Record::default() };
        let batch = RecordBatch::from_records([&record]).unwrap();
        let batches = (0..8).map(|base| stored_batch(Offset(base), batch.clone())).collect();
        let window = Window::new(Offset(0)..Offset(7), batches);
        let bases = window.batches.iter().map(|stored| stored.envelope.base_offset.0);
        assert_eq!((window.start, bases.collect::<Vec<_>>()), (Offset(4), vec![4, 5, 6]));
    }
}
