//! Determines during recovery which offsets of each partition were lost to corruption.
//!
//! An unreadable entry does not reveal which partitions it appended to. But journal files have no
//! gaps in their offsets: if a partition continues at a later offset after a corruption, exactly
//! the offsets in between are lost. If the partition does not continue, its end moves past every
//! offset that the lost entries can have used, so that none is reused.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use logmill_model::{Offset, PartitionId};

use crate::files::{IndexBuilder, Summary};
use crate::read::{CorruptRange, LastFile, VisibleLog};
use crate::{Corruption, OffsetRange};

/// All corruption that recovery has found so far, in the order of the log.
#[derive(Default)]
pub(super) struct Losses {
    found: Vec<Found>,
}

/// One corruption, with what is needed to order it relative to the batches in its file.
struct Found {
    corruption: Corruption,
    /// For each partition, the positions in the corrupt file at which its first batch begins and
    /// its last one ends.
    batches: Arc<HashMap<PartitionId, (u64, u64)>>,
}

impl Losses {
    /// Records the `corruptions` of one file, here and in `visible`. `index` locates the file's
    /// batches.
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

    /// Records the offsets that are missing between the earlier files and the file at `path` as
    /// lost, in each partition. They are attributed to the last corruption before them. Must be
    /// called before that file is made visible.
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
                let lost = OffsetRange { partition, from: end, to: row.base };
                lose(visible, &found.corruption, lost);
            }
        }
    }

    /// Adds the lost offsets of a file's `corruptions` to their partitions, after the file was made
    /// visible.
    pub(super) fn publish_lost(corruptions: &[Corruption], visible: &VisibleLog) {
        for corruption in corruptions {
            for lost in &corruption.lost {
                lose(visible, corruption, *lost);
            }
        }
    }

    /// Records the offsets between a partition's current end and `base` as lost to the last
    /// corruption. `base` is the first offset of a batch that recovery has copied to the new
    /// journal file.
    pub(super) fn find_gap(&self, partition: PartitionId, base: Offset, visible: &VisibleLog) {
        let end = visible.partition(partition).map_or(Offset::ZERO, |state| state.end());
        if end < base
            && let Some(found) = self.found.last()
        {
            lose(visible, &found.corruption, OffsetRange { partition, from: end, to: base });
        }
    }

    /// For each partition without a batch after some lost entries, advances its end past all
    /// offsets that those entries may have used, and records them as lost. All files must be
    /// visible.
    pub(super) fn move_ends(&self, visible: &VisibleLog) {
        let with_entries = || self.found.iter().filter(|found| found.corruption.csns.is_some());
        for (partition, Range { start, .. }) in visible.partitions() {
            let Some(state) = visible.partition(partition) else { continue };
            let last_file = state.last_file();
            for found in with_entries() {
                if found.is_followed(partition, last_file.as_ref()) {
                    continue;
                }
                let from = state.end().max(start).max(visible.start_of(partition));
                let to = Offset(from.0.saturating_add(found.corruption.offsets_max()));
                lose(visible, &found.corruption, OffsetRange { partition, from, to });
            }
        }
        visible.set_hiding(with_entries().map(|found| found.corruption.clone()).collect());
    }
}

/// Records the `lost` offsets in their partition and in their `corruption`, except for those that
/// retention has removed anyway.
fn lose(visible: &VisibleLog, corruption: &Corruption, lost: OffsetRange) {
    let Some(lost) = visible.missed(lost) else { return };
    visible.partition_or_new(lost.partition).lose(CorruptRange::new(corruption, lost));
    visible.corruptions.add_lost(&corruption.path, corruption.position, lost);
}

impl Found {
    /// Whether this corruption precedes the partition's first batch in the file at `path`, which is
    /// the newest file read so far.
    fn comes_before(&self, partition: PartitionId, path: &str) -> bool {
        let first = self.batches.get(&partition).map(|(first, _)| *first);
        self.corruption.path != path || first.is_none_or(|first| self.corruption.position < first)
    }

    /// Whether the partition has a batch after this corruption. `last` is the file with the
    /// partition's last batch, if it has any.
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
