//! The timeline page: the events of one record key, newest first. Its search is expensive, so the
//! page does not update live.
//!
//! A busy key has thousands of events, so the page limits its height in three ways. It requests
//! [`EVENTS_MAX`] events at a time, each event is one line until the user opens it, and the events
//! of a large commit are folded.

use std::collections::BTreeMap;

use askama::Template;
use axum::extract::Query;
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Extension, Router};
use logmill_model::{RecordSource, StartPosition, Timestamp, TopicName, format_key};
use logmill_wire::{
    DeadLetterStatus, TimelineChange, TimelineEvent, TimelineKind, TimelineQuery, TimelineValue,
    TracedVerdict, ops,
};
use serde::Deserialize;

use crate::broker::{BrokerExt, ErrorResponse};
use crate::layout::{Frame, Page, render};
use crate::paging::{Address, Labels, Pager};
use crate::{failure, form, text, value};

/// The number of events after which a page ends. The broker adds all other events of the page's
/// oldest millisecond, of which a large commit can have hundreds.
const EVENTS_MAX: u32 = 40;
/// The number of events that stay visible when those with the same time are folded into one line.
const UNFOLDED_MAX: usize = 4;
const LINKS: Labels =
    Labels { first: "Newest events", previous: "Search later", next: "Search earlier" };

pub(crate) fn routes() -> Router {
    Router::new().route("/timeline", get(show))
}

/// Returns the path of a key's timeline page, or `None` if the key is missing or empty.
pub(crate) fn path(key: Option<&[u8]>) -> Option<String> {
    let key = format_key(key.filter(|key| !key.is_empty())?);
    Some(format!("/timeline?key={}", text::encoded(key)))
}

/// The fields of the timeline's form, as the user typed them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Selection {
    key: String,
    /// The topics to search, separated by commas or spaces. Empty for all topics.
    topics: String,
    from: String,
    to: String,
}

#[derive(Template)]
#[template(path = "timeline.html")]
struct Show {
    frame: Frame,
    selection: Selection,
    /// The result of the search, or `None` until a key is entered.
    found: Option<Found>,
}

struct Found {
    moments: Vec<Moment>,
    /// The start of the time range that was searched, as text.
    since: String,
    /// The end of the time range that was searched, as text.
    until: String,
    /// Sentences about what the page lacks within its range, such as corrupt records.
    gaps: Vec<String>,
    /// Whether the search has stopped before the start of the range.
    is_partial: bool,
    pager: Pager,
    command: String,
}

/// The events that have the same time, usually because they are in one commit.
struct Moment {
    /// The events that the page always shows.
    rows: Vec<Row>,
    /// The other events, which the page shows on request.
    folded: Vec<Row>,
}

/// One event, formatted for display.
struct Row {
    /// A short name for the kind of event.
    label: &'static str,
    /// The CSS class that colors the event.
    class: &'static str,
    time: String,
    ago: String,
    summary: String,
    /// The start of the event's error text or values, which follows the summary on its line.
    preview: String,
    links: Vec<Link>,
    /// The state value before the event, if it is known.
    before: Option<String>,
    /// The value of the record, or the state value after the event.
    after: Option<String>,
    notes: Vec<String>,
    /// The error text of a failure.
    detail: Option<String>,
}

struct Link {
    path: String,
    text: String,
}

async fn show(
    Extension(broker): BrokerExt,
    Query(selection): Query<Selection>,
    address: Address,
) -> Page {
    if selection.key.is_empty() {
        let frame = Frame::new(&*broker, "/timeline", "Timeline");
        return render(&Show { frame, selection, found: None });
    }

    let query = selection.query()?;
    let page = broker.call_all(ops::Timeline(query.clone())).await?;
    if let Some(topic) = query.missing_topic(&page)
        && broker.missing_shards().is_empty()
    {
        let text = format!("topic {topic} does not exist");
        return Err(ErrorResponse::new(StatusCode::NOT_FOUND, text));
    }

    let now = broker.now();
    let moments = page.events.chunk_by(|a, b| a.ts == b.ts);
    // The start is made absolute, so that the range does not move between pages.
    let address = address.with("from", StartPosition::Time(page.from));
    let earlier = page.next.map(|ts| StartPosition::Time(ts).to_string());
    let found = Found {
        moments: moments.map(|events| Moment::new(events, now)).collect(),
        since: text::time(&page.next.unwrap_or(page.from)),
        until: text::time(&page.to),
        is_partial: page.next.is_some(),
        pager: address.continued("to", earlier, &LINKS),
        command: command(&selection.key, &query),
        gaps: page.gaps,
    };
    let title = format!("Timeline of {}", value::key(Some(&query.key[..])));
    let frame = Frame::new(&*broker, "/timeline", title);
    render(&Show { frame, selection, found: Some(found) })
}

impl Selection {
    fn query(&self) -> Result<TimelineQuery, ErrorResponse> {
        let topics = self.topics.split([',', ' ']).filter_map(form::filled);
        Ok(TimelineQuery {
            key: form::key(&self.key)?.unwrap_or_default(),
            topics: topics.map(str::parse::<TopicName>).collect::<Result<_, _>>()?,
            from: form::position(&self.from)?,
            to: form::position(&self.to)?,
            max: Some(EVENTS_MAX),
        })
    }
}

/// Builds the CLI command that prints the same timeline, quoted for a shell.
fn command(key: &str, query: &TimelineQuery) -> String {
    let mut words = vec!["logmill timeline".to_owned()];
    words.extend(query.topics.iter().map(|topic| format!("--topic {topic}")));
    words.extend(query.from.map(|from| format!("--from {from}")));
    words.extend(query.to.map(|to| format!("--to {to}")));
    words.extend(key.starts_with('-').then(|| "--".to_owned()));
    words.push(logmill_model::shell_word(key));
    words.join(" ")
}

impl Moment {
    fn new(events: &[TimelineEvent], now: Timestamp) -> Self {
        let mut rows: Vec<Row> = events.iter().map(|event| Row::new(event, now)).collect();
        // Folding a single event would save no line.
        let has_many = rows.len() > UNFOLDED_MAX + 1;
        let folded = if has_many { rows.split_off(UNFOLDED_MAX) } else { Vec::new() };
        Self { rows, folded }
    }

    /// Counts the folded events by their kind, as in `50 × attempt, 2 × dead letter`.
    fn folded_kinds(&self) -> String {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for row in &self.folded {
            *counts.entry(row.label).or_default() += 1;
        }
        let counts = counts.iter().map(|(label, count)| format!("{count} × {label}"));
        counts.collect::<Vec<_>>().join(", ")
    }
}

impl Row {
    fn new(TimelineEvent { ts, kind }: &TimelineEvent, now: Timestamp) -> Self {
        let (label, class) = label_and_class(kind);
        let (before, after) = kind.values();
        let shown = |value: &TimelineValue| failure::printable(&value.text());
        Self {
            label,
            class,
            time: format!("{}.{:03}", text::time(ts), ts.0 % 1000),
            ago: text::ago(ts, &now),
            summary: failure::printable(&kind.summary()),
            preview: preview(kind),
            links: links(kind),
            before: before.map(shown),
            after: after.map(shown),
            notes: kind.notes().iter().map(String::as_str).map(failure::printable).collect(),
            detail: kind.detail().map(failure::printable),
        }
    }
}

/// Returns the first line of an event's error text, or else the start of its values.
fn preview(kind: &TimelineKind) -> String {
    if let Some(detail) = kind.detail() {
        return failure::first_line(detail);
    }
    let (before, after) = kind.values();
    let values = before.into_iter().chain(after);
    let values = values.map(|found| value::preview(Some(found.text().as_bytes())));
    values.collect::<Vec<_>>().join(" → ")
}

/// Returns the short name of an event's kind, and the CSS class that colors it.
fn label_and_class(kind: &TimelineKind) -> (&'static str, &'static str) {
    match kind {
        TimelineKind::Record { waiting, .. } if !waiting.is_empty() => ("no outcome", "warn"),
        TimelineKind::Record { .. } => ("record", "record"),
        TimelineKind::Attempt { verdict, .. } => match verdict {
            TracedVerdict::Done => ("attempt", "ok"),
            TracedVerdict::Drop | TracedVerdict::Duplicate | TracedVerdict::Unlisted => {
                ("attempt", "off")
            }
            TracedVerdict::Retry => ("attempt", "warn"),
            TracedVerdict::Waiting => ("call", "off"),
            TracedVerdict::DeadLetter => ("attempt", "bad"),
        },
        TimelineKind::DeadLetter { status: DeadLetterStatus::Open, .. } => ("dead letter", "bad"),
        TimelineKind::DeadLetter { .. } => ("dead letter", "off"),
        TimelineKind::State {
            change: TimelineChange::TimerSet | TimelineChange::TimerCanceled,
            ..
        }
        | TimelineKind::TimerFired { .. } => ("timer", "timer"),
        TimelineKind::State { .. } => ("state", "state"),
        TimelineKind::Request { pending: Some(_), .. } => ("HTTP", "warn"),
        TimelineKind::Request { .. } => ("HTTP", "off"),
    }
}

/// Builds the links to the pages of an event's record and of its deployment.
fn links(kind: &TimelineKind) -> Vec<Link> {
    let mut links = Vec::new();
    if let Some(RecordSource { topic, partition, offset }) = kind.record()
        && text::has_pages(topic)
    {
        let path = match kind {
            TimelineKind::DeadLetter { deployment, .. } => {
                format!("/dead-letters/{deployment}/{partition}/{offset}")
            }
            _ => format!("/topics/{topic}/{partition}/{offset}"),
        };
        links.push(Link { path, text: format!("{topic}/{partition}@{offset}") });
    }
    if let Some(name) = kind.deployment() {
        links.push(Link { path: format!("/deployments/{name}"), text: name.to_string() });
    }
    links
}

#[cfg(test)]
mod tests {
    use logmill_model::Offset;

    use super::*;

    #[test]
    fn a_row_has_no_terminal_escapes() {
        let record = RecordSource { topic: "in".into(), partition: 0, offset: Offset(0) };
        let kind = TimelineKind::DeadLetter {
            deployment: "m".parse().unwrap(),
            record,
            status: DeadLetterStatus::Open,
            reason: "\u{1b}[2J".to_owned(),
            detail: "\u{1b}[2J\n  at a".to_owned(),
            http: false,
            edited: false,
        };
        let row = Row::new(&TimelineEvent { ts: Timestamp(0), kind }, Timestamp(0));
        assert_eq!(row.detail.as_deref(), Some("\\u{1b}[2J\n  at a"));
        assert!(!row.summary.contains('\u{1b}'), "{}", row.summary);
    }

    #[test]
    fn the_events_of_a_large_commit_are_folded() {
        let record = RecordSource { topic: "in".into(), partition: 0, offset: Offset(0) };
        let kind = TimelineKind::Record { record, value: None, writer: None, waiting: Vec::new() };
        let events = vec![TimelineEvent { ts: Timestamp(0), kind }; 300];

        let large = Moment::new(&events, Timestamp(0));
        assert_eq!(large.rows.len(), UNFOLDED_MAX);
        assert_eq!(large.folded_kinds(), "296 × record");
        assert!(Moment::new(&events[..5], Timestamp(0)).folded.is_empty());
    }

    #[test]
    fn the_command_quotes_its_key_and_a_binary_key_has_a_link() {
        let query = TimelineQuery::new("k");
        assert_eq!(command("c-7", &query), "logmill timeline c-7");
        assert_eq!(command("-a'; b", &query), r"logmill timeline -- '-a'\''; b'");
        assert_eq!(command("a'\u{1b}", &query), r"logmill timeline $'a\'\x1b'");
        assert_eq!(path(Some(b"a&b".as_slice())).as_deref(), Some("/timeline?key=a%26b"));
        let binary = path(Some([0xff_u8].as_slice()));
        assert_eq!(binary.as_deref(), Some("/timeline?key=b%22%5Cxff%22"));
        let selection = Selection { key: r#"b"\xff""#.to_owned(), ..Selection::default() };
        assert_eq!(selection.query().unwrap().key.to_vec(), [0xff_u8]);
    }
}
