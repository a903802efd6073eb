//! An ordered map whose clones share their entries.

use std::fmt;

use rpds::RedBlackTreeMapSync;

/// A persistent map with the methods of a `BTreeMap`. A clone takes constant time, and a change copies only the
/// path to its key.
#[derive(Clone, PartialEq, Eq, derive_more::Deref)]
pub struct SharedMap<K: Ord, V>(RedBlackTreeMapSync<K, V>);

/// A map for each key that has any entries.
pub type NestedMap<K, N, V> = SharedMap<K, SharedMap<N, V>>;

/// How often each key occurs, if it does.
pub type Counts<K> = SharedMap<K, usize>;

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    /// Returns the previous value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let old = self.get(&key).cloned();
        self.0.insert_mut(key, value);
        old
    }

    /// Returns the previous value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let old = self.get(key).cloned()?;
        self.0.remove_mut(key);
        Some(old)
    }

    /// Inserts or removes a value, and returns the previous one.
    pub fn set(&mut self, key: &K, value: Option<V>) -> Option<V> {
        match value {
            Some(value) => self.insert(key.clone(), value),
            None => self.remove(key),
        }
    }

    /// Changes a value, or the default if there is none. Keeps it only if `change` returns true.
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
    /// Inserts or removes an entry in the map of a key.
    pub fn set_in(&mut self, key: &K, name: &N, value: Option<V>) {
        self.update(key, |entries| {
            entries.set(name, value);
            !entries.is_empty()
        });
    }

    /// The entries in the map of a key, in ascending order.
    pub fn iter_in<'a>(
        &'a self,
        key: &K,
    ) -> impl Iterator<Item = (&'a N, &'a V)> + use<'a, K, N, V> {
        self.get(key).into_iter().flat_map(|entries| entries.iter())
    }
}

impl<K: Ord + Clone> Counts<K> {
    /// Adds or removes one occurrence.
    pub fn count(&mut self, key: &K, is_added: bool) {
        self.update(key, |count| {
            *count = if is_added { *count + 1 } else { count.saturating_sub(1) };
            *count > 0
        });
    }
}

impl Counts<usize> {
    /// The largest number that occurs, or 0.
    pub fn largest(&self) -> usize {
        self.last().map_or(0, |(number, _)| *number)
    }

    /// The sum of all occurrences.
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
