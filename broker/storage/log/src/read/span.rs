//! Batch locations of a partition: a span for each sealed file, and index points for the active
//! file.

use std::sync::Arc;

use logmill_model::{Offset, Timestamp};

use crate::files::{IndexEntry, IndexRange, LogFile, PartitionIndex, PartitionSummary};

/// The data of one partition in a sealed file.
#[derive(Debug, Clone)]
pub(crate) struct Span {
    pub(crate) base: Offset,
    pub(crate) end: Offset,
    pub(crate) first_time: Timestamp,
    pub(crate) last_time: Timestamp,
    /// By [`StoredBatch::bytes`](crate::StoredBatch::bytes).
    pub(crate) bytes: u64,
    pub(crate) file: Arc<LogFile>,
    pub(crate) points: IndexRange,
}

// There is one for every partition in every file.
const _: () = assert!(size_of::<Span>() == 64);

impl Span {
    pub(crate) fn new(summary: &PartitionSummary, file: &Arc<LogFile>) -> Self {
        Self {
            base: summary.base,
            end: summary.end,
            first_time: summary.first_time,
            last_time: summary.last_time,
            bytes: summary.bytes,
            file: Arc::clone(file),
            points: summary.points,
        }
    }

    /// The estimated bytes from `start` on.
    pub(crate) fn bytes_from(&self, start: Offset) -> u64 {
        bytes_from(start, self.base, self.end, self.bytes)
    }
}

/// The data of one partition in the active file.
#[derive(Debug)]
pub(crate) struct ActiveSpan {
    pub(crate) file: Arc<LogFile>,
    pub(crate) index: PartitionIndex,
}

/// A part of a file with batches of one partition.
#[derive(Debug)]
pub(crate) struct FileRange {
    pub(crate) file: Arc<LogFile>,
    pub(crate) points: IndexEntries,
    /// The offset after its last batch.
    pub(crate) end: Offset,
}

#[derive(Debug)]
pub(crate) enum IndexEntries {
    /// In the index of a sealed file.
    Sealed(IndexRange),
    Active(Arc<[IndexEntry]>),
}

impl From<&Span> for FileRange {
    fn from(span: &Span) -> Self {
        let file = Arc::clone(&span.file);
        Self { file, points: IndexEntries::Sealed(span.points), end: span.end }
    }
}

impl ActiveSpan {
    /// The file range that these points cover.
    pub(crate) fn range(&self, points: &[IndexEntry]) -> FileRange {
        let file = Arc::clone(&self.file);
        FileRange { file, points: IndexEntries::Active(points.into()), end: self.index.end }
    }
}

/// The points of batches from `from` on.
pub(crate) fn points_from(points: &[IndexEntry], from: Offset) -> &[IndexEntry] {
    let after = points.partition_point(|point| point.base <= from);
    &points[after.saturating_sub(1)..]
}

/// The points that lead to the first batch of `time` or later: it is in the first of them, or
/// begins the second.
pub(crate) fn points_around(points: &[IndexEntry], time: Timestamp) -> &[IndexEntry] {
    let after = points.partition_point(|point| point.time < time);
    &points[after.saturating_sub(1)..points.len().min(after + 1)]
}

/// How many bytes of the offsets `base..end` come after `start`, if all offsets have the same size.
pub(crate) fn bytes_from(start: Offset, base: Offset, end: Offset, bytes: u64) -> u64 {
    let all = base.distance_to(end).max(1);
    let kept = start.max(base).distance_to(end);
    let bytes = u128::from(bytes) * u128::from(kept) / u128::from(all);
    u64::try_from(bytes).expect("a part of a u64 is a u64")
}
