//! The records of `NAME.corrections`: outputs and HTTP requests that were missing or wrong.
//!
//! A correction has the key, value, headers and create time of its output, after headers whose names begin with
//! `correction-`. A header of the output that could be mistaken for one of these, or that would act on the correction,
//! is renamed to `correction-original-NAME`.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::limits::{ENTRY_KEY_BYTES_MAX, PRODUCED_HEADERS_MAX};
use crate::{Header, Offset, Record, Timestamp, format_key, named_enum};

const PREFIX: &str = "correction-";
const ORIGINAL: &str = "correction-original-";
const KIND: &str = "correction-kind";
const DESTINATION: &str = "correction-destination";
const REPAIR: &str = "correction-repair";
const DELIVER_AT: &str = "correction-deliver-at";
const TOPIC: &str = "correction-source-topic";
const PARTITION: &str = "correction-source-partition";
const OFFSET: &str = "correction-source-offset";
const KEY: &str = "correction-source-key";
const TIMER: &str = "correction-timer";
const TIMER_DUE: &str = "correction-timer-due";
/// `complete`, [`MISSING`], or `truncated` if some headers did not fit.
const CONTENT: &str = "correction-content";
const MISSING: &str = "missing";

named_enum! {
    /// What a correction says about its output.
    CorrectionKind as "correction kind" {
        /// It should have been written.
        Add = "add",
        /// It should not have been written.
        Retract = "retract",
    }
}

/// An output or HTTP request that was missing or wrong.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Correction {
    /// Whether it is added or retracted.
    pub kind: CorrectionKind,
    /// The name of its topic, or [`HttpOutput::TOPIC`](crate::HttpOutput::TOPIC).
    pub destination: String,
    /// The record or timer that it belongs to.
    pub cause: CorrectionCause,
    /// The ID of the repair.
    pub repair: u64,
    /// The due time of a delayed output.
    pub deliver_at: Option<Timestamp>,
    /// None if it is no longer retained.
    pub content: Option<Record>,
}

/// The record or timer whose output is corrected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorrectionCause {
    /// The source or timers topic.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// None for a timer that has fired only in a repair.
    pub offset: Option<Offset>,
    /// Its key. A correction's record omits one of more than 4 KiB.
    pub key: Option<Bytes>,
    /// The name and due time of a timer.
    pub timer: Option<(String, Timestamp)>,
}

impl fmt::Display for CorrectionCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.topic, self.partition)?;
        if let Some(offset) = self.offset {
            write!(f, "@{offset}")?;
        }
        if let Some((name, due)) = &self.timer {
            let key = format_key(self.key.as_deref().unwrap_or_default());
            write!(f, " (timer {name:?} of key {key} at {})", due.to_rfc3339())?;
        }
        Ok(())
    }
}

impl Correction {
    /// Encodes it, without the headers that the broker has added to its content. The record leaves room for the
    /// headers of a dead letter.
    pub fn to_record(&self) -> Record {
        let CorrectionCause { topic, partition, offset, key, timer } = &self.cause;
        let text = |value: &dyn fmt::Display| Bytes::from(value.to_string());
        let own = [
            (KIND, Some(text(&self.kind))),
            (DESTINATION, Some(text(&self.destination))),
            (REPAIR, Some(text(&self.repair))),
            (DELIVER_AT, self.deliver_at.map(|due| text(&due))),
            (TOPIC, Some(text(topic))),
            (PARTITION, Some(text(partition))),
            (OFFSET, offset.map(|offset| text(&offset))),
            (KEY, key.clone().filter(|key| key.len() <= ENTRY_KEY_BYTES_MAX)),
            (TIMER, timer.as_ref().map(|(name, _)| text(name))),
            (TIMER_DUE, timer.as_ref().map(|(_, due)| text(due))),
        ];
        let own = own.into_iter().filter_map(|(name, value)| Some(Header::new(name, value?)));
        let mut headers = Vec::from_iter(own);
        let state = headers.len();
        headers
            .push(Header::new(CONTENT, if self.content.is_some() { "complete" } else { MISSING }));
        let content = self.content.clone().unwrap_or_default();
        for mut header in content.headers.into_iter().filter(|header| !header.is_reserved()) {
            // Some protocols ignore the case of names.
            let name = header.name.to_ascii_lowercase();
            if name.starts_with(PREFIX)
                || Header::CONTROLS.contains(&&*name)
                || header.is_protocol_metadata()
            {
                header.name.insert_str(0, ORIGINAL);
            }
            if headers.len() < PRODUCED_HEADERS_MAX
                && u16::try_from(header.borrowed().stored_name_bytes()).is_ok()
            {
                headers.push(header);
            } else {
                headers[state].value = "truncated".into();
            }
        }
        Record { headers, ..content }
    }

    /// Decodes a record of a corrections topic; None if it is not a correction.
    pub fn from_record(record: &Record) -> Option<Self> {
        let text = |name| std::str::from_utf8(record.header(name)?).ok();
        let number = |name| text(name)?.parse::<u64>().ok();
        let headers =
            record.headers.iter().filter_map(|header| match header.name.strip_prefix(ORIGINAL) {
                Some(name) => Some(Header { name: name.to_owned(), ..header.clone() }),
                None => (!header.name.starts_with(PREFIX)).then(|| header.clone()),
            });
        Some(Self {
            kind: text(KIND)?.parse().ok()?,
            destination: text(DESTINATION)?.to_owned(),
            cause: CorrectionCause {
                topic: text(TOPIC)?.to_owned(),
                partition: text(PARTITION)?.parse().ok()?,
                offset: number(OFFSET).map(Offset),
                key: record.header(KEY).cloned(),
                timer: text(TIMER).map(str::to_owned).zip(number(TIMER_DUE).map(Timestamp)),
            },
            repair: number(REPAIR)?,
            deliver_at: number(DELIVER_AT).map(Timestamp),
            content: (text(CONTENT)? != MISSING)
                .then(|| Record { headers: headers.collect(), ..record.clone() }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{BROKER_HEADER_BYTES_MAX, RECORD_BYTES_MAX};
    use crate::{Idempotency, RecordBatch, expiry};

    fn retraction(content: Option<Record>) -> Correction {
        let cause = CorrectionCause {
            topic: "totals.timers".to_owned(),
            partition: 2,
            offset: Some(Offset(7)),
            key: Some(Bytes::from_static(b"\xff")),
            timer: Some(("close".to_owned(), Timestamp(9))),
        };
        Correction {
            kind: CorrectionKind::Retract,
            destination: "totals".to_owned(),
            cause,
            repair: 3,
            deliver_at: None,
            content,
        }
    }

    #[test]
    fn missing_content_differs_from_an_empty_record() {
        for correction in [None, Some(Record::default())].map(retraction) {
            assert_eq!(Correction::from_record(&correction.to_record()), Some(correction));
        }
        assert_eq!(Correction::from_record(&Record::default()), None);
    }

    #[test]
    fn the_headers_of_an_output_neither_forge_nor_control_its_correction() {
        let names =
            [KIND, DELIVER_AT, "correction-original-x", "ttl", Idempotency::HEADER, "plain"];
        let headers = names.map(|name| Header::new(name, "1")).to_vec();
        let mut content = Record { headers, create_ts: Timestamp(5), ..Record::default() };
        let expected = retraction(Some(content.clone()));
        content.headers.push(Header::new("logmill-origin", "1"));
        let record = retraction(Some(content)).to_record();
        assert_eq!(expiry(None, Timestamp(1), &record), None);
        assert_eq!(record.header(Idempotency::HEADER), None);
        assert_eq!(record.header("plain").unwrap(), "1");
        assert_eq!(Correction::from_record(&record), Some(expected));
    }

    #[test]
    fn the_largest_output_fits() {
        let mut headers = vec![Header::new("ttl", "1"); PRODUCED_HEADERS_MAX];
        headers[0].name = format!("{PREFIX:x<65535}");
        let value = Some(Bytes::from(vec![0; RECORD_BYTES_MAX + BROKER_HEADER_BYTES_MAX]));
        let mut correction =
            retraction(Some(Record { value: value.clone(), headers, ..Record::default() }));
        correction.cause.key = value;
        let record = correction.to_record();
        assert_eq!(record.headers.len(), PRODUCED_HEADERS_MAX);
        assert_eq!(record.header(CONTENT).unwrap(), "truncated");
        RecordBatch::from_records([&record]).unwrap();
    }
}
