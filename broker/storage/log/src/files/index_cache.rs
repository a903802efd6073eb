//! A cache of the indexes of sealed log files, limited in bytes. It holds the *points* of one
//! partition in one file as a unit; each point locates a few adjacent batches.

use std::sync::Arc;

use logmill_model::PartitionId;
use lru::LruCache;
use parking_lot::Mutex;

use super::index::IndexEntry;

/// Memory overhead per cache entry, in bytes.
const OVERHEAD_BYTES: usize = 192;

/// The ID of a log file, and a partition in it.
type Key = (u64, PartitionId);

#[derive(Debug)]
struct State {
    points: LruCache<Key, Arc<[IndexEntry]>>,
    bytes: usize,
}

/// The cached index points, by file and partition. The least recently used ones are evicted first.
#[derive(Debug)]
pub(crate) struct IndexCache {
    state: Mutex<State>,
    bytes_max: usize,
}

impl IndexCache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { state: Mutex::new(State { points: LruCache::unbounded(), bytes: 0 }), bytes_max }
    }

    pub(crate) fn get(&self, file: u64, partition: PartitionId) -> Option<Arc<[IndexEntry]>> {
        self.state.lock().points.get(&(file, partition)).cloned()
    }

    /// Caches a partition's points in the file with the ID `file`, unless they exceed the whole
    /// cache, and returns them.
    pub(crate) fn put(
        &self,
        file: u64,
        partition: PartitionId,
        points: Vec<IndexEntry>,
    ) -> Arc<[IndexEntry]> {
        let points: Arc<[IndexEntry]> = points.into();
        let bytes = cost(&points);
        if bytes > self.bytes_max {
            return points;
        }
        let mut state = self.state.lock();
        state.bytes += bytes;
        if let Some(replaced) = state.points.put((file, partition), Arc::clone(&points)) {
            state.bytes -= cost(&replaced);
        }
        while state.bytes > self.bytes_max
            && let Some((_, evicted)) = state.points.pop_lru()
        {
            state.bytes -= cost(&evicted);
        }
        points
    }
}

/// The memory in bytes that a cache entry with these points takes.
fn cost(points: &[IndexEntry]) -> usize {
    OVERHEAD_BYTES + size_of_val(points)
}

#[cfg(test)]
mod tests {
    use logmill_model::{Offset, Timestamp, TopicId};

    use super::*;

    fn points(count: u64) -> Vec<IndexEntry> {
        let point = |n| IndexEntry {
            base: Offset(n),
            time: Timestamp(n),
            position: 0,
            bytes: 1,
            batch_bytes: 1,
        };
        (0..count).map(point).collect()
    }

    #[test]
    fn the_least_recently_used_points_are_dropped_and_the_size_stays_limited() {
        let partition = PartitionId::new(TopicId(32), 0);
        let ten = OVERHEAD_BYTES + 10 * size_of::<IndexEntry>();
        let cache = IndexCache::new(3 * ten);
        for file in 0..3 {
            cache.put(file, partition, points(10));
        }
        assert_eq!(cache.get(0, partition).unwrap().len(), 10);
        cache.put(3, partition, points(10));
        assert!(cache.get(1, partition).is_none());
        for file in [0, 2, 3] {
            assert!(cache.get(file, partition).is_some(), "{file}");
        }
        cache.put(3, partition, points(9));
        assert_eq!(cache.state.lock().bytes, 3 * ten - size_of::<IndexEntry>());
        assert_eq!(cache.put(4, partition, points(1000)).len(), 1000);
        assert!(cache.get(4, partition).is_none(), "larger than all the cache");
        let state = cache.state.lock();
        assert_eq!(state.points.len(), 3);
    }
}
