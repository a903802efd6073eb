//! A timer of a stream module that has fired, and its record in the module's topic `NAME.timers`.
//!
//! A *timer* is an entry in the state of one record key, with a due time at which the module is called with it.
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
use crate::{EncodedRecord, HeaderRef, Lineage, Record, RecordParts, Timestamp};

/// The name of the header with the name of the timer's entry.
const NAME: &str = "timer";
/// The name of the header with the timer's time domain.
const CLOCK: &str = "timer-clock";
/// The name of the header with the timer's [hop count](Timer::hops).
const HOPS: &str = "timer-hops";
/// The name of the header with the timer's [depth](Timer::depth): how many timers in a row before
/// it were set to a time that had already passed.
const DEPTH: &str = "timer-depth";

/// A state entry whose due time has passed, as the broker passes it to a stream module's
/// `on-timer`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timer {
    /// The record key that the entry belonged to.
    pub key: Bytes,
    /// The entry, which has already been removed from the module's state.
    pub entry: Entry,
    /// The clock that the due time refers to.
    pub domain: TimeDomain,
    /// The time at which the timer was due.
    pub at: Timestamp,
    /// The hop count of the record whose handler set this timer, directly or through earlier
    /// timers.
    pub hops: u8,
    /// The number of timers directly before this one that each set the next to a time that had
    /// already passed.
    pub depth: u32,
    /// The timer's lineage; `None` if it could lead to no HTTP request when it was set. Its
    /// [record](Self::encode) does not include it.
    pub lineage: Option<Lineage>,
}

/// The error for a timer's record in which the named part is missing or invalid. Only an edit of
/// the timer's dead letter can cause it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the record is not a timer: `{0}` is missing or invalid")]
pub struct InvalidTimer(&'static str);

impl Timer {
    /// The name of the header in which a timer's record, or its dead letter, has the timer's name.
    pub const NAME_HEADER: &'static str = NAME;

    /// Returns the first word of a timer's name, which identifies its kind. The rest of the name
    /// varies, for example with the start of a window.
    pub fn kind_of(name: &str) -> &str {
        name.split(|letter: char| !letter.is_alphabetic() && !"-_".contains(letter))
            .next()
            .unwrap_or(name)
    }

    /// Returns the timer's due time together with its clock.
    pub fn due(&self) -> Due {
        Due { domain: self.domain, at: self.at, is_timer: true }
    }

    /// Encodes the timer as a record of the timers topic, including its value.
    pub fn encode(&self) -> EncodedRecord {
        let hops = (self.hops > 0).then(|| self.hops.to_string());
        let depth = (self.depth > 0).then(|| self.depth.to_string());
        let headers = [
            Some((NAME, self.entry.name.as_str())),
            Some((CLOCK, self.domain.as_str())),
            hops.as_deref().map(|hops| (HOPS, hops)),
            depth.as_deref().map(|depth| (DEPTH, depth)),
        ];
        let headers = headers.into_iter().flatten();

        EncodedRecord::new(&RecordParts {
            key: Some(&self.key),
            value: Some(&self.entry.value),
            headers: headers.map(|(name, text)| HeaderRef::new(name, text.as_bytes())).collect(),
            create_ts: self.at,
        })
    }
}

/// Decodes a record of the timers topic. If the record has no value, the timer's entry gets an
/// empty one.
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
            lineage: None,
        })
    }
}

/// Parses the header `name` of a timer's record. Returns `None` if it is missing, and an error if
/// it is invalid.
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
        let timer = Timer {
            key: "k".into(),
            entry,
            domain,
            at: Timestamp(5),
            hops: 2,
            depth: 0,
            lineage: None,
        };
        let mut record = timer.encode().to_record();
        let headers = [("timer", "timeout"), ("timer-clock", "event"), ("timer-hops", "2")];
        assert_eq!(record.headers, headers.map(|(name, value)| crate::Header::new(name, value)));
        assert_eq!(Timer::try_from(&record), Ok(timer));
        record.headers.remove(1);
        assert_eq!(Timer::try_from(&record), Err(InvalidTimer("timer-clock")));
    }
}
