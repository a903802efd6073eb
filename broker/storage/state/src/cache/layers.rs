//! The *layers* of one lane's state: its changes since the last flush, the changes that a *flush*
//! is writing to disk, and its files. A newer layer overrides the older ones.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use super::KeyRange;
use super::change::{StateChange, StateChanges, StatePage, merge_layers};
use super::disk::Disk;
use super::layer::Layer;

/// The layers of one lane's state.
pub(super) struct Layers {
    /// Identifies the lane in the cache of recently read entries. A lane that is rebuilt gets a new
    /// ID, which invalidates its entries there.
    pub(super) id: u64,
    /// Grows whenever a flush begins or ends.
    pub(super) epoch: u64,
    /// The changes since the last flush began. In each, `existed` says whether the older layers
    /// have a value for its key.
    pub(super) changed: Layer,
    /// The number of commits that were applied.
    pub(super) writes: u64,
    /// The changes that a flush is writing, until it has finished.
    pub(super) flushing: Option<Arc<Layer>>,
    /// The files of the deployment; `None` until its first flush.
    pub(super) disk: Option<Arc<Disk>>,
    /// The total cost of the lane's entries, as they count toward its quota, in bytes.
    pub(super) bytes: u64,
}

impl Layers {
    pub(super) fn new(disk: Option<Arc<Disk>>) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Relaxed);
        let changed = Layer::default();
        Self { id, epoch: 0, changed, writes: 0, flushing: None, disk, bytes: 0 }
    }

    /// Returns a value that changes whenever the files may have got other contents for this lane. A
    /// read from disk is consistent with the layers in memory if this is the same before and after
    /// it.
    pub(super) fn version(&self) -> (u64, u64) {
        (self.id, self.epoch)
    }

    /// Returns the newest change of a key that is not on disk yet, if any.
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

    /// Returns the first changes in a range that are not on disk yet, up to `max` values or
    /// `bytes_max` bytes.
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
