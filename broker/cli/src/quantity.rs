//! Parses and formats quantities, times and pairs: `64MiB`, `1s`, `name=value`.

use std::time::{Duration, UNIX_EPOCH};

use logmill_model::Timestamp;

use crate::{Result, usage};

pub(crate) use logmill_build::values::parse_assignment;
pub(crate) use logmill_build::{InvalidQuantity, parse_bytes, parse_ms};

/// Parses a positive number per second, as in `20000/s` or `20000`.
pub(crate) fn parse_rate(text: &str) -> Result<u64> {
    let number = text.strip_suffix("/s").unwrap_or(text);
    match number.parse() {
        Ok(rate) if rate > 0 => Ok(rate),
        _ => Err(usage(format!(
            "invalid rate {text:?}; must be a positive number per second, as in 20000/s"
        ))),
    }
}

/// Formats a size with a binary unit, such as `1.5 MiB`.
pub(crate) fn format_bytes(bytes: u64) -> String {
    bytesize::ByteSize::b(bytes).display().iec().to_string()
}

/// Formats a time in UTC, with millisecond precision.
pub(crate) fn format_time(time: Timestamp) -> String {
    match UNIX_EPOCH.checked_add(Duration::from_millis(time.0)) {
        // The format ends with the year 9999, but producers may set any time.
        Some(at) if time.0 < 253_402_300_800_000 => {
            humantime::format_rfc3339_millis(at).to_string()
        }
        _ => format!("{time} ms"),
    }
}

/// Formats a duration, truncated to seconds unless it is shorter than one.
pub(crate) fn format_duration(ms: u64) -> String {
    if ms < 1000 {
        format!("{ms}ms")
    } else {
        humantime::format_duration(Duration::from_secs(ms / 1000)).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignment_splits_at_first_equals_sign() {
        for (text, name, value) in [("a=b", "a", "b"), ("a=", "a", ""), ("a=b=c", "a", "b=c")] {
            assert_eq!(parse_assignment(text).unwrap(), (name.to_owned(), value.to_owned()));
        }
        for bad in ["", "a", "=b"] {
            assert!(parse_assignment(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_rate_is_a_number_per_second() {
        assert_eq!(parse_rate("20000/s").unwrap(), 20_000);
        assert_eq!(parse_rate("5").unwrap(), 5);
        for bad in ["", "0/s", "-1/s", "1.5/s", "5/m", "/s"] {
            assert!(parse_rate(bad).unwrap_err().to_string().contains("as in 20000/s"), "{bad}");
        }
    }

    #[test]
    fn times_and_sizes_have_the_documented_units() {
        for (text, ms) in [("250ms", 250), ("30s", 30_000), ("1m", 60_000), ("1d", 86_400_000)] {
            assert_eq!(parse_ms(text), Ok(ms), "{text}");
        }
        for (text, bytes) in [("4096", 4096), ("64MiB", 64 << 20), ("10MB", 10_000_000)] {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
        for bad in ["", "x", "-1", "5 lightyears"] {
            assert!(parse_ms(bad).is_err() && parse_bytes(bad).is_err(), "{bad}");
        }
        assert_eq!(format_bytes(64 << 20), "64.0 MiB");
    }

    #[test]
    fn times_are_utc_and_any_number_is_shown() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (1_700_000_000_123, "2023-11-14T22:13:20.123Z"),
            (u64::MAX, "18446744073709551615 ms"),
        ] {
            assert_eq!(format_time(Timestamp(ms)), text);
        }
    }

    #[test]
    fn durations_are_short() {
        for (ms, text) in [(5, "5ms"), (90_500, "1m 30s")] {
            assert_eq!(format_duration(ms), text);
        }
    }
}
