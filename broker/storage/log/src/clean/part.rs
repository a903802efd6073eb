//! The data of one partition in the files that a cleaner job reads.
//!
//! A *span* locates the partition's batches in one file. A journal file is *dense*: it has no gaps
//! in a partition's offsets. A *segment*, which the cleaner writes, may have gaps where compaction
//! removed records.

use std::ops::Range;
use std::sync::Arc;

use logmill_model::{Envelope, Offset, PartitionId};

use super::walk::joined;
use crate::Error;
use crate::files::{Files, LogFile};
use crate::format::{Coverage, FileKind};
use crate::read::{Span, points_from};

/// One partition's share of a cleaner job.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) partition: PartitionId,
    /// The partition's spans in the job's files, in order. There is at least one.
    pub(super) spans: Vec<Span>,
    /// The partition's start offset; earlier records are not needed.
    pub(super) start: Offset,
    /// The partition's end offset.
    pub(super) end: Offset,
    /// Whether the cleaner removes the partition's superseded records from all files, oldest first.
    /// A [pass](super::pass) does so, to meet a deadline.
    pub(super) is_cleaned_in_order: bool,
    /// Whether the partition is compacted by key.
    pub(super) compacted: bool,
}

impl Part {
    pub(super) fn bytes(&self) -> u64 {
        self.spans.iter().map(|span| span.bytes).sum()
    }

    /// The partition's offsets and times that the new segment will cover.
    pub(super) fn coverage(&self) -> Option<Coverage> {
        let first = self.spans.first()?;
        let last = self.spans.last()?;
        Some(Coverage {
            partition: self.partition,
            // The needed part begins here, within its first batch.
            base: first.base.max(self.start),
            end: last.end,
            first_time: first.first_time,
            last_time: last.last_time,
        })
    }

    /// The offset from which no superseded record remains after a rewrite that begins with the span
    /// `first`. That is the span's first offset, or 0 if the partition's files are cleaned oldest
    /// first, since all earlier ones are then done.
    pub(super) fn cleaned_from(&self, first: &Span) -> Offset {
        if self.is_cleaned_in_order { Offset::ZERO } else { first.base }
    }

    pub(super) fn span_in(&self, file: &LogFile) -> Option<&Span> {
        self.spans.iter().find(|span| span.file.id == file.id)
    }
}

/// The byte ranges of a file that hold the untrimmed batches of these partitions, sorted and
/// merged.
pub(super) fn byte_ranges<'a>(
    files: &Files,
    file: &Arc<LogFile>,
    parts: impl Iterator<Item = &'a Part>,
) -> Result<Vec<Range<u64>>, Error> {
    let mut ranges = Vec::new();
    for part in parts {
        if let Some(span) = part.span_in(file).filter(|span| span.end > part.start) {
            let points = files.points(file, part.partition, span.points)?;
            let needed = points_from(&points, part.start);
            ranges.extend(needed.iter().map(|point| point.begin()..point.end()));
        }
    }
    Ok(joined(ranges))
}

/// Checks that a partition's batches are read in order, and that none is missing from a journal
/// file. A rewrite that missed some would lose data.
#[derive(Debug)]
pub(super) struct ContinuityCheck<'a> {
    part: &'a Part,
    /// The ID of the file that is being read, and the offset after the last batch from it.
    reading: Option<(u64, Offset)>,
}

impl<'a> ContinuityCheck<'a> {
    pub(super) fn new(part: &'a Part) -> Self {
        Self { part, reading: None }
    }

    /// Checks the partition's next batch, which has this envelope and is in `file`.
    pub(super) fn next(&mut self, file: &LogFile, envelope: &Envelope) -> Result<(), Error> {
        let span = self
            .part
            .span_in(file)
            .ok_or_else(|| Error::corrupt(&file.path, 0, "a batch is missing in the index"))?;
        let base = envelope.base_offset;
        let is_in_order = match self.reading {
            Some((id, next)) if id == file.id => is_next(file, next, base),
            // This is the first batch that is read from the file. Trimmed ones may precede it.
            _ => {
                envelope.end_offset() > span.base
                    && (!is_dense(file) || base <= span.base.max(self.part.start))
            }
        };
        if !is_in_order || envelope.end_offset() > span.end {
            let partition = self.part.partition;
            let what =
                format!("a batch of {partition} is out of order: it begins at offset {base}");
            return Err(Error::corrupt(&file.path, 0, what));
        }
        self.reading = Some((file.id, envelope.end_offset()));
        Ok(())
    }

    /// Checks that none of the partition's batches is missing at the end of `file`, after all were
    /// read.
    pub(super) fn end(&self, file: &LogFile) -> Result<(), Error> {
        let Some(span) = self.part.span_in(file) else { return Ok(()) };
        let is_complete = match self.reading {
            Some((id, next)) if id == file.id => !is_dense(file) || next == span.end,
            _ => !is_dense(file),
        };
        if is_complete {
            return Ok(());
        }
        let what =
            format!("batches of {} before offset {} are missing", self.part.partition, span.end);
        Err(Error::corrupt(&file.path, 0, what))
    }
}

fn is_dense(file: &LogFile) -> bool {
    file.header.kind == FileKind::Journal
}

/// Whether a batch at the offset `base` may follow one that ended at `next` in this file.
fn is_next(file: &LogFile, next: Offset, base: Offset) -> bool {
    if is_dense(file) { base == next } else { base >= next }
}
