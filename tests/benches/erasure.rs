//! What pending erasures and a full pass cost the other clients of a broker.
//!
//! ```text
//! cargo bench -p logmill-benches --bench erasure
//! ```
//!
//! Two brokers have the same history of uncompressed records. In one of them, 2,000 of its 100,000
//! keys are erased, each by its own request. The brokers take turns, and each round gives one ratio.
//! `LOGMILL_BENCH_TURNS` sets the number of rounds, and `LOGMILL_BENCH_BYTES` the size of the log that
//! a full pass rewrites (1 GiB by default). Nine rounds need 9 GB of disk space.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::hint::black_box;
use std::io::Write as _;
use std::time::{Duration, Instant};

use logmill_benches::measure;
use logmill_client::{Client, Offset, RecordBatch, StartPosition, SubscribeOptions};
use logmill_model::TopicName;
use logmill_tests::{Broker, Program, pause, record};
use logmill_wire::{ErasureRequest, Mode};
use tokio::time::MissedTickBehavior;

const PROGRAM: Program = Program::new(env!("CARGO_BIN_EXE_logmill-bench-broker"));
const KEYS: u64 = 100_000;
const ERASURES: u64 = 2000;
const BATCH_RECORDS: u64 = 500;
/// The number of records in the history, and in each round of producing.
const RECORDS: u64 = 3_000_000;
/// The time between two records of the live traffic whose acks are timed.
const LIVE_INTERVAL: Duration = Duration::from_millis(1);

/// A broker with its client.
struct Subject {
    _broker: Broker,
    client: Client,
}

#[tokio::main]
async fn main() {
    let rounds = measure::setting("LOGMILL_BENCH_TURNS", 9);
    let batches = batches(100);
    let [without, with] = [Subject::start().await, Subject::start().await];
    for subject in [&without, &with] {
        subject.produce(&batches, RECORDS).await;
    }
    let started = Instant::now();
    for erasure in 0..ERASURES {
        with.erase(erasure * (KEYS / ERASURES)).await;
    }
    let each = started.elapsed() / u32::try_from(ERASURES).unwrap();
    print(&format!("an erasure takes {each:.1?}"));

    let history = compare(rounds, [&without, &with], async |subject| {
        subject.read(Offset::ZERO, Offset(RECORDS)).await;
    });
    report("reading older history, with erasures ÷ none", &history.await);
    let live = compare(rounds, [&without, &with], async |subject| {
        let end = subject.client.admin().topic(topic()).await.unwrap().partitions[0].end;
        tokio::join!(
            subject.read(end, Offset(end.0 + RECORDS)),
            subject.produce(&batches, RECORDS)
        );
    });
    report("producing and reading the tail, with erasures ÷ none", &live.await);
    drop((without, with));

    report("p99 of acks, during a full pass ÷ without", &acks_during_passes(rounds.min(5)).await);
}

fn topic() -> TopicName {
    "history".parse().unwrap()
}

fn key(number: u64) -> String {
    format!("customer-{number}")
}

/// Returns batches that have one record of each key, with values of this size.
fn batches(value_bytes: usize) -> Vec<RecordBatch> {
    let batch = |first: u64| {
        let records =
            (first..first + BATCH_RECORDS).map(|n| record(&key(n), vec![b'x'; value_bytes]));
        RecordBatch::from_records(&Vec::from_iter(records)).unwrap()
    };
    (0..KEYS / BATCH_RECORDS).map(|index| batch(index * BATCH_RECORDS)).collect()
}

/// Runs `work` on both subjects in each round. Returns the rate of the second ÷ that of the first.
async fn compare(rounds: u64, subjects: [&Subject; 2], work: impl AsyncFn(&Subject)) -> Vec<f64> {
    let mut ratios = Vec::new();
    for round in 0..rounds {
        let mut seconds = [0.0; 2];
        for at in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
            let started = Instant::now();
            work(subjects[at]).await;
            seconds[at] = started.elapsed().as_secs_f64();
        }
        ratios.push(seconds[0] / seconds[1]);
    }
    ratios
}

/// Times the acks of live traffic, during a pass that rewrites every file and for as long afterward.
async fn acks_during_passes(rounds: u64) -> Vec<f64> {
    let subject = Subject::start().await;
    let bytes = measure::setting("LOGMILL_BENCH_BYTES", 1 << 30);
    subject.produce(&batches(1000), bytes / 1000).await;

    let mut ratios = Vec::new();
    for round in 0..rounds {
        // The key has a record in every file.
        subject.erase(round).await;
        let started = Instant::now();
        let cleaning = async {
            let shards = subject.client.admin().clean(|_| ()).await.unwrap();
            assert!(shards[0].is_done(), "{shards:?}");
        };
        let during = subject.p99_of_acks(cleaning).await;
        let took = started.elapsed();
        let without = subject.p99_of_acks(pause(took)).await;
        print(&format!("a pass of {took:.1?}: p99 {during:.1?}, and {without:.1?} without"));
        ratios.push(during.as_secs_f64() / without.as_secs_f64());
    }
    ratios
}

fn print(line: &str) {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{line}").unwrap();
}

fn report(label: &str, ratios: &[f64]) {
    let [median, low, high] = measure::median_and_range(ratios);
    print(&format!("{label}: {median:.2} ({low:.2} to {high:.2})"));
}

impl Subject {
    async fn start() -> Self {
        let broker = Broker::start(PROGRAM).await;
        broker.create_topic(topic().as_str(), 1).await;
        broker.create_topic("live", 1).await;
        Self { client: broker.client().await, _broker: broker }
    }

    /// Sends `batches` again and again, until that many records are durable.
    async fn produce(&self, batches: &[RecordBatch], records: u64) {
        let producer = self.client.producer(topic()).await.unwrap();
        for (_, batch) in (0..records / BATCH_RECORDS).zip(batches.iter().cycle()) {
            // The flush returns the outcome.
            drop(producer.send_batch(0, batch.clone()).await.unwrap());
        }
        producer.flush().await.unwrap();
    }

    /// Reads the records from one offset up to another, and waits for those that do not exist yet.
    async fn read(&self, from: Offset, to: Offset) {
        let options = SubscribeOptions::new(topic()).partition(0).from(StartPosition::Offset(from));
        let mut subscriber = self.client.subscribe(options).await.unwrap();
        let mut next = from;
        while next < to {
            let batch = subscriber.next_batch().await.unwrap().unwrap();
            black_box(batch.records().count());
            next = batch.envelope.end_offset();
        }
    }

    async fn erase(&self, number: u64) {
        let request = ErasureRequest {
            keys: vec![key(number).into()],
            topics: vec![topic().as_str().parse().unwrap()],
            drop_unprocessed: false,
            mode: Mode::Force,
        };
        self.client.admin().erase(request).await.unwrap();
    }

    /// Sends single records at a fixed rate until `end`, and returns the 99th percentile of the
    /// times until their acks.
    async fn p99_of_acks(&self, end: impl Future<Output = ()>) -> Duration {
        let producer = self.client.producer("live".parse().unwrap()).await.unwrap();
        let mut acks = tokio::task::JoinSet::new();
        let sending = async {
            let mut interval = tokio::time::interval(LIVE_INTERVAL);
            interval.set_missed_tick_behavior(MissedTickBehavior::Burst);
            loop {
                interval.tick().await;
                let sent = Instant::now();
                let delivery = producer.send(record("live", [b'x'; 100])).await.unwrap();
                acks.spawn(async move { delivery.wait().await.map(|_| sent.elapsed()).unwrap() });
            }
        };
        tokio::select! {
            () = end => {}
            () = sending => {}
        }

        let mut times = acks.join_all().await;
        times.sort_unstable();
        times[times.len() * 99 / 100]
    }
}
