//! The page for one dead letter: why it failed, a diff against the last *good* record of its key,
//! and the actions that edit, redrive or purge it.
//!
//! A good record is one that the deployment has processed successfully. The *source* of a dead
//! letter is the record that failed.

use askama::Template;
use axum::extract::Path;
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use logmill_model::{
    DeadLetter, HttpOutput, LaterFailure, Offset, ReadRecord, Record, RecordSource, StartPosition,
    Timer, Timestamp, TopicName, format_entry_name,
};
use logmill_wire::{
    DeadLetterEdit, DeadLetterStatus, DeploymentDescription, DeploymentStatus, TopicDescription,
    TracedAttempt, TracedVerdict, ops,
};
use serde::Deserialize;

use super::consent::{Consent, Risks};
use super::describe;
use super::search::{Entry, apply_action};
use crate::broker::{Broker, BrokerExt, ErrorResponse, optional};
use crate::download::{Download, RecordDownloads};
use crate::layout::{Frame, Page, done, render};
use crate::paging::Address;
use crate::record::read_one;
use crate::topics::earlier_of_key;
use crate::{text, value};

/// The maximum number of a key's earlier records whose attempts are looked up to find a good one.
const TRACED_MAX: usize = 5;
/// The maximum number of later dead letters that are searched for the one that has taken the place
/// of a closed one.
const REPLACEMENTS_SEARCHED: usize = 1000;

pub(super) fn routes() -> Router {
    Router::new()
        .route("/dead-letters/{name}/{partition}/{offset}", get(show))
        .route("/dead-letters/{name}/{partition}/{offset}/{action}", post(change))
}

#[derive(Template)]
#[template(path = "dead_letter.html")]
struct Show {
    frame: Frame,
    deployment: DeploymentDescription,
    partition: u32,
    offset: Offset,
    cause: DeadLetter,
    /// The key, shortened for a heading.
    key: String,
    whole_key: String,
    /// The path of the timeline of the failed record's key, or `None` if it has no key.
    timeline: Option<String>,
    /// The readable name of the timer that failed, or `None` if the dead letter is not a timer.
    timer: Option<String>,
    value: value::Paged,
    downloads: RecordDownloads,
    /// The value as the edit form shows it, or `None` if it is binary or too large to edit.
    editable: Option<String>,
    /// Descriptions of the HTTP calls that the failed record has made.
    calls: Vec<String>,
    /// Descriptions of the failures before the last one, newest first.
    earlier: Vec<String>,
    /// Whether the dead letter is open, redriven or purged.
    status: DeadLetterStatus,
    /// Whether the failed record's event time is behind the watermark.
    is_late: bool,
    /// Whether a redrive must accept that the record is a probable duplicate.
    is_duplicate: bool,
    /// The latest attempt since the dead letter was redriven, if there is one.
    outcome: Option<TracedAttempt>,
    /// The offset of the dead letter that has taken this one's place: its edited copy if it is purged,
    /// or the result of another failure if it is redriven.
    replaced_by: Option<Offset>,
    /// The last good record of the key, if one was found and neither value is too long to compare.
    good: Option<Good>,
}

impl Show {
    fn risks(&self) -> Risks {
        Risks::of_one(&self.cause, &self.calls, self.is_duplicate)
    }
}

/// The last good record of a key: its offset, and the diff from its value to the failed one.
struct Good {
    offset: Offset,
    lines: Vec<value::Line>,
}

async fn show(
    Extension(broker): BrokerExt,
    Path((name, partition, offset)): Path<(String, u32, u64)>,
    address: Address,
) -> Page {
    let deployment = describe(&*broker, &name).await?;
    let offset = Offset(offset);
    let (read, cause) = read(&*broker, &deployment, partition, offset).await?;
    if let Some(download) = Download::requested(&address, Download::ALL)? {
        return download.record(&deployment.dlq(), partition, read);
    }
    let ReadRecord { record, append_ts, .. } = read;

    let topic = describe_source(&*broker, &cause.source).await?;
    // The position of a record in a deleted topic means nothing in a later one of the same name.
    let is_recreated = topic.as_ref().is_some_and(|topic| cause.predates(topic.created_ts));
    // A binding records no attempts.
    let has_attempts = !is_recreated && deployment.world.has_lanes();
    let good = match topic {
        Some(topic) if has_attempts => {
            last_good(&*broker, &deployment, topic, &cause.source, &record).await?
        }
        _ => None,
    };
    let good = good.and_then(|(offset, good)| {
        let before = value::single_page(good.value.as_deref())?;
        let after = value::single_page(record.value.as_deref())?;
        Some(Good { offset, lines: value::difference(&before, &after) })
    });

    let key = value::key(record.key.as_deref());
    let timeline = crate::timeline::path(source_key(&record, &cause));
    let timer = Timer::try_from(&record).ok().map(|timer| format_entry_name(&timer.entry.name));
    let editable = value::editable(record.value.as_deref());

    let to = Some(offset.next());
    let request = ops::DlqLs { name: deployment.name.clone(), partition, from: offset, to, max: 1 };
    let page = broker.call(request).await?;
    let status = page.dead_letters.first().map_or(DeadLetterStatus::Open, |summary| summary.status);
    let is_late = page.dead_letters.iter().any(|summary| deployment.is_late(summary));
    let is_duplicate = page.dead_letters.iter().any(|summary| summary.probable_duplicate);

    let frame = Frame::new(&*broker, "/dead-letters", format!("{name} failed on {key}"));
    let earlier = earlier_failures(&cause);
    let cause = cause.latest();
    let outcome = match status {
        DeadLetterStatus::Redriven if has_attempts => {
            outcome(&*broker, &deployment, &cause.source, append_ts).await?
        }
        _ => None,
    };
    let replaced_by = match status {
        DeadLetterStatus::Purged => {
            let is_copy = |later: &DeadLetter| later.edited_from == Some(offset);
            replacement(&*broker, &deployment, partition, offset, is_copy).await?
        }
        // The attempts of HTTP requests and of old records cannot be looked up.
        DeadLetterStatus::Redriven if outcome.is_none() => {
            let is_repeat = |later: &DeadLetter| {
                (&later.deployment, &later.source) == (&cause.deployment, &cause.source)
                    && later.history.len() > cause.history.len()
            };
            replacement(&*broker, &deployment, partition, offset, is_repeat).await?
        }
        _ => None,
    };
    render(&Show {
        frame,
        deployment,
        partition,
        offset,
        cause,
        key,
        timeline,
        timer,
        whole_key: value::whole_key(record.key.as_deref()),
        value: value::Paged::new(record.value.as_deref(), &address)?,
        downloads: RecordDownloads::from(&record),
        editable,
        calls: DeadLetter::calls(&record),
        earlier,
        status,
        is_late,
        is_duplicate,
        outcome,
        replaced_by,
        good,
    })
}

/// Returns the key of the failed record. The dead letter of an HTTP request has the host and a
/// space before that key.
fn source_key<'a>(record: &'a Record, cause: &DeadLetter) -> Option<&'a [u8]> {
    let key = record.key.as_deref()?;
    if cause.source.topic != HttpOutput::TOPIC {
        return Some(key);
    }
    key.splitn(2, |byte| *byte == b' ').nth(1)
}

/// Describes the failures of a dead letter before its last one, newest first.
fn earlier_failures(cause: &DeadLetter) -> Vec<String> {
    let Some((_, later)) = cause.history.split_last() else { return Vec::new() };
    let text = |at: &Timestamp, version: u32, reason: &str, detail: &str| {
        format!("{} version {version}: {reason}: {detail}", text::time(at))
    };
    let later = later.iter().rev().filter_map(|entry| LaterFailure::parse(entry));
    let later = later
        .map(|failure| text(&failure.failed_ts, failure.version, &failure.reason, &failure.detail));
    later
        .chain([text(&cause.last_failed_ts, cause.version, &cause.reason, &cause.detail)])
        .collect()
}

/// Returns the deployment's latest attempt at the record `source` after the time `after`. Returns
/// `None` if there is none yet, as while a redrive is pending, or if the record's attempts cannot
/// be looked up.
async fn outcome(
    broker: &dyn Broker,
    deployment: &DeploymentDescription,
    source: &RecordSource,
    after: Timestamp,
) -> Result<Option<TracedAttempt>, ErrorResponse> {
    let RecordSource { partition, offset, .. } = *source;
    let Ok(topic) = source.topic.parse() else { return Ok(None) };
    let trace = optional(broker.call(ops::Trace { topic, partition, offset }).await)?;
    let mut attempts = trace.map(|trace| trace.attempts).unwrap_or_default().into_iter();
    Ok(attempts.rfind(|attempt| attempt.deployment == deployment.name && attempt.ts > after))
}

/// Finds the offset of the first dead letter after `offset` for which `is_replacement` is true,
/// among the next [`REPLACEMENTS_SEARCHED`] ones.
async fn replacement(
    broker: &dyn Broker,
    deployment: &DeploymentDescription,
    partition: u32,
    offset: Offset,
    is_replacement: impl Fn(&DeadLetter) -> bool,
) -> Result<Option<Offset>, ErrorResponse> {
    let from = StartPosition::Offset(offset.next());
    let read = broker.read(&deployment.dlq(), partition, from, REPLACEMENTS_SEARCHED).await?;
    let found = read.records.iter().find(|stored| {
        DeadLetter::from_record(&stored.record).is_some_and(|later| is_replacement(&later))
    });
    Ok(found.map(|stored| stored.offset))
}

/// Reads a record of a deployment's dead-letter topic, and decodes its failure. Fails if it is not
/// a dead letter.
async fn read(
    broker: &dyn Broker,
    deployment: &DeploymentDescription,
    partition: u32,
    offset: Offset,
) -> Result<(ReadRecord, DeadLetter), ErrorResponse> {
    let read = read_one(broker, &deployment.dlq(), partition, offset).await?;
    let cause = DeadLetter::from_record(&read.record);
    let cause = cause.ok_or_else(|| ErrorResponse::bad("this record is not a dead letter"))?;
    Ok((read, cause))
}

/// Describes the topic of a dead letter's source. Returns `None` if the topic was deleted or is
/// internal, or if access is denied.
async fn describe_source(
    broker: &dyn Broker,
    source: &RecordSource,
) -> Result<Option<TopicDescription>, ErrorResponse> {
    // No topic has an invalid name.
    let Ok(topic) = source.topic.parse::<TopicName>() else { return Ok(None) };
    optional(broker.call(ops::TopicDescribe { topic }).await)
}

/// Returns the last earlier record with the same key that the deployment processed successfully.
async fn last_good(
    broker: &dyn Broker,
    deployment: &DeploymentDescription,
    topic: TopicDescription,
    source: &RecordSource,
    failed: &Record,
) -> Result<Option<(Offset, Record)>, ErrorResponse> {
    let RecordSource { partition, offset: before, .. } = *source;
    let Some(description) = topic.partitions.get(partition as usize) else { return Ok(None) };
    let topic = topic.name;
    let found = earlier_of_key(broker, &topic, description, before, failed.key.as_ref()).await;
    let Some(offsets) = optional(found)? else { return Ok(None) };

    for offset in offsets.into_iter().take(TRACED_MAX) {
        let request = ops::Trace { topic: topic.clone(), partition, offset };
        let mut attempts = broker.call(request).await?.attempts.into_iter();
        if attempts.any(|attempt| {
            attempt.deployment == deployment.name && attempt.verdict == TracedVerdict::Done
        }) {
            let good = read_one(broker, &topic, partition, offset).await?;
            return Ok(Some((offset, good.record)));
        }
    }
    Ok(None)
}

/// The form of an action on a dead letter. Only `edit` submits a new value.
#[derive(Deserialize)]
struct Change {
    value: Option<String>,
    #[serde(flatten)]
    consent: Consent,
}

/// Redrives, purges or edits a dead letter. An edit appends a new dead letter, and redrives that.
async fn change(
    Extension(broker): BrokerExt,
    Path((name, partition, offset, action)): Path<(String, u32, u64, String)>,
    Form(change): Form<Change>,
) -> Page {
    let deployment = describe(&*broker, &name).await?;
    let mut offset = Offset(offset);
    if action == "edit" {
        let (old, _) = read(&*broker, &deployment, partition, offset).await?;
        let text = change.value.ok_or_else(|| ErrorResponse::bad("value is required"))?;
        let value = value::edited(&text, old.record.value.as_deref()).into();
        let edit = DeadLetterEdit { name: deployment.name.clone(), partition, offset };
        offset = broker.edit(edit, value).await?;
    }

    let (dead_letter, _) = read(&*broker, &deployment, partition, offset).await?;
    let entry = Entry::from_record(partition, offset, &dead_letter.record);
    let entry = entry.ok_or_else(|| ErrorResponse::bad("this record is not a dead letter"))?;
    let is_edit = action == "edit";
    // Editing implies a redrive.
    let action = if is_edit { "redrive" } else { &action };
    let reason = &entry.cause.reason;
    let text =
        match apply_action(&*broker, &deployment.name, action, &[&entry], reason, &change.consent)
            .await
        {
            // The form cannot be submitted again, since the edit has replaced its dead letter.
            Err(error) if is_edit => {
                format!("The value is saved, but not redriven: {}", error.text)
            }
            result => result?,
        };

    // The outcome of a redrive appears on its page.
    let to = match action {
        "redrive" => format!("/dead-letters/{name}/{partition}/{offset}"),
        _ => format!("/dead-letters/{name}"),
    };
    done(&to, &text)
}
