//! A set of offsets that starts as one range, and from which offsets are removed. Does no IO.
//!
//! A replay uses it to track the records of its range that have had no outcome yet.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use logmill_model::Offset;

use crate::Error;

/// The number of intervals below which [`OffsetSet::prune`] does nothing.
const PRUNE_THRESHOLD: usize = 1024;

/// A set of offsets, stored as intervals. In a replay, the number of intervals is bounded by the
/// records that the lane has parked, and by its resets.
pub(super) struct OffsetSet {
    /// Maps the exclusive end of each interval to its start. The end is the key so that removing
    /// offsets in ascending order changes no key.
    intervals: BTreeMap<Offset, Offset>,
    /// The number of intervals at which [`OffsetSet::prune`] runs next.
    prune_at: usize,
}

impl OffsetSet {
    pub(super) fn new(range: Range<Offset>) -> Self {
        let mut intervals = BTreeMap::new();
        if range.start < range.end {
            intervals.insert(range.end, range.start);
        }
        Self { intervals, prune_at: PRUNE_THRESHOLD }
    }

    /// Returns the lowest interval, or `None` if the set is empty.
    pub(super) fn first(&self) -> Option<Range<Offset>> {
        self.intervals.first_key_value().map(|(end, start)| *start..*end)
    }

    /// Removes an offset. Returns whether it was in the set.
    pub(super) fn take(&mut self, offset: Offset) -> bool {
        let mut above = self.intervals.range_mut((Bound::Excluded(offset), Bound::Unbounded));
        let Some((&end, start)) = above.next().filter(|(_, start)| **start <= offset) else {
            return false;
        };

        let start = std::mem::replace(start, offset.next());
        if offset.next() == end {
            self.intervals.remove(&end);
        }
        if start < offset {
            self.intervals.insert(offset, start);
        }
        true
    }

    /// Removes the offsets of the lowest interval that are below `offset`.
    pub(super) fn skip_to(&mut self, offset: Offset) {
        match self.intervals.first_entry() {
            Some(first) if *first.key() <= offset => _ = first.remove(),
            Some(mut first) => *first.get_mut() = offset.max(*first.get()),
            None => {}
        }
    }

    /// Removes the intervals in which compaction has left no record, once there are many intervals.
    /// `first_from` returns the offset of the first record at or after an offset.
    pub(super) fn prune(
        &mut self,
        mut first_from: impl FnMut(Offset) -> Result<Option<Offset>, Error>,
    ) -> Result<(), Error> {
        if self.intervals.len() < self.prune_at {
            return Ok(());
        }
        for (end, start) in self.intervals.clone() {
            if first_from(start)?.is_none_or(|first| first >= end) {
                self.intervals.remove(&end);
            }
        }
        self.prune_at = PRUNE_THRESHOLD.max(2 * self.intervals.len());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_offset_is_taken_once_in_any_order() {
        let mut remaining = OffsetSet::new(Offset(2)..Offset(8));
        let taken = [1, 2, 4, 4, 7, 8, 2, 5].map(|offset| remaining.take(Offset(offset)));
        assert_eq!(taken, [false, true, true, false, true, false, false, true]);
        assert_eq!(remaining.first(), Some(Offset(3)..Offset(4)));
        remaining.skip_to(Offset(4));
        assert_eq!(remaining.first(), Some(Offset(6)..Offset(7)));
        assert!(remaining.take(Offset(6)) && remaining.first().is_none());
    }

    #[test]
    fn the_gaps_of_a_compacted_partition_do_not_accumulate() {
        let mut remaining = OffsetSet::new(Offset(0)..Offset(20_000));
        for offset in (2..20_000).step_by(2) {
            assert!(remaining.take(Offset(offset)));
            remaining.prune(|from| Ok(Some(Offset(from.0.next_multiple_of(2))))).unwrap();
            assert!(remaining.intervals.len() <= PRUNE_THRESHOLD);
        }
        assert!(remaining.take(Offset(0)), "a parked record remains");
    }
}
