//! The page for one record: its content, its lineage, and each deployment's attempts at it and
//! their outcome.

use askama::Template;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Extension, Router};
use logmill_headers::readable_value;
use logmill_model::{DeadLetter, DeploymentName, Offset, ReadRecord, StartPosition, TopicName};
use logmill_wire::{ModuleLogLine, Trace, TracedAttempt, TracedVerdict, ops};

use crate::broker::{Broker, BrokerExt, ErrorResponse};
use crate::download::{Download, RecordDownloads};
use crate::layout::{Frame, Page, render};
use crate::paging::Address;
use crate::{module_log, value};

/// The maximum number of deployments whose module logs are searched for messages about a record.
const LOGS_MAX: usize = 5;

pub(crate) fn routes() -> Router {
    Router::new().route("/topics/{topic}/{partition}/{offset}", get(show))
}

/// The attempts of one deployment at the record, oldest first.
struct Consumer {
    name: String,
    attempts: Vec<TracedAttempt>,
}

impl Consumer {
    /// Counts the attempts, and returns at least 1. An ack that arrived after its lease ended is
    /// not an attempt, but implies one. A run of the handler that ended by waiting for an HTTP call
    /// is not one either, since its attempt continues.
    fn attempt_count(&self) -> usize {
        let has_ended = |attempt: &&TracedAttempt| {
            !attempt.is_late_ack() && attempt.verdict != TracedVerdict::Waiting
        };
        self.attempts.iter().filter(has_ended).count().max(1)
    }

    fn last(&self) -> Option<&TracedAttempt> {
        self.attempts.last()
    }

    /// Returns the path of the dead letter from which the record was redriven, if an attempt before
    /// the last one dead-lettered it.
    fn redriven_from(&self) -> Option<String> {
        let mut before = self.attempts.iter().rev().skip(1);
        let dead = before.find(|attempt| attempt.verdict == TracedVerdict::DeadLetter)?;
        let dead_letter = dead.outputs.first()?;
        Some(format!(
            "/dead-letters/{}/{}/{}",
            self.name, dead_letter.partition, dead_letter.offset?
        ))
    }
}

#[derive(Template)]
#[template(path = "record.html")]
struct Show {
    frame: Frame,
    topic: TopicName,
    partition: u32,
    stored: ReadRecord,
    value: value::Paged,
    downloads: RecordDownloads,
    key: String,
    /// The path of the timeline of the record's key, or `None` if it has no key.
    timeline: Option<String>,
    headers: Vec<(String, String)>,
    trace: Trace,
    consumers: Vec<Consumer>,
    /// The path of a dead letter from which the record was redriven, if any.
    redriven_from: Option<String>,
    /// The error text of the last failure, if the record is a dead letter.
    detail: Option<String>,
    logs: Vec<Log>,
}

/// The messages that a deployment's module logged while it processed the record, oldest first.
struct Log {
    name: DeploymentName,
    lines: Vec<ModuleLogLine>,
}

async fn show(
    Extension(broker): BrokerExt,
    Path((topic, partition, offset)): Path<(String, u32, u64)>,
    address: Address,
) -> Page {
    let topic: TopicName = topic.parse()?;
    let offset = Offset(offset);
    let stored = read_one(&*broker, &topic, partition, offset).await?;
    if let Some(download) = Download::requested(&address, Download::ALL)? {
        return download.record(&topic, partition, stored);
    }
    let trace = broker.call(ops::Trace { topic: topic.clone(), partition, offset }).await?;

    let consumers = trace.attempts.chunk_by(|a, b| a.deployment == b.deployment);
    let consumers: Vec<_> = consumers
        .map(|same| Consumer { name: same[0].deployment.to_string(), attempts: same.to_vec() })
        .collect();
    let logs = failure_logs(&*broker, &trace, &topic, partition, offset).await?;

    let record = &stored.record;
    let headers = record.headers.iter().map(|header| {
        let readable = readable_value(header);
        let decoded =
            if readable == header.value { None } else { value::single_page(Some(&readable)) };
        (value::whole(header.name.as_bytes()), decoded.unwrap_or_else(|| value::whole(&readable)))
    });

    let frame = Frame::new(&*broker, "/topics", format!("{topic}/{partition}@{offset}"));
    render(&Show {
        frame,
        partition,
        value: value::Paged::new(record.value.as_deref(), &address)?,
        downloads: RecordDownloads::from(record),
        key: value::whole_key(record.key.as_deref()),
        timeline: crate::timeline::path(record.key.as_deref()),
        headers: headers.collect(),
        detail: DeadLetter::from_record(record).map(|cause| cause.latest().detail),
        logs,
        topic,
        stored,
        trace,
        redriven_from: consumers.iter().find_map(Consumer::redriven_from),
        consumers,
    })
}

/// Returns the messages that modules have logged for a record, from the deployments that failed on
/// it. The record's `trace` lists its attempts, but has only the kind of each failure. So the error
/// text is available only as long as the module's log retains it.
async fn failure_logs(
    broker: &dyn Broker,
    trace: &Trace,
    topic: &TopicName,
    partition: u32,
    offset: Offset,
) -> Result<Vec<Log>, ErrorResponse> {
    let mut names = Vec::new();
    for attempt in &trace.attempts {
        let has_failed =
            matches!(attempt.verdict, TracedVerdict::Retry | TracedVerdict::DeadLetter);
        if has_failed && names.len() < LOGS_MAX && !names.contains(&attempt.deployment) {
            names.push(attempt.deployment.clone());
        }
    }

    let mut logs = Vec::new();
    for name in names {
        let mut lines = module_log::read(broker, &name).await?;
        lines.retain(|line| {
            (line.topic.as_deref(), line.partition, line.offset)
                == (Some(topic.as_str()), Some(partition), Some(offset))
        });
        logs.push(Log { name, lines });
    }
    Ok(logs)
}

/// Reads the record at an offset. Fails with the status 404 if there is none.
pub(crate) async fn read_one(
    broker: &dyn Broker,
    topic: &TopicName,
    partition: u32,
    offset: Offset,
) -> Result<ReadRecord, ErrorResponse> {
    let read = broker.read(topic, partition, StartPosition::Offset(offset), 1).await?;
    let found = read.records.into_iter().find(|stored| stored.offset == offset);
    found.ok_or_else(|| {
        let text = format!(
            "{topic}/{partition} has no record at offset {offset}: it was removed, or has not been produced yet"
        );
        ErrorResponse::new(StatusCode::NOT_FOUND, text)
    })
}

/// Returns the CSS class that colors the tag of a verdict.
pub(crate) fn verdict_class(verdict: &TracedVerdict) -> &'static str {
    match verdict {
        TracedVerdict::Done => "",
        TracedVerdict::Drop | TracedVerdict::Duplicate | TracedVerdict::Unlisted => "off",
        TracedVerdict::Retry | TracedVerdict::Waiting => "warn",
        TracedVerdict::DeadLetter => "bad",
    }
}
