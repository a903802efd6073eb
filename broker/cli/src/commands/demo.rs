//! `logmill demo`: runs the example `github-triage` on a broker that is killed twice.
//!
//! The broker is a child process with temporary data. The demo produces *deliveries* of GitHub
//! webhooks, which a router module passes to a consumer module. Each gets an *outcome*: done,
//! dropped, dead-lettered or duplicate. At the end, the demo reads the topics back and checks them
//! against what was sent. Then a *repair* reprocesses all records to correct a setting in the
//! outputs.
//!
//! The binary embeds the example's compiled modules and its input, so the demo needs no checkout,
//! compiler or network.

mod check;
mod child;
mod example;
mod repair;
mod unpack;

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use logmill_build::Built;
use logmill_client::{Client, Offset};
use logmill_model::{DeploymentName, Record, TopicName};
use logmill_wire::{DeadLetterStatus, DeploymentStatus};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::broker::{Stop, temporary_dir};
use crate::commands::module::deploy::{Flags, deploy};
use crate::output::row;
use crate::project;
use crate::{Failure, Output, Result, Session, terminal};
use check::{Outcomes, Wait};
use child::Broker;
use example::{Example, FIX, RIGHT_TEAM, delivery_id};
use repair::Repaired;

/// How long the demo waits for the consumer to reach an expected number of outcomes.
const WORK_TIMEOUT: Duration = Duration::from_secs(120);
/// The interval for polling the consumer's counts. It is short, so that the kill happens during
/// processing.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The end of the error text with which the consumer's bug fails a record.
const BUG: &str = "has no author";

/// Runs the demo. If it fails, the broker's data and log are kept for investigation.
pub(crate) async fn run(session: &mut Session) -> Result<()> {
    let mut stop = Stop::on_signals()?;
    // Closing the terminal sends SIGHUP, which a broker takes as a request to reload. So the demo must
    // survive that signal long enough to kill its broker.
    let mut hangup = signal(SignalKind::hangup()).context("cannot handle signals")?;
    let dir = temporary_dir(&std::env::temp_dir(), "logmill-demo-")?;
    let example = Example::load(&dir.path().join("example"))?;

    let started = Instant::now();
    let output = &mut session.output;
    let mut demo = Demo { output: &mut *output, dir: dir.path(), example: &example };
    let finished = tokio::select! {
        finished = stop.unless_requested(Box::pin(demo.run())) => finished,
        _ = hangup.recv() => None,
    };

    match finished.context("the demo was canceled")? {
        Ok(report) => {
            output.json(&report)?;
            let took = started.elapsed();
            output.lines(format_args!("\nIt took {took:.1?}. {}", next_steps()))
        }
        // A reader such as `head` has exited, so there is no fault to investigate.
        Err(failure) if matches!(failure.downcast_ref(), Some(Failure::StdoutClosed)) => {
            Err(failure)
        }
        Err(failure) => {
            let kept = dir.keep();
            terminal::note(&format!("the broker's data and log are in {}", kept.display()));
            Err(failure)
        }
    }
}

/// Returns the closing text, which suggests what to do after the demo.
fn next_steps() -> String {
    let mut steps = vec!["Next steps:".to_owned()];
    match example::sources_for_user() {
        Ok(dir) => {
            let dir = dir.display();
            steps.push(format!("Read what the modules do:       {dir}/README.md"));
            steps.push(format!("Build and run them, with Rust:  logmill dev {dir}"));
        }
        // The demo has succeeded, also for a user without a writable home directory.
        Err(error) => terminal::note(&format!("the example's sources were not saved: {error:#}")),
    }
    steps.push("Start an empty broker:          logmill dev".to_owned());
    steps.push("Create your own module:         logmill module new DIR --lang python".to_owned());
    steps.push("                                (or --lang ts, or --lang rust)".to_owned());
    steps.join("\n  ")
}

/// The result of the demo, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Report {
    sent: usize,
    /// The number of sent deliveries that repeat an earlier one.
    sent_again: usize,
    outcomes_before_kill: u64,
    outcomes: Outcomes,
    wait: Wait,
    /// The number of records in each topic.
    topics: BTreeMap<TopicName, u64>,
    /// The result of the repair, or `None` until that has ended.
    repair: Option<Repaired>,
}

/// One run of the demo. `dir` is the temporary directory for the broker's data and log.
struct Demo<'a> {
    output: &'a mut Output,
    dir: &'a Path,
    example: &'a Example,
}

impl Demo<'_> {
    /// Runs the demo's steps, narrating each, and returns the checked result.
    async fn run(&mut self) -> Result<Report> {
        let example = self.example;
        let router = project::component(&example.router).await?;
        let consumer = project::component(&example.consumer).await?;
        let sent = example.deliveries().await?;

        self.print("Starting a broker")?;
        let (broker, client) = Broker::start(self.dir).await?;
        let name = self.deploy(&client, router, consumer.clone()).await?;
        let sent_again = self.produce(&client, &sent).await?;
        let total = client.admin().deployment(name.clone()).await?.lag();
        self.print(format_args!("Resuming {name}: {total} records are waiting"))?;
        client.admin().resume(name.clone()).await?;
        let outcomes_before_kill = wait_for(&client, &name, total / 3).await?;

        broker.kill().await?;
        self.print(format_args!(
            "Killed the broker (SIGKILL) after {outcomes_before_kill} of {total} outcomes"
        ))?;
        let started = Instant::now();
        let (broker, client) = Broker::start(self.dir).await?;
        let recovered = outcomes(&client, &name).await?;
        ensure!(
            recovered < total,
            "the broker had finished before it was killed; run the demo again"
        );
        self.print(format_args!(
            "Restarted it in {:.1?}: {recovered} outcomes are durable, {} records are left",
            started.elapsed(),
            total - recovered
        ))?;
        wait_for(&client, &name, total).await?;

        let redriven = self.fix(&client, &name, consumer.clone()).await?;
        broker.kill().await?;
        self.print("Killed the broker again immediately and restarted it")?;
        let (broker, client) = Broker::start(self.dir).await?;
        wait_for(&client, &name, total + redriven).await?;

        self.print("Reading the topics back")?;
        let (outcomes, wait) = check::read_back(&client, &name).await?;
        let topics = topics(&client, &example.input.topic, sent.len()).await?;
        let sent = sent.len();
        let mut report =
            Report { sent, sent_again, outcomes_before_kill, outcomes, wait, topics, repair: None };
        self.show(&report)?;

        report.repair = Some(self.repair(&client, &name, consumer).await?);
        drop(client);
        broker.stop().await?;
        Ok(report)
    }

    fn print(&mut self, line: impl std::fmt::Display) -> Result<()> {
        self.output.text(line)?;
        self.output.flush()
    }

    /// Deploys the router, and the consumer paused and with its bug. Returns the consumer's name.
    async fn deploy(
        &mut self,
        client: &Client,
        router: Built,
        consumer: Built,
    ) -> Result<DeploymentName> {
        let admin = client.admin();
        let router = deploy(&admin, &self.example.router, router, &Flags::default()).await?.name;
        let module = self.example.consumer_with_bug();
        let consumer = deploy(&admin, &module, consumer, &Flags::paused()).await?.name;
        self.print(format_args!(
            "Deployed the router {router}, and the consumer {consumer}, which is paused and has a bug"
        ))?;
        Ok(consumer)
    }

    /// Produces all deliveries and waits for their acks. Returns the number of duplicates.
    async fn produce(&mut self, client: &Client, sent: &[Record]) -> Result<usize> {
        let started = Instant::now();
        let producer = client.producer(self.example.input.topic.clone()).await?;
        let mut in_flight = Vec::with_capacity(sent.len());
        for record in sent {
            in_flight.push(producer.send(record.clone()).await?);
        }
        for delivery in in_flight {
            delivery.wait().await?;
        }
        let different: HashSet<String> = sent.iter().map(delivery_id).collect();
        let count = sent.len();
        let sent_again = count - different.len();
        self.print(format_args!(
            "Produced {count} webhook deliveries to {} in {:.1?}, {sent_again} of them duplicates; \
             each was acknowledged after fdatasync",
            self.example.input.topic,
            started.elapsed()
        ))?;
        Ok(sent_again)
    }

    /// Deploys the fixed consumer and redrives the dead letters caused by the bug. Returns their
    /// number.
    async fn fix(
        &mut self,
        client: &Client,
        name: &DeploymentName,
        component: Built,
    ) -> Result<u64> {
        let admin = client.admin();
        let deployment = admin.deployment(name.clone()).await?;
        let mut dead_letters = client.dead_letters(&deployment).await?;
        let mut offsets: BTreeMap<u32, Vec<Offset>> = BTreeMap::new();
        while let Some(entry) = dead_letters.next().await? {
            if entry.status == DeadLetterStatus::Open && entry.cause.detail.ends_with(BUG) {
                offsets.entry(entry.consumed.partition).or_default().push(entry.consumed.offset);
            }
        }
        let count: usize = offsets.values().map(Vec::len).sum();
        self.print(format_args!(
            "{name} dead-lettered {count} records without an author, as GitHub sends them for \
             deleted accounts"
        ))?;
        let fixed = deploy(&admin, &self.example.consumer, component, &Flags::default()).await?;
        let mut redriven = 0;
        for (partition, offsets) in offsets {
            redriven += admin.redrive(name.clone(), partition, offsets, false).await?.marked;
        }
        self.print(format_args!(
            "Fixed it: version {} has the setting {FIX}; redrove {redriven} dead letters",
            fixed.version
        ))?;
        Ok(redriven)
    }

    /// Deploys a version of the consumer whose setting `team` is corrected, and repairs the whole
    /// history with it.
    async fn repair(
        &mut self,
        client: &Client,
        name: &DeploymentName,
        component: Built,
    ) -> Result<Repaired> {
        let module = self.example.consumer_for_right_team();
        let version = deploy(&client.admin(), &module, component, &Flags::default()).await?.version;
        self.print("")?;
        self.print(format_args!(
            "All outputs name the wrong team. Version {version} has the right one, {RIGHT_TEAM}"
        ))?;
        self.print(format_args!("Running `logmill replay {name} --from earliest --apply`"))?;

        let repaired = repair::repair(client, name, RIGHT_TEAM).await?;
        let Repaired { records, corrected_outputs, corrections } = &repaired;
        let corrections = Vec::from_iter(corrections.iter().map(TopicName::as_str)).join(", ");
        self.print(format_args!(
            "Repaired {name}: replayed {records} records, and corrected {corrected_outputs} outputs in {corrections}"
        ))?;
        Ok(repaired)
    }

    fn show(&mut self, report: &Report) -> Result<()> {
        let Report { outcomes, wait, topics, .. } = report;
        self.output.text("")?;
        let rows = topics.iter().map(|(topic, records)| row![topic, records]);
        self.output.table(&["topic", "records"], rows)?;
        let Outcomes { inputs, done, dropped, duplicates, redriven, .. } = outcomes;
        let dead_lettered = outcomes.open_dead_letters();
        self.output.lines(format_args!(
            "\nEach of {inputs} inputs has exactly one outcome: {done} done, {dropped} dropped, \
             {dead_lettered} dead-lettered, {duplicates} skipped as duplicates."
        ))?;
        let Wait { key, attempt, others_meanwhile, later_of_key, .. } = wait;
        let seconds = wait.waited_ms as f64 / 1000.0;
        self.output.text(format_args!(
            "{key} waited {seconds:.1} s for attempt {attempt}. Meanwhile, {others_meanwhile} records \
             of other repositories were handled; {later_of_key} later records with its key followed in \
             order."
        ))?;
        self.output.text(format_args!(
            "{redriven} dead letters were redriven to the fixed module, and each has its output once."
        ))
    }
}

/// Waits until the consumer has at least `count` outcomes, and returns the actual number. Fails
/// after [`WORK_TIMEOUT`].
async fn wait_for(client: &Client, name: &DeploymentName, count: u64) -> Result<u64> {
    let progress = terminal::counter("outcomes");
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let waiting = async {
        loop {
            ticks.tick().await;
            let outcomes = outcomes(client, name).await?;
            progress.set_position(outcomes);
            if outcomes >= count {
                return Ok(outcomes);
            }
        }
    };
    let result = timeout(WORK_TIMEOUT, waiting).await;
    progress.finish_and_clear();
    result.map_err(|_| anyhow!("{name} timed out after {} s", WORK_TIMEOUT.as_secs()))?
}

/// Returns the number of records for which the consumer has a durable outcome. Fails if the
/// consumer has failed.
async fn outcomes(client: &Client, name: &DeploymentName) -> Result<u64> {
    let consumer = client.admin().deployment(name.clone()).await?;
    let reason = consumer.reason.unwrap_or_default();
    ensure!(consumer.state != DeploymentStatus::Failed, "{name} failed: {reason}");
    Ok(consumer.counts.settled())
}

/// Returns the record count per topic, after checking that `source` has all sent records.
async fn topics(
    client: &Client,
    source: &TopicName,
    sent: usize,
) -> Result<BTreeMap<TopicName, u64>> {
    let topics = client.admin().topics().await?;
    let topics: BTreeMap<TopicName, u64> =
        topics.into_iter().map(|topic| (topic.name.clone(), topic.records())).collect();
    let found = topics.get(source).copied().unwrap_or_default();
    ensure!(found == sent as u64, "{sent} records were sent, but {source} has {found}");
    Ok(topics)
}
