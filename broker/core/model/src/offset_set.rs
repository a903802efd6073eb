//! A set of offsets that is stored as ranges of consecutive offsets.

use std::ops::Range;

use crate::{ChunkMap, Offset};

/// A set of offsets, stored as ranges. Its memory grows with the number of ranges, and cloning
/// takes constant time.
#[derive(Debug, Clone, Default)]
pub struct OffsetSet {
    /// The start of each range, by its exclusive end. No two ranges overlap or are adjacent.
    starts: ChunkMap<Offset, Offset>,
    /// The number of offsets in all ranges together.
    len: u64,
}

impl OffsetSet {
    /// Returns the number of ranges in the set, which determines its memory use.
    pub fn range_count(&self) -> usize {
        self.starts.len()
    }

    /// Returns the highest offset in the set, or `None` if the set is empty.
    pub fn last(&self) -> Option<Offset> {
        self.starts.last_key().map(|end| Offset(end.0 - 1))
    }

    /// Iterates in order over the ranges that contain `from` or later offsets. The first range may
    /// start before `from`.
    pub fn ranges(&self, from: Offset) -> impl Iterator<Item = Range<Offset>> {
        self.starts.range(from.next()..).map(|(end, start)| *start..*end)
    }

    /// Returns the range of the set that contains `offset`, if there is one.
    pub fn range_of(&self, offset: Offset) -> Option<Range<Offset>> {
        self.ranges(offset).next().filter(|range| range.start <= offset)
    }

    /// Returns whether the set contains `offset`.
    pub fn contains(&self, offset: Offset) -> bool {
        self.range_of(offset).is_some()
    }

    /// Returns the first offset at or after `from` that is not in the set.
    pub fn skip(&self, from: Offset) -> Offset {
        self.range_of(from).map_or(from, |range| range.end)
    }

    /// Returns how many offsets within `offsets` are not in the set. It visits only the set's
    /// ranges outside of `offsets`.
    pub fn count_absent(&self, offsets: Range<Offset>) -> u64 {
        let Range { start, end } = offsets;
        let end = end.max(start);

        let ranges_before = self.ranges(Offset::ZERO).take_while(|range| range.start < start);
        let present_before: u64 =
            ranges_before.map(|range| range.start.distance_to(range.end.min(start))).sum();
        let present_after: u64 =
            self.ranges(end).map(|range| range.start.max(end).distance_to(range.end)).sum();
        let present_within = self.len - present_before - present_after;
        start.distance_to(end) - present_within
    }

    /// Starting at `from`, counts `count` offsets that are not in the set, and returns the offset
    /// after the last of them.
    pub fn after_absent(&self, mut from: Offset, mut count: u64) -> Offset {
        for range in self.ranges(from) {
            let absent = from.distance_to(range.start);
            if absent >= count {
                break;
            }
            count -= absent;
            from = range.end;
        }
        Offset(from.0.saturating_add(count))
    }

    /// Adds the offsets of `new`, merging it with the ranges that it overlaps or adjoins. Returns
    /// the starts of these ranges followed by the start of `new`, or nothing if the set already had
    /// all of the offsets.
    pub fn insert(&mut self, new: Range<Offset>) -> Vec<Offset> {
        if self.skip(new.start) >= new.end {
            return Vec::new();
        }

        let touched = self.starts.range(new.start..).take_while(|(_, start)| **start <= new.end);
        let touched = Vec::from_iter(touched.map(|(end, start)| *start..*end));
        let start = touched.first().map_or(new.start, |first| first.start.min(new.start));
        let end = touched.last().map_or(new.end, |last| last.end.max(new.end));

        for range in &touched {
            self.remove_range_at(range.start);
        }
        self.starts.insert(end, start);
        self.len += start.distance_to(end);
        touched.iter().map(|range| range.start).chain([new.start]).collect()
    }

    /// Removes the range that starts exactly at `start`, if there is one.
    pub fn remove_range_at(&mut self, start: Offset) {
        if let Some(range) = self.range_of(start).filter(|range| range.start == start) {
            self.starts.remove(&range.end);
            self.len -= start.distance_to(range.end);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_equals_a_set_of_single_offsets(
            ranges in prop::collection::vec((0..40_u64, 0..6_u64), 0..12),
            from in 0..50_u64,
            count in 0..20_u64,
        ) {
            let mut set = OffsetSet::default();
            let mut model = BTreeSet::new();
            for (start, length) in ranges {
                let before = model.len();
                model.extend(start..start + length);
                let starts = set.insert(Offset(start)..Offset(start + length));
                prop_assert_eq!(starts.is_empty(), model.len() == before);
            }
            let absent = || (from..).filter(|offset| !model.contains(offset));
            let starts = model.iter().filter(|at| **at == 0 || !model.contains(&(**at - 1)));
            prop_assert_eq!(set.range_count(), starts.count());
            prop_assert_eq!(set.last(), model.last().copied().map(Offset));
            prop_assert_eq!(Some(set.skip(Offset(from)).0), absent().next());
            let within = absent().take_while(|offset| *offset < from + count).count() as u64;
            prop_assert_eq!(set.count_absent(Offset(from)..Offset(from + count)), within);
            let after = absent().take(count as usize).last().map_or(from, |last| last + 1);
            prop_assert_eq!(set.after_absent(Offset(from), count), Offset(after));
        }
    }
}
