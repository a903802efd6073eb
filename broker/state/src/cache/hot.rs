//! The entries that were recently read from disk, for all lanes of the process.

use std::collections::HashMap;

use bytes::Bytes;
use parking_lot::Mutex;

use super::layers::memory;

/// Entries in two generations: when the young one is full, the old one is dropped, and a hit makes
/// an entry young. A value of `None` means that the key is absent.
pub(super) struct Hot {
    generation_bytes: u64,
    generations: Mutex<Generations>,
}

type Generation = HashMap<Vec<u8>, Option<Bytes>>;

#[derive(Default)]
struct Generations {
    young: Generation,
    young_bytes: u64,
    old: Generation,
}

fn key_of(lane: u64, key: &[u8]) -> Vec<u8> {
    [&lane.to_be_bytes()[..], key].concat()
}

impl Hot {
    pub(super) fn new(bytes: u64) -> Self {
        Self { generation_bytes: bytes / 2, generations: Mutex::default() }
    }

    pub(super) fn get(&self, lane: u64, key: &[u8]) -> Option<Option<Bytes>> {
        let key = key_of(lane, key);
        let mut generations = self.generations.lock();
        if let Some(value) = generations.young.get(&key) {
            return Some(value.clone());
        }
        let value = generations.old.remove(&key)?;
        generations.insert(key, value.clone(), self.generation_bytes);
        Some(value)
    }

    pub(super) fn insert(&self, lane: u64, key: &[u8], value: Option<Bytes>) {
        let key = key_of(lane, key);
        let mut generations = self.generations.lock();
        generations.remove(&key);
        generations.insert(key, value, self.generation_bytes);
    }

    /// Replaces the value of a key, if it is here.
    pub(super) fn update(&self, lane: u64, key: &[u8], value: Option<&Bytes>) {
        let key = key_of(lane, key);
        let mut generations = self.generations.lock();
        if generations.remove(&key) {
            generations.insert(key, value.cloned(), self.generation_bytes);
        }
    }
}

impl Generations {
    fn remove(&mut self, key: &[u8]) -> bool {
        let Some(value) = self.young.remove(key) else { return self.old.remove(key).is_some() };
        self.young_bytes -= memory(key, value.as_ref());
        true
    }

    /// Adds a key that is in neither generation.
    fn insert(&mut self, key: Vec<u8>, value: Option<Bytes>, bytes_max: u64) {
        let bytes = memory(&key, value.as_ref());
        if bytes > bytes_max {
            return;
        }
        if self.young_bytes + bytes > bytes_max {
            self.old = std::mem::take(&mut self.young);
            self.young_bytes = 0;
        }
        self.young_bytes += bytes;
        self.young.insert(key, value);
    }
}
