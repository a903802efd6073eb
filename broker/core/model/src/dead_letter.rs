//! The *provenance* of a dead letter: why, where and when its record failed. It is stored in the
//! record's headers.
//!
//! A dead letter keeps the key, value, headers and create time of its record. The broker adds
//! headers whose names begin with `dlq-`, which clients cannot send, so the original record can be
//! restored.
//!
//! An operator can *redrive* a dead letter, which processes its record again; later failures go
//! into its *history*. A *reset* moves a deployment's cursor, and *supersedes* the dead letters of
//! the records that will be read again. A *call* is an HTTP request that a module made for the
//! record. It is *pinned* if it may have had an effect.

mod binding;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    FailureReason, Header, LaterFailure, Lineage, ModuleDigest, Offset, Record, RecordView,
    Timestamp, limits,
};

/// The prefix of the names of all provenance headers.
const PREFIX: &str = "dlq-";
const REASON: &str = "dlq-reason";
const DETAIL: &str = "dlq-detail";
const SOURCE_TOPIC: &str = "dlq-source-topic";
const SOURCE_TOPIC_ID: &str = "dlq-source-topic-id";
const SOURCE_PARTITION: &str = "dlq-source-partition";
const SOURCE_OFFSET: &str = "dlq-source-offset";
const SOURCE_APPEND_TS: &str = "dlq-source-append-ts";
const RESET_TS: &str = "dlq-reset-ts";
const LINEAGE: &str = "dlq-lineage";
const DEPLOYMENT: &str = "dlq-deployment";
const VERSION: &str = "dlq-version";
const DIGEST: &str = "dlq-digest";
const ATTEMPTS: &str = "dlq-attempts";
const FIRST_FAILED: &str = "dlq-first-failed-ts";
const LAST_FAILED: &str = "dlq-last-failed-ts";
/// The header that is repeated with each [`LaterFailure`] in a dead letter's history.
const HISTORY: &str = "dlq-history";
/// The maximum number of entries in a dead letter's history. The oldest is removed first.
const HISTORY_MAX: usize = 12;
/// The header that lists the calls that the record had made at its latest failure, one on each
/// line.
const CALLS: &str = "dlq-calls";
/// The maximum size of the list of calls in a dead letter, in bytes.
const CALLS_BYTES_MAX: usize = 8 << 10;
const EDITED_FROM: &str = "dlq-edited-from";
const EDITED_TS: &str = "dlq-edited-ts";
/// The header that names the first record of a chain of dead letters ([`RecordOrigin`]), which
/// arises when a deployment fails on another one's dead letter. Its value is
/// `TOPIC/PARTITION@OFFSET APPEND_TS#TOPIC_ID`. The last two parts are omitted, with their
/// separators, if they are unknown.
const ORIGIN: &str = "dlq-origin";
/// The maximum number of provenance headers besides the history: those of the first failure, the
/// two that an edit of the dead letter's value adds, `dlq-origin`, the list of calls, and the
/// dead letter's own [lineage](Lineage::HEADER).
const OTHER_HEADERS: usize = 20;

const _: () = assert!(OTHER_HEADERS + HISTORY_MAX <= limits::BROKER_HEADERS_MAX);

/// The position at which a failed record was read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordSource {
    /// The name of the topic that the record was read from.
    pub topic: String,
    /// The partition that the record was read from.
    pub partition: u32,
    /// The offset of the record in its partition, or [`NO_OFFSET`](Self::NO_OFFSET).
    pub offset: Offset,
}

/// Displays the position as `orders/0@17`. A module's HTTP request is in an internal topic, and is
/// shown as `HTTP request 17`. A record [without an offset](RecordSource::NO_OFFSET) is shown as
/// its topic.
impl std::fmt::Display for RecordSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { topic, partition, offset } = self;
        if topic == crate::HttpOutput::TOPIC {
            write!(f, "HTTP request {offset}")
        } else if !self.has_offset() {
            f.write_str(topic)
        } else {
            write!(f, "{topic}/{partition}@{offset}")
        }
    }
}

/// The record at the start of a chain of dead letters, which arises when a deployment fails on
/// another one's dead letter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordOrigin {
    /// The position of the record that failed first in the chain of dead letters.
    pub source: RecordSource,
    /// When the record that failed first in the chain of dead letters was appended, if that is
    /// known.
    pub append_ts: Option<Timestamp>,
    /// A number that identifies the topic of the record that failed first in the chain of dead
    /// letters, if it is known. A later topic of the same name has [another
    /// one](DeadLetter::source_topic_id).
    pub topic_id: Option<u64>,
}

impl RecordOrigin {
    /// Returns the record that failed first in the chain that led to the dead letter `record`. That
    /// is the dead letter's own source, unless this was a dead letter too. Returns `None` if
    /// `record` is not a dead letter.
    pub fn from_record(record: &Record) -> Option<Self> {
        let DeadLetter { source, source_append_ts, source_topic_id, .. } =
            DeadLetter::from_record(record)?;
        let earlier = record.control(ORIGIN).and_then(|value| Self::decode(value));
        Some(earlier.unwrap_or(Self {
            source,
            append_ts: source_append_ts,
            topic_id: source_topic_id,
        }))
    }

    /// Formats the origin as the value of the [`ORIGIN`] header.
    fn encode(&self) -> String {
        let RecordSource { topic, partition, offset } = &self.source;
        let time = self.append_ts.map(|time| format!(" {time}")).unwrap_or_default();
        let id = self.topic_id.map(|id| format!("#{id}")).unwrap_or_default();
        format!("{topic}/{partition}@{offset}{time}{id}")
    }

    /// Parses the value of the [`ORIGIN`] header, or returns `None` if it is malformed.
    fn decode(value: &[u8]) -> Option<Self> {
        let (place, rest) = std::str::from_utf8(value).ok()?.rsplit_once('@')?;
        let (topic, partition) = place.rsplit_once('/')?;
        let (rest, topic_id) = match rest.split_once('#') {
            Some((rest, id)) => (rest, Some(id.parse().ok()?)),
            None => (rest, None),
        };
        let (offset, append_ts) = match rest.split_once(' ') {
            Some((offset, time)) => (offset, Some(Timestamp(time.parse().ok()?))),
            None => (rest, None),
        };
        let source = RecordSource {
            topic: topic.to_owned(),
            partition: partition.parse().ok()?,
            offset: Offset(offset.parse().ok()?),
        };
        Some(Self { source, append_ts, topic_id })
    }
}

/// The provenance of a dead letter: why, where and when its record failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetter {
    /// Why the last attempt failed, as the name of a [`FailureReason`].
    pub reason: String,
    /// The error message of the last attempt, at most 1 KiB.
    pub detail: String,
    /// The position at which the record was read.
    pub source: RecordSource,
    /// The name of the deployment that failed to process the record.
    pub deployment: String,
    /// The version of the deployment that failed to process the record.
    pub version: u32,
    /// The SHA-256 of the deployment's module in hexadecimal, or `None` for a deployment without a
    /// module.
    pub digest: Option<String>,
    /// The number of attempts that failed.
    pub attempts: u32,
    /// When the first attempt failed.
    pub first_failed_ts: Timestamp,
    /// When the last attempt failed.
    pub last_failed_ts: Timestamp,
    /// When the record was appended to its source topic, if that is known.
    pub source_append_ts: Option<Timestamp>,
    /// A number that identifies the source topic, and that a later topic of the same name does not
    /// have. It is `None` for a module's HTTP requests.
    pub source_topic_id: Option<u64>,
    /// When the deployment's cursor on this partition was last reset before the record failed, if
    /// ever. The idempotency key of a webhook's request includes this time.
    pub reset_ts: Option<Timestamp>,
    /// The lineage of the record, if it could lead to an HTTP request. A redrive continues it.
    pub lineage: Option<Lineage>,
    /// The failures after redrives, oldest first, each as the text of a [`LaterFailure`].
    pub history: Vec<String>,
    /// If an operator has edited the value of a dead letter and this one is the result, the offset
    /// of the dead letter that it replaces.
    pub edited_from: Option<Offset>,
}

impl DeadLetter {
    /// The name of the header whose presence identifies a dead letter, or a copy of one:
    /// `dlq-reason`. No client or module can set it.
    pub const MARKER: &'static str = REASON;

    /// Creates the provenance of a record after one failed attempt. Its times are zero, and its
    /// optional fields are unset.
    pub fn new(
        reason: FailureReason,
        detail: &str,
        source: RecordSource,
        deployment: &str,
        version: u32,
        digest: impl Into<Option<ModuleDigest>>,
    ) -> Self {
        Self {
            reason: reason.as_str().to_owned(),
            detail: truncated(detail, limits::DETAIL_BYTES_MAX).to_owned(),
            source,
            deployment: deployment.to_owned(),
            version,
            digest: digest.into().map(|digest| digest.to_string()),
            attempts: 1,
            first_failed_ts: Timestamp::ZERO,
            last_failed_ts: Timestamp::ZERO,
            source_append_ts: None,
            source_topic_id: None,
            reset_ts: None,
            lineage: None,
            history: Vec::new(),
            edited_from: None,
        }
    }

    /// Returns `record` with this provenance in its headers. If the record is already a dead
    /// letter, its first provenance stays, and this one is added to its history, which keeps the
    /// last 12 entries. That suits a redriven record; for any other, use
    /// [`replace_in`](Self::replace_in).
    pub fn attach_to(&self, record: &Record) -> Record {
        let mut encoded = record.clone();
        if record.control(REASON).is_some() {
            let is_history = |header: &Header| header.is_control(HISTORY);
            if encoded.headers.iter().filter(|header| is_history(header)).count() >= HISTORY_MAX
                && let Some(oldest) = encoded.headers.iter().position(is_history)
            {
                encoded.headers.remove(oldest);
            }
            encoded.headers.push(Header::new(HISTORY, LaterFailure::new(self).to_string()));
            return encoded;
        }

        let mut add = |name, value: String| encoded.headers.push(Header::new(name, value));
        add(REASON, self.reason.clone());
        add(DETAIL, self.detail.clone());
        add(SOURCE_TOPIC, self.source.topic.clone());
        if let Some(id) = self.source_topic_id {
            add(SOURCE_TOPIC_ID, id.to_string());
        }
        add(SOURCE_PARTITION, self.source.partition.to_string());
        add(SOURCE_OFFSET, self.source.offset.to_string());
        if let Some(ts) = self.source_append_ts {
            add(SOURCE_APPEND_TS, ts.to_string());
        }
        if let Some(ts) = self.reset_ts {
            add(RESET_TS, ts.to_string());
        }
        if let Some(lineage) = self.lineage {
            add(LINEAGE, lineage.to_string());
        }
        add(DEPLOYMENT, self.deployment.clone());
        add(VERSION, self.version.to_string());
        if let Some(digest) = &self.digest {
            add(DIGEST, digest.clone());
        }
        add(ATTEMPTS, self.attempts.to_string());
        add(FIRST_FAILED, self.first_failed_ts.to_string());
        add(LAST_FAILED, self.last_failed_ts.to_string());
        encoded
    }

    /// Returns `record` with this provenance instead of any earlier one. If `record` is already a
    /// dead letter, the result still names the record that failed first in that chain, as a
    /// [`RecordOrigin`].
    pub fn replace_in(&self, record: &Record) -> Record {
        let mut encoded = self.attach_to(&Self::original(record));
        let origin = RecordOrigin::from_record(record);
        encoded.headers.extend(origin.map(|origin| Header::new(ORIGIN, origin.encode())));
        encoded
    }

    /// Returns whether the record is known to have failed before `time`.
    pub fn predates(&self, time: Timestamp) -> bool {
        self.last_failed_ts != Timestamp::ZERO && self.last_failed_ts < time
    }

    /// Returns the earliest time at which a reset supersedes this dead letter, which is after its
    /// last failure. Returns `None` with `force`, since no reset supersedes a dead letter whose
    /// redrive is forced.
    pub fn superseded_since(&self, force: bool) -> Option<Timestamp> {
        if force {
            return None;
        }
        // Each reset of a lane has a later time than the one before.
        let first = self.reset_ts.map_or(self.last_failed_ts, |reset_ts| reset_ts.plus_ms(1));
        let last = self.history.last().and_then(|entry| LaterFailure::parse(entry));
        Some(last.map_or(first, |last| first.max(last.failed_ts)))
    }

    /// Returns whether a repair has noted in the history that a redrive may repeat the record's
    /// effects.
    pub fn is_probable_duplicate(&self) -> bool {
        let mut later = self.history.iter().filter_map(|entry| LaterFailure::parse(entry));
        later.any(|failure| failure.reason == FailureReason::ProbableDuplicate.as_str())
    }

    /// The text that follows the name of a pinned call in the list of [calls](Self::calls).
    pub const PINNED_LABEL: &str = " (pinned)";

    /// Replaces the list of the HTTP calls that a dead letter's record has made. `calls` has one
    /// line for each, and is truncated to 8 KiB.
    pub fn set_calls(dead_letter: &mut Record, calls: &str) {
        dead_letter.headers.retain(|header| !header.is_control(CALLS));
        if !calls.is_empty() {
            let calls = truncated(calls, CALLS_BYTES_MAX);
            dead_letter.headers.push(Header::new(CALLS, calls.to_owned()));
        }
    }

    /// Returns the HTTP calls that a dead letter's record has made, each as a line of text for
    /// users.
    pub fn calls(dead_letter: &Record) -> Vec<String> {
        let calls = dead_letter.control(CALLS).map(|calls| String::from_utf8_lossy(calls));
        calls.unwrap_or_default().lines().map(str::to_owned).collect()
    }

    /// Returns whether the [calls](Self::calls) of a dead letter include a pinned one. A list that
    /// may have been truncated counts as including one.
    pub fn lists_pinned_call(dead_letter: &Record) -> bool {
        let Some(calls) = dead_letter.control(CALLS) else { return false };
        let is_cut_short = calls.len() + char::MAX_LEN_UTF8 > CALLS_BYTES_MAX;
        is_cut_short || String::from_utf8_lossy(calls).contains(Self::PINNED_LABEL)
    }

    /// Returns whether `record` is a dead letter, or a copy of one, whose reason is that its record
    /// had reached the limit of 16 hops.
    pub fn is_for_hops(record: &impl RecordView) -> bool {
        record.find_control(REASON) == Some(FailureReason::Hops.as_str().as_bytes())
    }

    /// Returns the original record of a dead letter, without its provenance headers.
    pub fn original(dead_letter: &Record) -> Record {
        let mut record = dead_letter.clone();
        record.headers.retain(|header| !Self::is_provenance(header));
        record
    }

    /// Returns whether the broker has added `header` to a record that became a dead letter.
    pub fn is_provenance(header: &Header) -> bool {
        header.name.starts_with(PREFIX) && header.is_reserved()
    }

    /// Returns a copy of `dead_letter` with another value. The copy records that it replaces the
    /// dead letter at `offset`, and when it was edited.
    pub fn edited(dead_letter: &Record, value: Bytes, offset: Offset, now: Timestamp) -> Record {
        let mut edited = Record { value: Some(value), ..dead_letter.clone() };
        crate::subscription::revoke_origin(&mut edited);
        let outdated = [EDITED_FROM, EDITED_TS];
        edited.headers.retain(|header| !outdated.iter().any(|name| header.is_control(name)));
        edited.headers.push(Header::new(EDITED_FROM, offset.to_string()));
        let time = Self::edited_ts(dead_letter).map_or(now, |last| now.max(last.plus_ms(1)));
        edited.headers.push(Header::new(EDITED_TS, time.to_string()));
        edited
    }

    /// Returns when a dead letter was last edited, or `None` if it never was. Each edit of a dead
    /// letter has a later time than the one before.
    pub fn edited_ts(dead_letter: &Record) -> Option<Timestamp> {
        std::str::from_utf8(dead_letter.control(EDITED_TS)?).ok()?.parse().ok().map(Timestamp)
    }

    /// Returns the provenance with the cause, attempts and time of the last failure in its history.
    /// It is unchanged if the record has not failed again after a redrive.
    #[must_use]
    pub fn latest(mut self) -> Self {
        let last = self.history.last().and_then(|entry| LaterFailure::parse(entry));
        let Some(LaterFailure { reason, detail, version, attempts, failed_ts, .. }) = last else {
            return self;
        };
        self.attempts = attempts;
        self.last_failed_ts = failed_ts;

        // An unchanged cause keeps its first failure time.
        let is_same = reason == self.reason && detail == self.detail;
        if !is_same {
            self.reason = reason;
            self.detail = detail;
            self.version = version;
            self.first_failed_ts = failed_ts;
        }
        self
    }

    /// Reads the provenance from the headers of `record`, or returns `None` if it is not a dead
    /// letter.
    pub fn from_record(record: &Record) -> Option<Self> {
        let text =
            |name| record.control(name).map(|value| String::from_utf8_lossy(value).into_owned());
        let number = |name| text(name).and_then(|text| text.parse::<u64>().ok());
        Some(Self {
            reason: text(REASON)?,
            detail: text(DETAIL)?,
            source: RecordSource {
                topic: text(SOURCE_TOPIC)?,
                partition: u32::try_from(number(SOURCE_PARTITION)?).ok()?,
                offset: Offset(number(SOURCE_OFFSET)?),
            },
            deployment: text(DEPLOYMENT)?,
            version: u32::try_from(number(VERSION)?).ok()?,
            digest: text(DIGEST),
            attempts: u32::try_from(number(ATTEMPTS)?).ok()?,
            first_failed_ts: Timestamp(number(FIRST_FAILED)?),
            last_failed_ts: Timestamp(number(LAST_FAILED)?),
            source_append_ts: number(SOURCE_APPEND_TS).map(Timestamp),
            source_topic_id: number(SOURCE_TOPIC_ID),
            reset_ts: number(RESET_TS).map(Timestamp),
            lineage: text(LINEAGE).and_then(|text| text.parse().ok()),
            edited_from: number(EDITED_FROM).map(Offset),
            history: record
                .headers
                .iter()
                .filter(|header| header.is_control(HISTORY))
                .map(|header| String::from_utf8_lossy(&header.value).into_owned())
                .collect(),
        })
    }
}

/// Returns the start of `text` that has at most `bytes_max` bytes and ends at a character boundary.
fn truncated(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dead_letter(reason: FailureReason) -> DeadLetter {
        let source = RecordSource { topic: "t".into(), partition: 3, offset: Offset(77) };
        let mut dead_letter =
            DeadLetter::new(reason, "why", source, "triage", 2, ModuleDigest([0xab; 32]));
        (dead_letter.first_failed_ts, dead_letter.last_failed_ts) = (Timestamp(5), Timestamp(9));
        dead_letter.source_append_ts = Some(Timestamp(3));
        dead_letter.source_topic_id = Some(41);
        dead_letter.attempts = 4;
        dead_letter
    }

    #[test]
    fn a_dead_letter_is_its_record_with_provenance() {
        let record = Record {
            key: Some("k".into()),
            headers: vec![Header::new("own", "1")],
            create_ts: Timestamp(1),
            ..Record::default()
        };
        let encoded = dead_letter(FailureReason::Trap).attach_to(&record);
        assert_eq!(
            (&encoded.key, &encoded.value, encoded.create_ts),
            (&record.key, &None, record.create_ts)
        );
        assert_eq!(encoded.headers[0], record.headers[0]);
        assert_eq!(DeadLetter::from_record(&encoded), Some(dead_letter(FailureReason::Trap)));
        assert_eq!(DeadLetter::from_record(&record), None);
        assert_eq!(DeadLetter::original(&encoded), record);
    }

    #[test]
    fn a_dead_letter_without_an_append_time_is_read() {
        let mut encoded = dead_letter(FailureReason::Trap).attach_to(&Record::default());
        encoded.headers.retain(|header| header.name != SOURCE_APPEND_TS);
        let before = DeadLetter { source_append_ts: None, ..dead_letter(FailureReason::Trap) };
        assert_eq!(DeadLetter::from_record(&encoded), Some(before));
    }

    #[test]
    fn a_replaced_provenance_keeps_the_origin() {
        let time = Some(Timestamp(3));
        for (append_ts, topic_id) in [(time, Some(7)), (time, None), (None, Some(7)), (None, None)]
        {
            let first = DeadLetter {
                source_append_ts: append_ts,
                source_topic_id: topic_id,
                ..dead_letter(FailureReason::Trap)
            };
            let origin = Some(RecordOrigin { source: first.source.clone(), append_ts, topic_id });
            let mut encoded = first.replace_in(&Record::default());
            assert_eq!(encoded, first.attach_to(&Record::default()));
            assert_eq!(RecordOrigin::from_record(&encoded), origin);
            for topic in ["t.dlq", "t.dlq.dlq"] {
                let source = RecordSource { topic: topic.into(), partition: 0, offset: Offset(1) };
                let later = DeadLetter { source, ..dead_letter(FailureReason::Error) };
                encoded = later.replace_in(&encoded);
                assert_eq!(DeadLetter::from_record(&encoded), Some(later));
                assert_eq!(RecordOrigin::from_record(&encoded), origin);
            }
            assert_eq!(DeadLetter::original(&encoded), Record::default());
        }
    }

    #[test]
    fn an_edited_dead_letter_has_the_new_value_and_names_the_one_it_replaces() {
        let record = Record { key: Some("k".into()), create_ts: Timestamp(1), ..Record::default() };
        let encoded = dead_letter(FailureReason::Trap).attach_to(&record);
        let once = DeadLetter::edited(&encoded, "one".into(), Offset(8), Timestamp(1));
        let twice = DeadLetter::edited(&once, "two".into(), Offset(9), Timestamp(1));
        let expected =
            DeadLetter { edited_from: Some(Offset(9)), ..dead_letter(FailureReason::Trap) };
        assert_eq!(DeadLetter::from_record(&twice), Some(expected));
        let value = Some("two".into());
        assert_eq!(DeadLetter::original(&twice), Record { value, ..record });
    }

    #[test]
    fn later_failures_go_to_the_history_and_keep_the_first_provenance() {
        let mut encoded = dead_letter(FailureReason::Trap).attach_to(&Record::default());
        for failure in 1..=20 {
            let last_failed_ts = Timestamp(failure);
            let later = DeadLetter { last_failed_ts, ..dead_letter(FailureReason::Error) };
            encoded = later.attach_to(&encoded);
            let read = DeadLetter::from_record(&encoded).unwrap();
            assert_eq!((read.reason.as_str(), read.last_failed_ts), ("trap", Timestamp(9)));
            assert_eq!(read.history.len() as u64, failure.min(12));
            let last = format!("{failure} error of triage v2 at t/3@77 after 4: why");
            assert_eq!(read.history.last(), Some(&last));
        }
        let read = DeadLetter::from_record(&encoded).unwrap();
        assert!(
            read.history[0].starts_with("9 error"),
            "the oldest is removed: {:?}",
            read.history
        );
        assert_eq!(DeadLetter::original(&encoded), Record::default());
    }

    #[test]
    fn latest_has_the_last_cause_and_keeps_the_first_time_of_an_unchanged_one() {
        let first = dead_letter(FailureReason::Trap);
        let again = |reason, version, at| {
            let last_failed_ts = Timestamp(at);
            let attempts = 1;
            let later = DeadLetter { version, last_failed_ts, attempts, ..dead_letter(reason) };
            DeadLetter::from_record(&later.attach_to(&first.attach_to(&Record::default())))
                .unwrap()
                .latest()
        };
        let since = |letter: DeadLetter| {
            (letter.reason, letter.version, letter.first_failed_ts.0, letter.last_failed_ts.0)
        };
        assert_eq!(since(again(FailureReason::Trap, 3, 20)), ("trap".to_owned(), 2, 5, 20));
        assert_eq!(since(again(FailureReason::Error, 3, 20)), ("error".to_owned(), 3, 20, 20));
    }

    #[test]
    fn only_a_reset_after_the_last_failure_supersedes_a_dead_letter() {
        let first = dead_letter(FailureReason::Trap);
        assert_eq!(first.superseded_since(false), Some(Timestamp(9)));
        assert_eq!(first.superseded_since(true), None);
        let after_reset = DeadLetter { reset_ts: Some(Timestamp(9)), ..first.clone() };
        assert_eq!(after_reset.superseded_since(false), Some(Timestamp(10)));
        let later = DeadLetter { last_failed_ts: Timestamp(20), ..first };
        let encoded = later.attach_to(&after_reset.attach_to(&Record::default()));
        let failed_again = DeadLetter::from_record(&encoded).unwrap();
        assert_eq!(failed_again.superseded_since(false), Some(Timestamp(20)));
    }

    #[test]
    fn provenance_fits_the_limit_for_broker_headers() {
        let long = |text: &str, bytes| text.repeat(bytes);
        let source = RecordSource {
            topic: long("t", limits::TOPIC_NAME_BYTES_MAX),
            partition: u32::MAX,
            offset: Offset(u64::MAX),
        };
        let detail = long("d", 5000);
        let name = long("n", limits::DEPLOYMENT_NAME_BYTES_MAX);
        let digest = ModuleDigest([0xff; 32]);
        let dead_letter = DeadLetter {
            version: u32::MAX,
            attempts: u32::MAX,
            first_failed_ts: Timestamp(u64::MAX),
            last_failed_ts: Timestamp(u64::MAX),
            source_append_ts: Some(Timestamp(u64::MAX)),
            source_topic_id: Some(u64::MAX),
            reset_ts: Some(Timestamp(u64::MAX)),
            ..DeadLetter::new(FailureReason::InvalidOutput, &detail, source, &name, 1, digest)
        };
        let record = Record::default();
        let mut encoded = dead_letter.replace_in(&dead_letter.attach_to(&record));
        for _ in 0..20 {
            encoded = DeadLetter::edited(
                &dead_letter.attach_to(&encoded),
                Bytes::new(),
                Offset(u64::MAX),
                Timestamp(1),
            );
        }
        let bytes = |record: &Record| crate::BatchBuilder::encoded_bytes(record);
        let added = bytes(&encoded) - bytes(&record);
        assert!(added <= limits::BROKER_HEADER_BYTES_MAX, "{added} bytes");
        assert!(encoded.headers.len() <= limits::BROKER_HEADERS_MAX);
    }

    #[test]
    fn a_record_with_the_maximum_of_headers_can_become_a_dead_letter() {
        let headers = vec![Header::new("h", ""); limits::PRODUCED_HEADERS_MAX];
        let record = Record { headers, ..Record::default() };
        let batch =
            |record: &Record| crate::RecordBatch::from_records([record]).unwrap().plain().unwrap();
        batch(&record).check_produced().unwrap();
        let mut encoded = record.clone();
        for _ in 0..20 {
            encoded = dead_letter(FailureReason::Trap).attach_to(&encoded);
            crate::RecordBatch::from_records([&encoded]).unwrap();
        }
        let headers = vec![Header::new("h", ""); limits::PRODUCED_HEADERS_MAX + 1];
        let too_many = Record { headers, ..record };
        assert!(batch(&too_many).check_produced().is_err());
    }

    #[test]
    fn a_long_detail_is_truncated_at_a_character() {
        let source = RecordSource { topic: "t".into(), partition: 0, offset: Offset(0) };
        let detail = "é".repeat(1000);
        let dead_letter =
            DeadLetter::new(FailureReason::Error, &detail, source, "d", 1, ModuleDigest([0; 32]));
        assert_eq!(dead_letter.detail.len(), 1024);
    }
}
