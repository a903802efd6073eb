//! Changes of a lane's state, and how sorted layers of them combine. Pure.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Deref;

use bytes::Bytes;
use itertools::Itertools as _;

use super::cost;
use crate::internal::StateKey;

/// The change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateChange {
    /// The new value; `None` if the key is deleted.
    pub value: Option<Bytes>,
    /// Whether the key had a value before this set of changes.
    pub existed: bool,
}

impl StateChange {
    /// The changes that replace the value `before` of a key by `after`: those of the index by due time,
    /// and its own. Updates the size of the state, `state_bytes`.
    pub fn derive(
        key: Bytes,
        before: Option<&[u8]>,
        after: Option<Bytes>,
        state_bytes: &mut u64,
    ) -> impl Iterator<Item = (Bytes, Self)> + use<> {
        let values = [before, after.as_deref()];
        let [old_cost, new_cost] = values.map(|value| value.map_or(0, |value| cost(&key, value)));
        *state_bytes = (*state_bytes + new_cost).saturating_sub(old_cost);
        let dues = values.map(|value| StateKey::due(&key, value?));
        let [old_time, new_time] = dues.map(|due| due.map(|due| (due.domain, due.at)));
        let moved = dues.map(|due| due.filter(|_| old_time != new_time));
        let [old, new] = moved.map(|due| due.map(|due| StateKey::index(due, &key)));
        let removed = old.map(|index| (index.into(), Self { value: None, existed: true }));
        let added =
            new.map(|index| (index.into(), Self { value: Some(Bytes::new()), existed: false }));
        let own = Self { value: after, existed: before.is_some() };
        removed.into_iter().chain(added).chain([(key, own)])
    }

    /// Adds the change of a key to a layer, and keeps `total` the sum of the `size` of its keys and
    /// values. A key that was set and deleted within the layer leaves no trace.
    pub fn add_to<K: Ord + Deref<Target = [u8]>>(
        self,
        layer: &mut BTreeMap<K, Self>,
        key: K,
        total: &mut u64,
        size: impl Fn(&[u8], &[u8]) -> u64,
    ) {
        let size = |key: &K, change: &Self| size(key, change.value.as_deref().unwrap_or_default());
        match layer.entry(key) {
            Entry::Vacant(entry) if self.value.is_some() || self.existed => {
                *total += size(entry.key(), &self);
                entry.insert(self);
            }
            Entry::Vacant(_) => {}
            Entry::Occupied(mut entry) => {
                *total -= size(entry.key(), entry.get());
                if self.value.is_some() || entry.get().existed {
                    *total += size(entry.key(), &self);
                    entry.get_mut().value = self.value;
                } else {
                    entry.remove();
                }
            }
        }
    }
}

/// Merges two layers that are sorted by key. Of a key in both, the newer value remains.
pub fn merge_layers<K: Ord, V>(
    newer: impl Iterator<Item = (K, V)>,
    older: impl Iterator<Item = (K, V)>,
) -> impl Iterator<Item = (K, V)> {
    let merged = newer.merge_join_by(older, |newer: &(K, V), older: &(K, V)| newer.0.cmp(&older.0));
    merged.map(|found| found.reduce(|newer, _| newer))
}
