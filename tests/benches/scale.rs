//! How throughput and latency scale with record size, batch size, connections, partitions,
//! deployments and log length.
//!
//! ```text
//! cargo bench -p logmill-benches --bench scale | python3 tests/benches/plot.py
//! ```
//!
//! Prints one JSON line per data point, from which the script generates `tests/benches/README.md`
//! and its plots. Record size, batch size and connections use `logmill bench produce`; the others
//! use an in-process engine. `LOGMILL_BENCH_DIR` selects the disk. With `LOGMILL_BENCH_LENGTH`,
//! only the log length is varied.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use logmill_benches::measure;
use logmill_engine::{Engine, Principal};
use logmill_model::{DeploymentName, DeploymentPatch, RecordBatch, StartPosition, World};
use logmill_tests::guest;
use logmill_wire::{DeployRequest, Mode, ops};
use tokio::task::JoinSet;

/// Batches in flight.
const IN_FLIGHT: u64 = 64;

fn print(curve: &str, x: u64, records_per_s: f64, p99: Option<Duration>) {
    let p99_us = p99.map(|latency| latency.as_micros() as u64);
    let records_per_s = records_per_s.round();
    let point = serde_json::json!({"curve": curve, "x": x, "records_per_s": records_per_s, "p99_us": p99_us});
    writeln!(std::io::stdout().lock(), "{point}").unwrap();
}

/// Varies one flag of `logmill bench produce` over the network.
fn over_quic(curve: &str, flag: &str, values: &[u64], records: fn(u64) -> u64, others: &[&str]) {
    for value in values {
        let dir = measure::dir(env!("CARGO_TARGET_TMPDIR"));
        let mut command = Command::new(env!("CARGO_BIN_EXE_logmill-bench-broker"));
        command.args(["bench", "produce", "-o", "json", "--data"]).arg(dir.path()).args(others);
        command.args([flag, &value.to_string(), "--records", &records(*value).to_string()]);
        let done = command.stderr(Stdio::inherit()).output().unwrap();
        let report: serde_json::Value = serde_json::from_slice(&done.stdout).unwrap();
        let p99 = Duration::from_micros(report["latency_us"]["p99"].as_u64().unwrap());
        print(curve, *value, report["records_per_s"].as_f64().unwrap(), Some(p99));
    }
}

/// Produces batches round-robin to the partitions. Returns records per second and the p99 latency.
async fn produce(
    engine: &Engine,
    batch: &RecordBatch,
    partitions: u32,
    batches: u64,
) -> (f64, Duration) {
    let started = Instant::now();
    let mut producers = JoinSet::new();
    for first in 0..IN_FLIGHT {
        let engine = engine.clone();
        let batch = batch.clone();
        producers.spawn(async move {
            let mut latencies = Vec::new();
            for number in (first..batches).step_by(usize::try_from(IN_FLIGHT).unwrap()) {
                let partition = u32::try_from(number % u64::from(partitions)).unwrap();
                let sent = Instant::now();
                let topic = measure::topic();
                let ack = engine
                    .topics()
                    .produce(&topic, partition, measure::copy(&batch))
                    .await
                    .unwrap();
                ack.await.unwrap();
                latencies.push(sent.elapsed());
            }
            latencies
        });
    }
    let mut latencies: Vec<Duration> = producers.join_all().await.concat();
    let elapsed = started.elapsed().as_secs_f64();
    latencies.sort_unstable();
    let records = batches as f64 * f64::from(batch.record_count());
    (records / elapsed, latencies[latencies.len() * 99 / 100])
}

async fn partitions() {
    let batch = measure::batch(100, 128);
    for partitions in [1, 10, 100, 1000, 4096] {
        let dir = measure::dir(env!("CARGO_TARGET_TMPDIR"));
        let engine = measure::engine(dir.path()).await;
        measure::create_topic(&engine, partitions).await;
        // Warm up, so that every partition exists before the measurement.
        produce(&engine, &batch, partitions, partitions.into()).await;
        let (rate, p99) = produce(&engine, &batch, partitions, 20_000).await;
        print("partitions", partitions.into(), rate, Some(p99));
        engine.shutdown().await.unwrap();
    }
}

async fn log_length() {
    let dir = measure::dir(env!("CARGO_TARGET_TMPDIR"));
    let engine = measure::engine(dir.path()).await;
    measure::create_topic(&engine, 10).await;
    let batch = measure::batch(100, 128);
    let filler = measure::batch(256, 4096);
    let mut gigabytes = 0;
    for wanted in [0, 1, 4, 8] {
        let batches = (wanted - gigabytes) * (1 << 30) / filler.bytes().len() as u64;
        if batches > 0 {
            produce(&engine, &filler, 10, batches).await;
        }
        gigabytes = wanted;
        let (rate, p99) = produce(&engine, &batch, 10, 20_000).await;
        print("log length in GiB", wanted, rate, Some(p99));
    }
    engine.shutdown().await.unwrap();
}

/// Measures the combined throughput of all consumers of a topic.
async fn deployments() {
    const RECORDS: u64 = 1_000_000;
    let component = std::fs::read(guest("scripted").await).unwrap();
    for deployments in [1, 10, 100] {
        let dir = measure::dir(env!("CARGO_TARGET_TMPDIR"));
        let engine = measure::engine(dir.path()).await;
        measure::create_topic(&engine, 1).await;
        let value = |number| format!("{number} none");
        let record = |number| logmill_model::Record {
            value: Some(value(number).into()),
            ..logmill_model::Record::default()
        };
        let batch = RecordBatch::from_records(&(0..1000).map(record).collect::<Vec<_>>()).unwrap();
        let each = RECORDS / deployments;
        produce(&engine, &batch, 1, each / 1000).await;
        let module = engine.components().upload(component.clone().into()).await.unwrap();
        let names: Vec<DeploymentName> =
            (0..deployments).map(|nth| format!("consumer-{nth}").parse().unwrap()).collect();
        for name in &names {
            let request = DeployRequest {
                world: Some(World::Consumer),
                paused: true,
                patch: DeploymentPatch {
                    on: Some(vec![measure::topic()]),
                    from: Some(StartPosition::Earliest),
                    ..DeploymentPatch::default()
                },
                ..DeployRequest::new(name.clone(), module.digest)
            };
            engine
                .executor()
                .apply_one(&Principal::Operator, ops::ModuleDeploy(request.into()), Mode::default())
                .await
                .unwrap();
        }
        let started = Instant::now();
        for name in &names {
            engine
                .executor()
                .apply_one(
                    &Principal::Operator,
                    ops::ModuleResume { name: name.clone(), skip_lost: false, owner: None },
                    Mode::default(),
                )
                .await
                .unwrap();
        }
        let mut ticks = tokio::time::interval(Duration::from_millis(2));
        for name in &names {
            while engine.reports().describe(name).unwrap().counts.done < each {
                ticks.tick().await;
            }
        }
        print("deployments", deployments, RECORDS as f64 / started.elapsed().as_secs_f64(), None);
        engine.shutdown().await.unwrap();
    }
}

#[tokio::main]
async fn main() {
    if std::env::var_os("LOGMILL_BENCH_LENGTH").is_some() {
        return log_length().await;
    }
    let by_size = |size: u64| (300_000_000 / (size + 28)).clamp(300, 1_000_000);
    over_quic(
        "record size",
        "--size",
        &[10, 100, 1000, 10_000, 100_000],
        by_size,
        &["--batch", "10"],
    );
    let by_batch = |batch: u64| (20_000 * batch).min(2_000_000);
    over_quic("batch", "--batch", &[1, 10, 100, 1000], by_batch, &["--size", "100"]);
    let by_connections = |connections: u64| (2_000 * connections).min(60_000);
    let one = ["--batch", "1", "--in-flight", "1", "--size", "100"];
    over_quic("connections", "--connections", &[1, 10, 50, 200], by_connections, &one);
    partitions().await;
    deployments().await;
    log_length().await;
}
