//! The entries that were recently read from disk, for all lanes of the process.

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::layers::{InlineKey, memory};

/// Values by the ID of a lane's layers and their key. A value of `None` means that the key is absent.
pub(super) struct Hot(Cache<(u64, InlineKey), Option<Bytes>, Memory>);

#[derive(Clone)]
struct Memory;

impl Weighter<(u64, InlineKey), Option<Bytes>> for Memory {
    fn weight(&self, (_, key): &(u64, InlineKey), value: &Option<Bytes>) -> u64 {
        memory(key, value.as_deref().unwrap_or_default())
    }
}

impl Hot {
    pub(super) fn new(bytes: u64) -> Self {
        let entries_max = usize::try_from(bytes / memory(&[], &[])).unwrap_or(usize::MAX);
        Self(Cache::with_weighter(entries_max, bytes, Memory))
    }

    pub(super) fn get(&self, lane: u64, key: &[u8]) -> Option<Option<Bytes>> {
        self.0.get(&(lane, InlineKey::from_slice(key)))
    }

    pub(super) fn insert(&self, lane: u64, key: &[u8], value: Option<Bytes>) {
        self.0.insert((lane, InlineKey::from_slice(key)), value);
    }

    pub(super) fn remove(&self, lane: u64, key: &[u8]) {
        self.0.remove(&(lane, InlineKey::from_slice(key)));
    }
}
