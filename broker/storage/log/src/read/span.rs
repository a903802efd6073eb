//! The locations of a partition's batches in the log's files.
//!
//! A *span* describes all batches of one partition in one file. An *index point* ([`IndexEntry`])
//! locates a few adjacent batches within a file. The points of the *active* file, which is being
//! written, are in memory. Those of a *sealed* file are in its index on disk.

use std::sync::Arc;

use logmill_model::{Offset, Timestamp};

use crate::files::{IndexEntry, IndexRange, LogFile, PartitionIndex, PartitionSummary};

/// The batches of one partition in a sealed file.
#[derive(Debug, Clone)]
pub(crate) struct Span {
    /// The first offset that the span covers.
    pub(crate) base: Offset,
    /// The offset after the last one that the span covers.
    pub(crate) end: Offset,
    /// The append time of the span's first batch.
    pub(crate) first_time: Timestamp,
    /// The append time of the span's last batch.
    pub(crate) last_time: Timestamp,
    /// The total size of the span's batches in bytes, with a fixed size for the envelope of each,
    /// as [`StoredBatch::bytes`](crate::StoredBatch::bytes) counts it.
    pub(crate) bytes: u64,
    pub(crate) file: Arc<LogFile>,
    /// The location of the span's index points in the file's index.
    pub(crate) points: IndexRange,
}

// The size matters, since there is a span for every partition in every file.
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

    /// Estimates the size in bytes of the span's batches from the offset `start` on.
    pub(crate) fn bytes_from(&self, start: Offset) -> u64 {
        bytes_from(start, self.base, self.end, self.bytes)
    }
}

/// The batches of one partition in the active file.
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
    /// The offset after the partition's last batch in the file, even if `points` end earlier.
    pub(crate) end: Offset,
}

/// The index points of a [`FileRange`], or their location.
#[derive(Debug)]
pub(crate) enum IndexEntries {
    /// The location of the points in the index of a sealed file.
    Sealed(IndexRange),
    /// A copy of some points of the active file.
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

/// Skips the index points whose batches all lie before the offset `from`, as far as the first
/// offsets of the points show.
pub(crate) fn points_from(points: &[IndexEntry], from: Offset) -> &[IndexEntry] {
    let after = points.partition_point(|point| point.base <= from);
    &points[after.saturating_sub(1)..]
}

/// Returns the at most two index points that lead to the first batch appended at `time` or later.
/// That batch is in the last point that begins before `time`, or begins the next one.
pub(crate) fn points_around(points: &[IndexEntry], time: Timestamp) -> &[IndexEntry] {
    let after = points.partition_point(|point| point.time < time);
    &points[after.saturating_sub(1)..points.len().min(after + 1)]
}

/// Estimates how many of the `bytes` of the offsets `base..end` lie at or after `start`, assuming
/// that all offsets have the same size.
pub(crate) fn bytes_from(start: Offset, base: Offset, end: Offset, bytes: u64) -> u64 {
    let all = base.distance_to(end).max(1);
    let kept = start.max(base).distance_to(end);
    let bytes = u128::from(bytes) * u128::from(kept) / u128::from(all);
    u64::try_from(bytes).expect("a part of a u64 is a u64")
}
