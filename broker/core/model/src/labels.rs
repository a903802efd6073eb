//! The labels of a topic: names and values that users attach to it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::Error;

/// The maximum number of labels of a topic.
const LABELS_MAX: usize = 64;
/// The maximum length of a label's name, in bytes.
const NAME_BYTES_MAX: usize = 255;
/// The maximum total size of the names and values of a topic's labels, in bytes.
const BYTES_MAX: usize = 8192;

/// The labels of a topic, by name. They are stored with the topic, and the engine never reads them.
///
/// A topic has at most 64 labels, with at most 8,192 bytes of names and values. A name has 1 to 255
/// bytes and no control characters.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TopicLabels(pub BTreeMap<String, String>);

/// A change of a topic's labels. The default changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LabelChange {
    /// The labels to add or overwrite.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub set: TopicLabels,
    /// The names of the labels to remove, if the topic has them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub remove: BTreeSet<String>,
    /// Whether to remove all labels that are not in `set`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
}

impl TopicLabels {
    /// Returns a change that results in exactly these labels, whatever a topic had before.
    pub fn into_change(self) -> LabelChange {
        LabelChange { set: self, remove: BTreeSet::new(), replace: true }
    }

    /// Returns these labels with `change` applied.
    ///
    /// # Errors
    /// [`Error::TopicLabels`] for an invalid name, a label that is both set and removed, or too
    /// many labels or bytes.
    pub fn changed(&self, change: &LabelChange) -> Result<Self, Error> {
        let invalid = |text: String| Err(Error::TopicLabels(text));
        for name in change.set.0.keys().chain(&change.remove) {
            let bytes = name.len();
            if !(1..=NAME_BYTES_MAX).contains(&bytes) {
                return invalid(format!(
                    "a name must have 1 to {NAME_BYTES_MAX} bytes, got {bytes}"
                ));
            }
            if name.chars().any(char::is_control) {
                return invalid(format!("a name must not have control characters, got {name:?}"));
            }
            if change.set.0.contains_key(name) && change.remove.contains(name) {
                return invalid(format!("cannot both set and remove {name:?}"));
            }
        }

        let mut labels = if change.replace { BTreeMap::new() } else { self.0.clone() };
        labels.retain(|name, _| !change.remove.contains(name));
        labels.extend(change.set.0.clone());

        let count = labels.len();
        let bytes: usize = labels.iter().map(|(name, value)| name.len() + value.len()).sum();
        if count > LABELS_MAX || bytes > BYTES_MAX {
            return invalid(format!(
                "a topic must have at most {LABELS_MAX} labels with {BYTES_MAX} bytes, got {count} with {bytes}"
            ));
        }
        Ok(Self(labels))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> TopicLabels {
        TopicLabels(pairs.iter().map(|pair| (pair.0.to_owned(), pair.1.to_owned())).collect())
    }

    #[test]
    fn labels_are_set_removed_or_replaced() {
        let before = labels(&[("a", "1"), ("b", "2"), ("c", "3")]);
        assert_eq!(before.changed(&LabelChange::default()).unwrap(), before);
        let set = labels(&[("a", "")]);
        let change = LabelChange { set, remove: ["b".to_owned()].into(), replace: false };
        assert_eq!(before.changed(&change), Ok(labels(&[("a", ""), ("c", "3")])));
        assert_eq!(before.changed(&labels(&[("d", "4")]).into_change()), Ok(labels(&[("d", "4")])));
        assert!(
            before.changed(&LabelChange { remove: ["a".to_owned()].into(), ..change }).is_err()
        );
    }

    #[test]
    fn labels_are_bounded() {
        let add = |before: &TopicLabels, name: &str, value: &str| {
            before.changed(&LabelChange { set: labels(&[(name, value)]), ..LabelChange::default() })
        };
        let none = TopicLabels::default();
        for name in ["", "a\n", "n".repeat(NAME_BYTES_MAX + 1).as_str()] {
            assert!(add(&none, name, "").is_err(), "{name}");
        }
        let large = add(&none, "a", &"v".repeat(BYTES_MAX - 1)).unwrap();
        assert!(add(&large, "b", "").is_err());
        let many = TopicLabels((0..LABELS_MAX).map(|at| (at.to_string(), String::new())).collect());
        assert!(add(&many, "0", "v").is_ok() && add(&many, "b", "").is_err());
    }
}
