//! The *losses* of a partition: ranges of offsets that corruption has made unreadable.
//!
//! Reads of a loss fail with the error `corrupt` until an operator *accepts* it. It then reads as a
//! gap, like offsets that compaction removed.

use std::sync::Arc;

use logmill_model::{Csn, Offset};

use super::{Partition, State};
use crate::{Corruption, Loss, OffsetRange};

/// The lost offsets `from..to`, with the file and position of the corruption that caused the loss.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CorruptRange {
    pub(crate) from: Offset,
    pub(crate) to: Offset,
    pub(crate) path: Arc<str>,
    pub(crate) position: u64,
}

impl CorruptRange {
    pub(crate) fn new(corruption: &Corruption, OffsetRange { from, to, .. }: OffsetRange) -> Self {
        Self { from, to, path: corruption.path.as_str().into(), position: corruption.position }
    }
}

/// The file with a partition's last batch.
#[derive(Debug)]
pub(crate) struct LastFile {
    pub(crate) path: String,
    /// The commit sequence number at which the file begins.
    pub(crate) first: Csn,
}

/// The lost and the accepted offsets of one partition.
#[derive(Debug, Default)]
pub(super) struct LostOffsets {
    /// The losses that were recorded when the log was opened, accepted or not, sorted by their
    /// first offset.
    lost: Vec<CorruptRange>,
    /// The half-open offset ranges whose loss was accepted. Adjacent ranges are merged.
    accepted: Vec<(Offset, Offset)>,
}

impl LostOffsets {
    /// The lowest lost offset, if there is any.
    pub(super) fn first(&self) -> Option<Offset> {
        self.lost.first().map(|lost| lost.from)
    }

    /// Whether the loss of all offsets in `from..to` was accepted.
    fn is_accepted(&self, from: Offset, to: Offset) -> bool {
        self.accepted.iter().any(|&(start, end)| start <= from && to <= end)
    }

    fn unaccepted(&self) -> impl Iterator<Item = &CorruptRange> {
        self.lost.iter().filter(|lost| !self.is_accepted(lost.from, lost.to))
    }

    /// The loss that contains `offset`, unless it was accepted.
    pub(super) fn unaccepted_at(&self, offset: Offset) -> Option<&CorruptRange> {
        self.unaccepted().find(|lost| lost.from <= offset && offset < lost.to)
    }

    /// The start of the first loss after `offset`, accepted or not. A read ends there, so that it
    /// never skips a loss silently.
    pub(super) fn next_after(&self, offset: Offset) -> Option<Offset> {
        self.lost.iter().map(|lost| lost.from).find(|from| *from > offset)
    }

    /// Lists the lost ranges, the accepted ranges and the ranges in `more`, each with whether it is
    /// accepted. The results may overlap.
    fn all(&self, more: &[OffsetRange]) -> Vec<Loss> {
        let lost = self.lost.iter().map(|range| (range.from, range.to));
        let accepted = self.accepted.iter().copied();
        let more = more.iter().map(|range| (range.from, range.to));
        lost.chain(accepted)
            .chain(more)
            .map(|(from, to)| Loss { offsets: from..to, is_accepted: self.is_accepted(from, to) })
            .collect()
    }

    /// Drops the losses that end at or before the partition's new `start` offset.
    pub(super) fn trim(&mut self, start: Offset) {
        self.lost.retain(|lost| lost.to > start);
    }
}

impl Partition {
    /// Records a loss, and advances the partition's end offset past it if necessary.
    pub(crate) fn lose(&self, lost: CorruptRange) {
        let mut state = self.state.write();
        state.end = state.end.max(lost.to);
        let ranges = &mut state.losses.lost;
        if !ranges.contains(&lost) {
            let at = ranges.partition_point(|range| range.from <= lost.from);
            ranges.insert(at, lost);
        }
    }

    /// Whether a corruption has caused a loss in this partition.
    pub(crate) fn has_lost_in(&self, corruption: &Corruption) -> bool {
        let is_in = |lost: &CorruptRange| corruption.is_at(&lost.path, lost.position);
        self.state.read().losses.lost.iter().any(is_in)
    }

    /// Accepts the loss of the offsets `from..to`, and advances the partition's end offset past
    /// them if necessary.
    pub(crate) fn accept(&self, mut from: Offset, mut to: Offset) {
        let mut state = self.state.write();
        state.end = state.end.max(to);
        // Adjacent ranges are merged, since a later recovery may find one loss instead of two.
        state.losses.accepted.retain(|&(start, end)| {
            let touches = start <= to && from <= end;
            if touches {
                from = from.min(start);
                to = to.max(end);
            }
            !touches
        });
        state.losses.accepted.push((from, to));
    }

    pub(crate) fn is_accepted(&self, from: Offset, to: Offset) -> bool {
        self.state.read().losses.is_accepted(from, to)
    }

    /// Lists the partition's losses, accepted or not, followed by the additional lost ranges in
    /// `more`.
    pub(crate) fn losses(&self, more: &[OffsetRange]) -> Vec<Loss> {
        self.state.read().losses.all(more)
    }

    /// The file with the partition's last batch; `None` if the partition has no batch.
    pub(crate) fn last_file(&self) -> Option<LastFile> {
        self.state.read().last_file()
    }
}

impl State {
    fn last_file(&self) -> Option<LastFile> {
        let active = self.active.as_ref().map(|active| &active.file);
        let file = active.or_else(|| self.spans.back().map(|span| &span.file))?;
        Some(LastFile { path: file.path.clone(), first: file.header.first })
    }
}
