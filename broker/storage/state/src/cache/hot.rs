//! The entries that were recently read from disk, for all lanes of the process.

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::layer::InlineKey;

/// The memory of an entry besides its key and value: its part of the cache, and its allocations.
const ENTRY_BYTES: u64 = 176;

/// Values by the ID of a lane's layers and their key. A value of `None` means that the key is absent.
pub(super) struct Hot(Cache<(u64, InlineKey), Option<Bytes>, Memory>);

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
