//! A cache of the batches that were read from a shard's database ahead of consumers.
//!
//! A read that misses the cache scans a *window*: a range of one partition's offsets. Windows start
//! small, and double while a consumer reads sequentially and the memory budget has room. They hold
//! only durable batches, which never change, except that compaction removes superseded records. A
//! partition's windows can be *invalidated* for that reason.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use logmill_log::StoredBatch;
use logmill_model::{Offset, PartitionId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::memory_bytes;

const WINDOW_BYTES_MIN: usize = 64 << 10;
pub(super) const WINDOW_BYTES_MAX: usize = 4 << 20;
/// How long a window stays cached, so that consumers that have left do not occupy the budget.
const LIFETIME: Duration = Duration::from_secs(30);
/// The fewest bytes that a window counts for in the budget, which bounds the number of windows.
const CHARGE_MIN: usize = 16 << 10;
/// The largest factor by which the scanned range of a compacted partition grows from one window to
/// the next.
const GROWTH_MAX: u64 = 16;

/// Identifies a partition among all logs of a broker: the number that distinguishes its log in the
/// shared caches, and the partition's ID.
pub(super) type Source = (u64, PartitionId);

/// The planned size of a window.
#[derive(Debug, Clone, Copy)]
pub(super) struct Extent {
    /// The intended total size of the window's batches.
    pub(super) bytes: usize,
    /// The total size of the batches in the window's range of offsets when they were appended. This
    /// exceeds their present size if compaction has removed records.
    pub(super) appended_bytes: u64,
    /// The cache's count of invalidations when the window was planned. If it has changed since, the
    /// window is not cached.
    invalidations: u64,
}

/// All batches of a partition whose last offset is in a given range.
#[derive(Debug)]
pub(super) struct Window {
    pub(super) offsets: Range<Offset>,
    batches: Vec<StoredBatch>,
    extent: Extent,
    /// The memory that the batches take.
    bytes: usize,
    created: Instant,
}

impl Window {
    pub(super) fn new(offsets: Range<Offset>, batches: Vec<StoredBatch>, extent: Extent) -> Self {
        let bytes = batches.iter().map(memory_bytes).sum();
        Self { offsets, batches, extent, bytes, created: Instant::now() }
    }

    /// The window's batches, starting with the one that contains the offset `from`, or else the
    /// next one.
    pub(super) fn batches_from(&self, from: Offset) -> &[StoredBatch] {
        &self.batches[self.batches.partition_point(|stored| stored.envelope.end_offset() <= from)..]
    }

    /// The bytes that the window counts for in the memory budget.
    fn charge(&self) -> usize {
        self.bytes.max(CHARGE_MIN)
    }
}

/// The cached windows of all logs of a broker, within one memory budget.
#[derive(Debug)]
pub(super) struct ReadAhead {
    state: Mutex<State>,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct State {
    /// The cached windows, by partition and end offset.
    windows: BTreeMap<(Source, Offset), Arc<Window>>,
    /// The total that the cached windows count for in the budget.
    bytes: usize,
    /// The number of invalidations so far, of any partition.
    invalidations: u64,
}

impl State {
    fn remove_expired(&mut self) {
        let now = Instant::now();
        self.windows.retain(|_, window| now < window.created + LIFETIME);
        self.bytes = self.windows.values().map(|window| window.charge()).sum();
    }

    fn remove(&mut self, source: Source, end: Offset) {
        self.bytes -= self.windows.remove(&(source, end)).map_or(0, |window| window.charge());
    }
}

impl ReadAhead {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { state: Mutex::default(), bytes_max }
    }

    /// Returns an unexpired window of the partition that contains `offset`, if one is cached.
    pub(super) fn get(&self, source: Source, offset: Offset) -> Option<Arc<Window>> {
        let state = self.state.lock();
        let mut later = state.windows.range((source, offset.next())..=(source, Offset(u64::MAX)));
        let (_, window) = later.find(|(_, window)| window.offsets.start <= offset)?;
        (window.created.elapsed() < LIFETIME).then(|| Arc::clone(window))
    }

    /// Plans the size of a window for a read of `wanted` bytes. `previous` is the window that
    /// directly precedes it, if the consumer reads sequentially.
    pub(super) fn plan(&self, previous: Option<&Window>, wanted: usize) -> Extent {
        let (free, invalidations) = {
            let state = self.state.lock();
            (self.bytes_max - state.bytes, state.invalidations)
        };
        let ahead = previous.map_or(0, |previous| (2 * previous.extent.bytes).min(free / 4));
        let bytes = wanted.max(ahead).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);

        // Expect compaction to have removed the same proportion as from the previous window.
        let sparse = previous.map_or(0, |previous| {
            let appended = previous.extent.appended_bytes;
            let ratio = appended / previous.bytes.max(1) as u64;
            ratio.saturating_mul(bytes as u64).min(appended.saturating_mul(GROWTH_MAX))
        });
        Extent { bytes, appended_bytes: sparse.max(bytes as u64), invalidations }
    }

    /// Returns the partition's cached window that ends at the offset `end`, if there is one.
    pub(super) fn ending_at(&self, source: Source, end: Offset) -> Option<Arc<Window>> {
        self.state.lock().windows.get(&(source, end)).cloned()
    }

    /// Removes the partition's window that ends at `previous_end`, and caches `window` in its
    /// place. It is not cached if it exceeds the budget, or if there was an invalidation since it
    /// was planned.
    pub(super) fn insert(&self, source: Source, previous_end: Offset, window: &Arc<Window>) {
        let state = &mut *self.state.lock();
        state.remove_expired();
        state.remove(source, previous_end);
        state.remove(source, window.offsets.end);
        let is_current = window.extent.invalidations == state.invalidations;
        if is_current && state.bytes + window.charge() <= self.bytes_max {
            state.bytes += window.charge();
            state.windows.insert((source, window.offsets.end), Arc::clone(window));
        }
    }

    /// Removes all windows of a partition. No window that is being scanned at the moment will be
    /// cached either.
    pub(super) fn invalidate(&self, source: Source) {
        let state = &mut *self.state.lock();
        state.invalidations += 1;
        state.windows.retain(|(window_source, _), _| *window_source != source);
        state.remove_expired();
    }

    /// Frees the memory of expired windows.
    pub(super) fn remove_expired(&self) {
        self.state.lock().remove_expired();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_invalidation_also_covers_a_window_that_is_being_scanned() {
        let cache = ReadAhead::new(CHARGE_MIN);
        let source = (0, PartitionId::SEGMENTS);
        let scan = || Arc::new(Window::new(Offset(5)..Offset(9), Vec::new(), cache.plan(None, 1)));
        cache.insert(source, Offset(5), &scan());
        let stale = scan();
        cache.invalidate(source);
        assert!(cache.get(source, Offset(5)).is_none());
        cache.insert(source, Offset(5), &stale);
        assert!(cache.get(source, Offset(5)).is_none());
        cache.insert(source, Offset(5), &scan());
        assert!(cache.get(source, Offset(5)).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn windows_stay_within_the_budget_and_expire() {
        let cache = ReadAhead::new(3 * CHARGE_MIN);
        let source = |log| (log, PartitionId::SEGMENTS);
        let extent = cache.plan(None, 1);
        let window = || Arc::new(Window::new(Offset(5)..Offset(9), Vec::new(), extent));
        for log in 0..5 {
            cache.insert(source(log), Offset(5), &window());
        }
        assert_eq!((0..5).filter(|log| cache.get(source(*log), Offset(5)).is_some()).count(), 3);
        assert!([4, 9].iter().all(|offset| cache.get(source(0), Offset(*offset)).is_none()));
        tokio::time::advance(LIFETIME).await;
        assert!(cache.get(source(0), Offset(5)).is_none());
        cache.insert(source(4), Offset(5), &window());
        assert!(cache.get(source(4), Offset(8)).is_some());
    }
}
