//! A cache of the entries of module state that were recently read from disk. All lanes of the
//! process share it.

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::layer::InlineKey;

/// The memory of a cached entry besides its key and value, in bytes: its part of the cache's table,
/// and its allocations.
const ENTRY_BYTES: u64 = 176;

/// The recently read values, by an ID of their lane and by their key. A lane gets a new ID when its
/// state is rebuilt. A cached value of `None` means that the key is known to be absent.
pub(super) struct Hot(Cache<(u64, InlineKey), Option<Bytes>, Memory>);

/// Weighs a cached entry by its memory.
#[derive(Clone)]
struct Memory;

impl Weighter<(u64, InlineKey), Option<Bytes>> for Memory {
    fn weight(&self, (_, key): &(u64, InlineKey), value: &Option<Bytes>) -> u64 {
        ENTRY_BYTES + (key.len() + value.as_ref().map_or(0, Bytes::len)) as u64
    }
}

impl Hot {
    pub(super) fn new(bytes: u64) -> Self {
        let entries_max = usize::try_from(bytes / ENTRY_BYTES).unwrap_or(usize::MAX);
        Self(Cache::with_weighter(entries_max, bytes, Memory))
    }

    /// Returns the cached result of reading a key, which may be that it has no value; `None` if no
    /// result is cached.
    pub(super) fn get(&self, lane: u64, key: &[u8]) -> Option<Option<Bytes>> {
        self.0.get(&(lane, key.into()))
    }

    pub(super) fn insert(&self, lane: u64, key: &[u8], value: Option<Bytes>) {
        self.0.insert((lane, key.into()), value);
    }

    pub(super) fn remove(&self, lane: u64, key: &[u8]) {
        self.0.remove(&(lane, key.into()));
    }
}
