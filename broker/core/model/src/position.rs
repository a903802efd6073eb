//! The positions at which a reader can start in a partition.

use std::str::FromStr;

use derive_more::Display;
use serde_with::{DeserializeFromStr, SerializeDisplay};

use crate::duration::{format_duration, parse_duration};
use crate::{Error, Offset, Timestamp};

/// Where to start reading a partition.
///
/// The text form is `earliest`, `latest`, an offset, `@` and a time, or `-` and a duration. A time
/// is in RFC 3339 and needs a zone, such as `Z` or `+02:00`, so that it means the same on every
/// machine. The units of a duration are `ms`, `s`, `m`, `h` and `d`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, SerializeDisplay, DeserializeFromStr, Display)]
pub enum StartPosition {
    /// Start at the first record that the partition still has.
    #[display("earliest")]
    Earliest,
    /// Start at the next record to be appended.
    #[display("latest")]
    Latest,
    /// Start at the record with this offset, or at the first one after it.
    Offset(Offset),
    /// Start at the first record that was appended at this time or later.
    #[display("@{}", _0.to_rfc3339())]
    Time(Timestamp),
    /// Start at the first record that was appended at most this many milliseconds ago, by the
    /// broker's clock.
    #[display("-{}", format_duration(*_0))]
    Ago(u64),
}

impl StartPosition {
    /// Returns the position of the first record that was appended later than `time`.
    pub fn after(time: Timestamp) -> Self {
        Self::Time(time.plus_ms(1))
    }
}

impl FromStr for StartPosition {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let position = match text {
            "earliest" => Some(Self::Earliest),
            "latest" => Some(Self::Latest),
            _ => match text.split_at_checked(1) {
                Some(("@", time)) => Timestamp::from_rfc3339(time).map(Self::Time),
                Some(("-", span)) => parse_duration(span).map(Self::Ago),
                _ => parse_offset(text).map(Self::Offset),
            },
        };
        position.ok_or_else(|| Error::Position(text.to_owned()))
    }
}

/// Parses an offset that consists only of digits. `u64` alone would also accept a leading `+`.
fn parse_offset(text: &str) -> Option<Offset> {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok().map(Offset)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_position_round_trips_through_text() {
        for text in [
            "earliest",
            "latest",
            "0",
            "18446744073709551615",
            "@1970-01-01T00:00:00Z",
            "@2026-07-01T12:00:00.250Z",
            "-15m",
            "-0ms",
        ] {
            assert_eq!(text.parse::<StartPosition>().unwrap().to_string(), text);
        }
        for bad in [
            "",
            "-1",
            "-",
            "@",
            "18446744073709551616",
            "Earliest",
            "+3",
            "@x",
            "@2026-07-01T12:00:00",
            "@1700000000000",
            "-15",
            "--15m",
            "é",
        ] {
            assert_eq!(bad.parse::<StartPosition>(), Err(Error::Position(bad.to_owned())));
        }
    }

    proptest! {
        #[test]
        fn any_position_round_trips_through_text(ms in 0..253_402_300_800_000_u64, n: u64) {
            for position in
                [StartPosition::Time(Timestamp(ms)), StartPosition::Ago(n), StartPosition::Offset(Offset(n))]
            {
                prop_assert_eq!(position.to_string().parse::<StartPosition>(), Ok(position));
            }
        }
    }
}
