//! `examples/nexmark`: every query equals its SQL in DuckDB, also after crashes and retries.

mod pipelines;
mod repair;

use std::fs::{self, File};
use std::future::ready;
use std::io::{BufRead as _, BufReader, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use logmill_build::{Options, Project, build};
use logmill_client::{DeploymentDescription, DeploymentStatus};
use logmill_tests::{
    Broker, CommandResult, DEADLINE, Program, Setup, example, repository, require_python, soaks,
    until,
};
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::sync::OnceCell;

use crate::PROGRAM;

const SOURCES: [&str; 3] = ["person", "auction", "bid"];
/// The events span this time, whatever their number.
const EVENT_SECONDS: usize = 100;
/// These keep state after the last heartbeat. All state of the others must expire.
const KEEP_STATE: [&str; 5] = ["q3", "q4", "q5.counts", "q7.candidates", "q13"];

/// The events, the project and the results of one test.
struct Run {
    program: Program,
    python: PathBuf,
    dir: TempDir,
    events: usize,
    /// Each comes after those that it reads.
    stages: Vec<String>,
}

impl Run {
    /// Generates the events, and writes the example's project as `edit` changes it.
    async fn new(soak_events: usize, edit: impl FnOnce(&str) -> String) -> Self {
        let python = require_python("duckdb");
        let program = std::env::var_os("LOGMILL_NEXMARK_BINARY").map_or(PROGRAM, |path| {
            Program::new(repository().join(path).to_str().unwrap().to_owned().leak())
        });
        let events = match std::env::var("LOGMILL_NEXMARK_EVENTS") {
            Ok(events) => events.parse().expect("LOGMILL_NEXMARK_EVENTS is a number"),
            Err(_) if soaks() => soak_events,
            // With fewer, q2 has no rows.
            Err(_) => 2_000,
        };
        let dir = tempfile::tempdir().unwrap();
        let mut generator = Command::new(env!("CARGO"));
        logmill_tests::remove_cargo_variables(&mut generator);
        generator.current_dir(example("nexmark/generator"));
        generator.args(["run", "--release", "--locked", "--target-dir"]);
        generator.arg(repository().join("target/tools/nexmark")).arg("--").arg(dir.path());
        generator.args([events, events / EVENT_SECONDS].map(|number| number.to_string()));
        CommandResult::run(&mut generator, b"").await.ok();

        let project = fs::read_to_string(example("nexmark/logmill.toml")).unwrap();
        let project = project.replace("path = \"queries\"", "component = \"queries.wasm\"");
        fs::write(dir.path().join("queries.wasm"), component().await).unwrap();
        fs::write(dir.path().join("logmill.toml"), edit(&project)).unwrap();
        let modules = Project::load(dir.path()).unwrap().modules;
        let stages = modules.into_iter().map(|module| module.name).collect();
        Self { program, python, dir, events, stages }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.ndjson"))
    }

    async fn deploy(&self, setup: Setup) -> Broker {
        let broker = Broker::start_with(self.program, setup).await;
        broker.logmill(&["apply", self.dir.path().to_str().unwrap()]).await.ok();
        broker
    }

    /// Produces one of several consecutive parts of the events.
    async fn produce_part(&self, broker: &Broker, part: usize, parts: usize) {
        for topic in SOURCES {
            let lines = || BufReader::new(File::open(self.file(topic)).unwrap()).lines();
            let size = lines().count().div_ceil(parts);
            let mut file = BufWriter::new(File::create(self.file("part")).unwrap());
            for line in lines().skip(part * size).take(size) {
                writeln!(file, "{}", line.unwrap()).unwrap();
            }
            file.flush().unwrap();
            produce(broker, topic, &self.file("part"), &[]).await;
        }
    }

    async fn close_windows(&self, broker: &Broker) {
        let admin = broker.admin().await;
        for topic in SOURCES {
            for partition in 0..admin.topic(topic.parse().unwrap()).await.unwrap().partitions.len()
            {
                let flags = ["--partition", &partition.to_string()];
                produce(broker, topic, &self.file("end"), &flags).await;
            }
        }
    }

    /// Closes all windows, and returns the problems of all stages and queries.
    async fn finish(&self, broker: &Broker) -> Vec<String> {
        self.close_windows(broker).await;
        let mut problems = Vec::new();
        for stage in wait_until_all(broker, has_finished).await {
            let name = &stage.name;
            if !has_finished(&stage) {
                problems.push(format!("{name} did not finish: {stage:?}"));
            }
            if stage.counts.dead_lettered + stage.counts.dropped > 0 {
                let first = broker.run(&format!("dlq show {name} --max 1 -o json")).await.stdout;
                problems.push(format!("{name} lost records: {:?} {first}", stage.counts));
            }
        }
        for query in self.stages.iter().filter(|stage| !stage.contains('.')) {
            let mut consume = self.program.command();
            consume.env("LOGMILL_CONNECT", &broker.connection().path);
            consume.args(["consume", query, "-o", "json"]);
            consume.stdout(File::create(self.file(query)).unwrap());
            let status = tokio::time::timeout(5 * DEADLINE, consume.status()).await;
            assert!(status.unwrap().unwrap().success(), "cannot consume {query}");
        }
        let checked = self.check(&[]).await;
        if checked.code != Some(0) {
            problems.push(checked.to_string());
        }
        problems
    }

    /// Compares the files of results with DuckDB: those of these queries, or of all.
    async fn check(&self, queries: &[&str]) -> CommandResult {
        let mut check = Command::new(&self.python);
        check.arg(example("nexmark/check.py")).arg(self.dir.path()).arg(self.dir.path());
        CommandResult::run(check.args(queries), b"").await
    }
}

/// Builds the queries once.
async fn component() -> &'static [u8] {
    static BUILT: OnceCell<Vec<u8>> = OnceCell::const_new();
    logmill_tests::install_rust_target();
    let run = || build(&example("nexmark/queries"), &Options::default()).unwrap().content;
    BUILT.get_or_init(async || tokio::task::spawn_blocking(run).await.unwrap()).await
}

async fn produce(broker: &Broker, topic: &str, file: &Path, flags: &[&str]) {
    let command = ["produce", topic, "--format", "record", "--file", file.to_str().unwrap()];
    broker.logmill(&[&command[..], flags].concat()).await.ok();
}

fn has_finished(stage: &DeploymentDescription) -> bool {
    let has_no_state = stage.stream_lanes.iter().all(|lane| lane.state_bytes == Some(0));
    has_caught_up(stage) && (has_no_state || KEEP_STATE.contains(&stage.name.as_str()))
}

fn has_caught_up(stage: &DeploymentDescription) -> bool {
    stage.state == DeploymentStatus::Running
        && !stage.lanes.is_empty()
        && stage.lanes.iter().all(|lane| lane.lag == 0)
        && stage.stream_lanes.iter().all(|lane| lane.timer_lag_ms == 0)
}

/// Waits until `holds` is true for all stages, or none has made progress for [`DEADLINE`].
async fn wait_until_all(
    broker: &Broker,
    holds: fn(&DeploymentDescription) -> bool,
) -> Vec<DeploymentDescription> {
    let admin = broker.admin().await;
    let mut polls = tokio::time::interval(Duration::from_millis(500));
    polls.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut progress = Vec::new();
    let mut progressed = Instant::now();
    loop {
        polls.tick().await;
        let stages = admin.deployments().await.unwrap();
        let measure = |stage: &DeploymentDescription| {
            let state_bytes = stage.stream_lanes.iter().filter_map(|lane| lane.state_bytes);
            (stage.counts.settled(), state_bytes.sum::<u64>())
        };
        let current: Vec<_> = stages.iter().map(measure).collect();
        // The stages are not described at one instant, so only two equal polls show that all are done.
        if current != progress {
            progress = current;
            progressed = Instant::now();
        } else if stages.iter().all(holds) || progressed.elapsed() > DEADLINE {
            return stages;
        }
    }
}

#[tokio::test]
#[ignore = "long; needs duckdb"]
async fn long_running_every_query_equals_its_sql_despite_crashes_retries_and_a_deleted_cache() {
    let run = Run::new(1_000_000, |project| {
        project.replace("config = { ", "config = { fail_one_in = 100, ")
    })
    .await;
    // Far less than the state, so that it spills and gets checkpoints.
    let bytes = (run.events * 100).min(32 << 20);
    let memory = bytes / 2;
    let config = format!("state_cache_bytes = {memory}\nstate_checkpoint_bytes = {bytes}\n");
    let setup = Setup { config: Some(config), ..Setup::default() };
    let cache = setup.data.path().join("cache/state");
    let mut broker = run.deploy(setup.clone()).await;
    produce(&broker, "side_input", &run.file("side_input"), &[]).await;
    for part in 0..2 {
        run.produce_part(&broker, part, 3).await;
        // The broker is killed once q9 has handled most of the earlier parts.
        let earlier = (part * run.events / 4) as u64;
        // Each step has its own deadline.
        for step in 1..=100 {
            broker.described("q9", |stage| stage.counts.done > earlier * step / 100).await;
        }
        let has_spilled = async || fs::read_dir(&cache).ok()?.next();
        until("state spills to the cache", has_spilled).await.unwrap();
        broker.kill().await;
        if part == 1 {
            fs::remove_dir_all(&cache).unwrap();
        }
        broker = Broker::start_with(run.program, setup.clone()).await;
    }
    run.produce_part(&broker, 2, 3).await;
    let problems = run.finish(&broker).await;
    assert!(problems.is_empty(), "{}", problems.join("\n\n"));
    assert!(broker.describe("q11").await.counts.retried > 0, "no failure was injected");

    let replays = stream::iter(&run.stages).map(|stage| replay_problem(&broker, stage));
    let problems: Vec<_> = replays.buffer_unordered(2).filter_map(ready).collect().await;
    assert!(problems.is_empty(), "{}", problems.join("\n\n"));
}

/// Replays a stage with its own version, which must repeat its records without a difference.
async fn replay_problem(broker: &Broker, stage: &str) -> Option<String> {
    let replay = broker.run(&format!("replay {stage} --from earliest -o json")).await;
    let first = replay.stdout.lines().next().unwrap_or_default();
    let summary = replay.stdout.lines().last().unwrap_or_default();
    let records = serde_json::from_str::<Value>(summary).unwrap_or_default()["records"].as_u64();
    (replay.code != Some(0) || records.unwrap_or(0) == 0)
        .then(|| format!("replay of {stage}:\n{first}\n{summary}\n{}", replay.stderr))
}
