//! The readers' view of one partition: its offset range, the locations of its batches, and its
//! cached tail.
//!
//! A *span* locates the partition's batches in one file, which is either sealed or the *active*
//! file that is being written. An *index point* locates a few adjacent batches within a file. The
//! *tail* is the partition's newest batches, cached in memory. A *loss* is a range of offsets that
//! corruption has made unreadable.
//!
//! Only recovery and the writer add to a partition, and they add only durable batches.

mod cleaned;
mod corrupt;
mod lookup;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use logmill_model::{Envelope, Offset};
use parking_lot::RwLock;

use super::span::{ActiveSpan, FileRange, Span, points_from};
use crate::StoredBatch;
use crate::files::{EntryLocation, IndexEntry, LogFile, PartitionIndex, PartitionSummary};

pub(crate) use cleaned::SpansIn;
use corrupt::LostOffsets;
pub(crate) use corrupt::{CorruptRange, LastFile};
pub(crate) use lookup::{AtTime, RetainedFrom};

#[derive(Debug, Default)]
struct State {
    /// The partition's spans in sealed files, in the order of their offsets.
    spans: VecDeque<Span>,
    /// The partition's span in the active file; `None` if it has no batch there.
    active: Option<ActiveSpan>,
    /// The partition's newest batches, cached without a gap.
    tail: VecDeque<StoredBatch>,
    /// The lowest offset that `tail` may serve. Cached batches before it may have records that
    /// compaction has removed.
    tail_start: Offset,
    losses: LostOffsets,
    /// The offset that the partition was trimmed to. Earlier offsets are not served.
    start: Offset,
    /// The offset after the last durable batch or the last loss, and at least `start`.
    end: Offset,
}

/// The result of looking up where the batches at an offset are.
#[derive(Debug)]
pub(crate) enum Available {
    /// The batches, from the tail cache. The list is empty at the end of the partition.
    InMemory(Vec<StoredBatch>),
    /// The batches are only on disk. Holds the file ranges to read, and the offset at which the
    /// next known loss begins, if there is one.
    OnDisk(Vec<FileRange>, Option<Offset>),
    /// The offset is in a loss that no operator has accepted.
    Lost(CorruptRange),
    /// The offset is before the partition's start.
    OutOfRange { start: Offset, end: Offset },
}

/// The readers' view of one partition, behind a lock of its own.
#[derive(Debug, Default)]
pub(crate) struct Partition {
    state: RwLock<State>,
}

impl Partition {
    /// The first offset that the partition serves.
    pub(crate) fn start(&self) -> Offset {
        self.state.read().start()
    }

    /// The offset that the partition was trimmed to. Its first batch may begin later.
    pub(crate) fn trimmed_to(&self) -> Offset {
        self.state.read().start
    }

    pub(crate) fn end(&self) -> Offset {
        self.state.read().end
    }

    /// The range of offsets that the partition serves.
    pub(crate) fn ends(&self) -> Range<Offset> {
        let state = self.state.read();
        state.start()..state.end
    }

    /// Makes a durable batch visible, and caches it in the tail. `entry` locates the batch's entry
    /// in the active `file`.
    pub(crate) fn push(&self, file: &Arc<LogFile>, entry: EntryLocation, batch: StoredBatch) {
        let mut state = self.state.write();
        state.add(file, entry, &batch.envelope);
        state.tail.push_back(batch);
    }

    /// Makes a durable batch visible like [`push`](Self::push), but does not cache it in the tail.
    pub(crate) fn push_uncached(
        &self,
        file: &Arc<LogFile>,
        entry: EntryLocation,
        envelope: &Envelope,
    ) {
        self.state.write().add(file, entry, envelope);
    }

    /// Replaces the span of the active `file`, which was just sealed, with a span that refers to
    /// the file's stored index. The span is dropped if it is entirely trimmed.
    pub(crate) fn seal(&self, summary: &PartitionSummary, file: &Arc<LogFile>) {
        let mut state = self.state.write();
        let sealed = state.active.take_if(|active| Arc::ptr_eq(&active.file, file));
        if sealed.is_some() && summary.end > state.start {
            state.spans.push_back(Span::new(summary, file));
        }
        drop(state);
    }

    /// Appends the span of a sealed file during recovery. If the span begins before the partition's
    /// end offset, fails with that offset.
    pub(crate) fn push_span(&self, span: Span) -> Result<(), Offset> {
        let mut state = self.state.write();
        if span.base < state.end {
            return Err(state.end);
        }
        state.end = span.end;
        state.spans.push_back(span);
        Ok(())
    }

    /// Raises the start offset to `start`, and the end offset too if it is lower. Drops the spans
    /// and losses before the new start.
    pub(crate) fn trim(&self, start: Offset) {
        let mut state = self.state.write();
        state.start = state.start.max(start);
        state.end = state.end.max(start);
        let start = state.start;
        state.losses.trim(start);

        let gone = state.spans.partition_point(|span| span.end <= start);
        let gone: Vec<Span> = state.spans.drain(..gone).collect();
        drop(state);
        // This may remove files, so it happens outside the lock.
        drop(gone);
    }

    /// Drops the oldest batch from the tail cache.
    pub(crate) fn evict_oldest(&self) {
        let oldest = self.state.write().tail.pop_front();
        drop(oldest);
    }

    /// Resets the partition to an empty one, after its topic was deleted.
    pub(crate) fn clear(&self) {
        let state = std::mem::take(&mut *self.state.write());
        drop(state);
    }

    /// Looks up the batches from the offset `from` on, up to about `bytes_max` but at least one if
    /// any exists. Returns them if they are cached, and otherwise their locations. Does no I/O.
    pub(crate) fn available(&self, from: Offset, bytes_max: usize) -> Available {
        let state = self.state.read();
        let start = state.start();
        if from < start {
            return Available::OutOfRange { start, end: state.end };
        }
        if let Some(lost) = state.losses.unaccepted_at(from) {
            return Available::Lost(lost.clone());
        }
        match state.tail_from(from, bytes_max) {
            Some(batches) => Available::InMemory(batches),
            None => {
                let next_loss = state.losses.next_after(from);
                Available::OnDisk(state.ranges(from, bytes_max as u64), next_loss)
            }
        }
    }

    /// The file range with the batch that contains the offset `from`, or else with the next batch.
    /// Returns `None` if there is neither.
    pub(crate) fn range_at(&self, from: Offset) -> Option<FileRange> {
        self.state.read().ranges(from, 1).into_iter().next()
    }

    /// Returns the batches from the offset `from` on, up to `bytes_max`, from the tail cache.
    /// Returns `None` if that offset is not cached, is trimmed, or is in an unaccepted loss.
    pub(crate) fn tail_from(&self, from: Offset, bytes_max: usize) -> Option<Vec<StoredBatch>> {
        let state = self.state.read();
        let is_readable = from >= state.start() && state.losses.unaccepted_at(from).is_none();
        if is_readable { state.tail_from(from, bytes_max) } else { None }
    }
}

impl State {
    /// The first offset that the partition serves: the start of its first span or loss, but not
    /// below the offset that it was trimmed to.
    fn start(&self) -> Offset {
        let first_stored = match self.spans.front() {
            Some(span) => Some(span.base),
            None => self.active.as_ref().map(|active| active.index.base),
        };
        let first = first_stored.into_iter().chain(self.losses.first()).min();
        first.map_or(self.start, |first| first.max(self.start))
    }

    /// Adds a batch to the span of the active `file`, and advances the end offset past it.
    fn add(&mut self, file: &Arc<LogFile>, entry: EntryLocation, envelope: &Envelope) {
        self.end = self.end.max(envelope.end_offset());
        let active = self.active.get_or_insert_with(|| ActiveSpan {
            file: Arc::clone(file),
            index: PartitionIndex::before(envelope),
        });
        active.index.add(entry, envelope);
    }

    /// Returns the cached batches from the offset `from` on, up to `bytes_max` and up to the next
    /// loss. Returns `None` if the tail cache cannot serve that offset.
    fn tail_from(&self, from: Offset, bytes_max: usize) -> Option<Vec<StoredBatch>> {
        if from >= self.end {
            return Some(Vec::new());
        }
        if from < self.tail_start || self.tail.front()?.envelope.base_offset > from {
            return None;
        }

        let first = self.tail.partition_point(|batch| batch.envelope.last_offset() < from);
        let next_loss = self.losses.next_after(from);
        let mut limit = ByteLimit::new(bytes_max);
        let batches = self
            .tail
            .range(first..)
            .take_while(|batch| next_loss.is_none_or(|loss| batch.envelope.base_offset < loss))
            .take_while(|batch| limit.admit(batch.bytes()));
        Some(batches.cloned().collect())
    }

    /// Returns the file ranges to read for about `bytes_max` of batches from the offset `from` on.
    fn ranges(&self, from: Offset, bytes_max: u64) -> Vec<FileRange> {
        // It is unknown how much of the first span or index point comes after `from`, so its size
        // does not count. `bytes` is `None` until that first one has been seen.
        let mut bytes = None;
        let mut wanted = |more: u64| {
            let is_wanted = bytes.is_none_or(|bytes| bytes < bytes_max);
            bytes = Some(bytes.map_or(0, |bytes| bytes + more));
            is_wanted
        };

        let first = self.spans.partition_point(|span| span.end <= from);
        let spans = self.spans.range(first..).take_while(|span| wanted(span.bytes));
        let mut ranges: Vec<FileRange> = spans.map(FileRange::from).collect();

        let has_all_sealed = first + ranges.len() == self.spans.len();
        if let Some(active) = &self.active
            && has_all_sealed
        {
            let points = points_from(&active.index.points, from);
            let is_wanted = |point: &&IndexEntry| wanted(u64::from(point.batch_bytes));
            let count = points.iter().take_while(is_wanted).count();
            if count > 0 {
                ranges.push(active.range(&points[..count]));
            }
        }
        ranges
    }
}

/// The byte limit of a read, which always admits the first batch, however large it is.
pub struct ByteLimit {
    /// The bytes that remain of the limit.
    left: usize,
    /// Whether a batch has been admitted.
    has_admitted: bool,
}

impl ByteLimit {
    /// Creates a limit of `bytes`.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        Self { left: bytes, has_admitted: false }
    }

    pub(crate) fn left(&self) -> usize {
        self.left
    }

    /// Returns whether a batch of `bytes` still fits, and if so, deducts it from the limit. The
    /// first batch always fits.
    pub fn admit(&mut self, bytes: usize) -> bool {
        if self.has_admitted && bytes > self.left {
            return false;
        }
        self.has_admitted = true;
        self.left = self.left.saturating_sub(bytes);
        true
    }
}

#[cfg(test)]
mod tests;
