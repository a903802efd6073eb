//! An ordered map for millions of small entries, whose clones share their memory.
//!
//! The entries are stored in *chunks*: sorted vectors of up to 64 entries. A *directory* maps a
//! lower bound of each chunk's keys to the chunk. The directory and the chunks are
//! reference-counted, and copied on write.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

/// The maximum number of entries in a chunk. A chunk that exceeds it is split in half.
const CHUNK_MAX: usize = 64;
/// The number of entries below which a chunk is merged into the previous one, if that has room.
const CHUNK_MIN: usize = CHUNK_MAX / 4;

/// An ordered map that stores its entries in sorted chunks.
///
/// The map takes little more memory than its entries, whereas a `BTreeMap` with ascending keys is
/// half empty. Cloning takes constant time. The first change after a clone copies the directory of
/// the chunks, and any change copies at most two chunks.
#[derive(Clone)]
pub struct ChunkMap<K, V> {
    /// The directory: the chunks by a lower bound of their keys. No chunk is empty. `None` saves an
    /// allocation until the first insertion.
    chunks: Option<Arc<BTreeMap<K, Chunk<K, V>>>>,
    len: usize,
}

/// A vector of entries, sorted by key, that clones of a map share.
type Chunk<K, V> = Arc<Vec<(K, V)>>;

/// An ordered set of keys: a [`ChunkMap`] without values.
pub type ChunkSet<K> = ChunkMap<K, ()>;

impl<K: Ord + Clone, V: Clone> ChunkMap<K, V> {
    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the value of `key`, if the map has it.
    pub fn get(&self, key: &K) -> Option<&V> {
        let (_, chunk) = self.chunks.as_ref()?.range(..=key).next_back()?;
        Some(&chunk[search(chunk, key).ok()?].1)
    }

    /// Returns the stored key that equals `key` and its mutable value, if the map has it.
    pub fn get_mut(&mut self, key: &K) -> Option<(&K, &mut V)> {
        let (_, chunk) = Arc::make_mut(self.chunks.as_mut()?).range_mut(..=key).next_back()?;
        let at = search(chunk, key).ok()?;
        let (key, value) = &mut Arc::make_mut(chunk)[at];
        Some((key, value))
    }

    /// Sets the value of a key, and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let chunks = Arc::make_mut(self.chunks.get_or_insert_default());
        let chunk = match chunks.range_mut(..=&key).next_back() {
            Some((_, chunk)) => chunk,
            None => {
                // The key precedes all chunks, so it becomes the lower bound of the first one.
                let first = chunks.pop_first().map(|(_, chunk)| chunk).unwrap_or_default();
                chunks.entry(key.clone()).or_insert(first)
            }
        };

        let entries = Arc::make_mut(chunk);
        let at = match search(entries, &key) {
            Ok(at) => return Some(std::mem::replace(&mut entries[at].1, value)),
            Err(at) => at,
        };

        if entries.len() == entries.capacity() {
            entries.reserve_exact(spare_capacity(entries.len()));
        }
        entries.insert(at, (key, value));
        self.len += 1;

        if entries.len() > CHUNK_MAX {
            let upper = entries.split_off(entries.len() / 2);
            entries.shrink_to_fit();
            chunks.insert(upper[0].0.clone(), Arc::new(upper));
        }
        None
    }

    /// Removes a key, and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let chunks = Arc::make_mut(self.chunks.as_mut()?);
        let mut candidates = chunks.range_mut(..=key);
        let (bound, chunk) = candidates.next_back()?;
        let at = search(chunk, key).ok()?;
        let entries = Arc::make_mut(chunk);
        let (_, value) = entries.remove(at);
        self.len -= 1;

        if (1..CHUNK_MIN).contains(&entries.len())
            && let Some((_, previous)) = candidates.next_back()
            && previous.len() + entries.len() <= CHUNK_MAX
        {
            let previous = Arc::make_mut(previous);
            previous.reserve_exact(entries.len());
            previous.append(entries);
        }

        let len = entries.len();
        if len == 0 {
            let bound = bound.clone();
            chunks.remove(&bound);
        } else if entries.capacity() > len + 2 * spare_capacity(len) {
            entries.shrink_to(len);
        }
        Some(value)
    }

    /// Iterates over the entries within a range of keys, in order.
    pub fn range<R: RangeBounds<K>>(
        &self,
        range: R,
    ) -> impl Iterator<Item = (&K, &V)> + use<'_, K, V, R> {
        let start = range.start_bound();
        let chunks = self.chunks.as_deref().map(|chunks| {
            // The iteration starts in the chunk that could hold the start of the range.
            let first = match start {
                Bound::Included(key) | Bound::Excluded(key) => chunks.range(..=key).next_back(),
                Bound::Unbounded => None,
            };
            let from = first.map_or(Bound::Unbounded, |(bound, _)| Bound::Included(bound));
            let is_before = |(key, _): &(K, V)| !(start, Bound::Unbounded).contains(key);
            let skipped = first.map_or(0, |(_, chunk)| chunk.partition_point(is_before));
            let chunks = chunks.range::<K, _>((from, Bound::Unbounded));
            chunks.flat_map(|(_, chunk)| chunk.iter()).skip(skipped)
        });
        let entries = chunks.into_iter().flatten().map(|(key, value)| (key, value));
        entries.take_while(move |(key, _)| range.contains(key))
    }

    /// Iterates over clones of the keys within a range, in order.
    pub fn keys<R: RangeBounds<K>>(&self, range: R) -> impl Iterator<Item = K> + use<'_, K, V, R> {
        self.range(range).map(|(key, _)| key.clone())
    }

    /// Returns the lowest key, or `None` if the map is empty.
    pub fn first_key(&self) -> Option<&K> {
        Some(&self.chunks.as_ref()?.first_key_value()?.1[0].0)
    }

    /// Returns the highest key, or `None` if the map is empty.
    pub fn last_key(&self) -> Option<&K> {
        Some(&self.chunks.as_ref()?.last_key_value()?.1.last()?.0)
    }

    /// Iterates in order over the keys of this map that `other` lacks. Chunks that both maps share
    /// are skipped, so comparing a map with a slightly changed clone is fast.
    pub fn difference<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a K> {
        let theirs = other.chunks.as_ref();
        let ours = self.chunks.as_ref().filter(|ours| !is_shared(ours, theirs));
        let chunks = ours.into_iter().flat_map(|ours| ours.iter());
        let changed = chunks.filter(move |(bound, chunk)| {
            !is_shared(chunk, theirs.and_then(|theirs| theirs.get(*bound)))
        });
        let keys = changed.flat_map(|(_, chunk)| chunk.iter().map(|(key, _)| key));
        keys.filter(|key| other.get(key).is_none())
    }
}

/// A map from keys to counts serves as a multiset.
impl<K: Ord + Clone> ChunkMap<K, u64> {
    /// Adds one to the count of `key`. Returns a clone of the stored key, so that equal keys can
    /// share their memory.
    pub fn increment(&mut self, key: &K) -> K {
        if let Some((stored, count)) = self.get_mut(key) {
            *count += 1;
            return stored.clone();
        }
        self.insert(key.clone(), 1);
        key.clone()
    }

    /// Subtracts one from the count of `key`, and removes the key when its count reaches 0.
    pub fn decrement(&mut self, key: &K) {
        match self.get_mut(key) {
            Some((_, count @ 2..)) => *count -= 1,
            _ => _ = self.remove(key),
        }
    }
}

/// Returns whether `other` points to the same allocation as `one`.
fn is_shared<T>(one: &Arc<T>, other: Option<&Arc<T>>) -> bool {
    other.is_some_and(|other| Arc::ptr_eq(one, other))
}

/// Returns the index of `key` in a chunk, or as the error the index at which it would be inserted.
fn search<K: Ord, V>(entries: &[(K, V)], key: &K) -> Result<usize, usize> {
    entries.binary_search_by(|(stored, _)| stored.cmp(key))
}

/// Returns the number of entries by which the capacity of a full chunk with `len` entries grows.
fn spare_capacity(len: usize) -> usize {
    len / 8 + 2
}

impl<K, V> Default for ChunkMap<K, V> {
    fn default() -> Self {
        Self { chunks: None, len: 0 }
    }
}

impl<K: Ord + Clone> FromIterator<K> for ChunkSet<K> {
    fn from_iter<I: IntoIterator<Item = K>>(keys: I) -> Self {
        let mut entries: Vec<(K, ())> = keys.into_iter().map(|key| (key, ())).collect();
        entries.sort_unstable();
        entries.dedup();
        let chunks = entries.chunks(CHUNK_MAX);
        let chunks = chunks.map(|chunk| (chunk[0].0.clone(), Arc::new(chunk.to_vec())));
        Self { chunks: Some(Arc::new(chunks.collect())), len: entries.len() }
    }
}

impl<K: Ord + Clone, V: Clone + PartialEq> PartialEq for ChunkMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.range(..).eq(other.range(..))
    }
}

impl<K: Ord + Clone + fmt::Debug, V: Clone + fmt::Debug> fmt::Debug for ChunkMap<K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self.range(..)).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn chunks<K, V>(map: &ChunkMap<K, V>) -> impl Iterator<Item = &Chunk<K, V>> {
        map.chunks.iter().flat_map(|chunks| chunks.values())
    }

    #[test]
    fn its_memory_follows_its_entries() {
        let mut map = ChunkSet::default();
        let slots = |map: &ChunkSet<u32>| chunks(map).map(|chunk| chunk.capacity()).sum::<usize>();
        (0..10_000).for_each(|key| _ = map.insert(key, ()));
        assert!(slots(&map) < 10_100, "{}", slots(&map));
        (0..10_000).filter(|key| key % 100 > 0).for_each(|key| _ = map.remove(&key));
        assert!(slots(&map) < 150 && chunks(&map).count() < 10, "{}", slots(&map));
    }

    #[test]
    fn a_change_copies_only_its_chunk() {
        let mut map: ChunkSet<u32> = (0..10_000).collect();
        let clone = map.clone();
        map.remove(&5000);
        let pairs = chunks(&map).zip(chunks(&clone));
        assert_eq!(pairs.filter(|(one, other)| !Arc::ptr_eq(one, other)).count(), 1);
    }

    proptest! {
        #[test]
        fn it_matches_a_btree_map_and_leaves_its_clones_alone(
            ops in prop::collection::vec((any::<bool>(), 0..400_u32, 1..100_u32, 1..4_usize), 0..30),
        ) {
            let mut map = ChunkMap::default();
            let mut model = BTreeMap::new();
            for (is_insert, from, count, step) in ops {
                let (map_before, model_before) = (map.clone(), model.clone());
                for key in (from..from + count).step_by(step) {
                    prop_assert_eq!(map.get(&key), model.get(&key));
                    match is_insert {
                        true => prop_assert_eq!(map.insert(key, from), model.insert(key, from)),
                        false => prop_assert_eq!(map.remove(&key), model.remove(&key)),
                    }
                }
                prop_assert!(map_before.range(..).eq(&model_before));
                let removed = model_before.keys().filter(|key| !model.contains_key(key));
                prop_assert!(map_before.difference(&map).eq(removed));
                prop_assert_eq!((map.len(), map.first_key()), (model.len(), model.keys().next()));
                prop_assert!(map.range(count..count + from).eq(model.range(count..count + from)));
                let after = (Bound::Excluded(from), Bound::Unbounded);
                prop_assert!(map.range(after).eq(model.range(after)));
            }
        }
    }
}
