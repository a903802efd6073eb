//! Where a stream module finds the event time of a record, and how it is extracted.

use std::str::FromStr;

use derive_more::Display;
use serde_with::{DeserializeFromStr, SerializeDisplay};

use crate::{Pointer, RecordView, Timestamp};

/// The longest part of an invalid time that an error quotes, in characters.
const QUOTED_MAX: usize = 64;

/// Where a stream module finds the event time of a record.
///
/// The text form is `none`, `create-time`, `header:NAME`, `json:/POINTER` or `upstream`. A header
/// or JSON value holds whole milliseconds since the Unix epoch, or a time in RFC 3339.
#[derive(Debug, Clone, PartialEq, Eq, Default, SerializeDisplay, DeserializeFromStr, Display)]
pub enum EventTime {
    /// Records have no event time of their own. Event time and watermark equal the processing time,
    /// so no record is late.
    #[default]
    #[display("none")]
    None,
    /// The event time is the record's create time.
    #[display("create-time")]
    CreateTime,
    /// The event time is the value of the first header with this name.
    #[display("header:{_0}")]
    Header(String),
    /// The event time is at this JSON pointer in the record's value.
    #[display("json:{_0}")]
    Json(Pointer),
    /// The event time is the record's create time, and the watermark comes from the stream modules
    /// that write the sources.
    #[display("upstream")]
    Upstream,
}

/// The error for a text that does not name a source of [`EventTime`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid event time {0:?}; use create-time, header:NAME, json:/POINTER, upstream or none")]
pub struct InvalidEventTime(String);

/// Why the event time of a record cannot be extracted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoEventTime {
    /// The header or JSON value that should hold the event time does not exist.
    #[error("the record has no event time at {0}")]
    Missing(EventTime),
    /// The record's value is not JSON. The text is the parser's error message.
    #[error("the record has no event time: its value is not JSON: {0}")]
    NotJson(String),
    /// The header or JSON value is not a time. The text is the start of that value.
    #[error("event time must be whole milliseconds since 1970, or RFC 3339, got {0:?}")]
    Invalid(String),
}

impl EventTime {
    /// Returns whether records have no event time of their own.
    pub fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }

    /// Returns whether the watermark is computed from the records' own times, and so needs a grace
    /// period for their disorder.
    pub fn needs_grace(&self) -> bool {
        !matches!(self, Self::None | Self::Upstream)
    }

    /// Returns the event time of a record. The result is `None` for [`EventTime::None`], and for a
    /// tombstone if the time is in the value.
    ///
    /// # Errors
    /// [`NoEventTime`] if the time is missing or invalid.
    #[inline]
    pub fn extract(&self, record: &impl RecordView) -> Result<Option<Timestamp>, NoEventTime> {
        let found = match self {
            Self::None => return Ok(None),
            Self::CreateTime | Self::Upstream => return Ok(Some(record.create_ts())),
            Self::Header(name) => record.find_header(name).map(bytes::Bytes::copy_from_slice),
            Self::Json(pointer) => match record.value() {
                Some(value) => serde_json::from_slice(value)
                    .and_then(|json| pointer.bytes(json))
                    .map_err(|error| NoEventTime::NotJson(error.to_string()))?,
                None => return Ok(None),
            },
        };
        let found = found.ok_or_else(|| NoEventTime::Missing(self.clone()))?;

        let text = String::from_utf8_lossy(&found);
        match text.parse().ok().map(Timestamp).or_else(|| Timestamp::from_rfc3339(&text)) {
            None => Err(NoEventTime::Invalid(text.chars().take(QUOTED_MAX).collect())),
            time => Ok(time),
        }
    }
}

impl FromStr for EventTime {
    type Err = InvalidEventTime;

    fn from_str(text: &str) -> Result<Self, InvalidEventTime> {
        let invalid = || InvalidEventTime(text.to_owned());
        match text.split_once(':') {
            None if text == "none" => Ok(Self::None),
            None if text == "create-time" => Ok(Self::CreateTime),
            None if text == "upstream" => Ok(Self::Upstream),
            Some(("header", name)) if !name.is_empty() => Ok(Self::Header(name.to_owned())),
            Some(("json", pointer)) => pointer.parse().map(Self::Json).map_err(|_| invalid()),
            _ => Err(invalid()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Header, Record};

    #[test]
    fn an_event_time_is_read_from_its_source() {
        let value = r#"{"ms":12,"text":"13","iso":"1970-01-01T00:00:01Z","float":1.5,"no":null}"#;
        let record = Record {
            value: Some(value.into()),
            headers: vec![Header::new("time", "14"), Header::new("negative", "-1")],
            create_ts: Timestamp(11),
            ..Record::default()
        };
        for (source, expected) in [
            ("none", Ok(None)),
            ("create-time", Ok(Some(11))),
            ("upstream", Ok(Some(11))),
            ("json:/ms", Ok(Some(12))),
            ("json:/text", Ok(Some(13))),
            ("json:/iso", Ok(Some(1000))),
            ("header:time", Ok(Some(14))),
            ("json:/float", Err(r#"got "1.5""#)),
            ("header:negative", Err(r#"got "-1""#)),
            ("json:/no", Err("no event time at json:/no")),
            ("header:other", Err("no event time at header:other")),
        ] {
            let parsed: EventTime = source.parse().unwrap();
            assert_eq!(parsed.to_string(), source);
            match (parsed.extract(&record), expected) {
                (Ok(time), Ok(expected)) => assert_eq!(time, expected.map(Timestamp), "{source}"),
                (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{error}"),
                (found, _) => unreachable!("{source}: {found:?}"),
            }
        }
        for invalid in ["", "header:", "json:time", "append-time"] {
            assert!(invalid.parse::<EventTime>().is_err(), "{invalid}");
        }
    }
}
