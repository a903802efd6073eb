//! A compact sorted map with the changes that many commits have made to a lane's state. It needs
//! about 20 bytes per key besides the key and its value.
//!
//! The changes are packed into *leaves* of up to 2 KiB, which a B-tree indexes by a lower bound of
//! their keys.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use smallvec::SmallVec;

use super::KeyRange;
use super::change::{StateChange, StateChanges, compare_keys};

/// The size above which a leaf is split, in bytes, unless it has only one key.
const LEAF_BYTES_MAX: usize = 2048;
/// The memory that each leaf takes in the B-tree, besides its key and its contents, in bytes.
const LEAF_OVERHEAD_BYTES: usize = 160;

/// A byte string that needs no allocation if it has at most 40 bytes, for use as the key of a map.
/// In a large map, following a pointer for each comparison costs more than the rest of a lookup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, derive_more::Deref)]
#[deref(forward)]
pub struct InlineKey(SmallVec<[u8; 40]>);

/// The newest change of each key among many commits, sorted by key.
#[derive(Default)]
pub(super) struct Layer {
    /// The leaves, none of which is empty. Each is stored under a key that is at most its first
    /// key, and above all keys of the previous leaf.
    leaves: BTreeMap<InlineKey, StateChanges>,
    memory: usize,
}

impl Layer {
    /// Returns the memory that the layer uses, in bytes.
    pub(super) fn memory(&self) -> u64 {
        self.memory as u64
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<StateChange<'_>> {
        let (_, leaf) = self.leaf(key)?;
        leaf.prefetch();
        Some(leaf.at(leaf.search(key).ok()?))
    }

    /// Returns the only leaf that may have a key, with its lower bound.
    fn leaf(&self, key: &[u8]) -> Option<(&InlineKey, &StateChanges)> {
        self.leaves.range(..=InlineKey::from(key)).next_back()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = StateChange<'_>> {
        self.leaves.values().flat_map(StateChanges::iter)
    }

    /// Iterates over the changes in a range, in order. The range's start must not be after its end.
    pub(super) fn range<'a>(
        &'a self,
        range: KeyRange<'a>,
    ) -> impl Iterator<Item = StateChange<'a>> {
        let first = match range.0 {
            Included(key) | Excluded(key) => self.leaf(key).map(|(low, _)| low),
            Unbounded => None,
        };
        let leaves =
            self.leaves.range::<InlineKey, _>((first.map_or(Unbounded, Included), Unbounded));
        let leaves = leaves.take_while(move |(low, _)| match range.1 {
            Included(end) | Excluded(end) => compare_keys(low, end).is_le(),
            Unbounded => true,
        });
        leaves.flat_map(move |(_, leaf)| leaf.range(range))
    }

    /// Adds later changes, which must be sorted by key. A key that was both created and deleted
    /// within this layer leaves no trace.
    pub(super) fn apply<'a>(&mut self, changes: impl Iterator<Item = StateChange<'a>>) {
        let mut changes = changes.peekable();
        while let Some(change) = changes.next() {
            let Some((low, leaf)) =
                self.leaves.range_mut(..=InlineKey::from(change.key)).next_back()
            else {
                let mut leaf = StateChanges::default();
                leaf.put(change);
                self.insert(InlineKey::default(), leaf);
                continue;
            };
            self.memory -= memory(low, leaf);
            leaf.prefetch();
            leaf.put(change);
            // The following changes that fall into the same leaf need no further lookup.
            while is_balanced(leaf)
                && let Some(next) = changes
                    .next_if(|next| compare_keys(next.key, leaf.at(leaf.len() - 1).key).is_le())
            {
                leaf.put(next);
            }
            if is_balanced(leaf) {
                self.memory += memory(low, leaf);
            } else {
                let low = low.clone();
                let leaf = std::mem::take(leaf);
                self.leaves.remove(&low);
                self.insert(low, leaf);
            }
        }
    }

    /// Adds a leaf under the lower bound `low`. Splits it as often as necessary, and drops it if it
    /// is empty.
    fn insert(&mut self, low: InlineKey, mut leaf: StateChanges) {
        if is_balanced(&leaf) {
            self.memory += memory(&low, &leaf);
            self.leaves.insert(low, leaf);
        } else if !leaf.is_empty() {
            let upper = leaf.split_off(leaf.len() / 2);
            leaf.shrink();
            self.insert(upper.at(0).key.into(), upper);
            self.insert(low, leaf);
        }
    }
}

/// Whether a leaf can stay as it is, because it is neither empty nor too large.
fn is_balanced(leaf: &StateChanges) -> bool {
    leaf.len() == 1 || (1..=LEAF_BYTES_MAX).contains(&leaf.packed_bytes())
}

fn memory(low: &[u8], leaf: &StateChanges) -> usize {
    LEAF_OVERHEAD_BYTES + low.len() + leaf.memory()
}

impl From<&[u8]> for InlineKey {
    #[inline]
    fn from(key: &[u8]) -> Self {
        Self(SmallVec::from_slice(key))
    }
}

impl Borrow<[u8]> for InlineKey {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Ord for InlineKey {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        compare_keys(self, other)
    }
}

impl PartialOrd for InlineKey {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_key_needs_little_more_memory_than_its_bytes() {
        for step in [1, u64::MAX, 0x9E37_79B9_7F4A_7C15] {
            let mut layer = Layer::default();
            for number in 0..2000_u64 {
                let key = number.wrapping_mul(step).to_be_bytes();
                layer.apply(
                    [StateChange { key: &key, value: Some(&[0; 24]), existed: false }].into_iter(),
                );
            }
            assert!(layer.memory() < 2000 * (32 + 24), "{}", layer.memory());
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn a_layer_equals_a_map(
            commits in vec(btree_map(0..40_u8, prop::option::of(0..13_u32), 1..30), 1..12),
        ) {
            let key = |number: u8| vec![number / 8; usize::from(number % 8) * 7 + 1];
            let (mut layer, mut model) = (Layer::default(), BTreeMap::new());
            for commit in commits {
                let mut changes = StateChanges::default();
                for (number, size) in commit {
                    let (key, value) = (key(number), size.map(|size| vec![number; (1 << size) - 1]));
                    changes.push(StateChange { key: &key, value: value.as_deref(), existed: false });
                    model.insert(key, value);
                }
                layer.apply(changes.iter());
                model.retain(|_, value| value.is_some());

                for number in 0..40 {
                    let (low, high) = (key(number), key(number + 5));
                    let found = layer.get(&low).map(|change| change.value);
                    prop_assert_eq!(found, model.get(&low).map(Option::as_deref));
                    let (low, high) = (&low[..], &high[..]);
                    for range in [(Included(low), Excluded(high)), (Excluded(low), Included(high))] {
                        let expected = model.range::<[u8], _>(range).map(|(key, _)| &key[..]);
                        prop_assert!(layer.range(range).map(|change| change.key).eq(expected));
                    }
                }
                let leaves = layer.leaves.iter().map(|(low, leaf)| memory(low, leaf));
                prop_assert_eq!(layer.memory, leaves.sum::<usize>());
            }
        }
    }
}
