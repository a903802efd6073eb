//! Timestamps as text in RFC 3339, such as `2026-07-01T12:00:00.250Z`.

use std::time::{Duration, UNIX_EPOCH};

use crate::Timestamp;

/// The end of year 9999, the last that the format supports.
const LAST: Timestamp = Timestamp(253_402_300_799_999);
/// The length of a zone such as `+02:00`.
const ZONE_BYTES: usize = 6;

impl Timestamp {
    /// Parses a time with its zone, `Z` or such as `+02:00`, truncated to milliseconds. None if the
    /// text is invalid, has no zone, or is before 1970.
    pub fn from_rfc3339(text: &str) -> Option<Self> {
        if let Some(utc) = text.strip_suffix('Z') {
            return to_utc(utc, 0);
        }
        let (local, zone) = text.split_at_checked(text.len().checked_sub(ZONE_BYTES)?)?;
        to_utc(local, zone_seconds(zone)?)
    }

    /// Formats the time in UTC, with milliseconds if there are any. Later times than year 9999
    /// print as its end.
    pub fn to_rfc3339(self) -> String {
        let at = UNIX_EPOCH + Duration::from_millis(self.min(LAST).0);
        if self.0.is_multiple_of(1000) {
            humantime::format_rfc3339_seconds(at).to_string()
        } else {
            humantime::format_rfc3339_millis(at).to_string()
        }
    }
}

/// The zone's offset from UTC, in seconds.
fn zone_seconds(zone: &str) -> Option<i64> {
    let (sign, rest) = match zone.split_at_checked(1)? {
        ("+", rest) => (1, rest),
        ("-", rest) => (-1, rest),
        _ => return None,
    };
    let (hours, minutes) = rest.split_once(':')?;
    let number = |text: &str, max: i64| {
        let is_number = text.len() == 2 && text.bytes().all(|b| b.is_ascii_digit());
        text.parse::<i64>().ok().filter(|number| is_number && *number <= max)
    };
    Some(sign * (number(hours, 23)? * 3600 + number(minutes, 59)? * 60))
}

/// Converts local time to UTC, `ahead` seconds behind.
fn to_utc(local: &str, ahead: i64) -> Option<Timestamp> {
    // Reject a second zone.
    if !local.ends_with(|last: char| last.is_ascii_digit()) {
        return None;
    }
    let at = humantime::parse_rfc3339(&format!("{local}Z")).ok()?;
    let shown_ms = i64::try_from(at.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()?;
    u64::try_from(shown_ms - ahead * 1000).ok().map(Timestamp)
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
