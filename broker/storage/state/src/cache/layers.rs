//! The changes of one lane that are not on disk, and how they are merged with older entries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use smallvec::SmallVec;

use super::change::{StateChange, merge_layers};
use super::disk::Disk;
use super::{Change, KeyRange};

/// The memory of an entry besides its key and value: its part of a map, and its allocations.
const ENTRY_BYTES: usize = 176;

/// A key that is stored inside its map if it is short. In a large map, following a pointer for each
/// comparison costs more than the rest of a lookup.
pub(super) type InlineKey = SmallVec<[u8; 40]>;

/// The changes of many commits.
pub(super) type Layer = BTreeMap<InlineKey, StateChange>;

/// The memory of an entry, in bytes.
pub(super) fn memory(key: &[u8], value: &[u8]) -> u64 {
    (ENTRY_BYTES + key.len() + value.len()) as u64
}

/// The state of a lane, newest first.
pub(super) struct Layers {
    /// Identifies the lane's hot entries. A lane that is rebuilt gets a new one.
    pub(super) id: u64,
    /// Counts the beginnings and ends of flushes.
    pub(super) epoch: u64,
    /// `existed` tells whether the layers below have a value.
    pub(super) changed: Layer,
    /// Counts the changes that were added.
    pub(super) writes: u64,
    /// The memory of `changed`.
    pub(super) memory: u64,
    pub(super) flushing: Option<Arc<Layer>>,
    pub(super) disk: Option<Arc<Disk>>,
    /// The cost of all entries.
    pub(super) bytes: u64,
}

impl Layers {
    pub(super) fn new(disk: Option<Arc<Disk>>) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Relaxed);
        let changed = Layer::new();
        Self { id, epoch: 0, changed, writes: 0, memory: 0, flushing: None, disk, bytes: 0 }
    }

    /// Changes whenever the meaning of the disk's contents may have.
    pub(super) fn version(&self) -> (u64, u64) {
        (self.id, self.epoch)
    }

    /// The change of a key that is not on disk.
    pub(super) fn get(&self, key: &[u8]) -> Option<&StateChange> {
        self.changed.get(key).or_else(|| self.flushing.as_ref()?.get(key))
    }

    pub(super) fn put(&mut self, key: &[u8], mut change: StateChange) {
        self.writes += 1;
        change.existed &= self.disk.is_some() || self.flushing.is_some();
        change.add_to(&mut self.changed, InlineKey::from_slice(key), &mut self.memory, memory);
    }

    /// The changes in a range that are not on disk, up to a [`page`].
    pub(super) fn page(&self, range: KeyRange<'_>, max: usize, bytes_max: usize) -> Vec<Change> {
        let changed = self.changed.range::<[u8], _>(range);
        let flushing = self.flushing.iter().flat_map(|changes| changes.range::<[u8], _>(range));
        let changes = merge_layers(changed, flushing)
            .map(|(key, change)| (Bytes::copy_from_slice(key), change.value.clone()));
        page(changes, max, bytes_max)
    }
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
        layers.flushing =
            Some(Arc::new([(InlineKey::from_slice(b"old"), change(Some("1"), false))].into()));
        layers.put(b"new", change(Some("2"), false));
        layers.put(b"new", change(None, true));
        assert_eq!((layers.changed.len(), layers.memory), (0, 0));
        layers.put(b"old", change(None, true));
        layers.put(b"old", change(Some("3"), false));
        layers.put(b"old", change(None, true));
        assert_eq!(layers.get(b"old"), Some(&change(None, true)));
    }
}
