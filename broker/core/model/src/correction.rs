//! Corrections: the records in which a repair states that an output or HTTP request was missing or wrong.
//!
//! A *repair* replays a module, typically a fixed version, and applies the differences to what it originally did.
//!
//! The log is never rewritten. The corrections of `TOPIC` are in the same partition of `TOPIC.corrections`, and each names
//! the record that it is about by an *ID*. A record that is in the log has its offset as its ID, and one that a repair has
//! added has an [ID that no offset reaches](Correction::added_id). **The latest correction of an ID wins.**
//!
//! A correction has the key, value, headers and create time of its record, after headers whose names begin with
//! `correction-`. A header of the record that could be mistaken for one of these, or that would act on the correction,
//! is renamed to `correction-original-NAME`.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::limits::{ENTRY_KEY_BYTES_MAX, PRODUCED_HEADERS_MAX, RECORD_BYTES_MAX};
use crate::{BatchBuilder, Header, Offset, Record, Timestamp, format_key, named_enum};

/// The prefix of the names of all headers that a correction adds.
const PREFIX: &str = "correction-";
/// The prefix that a header of the corrected record gets if it could be mistaken for a header of
/// the correction.
const ORIGINAL: &str = "correction-original-";
/// The header that says whether the record is added, replaced or retracted: a [`CorrectionKind`].
const KIND: &str = "correction-kind";
/// The header with the ID of the repair that wrote the correction.
const REPAIR: &str = "correction-repair";
/// The header that says how much of the corrected record the correction contains: a
/// [`ContentStatus`].
const CONTENT: &str = "correction-content";

// The headers for the fields of a `Correction`.
const ID: &str = "correction-id";
const TIME: &str = "correction-time";
const SINCE: &str = "correction-since";
const PLACE: &str = "correction-place";
const HOPS: &str = "correction-hops";
const OLD_VALUE: &str = "correction-old-value";
const DELIVER_AT: &str = "correction-deliver-at";

// The headers for the `CorrectionCause` of a `RequestCorrection`.
const SOURCE_TOPIC: &str = "correction-source-topic";
const SOURCE_PARTITION: &str = "correction-source-partition";
const SOURCE_OFFSET: &str = "correction-source-offset";
const SOURCE_KEY: &str = "correction-source-key";
const TIMER: &str = "correction-timer";
const TIMER_DUE: &str = "correction-timer-due";

/// The lowest ID of a record that a repair has added. All IDs are below 2^53, so a JSON number
/// holds them exactly.
const FIRST_ADDED_ID: u64 = 1 << 52;

named_enum! {
    /// What a correction says about its record.
    CorrectionKind as "correction kind" {
        /// The record was missing.
        Add = "add",
        /// The record should have had another content, or belongs at another position.
        Replace = "replace",
        /// The record should not have been written.
        Retract = "retract",
    }
}

named_enum! {
    /// How much of the corrected record a correction contains.
    ContentStatus as "content status" {
        /// The correction contains the whole record.
        Complete = "complete",
        /// The correction lacks some of the record's headers, because there was no room for them.
        Truncated = "truncated",
        /// The correction contains nothing of the record, because retention had removed it.
        Missing = "missing",
    }
}

named_enum! {
    /// Why the position of a corrected record in its topic is unknown.
    Unplaceable as "reason" {
        /// The record is a delayed output that was already due.
        Delayed = "delayed",
        /// The topic has a dedupe window, so the correction may change which other records are duplicates.
        Deduplicated = "deduplicated",
        /// Partitions were added to the topic after the record should have been written.
        Repartitioned = "repartitioned",
        /// The correction lacks some headers of its record.
        Truncated = "truncated",
        /// The record to retract was not found in its topic. Retention has removed it, or restoring
        /// a backup has changed what identifies it.
        Unidentified = "unidentified",
    }
}

impl Unplaceable {
    /// Returns the reason as the end of the sentence "The topic has a correction that cannot be
    /// applied, because …".
    pub fn explanation(self) -> &'static str {
        match self {
            Self::Delayed => "it is of a delayed output that was already due",
            Self::Deduplicated => "the topic has a dedupe window",
            Self::Repartitioned => "partitions were added after its record was due",
            Self::Unidentified => "its record was not found",
            Self::Truncated => "its record has too many headers",
        }
    }
}

/// Where a corrected record belongs in its partition.
///
/// The text form is `original`, `BEFORE/N.N.N` for an inserted record, or the name of an
/// [`Unplaceable`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Place {
    /// The record stays at its original offset. A retraction also has this place.
    Original,
    /// The record belongs between two records of the log.
    Inserted {
        /// The offset of the log record that follows it, or the end of the partition at that time.
        before: Offset,
        /// A sort key among the records that are inserted before the same offset with the same
        /// [time](Correction::time).
        order: [u64; 3],
    },
    /// The record's position cannot be determined, for this reason.
    Unknown(Unplaceable),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Original => f.write_str("original"),
            Self::Inserted { before, order: [first, second, third] } => {
                write!(f, "{before}/{first}.{second}.{third}")
            }
            Self::Unknown(why) => why.fmt(f),
        }
    }
}

impl Place {
    /// Parses the text that `Display` writes, or returns `None` if it is invalid.
    fn parse(text: &str) -> Option<Self> {
        if text == "original" {
            return Some(Self::Original);
        }
        let Some((before, order)) = text.split_once('/') else {
            return text.parse().ok().map(Self::Unknown);
        };
        let mut numbers = order.split('.').map(|number| number.parse().ok());
        let order = [numbers.next()??, numbers.next()??, numbers.next()??];
        Some(Self::Inserted { before: Offset(before.parse().ok()?), order })
    }
}

/// A record of `TOPIC.corrections`: an output that was missing, wrong or in the wrong place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Correction {
    /// Whether the record is added, replaced or retracted.
    pub kind: CorrectionKind,
    /// Identifies the record within its partition: its offset, or an [added ID](Self::added_id).
    pub id: Offset,
    /// The ID of the repair that wrote the correction.
    pub repair: u64,
    /// When the record was appended, or should have been.
    pub time: Timestamp,
    /// The earliest append time from which the correction changes the partition. It precedes `time`
    /// if the record has moved to a later position.
    pub since: Timestamp,
    /// Where the record belongs in its partition.
    pub place: Place,
    /// The record's hop count: how many modules, bindings and dead-letterings it has passed
    /// through.
    pub hops: u8,
    /// When the record is due for delivery, if it is a delayed output.
    pub deliver_at: Option<Timestamp>,
    /// The correct record, or for a retraction the wrong one. It is `None` if retention had removed
    /// that record.
    pub content: Option<Record>,
    /// The value that the record had before a replacement. It is `None` if that value was null, or
    /// if the old and the new value do not fit into one record.
    pub old_value: Option<Bytes>,
}

impl Correction {
    /// Returns the ID for a record that a repair adds, given a hash that identifies the record.
    pub fn added_id(hash: u64) -> Offset {
        Offset(FIRST_ADDED_ID | (hash % FIRST_ADDED_ID))
    }

    /// Returns whether `id` identifies a record that a repair has added, rather than an offset in
    /// the log.
    pub fn is_added_id(id: Offset) -> bool {
        (FIRST_ADDED_ID..2 * FIRST_ADDED_ID).contains(&id.0)
    }

    /// Encodes the correction as a record of `TOPIC.corrections`. It omits the headers that the
    /// broker has added to the content, and leaves room for the headers of a dead letter.
    pub fn to_record(&self) -> Record {
        let content_bytes = self.content.as_ref().map_or(0, BatchBuilder::encoded_bytes);
        let old_value =
            self.old_value.clone().filter(|old| content_bytes + old.len() <= RECORD_BYTES_MAX);
        let since = (self.since != self.time).then_some(self.since);

        let own = [
            (KIND, text(self.kind)),
            (ID, text(self.id)),
            (REPAIR, text(self.repair)),
            (TIME, text(self.time)),
            (SINCE, since.and_then(text)),
            (PLACE, text(self.place)),
            (HOPS, text(self.hops)),
            (DELIVER_AT, self.deliver_at.and_then(text)),
            (OLD_VALUE, old_value),
        ];
        encode(own, self.content.as_ref())
    }

    /// Decodes a record of `TOPIC.corrections`. Returns `None` if it is not a correction.
    pub fn from_record(record: &Record) -> Option<Self> {
        let time = Timestamp(parse(record, TIME)?);
        let status: ContentStatus = parse(record, CONTENT)?;
        let place = match status {
            ContentStatus::Truncated => Place::Unknown(Unplaceable::Truncated),
            _ => Place::parse(std::str::from_utf8(record.header(PLACE)?).ok()?)?,
        };
        Some(Self {
            kind: parse(record, KIND)?,
            id: Offset(parse(record, ID)?),
            repair: parse(record, REPAIR)?,
            time,
            since: parse(record, SINCE).map_or(time, Timestamp),
            place,
            hops: parse(record, HOPS)?,
            deliver_at: parse(record, DELIVER_AT).map(Timestamp),
            content: (status != ContentStatus::Missing).then(|| decode_content(record)),
            old_value: record.header(OLD_VALUE).cloned(),
        })
    }
}

/// A record of `NAME.requests.corrections`: an HTTP request of the module `NAME` that was missing
/// or wrong. A changed request yields two corrections, a retraction and an addition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestCorrection {
    /// Whether the request was missing ([`CorrectionKind::Add`]) or wrong
    /// ([`CorrectionKind::Retract`]).
    pub kind: CorrectionKind,
    /// The record or timer that the request belongs to.
    pub cause: CorrectionCause,
    /// The ID of the repair that wrote the correction.
    pub repair: u64,
    /// The HTTP request in the form of a record, or `None` if it is no longer retained.
    pub content: Option<Record>,
}

impl RequestCorrection {
    /// The name of the header with the key of the record or timer that made the request.
    pub const SOURCE_KEY_HEADER: &'static str = SOURCE_KEY;

    /// Encodes the correction as a record of `NAME.requests.corrections`, in the same way as
    /// [`Correction::to_record`].
    pub fn to_record(&self) -> Record {
        let CorrectionCause { topic, partition, offset, key, timer } = &self.cause;
        let own = [
            (KIND, text(self.kind)),
            (REPAIR, text(self.repair)),
            (SOURCE_TOPIC, text(topic)),
            (SOURCE_PARTITION, text(partition)),
            (SOURCE_OFFSET, offset.and_then(text)),
            (SOURCE_KEY, key.clone().filter(|key| key.len() <= ENTRY_KEY_BYTES_MAX)),
            (TIMER, timer.as_ref().and_then(|(name, _)| text(name))),
            (TIMER_DUE, timer.as_ref().and_then(|(_, due)| text(due))),
        ];
        encode(own, self.content.as_ref())
    }

    /// Decodes a record of `NAME.requests.corrections`. Returns `None` if it is not the correction of a request.
    pub fn from_record(record: &Record) -> Option<Self> {
        let status: ContentStatus = parse(record, CONTENT)?;
        let cause = CorrectionCause {
            topic: parse(record, SOURCE_TOPIC)?,
            partition: parse(record, SOURCE_PARTITION)?,
            offset: parse(record, SOURCE_OFFSET).map(Offset),
            key: record.header(SOURCE_KEY).cloned(),
            timer: parse(record, TIMER).zip(parse(record, TIMER_DUE).map(Timestamp)),
        };
        Some(Self {
            kind: parse(record, KIND)?,
            cause,
            repair: parse(record, REPAIR)?,
            content: (status != ContentStatus::Missing).then(|| decode_content(record)),
        })
    }
}

/// The record or timer whose outcome a repair changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorrectionCause {
    /// The name of the source topic of the record, or of the module's timers topic.
    pub topic: String,
    /// The partition of the record or timer.
    pub partition: u32,
    /// The offset of the record or timer, or `None` for a timer that fired only in a repair.
    pub offset: Option<Offset>,
    /// The key of the record or timer, if it has one. An encoded correction omits a key of more
    /// than 4 KiB.
    pub key: Option<Bytes>,
    /// The name and the due time, if the cause is a timer.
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
            let name = crate::format_entry_name(name);
            write!(f, " (timer {name:?} of key {key} at {})", due.to_rfc3339())?;
        }
        Ok(())
    }
}

/// Formats `value` as the value of a header. The result is always `Some`, so that it fits in a list
/// of optional headers.
#[expect(clippy::unnecessary_wraps, reason = "the values of optional headers are listed with it")]
fn text(value: impl fmt::Display) -> Option<Bytes> {
    Some(value.to_string().into())
}

/// Parses the value of the header with this name, or returns `None` if it is missing or invalid.
fn parse<T: FromStr>(record: &Record, header: &str) -> Option<T> {
    std::str::from_utf8(record.header(header)?).ok()?.parse().ok()
}

/// Builds the record of a correction: `content`, with the `own` headers that have a value and the
/// content status in front of its headers.
fn encode<const N: usize>(own: [(&str, Option<Bytes>); N], content: Option<&Record>) -> Record {
    let present = own.into_iter().filter_map(|(name, value)| Some(Header::new(name, value?)));
    let mut headers = Vec::from_iter(present);
    let status_index = headers.len();
    let status = if content.is_some() { ContentStatus::Complete } else { ContentStatus::Missing };
    headers.push(Header::new(CONTENT, status.as_str()));

    let content = content.cloned().unwrap_or_default();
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
            headers[status_index].value = ContentStatus::Truncated.as_str().into();
        }
    }
    Record { headers, ..content }
}

/// Extracts the corrected record from the record of a correction, and restores the names of its
/// headers.
fn decode_content(record: &Record) -> Record {
    let mut headers = Vec::new();
    for header in &record.headers {
        if let Some(name) = header.name.strip_prefix(ORIGINAL) {
            headers.push(Header { name: name.to_owned(), ..header.clone() });
        } else if !header.name.starts_with(PREFIX) {
            headers.push(header.clone());
        }
    }
    let Record { key, value, create_ts, .. } = record;
    Record { key: key.clone(), value: value.clone(), headers, create_ts: *create_ts }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::BROKER_HEADER_BYTES_MAX;
    use crate::{Idempotency, RecordBatch, expiry};

    fn replacement(content: Option<Record>) -> Correction {
        Correction {
            kind: CorrectionKind::Replace,
            id: Offset(7),
            repair: 3,
            time: Timestamp(20),
            since: Timestamp(10),
            place: Place::Inserted { before: Offset(5), order: [1, u64::MAX, 0] },
            hops: 2,
            deliver_at: None,
            content,
            old_value: Some("old".into()),
        }
    }

    #[test]
    fn missing_content_differs_from_an_empty_record() {
        for correction in [None, Some(Record::default())].map(replacement) {
            assert_eq!(Correction::from_record(&correction.to_record()), Some(correction));
        }
        assert_eq!(Correction::from_record(&Record::default()), None);
    }

    #[test]
    fn every_place_survives_its_header() {
        for place in [Place::Original, Place::Unknown(Unplaceable::Delayed)] {
            let correction = Correction { place, ..replacement(Some(Record::default())) };
            assert_eq!(Correction::from_record(&correction.to_record()), Some(correction));
        }
    }

    #[test]
    fn the_correction_of_a_request_names_its_cause() {
        let cause = CorrectionCause {
            topic: "totals.timers".to_owned(),
            partition: 2,
            offset: Some(Offset(7)),
            key: Some(Bytes::from_static(b"\xff")),
            timer: Some(("close".to_owned(), Timestamp(9))),
        };
        let correction =
            RequestCorrection { kind: CorrectionKind::Retract, cause, repair: 3, content: None };
        assert_eq!(RequestCorrection::from_record(&correction.to_record()), Some(correction));
    }

    #[test]
    fn an_added_id_is_no_offset_and_fits_a_json_number() {
        for id in [0, u64::MAX].map(Correction::added_id) {
            assert!(Correction::is_added_id(id) && id.0 < 1 << 53);
        }
        assert!(!Correction::is_added_id(Offset(1 << 51)));
    }

    #[test]
    fn the_headers_of_an_output_neither_forge_nor_control_its_correction() {
        let names =
            [KIND, DELIVER_AT, "correction-original-x", "ttl", Idempotency::HEADER, "plain"];
        let headers = names.map(|name| Header::new(name, "1")).to_vec();
        let mut content = Record { headers, create_ts: Timestamp(5), ..Record::default() };
        let expected = replacement(Some(content.clone()));
        content.headers.push(Header::new("logmill-origin", "1"));
        let record = replacement(Some(content)).to_record();
        assert_eq!(expiry(None, Timestamp(1), &record), None);
        assert_eq!(record.header(Idempotency::HEADER), None);
        assert_eq!(record.header("plain").unwrap(), "1");
        assert_eq!(Correction::from_record(&record), Some(expected));
    }

    #[test]
    fn the_largest_output_fits_but_is_never_applied_without_its_headers() {
        let mut headers = vec![Header::new("ttl", "1"); PRODUCED_HEADERS_MAX];
        headers[0].name = format!("{PREFIX:x<65535}");
        let value = Some(Bytes::from(vec![0; RECORD_BYTES_MAX + BROKER_HEADER_BYTES_MAX]));
        let content = Record { value: value.clone(), headers, ..Record::default() };
        let record = Correction { old_value: value, ..replacement(Some(content)) }.to_record();
        assert_eq!(record.headers.len(), PRODUCED_HEADERS_MAX);
        RecordBatch::from_records([&record]).unwrap();

        let decoded = Correction::from_record(&record).unwrap();
        assert_eq!(
            (decoded.place, decoded.old_value),
            (Place::Unknown(Unplaceable::Truncated), None)
        );
    }
}
