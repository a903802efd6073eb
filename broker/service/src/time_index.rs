//! Sparse indexes of the timestamps in partitions, which lookups build as they scan.
//!
//! An index divides a partition into spans, each with an **upper bound** of its timestamps. Retention and
//! compaction only remove records, so a bound stays valid. A scan of a span makes its bound exact again.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;

use logmill_model::{Offset, Timestamp};
use lru::LruCache;
use parking_lot::Mutex;

/// The maximum number of indexes of a shard.
const INDEXES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");
/// The maximum number of spans of an index.
const SPANS_MAX: usize = 512;
/// The bound of records that were not scanned.
const UNKNOWN: Option<Timestamp> = Some(Timestamp(u64::MAX));

/// A topic's ID, a partition, and whether the timestamps are append times.
type Key = (u64, u32, bool);

/// The most recently used indexes of a shard.
pub(crate) struct TimeIndexes(Mutex<LruCache<Key, Arc<Mutex<TimeIndex>>>>);

impl Default for TimeIndexes {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(INDEXES_MAX)))
    }
}

impl TimeIndexes {
    pub(crate) fn get(&self, key: Key) -> Arc<Mutex<TimeIndex>> {
        Arc::clone(self.0.lock().get_or_insert(key, Arc::default))
    }
}

/// The bound of each span, by its first offset; None if it has no records. The last span is endless.
#[derive(Default)]
pub(crate) struct TimeIndex(BTreeMap<Offset, Option<Timestamp>>);

impl TimeIndex {
    /// Where to scan for the first record of a range with at least this timestamp.
    pub(crate) fn first(&self, range: Range<Offset>, time: Timestamp) -> Option<Offset> {
        self.spans(range).find(|(_, bound)| *bound >= Some(time)).map(|(start, _)| start)
    }

    /// The upper bound of a range's timestamps.
    pub(crate) fn highest(&self, range: Range<Offset>) -> Option<Timestamp> {
        self.spans(range).filter_map(|(_, bound)| bound).max()
    }

    /// Records the highest timestamp of a range.
    pub(crate) fn set(&mut self, range: Range<Offset>, highest: Option<Timestamp>) {
        if range.is_empty() {
            return;
        }
        let after = self.bound(range.end);
        self.0.retain(|start, _| !range.contains(start));
        self.0.extend([(range.start, highest), (range.end, after)]);
        for _ in SPANS_MAX..self.0.len() {
            self.merge(range.end);
        }
    }

    /// Joins the two narrowest neighbors. The boundary `kept` holds the progress of a scan.
    fn merge(&mut self, kept: Offset) {
        let starts: Vec<Offset> = self.0.keys().copied().collect();
        let pairs = starts.windows(3).filter(|starts| starts[1] != kept);
        if let Some(starts) = pairs.min_by_key(|starts| starts[0].distance_to(starts[2])) {
            let bound = self.bound(starts[0]).max(self.bound(starts[1]));
            self.0.remove(&starts[1]);
            self.0.insert(starts[0], bound);
        }
    }

    fn bound(&self, offset: Offset) -> Option<Timestamp> {
        self.0.range(..=offset).next_back().map_or(UNKNOWN, |(_, bound)| *bound)
    }

    fn spans(&self, range: Range<Offset>) -> impl Iterator<Item = (Offset, Option<Timestamp>)> {
        let later = self.0.range(range.start.next()..).map(|(start, bound)| (*start, *bound));
        let spans = std::iter::once((range.start, self.bound(range.start))).chain(later);
        spans.take_while(move |(start, _)| *start < range.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Looks up a time, one record for each read. Returns the offset and the number of reads.
    fn find(index: &mut TimeIndex, times: &[u64], time: u64) -> (Option<usize>, usize) {
        let all = Offset(0)..Offset(times.len() as u64);
        for reads in 0..=times.len() {
            let Some(from) = index.first(all.clone(), Timestamp(time)) else {
                return (None, reads);
            };
            let at = usize::try_from(from.0).unwrap();
            index.set(from..from.next(), Some(Timestamp(times[at])));
            if times[at] >= time {
                return (Some(at), reads + 1);
            }
        }
        panic!("the scan makes no progress");
    }

    #[test]
    fn a_bounded_index_finds_unordered_times_with_few_reads() {
        let mut times: Vec<u64> = (0..2000).map(|at| at * 10 + at * 7919 % 300).collect();
        let mut index = TimeIndex::default();
        assert_eq!(find(&mut index, &times, 1 << 40), (None, 2000));
        assert_eq!(find(&mut index, &times, 1 << 40), (None, 0));
        let highest = times.iter().copied().max().map(Timestamp);
        assert_eq!(index.highest(Offset(0)..Offset(2000)), highest);
        // As if compaction had removed them.
        times[1000..1004].fill(0);
        for time in (0..21_000).step_by(97) {
            let (found, reads) = find(&mut index, &times, time);
            assert_eq!(found, times.iter().position(|other| *other >= time));
            assert!(reads <= 64 && index.0.len() <= SPANS_MAX, "{reads} reads");
        }
    }
}
