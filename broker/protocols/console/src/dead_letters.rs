//! The pages that list a deployment's open dead letters, grouped by why they failed, and that
//! redrive or purge them.
//!
//! An action applies only to the dead letters that the user has seen. So the form submits the
//! bounds of the displayed ones, and dead letters outside them are left alone.
//!
//! A *cause* is a dead letter's reason together with its error text, without the variable parts of
//! that text. The search for open dead letters is limited, so it may miss the oldest ones.

mod consent;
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
use crate::replays::RepairForm;
use crate::{History, deployments, form};
use consent::{Consent, Risks};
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
    /// Like `oldest`, for the newest dead letter. Actions ignore later ones, even those that have
    /// failed before `until`, such as an edited copy.
    newest: String,
    #[serde(flatten)]
    consent: Consent,
}

impl Selected {
    fn matches(&self, entry: &Entry) -> bool {
        let (reason, detail) = (&entry.cause.reason, &entry.cause.detail);
        self.reason.is_empty()
            || (self.reason == *reason && self.detail == cause_of(reason, detail))
    }
}

/// Formats the lowest or highest offset of these dead letters in each partition, as in `0:17,2:4`.
/// `choose` returns the one of two offsets to keep.
fn format_bounds(entries: &[Entry], choose: fn(Offset, Offset) -> Offset) -> String {
    let mut bounds: BTreeMap<u32, Offset> = BTreeMap::new();
    for entry in entries {
        let bound = bounds.entry(entry.partition).or_insert(entry.offset);
        *bound = choose(entry.offset, *bound);
    }
    let pairs = bounds.iter().map(|(partition, offset)| format!("{partition}:{offset}"));
    pairs.collect::<Vec<_>>().join(",")
}

/// Parses the result of [`format_bounds`] into the offset of each partition.
fn parse_bounds(field: &str) -> Result<BTreeMap<u32, Offset>, ErrorResponse> {
    let mut bounds = BTreeMap::new();
    for pair in field.split_terminator(',') {
        let (partition, offset) = pair.split_once(':').unwrap_or((pair, ""));
        let partition: u32 = form::required("partition", partition)?;
        bounds.insert(partition, Offset(form::required("offset", offset)?));
    }
    Ok(bounds)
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
    /// Like `oldest`, for the newest selected dead letter.
    newest: String,
    risks: Risks,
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
    /// The form for a repair of the open dead letters, if the deployment is a module that has any.
    repair: Option<RepairForm>,
}

/// Creates the form for a repair that starts where the oldest version with open dead letters began.
/// That version may have written wrong results before it first failed. If the search has missed
/// `older` dead letters, their version is unknown.
async fn repair_form(
    broker: &dyn Broker,
    deployment: &DeploymentDescription,
    entries: &[Entry],
    older: u64,
) -> Option<RepairForm> {
    if deployment.world != World::Consumer {
        return None;
    }
    let version = entries.iter().map(|entry| entry.first_version).min()?;
    let version = (older == 0).then_some(version);
    let first_failure = entries.iter().filter_map(|entry| entry.cause.source_append_ts).min();
    let form = RepairForm::since_version(broker, deployment, version, first_failure).await;
    Some(form.with_dry_run(!broker.visitor().is_read_only))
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
    let repair = repair_form(&*broker, &deployment, &entries, older).await;

    entries.retain(|entry| selected.matches(entry));
    let late = entries.iter().filter(|entry| entry.is_late).count();
    let count = entries.len();
    let until = entries.iter().map(|entry| entry.cause.last_failed_ts).max().unwrap_or_default();
    let oldest = format_bounds(&entries, Offset::min);
    let newest = format_bounds(&entries, Offset::max);
    let risks = Risks::of(&selected.reason, entries.iter().any(|entry| entry.is_duplicate));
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
        newest,
        risks,
        count,
        keys,
        entries_pager: listed.pager(&address, "Earlier dead letters", "Later dead letters"),
        entries: listed.items,
        download: Download::Json.of(&address),
        older,
        late,
        repair,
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
    let oldest = parse_bounds(&selected.oldest)?;
    let newest = parse_bounds(&selected.newest)?;

    let is_seen = |entry: &&Entry| {
        selected.matches(entry)
            && entry.cause.last_failed_ts <= until
            && oldest.get(&entry.partition).is_some_and(|lowest| entry.offset >= *lowest)
            && newest.get(&entry.partition).is_none_or(|highest| entry.offset <= *highest)
    };
    let entries: Vec<_> = found.iter().filter(is_seen).collect();
    let text = apply_action(
        &*broker,
        &deployment.name,
        &action,
        &entries,
        &selected.reason,
        &selected.consent,
    )
    .await?;
    done(&format!("/dead-letters/{name}"), &text)
}
