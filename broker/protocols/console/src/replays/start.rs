//! The forms that start a replay or a repair, and the range that they propose.

use askama::Template;
use axum::{Extension, Form};
use logmill_model::{DeploymentName, StartPosition, Timestamp};
use logmill_wire::{
    DeploymentDescription, RepairImpact, ReplayDescription, ReplayRequest, VersionStart, ops,
};
use serde::Deserialize;

use crate::broker::{Broker, BrokerExt, ErrorResponse};
use crate::form;
use crate::layout::{Page, done};

/// The fields of the forms that start a replay.
#[derive(Deserialize, Default)]
#[serde(default)]
pub(super) struct Fields {
    name: String,
    from: String,
    version: String,
    compare: String,
    mode: String,
    admit_late: bool,
    refetch: bool,
    /// An impact that changes a repair's result, and so is accepted at its start.
    accept: String,
    later_stage: bool,
}

impl Fields {
    fn request(&self) -> Result<ReplayRequest, ErrorResponse> {
        let from = form::position(&self.from)?.unwrap_or(StartPosition::Earliest);
        Ok(ReplayRequest {
            version: form::parse("version", &self.version)?,
            compare: form::parse("comparison", &self.compare)?.unwrap_or_default(),
            mode: form::parse("mode", &self.mode)?.unwrap_or_default(),
            admit_late: self.admit_late,
            refetch: self.refetch,
            accept: form::parse("impact", &self.accept)?.into_iter().collect(),
            is_later_stage: self.later_stage,
            ..ReplayRequest::new(form::required("deployment", &self.name)?, from)
        })
    }
}

pub(super) async fn start(Extension(broker): BrokerExt, Form(fields): Form<Fields>) -> Page {
    let replay = broker.call(ops::ReplayStart(fields.request()?)).await?.replay;
    done(&format!("/replays/{replay}"), &format!("Replay {replay} has started."))
}

/// The form that starts a repair, which renders itself as HTML.
#[derive(Template)]
#[template(path = "repair_form.html")]
pub(crate) struct RepairForm {
    name: DeploymentName,
    /// The proposed start, or `None` for a later stage, which finds its own.
    from: Option<String>,
    /// A sentence that explains the proposed start.
    hint: Option<String>,
    /// Whether the option is selected, or `None` if the deployment has no use for it.
    admit_late: Option<bool>,
    /// Like `admit_late`.
    refetch: Option<bool>,
    accepts_missed_outputs: bool,
    /// The text of the button that starts the repair, or `None` if the user may not do that.
    button: Option<String>,
    /// Whether the form can also start a dry run.
    has_dry_run: bool,
}

impl RepairForm {
    /// Creates the form for a repair from this position, without any option selected.
    pub(crate) fn new(deployment: &DeploymentDescription, from: String) -> Self {
        let settings = &deployment.settings;
        let has_event_time = settings.stream().is_some_and(|stream| !stream.event_time.is_none());
        Self {
            name: deployment.name.clone(),
            from: Some(from),
            hint: None,
            admit_late: has_event_time.then_some(false),
            refetch: (!settings.http().hosts.is_empty()).then_some(false),
            accepts_missed_outputs: false,
            button: Some("Preview repair".to_owned()),
            has_dry_run: false,
        }
    }

    /// Creates the form for a repair of everything that a faulty `version` has handled. If the
    /// broker cannot tell where that version began, the range is the whole history.
    ///
    /// `first_failure` is the append time of the oldest failed record, which the range also covers.
    pub(crate) async fn since_version(
        broker: &dyn Broker,
        deployment: &DeploymentDescription,
        version: Option<u32>,
        first_failure: Option<Timestamp>,
    ) -> Self {
        let name = deployment.name.clone();
        let start = match version {
            Some(version) => broker.call(ops::ReplaySince { name, version }).await.ok(),
            None => None,
        };
        let Some(VersionStart { version, from, is_cut }) = start else {
            return Self::new(deployment, StartPosition::Earliest.to_string());
        };

        let (from, hint) = if is_cut {
            (from, format!("Version {version} began earlier, but that history is gone."))
        } else {
            let from = first_failure.map_or(from, |failure| failure.min(from));
            (from, format!("This start covers every record that version {version} has handled."))
        };
        Self { hint: Some(hint), ..Self::new(deployment, StartPosition::Time(from).to_string()) }
    }

    /// Creates the form for a repair that only applies the corrections of the deployment's sources.
    pub(super) fn of_later_stage(deployment: &DeploymentDescription) -> Self {
        Self {
            from: None,
            admit_late: None,
            button: Some(format!("Preview repair of {}", deployment.name)),
            ..Self::new(deployment, String::new())
        }
    }

    /// Creates the forms that repeat a repair with what its result has asked for. A later stage can
    /// be repeated as such, or be repaired from a start that the user chooses.
    pub(super) fn again(
        deployment: &DeploymentDescription,
        repair: &ReplayDescription,
    ) -> Vec<Self> {
        let from = next_start(repair);
        let position = from.map_or(StartPosition::Earliest, StartPosition::Time);
        let hint = if repair.is_later_stage {
            Some("Or apply the active version to all records since this start.")
        } else {
            (from != repair.since).then_some("This is the start that the result above asks for.")
        };
        let by_name = Self {
            hint: hint.map(str::to_owned),
            button: Some("Preview again".to_owned()),
            ..Self::new(deployment, position.to_string())
        };

        let needs_calls = repair.repair.iter().any(|summary| !summary.unanswered_calls.is_empty());
        let with_options = |form: Self| Self {
            admit_late: form.admit_late.map(|_| repair.admit_late),
            refetch: form.refetch.map(|_| repair.refetch || needs_calls),
            accepts_missed_outputs: repair.accept.contains(&RepairImpact::MissedOutputs),
            ..form
        };
        let later_stage = repair.is_later_stage.then(|| Self::of_later_stage(deployment));
        later_stage.into_iter().chain([by_name]).map(with_options).collect()
    }

    /// Adds a button for a dry run. Unless the user `can_change` anything, that is the only one.
    pub(crate) fn with_dry_run(self, can_change: bool) -> Self {
        Self { has_dry_run: true, button: if can_change { self.button } else { None }, ..self }
    }

    /// Returns the proposed start, in the notation of `--from`.
    pub(crate) fn position(&self) -> &str {
        self.from.as_deref().unwrap_or_default()
    }

    /// Returns the ID of the form's element, by which a live update recognizes it.
    fn id(&self) -> String {
        let kind = if self.from.is_some() { "repair" } else { "stage" };
        format!("{kind}-{}", self.name)
    }
}

/// Returns the start for repeating a repair: the earliest possible one if history was missing, and
/// otherwise one that also covers what the repair has reported to lie before its range.
fn next_start(repair: &ReplayDescription) -> Option<Timestamp> {
    let wanted = repair.repair.iter().flat_map(|summary| {
        // A zero means that retention has removed corrections, which no start brings back.
        let for_corrections = summary.start_for_corrections.filter(|time| *time > Timestamp::ZERO);
        [summary.start_for_late, for_corrections, summary.before_range.map(|start| start.from)]
    });
    repair.earliest_start.or_else(|| wanted.chain([repair.since]).flatten().min())
}
