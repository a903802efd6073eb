//! The changes of one lane that are not on disk, and how they are merged with older entries.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use super::KeyRange;
use super::change::{StateChange, StateChanges, StatePage, merge_layers};
use super::disk::Disk;
use super::layer::Layer;

/// The state of a lane, newest first.
pub(super) struct Layers {
    /// Identifies the lane's hot entries. A lane that is rebuilt gets a new one.
    pub(super) id: u64,
    /// Counts the beginnings and ends of flushes.
    pub(super) epoch: u64,
    /// `existed` tells whether the layers below have a value.
    pub(super) changed: Layer,
    /// Counts the commits that were applied.
    pub(super) writes: u64,
    pub(super) flushing: Option<Arc<Layer>>,
    pub(super) disk: Option<Arc<Disk>>,
    /// The cost of all entries.
    pub(super) bytes: u64,
}

impl Layers {
    pub(super) fn new(disk: Option<Arc<Disk>>) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Relaxed);
        let changed = Layer::default();
        Self { id, epoch: 0, changed, writes: 0, flushing: None, disk, bytes: 0 }
    }

    /// Changes whenever the meaning of the disk's contents may have.
    pub(super) fn version(&self) -> (u64, u64) {
        (self.id, self.epoch)
    }

    /// The change of a key that is not on disk.
    pub(super) fn get(&self, key: &[u8]) -> Option<StateChange<'_>> {
        self.changed.get(key).or_else(|| self.flushing.as_ref()?.get(key))
    }

    pub(super) fn apply(&mut self, changes: &StateChanges) {
        self.writes += 1;
        let has_lower = self.disk.is_some() || self.flushing.is_some();
        self.changed.apply(
            changes
                .iter()
                .map(|change| StateChange { existed: change.existed && has_lower, ..change }),
        );
    }

    /// The first changes in a range that are not on disk.
    pub(super) fn page(&self, range: KeyRange<'_>, max: usize, bytes_max: usize) -> StatePage {
        let mut page = StatePage::new(max, bytes_max);
        let changed = self.changed.range(range);
        match &self.flushing {
            Some(flushing) => page.fill(merge_layers(changed, flushing.range(range))),
            None => page.fill(changed),
        }
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_key_of_a_lower_layer_leaves_a_tombstone() {
        let put = |layers: &mut Layers, key: &[u8], value: Option<&[u8]>, existed| {
            layers.apply(&StateChanges::from_iter([StateChange { key, value, existed }]));
        };
        let mut layers = Layers::new(None);
        put(&mut layers, b"old", Some(b"1"), false);
        layers.flushing = Some(Arc::new(std::mem::take(&mut layers.changed)));
        put(&mut layers, b"new", Some(b"2"), false);
        put(&mut layers, b"new", None, true);
        assert_eq!((layers.changed.iter().count(), layers.changed.memory()), (0, 0));

        put(&mut layers, b"old", None, true);
        put(&mut layers, b"old", Some(b"3"), false);
        put(&mut layers, b"old", None, true);
        assert_eq!(
            layers.get(b"old"),
            Some(StateChange { key: b"old", value: None, existed: true })
        );
    }
}
