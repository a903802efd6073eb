//! Timestamps as text in RFC 3339, such as `2026-07-01T12:00:00.250Z`.

use std::time::Duration;

use jiff::civil::{DateTime, datetime};
use jiff::fmt::temporal::Pieces;

use crate::Timestamp;

/// The Unix epoch as a civil time. Conversions use civil times, since `jiff::Timestamp` ends before
/// the year 9999 does.
const UNIX_EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);
/// The last millisecond of the year 9999, which is the latest time that RFC 3339 can express.
const LAST: Timestamp = Timestamp(253_402_300_799_999);

impl Timestamp {
    /// Parses the value of a header: whole milliseconds since the Unix epoch, or a time in [RFC
    /// 3339](Self::from_rfc3339). Returns `None` for anything else.
    pub fn from_header(value: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(value).ok()?;
        if value.iter().all(u8::is_ascii_digit) {
            text.parse().ok().map(Self)
        } else {
            Self::from_rfc3339(text)
        }
    }

    /// Parses a time with its zone, such as `Z` or `+02:00`, and truncates it to milliseconds.
    /// Returns `None` if the text is invalid, has no zone, or is before 1970.
    pub fn from_rfc3339(text: &str) -> Option<Self> {
        let pieces = Pieces::parse(text).ok()?;
        let offset_seconds = i128::from(pieces.to_numeric_offset()?.seconds());

        // jiff also accepts the other forms of ISO 8601, and larger offsets.
        let has_seconds = matches!(text.as_bytes().get(10..17)?, [b'T', .., b':']);
        let has_zone = matches!(text.as_bytes(), [.., b'Z'] | [.., b'+' | b'-', _, _, b':', _, _]);
        if !has_seconds || !has_zone || offset_seconds.abs() >= 24 * 3600 {
            return None;
        }

        let local = pieces.date().to_datetime(pieces.time()?).duration_since(UNIX_EPOCH);
        u64::try_from(local.as_millis() - offset_seconds * 1000).ok().map(Self)
    }

    /// Formats the time in UTC, with milliseconds unless they are zero. A time after the year 9999
    /// is shown as the end of that year.
    pub fn to_rfc3339(self) -> String {
        let time = UNIX_EPOCH.saturating_add(Duration::from_millis(self.min(LAST).0));
        let digits = if self.0.is_multiple_of(1000) { 0 } else { 3 };
        format!("{time:.digits$}Z")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_parsed_in_its_zone_and_printed_in_utc() {
        for (text, ms, expected) in [
            ("1970-01-01T00:00:00Z", 0, "1970-01-01T00:00:00Z"),
            ("2023-11-14T22:13:20.123Z", 1_700_000_000_123, "2023-11-14T22:13:20.123Z"),
            ("2023-11-15T00:13:20.1239+02:00", 1_700_000_000_123, "2023-11-14T22:13:20.123Z"),
            ("2023-11-14T16:43:20-05:30", 1_700_000_000_000, "2023-11-14T22:13:20Z"),
            ("2024-02-29T00:00:00+00:00", 1_709_164_800_000, "2024-02-29T00:00:00Z"),
            ("9999-12-31T23:59:59.999Z", LAST.0, "9999-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(Timestamp::from_rfc3339(text), Some(Timestamp(ms)), "{text}");
            assert_eq!(Timestamp(ms).to_rfc3339(), expected);
        }
        assert_eq!(Timestamp(u64::MAX).to_rfc3339(), LAST.to_rfc3339());
    }

    #[test]
    fn a_time_without_a_zone_or_in_another_form_is_rejected() {
        for bad in [
            "",
            "Z",
            "2023-11-14",
            "2023-11-14T22:13:20",
            "2023-11-14 22:13:20Z",
            "2023-11-14T22:13Z",
            "2023-02-29T00:00:00Z",
            "2023-11-14T22:13:20+2:00",
            "2023-11-14T22:13:20+24:00",
            "2023-11-14T22:13:20+-1:00",
            "2023-11-14T22:13:20Z+02:00",
            "2023-11-14T22:13:20é02:00",
            "1969-12-31T23:59:59Z",
            "1970-01-01T00:30:00+01:00",
            "1700000000",
        ] {
            assert_eq!(Timestamp::from_rfc3339(bad), None, "{bad}");
        }
    }
}
