//! The state browser: pages that list the modules, the state keys of one module, and the values of
//! one key.
//!
//! A key of a stream module may have several named values, its *entries*. An entry may have a *due
//! time*, at which it expires or fires as a timer.
//!
//! The `read-state` right allows neither listing nor describing deployments, so everything that
//! comes from a deployment's description is optional.

mod selection;

use askama::Template;
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Redirect};
use axum::routing::get;
use axum::{Extension, Router};
use logmill_model::{DeploymentName, Due, TimeDomain, Timestamp, World, format_entry_name};
use logmill_wire::{DeploymentDescription, StateLane, StateValue, StreamLaneDescription, ops};
use serde::Deserialize;

use crate::broker::{Broker, BrokerExt, ErrorResponse, optional};
use crate::download::{self, Download};
use crate::layout::{Frame, Page, render};
use crate::paging::{Address, Labels, Pager};
use crate::{form, text, timeline, value};
use selection::Selection;

/// The bytes of a value that are shown until the user requests all of it.
const EXCERPT_BYTES_MAX: usize = 2048;

pub(crate) fn routes() -> Router {
    Router::new().route("/state", get(list)).route("/deployments/{name}/state", get(show))
}

/// The form in which the user enters the name of a deployment whose state to browse.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Chosen {
    name: String,
}

#[derive(Template)]
#[template(path = "state_modules.html")]
struct List {
    frame: Frame,
    modules: Vec<DeploymentDescription>,
}

async fn list(Extension(broker): BrokerExt, Query(chosen): Query<Chosen>) -> Page {
    if let Some(name) = form::parse::<DeploymentName>("deployment", &chosen.name)? {
        return Ok(Redirect::to(&format!("/deployments/{name}/state")).into_response());
    }
    let mut modules = broker.call_all(ops::ModuleLs).await?;
    modules.retain(|module| module.world == World::Consumer);
    render(&List { frame: Frame::new(&*broker, "/state", "State"), modules })
}

#[derive(Template)]
#[template(path = "state.html")]
struct Show {
    frame: Frame,
    name: DeploymentName,
    selection: Selection,
    /// Whether the user may open the deployment's page. Only then does this page link to it, and to
    /// the timelines of keys.
    is_linked: bool,
    /// Whether the deployment is a stream module, or the user may not see whether it is.
    may_be_stream: bool,
    /// The size of the deployment's whole state as text, if it is known.
    total: Option<String>,
    /// The selected key, whose values the page shows. If it is `None`, the page lists keys instead.
    key: Option<String>,
    /// The path of the selected key's timeline.
    timeline: Option<String>,
    keys: Vec<KeyRow>,
    entries: Vec<Entry>,
    /// Whether the values on this page are named entries of a stream module.
    has_entries: bool,
    /// The number and size of the values on this page, as text.
    summary: String,
    has_next: bool,
    pager: Pager,
    command: String,
}

/// A table row for one key of one lane, which summarizes the key's values on this page.
struct KeyRow {
    lane: String,
    key: String,
    /// The URL query of the page that shows all values of the key.
    query: String,
    timeline: Option<String>,
    values: usize,
    size: String,
    /// The earliest due time of the values as text, or empty if none has one.
    due: String,
    preview: String,
}

impl KeyRow {
    fn new(values: &[StateValue], selection: &Selection, clocks: &Clocks<'_>) -> Self {
        let first = &values[0];
        let describe = |found: &StateValue| match &found.name {
            Some(name) => format!("{} = {}", format_entry_name(name), value::summary(&found.value)),
            None => value::summary(&found.value),
        };
        let described: Vec<String> = values.iter().map(describe).collect();
        // Times of different clocks are not comparable, so processing time comes first.
        let due = values.iter().filter_map(|found| found.due);
        let due = due.min_by_key(|due| (due.domain == TimeDomain::Event, due.at));
        Self {
            lane: first.lane.to_string(),
            key: value::key(Some(&first.key[..])),
            query: selection.query_of_key(&first.key),
            timeline: timeline::path(Some(&first.key[..])),
            values: values.len(),
            size: size(values),
            due: due.map(|due| clocks.describe(due, &first.lane)).unwrap_or_default(),
            preview: value::preview(Some(described.join(", ").as_bytes())),
        }
    }
}

/// One value of the selected key, formatted for display.
struct Entry {
    name: String,
    lane: String,
    size: String,
    due: Option<String>,
    value: String,
    is_complete: bool,
    /// The URL query of the page that shows only this value, and all of it.
    query: String,
}

impl Entry {
    fn new(found: &StateValue, selection: &Selection, clocks: &Clocks<'_>) -> Self {
        let bytes_max = if selection.complete { usize::MAX } else { EXCERPT_BYTES_MAX };
        let (shown, is_complete) = value::excerpt(&found.value, bytes_max);
        let name = match &found.name {
            Some(name) => label(format_entry_name(name).as_bytes()),
            None => "Value".to_owned(),
        };
        Self {
            name,
            lane: found.lane.to_string(),
            size: text::bytes(&(found.value.len() as u64)),
            due: found.due.map(|due| clocks.describe(due, &found.lane)),
            value: shown,
            is_complete,
            query: selection.query_of_value(found),
        }
    }
}

/// The clocks with which due times are compared: the current time, and the watermark of each lane.
struct Clocks<'a> {
    now: Timestamp,
    lanes: &'a [StreamLaneDescription],
}

impl Clocks<'_> {
    /// Describes a due time and its distance from its clock, as in `Timer at 2026-01-31 14:02:09,
    /// processing time (in 4 minutes)`.
    fn describe(&self, due: Due, lane: &StateLane) -> String {
        let Due { domain, at, is_timer } = due;
        let is_lane =
            |other: &&StreamLaneDescription| *lane == StateLane::Stream { lane: other.lane };
        let watermark = self.lanes.iter().find(is_lane).and_then(|found| found.watermark);
        let apart = |clock: Timestamp| text::duration(&at.0.abs_diff(clock.0));
        let relative = match (domain, watermark) {
            (TimeDomain::Processing, _) if at >= self.now => format!(" (in {})", apart(self.now)),
            (TimeDomain::Processing, _) => format!(" ({} overdue)", apart(self.now)),
            (TimeDomain::Event, Some(watermark)) => {
                let side = if at >= watermark { "ahead of" } else { "behind" };
                format!(" ({} {side} the watermark)", apart(watermark))
            }
            (TimeDomain::Event, None) => String::new(),
        };
        let event = if is_timer { "Timer" } else { "Expires" };
        format!("{event} at {}, {domain} time{relative}", text::time(&at))
    }
}

/// Formats the name of an entry as the text of a heading, which must not be empty.
fn label(name: &[u8]) -> String {
    if name.is_empty() { "(empty)".to_owned() } else { value::whole(name) }
}

/// Formats the total size of the values, without their keys and names.
fn size(values: &[StateValue]) -> String {
    text::bytes(&values.iter().map(|found| found.value.len() as u64).sum::<u64>())
}

/// Describes the deployment, or returns `None` if the user may not manage it. It checks the list of
/// deployments first, because a live page would otherwise add a denial to the audit log every few
/// seconds.
async fn describe(
    broker: &dyn Broker,
    name: &DeploymentName,
) -> Result<Option<DeploymentDescription>, ErrorResponse> {
    let listed = optional(broker.call_all(ops::ModuleLs).await)?.unwrap_or_default();
    if !listed.iter().any(|deployment| deployment.name == *name) {
        return Ok(None);
    }
    optional(broker.call(ops::ModuleDescribe { name: name.clone() }).await)
}

async fn show(
    Extension(broker): BrokerExt,
    Path(name): Path<String>,
    Query(selection): Query<Selection>,
    address: Address,
) -> Page {
    let name: DeploymentName = name.parse()?;
    let request = selection.request(&name)?;
    let page = broker.call(ops::StateRead(Box::new(request.clone()))).await?;
    if Download::requested(&address, &[Download::Value])?.is_some() {
        let [found] = &page.values[..] else {
            let text = "this address does not select exactly one value; it may have been deleted";
            return Err(ErrorResponse::new(StatusCode::NOT_FOUND, text));
        };
        return download::file(&format!("{name}-state.value"), found.value.clone().into());
    }
    let deployment = describe(&*broker, &name).await?;
    let lanes = deployment.as_ref().map(|found| found.stream_lanes.as_slice()).unwrap_or_default();
    let clocks = Clocks { now: broker.now(), lanes };
    let total_bytes: Option<u64> =
        if lanes.is_empty() { None } else { lanes.iter().map(|lane| lane.state_bytes).sum() };

    let mut summary = text::counted(&(page.values.len() as u64), "value");
    let mut keys: Vec<KeyRow> = Vec::new();
    let mut entries: Vec<Entry> = Vec::new();
    if request.key.is_some() {
        entries.extend(page.values.iter().map(|found| Entry::new(found, &selection, &clocks)));
    } else {
        let groups = page.values.chunk_by(|a, b| a.lane == b.lane && a.key == b.key);
        keys.extend(groups.map(|values| KeyRow::new(values, &selection, &clocks)));
        summary = format!("{}, {summary}", text::counted(&(keys.len() as u64), "key"));
    }

    let scope = if page.next.is_some() || request.after.is_some() { " on this page" } else { "" };
    render(&Show {
        frame: Frame::new(&*broker, "/state", format!("State of {name}")),
        name,
        is_linked: deployment.is_some(),
        may_be_stream: deployment.as_ref().is_none_or(|found| found.settings.stream().is_some()),
        total: total_bytes.map(|bytes| text::bytes(&bytes)),
        key: request.key.as_deref().map(|key| value::whole_key(Some(key))),
        timeline: timeline::path(request.key.as_deref()),
        keys,
        entries,
        has_entries: page.values.iter().any(|found| found.name.is_some()),
        summary: format!("{summary}, {}{scope}", size(&page.values)),
        has_next: page.next.is_some(),
        pager: address.continued("after", page.next, &Labels::PAGES),
        command: selection::command(&request),
        selection,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_due_time_is_relative_to_its_own_clock() {
        let watermark = Some(Timestamp(0));
        let lanes = [StreamLaneDescription { lane: 1, watermark, ..Default::default() }];
        let clocks = Clocks { now: Timestamp(600_000), lanes: &lanes };
        let describe = |domain: TimeDomain, at: u64, is_timer: bool, lane: u32| {
            clocks
                .describe(Due { domain, at: Timestamp(at), is_timer }, &StateLane::Stream { lane })
        };
        assert_eq!(
            describe(TimeDomain::Processing, 840_000, true, 1),
            "Timer at 1970-01-01 00:14:00, processing time (in 4 minutes)"
        );
        assert_eq!(
            describe(TimeDomain::Event, 240_000, false, 1),
            "Expires at 1970-01-01 00:04:00, event time (4 minutes ahead of the watermark)"
        );
        assert!(describe(TimeDomain::Processing, 0, true, 1).ends_with("(10 minutes overdue)"));
        assert!(describe(TimeDomain::Event, 0, true, 0).ends_with("event time"), "no watermark");
    }
}
