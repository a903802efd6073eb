//! An ordered map whose clones share their entries.

use std::fmt;

use rpds::RedBlackTreeMapSync;

/// A persistent map with the methods of a `BTreeMap`. A clone takes constant time, and a change
/// copies only the path to its key.
#[derive(Clone, PartialEq, Eq, derive_more::Deref)]
pub struct SharedMap<K: Ord, V>(RedBlackTreeMapSync<K, V>);

/// A map of maps, which has no entry for a key whose inner map would be empty.
pub type NestedMap<K, N, V> = SharedMap<K, SharedMap<N, V>>;

/// A multiset: how often each key occurs. A key that does not occur has no entry.
pub type Counts<K> = SharedMap<K, usize>;

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    /// Inserts `value`, and returns the previous value of `key`, if any.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let old = self.get(&key).cloned();
        self.0.insert_mut(key, value);
        old
    }

    /// Removes `key`, and returns its value, if it had one.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let old = self.get(key).cloned()?;
        self.0.remove_mut(key);
        Some(old)
    }

    /// Inserts `value`, or removes `key` for `None`. Returns the previous value, if any.
    pub fn set(&mut self, key: &K, value: Option<V>) -> Option<V> {
        match value {
            Some(value) => self.insert(key.clone(), value),
            None => self.remove(key),
        }
    }

    /// Calls `change` with the value of `key`, or with the default if there is none. The map then
    /// has that value only if `change` returns true.
    pub fn update(&mut self, key: &K, change: impl FnOnce(&mut V) -> bool)
    where
        V: Default,
    {
        if let Some(value) = self.0.get_mut(key) {
            if !change(value) {
                self.0.remove_mut(key);
            }
            return;
        }
        let mut value = V::default();
        if change(&mut value) {
            self.0.insert_mut(key.clone(), value);
        }
    }
}

impl<K: Ord + Clone, N: Ord + Clone, V: Clone> NestedMap<K, N, V> {
    /// Inserts `value` under `name` in the inner map of `key`, or removes that name for `None`.
    pub fn set_in(&mut self, key: &K, name: &N, value: Option<V>) {
        self.update(key, |entries| {
            entries.set(name, value);
            !entries.is_empty()
        });
    }

    /// Returns the entries in the inner map of `key`, in ascending order.
    pub fn iter_in<'a>(
        &'a self,
        key: &K,
    ) -> impl Iterator<Item = (&'a N, &'a V)> + use<'a, K, N, V> {
        self.get(key).into_iter().flat_map(|entries| entries.iter())
    }
}

impl<K: Ord + Clone> Counts<K> {
    /// Adds one occurrence of `key` if `is_added` is set, and otherwise removes one.
    pub fn count(&mut self, key: &K, is_added: bool) {
        self.update(key, |count| {
            *count = if is_added { *count + 1 } else { count.saturating_sub(1) };
            *count > 0
        });
    }
}

impl Counts<usize> {
    /// Returns the largest number that occurs, or 0 if none does.
    pub fn largest(&self) -> usize {
        self.last().map_or(0, |(number, _)| *number)
    }

    /// Returns the sum of all numbers, counting each as often as it occurs.
    pub fn total(&self) -> usize {
        self.iter().map(|(number, count)| number * count).sum()
    }
}

impl<K: Ord, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self(RedBlackTreeMapSync::default())
    }
}

impl<K: Ord + fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self.iter()).finish()
    }
}
