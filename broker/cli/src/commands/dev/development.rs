//! Runs a project on a broker: builds, deploys and feeds it, and shows its progress.

use std::collections::HashMap;
use std::io::BufRead as _;
use std::path::Path;
use std::time::Duration;

use logmill_build::Project;
use logmill_client::{Admin, Client};
use logmill_engine::clock::Clock;
use logmill_model::{DeploymentName, StartPosition, Timestamp, World};
use logmill_wire::{DecisionQuery, DeploymentDescription, ModuleLogLine, TracedDecision};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use super::watch::Watched;
use crate::commands::module::deploy::{Flags, deploy_all};
use crate::commands::module::describe::counts;
use crate::commands::module::logs::{self, ModuleLog};
use crate::commands::produce::{Sent, send_all};
use crate::error::message;
use crate::input::Records;
use crate::project::{self, ProjectInput};
use crate::{Output, Result, Session, cli, terminal};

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

/// Deploys the modules, feeds them and shows what they do, until an error occurs.
pub(super) async fn run(session: &mut Session, project: Project) -> Result<()> {
    let client = session.client().await?;
    let dir = project.dir.clone();
    let started = Clock::machine().now();
    let mut input = project.input.as_ref().map(ProjectInput::new).transpose()?;
    let mut names = deploy_all(session, project.modules, &Flags::default()).await?;
    cli::run_setup(&project.setup, session).await?;
    let mut events = watch(&client, &names, &dir, started);
    // The last line shown for each deployment.
    let mut shown = HashMap::new();
    feed(&mut session.output, &client, input.as_ref()).await?;
    loop {
        let output = &mut session.output;
        if events.is_empty() {
            output.flush()?;
        }
        let Some(event) = events.recv().await else { return Ok(()) };
        match event? {
            Event::Logged(name, lines) => {
                lines.iter().try_for_each(|line| logs::show(output, &name, line))?;
            }
            Event::Deployments(deployments) => {
                let mut ours =
                    deployments.iter().filter(|deployment| names.contains(&deployment.name));
                ours.try_for_each(|deployment| show(output, deployment, &mut shown))?;
            }
            Event::Decided(name, decisions) => show_decisions(output, &name, &decisions)?,
            Event::Changed => match redeploy(session, &dir).await {
                Ok((deployed, changed)) => {
                    (names, input) = (deployed, changed);
                    session.output.text("type r and Enter to feed the input again")?;
                }
                // The next change may correct it.
                Err(error) => terminal::note(&message(&error).unwrap_or_default()),
            },
            Event::Feed => feed(output, &client, input.as_ref()).await?,
        }
    }
}

/// Builds and deploys the modules after a change.
async fn redeploy(
    session: &mut Session,
    dir: &Path,
) -> Result<(Vec<DeploymentName>, Option<ProjectInput>)> {
    let project = project::load(dir)?;
    let input = project.input.as_ref().map(ProjectInput::new).transpose()?;
    Ok((deploy_all(session, project.modules, &Flags::default()).await?, input))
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
        let text = format!("{name}: {topic}/{partition}@{offset} {verdict}{reason}");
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
    output
        .text(format_args!("fed {records} records to {topic}; type r and Enter to feed them again"))
}

/// Shows the state and counts of a deployment if they have changed.
fn show(
    output: &mut Output,
    deployment: &DeploymentDescription,
    shown: &mut HashMap<DeploymentName, String>,
) -> Result<()> {
    let DeploymentDescription { name, state, reason, .. } = deployment;
    let mut now = match reason {
        Some(reason) => format!("{}: {reason}", state.as_str()),
        None => state.as_str().to_owned(),
    };
    let lag = deployment.lag();
    if deployment.world == World::Consumer {
        now = format!("{now}, {}, lag {lag}", counts(&deployment.counts));
    }
    if shown.get(name) == Some(&now) {
        return Ok(());
    }
    let object = serde_json::json!({
        "deployment": name, "state": state, "reason": reason, "counts": deployment.counts, "lag": lag,
    });
    output.show(&object, format_args!("{name}: {now}"))?;
    shown.insert(name.clone(), now);
    Ok(())
}

/// Spawns a task for each event source. The tasks exit when the receiver is dropped.
fn watch(
    client: &Client,
    names: &[DeploymentName],
    dir: &Path,
    since: Timestamp,
) -> mpsc::Receiver<Result<Event>> {
    let (sender, events) = mpsc::channel(EVENTS_MAX);
    for name in names {
        tokio::spawn(follow_log(client.admin(), name.clone(), sender.clone()));
        tokio::spawn(follow_decisions(client.admin(), name.clone(), since, sender.clone()));
    }
    tokio::spawn(poll_counts(client.admin(), sender.clone()));
    let changes = (dir.to_owned(), sender.clone());
    tokio::spawn(async move {
        let (dir, sender) = changes;
        let mut watched = Watched::new(dir);
        loop {
            watched.changed().await;
            if sender.send(Ok(Event::Changed)).await.is_err() {
                return;
            }
        }
    });
    tokio::task::spawn_blocking(move || read_keys(&sender));
    events
}

async fn follow_log(admin: Admin, name: DeploymentName, events: mpsc::Sender<Result<Event>>) {
    let mut log = ModuleLog::new(admin, name.clone());
    loop {
        let lines = log.next(LOG_WAIT).await;
        if lines.as_ref().is_ok_and(Vec::is_empty) {
            continue;
        }
        let event = lines.map(|lines| Event::Logged(name.clone(), lines));
        if events.send(event).await.is_err() {
            return;
        }
    }
}

async fn follow_decisions(
    admin: Admin,
    name: DeploymentName,
    since: Timestamp,
    events: mpsc::Sender<Result<Event>>,
) {
    let from = StartPosition::Time(since);
    let mut query = DecisionQuery { name, version: None, reason: None, from, next: None };
    loop {
        tokio::time::sleep(DECISIONS_INTERVAL).await;
        let event = match admin.decisions(query.clone()).await {
            Ok(page) => {
                query.next = page.next.or(query.next);
                if page.decisions.is_empty() {
                    continue;
                }
                Ok(Event::Decided(query.name.clone(), page.decisions))
            }
            Err(error) => Err(error.into()),
        };
        if events.send(event).await.is_err() {
            return;
        }
    }
}

async fn poll_counts(admin: Admin, events: mpsc::Sender<Result<Event>>) {
    let mut clock = tokio::time::interval(COUNTS_INTERVAL);
    clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        clock.tick().await;
        let deployments = admin.deployments().await;
        let event = deployments.map(Event::Deployments).map_err(Into::into);
        if events.send(event).await.is_err() {
            return;
        }
    }
}

/// Reads stdin. EOF is ignored, because there may be no terminal.
fn read_keys(events: &mpsc::Sender<Result<Event>>) {
    for line in std::io::stdin().lock().lines() {
        let Ok(line) = line else { return };
        if line.trim() == "r" && events.blocking_send(Ok(Event::Feed)).is_err() {
            return;
        }
    }
}
