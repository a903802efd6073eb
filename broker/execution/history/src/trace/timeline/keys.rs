//! Remembers which of the records that a search has read have its key. Pure.
//!
//! Decisions and requests name their records only by position.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use logmill_model::{Offset, PartitionId};
use logmill_state::internal::RecordPosition;

use crate::limits::TIMELINE_KEYED_RECORDS_MAX;

#[derive(Default)]
pub(super) struct KeyIndex {
    /// The start and the end of each range that was read. Ranges neither overlap nor touch.
    read: BTreeMap<RecordPosition, Offset>,
    keyed: BTreeSet<RecordPosition>,
}

impl KeyIndex {
    /// Whether a record has the key; `None` if it was not read.
    pub(super) fn get(&self, position: RecordPosition) -> Option<bool> {
        let (_, end) = self.last_from(position)?;
        (position.offset < end).then(|| self.keyed.contains(&position))
    }

    /// Whether the search must read no further records into it.
    pub(super) fn is_full(&self) -> bool {
        self.keyed.len() >= TIMELINE_KEYED_RECORDS_MAX
    }

    /// Adds a record that has the key.
    pub(super) fn insert(&mut self, position: RecordPosition) {
        self.keyed.insert(position);
    }

    /// Marks a range whose records with the key have all been inserted.
    pub(super) fn cover(&mut self, partition: PartitionId, mut offsets: Range<Offset>) {
        let at = |offset| RecordPosition { partition, offset };
        while let Some((start, end)) = self.last_from(at(offsets.end))
            && end >= offsets.start
        {
            self.read.remove(&at(start));
            offsets = offsets.start.min(start)..offsets.end.max(end);
        }
        self.read.insert(at(offsets.start), offsets.end);
    }

    /// The partition's last range that starts at or before a position.
    fn last_from(&self, position: RecordPosition) -> Option<(Offset, Offset)> {
        let (start, end) = self.read.range(..=position).next_back()?;
        (start.partition == position.partition).then_some((start.offset, *end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_records_in_covered_ranges_are_known() {
        let partition = PartitionId::CATALOG;
        let at = |offset| RecordPosition { partition, offset: Offset(offset) };
        let mut index = KeyIndex::default();
        index.insert(at(8));
        for (start, end) in [(4, 5), (12, 14), (2, 10)] {
            index.cover(partition, Offset(start)..Offset(end));
        }
        let known = [1, 2, 8, 10, 13, 14].map(|offset| index.get(at(offset)));
        assert_eq!(known, [None, Some(false), Some(true), None, Some(false), None]);
        assert_eq!(index.get(RecordPosition { partition: PartitionId::CURSORS, ..at(8) }), None);
    }
}
