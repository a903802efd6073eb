//! A timer that has fired, and its record in the deployment's timers topic.
//!
//! | field of the record | content |
//! |---|---|
//! | key | the key of the entry |
//! | value | the entry's value; none if the first attempt succeeded |
//! | create time | the due time |
//! | header `timer` | the name of the entry |
//! | header `timer-clock` | `processing` or `event` |
//! | headers `timer-hops`, `timer-depth` | decimal numbers, omitted if 0 |

use std::str::FromStr;

use bytes::Bytes;

use super::{Due, Entry, TimeDomain};
use crate::{EncodedRecord, HeaderRef, Record, RecordParts, Timestamp};

const NAME: &str = "timer";
const CLOCK: &str = "timer-clock";
const HOPS: &str = "timer-hops";
const DEPTH: &str = "timer-depth";

/// An entry whose due time has passed, as passed to `on-timer`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timer {
    /// The record key that the entry belonged to.
    pub key: Bytes,
    /// The entry, which has been removed.
    pub entry: Entry,
    /// The clock of its due time.
    pub domain: TimeDomain,
    /// Its due time.
    pub at: Timestamp,
    /// The hops of the record that began its chain of timers.
    pub hops: u8,
    /// The number of timers before it that each set the next to a time that had already passed.
    pub depth: u32,
}

/// A part of a timer's record that is missing or invalid, which only an edit of its dead letter causes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the record is not a timer: `{0}` is missing or invalid")]
pub struct InvalidTimer(&'static str);

impl Timer {
    /// The first word of a timer's name. The rest, such as the start of a window, varies.
    pub fn kind_of(name: &str) -> &str {
        name.split(|letter: char| !letter.is_alphabetic() && !"-_".contains(letter))
            .next()
            .unwrap_or(name)
    }

    /// Its due time.
    pub fn due(&self) -> Due {
        Due { domain: self.domain, at: self.at, is_timer: true }
    }

    /// Encodes the timer, with its value.
    pub fn encode(&self) -> EncodedRecord {
        let numbers = [(HOPS, self.hops.into()), (DEPTH, self.depth)]
            .map(|(name, number)| (number > 0).then(|| (name, number.to_string())));
        let headers = [(NAME, self.entry.name.as_str()), (CLOCK, self.domain.as_str())]
            .into_iter()
            .chain(numbers.iter().flatten().map(|(name, number)| (*name, number.as_str())));
        EncodedRecord::new(&RecordParts {
            key: Some(&self.key),
            value: Some(&self.entry.value),
            headers: headers.map(|(name, text)| HeaderRef::new(name, text.as_bytes())).collect(),
            create_ts: self.at,
        })
    }
}

/// A record without a value gives an empty one.
impl TryFrom<&Record> for Timer {
    type Error = InvalidTimer;

    fn try_from(record: &Record) -> Result<Self, InvalidTimer> {
        let name = parse_header(record, NAME)?.ok_or(InvalidTimer(NAME))?;
        Ok(Self {
            key: record.key.clone().ok_or(InvalidTimer("key"))?,
            entry: Entry { name, value: record.value.clone().unwrap_or_default() },
            domain: parse_header(record, CLOCK)?.ok_or(InvalidTimer(CLOCK))?,
            at: record.create_ts,
            hops: parse_header(record, HOPS)?.unwrap_or(0),
            depth: parse_header(record, DEPTH)?.unwrap_or(0),
        })
    }
}

fn parse_header<T: FromStr>(
    record: &Record,
    name: &'static str,
) -> Result<Option<T>, InvalidTimer> {
    let parse = |value: &Bytes| std::str::from_utf8(value).ok()?.parse().ok();
    record.header(name).map(|value| parse(value).ok_or(InvalidTimer(name))).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_survives_its_record() {
        let entry = Entry { name: "timeout".into(), value: "7".into() };
        let domain = TimeDomain::Event;
        let timer = Timer { key: "k".into(), entry, domain, at: Timestamp(5), hops: 2, depth: 0 };
        let mut record = timer.encode().to_record();
        let headers = [("timer", "timeout"), ("timer-clock", "event"), ("timer-hops", "2")];
        assert_eq!(record.headers, headers.map(|(name, value)| crate::Header::new(name, value)));
        assert_eq!(Timer::try_from(&record), Ok(timer));
        record.headers.remove(1);
        assert_eq!(Timer::try_from(&record), Err(InvalidTimer("timer-clock")));
    }
}
