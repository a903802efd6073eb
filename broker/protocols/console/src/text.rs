//! Formats numbers, times and other values for the console's pages. The functions take references,
//! because that is how templates pass arguments.

use std::fmt::Display;

use logmill_model::{Timestamp, TopicName, shell_word};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// Formats a number with thousands separators, as in `1,204`.
pub(crate) fn count(number: &u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.char_indices() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a rate compactly, as in `48.2 k`.
pub(crate) fn rate(number: &f32) -> String {
    match *number {
        ..0.05 => "0".to_owned(),
        ..100.0 => format!("{number:.1}"),
        ..1000.0 => format!("{number:.0}"),
        ..1e6 => format!("{:.1} k", number / 1e3),
        _ => format!("{:.1} M", number / 1e6),
    }
}

/// Formats a size with a binary unit, as in `1.5 GiB`.
pub(crate) fn bytes(bytes: &u64) -> String {
    bytesize::ByteSize::b(*bytes).display().iec().to_string()
}

/// Formats a duration of `ms` milliseconds in one unit, rounded down, as in `4 minutes`.
pub(crate) fn duration(ms: &u64) -> String {
    let (number, unit) = match ms / 1000 {
        0 => return format!("{ms} ms"),
        seconds @ ..120 => (seconds, "second"),
        seconds @ ..7200 => (seconds / 60, "minute"),
        seconds @ ..172_800 => (seconds / 3600, "hour"),
        seconds => (seconds / 86_400, "day"),
    };
    logmill_model::counted(number, unit)
}

/// Formats how long before `now` a time was, as in `4 minutes ago`.
pub(crate) fn ago(time: &Timestamp, now: &Timestamp) -> String {
    match time.ms_until(*now) {
        ..1000 => "just now".to_owned(),
        ms => format!("{} ago", duration(&ms)),
    }
}

/// Formats a time in UTC and without its fraction, as in `2026-01-31 14:02:09`.
pub(crate) fn time(time: &Timestamp) -> String {
    let text = time.to_rfc3339();
    let second = text.split(['.', 'Z']).next().unwrap_or(&text);
    second.replacen('T', " ", 1)
}

/// Splits `text` at backticks. Yields each part, and whether it was between backticks and so is
/// shown as code.
pub(crate) fn parts(text: &str) -> impl Iterator<Item = (&str, bool)> {
    text.split('`').enumerate().map(|(index, part)| (part, index % 2 == 1))
}

/// Formats a number with a noun in the singular or plural, as in `1 lane` and `2 lanes`.
pub(crate) fn counted(number: &u64, noun: &str) -> String {
    format!("{} {noun}{}", count(number), if *number == 1 { "" } else { "s" })
}

/// Percent-encodes a path segment or query value.
pub(crate) fn encoded(part: impl Display) -> String {
    const KEPT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    utf8_percent_encode(&part.to_string(), KEPT).to_string()
}

/// Formats a URL query such as `a=1&b=2`, with the values percent-encoded.
pub(crate) fn query(pairs: &[(&str, String)]) -> String {
    let pairs = pairs.iter().map(|(name, value)| format!("{name}={}", encoded(value)));
    pairs.collect::<Vec<_>>().join("&")
}

/// Formats a flag such as ` --name value` to append to a shell command, with the value quoted if
/// necessary.
pub(crate) fn flag(name: &str, value: &str) -> String {
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!(" --{name}{separator}{}", shell_word(value))
}

/// Whether the console has pages for the records of a topic. It has none for internal topics, such
/// as `_requests`.
pub(crate) fn has_pages(topic: impl Display) -> bool {
    topic.to_string().parse::<TopicName>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_short_and_exact_counts_are_grouped() {
        assert_eq!(
            [0, 999, 1204, 1_000_000].map(|number| count(&number)),
            ["0", "999", "1,204", "1,000,000"]
        );
        assert_eq!(
            [0.0, 3.25, 250.4, 48_210.0].map(|number| rate(&number)),
            ["0", "3.2", "250", "48.2 k"]
        );
        assert_eq!(
            [12, 1536, 3 << 30].map(|number| bytes(&number)),
            ["12 B", "1.5 KiB", "3.0 GiB"]
        );
        let long = [5, 1000, 119_000, 240_000, 7_200_000, 172_800_000].map(|ms| duration(&ms));
        assert_eq!(long, ["5 ms", "1 second", "119 seconds", "4 minutes", "2 hours", "2 days"]);
    }

    #[test]
    fn times_are_in_utc() {
        assert_eq!(time(&Timestamp(1_700_000_000_123)), "2023-11-14 22:13:20");
        assert_eq!(time(&Timestamp(1_700_000_000_000)), "2023-11-14 22:13:20");
        assert_eq!(ago(&Timestamp(0), &Timestamp(240_000)), "4 minutes ago");
    }
}
