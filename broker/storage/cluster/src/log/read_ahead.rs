//! Batches that were read from the database ahead of consumers.
//!
//! A read that misses scans a *window* of offsets. Windows start small, and double while a consumer
//! reads sequentially and the budget has room. They hold only durable batches, which never change,
//! except that compaction removes superseded records.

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
/// Windows expire, so that consumers that have left do not occupy the budget.
const LIFETIME: Duration = Duration::from_secs(30);
/// The minimum charge for a window, which bounds their number.
const CHARGE_MIN: usize = 16 << 10;
/// Maximum growth of the scanned range from one window to the next.
const GROWTH_MAX: u64 = 16;

/// A partition of the log with this cache ID.
pub(super) type Source = (u64, PartitionId);

/// The size of a window.
#[derive(Debug, Clone, Copy)]
pub(super) struct Extent {
    /// The intended size of its batches.
    pub(super) bytes: usize,
    /// The size that its range had when it was appended; larger than `bytes` after compaction.
    pub(super) appended_bytes: u64,
    /// The number of invalidations before it was planned.
    invalidations: u64,
}

/// All batches of a partition that end in a range of offsets.
#[derive(Debug)]
pub(super) struct Window {
    pub(super) offsets: Range<Offset>,
    batches: Vec<StoredBatch>,
    extent: Extent,
    bytes: usize,
    created: Instant,
}

impl Window {
    pub(super) fn new(offsets: Range<Offset>, batches: Vec<StoredBatch>, extent: Extent) -> Self {
        let bytes = batches.iter().map(memory_bytes).sum();
        Self { offsets, batches, extent, bytes, created: Instant::now() }
    }

    /// The batches, starting with the one that contains `from`.
    pub(super) fn batches_from(&self, from: Offset) -> &[StoredBatch] {
        &self.batches[self.batches.partition_point(|stored| stored.envelope.end_offset() <= from)..]
    }

    fn charge(&self) -> usize {
        self.bytes.max(CHARGE_MIN)
    }
}

/// The windows of all logs of a broker.
#[derive(Debug)]
pub(super) struct ReadAhead {
    state: Mutex<State>,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct State {
    /// By their end offsets.
    windows: BTreeMap<(Source, Offset), Arc<Window>>,
    bytes: usize,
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

    /// The window that contains an offset.
    pub(super) fn get(&self, source: Source, offset: Offset) -> Option<Arc<Window>> {
        let state = self.state.lock();
        let mut later = state.windows.range((source, offset.next())..=(source, Offset(u64::MAX)));
        let (_, window) = later.find(|(_, window)| window.offsets.start <= offset)?;
        (window.created.elapsed() < LIFETIME).then(|| Arc::clone(window))
    }

    /// Sizes the window that follows `previous`, for a read of `wanted` bytes.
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

    /// The window that ends at an offset.
    pub(super) fn ending_at(&self, source: Source, end: Offset) -> Option<Arc<Window>> {
        self.state.lock().windows.get(&(source, end)).cloned()
    }

    /// Replaces the window that ends at `previous_end`, if the new one fits into the budget.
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

    /// Removes the windows of a partition. Those that are being scanned will not be inserted.
    pub(super) fn invalidate(&self, source: Source) {
        let state = &mut *self.state.lock();
        state.invalidations += 1;
        state.windows.retain(|(own, _), _| *own != source);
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
