//! Runs a project for `logmill dev`: applies it, *feeds* its sample input to its topic, and shows
//! what its modules do.
//!
//! Background tasks poll the broker, watch the files and read the keyboard. They send [`Event`]s to
//! one loop, which alone prints. A *decision* is the outcome of a module's attempt at a record.

use std::collections::{HashMap, HashSet};
use std::io::BufRead as _;
use std::path::PathBuf;
use std::time::Duration;

use logmill_build::Project;
use logmill_build::project::Declarations;
use logmill_client::{Admin, Client};
use logmill_engine::clock::Clock;
use logmill_model::{DeploymentName, EnvironmentName, StartPosition, Timestamp, World};
use logmill_wire::{DecisionQuery, DeploymentDescription, ModuleLogLine, TracedDecision};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use logmill_wire::TracedVerdict;

use super::watch::{Scope, Watched};
use crate::commands::apply;
use crate::commands::deployment::describe::counts;
use crate::commands::deployment::logs;
use crate::commands::deployment::logs::ModuleLog;
use crate::commands::produce::{Sent, send_all};
use crate::error::message;
use crate::input::Records;
use crate::project::{Builds, ProjectInput};
use crate::quantity::counted;
use crate::{Output, Result, Session, terminal};

/// How long one request waits for a new line in a module's log.
const LOG_WAIT: Duration = Duration::from_secs(10);
/// The interval for polling the states and counts of the deployments.
const COUNTS_INTERVAL: Duration = Duration::from_millis(500);
/// Interval for polling record outcomes.
const DECISIONS_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of record outcomes that are printed per poll. The rest are only counted.
const DECISIONS_SHOWN: usize = 20;
/// The maximum number of events that wait for the main loop.
const EVENTS_MAX: usize = 64;

/// Something that a background task reports to the main loop.
enum Event {
    /// A module has logged these lines.
    Logged(DeploymentName, Vec<ModuleLogLine>),
    /// The current state of all deployments.
    Deployments(Vec<DeploymentDescription>),
    /// A consumer has handled records.
    Decided(DeploymentName, Vec<TracedDecision>),
    /// A file of the project has changed.
    Changed,
    /// The user wants to feed the input again.
    Feed,
}

/// The parts of an applied project that the main loop needs.
struct Applied {
    /// The names of the project's modules.
    modules: Vec<DeploymentName>,
    /// The project's sample input, if it declares one.
    input: Option<ProjectInput>,
}

/// A project that is being developed.
pub(super) struct Development {
    pub(super) dir: PathBuf,
    pub(super) environment: EnvironmentName,
    /// Whether changes that destroy data are applied. If false, they are an error.
    pub(super) may_destroy: bool,
}

impl Development {
    /// Reads the project file.
    pub(super) fn load(&self) -> Result<Declarations> {
        Ok(Declarations::load(&self.dir, self.environment.as_str())?)
    }

    /// Applies the project, and updates the watched files from its builds.
    async fn apply(&self, session: &mut Session, scope: &mut Scope) -> Result<Applied> {
        let started = Scope::now();
        let mut builds = Builds::default();
        let result = self.apply_with(session, &mut builds).await;
        scope.update(builds.inputs, started, result.is_ok());
        result
    }

    /// Reads the project file again, builds its modules, and applies it.
    async fn apply_with(&self, session: &mut Session, builds: &mut Builds) -> Result<Applied> {
        let Self { dir, environment, may_destroy, .. } = self;
        let declarations = self.load()?;
        let input = Project::new(dir, &declarations).input;
        let input = input.as_ref().map(ProjectInput::new).transpose()?;
        Box::pin(apply::develop(
            session,
            dir,
            &declarations,
            environment.clone(),
            *may_destroy,
            builds,
        ))
        .await?;
        let modules = declarations.modules.iter().map(|module| module.name.clone()).collect();
        Ok(Applied { modules, input })
    }
}

/// Applies the project, feeds it and shows what its modules do, until an error occurs.
pub(super) async fn run(session: &mut Session, project: Development) -> Result<()> {
    let client = session.client().await?;
    let started = Clock::machine().now();
    // Watching starts before the first build, so that an edit during that build is noticed.
    let (mut scope, watched) = Scope::new(project.dir.canonicalize()?);
    let mut applied = project.apply(session, &mut scope).await?;

    let (sender, mut events) = mpsc::channel(EVENTS_MAX);
    let mut sources = JoinSet::new();
    sources.spawn(poll_counts(client.admin(), sender.clone()));
    sources.spawn(watch_files(watched, sender.clone()));
    let keys = sender.clone();
    tokio::task::spawn_blocking(move || read_keys(&keys));

    let mut followed = HashSet::new();
    // The last line shown for each deployment.
    let mut shown = HashMap::new();
    feed(&mut session.output, &client, applied.input.as_ref()).await?;
    loop {
        // A redeploy may add modules.
        for name in applied.modules.iter().filter(|name| followed.insert((*name).clone())) {
            sources.spawn(follow_log(client.admin(), name.clone(), sender.clone()));
            sources.spawn(follow_decisions(client.admin(), name.clone(), started, sender.clone()));
        }

        let output = &mut session.output;
        if events.is_empty() {
            output.flush()?;
        }
        let event = tokio::select! {
            Some(event) = events.recv() => event,
            // A source ends only if it fails.
            Some(failed) = sources.join_next() => return failed?,
        };

        match event {
            Event::Logged(name, lines) => {
                lines.iter().try_for_each(|line| logs::show(output, &name, line))?;
            }
            Event::Deployments(deployments) => {
                for deployment in &deployments {
                    if applied.modules.contains(&deployment.name) {
                        show(output, deployment, &mut shown)?;
                    }
                }
            }
            Event::Decided(name, decisions) => show_decisions(output, &name, &decisions)?,
            Event::Changed => match project.apply(session, &mut scope).await {
                Ok(reapplied) => {
                    applied = reapplied;
                    if applied.input.is_some() {
                        session.output.text("type r and Enter to feed the input again")?;
                    }
                }
                // The next change may correct it.
                Err(error) => terminal::note(&message(&error).unwrap_or_default()),
            },
            Event::Feed => feed(output, &client, applied.input.as_ref()).await?,
        }
    }
}

/// Prints the outcomes of the first [`DECISIONS_SHOWN`] records, and the number of the others.
fn show_decisions(
    output: &mut Output,
    name: &DeploymentName,
    decisions: &[TracedDecision],
) -> Result<()> {
    for decision in decisions.iter().take(DECISIONS_SHOWN) {
        let TracedDecision { topic, partition, offset, verdict, reason, .. } = decision;
        let reason = reason.map(|reason| format!(" ({reason})")).unwrap_or_default();
        let mut object = serde_json::to_value(decision)?;
        object["deployment"] = serde_json::json!(name);
        let outcome = match verdict {
            TracedVerdict::Waiting => "made an HTTP call".to_owned(),
            _ => format!("{verdict}{reason}"),
        };
        let text = format!("{name}: {topic}/{partition}@{offset} {outcome}");
        output.show(&object, text)?;
    }
    let more = decisions.len().saturating_sub(DECISIONS_SHOWN);
    if more > 0 {
        output.text(format_args!("{name}: and {more} more"))?;
    }
    Ok(())
}

/// Produces all records of the project's sample input, if it has one, and reports their number.
async fn feed(output: &mut Output, client: &Client, input: Option<&ProjectInput>) -> Result<()> {
    let Some(ProjectInput { topic, file, mapping }) = input else { return Ok(()) };
    let records = Records::open(file, mapping.clone())?;
    let producer = client.producer(topic.clone()).await?;
    let Sent { records, misses, .. } = send_all(&producer, None, records, &mut |_| {}).await?;
    let missing = misses.pointers();
    output.json(&serde_json::json!({"topic": topic, "records": records, "missing": missing}))?;
    misses.sentences().try_for_each(|line| output.text(line))?;
    let records = counted(records, "record");
    output.text(format_args!("fed {records} to {topic}; type r and Enter to feed them again"))
}

/// Prints the state and counts of a deployment, unless they equal its last text in `shown`.
fn show(
    output: &mut Output,
    deployment: &DeploymentDescription,
    shown: &mut HashMap<DeploymentName, String>,
) -> Result<()> {
    let DeploymentDescription { name, state, reason, .. } = deployment;
    // A reason's first line is the error, and any others are its stack trace.
    let mut why = reason.as_deref().unwrap_or_default().lines();
    let mut now = match why.next() {
        Some(error) => format!("{state}: {error}"),
        None => state.to_string(),
    };
    let lag = deployment.lag();
    if deployment.world == World::Consumer {
        now = format!("{now}, {}, lag {lag}", counts(&deployment.counts));
    }
    now.extend(why.flat_map(|frame| ["\n", frame]));

    if shown.get(name) == Some(&now) {
        return Ok(());
    }
    let object = serde_json::json!({
        "deployment": name, "state": state, "reason": reason, "counts": deployment.counts, "lag": lag,
    });
    output.show_block(&object, format_args!("{name}: {now}"))?;
    shown.insert(name.clone(), now);
    Ok(())
}

async fn watch_files(mut watched: Watched, events: mpsc::Sender<Event>) -> Result<()> {
    loop {
        watched = watched.changed().await?;
        events.send(Event::Changed).await?;
    }
}

async fn follow_log(admin: Admin, name: DeploymentName, events: mpsc::Sender<Event>) -> Result<()> {
    let mut log = ModuleLog::new(admin, name.clone());
    loop {
        let lines = log.next(LOG_WAIT).await?;
        events.send(Event::Logged(name.clone(), lines)).await?;
    }
}

/// Polls for the outcomes of a deployment's records from the time `since` on, and sends them to
/// `events`.
async fn follow_decisions(
    admin: Admin,
    name: DeploymentName,
    since: Timestamp,
    events: mpsc::Sender<Event>,
) -> Result<()> {
    let from = StartPosition::Time(since);
    let all = DecisionQuery { name, version: None, reason: None, from, next: None, shard: None };
    let sources = admin.deployment(all.name.clone()).await?.sources;
    let shards = match sources.into_iter().next() {
        Some(source) => admin.topic(source).await?.shards,
        None => Vec::new(),
    };
    // Each shard needs its own query, since one query's position cannot return to a shard that it
    // has passed.
    let mut queries: Vec<_> = shards
        .into_iter()
        .map(|shard| DecisionQuery { shard: Some(shard), ..all.clone() })
        .collect();
    if queries.is_empty() {
        queries.push(all);
    }
    loop {
        tokio::time::sleep(DECISIONS_INTERVAL).await;
        for query in &mut queries {
            let page = admin.decisions(query.clone()).await?;
            query.next = page.next.or(query.next);
            events.send(Event::Decided(query.name.clone(), page.decisions)).await?;
        }
    }
}

async fn poll_counts(admin: Admin, events: mpsc::Sender<Event>) -> Result<()> {
    let mut clock = tokio::time::interval(COUNTS_INTERVAL);
    clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        clock.tick().await;
        events.send(Event::Deployments(admin.deployments().await?)).await?;
    }
}

/// Sends [`Event::Feed`] for each line `r` on stdin. The end of stdin is no error, because there
/// may be no terminal.
fn read_keys(events: &mpsc::Sender<Event>) {
    for line in std::io::stdin().lock().lines() {
        let Ok(line) = line else { return };
        if line.trim() == "r" && events.blocking_send(Event::Feed).is_err() {
            return;
        }
    }
}
