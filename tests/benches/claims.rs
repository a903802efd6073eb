//! Cost of claiming a key for each record, with ten million claimed keys.
//!
//! ```text
//! cargo bench -p logmill-benches --bench claims
//! ```
//!
//! Two deployments of a module that drops all records read one topic each; one of them declares
//! `idempotency = key`. First, each processes `LOGMILL_BENCH_KEYS` records (10 million by default):
//! the difference in memory growth is the memory used by the keys. Then they alternate, processing
//! equal numbers of records with new keys. Only the lane is timed: the records exist before it is
//! resumed. `LOGMILL_BENCH_DIR` selects the disk.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::collections::VecDeque;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use logmill_benches::measure;
use logmill_engine::{Engine, Principal};
use logmill_model::{
    DeploymentName, DeploymentPatch, Idempotency, ModuleDigest, Record, RecordBatch, StartPosition,
    TopicName, TopicPolicy, World,
};
use logmill_tests::guest;
use logmill_wire::{DeployRequest, Mode, ops};

const BATCH: u64 = 512;
const IN_FLIGHT: usize = 64;
/// Maximum number of pending records while filling.
const FILL: u64 = 400_000;
/// Records per round.
const ROUND_RECORDS: u64 = 150_000;
const ROUNDS: usize = 5;
const TARGET_RATIO: f64 = 0.7;
const TARGET_BYTES: u64 = 300_000_000;

/// A deployment with its own topic.
struct Fixture {
    engine: Engine,
    name: DeploymentName,
    topic: TopicName,
    /// Number of produced records, and the next one's key.
    produced: u64,
}

impl Fixture {
    async fn new(
        engine: &Engine,
        name: &str,
        digest: ModuleDigest,
        idempotency: Option<Idempotency>,
    ) -> Self {
        let (name, topic) = (name.parse().unwrap(), name.parse::<TopicName>().unwrap());
        engine.topics().create(&topic, 1, TopicPolicy::default()).await.unwrap();
        let request = DeployRequest {
            world: Some(World::Consumer),
            paused: true,
            patch: DeploymentPatch {
                on: Some(vec![topic.clone()]),
                from: Some(StartPosition::Earliest),
                idempotency,
                ..DeploymentPatch::default()
            },
            ..DeployRequest::new(DeploymentName::clone(&name), digest)
        };
        engine
            .executor()
            .apply_one(&Principal::Operator, ops::ModuleDeploy(request.into()), Mode::default())
            .await
            .unwrap();
        Self { engine: engine.clone(), name, topic, produced: 0 }
    }

    async fn produce(&mut self, records: u64) {
        let mut acks = VecDeque::new();
        for _ in 0..records.div_ceil(BATCH) {
            let batch = self.batch();
            acks.push_back(self.engine.topics().produce(&self.topic, 0, batch).await.unwrap());
            if acks.len() > IN_FLIGHT {
                acks.pop_front().expect("acks is not empty").await.unwrap();
            }
        }
        for ack in acks {
            ack.await.unwrap();
        }
    }

    /// Produces and processes records up to this total. Returns the process's memory growth in
    /// bytes.
    async fn fill(&mut self, records: u64) -> u64 {
        let before = measure::memory().0;
        while self.produced < records {
            self.produce(FILL.min(records - self.produced)).await;
            self.handle().await;
        }
        measure::memory().0.saturating_sub(before)
    }

    fn batch(&mut self) -> RecordBatch {
        let first = self.produced;
        self.produced += BATCH;
        let record = |number: u64| Record {
            key: Some(format!("key-{number:016x}").into()),
            value: Some(Bytes::from_static(b"0 drop")),
            ..Record::default()
        };
        RecordBatch::from_records(&(first..self.produced).map(record).collect::<Vec<_>>()).unwrap()
    }

    /// Processes all pending records and returns the elapsed time.
    async fn handle(&self) -> Duration {
        self.engine
            .executor()
            .apply_one(
                &Principal::Operator,
                ops::ModuleResume { name: self.name.clone(), skip_lost: false, owner: None },
                Mode::default(),
            )
            .await
            .unwrap();
        let started = Instant::now();
        let mut ticks = tokio::time::interval(Duration::from_millis(2));
        let counts = loop {
            ticks.tick().await;
            let found = self.engine.reports().describe(&self.name).unwrap();
            if found.lanes[0].lag == 0 {
                break found.counts;
            }
        };
        let took = started.elapsed();
        assert_eq!((counts.dropped, counts.duplicates), (self.produced, 0));
        self.engine
            .executor()
            .apply_one(
                &Principal::Operator,
                ops::ModulePause { name: self.name.clone() },
                Mode::default(),
            )
            .await
            .unwrap();
        took
    }
}

#[tokio::main]
async fn main() {
    let component = guest("scripted").await;
    let dir = measure::dir(env!("CARGO_TARGET_TMPDIR"));
    run(&component, dir.path()).await;
}

async fn run(component: &Path, dir: &Path) {
    let keys = measure::setting("LOGMILL_BENCH_KEYS", 10_000_000);
    let engine = measure::engine(dir).await;
    let uploaded =
        engine.components().upload(std::fs::read(component).unwrap().into()).await.unwrap();
    let mut plain = Fixture::new(&engine, "plain", uploaded.digest, None).await;
    let mut claiming =
        Fixture::new(&engine, "claiming", uploaded.digest, Some(Idempotency::Key)).await;
    let mut out = std::io::stdout().lock();
    // All caches are full, so further growth comes from the records.
    plain.fill(4 * ROUND_RECORDS).await;
    let [without, with] = [plain.fill(4 * ROUND_RECORDS + keys).await, claiming.fill(keys).await];
    let taken = with.saturating_sub(without);
    let verdict = if taken < TARGET_BYTES { "under" } else { "OVER" };
    let mb = |bytes: u64| bytes as f64 / 1e6;
    writeln!(
        out,
        "{} keys take {:.0} MB, {:.1} bytes each, {verdict} the bar of {:.0} MB; as many records without keys {:.0} MB",
        claiming.produced,
        mb(taken),
        taken as f64 / claiming.produced as f64,
        mb(TARGET_BYTES),
        mb(without)
    )
    .unwrap();
    let mut ratios = Vec::new();
    for round in 1..=ROUNDS {
        plain.produce(ROUND_RECORDS).await;
        claiming.produce(ROUND_RECORDS).await;
        let [without, with] = [plain.handle().await, claiming.handle().await];
        let rate = |took: Duration| ROUND_RECORDS as f64 / took.as_secs_f64();
        ratios.push(rate(with) / rate(without));
        writeln!(
            out,
            "round {round}: {:.0} records/s without keys, {:.0} with",
            rate(without),
            rate(with)
        )
        .unwrap();
    }
    engine.shutdown().await.unwrap();
    let [median, low, high] = measure::median_and_range(&ratios);
    let verdict = if median >= TARGET_RATIO { "over" } else { "UNDER" };
    writeln!(
        out,
        "with keys {median:.2} ({low:.2} to {high:.2}) of without, {verdict} the bar of {TARGET_RATIO}"
    )
    .unwrap();
}
