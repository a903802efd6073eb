//! The *timeline* of a record key: everything that happened to it in all topics and deployments, as
//! a list of events. Field names are those of the CLI's JSON.
//!
//! A *deployment* is a module, queue, binding or webhook that handles records, and an *attempt* is
//! one of its tries at a record. A module's state has named *entries* per record key, which may
//! expire or be timers; their *due time* is when that happens. The `lane-state` interface stores
//! plain values instead. A *repair* reprocesses past records and applies the result. A *shard* is a
//! part of a cluster's log, which is searched separately.

use std::cmp::Reverse;

use bytes::Bytes;
use logmill_model::{
    DeploymentName, FailureReason, RecordSource, StartPosition, TimeDomain, Timestamp, TopicName,
    format_entry_name, named_enum,
};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::{BytesJson, DeadLetterStatus, Sharded, TracedAttempt, TracedVerdict, Waiting, ops};

/// A request for a page of the events of one record key.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TimelineQuery {
    /// The record key whose events to list. It must not be empty.
    pub key: Bytes,
    /// The topics to search, together with the deployments that read them. If empty, all that the
    /// client may read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub topics: Vec<TopicName>,
    /// The start of the time range; not an offset. By default, [`RANGE_MS`](Self::RANGE_MS) before its end.
    pub from: Option<StartPosition>,
    /// The exclusive end of the time range; not an offset. By default, now.
    pub to: Option<StartPosition>,
    /// The number of events after which the page ends, from 1 to [`EVENTS_MAX`](Self::EVENTS_MAX); by
    /// default, [`EVENTS`](Self::EVENTS). The page also has the other events of its oldest millisecond.
    pub max: Option<u32>,
}

impl TimelineQuery {
    /// The default length of the time range, in milliseconds.
    pub const RANGE_MS: u64 = 24 * 60 * 60 * 1000;
    /// The default number of events per page: see [`max`](Self::max).
    pub const EVENTS: u32 = 200;
    /// The highest number of events per page that a client may request: see [`max`](Self::max).
    pub const EVENTS_MAX: u32 = 1000;

    /// Creates a request for the first page of a key's events in the default time range.
    pub fn new(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), topics: Vec::new(), from: None, to: None, max: None }
    }

    /// Returns the request for the next page, which has the events before those of `page`. Returns
    /// `None` if `page` has reached the start of the range.
    pub fn after(&self, page: &TimelinePage) -> Option<Self> {
        let from = StartPosition::Time(page.from);
        let to = StartPosition::Time(page.next?);
        Some(Self { from: Some(from), to: Some(to), ..self.clone() })
    }

    /// Returns a requested topic that was not found in any shard that contributed to `page`, if
    /// there is one.
    pub fn missing_topic(&self, page: &TimelinePage) -> Option<&TopicName> {
        self.topics.iter().find(|topic| !page.topics.contains(topic))
    }
}

/// A page of a key's events. It covers the time from `next`, or else from `from`, until before
/// `to`.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TimelinePage {
    /// The events, newest first.
    pub events: Vec<TimelineEvent>,
    /// The start of the requested time range.
    pub from: Timestamp,
    /// The exclusive end of the requested time range.
    pub to: Timestamp,
    /// If a limit ended the search early, the time back to which the page is complete. The request
    /// for the next page uses it as its `to`.
    pub next: Option<Timestamp>,
    /// Sentences about what the page lacks within its range, such as corrupt records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<String>,
    /// The requested topics that were found.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub topics: Vec<TopicName>,
}

impl Sharded for ops::Timeline {
    fn merge(&self, all: &mut Self::Response, mut more: Self::Response) {
        all.from = all.from.min(more.from);
        all.to = all.to.max(more.to);

        // Several shards may report the same gap or topic.
        more.gaps.retain(|gap| !all.gaps.contains(gap));
        more.topics.retain(|topic| !all.topics.contains(topic));
        all.gaps.extend(more.gaps);
        all.topics.extend(more.topics);

        all.events.extend(more.events);
        all.events.sort_by_key(|event| Reverse(event.ts));

        // If there are too many events, cut off those older than the last one that fits.
        let max = self.0.max.unwrap_or(TimelineQuery::EVENTS) as usize;
        let last_fitting = all.events.get(max.saturating_sub(1));
        let cutoff = match (last_fitting, all.events.last()) {
            (Some(last_fitting), Some(oldest)) if oldest.ts < last_fitting.ts => {
                Some(last_fitting.ts)
            }
            _ => None,
        };

        // The page reaches back only as far as every shard has searched.
        all.next = all.next.max(more.next).max(cutoff);
        if let Some(next) = all.next {
            all.events.retain(|event| event.ts >= next);
        }
    }
}

/// One thing that happened to a record key, with its time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineEvent {
    /// The time at which the event was committed to the log.
    pub ts: Timestamp,
    /// The kind of event, with its data.
    #[serde(flatten)]
    pub kind: TimelineKind,
}

/// The kinds of events, each with its data.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum TimelineKind {
    /// A record with the key was appended.
    Record {
        /// The record's position.
        record: RecordSource,
        /// The record's value; `None` for a tombstone.
        value: Option<TimelineValue>,
        /// The deployment that wrote the record, if that is known and visible to the client.
        writer: Option<TimelineWriter>,
        /// The deployments that have yet to handle the record.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        waiting: Vec<Waiting>,
    },
    /// A deployment made an attempt at a record or timer with the key.
    Attempt {
        /// The deployment that made the attempt.
        deployment: DeploymentName,
        /// The version of the deployment that made the attempt.
        version: u32,
        /// The position of the attempted record or timer.
        record: RecordSource,
        /// Number of the attempt, from 1. It is 0 ([`TracedAttempt::LATE_ACK`]) for an ack that
        /// arrived after its lease had expired.
        attempt: u32,
        /// The attempt's outcome.
        verdict: TracedVerdict,
        /// The reason why the attempt failed, or why the record was dropped without calling the
        /// module.
        reason: Option<FailureReason>,
        /// The error text of a failed attempt, while the broker has it in memory. It is omitted if
        /// the page has it in the attempt's dead letter.
        detail: Option<String>,
        /// The reason why `detail` is missing for a failed attempt, unless the page has its dead
        /// letter.
        omitted: Option<TimelineOmission>,
        /// Whether the record was sent back to the deployment from its dead letter.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        redriven: bool,
        /// The ID of the repair that has changed the attempt's outcome, if one has.
        replay: Option<u64>,
    },
    /// A record or timer with the key, or an HTTP request that it caused, became a dead letter.
    DeadLetter {
        /// The deployment that failed.
        deployment: DeploymentName,
        /// The position of the dead letter.
        record: RecordSource,
        /// Whether the dead letter is now open, redriven or purged.
        status: DeadLetterStatus,
        /// The reason for the record's last failure.
        reason: String,
        /// The error text of the record's last failure.
        detail: String,
        /// Whether the dead letter is an HTTP request.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        http: bool,
        /// Whether the dead letter has been edited.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        edited: bool,
    },
    /// A commit changed a state entry of the key, or a value of the `lane-state` interface that is
    /// named after the key.
    State {
        /// The deployment whose state changed.
        deployment: DeploymentName,
        /// The name of the entry or value.
        name: String,
        /// The kind of change.
        change: TimelineChange,
        /// The value before the commit; None if there was none, or if it was not found.
        before: Option<TimelineValue>,
        /// The value after the commit; None if it was removed.
        after: Option<TimelineValue>,
        /// The number of successful attempts in this timeline that share the commit. The change is
        /// their combined effect.
        attempts: u32,
        /// The operation that made the change; None if the module made it, or if that is not known.
        cause: Option<TimelineCause>,
    },
    /// A timer of the key fired.
    TimerFired {
        /// The deployment that had set the timer.
        deployment: DeploymentName,
        /// The name of the timer.
        name: String,
        /// The position of the record that represents the fired timer, in the deployment's timers
        /// topic.
        record: RecordSource,
        /// The time for which the timer was set.
        due_ts: Timestamp,
        /// Whether `due_ts` is in event time or processing time.
        clock: TimeDomain,
        /// The deployments that have yet to handle the fired timer.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        waiting: Vec<Waiting>,
    },
    /// A module made an HTTP request for a record or timer with the key.
    Request {
        /// The deployment whose module made the request.
        deployment: DeploymentName,
        /// The position of the record that caused the request.
        record: RecordSource,
        /// The method, and the URL without its query, if the client may manage the deployment.
        request: Option<String>,
        /// The progress of the request's delivery. `None` once it has been delivered or
        /// dead-lettered.
        pending: Option<Waiting>,
        /// The request's failed deliveries that the broker has in memory, oldest first.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        failures: Vec<TimelineFailure>,
        /// Why `failures` lacks deliveries that are known to have failed.
        omitted: Option<TimelineOmission>,
    },
}

named_enum! {
    /// Why an event lacks the text of a failure.
    TimelineOmission {
        /// The client may not read the deployment's log.
        Denied = "denied",
        /// The broker no longer has the text in memory.
        NotKept = "not-kept",
    }
}

named_enum! {
    /// An operation that changes module state without a call of the module.
    TimelineCause {
        /// A repair replaced the state.
        Repair = "repair",
        /// A reset of the deployment, or the removal of a topic that it read, deleted the state.
        Reset = "reset",
    }
}

named_enum! {
    /// A change of module state.
    TimelineChange {
        /// A value was set.
        Set = "set",
        /// A value was deleted. A deleted timer is reported this way too, if its earlier value was
        /// not found.
        Deleted = "deleted",
        /// The time to live of an entry had passed.
        Expired = "expired",
        /// A timer was set.
        TimerSet = "timer-set",
        /// A timer was deleted before it fired.
        TimerCanceled = "timer-canceled",
    }
}

/// The beginning of a record's value or of a value in module state.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineValue {
    /// The value, cut off after [`BYTES_MAX`](Self::BYTES_MAX) bytes.
    pub data: BytesJson,
    /// The size of the whole value, in bytes.
    pub bytes: u64,
    /// The time at which a state entry expires or fires, if it has one.
    pub due_ts: Option<Timestamp>,
    /// Whether `due_ts` is in event time or processing time.
    pub clock: Option<TimeDomain>,
}

impl TimelineValue {
    /// Maximum size of [`data`](Self::data), in bytes.
    pub const BYTES_MAX: usize = 1024;

    /// Copies the start of a value, without splitting a character of text.
    pub fn new(value: &[u8]) -> Self {
        let start = &value[..value.len().min(Self::BYTES_MAX)];
        let length = match std::str::from_utf8(start) {
            // The cut has split a multi-byte character.
            Err(error) if error.error_len().is_none() && start.len() < value.len() => {
                error.valid_up_to()
            }
            _ => start.len(),
        };
        let data = BytesJson(Bytes::copy_from_slice(&start[..length]));
        Self { data, bytes: value.len() as u64, due_ts: None, clock: None }
    }

    /// Returns the value as text for the user, with its size if it is cut off or binary.
    pub fn text(&self) -> String {
        let bytes = self.bytes;
        match std::str::from_utf8(&self.data.0) {
            Ok(text) if text.len() as u64 == bytes => text.to_owned(),
            Ok(text) => format!("{text}… ({bytes} bytes)"),
            Err(_) => format!("({bytes} bytes, binary)"),
        }
    }

    /// Describes the due time of a state entry, if it has one.
    fn due(&self) -> Option<String> {
        Some(format_due(self.due_ts?, self.clock?))
    }
}

/// The deployment that wrote a record.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineWriter {
    /// The name of the module or binding that wrote the record.
    pub deployment: DeploymentName,
    /// The position of the record that the written one was made from. If `None`, the writer is only
    /// inferred, because no other deployment has the topic as an output.
    pub source: Option<RecordSource>,
    /// Whether the deployment is a binding, which copied the source.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub copied: bool,
}

/// A failed delivery of an HTTP request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineFailure {
    /// When the delivery failed.
    pub ts: Timestamp,
    /// Number of the attempt, from 1.
    pub attempt: u32,
    /// The text of the failure.
    pub detail: String,
}

impl TimelineKind {
    /// Returns the deployment that acted. Returns `None` for a record without a known writer.
    pub fn deployment(&self) -> Option<&DeploymentName> {
        match self {
            Self::Record { writer, .. } => writer.as_ref().map(|writer| &writer.deployment),
            Self::Attempt { deployment, .. }
            | Self::DeadLetter { deployment, .. }
            | Self::State { deployment, .. }
            | Self::TimerFired { deployment, .. }
            | Self::Request { deployment, .. } => Some(deployment),
        }
    }

    /// Returns the position of the record that the event concerns, or `None` for a change of state.
    pub fn record(&self) -> Option<&RecordSource> {
        match self {
            Self::Record { record, .. }
            | Self::Attempt { record, .. }
            | Self::DeadLetter { record, .. }
            | Self::TimerFired { record, .. }
            | Self::Request { record, .. } => Some(record),
            Self::State { .. } => None,
        }
    }

    /// Returns the values before and after the event. A record has only the latter, and events
    /// other than records and state changes have neither.
    pub fn values(&self) -> (Option<&TimelineValue>, Option<&TimelineValue>) {
        match self {
            Self::Record { value, .. } => (None, value.as_ref()),
            Self::State { before, after, .. } => (before.as_ref(), after.as_ref()),
            _ => (None, None),
        }
    }

    /// Returns the error text of a failed attempt or a dead letter, which may have several lines.
    pub fn detail(&self) -> Option<&str> {
        let detail = match self {
            Self::Attempt { detail, .. } => detail.as_deref(),
            Self::DeadLetter { detail, .. } => Some(detail.as_str()),
            _ => None,
        };
        detail.filter(|detail| !detail.is_empty())
    }

    /// Describes the event in one line.
    pub fn summary(&self) -> String {
        match self {
            Self::Record { record, value: None, .. } => format!("tombstone in {}", record.topic),
            Self::Record { record, .. } => format!("record in {}", record.topic),
            Self::Attempt {
                deployment, version, attempt, verdict: TracedVerdict::Waiting, ..
            } => {
                format!("{deployment} v{version} attempt {attempt}: made an HTTP call")
            }
            Self::Attempt { deployment, version, attempt, verdict, reason, .. } => {
                let number = match (*attempt, *reason) {
                    (_, Some(reason)) if reason.is_undelivered() => String::new(),
                    (TracedAttempt::LATE_ACK, _) => " late ack".to_owned(),
                    (attempt, _) => format!(" attempt {attempt}"),
                };
                let reason = match reason {
                    Some(reason) if reason.as_str() != verdict.as_str() => format!(" ({reason})"),
                    _ => String::new(),
                };
                format!("{deployment} v{version}{number}: {verdict}{reason}")
            }
            Self::DeadLetter { deployment, status, reason, edited, .. } => {
                let edited = if *edited { "edited " } else { "" };
                format!("{edited}dead letter of {deployment} ({reason}), now {status}")
            }
            Self::State { deployment, name, change, .. } => {
                let name = format_entry_name(name);
                match change {
                    TimelineChange::Set => format!("{deployment} set {name}"),
                    TimelineChange::Deleted => format!("{deployment} deleted {name}"),
                    TimelineChange::Expired => format!("entry {name} of {deployment} expired"),
                    TimelineChange::TimerSet => format!("{deployment} set timer {name}"),
                    TimelineChange::TimerCanceled => format!("{deployment} canceled timer {name}"),
                }
            }
            Self::TimerFired { deployment, name, .. } => {
                format!("timer {} of {deployment} fired", format_entry_name(name))
            }
            Self::Request { deployment, request: Some(request), .. } => {
                format!("{deployment} requested {request}")
            }
            Self::Request { deployment, .. } => format!("{deployment} made an HTTP request"),
        }
    }

    /// Returns the facts about the event that its [`summary`](Self::summary) omits, each as a line
    /// of text.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        match self {
            Self::Record { writer, waiting, .. } => {
                notes.extend(writer.as_ref().map(format_writer));
                notes.extend(waiting.iter().map(format_waiting));
            }
            Self::Attempt { omitted, redriven, replay, .. } => {
                notes.extend(omitted.map(format_omission));
                if *redriven {
                    notes.push("redriven from its dead letter".to_owned());
                }
                notes.extend(replay.map(|replay| format!("made by repair {replay}")));
            }
            Self::DeadLetter { http, .. } => {
                if *http {
                    notes.push("an HTTP request that was not delivered".to_owned());
                }
            }
            Self::State { before, after, attempts, cause, .. } => {
                notes.extend(cause.map(format_cause));
                let due = match after {
                    Some(after) => after.due(),
                    None => before.as_ref().and_then(TimelineValue::due),
                };
                notes.extend(due);
                if *attempts > 1 {
                    notes.push(format!("the net change of {attempts} attempts in one commit"));
                }
            }
            Self::TimerFired { due_ts, clock, waiting, .. } => {
                notes.push(format_due(*due_ts, *clock));
                notes.extend(waiting.iter().map(format_waiting));
            }
            Self::Request { pending, failures, omitted, .. } => {
                for TimelineFailure { ts, attempt, detail } in failures {
                    notes
                        .push(format!("attempt {attempt} failed at {}: {detail}", ts.to_rfc3339()));
                }
                notes.extend(omitted.map(format_omission));
                notes.push(match pending {
                    Some(pending) => format!("pending{}", format_progress(pending)),
                    None => "no longer pending".to_owned(),
                });
            }
        }
        notes
    }
}

fn format_due(at: Timestamp, clock: TimeDomain) -> String {
    format!("due at {}, {clock} time", at.to_rfc3339())
}

fn format_cause(cause: TimelineCause) -> String {
    match cause {
        TimelineCause::Repair => "made by a repair".to_owned(),
        TimelineCause::Reset => "made by a reset, or by the removal of a source".to_owned(),
    }
}

fn format_omission(omission: TimelineOmission) -> String {
    let cause = match omission {
        TimelineOmission::Denied => "it needs the right to read the deployment's log",
        TimelineOmission::NotKept => {
            "except in dead letters, the broker keeps only the newest texts, until it restarts"
        }
    };
    format!("failure text unavailable: {cause}")
}

fn format_writer(TimelineWriter { deployment, source, copied }: &TimelineWriter) -> String {
    let Some(RecordSource { topic, partition, offset }) = source else {
        return format!("written by {deployment}, the only deployment with this output");
    };
    let verb = if *copied { "copied by binding" } else { "written by" };
    format!("{verb} {deployment} from {topic}/{partition}@{offset}")
}

/// Describes a deployment that has yet to handle a record. The text promises no delivery, since a
/// queue or webhook may still drop the record by its filter.
fn format_waiting(waiting: &Waiting) -> String {
    format!("no outcome from {} yet{}", waiting.deployment, format_progress(waiting))
}

/// Describes the running or next attempt, as a suffix for a line. It is empty if neither is known.
fn format_progress(waiting: &Waiting) -> String {
    let attempt = waiting.attempts.saturating_add(1);
    match (waiting.leased_until, waiting.retry_at) {
        (Some(_), _) => format!("; attempt {attempt} is in progress"),
        (None, Some(at)) => format!("; attempt {attempt} is due at {}", at.to_rfc3339()),
        (None, None) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Message as _, Response};

    fn page(times: &[u64], next: Option<u64>) -> TimelinePage {
        let kind = TimelineKind::State {
            deployment: "m".parse().unwrap(),
            name: "n".to_owned(),
            change: TimelineChange::TimerSet,
            before: Some(TimelineValue::new(&[0xff])),
            after: Some(TimelineValue {
                due_ts: Some(Timestamp(7)),
                clock: Some(TimeDomain::Event),
                ..TimelineValue::new(b"1")
            }),
            attempts: 1,
            cause: Some(TimelineCause::Repair),
        };
        let event = |ts: &u64| TimelineEvent { ts: Timestamp(*ts), kind: kind.clone() };
        let events = times.iter().map(event).collect();
        TimelinePage { events, next: next.map(Timestamp), ..TimelinePage::default() }
    }

    #[test]
    fn merged_pages_end_where_any_shard_has_stopped_and_never_within_a_millisecond() {
        let merged = |max, mut all: TimelinePage, more| {
            let query = TimelineQuery { max: Some(max), ..TimelineQuery::new("k") };
            ops::Timeline(query).merge(&mut all, more);
            all
        };
        assert_eq!(merged(9, page(&[9, 2], None), page(&[5], None)), page(&[9, 5, 2], None));
        assert_eq!(merged(9, page(&[9, 2], None), page(&[5], Some(4))), page(&[9, 5], Some(4)));
        assert_eq!(merged(2, page(&[9, 5, 2], None), page(&[5], None)), page(&[9, 5, 5], Some(5)));
        assert_eq!(merged(2, page(&[9], None), page(&[5], None)), page(&[9, 5], None));
    }

    #[test]
    fn an_unread_record_is_not_said_to_wait_for_delivery() {
        let deployment = "picking".parse().unwrap();
        let waiting = Waiting {
            calling: false,
            deployment,
            attempts: 0,
            retry_at: None,
            leased_until: None,
            unselected: false,
        };
        assert_eq!(format_waiting(&waiting), "no outcome from picking yet");
    }

    #[test]
    fn a_page_round_trips_through_cbor() {
        let response = Response::from(page(&[2, 1], Some(1)));
        assert_eq!(Response::from_bytes(&response.to_bytes().unwrap()).unwrap(), response);
    }

    #[test]
    fn a_long_text_is_cut_between_characters() {
        let value = TimelineValue::new("€".repeat(400).as_bytes());
        assert_eq!(value.text(), format!("{}… (1200 bytes)", "€".repeat(341)));
        assert_eq!(TimelineValue::new(&[0xff, 0]).text(), "(2 bytes, binary)");
    }
}
