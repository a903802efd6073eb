//! Sparse indexes of the timestamps in partitions, which lookups by time build as they scan.
//!
//! Producers choose timestamps freely, so a partition is not sorted by them, and a lookup must
//! scan. To skip most of it next time, an index divides the partition into *spans* of offsets, each
//! with a *bound*: an **upper bound** of its timestamps. Retention and compaction only remove
//! records, so a bound stays valid. A scan of a span makes its bound exact again.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;

use logmill_model::{Offset, Timestamp};
use lru::LruCache;
use parking_lot::Mutex;

/// The maximum number of indexes that a shard keeps. The least recently used one is evicted.
const INDEXES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");
/// The maximum number of spans in an index. Beyond that, neighboring spans are merged.
const SPANS_MAX: usize = 512;
/// The bound of a span that was never scanned, and so may have any timestamp.
const UNKNOWN: Option<Timestamp> = Some(Timestamp(u64::MAX));

/// Identifies the index of one partition.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct TimeIndexKey {
    pub(crate) topic_id: u64,
    pub(crate) partition: u32,
    /// Whether the indexed timestamps are the times of appending, rather than those of the producers.
    pub(crate) uses_append_time: bool,
}

/// The most recently used indexes of a shard.
pub(crate) struct TimeIndexes(Mutex<LruCache<TimeIndexKey, Arc<Mutex<TimeIndex>>>>);

impl Default for TimeIndexes {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(INDEXES_MAX)))
    }
}

impl TimeIndexes {
    /// Returns the index of a partition, which is empty if none is cached.
    pub(crate) fn get(&self, key: TimeIndexKey) -> Arc<Mutex<TimeIndex>> {
        Arc::clone(self.0.lock().get_or_insert(key, Arc::default))
    }
}

/// The index of one partition. Maps the first offset of each span to its bound, which is `None` if
/// the span has no records. A span ends where the next begins, and the last one never ends.
#[derive(Default)]
pub(crate) struct TimeIndex(BTreeMap<Offset, Option<Timestamp>>);

impl TimeIndex {
    /// Returns the offset from which to scan for the first record in `range` with a timestamp of at
    /// least `time`, or `None` if there is certainly no such record.
    pub(crate) fn first(&self, range: Range<Offset>, time: Timestamp) -> Option<Offset> {
        self.spans(range).find(|(_, bound)| *bound >= Some(time)).map(|(start, _)| start)
    }

    /// An upper bound of the timestamps in `range`, or `None` if it certainly has no records.
    pub(crate) fn highest(&self, range: Range<Offset>) -> Option<Timestamp> {
        self.spans(range).filter_map(|(_, bound)| bound).max()
    }

    /// Makes a scanned range one span, whose bound is its `highest` timestamp, or `None` if it has
    /// no records.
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

    /// Merges the two neighboring spans that together are the narrowest. The boundary at `kept` is
    /// never removed, since it records the progress of a scan.
    fn merge(&mut self, kept: Offset) {
        let starts: Vec<Offset> = self.0.keys().copied().collect();
        let pairs = starts.windows(3).filter(|starts| starts[1] != kept);
        if let Some(starts) = pairs.min_by_key(|starts| starts[0].distance_to(starts[2])) {
            let bound = self.bound(starts[0]).max(self.bound(starts[1]));
            self.0.remove(&starts[1]);
            self.0.insert(starts[0], bound);
        }
    }

    /// The bound of the span that contains an offset.
    fn bound(&self, offset: Offset) -> Option<Timestamp> {
        self.0.range(..=offset).next_back().map_or(UNKNOWN, |(_, bound)| *bound)
    }

    /// The first offset and the bound of each span that overlaps `range`. The first span is cut to
    /// begin with the range.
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
