//! The changes of one lane that are not on disk, and how they are merged with older entries.

use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use itertools::Itertools as _;

use super::disk::Disk;
use super::{Change, KeyRange, StateChange, StateChanges};

/// The memory of an entry besides its key and value: its part of a map, and two allocations.
const ENTRY_BYTES: usize = 176;

/// The memory of an entry, in bytes.
pub(super) fn memory(key: &[u8], value: Option<&Bytes>) -> u64 {
    (ENTRY_BYTES + key.len() + value.map_or(0, Bytes::len)) as u64
}

/// The state of a lane, newest first.
pub(super) struct Layers {
    /// Identifies the lane's hot entries. A lane that is rebuilt gets a new one.
    pub(super) id: u64,
    /// Counts the beginnings and ends of flushes.
    pub(super) epoch: u64,
    /// `existed` tells whether the layers below have a value.
    pub(super) changed: StateChanges,
    /// The memory of `changed`.
    pub(super) memory: u64,
    pub(super) flushing: Option<Arc<StateChanges>>,
    pub(super) disk: Option<Arc<Disk>>,
    /// The cost of all entries.
    pub(super) bytes: u64,
}

impl Layers {
    pub(super) fn new(disk: Option<Arc<Disk>>) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Relaxed);
        let changed = StateChanges::new();
        Self { id, epoch: 0, changed, memory: 0, flushing: None, disk, bytes: 0 }
    }

    /// Changes whenever the meaning of the disk's contents may have.
    pub(super) fn version(&self) -> (u64, u64) {
        (self.id, self.epoch)
    }

    /// The change of a key that is not on disk.
    pub(super) fn get(&self, key: &[u8]) -> Option<&StateChange> {
        self.changed.get(key).or_else(|| self.flushing.as_ref()?.get(key))
    }

    pub(super) fn put(&mut self, key: Bytes, change: StateChange) {
        let StateChange { value, existed } = change;
        match self.changed.entry(key) {
            Entry::Occupied(mut entry) => {
                self.memory -= memory(entry.key(), entry.get().value.as_ref());
                if value.is_some() || entry.get().existed {
                    self.memory += memory(entry.key(), value.as_ref());
                    entry.get_mut().value = value;
                } else {
                    entry.remove();
                }
            }
            Entry::Vacant(entry) => {
                let existed = existed && (self.disk.is_some() || self.flushing.is_some());
                if value.is_some() || existed {
                    self.memory += memory(entry.key(), value.as_ref());
                    entry.insert(StateChange { value, existed });
                }
            }
        }
    }

    /// The changes in a range that are not on disk, up to a [`page`].
    pub(super) fn page(&self, range: KeyRange<'_>, max: usize, bytes_max: usize) -> Vec<Change> {
        let copy = |(key, change): (&Bytes, &StateChange)| (key.clone(), change.value.clone());
        let changed = self.changed.range::<[u8], _>(range).map(copy);
        let flushing = self.flushing.iter().flat_map(|changes| changes.range::<[u8], _>(range));
        page(merge(changed, flushing.map(copy)), max, bytes_max)
    }
}

/// Merges two sorted layers.
pub(super) fn merge(
    newer: impl Iterator<Item = Change>,
    older: impl Iterator<Item = Change>,
) -> impl Iterator<Item = Change> {
    let merged = newer.merge_join_by(older, |newer: &Change, older: &Change| newer.0.cmp(&older.0));
    merged.map(|found| found.reduce(|newer, _| newer))
}

/// Takes changes until `max` of them have values, or those reach `bytes_max`.
pub(super) fn page(
    changes: impl Iterator<Item = Change>,
    max: usize,
    bytes_max: usize,
) -> Vec<Change> {
    let mut page = Vec::new();
    let (mut count, mut bytes) = (0, 0);
    for (key, value) in changes {
        let size = value.as_ref().map(|value| key.len() + value.len());
        page.push((key, value));
        let Some(size) = size else { continue };
        count += 1;
        bytes += size;
        if count >= max || bytes >= bytes_max {
            break;
        }
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_key_of_a_lower_layer_leaves_a_tombstone() {
        let change = |value: Option<&'static str>, existed| StateChange {
            value: value.map(Bytes::from),
            existed,
        };
        let mut layers = Layers::new(None);
        layers.flushing = Some(Arc::new([(Bytes::from("old"), change(Some("1"), false))].into()));
        layers.put("new".into(), change(Some("2"), false));
        layers.put("new".into(), change(None, true));
        assert_eq!((layers.changed.len(), layers.memory), (0, 0));
        layers.put("old".into(), change(None, true));
        layers.put("old".into(), change(Some("3"), false));
        layers.put("old".into(), change(None, true));
        assert_eq!(layers.get(b"old"), Some(&change(None, true)));
    }
}
