//! Remembers which of the records that a timeline's search has read have the requested key. Does no
//! IO.
//!
//! Recorded attempts and HTTP requests name their records only by position, so the search must look
//! up the key of each.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use logmill_model::{Offset, PartitionId};
use logmill_state::internal::RecordPosition;

use crate::limits::TIMELINE_KEYED_RECORDS_MAX;

/// A cache of whether the record at a position has the requested key.
#[derive(Default)]
pub(super) struct KeyIndex {
    /// The exclusive end of each range of offsets that was read, by its start. Ranges neither
    /// overlap nor touch.
    read: BTreeMap<RecordPosition, Offset>,
    /// The records in those ranges that have the key.
    keyed: BTreeSet<RecordPosition>,
}

impl KeyIndex {
    /// Returns whether a record has the key, or `None` if the record has not been read.
    pub(super) fn get(&self, position: RecordPosition) -> Option<bool> {
        let (_, end) = self.last_from(position)?;
        if position.offset < end { Some(self.keyed.contains(&position)) } else { None }
    }

    /// Whether the index has reached [`TIMELINE_KEYED_RECORDS_MAX`], so that the search must look
    /// up no further records.
    pub(super) fn is_full(&self) -> bool {
        self.keyed.len() >= TIMELINE_KEYED_RECORDS_MAX
    }

    /// Adds a record that has the key.
    pub(super) fn insert(&mut self, position: RecordPosition) {
        self.keyed.insert(position);
    }

    /// Records that a range of offsets has been read, and merges it with adjacent ranges. All its
    /// records with the key must have been inserted.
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

    /// Returns the start and the end of the last range in a position's partition that starts at or
    /// before that position.
    fn last_from(&self, position: RecordPosition) -> Option<(Offset, Offset)> {
        let (start, end) = self.read.range(..=position).next_back()?;
        if start.partition == position.partition { Some((start.offset, *end)) } else { None }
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
