//! The data of one partition in a run of files.

use std::ops::Range;
use std::sync::Arc;

use logmill_model::{Envelope, Offset, PartitionId};

use super::walk::joined;
use crate::Error;
use crate::files::{Files, LogFile};
use crate::format::{Coverage, FileKind};
use crate::read::{Span, points_from};

#[derive(Debug)]
pub(super) struct Part {
    pub(super) partition: PartitionId,
    /// In the files of the run, in order; at least one.
    pub(super) spans: Vec<Span>,
    /// The partition's start offset; earlier records are not needed.
    pub(super) start: Offset,
    /// The partition's end offset.
    pub(super) end: Offset,
    /// Whether a [pass](super::lag_pass) removes its superseded records in the order of the files.
    pub(super) is_cleaned_in_order: bool,
    /// Whether only the last value of each key is needed.
    pub(super) compacted: bool,
}

impl Part {
    pub(super) fn bytes(&self) -> u64 {
        self.spans.iter().map(|span| span.bytes).sum()
    }

    /// The offsets of the partition that the segment will cover.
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

    /// The offset from which superseded records are gone after a rewrite that begins with this span.
    pub(super) fn cleaned_from(&self, first: &Span) -> Offset {
        if self.is_cleaned_in_order { Offset::ZERO } else { first.base }
    }

    pub(super) fn span_in(&self, file: &LogFile) -> Option<&Span> {
        self.spans.iter().find(|span| span.file.id == file.id)
    }
}

/// The byte ranges of a file that hold the retained batches of these partitions.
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

/// Checks the order of a partition's batches, and that journal files have no gap: a partial copy
/// would lose data.
#[derive(Debug)]
pub(super) struct ContinuityCheck<'a> {
    part: &'a Part,
    /// The file being read, and where its next batch must begin.
    reading: Option<(u64, Offset)>,
}

impl<'a> ContinuityCheck<'a> {
    pub(super) fn new(part: &'a Part) -> Self {
        Self { part, reading: None }
    }

    /// Checks the next batch of this file.
    pub(super) fn next(&mut self, file: &LogFile, envelope: &Envelope) -> Result<(), Error> {
        let span = self
            .part
            .span_in(file)
            .ok_or_else(|| Error::corrupt(&file.path, 0, "a batch is missing in the index"))?;
        let base = envelope.base_offset;
        let is_in_order = match self.reading {
            Some((id, next)) if id == file.id => is_next(file, next, base),
            // The first batches may not be needed.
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

    /// Checks that nothing is missing at the end of a file.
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

fn is_next(file: &LogFile, next: Offset, base: Offset) -> bool {
    if is_dense(file) { base == next } else { base >= next }
}
