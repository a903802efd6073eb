//! How fast workers lease and ack records, and the cost of a leased record.
//!
//! ```text
//! cargo bench -p logmill-benches --bench queue
//! ```
//!
//! Batches: 8 workers lease 100 records at a time, and ack them with the request for the next. Single: 50 workers with
//! one record each, next to 50 producers with one record in flight; the two alternate.
//!
//! Then both workloads alternate between a queue in which a million other records stay leased and one without any, and
//! the broker's CPU time per delivery is compared.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::io::Write as _;
use std::time::{Duration, Instant};

use logmill_client::{Client, Disposition, LeasedRecord, QueuePoll, Record, RecordBatch};
use logmill_tests::{Broker, Program, cpu_time};
use tokio::task::JoinSet;

const PROGRAM: Program = Program::new(env!("CARGO_BIN_EXE_logmill-bench-broker"));
const QUEUED: u32 = 400_000;
const PRODUCED_MAX: usize = 1000;
const SINGLE: usize = 50;
const SINGLE_TIME: Duration = Duration::from_secs(3);
const ROUNDS: usize = 3;
const LEASED: u32 = 1_000_000;
const HOUR_MS: u64 = 3_600_000;
const TARGET_RATIO: f64 = 1.5;

#[tokio::main]
async fn main() {
    let broker = Broker::start(PROGRAM).await;
    let mut out = std::io::stdout();
    for round in 1..=ROUNDS {
        let name = format!("batches-{round}");
        fill(&broker, &name, QUEUED).await;
        let started = Instant::now();
        let done = work(&broker, &name, 8, 100, Duration::from_secs(60)).await;
        let rate = done as f64 / started.elapsed().as_secs_f64();
        writeln!(out, "round {round}: 8 workers, 100 at a time: {rate:.0} records/s").unwrap();
        let name = format!("single-{round}");
        fill(&broker, &name, QUEUED / 2).await;
        let produced = produce_single(&broker, &format!("produced-{round}")).await;
        let started = Instant::now();
        let done = work(&broker, &name, SINGLE, 1, SINGLE_TIME).await;
        let produced = produced / SINGLE_TIME.as_secs_f64();
        let rate = done as f64 / started.elapsed().as_secs_f64();
        let ratio = rate / produced;
        writeln!(out, "round {round}: {SINGLE} one by one: produced {produced:.0}/s, leased and acked {rate:.0}/s, ratio {ratio:.2}").unwrap();
    }
    broker.terminate().await;
    // Each has its own broker, so that all background work for the leases counts.
    let brokers = [Broker::start(PROGRAM).await, Broker::start(PROGRAM).await];
    fill(&brokers[0], "cost", 0).await;
    cost(&brokers[1], &mut out).await;
    compare(&brokers, &mut out).await;
}

/// Measures the CPU time per delivery without and with the leases that `cost` has left.
async fn compare(brokers: &[Broker; 2], out: &mut impl std::io::Write) {
    for (workers, at_once, records) in [(8, 100, QUEUED), (SINGLE, 1, QUEUED / 8)] {
        for round in 1..=ROUNDS {
            let mut micros = [0.0; 2];
            for (broker, micros) in brokers.iter().zip(&mut micros) {
                produce(broker, "cost", records).await;
                let before = cpu_time(broker.id());
                let done = work(broker, "cost", workers, at_once, Duration::from_secs(60)).await;
                assert_eq!(done, u64::from(records));
                *micros = (cpu_time(broker.id()) - before).as_secs_f64() * 1e6 / done as f64;
            }
            let [none, leased] = micros;
            let ratio = leased / none;
            writeln!(out, "round {round}: {at_once} at a time: {leased:.2} µs per delivery with {LEASED} leases, {none:.2} µs with none, ratio {ratio:.2} (target ≤ {TARGET_RATIO})").unwrap();
        }
    }
}

/// Measures the memory and log bytes per record when leasing ten records at a time.
async fn cost(broker: &Broker, out: &mut impl std::io::Write) {
    fill(broker, "cost", LEASED).await;
    let client = broker.client().await;
    let poll = || QueuePoll {
        max: 10,
        lease_ms: Some(HOUR_MS),
        ..QueuePoll::new("cost".parse().unwrap())
    };
    // Warm up, so that the queue has read its source.
    client.admin().poll_queue(poll()).await.unwrap();
    let status = client.admin().status().await.unwrap();
    let before = (logmill_tests::memory_of(broker.id()).0, status.journal_bytes);
    let mut leased = 10;
    while leased < LEASED {
        let reply = client.admin().poll_queue(poll()).await.unwrap();
        leased += reply.records.map_or(0, |batch| u32::try_from(batch.leases.len()).unwrap());
    }
    let status = client.admin().status().await.unwrap();
    let after = (logmill_tests::memory_of(broker.id()).0, status.journal_bytes);
    let each = |bytes: u64| bytes as f64 / f64::from(LEASED);
    let memory = after.0.saturating_sub(before.0);
    let log = after.1.saturating_sub(before.1);
    writeln!(
        out,
        "leased in tens: {:.0} bytes of memory, {:.0} bytes of log a record",
        each(memory),
        each(log)
    )
    .unwrap();
}

/// Creates a queue with `records` records of 100 bytes.
async fn fill(broker: &Broker, name: &str, records: u32) {
    broker.run(&format!("queue create {name} --on {name}")).await.ok();
    produce(broker, name, records).await;
}

async fn produce(broker: &Broker, name: &str, records: u32) {
    let producer = broker.client().await.producer(name.parse().unwrap()).await.unwrap();
    let record = Record { value: Some(vec![b'x'; 100].into()), ..Record::default() };
    let batch = RecordBatch::from_records(&vec![record; PRODUCED_MAX]).unwrap();
    for _ in 0..records as usize / PRODUCED_MAX {
        let _ = producer.send_batch(0, batch.clone()).await.unwrap();
    }
    producer.flush().await.unwrap();
}

/// Runs workers until the queue is empty or `time` elapses. Returns the number of records
/// processed.
async fn work(broker: &Broker, queue: &str, workers: usize, records: u32, time: Duration) -> u64 {
    let deadline = Instant::now() + time;
    let mut working = JoinSet::new();
    for _ in 0..workers {
        let client = broker.client().await;
        let queue: logmill_client::DeploymentName = queue.parse().unwrap();
        working.spawn(async move {
            let mut done = 0;
            let mut answers = Vec::new();
            while Instant::now() < deadline {
                let poll = QueuePoll { answers, max: records, ..QueuePoll::new(queue.clone()) };
                let reply = client.admin().poll_queue(poll).await.unwrap();
                let Some(records) = reply.records else { break };
                let leased = LeasedRecord::decode_all(records).unwrap();
                done += leased.len() as u64;
                answers = leased.iter().map(|record| (record.lease, Disposition::Ack)).collect();
            }
            done
        });
    }
    working.join_all().await.into_iter().sum()
}

async fn produce_single(broker: &Broker, topic: &str) -> f64 {
    broker.create_topic(topic, 1).await;
    let deadline = Instant::now() + SINGLE_TIME;
    let mut producing = JoinSet::new();
    for _ in 0..SINGLE {
        let client: Client = broker.client().await;
        let topic = topic.parse().unwrap();
        producing.spawn(async move {
            let producer = client.producer(topic).await.unwrap();
            let record = Record { value: Some(vec![b'x'; 100].into()), ..Record::default() };
            let mut produced = 0_u32;
            while Instant::now() < deadline {
                producer.send(record.clone()).await.unwrap().wait().await.unwrap();
                produced += 1;
            }
            produced
        });
    }
    producing.join_all().await.into_iter().map(f64::from).sum()
}
