//! `logmill bench module`: benchmarks consumer throughput on an in-process broker.
//!
//! A *task* is the work that the consumer does per record. Each runs as a WebAssembly module and,
//! if possible, as native code. The *baseline* calls the module directly, without a broker.

mod batched;
mod consumer;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::value_parser;
use logmill_engine::{Engine, Principal};
use logmill_model::{
    DeploymentName, DeploymentPatch, Message, ModuleLimits, Offset, OutputGrant, StartPosition,
    Timestamp, TopicName, TopicPolicy, Verdict, World,
};
use logmill_wasm::{CallContext, Called, CancelFlag, InstanceOptions, Limits, Seed};
use logmill_wire::{Change, DeployRequest, Mode, ops};
use parking_lot::Mutex;
use serde::Serialize;

use super::latency::Tail;
use super::machine::Machine;
use super::payload::Payload;
use super::plan::{Plan, parse_size};
use super::raw_disk::RawDisk;
use super::report::rounded;
use super::target::Target;
use crate::broker::Stop;
use crate::codec::Codec;
use crate::output::row;
use crate::quantity::format_bytes;
use crate::{Output, Result, Session, terminal, usage};
use consumer::Task;

/// Duration of the baseline, which calls the module without a broker.
const BASELINE_DURATION: Duration = Duration::from_millis(700);
/// The number of batches that may await their ack while the input topic is filled.
const IN_FLIGHT: usize = 16;
/// The default number of records per batch. Fewer are used if they do not fit.
const BATCH: u32 = 500;
/// The interval between two checks of how many records the consumer has processed.
const POLL: Duration = Duration::from_millis(2);
const CANCELED: &str = "canceled; the remaining benchmarks were skipped";

/// Benchmark consumer module throughput
///
/// One consumer processes a prefilled partition: it copies the records to another topic, also sets
/// a state key, or parses their JSON. Each task runs as a Wasm module and as native code in the
/// broker. As a baseline, the module is also called without a broker. Starts an in-process broker.
/// Requires a Rust toolchain to build the module.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill bench module\n  \
    logmill bench module --records 1000000 --size 100 -o json")]
pub(crate) struct Args {
    /// Number of records
    #[arg(long, value_name = "N", default_value_t = 300_000, value_parser = value_parser!(u64).range(1..))]
    records: u64,
    /// Record value sizes, e.g. 100 or 1KiB
    #[arg(long, value_name = "B,…", default_value = "100,1KiB", value_delimiter = ',', value_parser = parse_size)]
    size: Vec<usize>,
    /// Records per batch [default: 500, or as many as fit]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    batch: Option<u32>,
    /// Data directory for the broker [default: temporary]
    #[arg(long, value_name = "D")]
    data: Option<PathBuf>,
}

/// The form in which the benchmarked consumer runs: as a module, or as native code in the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Handler {
    Wasm,
    Native,
}

/// The result of one task with one handler and value size, as `-o json` prints it. Field names are
/// stable.
#[derive(Debug, Serialize)]
struct Report {
    work: &'static str,
    task: Task,
    handler: Handler,
    records: u64,
    size: usize,
    batch: u32,
    records_per_s: f64,
    /// The throughput of record values, in MB/s.
    mb_per_s: f64,
    raw: Raw,
    ratio: Ratio,
    machine: Machine,
    command: String,
}

/// The baselines of a [`Report`], measured without a broker in the same run.
#[derive(Debug, Clone, Serialize)]
struct Raw {
    /// The records per second that the module handles with one call for each.
    calls_per_s: f64,
    /// The records per second that the module handles with one call for each batch.
    batched_per_s: f64,
    disk_mb_s: f64,
    fdatasync_us: Option<Tail>,
}

#[derive(Debug, Serialize)]
struct Ratio {
    /// The throughput in the broker, as a fraction of the baseline that calls the module once per
    /// record ([`Raw::calls_per_s`]).
    of_calls: f64,
}

impl Args {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        if session.connect.is_some() {
            return Err(usage("bench module uses an in-process broker; remove --connect"));
        }
        let plans: Vec<Plan> =
            self.size.iter().map(|size| self.plan(*size).check()).collect::<Result<_>>()?;

        let mut stop = Stop::on_signals()?;
        let component = stop.unless_requested(consumer::build()).await.context(CANCELED)??;
        // While this holds a task, the broker runs it as native code instead of calling the module.
        let native: Arc<Mutex<Option<Task>>> = Arc::default();
        let current = Arc::clone(&native);
        let hooks = session.hooks.clone().consume_with(move |message| {
            let task = *current.lock();
            task.and_then(|task| consumer::handle(task, message))
        });

        let target = Target::start(&hooks, self.data.clone()).await?;
        super::warn_if_unoptimized();
        let measuring = measure(&plans, &mut session.output, &target, &component, &native);
        let done = stop.unless_requested(Box::pin(measuring)).await;
        target.end().await?;
        done.context(CANCELED)?
    }

    fn plan(&self, size: usize) -> Plan {
        let fitting = u32::try_from(Payload::records_max(size)).unwrap_or(BATCH);
        Plan {
            records: self.records,
            size,
            batch: self.batch.unwrap_or_else(|| fitting.clamp(1, BATCH)),
            connections: 1,
            in_flight: 1,
            compression: Codec::None,
            rate: None,
        }
    }
}

impl Report {
    fn row(&self) -> Vec<String> {
        row![
            self.task.as_str(),
            format_bytes(self.size as u64),
            if self.handler == Handler::Wasm { "Wasm" } else { "native" },
            format!("{:.0}", self.records_per_s),
            format!("{:.1}", self.mb_per_s),
            format!("{:.0}", self.raw.calls_per_s),
            format!("{:.0} %", self.ratio.of_calls * 100.0),
            format!("{:.0}", self.raw.batched_per_s),
        ]
    }
}

/// Runs every task for each plan, with its baselines and both handlers, and prints the results.
/// `native` selects the task that the broker runs as native code.
async fn measure(
    plans: &[Plan],
    output: &mut Output,
    target: &Target,
    component: &[u8],
    native: &Mutex<Option<Task>>,
) -> Result<()> {
    let engine = target.engine().context("the broker must run in-process")?;
    let data = target.data.as_deref().context("the data directory must be local")?;
    let machine = Machine::here(Some(data));
    let mut rows = Vec::new();
    for plan @ Plan { size, batch, .. } in plans.iter().copied() {
        let payload = Payload::new(size);
        let chunk = payload.batch(0, batch, Timestamp::ZERO)?.bytes().clone();
        for task in Task::for_size(size) {
            let disk = RawDisk::measure(data, &chunk)?;
            let baseline = measure_baseline(component, &payload, batch, task)?;
            let raw = Raw {
                calls_per_s: rounded(baseline.calls_per_s, 10.0),
                batched_per_s: rounded(baseline.batched_per_s, 10.0),
                disk_mb_s: rounded(disk.mb_per_s(), 1000.0),
                fdatasync_us: disk.syncs.p50_and_p99(),
            };

            for handler in [Handler::Wasm, Handler::Native] {
                let is_native = handler == Handler::Native;
                if is_native && !task.is_native() {
                    continue;
                }
                *native.lock() = is_native.then_some(task);
                let name = format!("bench-{size}-{}-{is_native}", task.as_str());
                let elapsed = consume(engine, component, &payload, plan, task, &name).await?;
                let records_per_s = plan.records as f64 / elapsed.as_secs_f64();
                let report = Report {
                    work: "module",
                    task,
                    handler,
                    records: plan.records,
                    size,
                    batch,
                    records_per_s: rounded(records_per_s, 10.0),
                    mb_per_s: rounded(records_per_s * size as f64 / 1e6, 1000.0),
                    ratio: Ratio { of_calls: rounded(records_per_s / raw.calls_per_s, 1000.0) },
                    raw: raw.clone(),
                    machine: machine.clone(),
                    command: Vec::from_iter(std::env::args_os())
                        .join(std::ffi::OsStr::new(" "))
                        .display()
                        .to_string(),
                };
                output.json(&report)?;
                rows.push(report.row());
            }
        }
    }

    let head = [
        "task",
        "size",
        "handler",
        "records/s",
        "MB/s",
        "baseline calls/s",
        "ratio",
        "batched records/s",
    ];
    output.table(&head, rows)?;
    output.lines(format_args!(
        "\nThe baseline calls the module without a broker: once per record, and batched.\n\
         Native code has no module state; short values are not JSON.\n\
         machine  {} cores, {}",
        machine.cores,
        machine.cpu.as_deref().unwrap_or("unknown CPU")
    ))
}

/// The records per second that a module handles without a broker.
struct Baseline {
    /// The rate with one call for each record.
    calls_per_s: f64,
    /// The rate with one call for each batch.
    batched_per_s: f64,
}

/// Measures the module `component` on `task` without a broker, with batches of `batch` records.
fn measure_baseline(
    component: &[u8],
    payload: &Payload,
    batch: u32,
    task: Task,
) -> Result<Baseline> {
    let module = crate::code_cache::runtime()?.compile(component)?;
    let config = task.config();
    let limits = Limits::from(ModuleLimits::default());
    let cancel = CancelFlag::default();
    let options =
        InstanceOptions { world: World::Consumer, limits, config: &config, cancel: &cancel };
    let mut log = |_, _: &str| {};
    let now = Timestamp::ZERO;
    let call = CallContext { now, seed: Seed::fixed(0), log: &mut log, state: None };
    let mut instance = module.instantiate(options, call)?;

    let topic: TopicName = "bench".parse()?;
    let batch = payload.batch(0, batch, now)?;
    let batch = batch.plain().context("the batch must not be compressed")?;
    let message = |(_, record)| Message {
        topic: topic.clone(),
        partition: 0,
        offset: Some(Offset::ZERO),
        record,
        append_ts: Some(now),
        attempt: 1,
        first_failed_ts: None,
    };
    let messages: Vec<Message> = batch.to_records().map(message).collect();

    let started = Instant::now();
    let mut calls = 0_u64;
    while started.elapsed() < BASELINE_DURATION {
        for message in &messages {
            let call = CallContext { now, seed: Seed::fixed(0), log: &mut log, state: None };
            match instance.handle(message, call)? {
                Called::Verdict(Verdict::Done(_)) => calls += 1,
                other => anyhow::bail!("the module returned {other:?}"),
            }
        }
    }
    let calls_per_s = calls as f64 / started.elapsed().as_secs_f64();
    let batched_per_s = batched::measure(&mut instance, &topic, &batch, BASELINE_DURATION)?;
    Ok(Baseline { calls_per_s, batched_per_s })
}

/// Fills a topic, and returns how long a consumer takes to process it. The topic and the deployment
/// are named `name`, and are deleted afterward.
async fn consume(
    engine: &Engine,
    component: &[u8],
    payload: &Payload,
    plan: Plan,
    task: Task,
    name: &str,
) -> Result<Duration> {
    let topic: TopicName = name.parse()?;
    let out: TopicName = format!("{name}-out").parse()?;
    let progress = terminal::counter("records");
    progress.set_length(plan.records);

    engine.topics().create(&topic, 1, TopicPolicy::default()).await?;
    let mut in_flight = VecDeque::new();
    for number in 0..plan.batches() {
        let first = number * u64::from(plan.batch);
        let now = logmill_engine::clock::now();
        let batch = payload.batch(first, plan.records_of(number), now)?;
        in_flight.push_back(engine.topics().produce(&topic, 0, batch).await?);
        if in_flight.len() >= IN_FLIGHT
            && let Some(oldest) = in_flight.pop_front()
        {
            oldest.await?;
        }
    }
    for ack in in_flight {
        ack.await?;
    }

    // The consumer starts paused, so that deploying it is not measured.
    let module = engine.components().upload(component.to_vec().into()).await?;
    let name: DeploymentName = name.parse()?;
    let request = DeployRequest {
        world: Some(World::Consumer),
        paused: true,
        patch: DeploymentPatch {
            on: Some(vec![topic.clone()]),
            out: Some(vec![OutputGrant { alias: None, topic: out.clone() }]),
            from: Some(StartPosition::Earliest),
            config: Some(task.config()),
            ..DeploymentPatch::default()
        },
        ..DeployRequest::new(name.clone(), module.digest)
    };
    let apply = async |change: Change| {
        engine.executor().apply_one(&Principal::Operator, change, Mode::Force).await
    };
    apply(ops::ModuleDeploy(request.into()).into()).await?;

    let started = Instant::now();
    apply(ops::ModuleResume { name: name.clone(), skip_lost: false, owner: None }.into()).await?;
    loop {
        tokio::time::sleep(POLL).await;
        let deployment = engine.reports().describe(&name)?;
        let done = deployment.counts.done;
        progress.set_position(done);
        if done >= plan.records {
            break;
        }
        if let Some(reason) = deployment.reason {
            anyhow::bail!("the consumer has stopped: {reason}");
        }
    }
    let elapsed = started.elapsed();
    progress.finish_and_clear();

    apply(ops::ModuleDelete { name: name.clone(), owner: None, discards_messages: false }.into())
        .await?;
    for topic in [topic, out, name.dead_letter_topic()] {
        apply(ops::TopicDelete { topic, owner: None }.into()).await?;
    }
    Ok(elapsed)
}
