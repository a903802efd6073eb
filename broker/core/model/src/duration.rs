//! Durations in milliseconds, and as text: `250ms`, `1s`, `5m`, `2h`, `7d`.

use std::time::Duration;

/// The name of each unit of time and its length in milliseconds, longest first.
const UNITS: [(&str, u64); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

/// Converts a duration to whole milliseconds, the unit in which durations are stored and sent.
/// Saturates at `u64::MAX`.
pub fn as_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Parses a whole number with a unit, such as `30s`, to milliseconds. Returns `None` if the text is
/// invalid or the result overflows.
pub fn parse_duration(text: &str) -> Option<u64> {
    let unit_start = text.find(|character: char| !character.is_ascii_digit())?;
    let (number, unit) = text.split_at(unit_start);
    let (_, scale) = UNITS.iter().find(|(name, _)| *name == unit)?;
    number.parse::<u64>().ok()?.checked_mul(*scale)
}

/// Formats milliseconds in the longest unit that is exact.
pub fn format_duration(ms: u64) -> String {
    let longest = UNITS.iter().find(|(_, scale)| ms.is_multiple_of(*scale) && ms > 0);
    let (name, scale) = longest.unwrap_or(&("ms", 1));
    format!("{}{name}", ms / scale)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn milliseconds_round_down_and_saturate() {
        assert_eq!([Duration::from_micros(1999), Duration::MAX].map(as_ms), [1, u64::MAX]);
    }

    #[test]
    fn a_duration_round_trips_through_text() {
        for (text, ms) in [
            ("0ms", 0),
            ("1500ms", 1500),
            ("90s", 90_000),
            ("15m", 900_000),
            ("36h", 129_600_000),
            ("7d", 604_800_000),
        ] {
            assert_eq!((parse_duration(text), format_duration(ms).as_str()), (Some(ms), text));
        }
        assert_eq!(parse_duration("60s"), parse_duration("1m"));
        for bad in ["", "1", "s", "1.5s", "-1s", "1 s", "1y", "18446744073709551615d"] {
            assert_eq!(parse_duration(bad), None, "{bad}");
        }
    }
}
