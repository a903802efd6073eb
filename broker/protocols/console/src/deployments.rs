//! Deployment pages: lag, versions, limits, logs and controls.

use std::collections::VecDeque;

use askama::Template;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use logmill_model::{
    DeliverySpec, DeploymentKind, DeploymentName, IdempotencyScope, OnFailure, QueueSpec, World,
};
use logmill_wire::{
    DeploymentDescription, DeploymentStatus, LaneState, Mode, ModuleLogLine, VersionDescription,
    ops,
};
use serde::Deserialize;

use crate::broker::{Broker, BrokerExt, ErrorResponse};
use crate::chart::Chart;
use crate::confirm::{self, Confirm};
use crate::layout::{Frame, Page, done, render};
use crate::paging::{Address, Pager};
use crate::watermarks::Watermarks;
use crate::{History, form, module_log, text};

/// The maximum number of lanes that a deployment's page shows at once. Lanes that wait for something
/// or are halted come first, and then those with the highest lag.
const LANES_MAX: usize = 50;
/// The maximum number of lines from the module's log that a deployment's page shows at once.
const LOG_LINES_SHOWN: usize = 50;

pub(crate) fn routes() -> Router {
    Router::new()
        .route("/deployments", get(list))
        .route("/deployments/{name}", get(show))
        .route("/deployments/{name}/{action}", post(change))
}

/// A row of the deployments table.
pub(crate) struct Row {
    pub(crate) name: DeploymentName,
    /// The deployment's source topics, separated by commas.
    pub(crate) on: String,
    pub(crate) version: u32,
    /// The latest processing rate, in records per second.
    pub(crate) rate: f32,
    pub(crate) lag: String,
    /// The number of outgoing HTTP requests that wait to be sent.
    pub(crate) waiting_requests: u64,
    pub(crate) dead_letters: u64,
    /// Whether the deployment has lanes. Routers, filters and bindings have none, and so no rate,
    /// lag or dead letters.
    pub(crate) has_lanes: bool,
    /// Whether the deployment has a dead-letter topic.
    pub(crate) has_dlq: bool,
    pub(crate) state: String,
    /// The CSS class that colors the deployment's state.
    pub(crate) class: &'static str,
    /// Whether the user may open the deployment's pages, so that the row links to them.
    pub(crate) is_linked: bool,
}

/// Returns a row for each deployment.
pub(crate) fn rows(deployments: &[DeploymentDescription], history: &History) -> Vec<Row> {
    deployments.iter().map(|deployment| Row::new(deployment, history)).collect()
}

impl Row {
    fn new(deployment: &DeploymentDescription, history: &History) -> Self {
        let on: Vec<_> = deployment.sources.iter().map(ToString::to_string).collect();
        let class = match deployment.state {
            DeploymentStatus::Running if !deployment.has_halted_lanes() => "",
            DeploymentStatus::Compiling => "off",
            _ => "bad",
        };
        Self {
            name: deployment.name.clone(),
            on: on.join(", "),
            version: deployment.active_version,
            rate: history.deployment_rate(&deployment.name),
            lag: text::count(&deployment.lag()),
            waiting_requests: deployment.waiting_requests(),
            dead_letters: deployment.open_dead_letters,
            has_lanes: deployment.world.has_lanes(),
            has_dlq: deployment.settings.dlq().is_some(),
            state: deployment.display_state(),
            class,
            is_linked: true,
        }
    }
}

#[derive(Template)]
#[template(path = "deployments.html")]
struct List {
    frame: Frame,
    deployments: Vec<Row>,
}

async fn list(Extension(broker): BrokerExt) -> Page {
    let all = broker.call_all(ops::ModuleLs).await?;
    let deployments = rows(&all, &broker.history(None).await);
    render(&List { frame: Frame::new(&*broker, "/deployments", "Deployments"), deployments })
}

#[derive(Template)]
#[template(path = "deployment.html")]
struct Show {
    frame: Frame,
    deployment: DeploymentDescription,
    row: Row,
    lanes_pager: Pager,
    /// Whether retention removed records that a lane had not processed.
    has_lost: bool,
    versions: Vec<VersionDescription>,
    settings: Vec<(&'static str, String)>,
    log: Vec<ModuleLogLine>,
    log_pager: Pager,
    chart: Chart,
    watermarks: Option<Watermarks>,
    /// The mean duration of a sample of the module's recent invocations, in milliseconds, if it has
    /// had any.
    call_ms: Option<f32>,
}

async fn show(Extension(broker): BrokerExt, Path(name): Path<String>, address: Address) -> Page {
    let name: DeploymentName = name.parse()?;
    let mut deployment = broker.call(ops::ModuleDescribe { name: name.clone() }).await?;
    let versions = broker.call(ops::ModuleVersions { name: name.clone() }).await?;
    let log = module_log::read(&*broker, &name).await?;
    let mut log = module_log::newest_calls_first(&log);
    let log_pager = address.slice("log", &mut log, LOG_LINES_SHOWN)?;
    let history = broker.history(Some(&name)).await;
    let row = Row::new(&deployment, &history);

    let mut listed = std::mem::take(&mut deployment.lanes);
    listed.retain(|lane| deployment.is_listed(lane));
    deployment.lanes = listed;
    let watermarks = Watermarks::new(&deployment, broker.now(), &address)?;
    let has_lost = deployment.lanes.iter().any(|lane| lane.state == LaneState::Lost);
    deployment.lanes.sort_by_key(|lane| (lane.waiting.is_none(), std::cmp::Reverse(lane.lag)));
    let lanes_pager = address.slice("lanes", &mut deployment.lanes, LANES_MAX)?;

    let idle = VecDeque::new();
    let rates = history.by_deployment.get(name.as_str()).unwrap_or(&idle);
    let chart = Chart::new("Records handled", "/s", rates, &history);
    let call_ms = history.call_ms.get(name.as_str()).copied();

    let settings = settings(&deployment);
    let frame = Frame::new(&*broker, "/deployments", name.as_str());
    render(&Show {
        frame,
        deployment,
        row,
        lanes_pager,
        has_lost,
        versions,
        settings,
        log,
        log_pager,
        chart,
        watermarks,
        call_ms,
    })
}

/// Lists the settings that apply to a deployment's kind, as pairs of a name and a formatted value.
/// Empty ones are left out.
fn settings(deployment: &DeploymentDescription) -> Vec<(&'static str, String)> {
    let settings = &deployment.settings;
    let joined = |all: Vec<String>| all.join(", ");
    let lines = |all: Vec<String>| all.join("\n");
    let mut all = vec![
        ("writes to", joined(settings.outputs().map(ToString::to_string).collect())),
        ("may call", joined(settings.http().hosts.clone())),
        (
            "configuration",
            lines(settings.config.iter().map(|(name, value)| format!("{name}: {value}")).collect()),
        ),
        (
            "annotations",
            lines(
                settings.annotations.iter().map(|(name, text)| format!("{name}: {text}")).collect(),
            ),
        ),
    ];

    if let Some(delivery) = settings.delivery() {
        let attempts = DeliverySpec::format_count(delivery.max_attempts);
        let attempts = match delivery.retry_period_ms() {
            0 => attempts,
            ms => format!("{attempts}, retry for {}", logmill_model::format_duration(ms)),
        };
        let dlq = match &delivery.on_failure {
            OnFailure::DeadLetter { dlq } => dlq.as_str(),
            OnFailure::Route { route } => &format!("none, failed records are routed to {route}"),
            OnFailure::Drop => "none, failed records are dropped",
        };
        all.extend([
            ("attempts", format!("{attempts}, backoff {:#}", delivery.backoff)),
            ("order", delivery.order.to_string()),
            ("dead letters", dlq.to_owned()),
        ]);
    }

    if let Some(consumer) = settings.consumer().filter(|consumer| !consumer.idempotency.is_none()) {
        all.push(("idempotency", consumer.idempotency.to_string()));
    }
    all.extend(settings.idempotency_keys().map(|keys| ("idempotency keys", keys.to_string())));
    if settings
        .consumer()
        .is_some_and(|consumer| consumer.idempotency_scope == IdempotencyScope::Key)
    {
        all.push(("claims", "per record key".to_owned()));
    }
    let history_ms = settings.consumer().and_then(|consumer| consumer.state_history_ms);
    all.extend(history_ms.map(|ms| ("state history", text::duration(&ms))));

    if let Some(stream) = settings.stream() {
        let duration = |ms: u64| if ms == 0 { String::new() } else { text::duration(&ms) };
        all.extend([
            ("lanes", stream.lanes.to_string()),
            ("event time", stream.event_time.to_string()),
            ("grace", duration(stream.grace_ms)),
            ("idle", duration(stream.idle_ms)),
            ("tables", joined(stream.tables.iter().map(ToString::to_string).collect())),
            ("misplaced keys", stream.misplaced_keys.to_string()),
            ("timers", stream.timers.to_string()),
        ]);
    }

    all.extend(settings.queue().into_iter().flat_map(QueueSpec::summary));
    if let DeploymentKind::Binding { conditions, .. } = &settings.kind {
        all.push(("copies", conditions.to_string()));
    }
    all.extend(settings.webhook().map(|webhook| ("url", webhook.url.clone())));
    let selection = settings.selection();
    all.extend(selection.expression.map(|expression| ("where", expression)));
    all.extend(selection.filter.map(|filter| ("filter", filter.to_string())));
    all.extend(deployment.digest.map(|digest| ("module", digest.to_string())));
    all.retain(|(_, value)| !value.is_empty());
    all
}

/// The form submitted by a deployment's buttons.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Change {
    /// The number of the version to switch to, for a rollback.
    to: String,
    /// Whether resuming skips the records that retention has removed before they were processed.
    skip_lost: bool,
    /// Whether the button that skips those records has said that it also resumes the deployment.
    resume: bool,
    /// The impacts of a rollback that the user has confirmed, as JSON.
    accepted: Option<String>,
    /// The new memory limit of the module, in MiB unless it has a unit.
    memory: String,
    /// The new time limit of one invocation of the module, in milliseconds.
    deadline: String,
}

async fn is_paused(broker: &dyn Broker, name: &DeploymentName) -> Result<bool, ErrorResponse> {
    let deployment = broker.call(ops::ModuleDescribe { name: name.clone() }).await?;
    Ok(deployment.state == DeploymentStatus::Paused)
}

/// Pauses or resumes a deployment, switches its version, or changes its limits. A switch with
/// impacts first shows a confirmation page.
async fn change(
    Extension(broker): BrokerExt,
    Path((name, action)): Path<(String, String)>,
    Form(change): Form<Change>,
) -> Page {
    let name: DeploymentName = name.parse()?;
    let skip_lost = change.skip_lost;
    let target = name.clone();
    let text = match action.as_str() {
        "pause" => {
            broker.call(ops::ModulePause { name }).await?;
            format!("{target} is paused.")
        }
        "resume" if skip_lost && !change.resume && is_paused(&*broker, &name).await? => {
            let text = format!(
                "{name} was paused meanwhile, and skipping would resume it; reload its page"
            );
            return Err(ErrorResponse::new(StatusCode::CONFLICT, text));
        }
        "resume" => {
            broker.call(ops::ModuleResume { name, skip_lost, owner: None }).await?;
            format!("{target} was resumed.")
        }
        "rollback" => {
            let to: u32 = form::required("version", &change.to)?;
            let switch = ops::ModuleRollback { name, to: Some(to), mode: Mode::default() };
            let changes = vec![logmill_wire::Change::ModuleSwitch(Box::new(switch))];
            let mode = confirm::mode(change.accepted.as_deref())?;
            match broker.call(ops::CatalogApply { changes, mode, shards: None }).await {
                Err(ErrorResponse { impacts, .. }) if !impacts.is_empty() => {
                    return render(&Confirm {
                        frame: Frame::new(&*broker, "/deployments", "Confirm rollback"),
                        question: format!("Switch {target} to version {to}?"),
                        impacts,
                        action: format!("/deployments/{target}/rollback"),
                        fields: vec![("to", to.to_string())],
                        back: format!("/deployments/{target}"),
                    });
                }
                result => result?,
            };
            match is_paused(&*broker, &target).await {
                Ok(false) => format!("{target} now runs version {to}."),
                Ok(true) => format!("{target} has switched to version {to}, and stays paused."),
                Err(_) => format!("{target} has switched to version {to}."),
            }
        }
        "limits" => {
            let memory_bytes = form::memory(&change.memory)?;
            let deadline_ms = form::parse("time limit", &change.deadline)?;
            let limits = ops::ModuleLimits {
                name,
                memory_bytes,
                deadline_ms,
                max_state_bytes: None,
                mode: Mode::default(),
            };
            broker.call(limits).await?;
            format!("The limits of {target} were updated.")
        }
        _ => return Err(ErrorResponse::bad(format!("unknown deployment action {action:?}"))),
    };
    done(&format!("/deployments/{target}"), &text)
}
