//! Looks up offsets in a partition by time or by size, for seeks and for retention.
//!
//! These lookups use only memory. If the answer lies within a file, they return a [`FileRange`] for
//! the caller to search.

use logmill_model::{Offset, Timestamp};

use super::{Partition, State};
use crate::read::span::{FileRange, Span, bytes_from, points_around};
use crate::read::time_corrections::TimeCorrections;

/// The result of looking for the first batch that was appended at or after a given time.
#[derive(Debug)]
pub(crate) enum AtTime {
    /// The batch begins at this offset. If there is no such batch, this is the partition's end
    /// offset.
    Known(Offset),
    /// The batch is somewhere in this file range.
    In(FileRange),
}

/// The result of looking for the offset from which a partition still has a given number of bytes.
#[derive(Debug)]
pub(crate) enum RetainedFrom {
    /// The retained bytes begin at this offset.
    From(Offset),
    /// The retained bytes begin somewhere in `range`, which starts at the offset `base`. At most
    /// the first `spare_bytes` of the range may be trimmed.
    In { range: FileRange, base: Offset, spare_bytes: u64 },
}

impl Partition {
    /// Locates the first batch that was appended at `time` or later. `corrections` lowers the times
    /// of batches that were written while the clock was wrongly ahead.
    pub(crate) fn at_time(&self, time: Timestamp, corrections: &TimeCorrections) -> AtTime {
        self.state.read().at_time(time, corrections)
    }

    /// Locates the offset at which the partition's newest `bytes` bytes begin.
    pub(crate) fn retained_from(&self, bytes: u64) -> RetainedFrom {
        self.state.read().retained_from(bytes)
    }

    /// The size in bytes of the partition's batches from its start offset on. For the file that
    /// contains the start offset, the size is prorated by offsets.
    pub(crate) fn bytes(&self) -> u64 {
        let state = self.state.read();
        let start = state.start();
        let spans = state.spans.iter().map(|span| (span.base, span.end, span.bytes));
        let active =
            state.active.iter().map(|span| (span.index.base, span.index.end, span.index.bytes));
        spans.chain(active).map(|(base, end, bytes)| bytes_from(start, base, end, bytes)).sum()
    }
}

impl State {
    fn at_time(&self, time: Timestamp, corrections: &TimeCorrections) -> AtTime {
        let is_older = |span: &Span| corrections.time_in(&span.file, span.last_time) < time;
        let first = self.spans.partition_point(is_older);
        if let Some(span) = self.spans.get(first) {
            // The file has entries of this time or later, so earlier times in it need no
            // correction.
            if span.first_time >= time {
                return AtTime::Known(span.base.max(self.start()));
            }
            return AtTime::In(FileRange::from(span));
        }

        match &self.active {
            Some(active) if active.index.first_time >= time => {
                AtTime::Known(active.index.base.max(self.start()))
            }
            Some(active) if active.index.last_time >= time => {
                AtTime::In(active.range(points_around(&active.index.points, time)))
            }
            _ => AtTime::Known(self.end),
        }
    }

    fn retained_from(&self, bytes: u64) -> RetainedFrom {
        if bytes == 0 {
            return RetainedFrom::From(self.end);
        }

        let mut newer = 0;
        if let Some(active) = &self.active {
            newer = active.index.bytes;
            if newer >= bytes {
                let range = active.range(&active.index.points);
                let base = active.index.base;
                return RetainedFrom::In { range, base, spare_bytes: newer - bytes };
            }
        }
        for span in self.spans.iter().rev() {
            newer += span.bytes;
            if newer >= bytes {
                let range = FileRange::from(span);
                let base = span.base;
                return RetainedFrom::In { range, base, spare_bytes: newer - bytes };
            }
        }
        RetainedFrom::From(self.start())
    }
}
