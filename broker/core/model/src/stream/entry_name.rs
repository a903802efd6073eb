//! The readable form of the names of entries and timers.
//!
//! The module SDKs compose a name from parts that are separated by `/`, and pad numbers to 20
//! digits so that names sort like their numbers. For example, the entry of a window is named after
//! the window's end, in milliseconds since 1970. Text output shows such parts in a readable form:
//!
//! | Stored name | Readable name |
//! |---|---|
//! | `week/00000001485752400000` | `week/2017-01-30T05:00:00Z` |
//! | `history/00000000000000000003` | `history/#3` |
//!
//! A name does not say what its numbers mean, so a number counts as a time if it is in the range of
//! plausible ones. Both forms keep the number exactly. JSON output always has the stored name.

use std::ops::Range;

use crate::Timestamp;

/// The number of digits to which the module SDKs pad a number in a name.
const DIGITS: usize = 20;
/// The numbers that are shown as times: milliseconds from the year 1973 to the year 2286.
const TIMES_MS: Range<u64> = 100_000_000_000..10_000_000_000_000;

/// Formats the stored name of an entry or timer for people to read. A padded number becomes a time
/// in UTC, as in `week/2017-01-30T05:00:00Z`, or else `#NUMBER`. All other text is unchanged.
pub fn format_entry_name(stored: &str) -> String {
    let parts: Vec<String> = stored.split('/').map(format_part).collect();
    parts.join("/")
}

/// Converts a name from [`format_entry_name`] back to the stored name.
///
/// A module may also store a name that looks like a readable one, such as `issues/#3`. So a caller
/// should look for the name as it was given first.
pub fn parse_entry_name(readable: &str) -> String {
    let parts: Vec<String> = readable.split('/').map(parse_part).collect();
    parts.join("/")
}

fn format_part(part: &str) -> String {
    let is_padded = part.len() == DIGITS && part.starts_with('0');
    match part.parse::<u64>() {
        Ok(ms) if is_padded && TIMES_MS.contains(&ms) => Timestamp(ms).to_rfc3339(),
        Ok(number) if is_padded => format!("#{number}"),
        _ => part.to_owned(),
    }
}

fn parse_part(part: &str) -> String {
    let number = match part.strip_prefix('#') {
        Some(digits) => digits.parse::<u64>().ok(),
        None => Timestamp::from_rfc3339(part).map(|time| time.0),
    };
    match number {
        Some(number) => format!("{number:0DIGITS$}"),
        None => part.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padded_numbers_are_readable_and_convert_back() {
        for (stored, readable) in [
            ("week/00000001485752400000", "week/2017-01-30T05:00:00Z"),
            ("week/late/00000001485752400001", "week/late/2017-01-30T05:00:00.001Z"),
            ("history/00000000000000000003", "history/#3"),
            (
                "j/left/00000001485752400000/in/0/00000000000000000007",
                "j/left/2017-01-30T05:00:00Z/in/0/#7",
            ),
        ] {
            assert_eq!(format_entry_name(stored), readable);
            assert_eq!(parse_entry_name(readable), stored);
        }
    }

    #[test]
    fn other_names_are_unchanged() {
        for name in [
            "",
            "balance",
            "visit/last",
            "week/",
            "tags/#rust",
            "ids/1485752400000",
            "ids/18446744073709551615",
            "ids/0000000000000000000x",
        ] {
            assert_eq!(format_entry_name(name), name);
            assert_eq!(parse_entry_name(name), name);
        }
    }
}
