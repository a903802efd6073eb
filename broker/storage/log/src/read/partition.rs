//! The read view of a partition: its batch locations, its cached tail and its offset range.
//!
//! Only recovery and the writer add to it, and only durable batches.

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
    /// Of sealed files, in order.
    spans: VecDeque<Span>,
    active: Option<ActiveSpan>,
    /// The newest batches, without a gap.
    tail: VecDeque<StoredBatch>,
    /// Offsets before this are not served from `tail`.
    tail_start: Offset,
    losses: LostOffsets,
    /// Offsets before this are not served.
    start: Offset,
    end: Offset,
}

/// The result of looking up an offset.
#[derive(Debug)]
pub(crate) enum Available {
    /// Batches from memory; none at the end.
    InMemory(Vec<StoredBatch>),
    /// Batches on disk: file ranges with the first batch and a few more, and the offset where the
    /// next loss begins.
    OnDisk(Vec<FileRange>, Option<Offset>),
    Lost(CorruptRange),
    /// The offset is before the partition's start.
    OutOfRange {
        start: Offset,
        end: Offset,
    },
}

#[derive(Debug, Default)]
pub(crate) struct Partition {
    state: RwLock<State>,
}

impl Partition {
    pub(crate) fn start(&self) -> Offset {
        self.state.read().start()
    }

    /// The offset that it was trimmed to.
    pub(crate) fn trimmed_to(&self) -> Offset {
        self.state.read().start
    }

    pub(crate) fn end(&self) -> Offset {
        self.state.read().end
    }

    /// The offsets it serves.
    pub(crate) fn ends(&self) -> Range<Offset> {
        let state = self.state.read();
        state.start()..state.end
    }

    /// Makes a durable batch of this entry in the active file visible.
    pub(crate) fn push(&self, file: &Arc<LogFile>, entry: EntryLocation, batch: StoredBatch) {
        let mut state = self.state.write();
        state.add(file, entry, &batch.envelope);
        state.tail.push_back(batch);
    }

    /// Like [`push`](Self::push), without keeping the batch in memory.
    pub(crate) fn push_uncached(
        &self,
        file: &Arc<LogFile>,
        entry: EntryLocation,
        envelope: &Envelope,
    ) {
        self.state.write().add(file, entry, envelope);
    }

    /// Moves the batches of the active file to its index, since it is sealed.
    pub(crate) fn seal(&self, summary: &PartitionSummary, file: &Arc<LogFile>) {
        let mut state = self.state.write();
        let sealed = state.active.take_if(|active| Arc::ptr_eq(&active.file, file));
        if sealed.is_some() && summary.end > state.start {
            state.spans.push_back(Span::new(summary, file));
        }
        drop(state);
    }

    /// Adds a sealed file. Fails with the partition's end offset if the file begins before it.
    pub(crate) fn push_span(&self, span: Span) -> Result<(), Offset> {
        let mut state = self.state.write();
        if span.base < state.end {
            return Err(state.end);
        }
        state.end = span.end;
        state.spans.push_back(span);
        Ok(())
    }

    /// Moves the start up to `start`, and the end if it is lower.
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

    /// Drops the oldest batch from memory.
    pub(crate) fn evict_oldest(&self) {
        let oldest = self.state.write().tail.pop_front();
        drop(oldest);
    }

    pub(crate) fn clear(&self) {
        let state = std::mem::take(&mut *self.state.write());
        drop(state);
    }

    /// Batches from `from`, up to `bytes_max`; at least one if one exists.
    pub(crate) fn available(&self, from: Offset, bytes_max: usize) -> Available {
        let state = self.state.read();
        let start = state.start();
        if from < start {
            return Available::OutOfRange { start, end: state.end };
        }
        let (lost, next_lost) = state.losses.around(from);
        if let Some(lost) = lost {
            return Available::Lost(lost.clone());
        }
        match state.tail_from(from, bytes_max) {
            Some(batches) => Available::InMemory(batches),
            None => Available::OnDisk(state.ranges(from, bytes_max as u64), next_lost),
        }
    }

    /// Where the batch that contains `from`, or the next one, is on disk.
    pub(crate) fn range_at(&self, from: Offset) -> Option<FileRange> {
        self.state.read().ranges(from, 1).into_iter().next()
    }

    /// Like [`available`](Self::available), only from memory.
    pub(crate) fn tail_from(&self, from: Offset, bytes_max: usize) -> Option<Vec<StoredBatch>> {
        let state = self.state.read();
        let is_readable = from >= state.start() && state.losses.around(from).0.is_none();
        if is_readable { state.tail_from(from, bytes_max) } else { None }
    }
}

impl State {
    fn start(&self) -> Offset {
        let first = self.spans.front().map(|span| span.base);
        let first = first.or_else(|| self.active.as_ref().map(|active| active.index.base));
        let first = first.into_iter().chain(self.losses.first()).min();
        first.map_or(self.start, |first| first.max(self.start))
    }

    fn add(&mut self, file: &Arc<LogFile>, entry: EntryLocation, envelope: &Envelope) {
        self.end = self.end.max(envelope.end_offset());
        let new = || {
            let index = PartitionIndex::before(envelope);
            ActiveSpan { file: Arc::clone(file), index }
        };
        self.active.get_or_insert_with(new).index.add(entry, envelope);
    }

    fn tail_from(&self, from: Offset, bytes_max: usize) -> Option<Vec<StoredBatch>> {
        if from >= self.end {
            return Some(Vec::new());
        }
        if from < self.tail_start || self.tail.front()?.envelope.base_offset > from {
            return None;
        }
        let at = self.tail.partition_point(|batch| batch.envelope.last_offset() < from);
        let mut limit = ByteLimit::new(bytes_max);
        let (_, next_lost) = self.losses.around(from);
        let is_before =
            |batch: &&StoredBatch| next_lost.is_none_or(|lost| batch.envelope.base_offset < lost);
        let batches = self.tail.range(at..).take_while(is_before);
        let batches = batches.take_while(|batch| limit.admit(batch.bytes()));
        Some(batches.cloned().collect())
    }

    /// The range that holds `from`, the next one, and those that follow, up to `bytes_max`.
    fn ranges(&self, from: Offset, bytes_max: u64) -> Vec<FileRange> {
        // It is unknown how much of the first range comes after `from`.
        let mut bytes = None;
        let mut wanted = |more: u64| {
            let wanted = bytes.is_none_or(|bytes| bytes < bytes_max);
            bytes = Some(bytes.map_or(0, |bytes| bytes + more));
            wanted
        };
        let first = self.spans.partition_point(|span| span.end <= from);
        let spans = self.spans.range(first..).take_while(|span| wanted(span.bytes));
        let mut ranges: Vec<FileRange> = spans.map(FileRange::from).collect();
        if let Some(active) = &self.active
            && first + ranges.len() == self.spans.len()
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

/// A byte limit that always admits the first item.
pub struct ByteLimit {
    left: usize,
    any: bool,
}

impl ByteLimit {
    /// Creates a limit of `bytes`.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        Self { left: bytes, any: false }
    }

    pub(crate) fn left(&self) -> usize {
        self.left
    }

    /// Whether a batch of this size still fits. The first one always does.
    pub fn admit(&mut self, bytes: usize) -> bool {
        if self.any && bytes > self.left {
            return false;
        }
        self.any = true;
        self.left = self.left.saturating_sub(bytes);
        true
    }
}

#[cfg(test)]
mod tests;
