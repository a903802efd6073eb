//! The idempotency keys that topics have received within their dedupe windows, by fingerprint.
//!
//! A key is a duplicate while less than the window has passed since the entry of its record. Only
//! the times of entries count, so a table that is rebuilt from the records decides the same. Pure,
//! and bounded: at [`KEYS_MAX`] keys, new ones are rejected, and none is evicted early.

use std::collections::{HashMap, VecDeque};

use logmill_model::{DuplicateRecord, Offset, PartitionId, Timestamp, TopicId};

use crate::limits::KEYS_MAX;

/// The idempotency keys of all topics.
#[derive(Debug, Default)]
pub struct Keys {
    topics: HashMap<TopicId, TopicKeys>,
    count: usize,
}

#[derive(Debug, Default)]
struct TopicKeys {
    locations: HashMap<u128, Location>,
    /// Ordered by time. A key stored again after its window is temporarily listed twice.
    order: VecDeque<(Timestamp, u128)>,
}

/// The location of the record with a key.
#[derive(Debug, Clone, Copy)]
struct Location {
    time: Timestamp,
    partition: u32,
    offset: Offset,
}

/// The keys of a batch, separated into duplicates and new ones.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Classified {
    /// The records that must not be stored.
    pub duplicates: Vec<DuplicateRecord>,
    /// The keys of the other records, with their offsets.
    pub new: Vec<(u128, Offset)>,
}

impl Keys {
    /// Removes keys that have left the window, or all keys of a topic without a window.
    pub fn expire(&mut self, topic: TopicId, window_ms: Option<u64>, time: Timestamp) {
        let Some(window_ms) = window_ms else {
            let removed = self.topics.remove(&topic);
            self.count -= removed.map_or(0, |known| known.order.len());
            return;
        };
        let Some(known) = self.topics.get_mut(&topic) else { return };
        while let Some((since, key)) =
            known.order.pop_front_if(|(since, _)| since.ms_until(time) >= window_ms)
        {
            self.count -= 1;
            if known.locations.get(&key).is_some_and(|location| location.time == since) {
                known.locations.remove(&key);
            }
        }
    }

    /// Keys stored after `now` count as stored now.
    pub fn correct_time(&mut self, now: Timestamp) {
        for known in self.topics.values_mut() {
            known.order.iter_mut().for_each(|(time, _)| *time = now.min(*time));
            known
                .locations
                .values_mut()
                .for_each(|location| location.time = now.min(location.time));
        }
    }

    /// Whether `more` keys fit within the limit.
    pub fn has_room(&self, more: usize) -> bool {
        self.count + more <= KEYS_MAX
    }

    /// Classifies the keys of a batch that would be appended at `base` and `time`.
    pub(crate) fn classify(
        &self,
        partition: PartitionId,
        base: Offset,
        window_ms: u64,
        time: Timestamp,
        keys: &[(u32, u128)],
    ) -> Classified {
        let known = self.topics.get(&partition.topic);
        let mut classified = Classified::default();
        let mut in_batch = HashMap::new();
        for (index, key) in keys {
            let before = known.and_then(|known| known.locations.get(key));
            let before = before.filter(|location| location.time.ms_until(time) < window_ms);
            let before = before.map(|location| (location.partition, location.offset));
            let first =
                before.or_else(|| in_batch.get(key).map(|offset| (partition.index, *offset)));
            if let Some((partition, offset)) = first {
                classified.duplicates.push(DuplicateRecord { index: *index, partition, offset });
                continue;
            }
            let skipped = classified.duplicates.len() as u64;
            let offset = Offset(base.0 + u64::from(*index) - skipped);
            in_batch.insert(*key, offset);
            classified.new.push((*key, offset));
        }
        classified
    }

    /// Adds keys that were stored at this time, which is not before that of earlier ones.
    pub fn insert(
        &mut self,
        partition: PartitionId,
        time: Timestamp,
        keys: impl IntoIterator<Item = (u128, Offset)>,
    ) {
        let known = self.topics.entry(partition.topic).or_default();
        for (key, offset) in keys {
            known.locations.insert(key, Location { time, partition: partition.index, offset });
            known.order.push_back((time, key));
            self.count += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn partition(index: u32) -> PartitionId {
        PartitionId::new(TopicId(16), index)
    }

    #[test]
    fn a_key_is_a_duplicate_until_the_last_millisecond_of_its_window() {
        let mut keys = Keys::default();
        keys.insert(partition(1), Timestamp(1000), [(7, Offset(5))]);
        let classify = |keys: &Keys, time| {
            keys.classify(partition(0), Offset(40), 100, Timestamp(time), &[(0, 8), (2, 7), (3, 8)])
        };
        let inside = classify(&keys, 1099);
        let duplicate = |index, partition, offset| DuplicateRecord { index, partition, offset };
        let twice = duplicate(3, 0, Offset(40));
        assert_eq!(inside.duplicates, [duplicate(2, 1, Offset(5)), twice]);
        assert_eq!(inside.new, [(8, Offset(40))]);
        let outside = classify(&keys, 1100);
        assert_eq!(outside.duplicates, [twice]);
        assert_eq!(outside.new, [(8, Offset(40)), (7, Offset(42))]);
        keys.expire(TopicId(16), Some(100), Timestamp(1099));
        assert_eq!(keys.count, 1);
        keys.expire(TopicId(16), Some(100), Timestamp(1100));
        assert_eq!((keys.count, keys.topics[&TopicId(16)].locations.len()), (0, 0));
    }

    proptest! {
        /// Compares the table with a model that keeps everything.
        #[test]
        fn a_key_is_stored_once_in_any_window(
            batches in prop::collection::vec(
                (0..60_u64, 0..2_u32, prop::collection::vec(prop::option::of(0..9_u128), 1..6)),
                1..60,
            ),
        ) {
            const WINDOW_MS: u64 = 100;
            let mut keys = Keys::default();
            let mut time = Timestamp(0);
            let mut ends = [0_u64; 2];
            let mut stored: BTreeMap<u128, (Timestamp, u32, u64)> = BTreeMap::new();
            for (ms, to, records) in batches {
                time = time.plus_ms(ms);
                keys.expire(TopicId(16), Some(WINDOW_MS), time);
                let batch_keys: Vec<(u32, u128)> = (0..).zip(&records)
                    .filter_map(|(index, key)| Some((index, (*key)?)))
                    .collect();
                let base = ends[to as usize];
                let classified =
                    keys.classify(partition(to), Offset(base), WINDOW_MS, time, &batch_keys);
                let mut duplicates = Vec::new();
                for (index, key) in (0..).zip(&records) {
                    let known = key.and_then(|key| stored.get(&key).copied());
                    match known.filter(|(since, ..)| since.ms_until(time) < WINDOW_MS) {
                        Some((_, partition, offset)) => {
                            let offset = Offset(offset);
                            duplicates.push(DuplicateRecord { index, partition, offset });
                        }
                        None => {
                            if let Some(key) = key {
                                stored.insert(*key, (time, to, ends[to as usize]));
                            }
                            ends[to as usize] += 1;
                        }
                    }
                }
                prop_assert_eq!(&classified.duplicates, &duplicates);
                keys.insert(partition(to), time, classified.new);
                prop_assert_eq!(keys.count, keys.topics[&TopicId(16)].order.len());
            }
        }
    }
}
