//! Keeps a new version of a stream module from misreading the entries of an earlier one.
//!
//! **Problem.** An entry has only its bytes. The sum of a minute looks like the sum of ten seconds,
//! and the number 5 like the text "5". A mark in each entry would change what queries show and what
//! a repair compares.
//!
//! **Approach.** Before an SDK uses a window, join or typed state, it declares its *layout*: a list
//! of *aspects*, such as the size or the fields of the value, each with a set of words. The lane
//! keeps the layout in its state, beside the entries, so a replay, a repair and a reset treat both
//! alike. A version may add words to an aspect or remove some, as with an optional field, but not do
//! both, as with another size or a renamed field.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools as _;
use logmill_state::internal::{Kind, StateKey};
use logmill_state::store::KEY_OVERHEAD_BYTES;
use logmill_wasm::Declared;

use super::{ReadError, StateBuffer};
use crate::limits::LAYOUTS_BYTES_MAX;

const LAYOUT: Kind = Kind(38, "declared layout");
const USED_BYTES: Kind = Kind(39, "size of the declared layouts");

type Words = BTreeSet<String>;

/// Each aspect of a name, with the hash of the version that has last declared it, and its words. It
/// has none if one version has declared different words, such as a time zone for each customer.
type StoredLayout = BTreeMap<String, (u64, Option<Words>)>;

/// Splits a declared layout into its aspects. Returns `None` if a line is malformed.
pub(super) fn parse(layout: &str) -> Option<Vec<(&str, Words)>> {
    let aspects = layout.lines().map(|line| {
        let (aspect, words) = line.split_once(": ")?;
        Some((aspect, words.split(", ").map(str::to_owned).collect()))
    });
    aspects.collect()
}

/// Adds what a version declares to a stored layout. Fails with a description of the first aspect
/// that is incompatible.
fn merge(
    stored: &mut StoredLayout,
    aspects: Vec<(&str, Words)>,
    version_hash: u64,
) -> Result<(), String> {
    for (aspect, words) in aspects {
        let words = match stored.get(aspect) {
            Some((_, None)) => continue,
            Some((author, Some(earlier))) if *author == version_hash && *earlier != words => None,
            Some((_, Some(earlier)))
                if !earlier.is_subset(&words) && !earlier.is_superset(&words) =>
            {
                let [earlier, words] = [earlier, &words].map(|words| words.iter().join(", "));
                return Err(format!(
                    "the {aspect} `{earlier}`, but this version declares `{words}`"
                ));
            }
            _ => Some(words),
        };
        stored.insert(aspect.to_owned(), (version_hash, words));
    }
    Ok(())
}

impl StateBuffer {
    /// Compares the layout that a version declares for `name` with the stored one, and stores the
    /// result as a change of the current invocation.
    pub(super) fn declare(
        &mut self,
        name: &str,
        aspects: Vec<(&str, Words)>,
        version_hash: u64,
    ) -> Result<Declared, ReadError> {
        let key = StateKey::layout(name);
        let before = self.get(&key)?;
        let mut layout: StoredLayout = LAYOUT.decode(before.as_deref())?.unwrap_or_default();
        if let Err(change) = merge(&mut layout, aspects, version_hash) {
            return Ok(Declared::Incompatible(format!(
                "an earlier version has stored {name:?} with {change}; restore that declaration, give this one a new name, or rebuild the state with `logmill replay MODULE --from earliest --apply`"
            )));
        }
        let after = LAYOUT.encode(&layout);
        if before.as_ref() == Some(&after) {
            return Ok(Declared::Settled);
        }

        let (used_key, _) = StateKey::LAYOUTS;
        let size = |value: &[u8]| KEY_OVERHEAD_BYTES + key.len() + value.len();
        let used: usize = USED_BYTES.decode(self.get(used_key)?.as_deref())?.unwrap_or_default();
        let used = (used + size(&after)).saturating_sub(before.as_deref().map_or(0, size));
        if used > LAYOUTS_BYTES_MAX {
            return Ok(Declared::Settled);
        }
        self.change(used_key, Some(&USED_BYTES.encode(&used)))?;
        self.change(&key, Some(&after))?;
        Ok(Declared::Provisional)
    }
}

#[cfg(test)]
mod tests {
    use logmill_state::store::LaneState;

    use super::*;

    fn declare(state: &mut StateBuffer, name: &str, version: u64, layout: &str) -> Declared {
        state.begin();
        let declared = state.declare(name, parse(layout).unwrap(), version).unwrap();
        state.keep();
        declared
    }

    /// Whether the last of these declarations, each by a version, is accepted.
    fn accepts(declarations: &[(u64, &str)]) -> bool {
        let mut state = StateBuffer::new(LaneState::in_memory());
        let mut last = Declared::Settled;
        for (version, layout) in declarations {
            last = declare(&mut state, "total", *version, layout);
        }
        !matches!(last, Declared::Incompatible(_))
    }

    #[test]
    fn a_version_may_add_or_remove_words_but_not_replace_them() {
        assert!(accepts(&[(1, "size: 1 ms"), (2, "size: 1 ms\ntype: number")]));
        assert!(accepts(&[
            (1, "fields: a"),
            (2, "fields: b, a"),
            (1, "fields: a"),
            (3, "fields: a, c")
        ]));
        assert!(!accepts(&[(1, "fields: a, b"), (2, "fields: a, c")]));
        assert!(!accepts(&[(1, "size: 1 ms"), (2, "size: 2 ms"), (2, "size: 2 ms")]));
        assert!(accepts(&[(1, "size: 1 ms"), (2, "size: 2 ms"), (1, "size: 1 ms")]));
    }

    #[test]
    fn an_aspect_outlasts_a_version_that_does_not_declare_it() {
        assert!(!accepts(&[(1, "type: number"), (2, "kind: value"), (2, "type: text")]));
    }

    #[test]
    fn only_an_aspect_that_one_version_varies_is_no_longer_compared() {
        let (berlin, tokyo) = ((1, "zone: Berlin\nperiod: day"), (1, "zone: Tokyo\nperiod: day"));
        assert!(accepts(&[berlin, tokyo, (2, "zone: Lima\nperiod: day")]));
        assert!(!accepts(&[berlin, tokyo, (2, "zone: Tokyo\nperiod: week")]));
    }

    #[test]
    fn layouts_are_limited_and_do_not_count_as_state() {
        let mut state = StateBuffer::new(LaneState::in_memory());
        let stored = (0..5000)
            .map(|name| declare(&mut state, &name.to_string(), 1, "kind: value"))
            .filter(|declared| *declared == Declared::Provisional);
        assert!((1000..2000).contains(&stored.count()));
        assert_eq!(declare(&mut state, "0", 1, "kind: value"), Declared::Settled);
        assert!(matches!(declare(&mut state, "0", 2, "kind: map"), Declared::Incompatible(_)));
        assert!(state.is_empty());
    }
}
