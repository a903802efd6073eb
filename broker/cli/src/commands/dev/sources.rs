//! The background tasks of `logmill dev`, which poll the broker, watch the files and read the keyboard.
//! They send [`Event`]s to one loop, which alone prints.

use std::io::BufRead as _;
use std::time::Duration;

use logmill_client::Admin;
use logmill_model::{DeploymentName, StartPosition, Timestamp};
use logmill_wire::{BrokerStatus, DecisionQuery, ModuleLogLine, TracedDecision};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use super::watch::Watched;
use crate::Result;
use crate::commands::deployment::logs::ModuleLog;

/// How long one request waits for a new line in a module's log.
const LOG_WAIT: Duration = Duration::from_secs(10);
/// The interval for polling the states and counts of the deployments.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
/// The interval for polling the outcomes of records.
const DECISIONS_INTERVAL: Duration = Duration::from_millis(200);

/// Something that a background task reports to the main loop.
pub(super) enum Event {
    /// A module has logged these lines.
    Logged(DeploymentName, Vec<ModuleLogLine>),
    /// The current status of the broker and all deployments.
    Status(Box<BrokerStatus>),
    /// A consumer has made attempts at records, with these outcomes.
    Decided(DeploymentName, Vec<TracedDecision>),
    /// A file of the project has changed.
    Changed,
    /// The user wants to feed the input again.
    Feed,
}

/// Reports each change of the project's files.
pub(super) async fn watch_files(mut watched: Watched, events: mpsc::Sender<Event>) -> Result<()> {
    loop {
        watched = watched.changed().await?;
        events.send(Event::Changed).await?;
    }
}

/// Reports the lines of a module's log, from its first.
pub(super) async fn follow_log(
    admin: Admin,
    name: DeploymentName,
    events: mpsc::Sender<Event>,
) -> Result<()> {
    let mut log = ModuleLog::new(admin, name.clone());
    loop {
        let lines = log.next(LOG_WAIT).await?;
        events.send(Event::Logged(name.clone(), lines)).await?;
    }
}

/// Polls for the outcomes of a deployment's records from the time `since` on, and sends them to
/// `events`.
pub(super) async fn follow_decisions(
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

/// Reports the status of the broker and its deployments at a fixed interval.
pub(super) async fn poll_status(admin: Admin, events: mpsc::Sender<Event>) -> Result<()> {
    let mut clock = tokio::time::interval(STATUS_INTERVAL);
    clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        clock.tick().await;
        events.send(Event::Status(Box::new(admin.status().await?))).await?;
    }
}

/// Sends [`Event::Feed`] for each line `r` on stdin. The end of stdin is no error, because there
/// may be no terminal.
pub(super) fn read_keys(events: &mpsc::Sender<Event>) {
    for line in std::io::stdin().lock().lines() {
        let Ok(line) = line else { return };
        if line.trim() == "r" && events.blocking_send(Event::Feed).is_err() {
            return;
        }
    }
}
