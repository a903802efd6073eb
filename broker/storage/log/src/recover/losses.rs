//! Determines which offsets were lost to corruption.
//!
//! Journal files are dense: if a partition continues at a later offset after a corruption, exactly
//! the offsets between are lost. If it does not continue, its end moves past every offset that the
//! lost entries can have used.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use logmill_model::{Offset, PartitionId};

use crate::files::{IndexBuilder, Summary};
use crate::read::{CorruptRange, LastFile, VisibleLog};
use crate::{Corruption, OffsetRange};

/// All corruption, in the order of the log.
#[derive(Default)]
pub(super) struct Losses {
    found: Vec<Found>,
}

struct Found {
    corruption: Corruption,
    /// Where the batches of each partition begin and end in the file.
    batches: Arc<HashMap<PartitionId, (u64, u64)>>,
}

impl Losses {
    /// Adds the corruption of a file, and the positions of its batches.
    pub(super) fn add_file(
        &mut self,
        corruptions: &[Corruption],
        index: &IndexBuilder,
        visible: &VisibleLog,
    ) {
        if corruptions.is_empty() {
            return;
        }
        let batches = Arc::new(index.extents());
        for corruption in corruptions {
            let lost = corruption.lost.iter().filter_map(|lost| visible.missed(*lost)).collect();
            visible.corruptions.add(Corruption { lost, ..corruption.clone() });
            self.found
                .push(Found { corruption: corruption.clone(), batches: Arc::clone(&batches) });
        }
    }

    /// Assigns offsets that are missing between earlier files and this one to the last corruption
    /// before them.
    pub(super) fn find_gaps(&self, path: &str, summary: &Summary, visible: &VisibleLog) {
        if self.found.is_empty() {
            return;
        }
        for row in &summary.partitions {
            let partition = row.partition;
            let end = visible.partition(partition).map_or(Offset::ZERO, |state| state.end());
            let comes_before = |found: &&Found| found.comes_before(partition, path);
            if end < row.base
                && let Some(found) = self.found.iter().rfind(comes_before)
            {
                lose(
                    visible,
                    &found.corruption,
                    OffsetRange { partition, from: end, to: row.base },
                );
            }
        }
    }

    /// Adds the losses within a file that is visible now.
    pub(super) fn publish_lost(corruptions: &[Corruption], visible: &VisibleLog) {
        for corruption in corruptions {
            corruption.lost.iter().for_each(|lost| lose(visible, corruption, *lost));
        }
    }

    /// Assigns offsets that are missing before a copied batch to the last corruption.
    pub(super) fn find_gap(&self, partition: PartitionId, base: Offset, visible: &VisibleLog) {
        let end = visible.partition(partition).map_or(Offset::ZERO, |state| state.end());
        if end < base
            && let Some(found) = self.found.last()
        {
            lose(visible, &found.corruption, OffsetRange { partition, from: end, to: base });
        }
    }

    /// Advances unproven partition ends past any offsets that lost entries may have used. All files
    /// must be visible.
    pub(super) fn move_ends(&self, visible: &VisibleLog) {
        let with_entries = || self.found.iter().filter(|found| found.corruption.csns.is_some());
        for (partition, Range { start: from, .. }) in visible.partitions() {
            let Some(state) = visible.partition(partition) else { continue };
            let last = state.last_file();
            for found in with_entries().filter(|found| !found.is_followed(partition, last.as_ref()))
            {
                let from = state.end().max(from).max(visible.start_of(partition));
                let to = Offset(from.0.saturating_add(found.corruption.offsets_max()));
                lose(visible, &found.corruption, OffsetRange { partition, from, to });
            }
        }
        visible.set_hiding(with_entries().map(|found| found.corruption.clone()).collect());
    }
}

fn lose(visible: &VisibleLog, corruption: &Corruption, lost: OffsetRange) {
    let Some(lost) = visible.missed(lost) else { return };
    visible.partition_or_new(lost.partition).lose(CorruptRange::new(corruption, lost));
    visible.corruptions.add_lost(&corruption.path, corruption.position, lost);
}

impl Found {
    /// Whether the corruption precedes the partition's first batch in the file at `path`, the last
    /// one read.
    fn comes_before(&self, partition: PartitionId, path: &str) -> bool {
        let first = self.batches.get(&partition).map(|(first, _)| *first);
        self.corruption.path != path || first.is_none_or(|first| self.corruption.position < first)
    }

    /// Whether the partition has a batch after the corruption; its last one is in `last`.
    fn is_followed(&self, partition: PartitionId, last: Option<&LastFile>) -> bool {
        let Some(last) = last else { return false };
        // Position 0 precedes all batches of the file.
        if last.path == self.corruption.path && self.corruption.position > 0 {
            let end = self.batches.get(&partition).map(|(_, end)| *end);
            return end.is_some_and(|end| end > self.corruption.position);
        }
        self.corruption.csns.is_none_or(|lost| last.first > lost.first)
    }
}
