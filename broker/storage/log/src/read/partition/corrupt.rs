//! The losses of a partition: offsets whose reads fail with `corrupt` until the loss is accepted.

use std::sync::Arc;

use logmill_model::{Csn, Offset};

use super::{Partition, State};
use crate::{Corruption, Loss, OffsetRange};

/// Lost offsets, and where the corruption is.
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
    pub(crate) first: Csn,
}

#[derive(Debug, Default)]
pub(super) struct LostOffsets {
    /// By offset.
    lost: Vec<CorruptRange>,
    /// Accepted ranges, which read like compacted ones.
    accepted: Vec<(Offset, Offset)>,
}

impl LostOffsets {
    pub(super) fn first(&self) -> Option<Offset> {
        self.lost.first().map(|lost| lost.from)
    }

    fn is_accepted(&self, from: Offset, to: Offset) -> bool {
        self.accepted.iter().any(|range| range.0 <= from && to <= range.1)
    }

    fn unaccepted(&self) -> impl Iterator<Item = &CorruptRange> {
        self.lost.iter().filter(|lost| !self.is_accepted(lost.from, lost.to))
    }

    /// The unaccepted loss at an offset, and the start of the next loss, accepted or not, so that
    /// no read silently skips a loss.
    pub(super) fn around(&self, offset: Offset) -> (Option<&CorruptRange>, Option<Offset>) {
        let at = self.unaccepted().find(|lost| lost.from <= offset && offset < lost.to);
        let next = self.lost.iter().find(|lost| lost.from > offset).map(|lost| lost.from);
        (at, next)
    }

    /// All losses, and those in `more`.
    fn all(&self, more: &[OffsetRange]) -> Vec<Loss> {
        let loss = |from, to| Loss { offsets: from..to, is_accepted: self.is_accepted(from, to) };
        let lost = self
            .lost
            .iter()
            .map(|range| (range.from, range.to))
            .chain(self.accepted.iter().copied());
        lost.chain(more.iter().map(|range| (range.from, range.to)))
            .map(|(from, to)| loss(from, to))
            .collect()
    }

    pub(super) fn trim(&mut self, start: Offset) {
        self.lost.retain(|lost| lost.to > start);
    }
}

impl Partition {
    /// Adds a loss, and advances the end past it if necessary.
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

    /// Accepts the loss of a range, and advances the end past it if necessary.
    pub(crate) fn accept(&self, mut from: Offset, mut to: Offset) {
        let mut state = self.state.write();
        state.end = state.end.max(to);
        // Adjacent ranges are merged, since a later recovery may find one loss instead of two.
        state.losses.accepted.retain(|range| {
            let meets = range.0 <= to && from <= range.1;
            if meets {
                (from, to) = (from.min(range.0), to.max(range.1));
            }
            !meets
        });
        state.losses.accepted.push((from, to));
    }

    pub(crate) fn is_accepted(&self, from: Offset, to: Offset) -> bool {
        self.state.read().losses.is_accepted(from, to)
    }

    /// Its losses, accepted or not, and those in `more`.
    pub(crate) fn losses(&self, more: &[OffsetRange]) -> Vec<Loss> {
        self.state.read().losses.all(more)
    }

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
