//! The timeline of a key. Field names are those of the CLI's JSON.

use std::cmp::Reverse;

use bytes::Bytes;
use logmill_model::{
    DeploymentName, FailureReason, RecordSource, StartPosition, TimeDomain, Timestamp, TopicName,
    named_enum,
};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::{BytesJson, DeadLetterStatus, Sharded, TracedAttempt, TracedVerdict, Waiting, ops};

/// A request for a page of the events of one record key.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TimelineQuery {
    /// The key; not empty.
    pub key: Bytes,
    /// Only these topics, and the deployments that read them. By default, all that the client may read.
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
    /// The default of [`max`](Self::max).
    pub const EVENTS: u32 = 200;
    /// The limit of [`max`](Self::max).
    pub const EVENTS_MAX: u32 = 1000;

    /// The first page of a key's events in the default range.
    pub fn new(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), topics: Vec::new(), from: None, to: None, max: None }
    }

    /// The request for the events before those of `page`; None if that has reached the start of the range.
    pub fn after(&self, page: &TimelinePage) -> Option<Self> {
        let from = Some(StartPosition::Time(page.from));
        Some(Self { from, to: Some(StartPosition::Time(page.next?)), ..self.clone() })
    }

    /// One of its topics that none of the shards that contributed to `page` has.
    pub fn missing_topic(&self, page: &TimelinePage) -> Option<&TopicName> {
        self.topics.iter().find(|topic| !page.topics.contains(topic))
    }
}

/// The events of a key from `next`, or else from `from`, until before `to`.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TimelinePage {
    /// The events, newest first.
    pub events: Vec<TimelineEvent>,
    /// The start of the requested range.
    pub from: Timestamp,
    /// Its exclusive end.
    pub to: Timestamp,
    /// Set if a limit ended the search: the `to` of the request that continues it.
    pub next: Option<Timestamp>,
    /// Sentences about what the page lacks within its range, such as corrupt records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<String>,
    /// Those of the requested topics that were found.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub topics: Vec<TopicName>,
}

impl Sharded for ops::Timeline {
    fn merge(&self, all: &mut Self::Response, mut more: Self::Response) {
        all.from = all.from.min(more.from);
        all.to = all.to.max(more.to);
        // Each shard of a spread topic reports it.
        more.gaps.retain(|gap| !all.gaps.contains(gap));
        more.topics.retain(|topic| !all.topics.contains(topic));
        all.gaps.extend(more.gaps);
        all.topics.extend(more.topics);
        all.events.extend(more.events);
        all.events.sort_by_key(|event| Reverse(event.ts));
        let max = self.0.max.unwrap_or(TimelineQuery::EVENTS) as usize;
        let last = all.events.get(max.saturating_sub(1)).map(|event| event.ts);
        let last = last.filter(|ts| all.events.last().is_some_and(|oldest| oldest.ts < *ts));
        // The page reaches back only as far as every shard has searched.
        let next = all.next.max(more.next).max(last);
        all.events.retain(|event| Some(event.ts) >= next);
        all.next = next;
    }
}

/// An event of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineEvent {
    /// The time of its commit.
    pub ts: Timestamp,
    /// The event.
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
        /// Its position.
        record: RecordSource,
        /// Its value; None for a tombstone.
        value: Option<TimelineValue>,
        /// The deployment that wrote it, if that is known and visible to the client.
        writer: Option<TimelineWriter>,
        /// The deployments that have yet to handle it.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        waiting: Vec<Waiting>,
    },
    /// A deployment made an attempt at a record or timer with the key.
    Attempt {
        /// The deployment.
        deployment: DeploymentName,
        /// Its version.
        version: u32,
        /// The record.
        record: RecordSource,
        /// Number of the attempt, from 1, or [`TracedAttempt::LATE_ACK`].
        attempt: u32,
        /// Its outcome.
        verdict: TracedVerdict,
        /// Why it failed, or was dropped without a call.
        reason: Option<FailureReason>,
        /// The text of the failure, while the broker has it in memory. It is omitted if the page has it
        /// in the attempt's dead letter.
        detail: Option<String>,
        /// Why it lacks the text of its failure, unless the page has its dead letter.
        omitted: Option<TimelineOmission>,
        /// Whether the record was redriven.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        redriven: bool,
        /// The repair that has changed the verdict.
        replay: Option<u64>,
    },
    /// A record or timer with the key, or an HTTP request that it caused, became a dead letter.
    DeadLetter {
        /// The deployment that failed.
        deployment: DeploymentName,
        /// The position of the dead letter.
        record: RecordSource,
        /// Its current status.
        status: DeadLetterStatus,
        /// The reason of its last failure.
        reason: String,
        /// The text of its last failure.
        detail: String,
        /// Whether it is an HTTP request.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        http: bool,
        /// Whether it has been edited.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        edited: bool,
    },
    /// A commit changed an entry of the key, or a value of the `lane-state` interface that is named after it.
    State {
        /// The deployment.
        deployment: DeploymentName,
        /// The name of the entry or value.
        name: String,
        /// The kind of change.
        change: TimelineChange,
        /// The value before the commit; None if there was none, or if it was not found.
        before: Option<TimelineValue>,
        /// The value after the commit; None if it was removed.
        after: Option<TimelineValue>,
        /// The number of successful attempts of the commit in this timeline. They share the change.
        attempts: u32,
        /// The operation that made the change; None if the module made it, or if that is not known.
        cause: Option<TimelineCause>,
    },
    /// A timer of the key fired.
    TimerFired {
        /// The deployment.
        deployment: DeploymentName,
        /// The name of the timer.
        name: String,
        /// Its record in the deployment's timers topic.
        record: RecordSource,
        /// Its due time.
        due_ts: Timestamp,
        /// The clock of its due time.
        clock: TimeDomain,
        /// The deployments that have yet to handle it.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        waiting: Vec<Waiting>,
    },
    /// A module made an HTTP request for a record or timer with the key.
    Request {
        /// The deployment.
        deployment: DeploymentName,
        /// The record that caused it.
        record: RecordSource,
        /// The method, and the URL without its query, if the client may manage the deployment.
        request: Option<String>,
        /// Set until the request has been delivered or dead-lettered.
        pending: Option<Waiting>,
        /// Its failed deliveries that the broker has in memory, oldest first.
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
        /// The broker does not have it in memory.
        NotKept = "not-kept",
    }
}

named_enum! {
    /// An operation that changes module state without a call of the module.
    TimelineCause {
        /// A repair replaced the state.
        Repair = "repair",
        /// A reset or the removal of a source deleted the state of the lane.
        Reset = "reset",
    }
}

named_enum! {
    /// A change of module state.
    TimelineChange {
        /// A value was set.
        Set = "set",
        /// A value was deleted. So was a timer, if its earlier value was not found.
        Deleted = "deleted",
        /// The time to live of an entry had passed.
        Expired = "expired",
        /// A timer was set.
        TimerSet = "timer-set",
        /// A timer was deleted before it fired.
        TimerCanceled = "timer-canceled",
    }
}

/// The value of a record or of module state.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineValue {
    /// Its first [`BYTES_MAX`](Self::BYTES_MAX) bytes, at most.
    pub data: BytesJson,
    /// Its whole size, in bytes.
    pub bytes: u64,
    /// The due time of an entry.
    pub due_ts: Option<Timestamp>,
    /// The clock of that due time.
    pub clock: Option<TimeDomain>,
}

impl TimelineValue {
    /// Maximum size of [`data`](Self::data), in bytes.
    pub const BYTES_MAX: usize = 1024;

    /// Copies the start of a value, without splitting a character of text.
    pub fn new(value: &[u8]) -> Self {
        let start = &value[..value.len().min(Self::BYTES_MAX)];
        let length = match std::str::from_utf8(start) {
            Err(error) if error.error_len().is_none() && start.len() < value.len() => {
                error.valid_up_to()
            }
            _ => start.len(),
        };
        let data = BytesJson(Bytes::copy_from_slice(&start[..length]));
        Self { data, bytes: value.len() as u64, due_ts: None, clock: None }
    }

    /// The value as text, with its size if it is cut off or binary.
    pub fn text(&self) -> String {
        let bytes = self.bytes;
        match std::str::from_utf8(&self.data.0) {
            Ok(text) if text.len() as u64 == bytes => text.to_owned(),
            Ok(text) => format!("{text}… ({bytes} bytes)"),
            Err(_) => format!("({bytes} bytes, binary)"),
        }
    }

    fn due(&self) -> Option<String> {
        Some(format_due(self.due_ts?, self.clock?))
    }
}

/// The deployment that wrote a record.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineWriter {
    /// The module or binding.
    pub deployment: DeploymentName,
    /// The record that it was made from. If None, the writer is inferred: no other deployment has the
    /// topic as an output.
    pub source: Option<RecordSource>,
    /// Whether the deployment is a binding, which copied the source.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub copied: bool,
}

/// A failed delivery of an HTTP request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineFailure {
    /// When it failed.
    pub ts: Timestamp,
    /// Number of the attempt, from 1.
    pub attempt: u32,
    /// The text of the failure.
    pub detail: String,
}

impl TimelineKind {
    /// The deployment that acted, if any.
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

    /// The record that it concerns, if any.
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

    /// The values before and after the event. A record has only the latter.
    pub fn values(&self) -> (Option<&TimelineValue>, Option<&TimelineValue>) {
        match self {
            Self::Record { value, .. } => (None, value.as_ref()),
            Self::State { before, after, .. } => (before.as_ref(), after.as_ref()),
            _ => (None, None),
        }
    }

    /// The text of its failure, which may have several lines.
    pub fn detail(&self) -> Option<&str> {
        let detail = match self {
            Self::Attempt { detail, .. } => detail.as_deref(),
            Self::DeadLetter { detail, .. } => Some(detail.as_str()),
            _ => None,
        };
        detail.filter(|detail| !detail.is_empty())
    }

    /// One line that describes it.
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
                let reason = reason.filter(|reason| reason.as_str() != verdict.as_str());
                let reason = reason.map(|reason| format!(" ({reason})")).unwrap_or_default();
                format!("{deployment} v{version}{number}: {verdict}{reason}")
            }
            Self::DeadLetter { deployment, status, reason, edited, .. } => {
                let edited = if *edited { "edited " } else { "" };
                format!("{edited}dead letter of {deployment} ({reason}), now {status}")
            }
            Self::State { deployment, name, change, .. } => match change {
                TimelineChange::Set => format!("{deployment} set {name}"),
                TimelineChange::Deleted => format!("{deployment} deleted {name}"),
                TimelineChange::Expired => format!("entry {name} of {deployment} expired"),
                TimelineChange::TimerSet => format!("{deployment} set timer {name}"),
                TimelineChange::TimerCanceled => format!("{deployment} canceled timer {name}"),
            },
            Self::TimerFired { deployment, name, .. } => {
                format!("timer {name} of {deployment} fired")
            }
            Self::Request { deployment, request: Some(request), .. } => {
                format!("{deployment} requested {request}")
            }
            Self::Request { deployment, .. } => format!("{deployment} made an HTTP request"),
        }
    }

    /// Further facts about it, each a line of text.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        match self {
            Self::Record { writer, waiting, .. } => {
                notes.extend(writer.as_ref().map(format_writer));
                notes.extend(waiting.iter().map(format_waiting));
            }
            Self::Attempt { omitted, redriven, replay, .. } => {
                notes.extend(omitted.map(format_omission));
                notes.extend(redriven.then(|| "redriven from its dead letter".to_owned()));
                notes.extend(replay.map(|replay| format!("made by repair {replay}")));
            }
            Self::DeadLetter { http, .. } => {
                notes.extend(http.then(|| "an HTTP request that was not delivered".to_owned()));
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

/// Does not promise a delivery: a queue or webhook may yet drop the record as unselected.
fn format_waiting(waiting: &Waiting) -> String {
    format!("no outcome from {} yet{}", waiting.deployment, format_progress(waiting))
}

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
