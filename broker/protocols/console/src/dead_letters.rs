//! The pages that list a deployment's open dead letters, grouped by why they failed, and that
//! redrive or purge them.
//!
//! An action applies only to the dead letters that the user has seen. So the form submits the
//! bounds of the displayed ones, and dead letters outside them are left alone.
//!
//! A *cause* is a dead letter's reason together with its error text, without the variable parts of
//! that text. The search for open dead letters is limited, so it may miss the oldest ones.

mod detail;
mod listing;
mod search;

use std::collections::{BTreeMap, HashSet};

use askama::Template;
use axum::extract::{Path, Query};
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use logmill_model::{CauseGroup, DeploymentName, Offset, Timestamp, World, cause_of};
use logmill_wire::{DeploymentDescription, DeploymentStatus, ops};
use serde::Deserialize;

use crate::broker::{Broker, BrokerExt, ErrorResponse};
use crate::download::{self, Download};
use crate::layout::{Frame, Page, done, render};
use crate::paging::{Address, Pager};
use crate::{History, deployments, form};
pub(crate) use listing::recent_causes;
use search::{Entry, apply_action};

/// The maximum number of causes that a page lists.
const GROUPS_SHOWN: usize = 100;

pub(crate) fn routes() -> Router {
    Router::new()
        .route("/dead-letters", get(list))
        .route("/dead-letters/{name}", get(show))
        .route("/dead-letters/{name}/{action}", post(change))
        .merge(detail::routes())
}

#[derive(Template)]
#[template(path = "dead_letters.html")]
struct List {
    frame: Frame,
    deployments: Vec<deployments::Row>,
}

async fn list(Extension(broker): BrokerExt) -> Page {
    let mut all = broker.call_all(ops::ModuleLs).await?;
    all.retain(|deployment| deployment.open_dead_letters > 0);
    let deployments = deployments::rows(&all, &History::default());
    render(&List { frame: Frame::new(&*broker, "/dead-letters", "Dead letters"), deployments })
}

/// The dead letters that a page or action applies to: all open ones, or those with one cause.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Selected {
    /// The reason of the selected cause, or empty to select all open dead letters.
    reason: String,
    /// The error text of the selected cause, with its variable parts replaced by
    /// [`cause_of`].
    detail: String,
    /// The failure time of the newest dead letter that the user has seen, in milliseconds. Actions
    /// ignore later ones.
    until: String,
    /// For each partition, the offset of the oldest dead letter that the user has seen, as in
    /// `0:17,2:4`. Actions ignore earlier ones, which the limited search finds only once newer ones
    /// are redriven or purged.
    oldest: String,
}

impl Selected {
    fn matches(&self, entry: &Entry) -> bool {
        let (reason, detail) = (&entry.cause.reason, &entry.cause.detail);
        self.reason.is_empty()
            || (self.reason == *reason && self.detail == cause_of(reason, detail))
    }
}

/// Formats the lowest offset of these dead letters in each partition, as in `0:17,2:4`.
fn format_oldest(entries: &[Entry]) -> String {
    let mut oldest: BTreeMap<u32, u64> = BTreeMap::new();
    for entry in entries {
        let lowest = oldest.entry(entry.partition).or_insert(u64::MAX);
        *lowest = entry.offset.0.min(*lowest);
    }
    let pairs = oldest.iter().map(|(partition, offset)| format!("{partition}:{offset}"));
    pairs.collect::<Vec<_>>().join(",")
}

/// Parses the result of [`format_oldest`] into the lowest offset of each partition.
fn parse_oldest(field: &str) -> Result<BTreeMap<u32, Offset>, ErrorResponse> {
    let mut oldest = BTreeMap::new();
    for pair in field.split_terminator(',') {
        let (partition, offset) = pair.split_once(':').unwrap_or((pair, ""));
        let partition: u32 = form::required("partition", partition)?;
        oldest.insert(partition, Offset(form::required("offset", offset)?));
    }
    Ok(oldest)
}

#[derive(Template)]
#[template(path = "dead_letters_of.html")]
struct Show {
    frame: Frame,
    deployment: DeploymentDescription,
    groups: Vec<CauseGroup>,
    groups_pager: Pager,
    selected: Selected,
    /// The failure time of the newest selected dead letter.
    until: Timestamp,
    /// For each partition, the offset of the oldest selected dead letter, as in `0:17,2:4`.
    oldest: String,
    /// The number of selected dead letters.
    count: usize,
    /// The number of distinct keys among the selected dead letters.
    keys: u64,
    entries: Vec<Entry>,
    entries_pager: Pager,
    download: Address,
    /// The number of open dead letters that are too old for the search to have found them.
    older: u64,
    /// The number of selected dead letters whose event time is behind the watermark.
    late: usize,
    /// The position from which a replay includes all open dead letters.
    from: String,
}

async fn describe(broker: &dyn Broker, name: &str) -> Result<DeploymentDescription, ErrorResponse> {
    let name: DeploymentName = name.parse()?;
    broker.call(ops::ModuleDescribe { name }).await
}

async fn show(
    Extension(broker): BrokerExt,
    Path(name): Path<String>,
    Query(selected): Query<Selected>,
    address: Address,
) -> Page {
    let deployment = describe(&*broker, &name).await?;
    let mut entries = search::find(&*broker, &deployment).await?;
    let mut groups = search::groups(&entries);
    let groups_pager = address.slice("causes", &mut groups, GROUPS_SHOWN)?;

    let older = deployment.open_dead_letters.saturating_sub(entries.len() as u64);
    let first_append_ts = entries.iter().map(|entry| entry.cause.source_append_ts).min().flatten();
    let from = match first_append_ts {
        Some(first) if older == 0 => format!("@{}", first.to_rfc3339()),
        _ => "earliest".to_owned(),
    };

    entries.retain(|entry| selected.matches(entry));
    let late = entries.iter().filter(|entry| entry.is_late).count();
    let count = entries.len();
    let until = entries.iter().map(|entry| entry.cause.last_failed_ts).max().unwrap_or_default();
    let oldest = format_oldest(&entries);
    let keys = entries.iter().map(|entry| entry.key_hash).collect::<HashSet<_>>().len() as u64;

    let all = (older == 0).then_some(&entries[..]);
    let is_wanted = |entry: &Entry| selected.matches(entry);
    let listed = listing::page(&*broker, &deployment, &address, &is_wanted, all).await?;
    if Download::requested(&address, &[Download::Json])?.is_some() {
        let positions = listed.items.iter().map(|entry| (entry.partition, entry.offset));
        return download::records(broker, deployment.dlq(), positions.collect());
    }

    let frame = Frame::new(&*broker, "/dead-letters", format!("Dead letters of {name}"));
    render(&Show {
        frame,
        deployment,
        groups,
        groups_pager,
        selected,
        until,
        oldest,
        count,
        keys,
        entries_pager: listed.pager(&address, "Earlier dead letters", "Later dead letters"),
        entries: listed.items,
        download: Download::Json.of(&address),
        older,
        late,
        from,
    })
}

/// Redrives or purges the selected dead letters that the user has seen.
async fn change(
    Extension(broker): BrokerExt,
    Path((name, action)): Path<(String, String)>,
    Form(selected): Form<Selected>,
) -> Page {
    let deployment = describe(&*broker, &name).await?;
    let found = search::find(&*broker, &deployment).await?;
    let until = form::parse("time", &selected.until)?.map(Timestamp);
    let until = until.ok_or_else(|| {
        ErrorResponse::bad(
            "the request does not specify which dead letters were displayed; reload the page",
        )
    })?;
    let oldest = parse_oldest(&selected.oldest)?;

    let is_seen = |entry: &&Entry| {
        selected.matches(entry)
            && entry.cause.last_failed_ts <= until
            && oldest.get(&entry.partition).is_some_and(|lowest| entry.offset >= *lowest)
    };
    let entries: Vec<_> = found.iter().filter(is_seen).collect();
    let text = apply_action(&*broker, &deployment.name, &action, &entries).await?;
    done(&format!("/dead-letters/{name}"), &text)
}
