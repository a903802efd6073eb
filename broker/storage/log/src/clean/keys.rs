//! The oldest and newest offset of each record key, for compaction, in bounded memory.
//!
//! A key is identified by a 128-bit keyed hash, so clients cannot provoke collisions. A map tracks
//! the keys in a *range* of hashes, and halves that range when it is full. Lookups then remain
//! correct, but some keys are unknown. Routine cleaning begins each map with a new hash key, and so
//! gets another sample. A deadline needs all keys, and continues with the
//! [next range](KeyMap::next_range) instead.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, Hasher, RandomState};

use logmill_model::{Offset, PartitionId};

/// The peak memory in bytes for one key. An entry and its control byte take 33 bytes, the hash
/// table is at least 7/16 full, and while it grows, the old table of half the size still exists.
const KEY_BYTES: usize = 33 * 16 / 7 * 3 / 2;

type KeyHash = [[u8; 8]; 2];

/// The offsets of the oldest and the newest record of a key.
#[derive(Debug, Clone, Copy)]
struct Offsets {
    oldest: Offset,
    /// The offset of the newest record that supersedes earlier ones; 0 while there is none.
    newest: Offset,
}

/// A range of the hashes of record keys, together with the hash function.
#[derive(Debug, Clone)]
pub struct KeyRange {
    hashers: [RandomState; 2],
    /// The lowest second half of a [`KeyHash`] in the range.
    first: u64,
    /// The highest second half of a [`KeyHash`] in the range.
    last: u64,
}

impl KeyRange {
    /// Returns the range of all keys, under a new hash function.
    #[must_use]
    pub fn all() -> Self {
        Self { hashers: [RandomState::new(), RandomState::new()], first: 0, last: u64::MAX }
    }

    fn contains(&self, hash: &KeyHash) -> bool {
        (self.first..=self.last).contains(&u64::from_le_bytes(hash[1]))
    }
}

/// The offsets of keys in any number of partitions.
#[derive(Debug)]
pub(crate) struct KeyMap {
    offsets: HashMap<KeyHash, Offsets, BuildHasherDefault<FirstHalf>>,
    /// For each partition that has records whose keys were skipped, the first such offset.
    gaps: HashMap<PartitionId, Offset>,
    /// The keys that are tracked.
    range: KeyRange,
    keys_max: usize,
}

impl KeyMap {
    /// Creates a map for all keys, or for as many as fit in `bytes_max`.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self::in_range(KeyRange::all(), bytes_max)
    }

    /// Creates a map for the keys in `range`, or in as long a first part of it as fits in
    /// `bytes_max`.
    pub(crate) fn in_range(range: KeyRange, bytes_max: usize) -> Self {
        let keys_max = (bytes_max / KEY_BYTES).max(1);
        Self { offsets: HashMap::default(), gaps: HashMap::new(), range, keys_max }
    }

    /// Returns the range that follows the tracked one and is as wide, so that its keys will
    /// probably fit too. Returns `None` if no keys follow.
    pub(crate) fn next_range(&self) -> Option<KeyRange> {
        let KeyRange { hashers, first, last } = self.range.clone();
        let next = last.checked_add(1)?;
        Some(KeyRange { hashers, first: next, last: next.saturating_add(last - first) })
    }

    fn hash(&self, partition: PartitionId, key: &[u8]) -> KeyHash {
        self.range.hashers.each_ref().map(|hasher| hasher.hash_one((partition, key)).to_le_bytes())
    }

    /// Adds the record at `offset` with this key. `supersedes` is `false` for a record that does
    /// not replace older ones, such as an aborted one. The records of a partition must be added in
    /// the order of their offsets.
    pub(crate) fn insert(&mut self, id: PartitionId, key: &[u8], offset: Offset, supersedes: bool) {
        let hash = self.hash(id, key);
        while self.range.contains(&hash) {
            if self.offsets.len() < self.keys_max || self.offsets.contains_key(&hash) {
                let first = Offsets { oldest: offset, newest: Offset::ZERO };
                let offsets = self.offsets.entry(hash).or_insert(first);
                if supersedes {
                    offsets.newest = offset;
                }
                return;
            }
            // The map is full, so halve the range. This key may then no longer be in it.
            let range = &mut self.range;
            range.last = range.first + (range.last - range.first) / 2;
            self.offsets.retain(|hash, _| range.contains(hash));
        }
    }

    /// Notes that some of a partition's records from `offset` on are not added, so that they may
    /// have any key.
    pub(crate) fn skip(&mut self, partition: PartitionId, offset: Offset) {
        let gap = self.gaps.entry(partition).or_insert(offset);
        *gap = offset.min(*gap);
    }

    /// The offset of the newest record with this key that supersedes earlier ones, or 0 if none
    /// does. Returns `None` if the key is not tracked.
    pub(crate) fn newest(&self, partition: PartitionId, key: &[u8]) -> Option<Offset> {
        Some(self.offsets.get(&self.hash(partition, key))?.newest)
    }

    /// Whether a key is known to have no record before the offset `first`, and its newest one at
    /// `last`.
    pub(crate) fn is_between(
        &self,
        id: PartitionId,
        key: &[u8],
        first: Offset,
        last: Offset,
    ) -> bool {
        let offsets = self.offsets.get(&self.hash(id, key));
        offsets.is_some_and(|offsets| offsets.oldest >= first && offsets.newest == last)
            && self.gaps.get(&id).is_none_or(|gap| *gap > last)
    }

    /// The sampling interval: one in this many keys is tracked.
    pub(crate) fn sample_interval(&self) -> u64 {
        let width = u128::from(self.range.last - self.range.first) + 1;
        u64::try_from((1 << 64) / width).unwrap_or(u64::MAX)
    }
}

/// A hasher that passes on the first half of a [`KeyHash`], which is already random.
#[derive(Debug, Default)]
struct FirstHalf(Option<u64>);

impl Hasher for FirstHalf {
    fn write(&mut self, bytes: &[u8]) {
        if self.0.is_none()
            && let Some(half) = bytes.first_chunk()
        {
            self.0 = Some(u64::from_le_bytes(*half));
        }
    }

    /// Ignores the length prefixes that hashing an array writes.
    fn write_usize(&mut self, _: usize) {}

    fn finish(&self) -> u64 {
        self.0.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::TopicId;

    use super::*;

    fn partition(index: u32) -> PartitionId {
        PartitionId::new(TopicId(32), index)
    }

    #[test]
    fn the_newest_offset_of_each_key_is_known() {
        let mut keys = KeyMap::new(1 << 20);
        for offset in 0..1000_u64 {
            keys.insert(partition(0), &(offset % 100).to_le_bytes(), Offset(offset), true);
        }
        keys.insert(partition(1), &7_u64.to_le_bytes(), Offset(3), true);
        for key in 0..100_u64 {
            assert_eq!(keys.newest(partition(0), &key.to_le_bytes()), Some(Offset(900 + key)));
        }
        assert_eq!(keys.newest(partition(1), &7_u64.to_le_bytes()), Some(Offset(3)));
        assert_eq!(keys.newest(partition(1), &8_u64.to_le_bytes()), None);
        assert_eq!(keys.sample_interval(), 1);
    }

    #[test]
    fn consecutive_ranges_cover_each_key_once() {
        let mut rounds_of_key = [0; 1000];
        let mut next = Some(KeyRange::all());
        for _ in 0..1000 {
            let Some(range) = next else { break };
            let mut keys = KeyMap::in_range(range, 64 * KEY_BYTES);
            for key in 0..1000_u64 {
                keys.insert(partition(0), &key.to_le_bytes(), Offset(key), true);
            }
            for (key, rounds) in (0_u64..).zip(&mut rounds_of_key) {
                *rounds += u32::from(keys.newest(partition(0), &key.to_le_bytes()).is_some());
            }
            next = keys.next_range();
        }
        assert_eq!(rounds_of_key, [1; 1000]);
    }

    #[test]
    fn an_aborted_or_omitted_record_counts_as_an_older_one() {
        let mut keys = KeyMap::new(1 << 20);
        keys.insert(partition(0), b"key", Offset(3), false);
        keys.insert(partition(0), b"key", Offset(7), true);
        keys.insert(partition(0), b"key", Offset(8), false);
        let is_from =
            |keys: &KeyMap, first| keys.is_between(partition(0), b"key", Offset(first), Offset(7));
        assert!(is_from(&keys, 3) && !is_from(&keys, 4));
        keys.skip(partition(0), Offset(9));
        assert!(is_from(&keys, 3));
        keys.skip(partition(0), Offset(1));
        assert!(!is_from(&keys, 3));
    }

    #[test]
    fn with_too_many_keys_some_are_known_and_none_are_wrong() {
        let mut keys = KeyMap::new(64 * KEY_BYTES);
        for offset in 0..3000_u64 {
            keys.insert(partition(0), &(offset % 1000).to_le_bytes(), Offset(offset), true);
        }
        let known: Vec<u64> = (0..1000_u64)
            .filter(|key| match keys.newest(partition(0), &key.to_le_bytes()) {
                None => false,
                Some(offset) => {
                    assert_eq!(offset, Offset(2000 + key));
                    true
                }
            })
            .collect();
        assert!((8..=64).contains(&known.len()), "{} known", known.len());
        assert!(keys.sample_interval() >= 16 && keys.sample_interval().is_power_of_two());
        assert!(keys.offsets.capacity() * 33 <= 64 * KEY_BYTES);
    }
}
