//! Looks up the bindings whose literal key or pattern may match a record's key.
//!
//! A pattern has words that are separated by dots, where `*` matches one word and `#` any number.
//! The *shape* of a pattern is where its literal words are: `*.eu.#` and `*.us.#` both have one in
//! second place. The patterns of a shape are stored in *buckets* by the hash of these words. So a
//! key takes one lookup per shape, however many bindings there are. The results are candidates,
//! whose conditions are then evaluated.

use itertools::Itertools;
use logmill_model::RecordConditions;

use super::key_pattern::{WORDS_MAX, words};
use crate::shared_map::{Counts, NestedMap, SharedMap};

/// The positions of the literal words of a pattern.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Shape {
    /// The positions of the literal words before the first `#`.
    head: Vec<usize>,
    /// The positions of the literal words after the last `#`, counted from the end.
    tail: Vec<usize>,
    /// The positions of the literal words within one *middle run*: a sequence of words between two
    /// `#`, which can begin anywhere in a key. Of several such runs, this is the one with the most
    /// literal words.
    middle: Vec<usize>,
}

impl Shape {
    /// Hashes the `words` of a key or pattern that are at the shape's positions. `middle` has the
    /// words from the place at which the pattern's part between two `#` is taken to begin. Returns
    /// `None` if there are too few words.
    fn hash(&self, words: &[&[u8]], middle: &[&[u8]]) -> Option<u32> {
        let head = self.head.iter().map(|at| words.get(*at));
        let tail = self.tail.iter().map(|at| words.iter().nth_back(*at));
        let middle = self.middle.iter().map(|at| middle.get(*at));
        head.chain(tail).chain(middle).try_fold(0, |hash: u32, word| {
            // The rotation separates the words.
            Some(crc32c::crc32c_append(hash.rotate_left(1), word?))
        })
    }
}

/// The bucket of a [`KeyIndex`] that a binding belongs in. A binding without a condition on keys
/// has the empty shape, and so is a candidate for every key.
#[derive(Debug)]
pub(super) struct KeySlot {
    shape: Shape,
    hash: u32,
}

impl KeySlot {
    /// Computes the bucket for a binding with these `conditions`.
    pub(super) fn new(conditions: &RecordConditions) -> Self {
        // A literal key also matches itself as a pattern.
        let pattern = conditions.key.as_deref().or(conditions.pattern.as_deref());
        let words = Vec::from_iter(words(pattern.unwrap_or_default().as_bytes()));

        let mut runs = words.split(|word| *word == b"#");
        let head = literals(runs.next().unwrap_or_default().iter());
        let tail = literals(runs.next_back().unwrap_or_default().iter().rev());
        let middle = runs.max_by_key(|run| literals(run.iter()).len()).unwrap_or_default();
        let shape = Shape { head, tail, middle: literals(middle.iter()) };
        Self { hash: shape.hash(&words, middle).expect("a pattern has its own words"), shape }
    }
}

/// Returns the positions of the `words` that are not `*`.
fn literals<'a>(words: impl Iterator<Item = &'a &'a [u8]>) -> Vec<usize> {
    words.enumerate().filter(|(_, word)| **word != b"*").map(|(at, _)| at).collect()
}

/// An index of values `V` with names `N`, by the keys that they may match. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct KeyIndex<N: Ord, V> {
    /// The named values, by the shape of their pattern and then by the hash of its literal words.
    buckets: NestedMap<Shape, u32, SharedMap<N, V>>,
    /// For each shape, how many of its buckets have each size.
    sizes: SharedMap<Shape, Counts<usize>>,
}

impl<N: Ord, V> Default for KeyIndex<N, V> {
    fn default() -> Self {
        Self { buckets: SharedMap::default(), sizes: SharedMap::default() }
    }
}

impl<N: Ord + Clone, V: Clone> KeyIndex<N, V> {
    /// Inserts `value` under `name` in the bucket of a slot, or removes that name for `None`.
    pub(super) fn set(&mut self, KeySlot { shape, hash }: &KeySlot, name: &N, value: Option<V>) {
        let mut count = |bucket: Option<&SharedMap<N, V>>, is_added| {
            let Some(bucket) = bucket else { return };
            self.sizes.update(shape, |sizes| {
                sizes.count(&bucket.size(), is_added);
                !sizes.is_empty()
            });
        };
        self.buckets.update(shape, |buckets| {
            count(buckets.get(hash), false);
            buckets.set_in(hash, name, value);
            count(buckets.get(hash), true);
            !buckets.is_empty()
        });
    }

    /// Returns all values whose pattern matches `key`, and possibly others, ordered by name.
    pub(super) fn candidates(&self, key: &[u8]) -> Vec<(&N, &V)> {
        let words = Vec::from_iter(words(key).take(WORDS_MAX + 1));
        let mut found = Vec::new();
        for (shape, buckets) in self.buckets.iter() {
            if words.len() > WORDS_MAX {
                // A lookup at each of its words could take longer than evaluating all patterns.
                found.extend(buckets.values().flat_map(|bucket| bucket.iter()));
            } else if shape.middle.is_empty() {
                if let Some(bucket) = shape.hash(&words, &[]).and_then(|hash| buckets.get(&hash)) {
                    found.extend(bucket.iter());
                }
            } else {
                let hashes = (0..words.len()).map_while(|at| shape.hash(&words, &words[at..]));
                found.extend(hashes.unique().flat_map(|hash| buckets.iter_in(&hash)));
            }
        }
        found.sort_by_key(|(name, _)| *name);
        found
    }

    /// Returns an upper bound for the number of values that match any one key.
    pub(super) fn matches_max(&self) -> usize {
        let by_shape = self.sizes.iter().map(|(shape, sizes)| {
            if shape.middle.is_empty() { sizes.largest() } else { sizes.total() }
        });
        by_shape.sum()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::super::key_pattern::KeyPattern;
    use super::*;

    fn slot(text: &str, is_literal: bool) -> KeySlot {
        let key = is_literal.then(|| text.to_owned());
        let pattern = (!is_literal).then(|| text.to_owned());
        KeySlot::new(&RecordConditions { key, pattern, ..RecordConditions::default() })
    }

    fn text() -> impl Strategy<Value = String> {
        vec(prop::sample::select(&["a", "a", "b", "", "*", "#", "#"][..]), 0..6)
            .prop_map(|words| words.join("."))
    }

    proptest! {
        #[test]
        fn a_lookup_finds_what_a_scan_finds(
            all in vec((text(), any::<bool>()), 0..24),
            removed in 0..8_usize,
            mut keys in vec(text(), 8),
        ) {
            let mut index = KeyIndex::default();
            for (at, (text, is_literal)) in all.iter().enumerate() {
                index.set(&slot(text, *is_literal), &at, Some(()));
            }
            for (at, (text, is_literal)) in all.iter().enumerate().take(removed) {
                index.set(&slot(text, *is_literal), &at, None);
            }
            keys.extend(all.last().map(|(text, _)| text.clone()));
            keys.push("a.".repeat(WORDS_MAX + 1) + "b");
            for key in &keys {
                let matches = |at: &usize| match &all[*at] {
                    (text, true) => text == key,
                    (text, false) => KeyPattern::new(text).unwrap().matches(Some(key.as_bytes())),
                };
                let scanned = Vec::from_iter((removed..all.len()).filter(matches));
                let found = index.candidates(key.as_bytes()).into_iter().map(|(at, ())| *at);
                assert_eq!(Vec::from_iter(found.filter(matches)), scanned, "{key}");
                assert!(scanned.len() <= index.matches_max());
            }
        }
    }

    #[test]
    fn patterns_with_other_words_are_not_candidates() {
        for pattern in
            ["a.N.z", "a.N.*", "*.N.#", "#.N.z", "#.N.*", "#.N.#", "#.a.N.#", "a.#.N.#.z"]
        {
            let mut index = KeyIndex::default();
            for number in 0..100 {
                index.set(
                    &slot(&pattern.replace('N', &number.to_string()), false),
                    &number,
                    Some(()),
                );
            }
            assert_eq!(index.candidates(b"a.17.z"), [(&17, &())], "{pattern}");
        }
    }
}
