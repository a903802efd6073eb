//! The pages that start a replay, show its differences, and activate its version or confirm its
//! repair.
//!
//! A *replay* runs a version of a module on past records, and compares the outcomes. A *repair* is
//! a replay whose result is applied, once the user has confirmed it and accepted its *impacts*, or
//! risks.

mod stages;
mod start;

use askama::Template;
use axum::extract::{Path, Query};
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use logmill_model::{DeploymentName, World, format_entry_name};
use logmill_wire::{
    DeploymentDescription, RepairChoices, ReplayBaseline, ReplayDescription, ReplayDifference,
    ReplayId, ReplayMode, ReplayOutcome, ReplayState, StateDifference, StateValue,
    VersionDescription, ops,
};
use serde::Deserialize;

use crate::broker::{BrokerExt, ErrorResponse};
use crate::layout::{Frame, Page, done, render};
use crate::{form, text, value};
use stages::StageRow;
pub(crate) use start::RepairForm;

/// The number of differences on one page.
const DIFFERENCES_SHOWN: usize = 20;

pub(crate) fn routes() -> Router {
    Router::new()
        .route("/replays", get(list).post(start::start))
        .route("/replays/{id}", get(show))
        .route("/replays/{id}/confirm", post(confirm))
        .route("/replays/{id}/{state}", post(change))
}

/// The URL query with which a link fills in the forms for a new replay.
#[derive(Deserialize, Default)]
#[serde(default)]
struct Preselected {
    name: String,
    from: String,
    version: String,
}

#[derive(Template)]
#[template(path = "replays.html")]
struct List {
    frame: Frame,
    replays: Vec<ReplayDescription>,
    consumers: Vec<DeploymentName>,
    /// The deployment that the form has selected, with its versions, newest first.
    chosen: Option<(DeploymentName, Vec<VersionDescription>)>,
    /// The version that the form preselects. If it is `None`, that is the active one.
    version: Option<u32>,
    /// The start that the form for a replay proposes.
    from: String,
    /// The form for a repair of the selected deployment, unless the user is read-only.
    repair: Option<RepairForm>,
}

impl List {
    fn is_chosen(&self, name: &DeploymentName) -> bool {
        self.chosen.as_ref().is_some_and(|(chosen, _)| chosen == name)
    }

    /// Whether the form preselects this version for the replay.
    fn is_tried(&self, description: &VersionDescription) -> bool {
        self.version.map_or(description.active, |version| version == description.version)
    }
}

async fn list(Extension(broker): BrokerExt, Query(new): Query<Preselected>) -> Page {
    let mut replays = broker.call_all(ops::ReplayLs).await?;
    replays.reverse();
    let mut deployments = broker.call_all(ops::ModuleLs).await?;
    deployments.retain(|deployment| deployment.world == World::Consumer);
    let consumers: Vec<_> = deployments.iter().map(|deployment| deployment.name.clone()).collect();
    let name = match (form::parse::<DeploymentName>("deployment", &new.name)?, &consumers[..]) {
        (None, [only]) => Some(only.clone()),
        (name, _) => name,
    };
    let chosen = match name {
        Some(name) => {
            let versions = broker.call(ops::ModuleVersions { name: name.clone() }).await?;
            Some((name, versions))
        }
        None => None,
    };
    let version = form::parse("version", &new.version)?;
    let from = form::filled(&new.from);
    let mut repair = None;
    if let Some((name, versions)) = &chosen
        && let Some(deployment) = deployments.iter().find(|deployment| deployment.name == *name)
        && !broker.visitor().is_read_only
    {
        let replaced = versions.iter().find(|version| !version.active).map(|other| other.version);
        repair = Some(match from {
            Some(from) => RepairForm::new(deployment, from.to_owned()),
            None => RepairForm::since_version(&*broker, deployment, replaced, None).await,
        });
    }
    let from = from.unwrap_or("-1d").to_owned();
    let frame = Frame::new(&*broker, "/replays", "Replays");
    render(&List { frame, replays, consumers, chosen, version, from, repair })
}

/// Returns how much of a replay is done, in percent. A replay without records is complete.
fn progress(replay: &ReplayDescription) -> u64 {
    let (handled, all) = replay.progress();
    (100 * handled).checked_div(all).unwrap_or(100)
}

/// The URL query that selects which of a replay's differences to show.
#[derive(Deserialize, Default)]
#[serde(default)]
struct DifferenceQuery {
    /// The index of the only kind of change to show, in the replay's table of changes. `None` shows
    /// all kinds.
    change: Option<usize>,
    /// The number of differences to skip.
    skip: usize,
}

impl DifferenceQuery {
    fn is_selected(&self, change: &usize) -> bool {
        self.change == Some(*change)
    }
}

#[derive(Template)]
#[template(path = "replay.html")]
struct Show {
    frame: Frame,
    description: ReplayDescription,
    wanted: DifferenceQuery,
    state: Vec<StateRow>,
    differences: Vec<Difference>,
    /// The number of differences of the selected kind that follow those on this page.
    more: usize,
    /// The replayed deployment, or `None` if it cannot be described, as after its deletion.
    deployment: Option<DeploymentDescription>,
    /// The stages of the pipeline of a finished repair.
    stages: Vec<StageRow>,
}

impl Show {
    /// Returns the forms that repeat a repair with another range or other options. There are none
    /// while it works, or while some of its parts wait to be applied.
    fn again(&self) -> Vec<RepairForm> {
        let repair = &self.description;
        let is_preview = repair.state == ReplayState::Ready && repair.choices.is_none();
        let can_repeat =
            repair.mode == ReplayMode::Repair && (is_preview || repair.state.has_ended());
        match &self.deployment {
            Some(deployment) if can_repeat && self.frame.can_change() => {
                RepairForm::again(deployment, repair)
            }
            _ => Vec::new(),
        }
    }

    fn are_stages_correct(&self) -> bool {
        self.stages.iter().all(StageRow::is_correct)
    }

    /// Returns the CSS class that colors the tag of the replay's state.
    fn state_class(&self) -> &'static str {
        match self.description.state {
            ReplayState::Done => "",
            ReplayState::Incomplete => "warn",
            ReplayState::Failed => "bad",
            _ => "off",
        }
    }
}

async fn show(
    Extension(broker): BrokerExt,
    Path(id): Path<String>,
    Query(wanted): Query<DifferenceQuery>,
) -> Page {
    let replay: ReplayId = form::required("replay", &id)?;
    let description = broker.call(ops::ReplayShow { replay, examples: true }).await?;

    let change = wanted.change.and_then(|number| description.counts.changes.get(number));
    let is_wanted = |difference: &&ReplayDifference| {
        change.is_none_or(|change| {
            (difference.before.verdict, difference.after.verdict) == (change.before, change.after)
        })
    };
    let mut left = description.examples.iter().filter(is_wanted).skip(wanted.skip);
    let differences = left.by_ref().take(DIFFERENCES_SHOWN).map(Difference::from).collect();
    let more = left.count();

    let state = description.repair.iter().flat_map(|repair| &repair.state_examples);
    let state = state.map(StateRow::from).collect();
    let deployment = match broker.call(ops::ModuleDescribe { name: description.name.clone() }).await
    {
        Ok(deployment) => Some(deployment),
        // The deployment is deleted, or the user may not see it.
        Err(error) if error.status.is_client_error() => None,
        Err(error) => return Err(error),
    };
    let is_repaired = description.mode == ReplayMode::Repair && description.state.has_finished();
    let stages = if is_repaired { stages::rows(&*broker, &description).await? } else { Vec::new() };

    let frame =
        Frame::new(&*broker, "/replays", format!("Replay {replay} of {}", description.name));
    render(&Show { frame, description, wanted, state, differences, more, deployment, stages })
}

/// Pauses, resumes or cancels a replay.
async fn change(Extension(broker): BrokerExt, Path((id, state)): Path<(String, String)>) -> Page {
    let replay: ReplayId = form::required("replay", &id)?;
    let state = match state.as_str() {
        "pause" => ReplayState::Paused,
        "resume" => ReplayState::Running,
        "cancel" => ReplayState::Canceled,
        _ => return Err(ErrorResponse::bad(format!("unknown replay action {state:?}"))),
    };
    broker.call(ops::ReplaySet { replay, state }).await?;
    done(&format!("/replays/{replay}"), &format!("The replay is {state}."))
}

/// Confirms a repair. The form has one field `accept` for each impact that the user accepts.
async fn confirm(
    Extension(broker): BrokerExt,
    Path(id): Path<String>,
    Form(fields): Form<Vec<(String, String)>>,
) -> Page {
    let replay: ReplayId = form::required("replay", &id)?;
    let mut choices = RepairChoices::default();
    for (name, impact) in fields.iter().filter(|(name, _)| name != form::ONCE) {
        if name != "accept" {
            return Err(ErrorResponse::bad(format!("unknown field {name:?}")));
        }
        choices.accept.insert(form::required("impact", impact)?);
    }
    broker.call(ops::ReplayConfirm { replay, choices }).await?;
    done(&format!("/replays/{replay}"), "The repair is confirmed.")
}

/// A state key or entry that a repair changes, with its old and new value formatted for display.
struct StateRow {
    key: String,
    name: String,
    before: String,
    after: String,
}

impl From<&StateDifference> for StateRow {
    fn from(StateDifference { before, after, .. }: &StateDifference) -> Self {
        let either = before.as_ref().or(after.as_ref());
        let [before, after] = [before, after].map(|side| {
            let Some(StateValue { value, due, .. }) = side else { return "(none)".to_owned() };
            let due = due.map(|due| format!(" (due at {})", text::time(&due.at)));
            value::text(Some(value)) + &due.unwrap_or_default()
        });
        let key = value::key(either.map(|entry| &entry.key[..]));
        let name = format_entry_name(either.and_then(|entry| entry.name.as_deref()).unwrap_or(""));
        Self { key, name, before, after }
    }
}

/// A record or timer whose outcome differs, with a line diff of the two outcomes.
struct Difference {
    subject: String,
    /// The path of the record's page, or `None` for a timer without an offset.
    link: Option<String>,
    lines: Vec<value::Line>,
}

impl From<&ReplayDifference> for Difference {
    fn from(difference: &ReplayDifference) -> Self {
        let lines = value::difference(&outcome(&difference.before), &outcome(&difference.after));
        let ReplayDifference { topic, partition, offset, .. } = difference;
        let link = offset.map(|offset| format!("/topics/{topic}/{partition}/{offset}"));
        Self { subject: difference.subject(), link, lines }
    }
}

/// Formats an outcome for a diff: its verdict, followed by the destination, key and value of each
/// output.
fn outcome(outcome: &ReplayOutcome) -> String {
    let mut lines = vec![crate::failure::printable(&outcome.to_string())];
    for output in &outcome.outputs {
        lines.push(format!("→ {} {}", output.destination(), value::key(output.key.as_deref())));
        lines.push(value::text(output.value.as_deref()));
    }
    lines.extend(outcome.missing.as_ref().map(|why| format!("({why})")));
    lines.join("\n")
}
