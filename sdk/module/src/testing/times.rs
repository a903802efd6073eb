//! Parses the event times of records in the test driver, as the broker does.

use std::str;

const DAY_MS: u64 = 86_400_000;

/// Parses a time that is written as milliseconds since the Unix epoch, or in RFC 3339. Returns it
/// in milliseconds since the epoch, or `None` if it is invalid.
pub(super) fn parse_time_ms(bytes: &[u8]) -> Option<u64> {
    let text = str::from_utf8(bytes).ok()?;
    number(text).or_else(|| parse_rfc_3339(text))
}

fn parse_rfc_3339(text: &str) -> Option<u64> {
    let (date, rest) = text.split_once('T')?;
    let (time, rest) = rest.split_at_checked(8)?;
    let (fraction, zone) = rest.strip_prefix('.').map_or(("0", rest), split_digits);
    if !(1..=9).contains(&fraction.len()) {
        return None;
    }

    let (minutes, second) = time.rsplit_once(':')?;
    // A leap second counts as the second before it.
    let second = number(second).filter(|second| *second <= 60)?.min(59);
    let millisecond = number(&format!("{fraction:0<3.3}"))?;
    let local_ms = parse_date_ms(date)? + parse_minutes_ms(minutes)? + second * 1000 + millisecond;

    match zone.split_at_checked(1)? {
        ("Z", "") => Some(local_ms),
        ("+", offset) => local_ms.checked_sub(parse_minutes_ms(offset)?),
        ("-", offset) => Some(local_ms + parse_minutes_ms(offset)?),
        _ => None,
    }
}

/// Parses `YYYY-MM-DD`, and returns the start of that day in UTC, in milliseconds since the Unix
/// epoch.
fn parse_date_ms(text: &str) -> Option<u64> {
    if !matches!(text.as_bytes(), [_, _, _, _, b'-', _, _, b'-', _, _]) {
        return None;
    }
    let year = number(&text[..4]).filter(|year| *year >= 1970)?;
    let month = usize::try_from(number(&text[5..7])?).ok()?.checked_sub(1)?;
    let day = number(&text[8..])?.checked_sub(1)?;

    let leap_days = |year: u64| year / 4 - year / 100 + year / 400;
    let february = 28 + leap_days(year) - leap_days(year - 1);
    let months = [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    if day >= *months.get(month)? {
        return None;
    }

    let days = (year - 1970) * 365 + leap_days(year - 1) - leap_days(1969);
    Some((days + months[..month].iter().sum::<u64>() + day) * DAY_MS)
}

/// Parses `HH:MM`, and returns that many hours and minutes in milliseconds.
fn parse_minutes_ms(text: &str) -> Option<u64> {
    if !matches!(text.as_bytes(), [_, _, b':', _, _]) {
        return None;
    }
    let hours = number(&text[..2]).filter(|hours| *hours < 24)?;
    let minutes = number(&text[3..]).filter(|minutes| *minutes < 60)?;
    Some((hours * 60 + minutes) * 60_000)
}

fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

/// Parses a number that consists only of digits.
fn number(text: &str) -> Option<u64> {
    if text.starts_with('+') {
        return None;
    }
    text.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_a_number_or_rfc_3339() {
        let cases = [
            ("17", Some(17)),
            ("1970-01-01T00:00:00Z", Some(0)),
            ("2024-02-29T12:30:15.5Z", Some(1_709_209_815_500)),
            ("2024-03-01T02:00:00.123456+02:00", Some(1_709_251_200_123)),
            ("2025-12-31T23:30:00-00:30", Some(1_767_225_600_000)),
            ("2100-02-29T00:00:00Z", None),
            ("2026-01-01T00:00:00", None),
            ("2026-01-01 00:00:00Z", None),
            ("1970-01-01T00:00:00+01:00", None),
            ("", None),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_time_ms(text.as_bytes()), expected, "{text}");
        }
    }
}
