//! The state of a module.

use askama::Template;
use axum::extract::{Path, Query};
use axum::routing::get;
use axum::{Extension, Router};
use logmill_model::{DeploymentName, Due};
use logmill_wire::{StateRequest, StateValue, ops};
use serde::Deserialize;

use crate::broker::BrokerExt;
use crate::layout::{Frame, Page, render};
use crate::{text, value};

const ROWS_MAX: u32 = 100;

pub(crate) fn routes() -> Router {
    Router::new().route("/deployments/{name}/state", get(show))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Selection {
    prefix: String,
    unkeyed: bool,
    after: Option<String>,
}

#[derive(Template)]
#[template(path = "state.html")]
struct Show {
    frame: Frame,
    name: DeploymentName,
    selection: Selection,
    rows: Vec<Row>,
    /// Whether the rows are entries of a stream module.
    has_entries: bool,
    next: Option<String>,
}

struct Row {
    lane: String,
    key: String,
    /// The path of the timeline of its key.
    timeline: Option<String>,
    entry: String,
    value: String,
    due: String,
}

impl From<StateValue> for Row {
    fn from(found: StateValue) -> Self {
        let due = found.due.map(|Due { domain, at, is_timer }| {
            let event = if is_timer { "timer" } else { "expires" };
            format!("{event} at {}, {domain} time", text::time(&at))
        });
        Self {
            lane: found.lane.to_string(),
            key: value::preview(Some(&found.key[..])),
            timeline: crate::timeline::path(Some(&found.key[..])),
            entry: found.name.unwrap_or_default(),
            value: value::preview(Some(&found.value[..])),
            due: due.unwrap_or_default(),
        }
    }
}

async fn show(
    Extension(broker): BrokerExt,
    Path(name): Path<String>,
    Query(selection): Query<Selection>,
) -> Page {
    let name: DeploymentName = name.parse()?;
    let request = StateRequest {
        prefix: Some(selection.prefix.clone().into()),
        unkeyed: selection.unkeyed,
        after: selection.after.clone(),
        max: Some(ROWS_MAX),
        ..StateRequest::new(name.clone())
    };
    let page = broker.call(ops::StateRead(Box::new(request))).await?;
    let has_entries = page.values.iter().any(|found| found.name.is_some());
    let rows = page.values.into_iter().map(Row::from).collect();
    let frame = Frame::new(&*broker, "/deployments", format!("State of {name}"));
    render(&Show { frame, name, selection, rows, has_entries, next: page.next })
}
