//! Groups failures by their cause, so that a person sees one line for a bug and not one for each
//! record that ran into it.
//!
//! The *cause* of a failure is the first line of its text, without the parts that differ from record
//! to record, such as IDs and amounts.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::{DeadLetter, FailureReason, Timestamp, is_source_position, split_source_position};

/// The placeholder for a variable part of a failure's text.
const ANY: &str = "…";

/// Reduces the text of a failure to one line that is equal for failures with the same cause.
/// `reason` is the name of the failure's [`FailureReason`].
///
/// A malformed record is identified by its field and its problem, and an exception by its type and
/// source position. Any other failure is identified by its first line, without quoted strings and
/// words that contain digits. The result may contain control characters of the text, so it must be
/// escaped for display.
pub fn cause_of(reason: &str, detail: &str) -> String {
    let line = detail.trim_start().lines().next().unwrap_or_default();
    if reason == FailureReason::InvalidRecord.as_str() {
        return match line.split_once(": ") {
            Some((path, problem)) if !path.contains(' ') => {
                format!("{}: {}", field_of(path), without_values(problem))
            }
            _ => without_values(line),
        };
    }
    if let Some((message, position)) = split_source_position(line) {
        let name = message.split_once(": ").map_or(message, |(name, _)| name);
        return format!("{}: {ANY} ({position})", without_values(name));
    }
    without_values(line)
}

/// Reduces the path to a value in a record to the field that it has in every record. For example,
/// `lines[2].address1` becomes `lines[].address1`. A part that has digits and is not a name, such as
/// the key `o-17` of a map, becomes [`ANY`].
fn field_of(path: &str) -> String {
    let parts = path.split('.').map(|part| {
        let name = part.split('[').next().unwrap_or(part);
        let is_name = !name.starts_with(|c: char| c.is_ascii_digit())
            && name.chars().all(|c| c.is_alphanumeric() || c == '_');
        let is_value = !is_name && name.contains(|c: char| c.is_ascii_digit());
        let indexes = "[]".repeat(part.matches('[').count());
        format!("{}{indexes}", if is_value { ANY } else { name })
    });
    Vec::from_iter(parts).join(".")
}

/// Replaces the quoted strings and the words with digits in a line by [`ANY`]. Source positions and
/// HTTP status codes stay.
fn without_values(line: &str) -> String {
    let mut words: Vec<&str> = Vec::new();
    let mut open_quote: Option<char> = None;
    for word in line.split_whitespace() {
        // The rest of a quoted string belongs to the placeholder of its first word.
        if let Some(quote) = open_quote {
            if word.contains(quote) {
                open_quote = None;
            }
            continue;
        }

        // An apostrophe within a word opens no string.
        let quote = word.chars().find(|&c| c == '"' || (c == '\'' && word.starts_with(c)));
        open_quote = quote.filter(|&quote| word.matches(quote).count() == 1);

        // The status code of an HTTP response is a cause, not a value.
        let is_status = words.ends_with(&["responded", "with"]);
        let has_digit = word.contains(|c: char| c.is_ascii_digit());
        let is_value = quote.is_some() || (has_digit && !is_status && !is_source_position(word));
        words.push(if is_value { ANY } else { word });
    }
    words.join(" ")
}

/// Dead letters with the same reason and cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CauseGroup {
    /// The name of the [reason](FailureReason) of the dead letters.
    pub reason: String,
    /// What the error texts of the dead letters have in common, as [`cause_of`] returns it.
    pub cause: String,
    /// The whole error text of the first dead letter that was added to the group.
    pub example: String,
    /// Whether the error text of any dead letter in the group differs from `example`.
    pub has_variants: bool,
    /// The number of dead letters in the group.
    pub count: u64,
    /// The version of the deployment that failed first with this cause.
    pub version: u32,
    /// When the first failure with this cause happened.
    pub since: Timestamp,
}

/// Collects dead letters into a limited number of [`CauseGroup`]s.
#[derive(Debug)]
pub struct CauseGroups {
    /// The groups, in the order in which they were created.
    groups: Vec<CauseGroup>,
    /// The index in `groups` for each reason and cause.
    indexes: BTreeMap<(String, String), usize>,
    groups_max: usize,
}

impl CauseGroups {
    /// Creates an empty collection that holds at most `groups_max` groups.
    pub fn new(groups_max: usize) -> Self {
        Self { groups: Vec::new(), indexes: BTreeMap::new(), groups_max }
    }

    /// Counts a dead letter by the failure that `dead_letter` describes, and returns its group.
    /// Returns `None`, and counts nothing, if it needs a new group and there is no room for one.
    pub fn add(&mut self, dead_letter: &DeadLetter) -> Option<&CauseGroup> {
        let DeadLetter { reason, detail, version, first_failed_ts, .. } = dead_letter;
        let key = (reason.clone(), cause_of(reason, detail));
        if self.groups.len() >= self.groups_max && !self.indexes.contains_key(&key) {
            return None;
        }

        let index = *self.indexes.entry(key).or_insert_with_key(|(reason, cause)| {
            self.groups.push(CauseGroup {
                reason: reason.clone(),
                cause: cause.clone(),
                example: detail.clone(),
                has_variants: false,
                count: 0,
                version: *version,
                since: *first_failed_ts,
            });
            self.groups.len() - 1
        });
        let group = &mut self.groups[index];
        group.count += 1;
        group.has_variants |= *detail != group.example;
        if *first_failed_ts < group.since {
            group.version = *version;
            group.since = *first_failed_ts;
        }
        Some(group)
    }

    /// Returns the groups, largest first. Groups of equal size keep the order of their first dead letters.
    pub fn into_sorted(mut self) -> Vec<CauseGroup> {
        self.groups.sort_by_key(|group| Reverse(group.count));
        self.groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ModuleDigest, Offset, RecordSource};

    fn dead_letter(detail: &str, version: u32, at: u64) -> DeadLetter {
        let source = RecordSource { topic: "in".into(), partition: 0, offset: Offset(at) };
        let digest = ModuleDigest([0; 32]);
        DeadLetter {
            first_failed_ts: Timestamp(at),
            ..DeadLetter::new(FailureReason::Rejected, detail, source, "d", version, digest)
        }
    }

    fn groups(dead_letters: &[DeadLetter]) -> Vec<CauseGroup> {
        let mut groups = CauseGroups::new(usize::MAX);
        for dead_letter in dead_letters {
            groups.add(dead_letter);
        }
        groups.into_sorted()
    }

    #[test]
    fn a_cause_omits_the_values_that_differ_between_records() {
        for (detail, expected) in [
            ("KeyError: 'amount' (app.py:17)\n  app.py:17 in handle", "KeyError: … (app.py:17)"),
            ("Error: no rate (yet) for EUR (src/index.ts:4)", "Error: … (src/index.ts:4)"),
            ("order o-17 isn't 'paid in full', but \"new\"", "order … isn't … but …"),
            ("missing field `id` at line 1 column 20", "missing field `id` at line … column …"),
            ("panicked at src/lib.rs:7:5: / index 9", "panicked at src/lib.rs:7:5: / index …"),
            ("the receiver responded with 410: id 7", "the receiver responded with 410: id …"),
            ("", ""),
        ] {
            assert_eq!(cause_of("error", detail), expected);
        }
    }

    #[test]
    fn the_cause_of_a_malformed_record_has_its_field_and_its_problem() {
        for (detail, expected) in [
            ("cents: is missing (app.py:14)", "cents: is missing (app.py:14)"),
            ("OrderId: is missing (app.py:14)", "OrderId: is missing (app.py:14)"),
            ("address2: is missing (app.py:14)", "address2: is missing (app.py:14)"),
            ("unit price: is missing (app.py:14)", "unit price: is missing (app.py:14)"),
            ("a[2][0].b: got \"5\" (app.py:14)\na[3]: is missing", "a[][].b: got … (app.py:14)"),
            ("orders.o-17.due-date: is missing", "orders.….due-date: is missing"),
            ("invalid JSON: unexpected end at 17", "invalid JSON: unexpected end at …"),
        ] {
            assert_eq!(cause_of("invalid-record", detail), expected);
        }
    }

    #[test]
    fn a_full_collection_counts_only_known_causes() {
        let mut groups = CauseGroups::new(1);
        let mut add = |detail| groups.add(&dead_letter(detail, 1, 1)).map(|group| group.count);
        assert_eq!([add("a"), add("b"), add("a")], [Some(1), None, Some(2)]);
    }

    #[test]
    fn details_that_differ_only_in_a_value_are_one_group() {
        let details = [
            "KeyError: 'a' (app.py:7)\n x",
            "KeyError: 'b' (app.py:7)",
            "KeyError: 'a' (app.py:9)",
        ];
        let groups = groups(&details.map(|detail| dead_letter(detail, 1, 1)));
        let groups: Vec<_> = groups
            .iter()
            .map(|group| (group.example.as_str(), group.count, group.has_variants))
            .collect();
        assert_eq!(groups, [(details[0], 2, true), (details[2], 1, false)]);
    }

    #[test]
    fn a_group_says_that_its_details_differ_after_the_first_line() {
        let details = ["invalid order:\n  no amount", "invalid order:\n  fraud"];
        assert!(groups(&details.map(|detail| dead_letter(detail, 1, 1)))[0].has_variants);
    }

    #[test]
    fn a_group_names_the_first_version_that_failed() {
        let groups =
            groups(&[dead_letter("b", 3, 9), dead_letter("a", 2, 8), dead_letter("b", 2, 7)]);
        let groups: Vec<_> = groups
            .iter()
            .map(|group| (group.cause.as_str(), group.count, group.version, group.since.0))
            .collect();
        assert_eq!(groups, [("b", 2, 2, 7), ("a", 1, 2, 8)]);
    }
}
