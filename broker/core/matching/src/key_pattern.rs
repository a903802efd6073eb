//! Matches record keys against the topic patterns of RabbitMQ: words separated by dots, where `*`
//! is one word and `#` is any number of words.
//!
//! Matching tracks a set of *positions* in a bit mask. Bit `n` means that the first `n` words of
//! the pattern, not counting `#`, have matched. Each word of a key advances all positions at once.
//! So the time depends only on the length of the key, whatever the pattern.

use std::collections::HashMap;

use super::InvalidBinding;

/// The maximum number of words in a pattern, not counting `#`. It is one fewer than the bits of a
/// mask.
pub(super) const WORDS_MAX: usize = 127;

/// A compiled pattern, as bit masks of positions.
#[derive(Debug, Default)]
pub(crate) struct KeyPattern {
    /// For each literal word of the pattern, the positions that matching it leads to.
    words: HashMap<Box<[u8]>, u128>,
    /// The positions that a `*` leads to, and that any word can therefore reach.
    any_word: u128,
    /// The positions that are followed by `#`, and that any word can therefore keep.
    any_words: u128,
    /// The position at which the whole pattern has matched.
    last: u128,
}

impl KeyPattern {
    /// Compiles a pattern, or returns why it is invalid.
    pub(crate) fn new(text: &str) -> Result<Self, InvalidBinding> {
        let mut pattern = Self { last: 1, ..Self::default() };
        let mut position = 1_u128;
        let words = words(text.as_bytes());
        if words.clone().filter(|word| *word != b"#").count() > WORDS_MAX {
            return Err(InvalidBinding::TooManyWords);
        }

        for word in words {
            if word == b"#" {
                pattern.any_words |= position;
                continue;
            }
            position <<= 1;
            match word {
                b"*" => pattern.any_word |= position,
                word if word.iter().any(|byte| matches!(byte, b'*' | b'#')) => {
                    let word = String::from_utf8_lossy(word);
                    return Err(InvalidBinding::PartialWildcard(word.into_owned()));
                }
                word => *pattern.words.entry(word.into()).or_default() |= position,
            }
            pattern.last = position;
        }
        Ok(pattern)
    }

    /// Whether a record's key matches. A record without a key has no words.
    pub(crate) fn matches(&self, key: Option<&[u8]>) -> bool {
        let mut positions = 1_u128;
        for word in words(key.unwrap_or_default()) {
            let next = self.any_word | self.words.get(word).copied().unwrap_or(0);
            positions = ((positions << 1) & next) | (positions & self.any_words);
            if positions == 0 {
                return false;
            }
        }
        positions & self.last != 0
    }
}

/// Splits a key or a pattern at its dots. The empty text has no words.
pub(super) fn words(text: &[u8]) -> impl Iterator<Item = &[u8]> + Clone {
    let mut words = text.split(|byte| *byte == b'.');
    if text.is_empty() {
        // Splitting the empty text yields one empty word.
        words.next();
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_is_one_word_and_a_hash_is_any_number_of_words() {
        for (pattern, matching, others) in [
            ("order.created", "order.created", "order order.created.eu Order.created order.create"),
            ("order.*", "order.created order.", "order order.created.eu"),
            ("order.#", "order order.created order.created.eu", "orders a.order"),
            ("#.eu", "eu order.eu order.created.eu", "eu.order order.eux"),
            ("*.*.#.eu", "a.b.eu a.b.c.eu eu.eu.eu", "a.eu eu.eu a.b.c"),
            ("a.#.b.#.c", "a.b.c a.x.b.y.z.c a.b.b.c", "a.c a.b a.c.b"),
            ("#.#", "a a.b", ""),
        ] {
            let compiled = KeyPattern::new(pattern).unwrap();
            let test = |key: &str| compiled.matches(Some(key.as_bytes()));
            assert!(matching.split(' ').all(test), "{pattern}");
            assert!(!others.split(' ').filter(|key| !key.is_empty()).any(test), "{pattern}");
        }
        for (pattern, matches_none) in [("#", true), ("", true), ("*", false), ("a", false)] {
            let compiled = KeyPattern::new(pattern).unwrap();
            assert_eq!(compiled.matches(None), matches_none, "{pattern}");
            assert_eq!(compiled.matches(Some(b"")), matches_none, "{pattern}");
        }
    }

    #[test]
    fn no_pattern_makes_a_long_key_slow() {
        let pattern = "#.a.".repeat(126) + "#.b";
        let compiled = KeyPattern::new(&pattern).unwrap();
        // Backtracking would take years.
        let key = "a.".repeat(500_000) + "c";
        assert!(!compiled.matches(Some(key.as_bytes())));
        assert!(KeyPattern::new(&"a.".repeat(127)).is_err());
    }
}
