//! How much failing keys slow down others under `order = key`.
//!
//! ```text
//! cargo bench -p logmill-benches --bench order
//! ```
//!
//! A lane handles `LOGMILL_BENCH_RECORDS` records (500,000 by default) with 10,000 keys: once
//! without failures, and once with one key in a hundred always failing, with the default backoff.
//! Measures the time until all records of the other keys have an outcome. The two runs alternate
//! `LOGMILL_BENCH_RUNS` times (3). `LOGMILL_BENCH_DIR` selects the disk.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::io::Write as _;
use std::time::{Duration, Instant};

use logmill_benches::measure;
use logmill_engine::{Engine, Principal};
use logmill_model::{
    BatchBuilder, DeploymentName, DeploymentPatch, Order, Record, StartPosition, TopicPolicy, World,
};
use logmill_tests::guest;
use logmill_wire::{DeployRequest, Mode, ops};

const KEYS: u64 = 10_000;
/// One key in this many fails.
const FAILING: u64 = 100;
const PER_BATCH: u64 = 500;
const TARGET_RATIO: f64 = 0.9;

fn record(number: u64, fails: bool) -> Record {
    let key = number * 7919 % KEYS;
    let verb = if fails && key.is_multiple_of(FAILING) { "fail" } else { "none" };
    Record {
        key: Some(format!("key-{key}").into()),
        value: Some(format!("{number} {verb}").into()),
        ..Record::default()
    }
}

async fn produce(engine: &Engine, records: u64, fails: bool) {
    engine.topics().create(&measure::topic(), 1, TopicPolicy::default()).await.unwrap();
    let mut acks = Vec::new();
    for first in (0..records).step_by(usize::try_from(PER_BATCH).unwrap()) {
        let mut batch = BatchBuilder::default();
        for number in first..(first + PER_BATCH).min(records) {
            batch.push(&record(number, fails)).unwrap();
        }
        acks.push(engine.topics().produce(&measure::topic(), 0, batch.seal()).await.unwrap());
    }
    for ack in acks {
        ack.await.unwrap();
    }
}

/// The time for the other keys, and the maximum number of parked records.
async fn run(component: &[u8], records: u64, fails: bool) -> (Duration, u64) {
    let dir = measure::dir(env!("CARGO_TARGET_TMPDIR"));
    let engine = measure::engine(dir.path()).await;
    produce(&engine, records, fails).await;
    let healthy = (0..records).filter(|nth| record(*nth, fails).value.unwrap().ends_with(b"none"));
    let healthy = healthy.count() as u64;
    let module = engine.components().upload(component.to_vec().into()).await.unwrap();
    let name: DeploymentName = "bench".parse().unwrap();
    let started = Instant::now();
    engine
        .executor()
        .apply_one(
            &Principal::Operator,
            ops::ModuleDeploy(
                DeployRequest {
                    world: Some(World::Consumer),
                    patch: DeploymentPatch {
                        on: Some(vec![measure::topic()]),
                        from: Some(StartPosition::Earliest),
                        order: Some(Order::Key),
                        ..DeploymentPatch::default()
                    },
                    ..DeployRequest::new(name.clone(), module.digest)
                }
                .into(),
            ),
            Mode::default(),
        )
        .await
        .unwrap();
    let mut parked = 0;
    let mut ticks = tokio::time::interval(Duration::from_millis(2));
    loop {
        ticks.tick().await;
        let described = engine.reports().describe(&name).unwrap();
        parked = parked.max(described.lanes.iter().map(|lane| lane.parked).sum());
        if described.counts.done >= healthy {
            break;
        }
    }
    let took = started.elapsed();
    engine.shutdown().await.unwrap();
    (took, parked)
}

#[tokio::main]
async fn main() {
    let records = measure::setting("LOGMILL_BENCH_RECORDS", 500_000);
    let runs = measure::setting("LOGMILL_BENCH_RUNS", 3);
    let component = std::fs::read(guest("scripted").await).unwrap();
    let mut out = std::io::stdout().lock();
    let mut ratios = Vec::new();
    let healthy = records - records / FAILING;
    for _ in 0..runs {
        let (without, _) = run(&component, records, false).await;
        let (with, parked) = run(&component, records, true).await;
        let rate = |count: u64, took: Duration| count as f64 / took.as_secs_f64();
        let plain = rate(records, without);
        let healthy = rate(healthy, with);
        ratios.push(healthy / plain);
        writeln!(
            out,
            "no failures: {plain:.0} records/s; healthy keys beside failing ones: {healthy:.0}, {:.2} of that; \
             {parked} parked at most",
            healthy / plain
        )
        .unwrap();
    }
    let [median, min, max] = measure::median_and_range(&ratios);
    writeln!(out, "ratio {median:.2} ({min:.2} to {max:.2}); the bar is {TARGET_RATIO}").unwrap();
}
