//! Runs a project on a broker: applies and feeds it, and shows its progress.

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

/// Long-poll timeout for module logs.
const LOG_WAIT: Duration = Duration::from_secs(10);
/// Interval for polling the counts.
const COUNTS_INTERVAL: Duration = Duration::from_millis(500);
/// Interval for polling record outcomes.
const DECISIONS_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum outcomes shown per poll.
const DECISIONS_SHOWN: usize = 20;
/// Maximum events in the queue.
const EVENTS_MAX: usize = 64;

enum Event {
    Logged(DeploymentName, Vec<ModuleLogLine>),
    /// The current state of all deployments.
    Deployments(Vec<DeploymentDescription>),
    /// A consumer has handled records.
    Decided(DeploymentName, Vec<TracedDecision>),
    Changed,
    /// The user wants to feed the input again.
    Feed,
}

/// The names of a project's modules, and its input.
type Applied = (Vec<DeploymentName>, Option<ProjectInput>);

/// A project that is being developed.
pub(super) struct Development {
    pub(super) dir: PathBuf,
    pub(super) environment: EnvironmentName,
    /// Whether destructive steps are applied.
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

    /// Applies the project as it is now.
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
        Ok((declarations.modules.iter().map(|module| module.name.clone()).collect(), input))
    }
}

/// Applies the project, feeds it and shows what its modules do, until an error occurs.
pub(super) async fn run(session: &mut Session, project: Development) -> Result<()> {
    let client = session.client().await?;
    let started = Clock::machine().now();
    // Before the first build, so that an edit during it is noticed.
    let (mut scope, watched) = Scope::new(project.dir.canonicalize()?);
    let (mut names, mut input) = project.apply(session, &mut scope).await?;
    let (sender, mut events) = mpsc::channel(EVENTS_MAX);
    let mut sources = JoinSet::new();
    sources.spawn(poll_counts(client.admin(), sender.clone()));
    sources.spawn(watch_files(watched, sender.clone()));
    let keys = sender.clone();
    tokio::task::spawn_blocking(move || read_keys(&keys));
    let mut followed = HashSet::new();
    // The last line shown for each deployment.
    let mut shown = HashMap::new();
    feed(&mut session.output, &client, input.as_ref()).await?;
    loop {
        // A redeploy may add modules.
        for name in names.iter().filter(|name| followed.insert((*name).clone())) {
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
                let mut ours =
                    deployments.iter().filter(|deployment| names.contains(&deployment.name));
                ours.try_for_each(|deployment| show(output, deployment, &mut shown))?;
            }
            Event::Decided(name, decisions) => show_decisions(output, &name, &decisions)?,
            Event::Changed => match project.apply(session, &mut scope).await {
                Ok((deployed, changed)) => {
                    (names, input) = (deployed, changed);
                    if input.is_some() {
                        session.output.text("type r and Enter to feed the input again")?;
                    }
                }
                // The next change may correct it.
                Err(error) => terminal::note(&message(&error).unwrap_or_default()),
            },
            Event::Feed => feed(output, &client, input.as_ref()).await?,
        }
    }
}

/// Shows record outcomes, up to `DECISIONS_SHOWN` at a time.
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

/// Shows the state and counts of a deployment if they have changed.
fn show(
    output: &mut Output,
    deployment: &DeploymentDescription,
    shown: &mut HashMap<DeploymentName, String>,
) -> Result<()> {
    let DeploymentDescription { name, state, reason, .. } = deployment;
    let mut why = reason.as_deref().unwrap_or_default().lines();
    let mut now = why.next().map_or_else(|| state.to_string(), |why| format!("{state}: {why}"));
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
    // One position cannot return to a shard that it has passed.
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

/// Reads stdin. EOF is ignored, because there may be no terminal.
fn read_keys(events: &mpsc::Sender<Event>) {
    for line in std::io::stdin().lock().lines() {
        let Ok(line) = line else { return };
        if line.trim() == "r" && events.blocking_send(Event::Feed).is_err() {
            return;
        }
    }
}
