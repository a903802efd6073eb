//! How one topic with one module scales over brokers.
//!
//! ```text
//! cargo bench -p logmill-benches --bench spread -- throughput
//! cargo bench -p logmill-benches --bench spread -- deduplicated
//! cargo bench -p logmill-benches --bench spread -- overhead
//! ```
//!
//! A producer writes to a topic, and a module counts the records of each key and outputs the count.
//!
//! `throughput` compares three brokers with one, `LOGMILL_BENCH_RUNS` times (3). Each broker may use
//! `LOGMILL_BENCH_CPU_PERCENT` of one core (35), so that all fit on one machine. The time runs from the first record
//! until the last output is durable in its own partition. Outputs either keep their key and so their shard, or are
//! re-keyed, so that two thirds are forwarded. `LOGMILL_BENCH_RECORDS` (200,000) are produced per broker.
//!
//! `deduplicated` does the same with a dedupe window on the topic and claims in the module, both per key. Every
//! tenth record is sent twice, and counts once.
//!
//! `overhead` measures what a broker spends on coordination in clusters of 2, 4, … `LOGMILL_BENCH_BROKERS` (16)
//! brokers with one shard each: while idle, and while each shard re-keys 200 records per second.
//!
//! `LOGMILL_BENCH_S3=1` uses SeaweedFS instead of a directory.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use logmill_benches::measure;
use logmill_client::{Client, Producer};
use logmill_model::{Header, Idempotency, Record, World};
use logmill_tests::{Broker, Cluster, ObjectStore, Program, cpu_time, guest, record, scrape};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{interval, sleep};

const PROGRAM: Program = Program::new(env!("CARGO_BIN_EXE_logmill-bench-broker"));
const KEYS: u64 = 10_000;
const VALUE_BYTES: usize = 100;
const TARGET_RATIO: f64 = 2.5;
/// How long `overhead` observes each state.
const WINDOW: Duration = Duration::from_secs(15);
const RECORDS_PER_SHARD_AND_SECOND: u64 = 200;
const DEADLINE: Duration = Duration::from_secs(600);

fn cpu_time_of_all(cluster: &Cluster) -> Duration {
    cluster.brokers.values().map(|broker| cpu_time(broker.id())).sum()
}

/// Suspends a process whenever it has used more than its share of a core. Unlike a cgroup, this needs no privileges.
struct CpuLimit {
    is_lifted: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl CpuLimit {
    /// How much unused CPU time a process can save up.
    const BURST_SECONDS: f64 = 0.03;

    fn impose(process: u32, share: f64) -> Self {
        let is_lifted = Arc::new(AtomicBool::new(false));
        let lifted = Arc::clone(&is_lifted);
        let thread = std::thread::spawn(move || {
            let pid = Pid::from_raw(process.try_into().unwrap()).unwrap();
            let (mut time, mut used, mut credit) = (Instant::now(), cpu_time(process), 0.0);
            while !lifted.load(Ordering::Relaxed) {
                std::thread::park_timeout(Duration::from_millis(10));
                let (now, total) = (Instant::now(), cpu_time(process));
                credit +=
                    (now - time).as_secs_f64() * share - total.saturating_sub(used).as_secs_f64();
                credit = credit.min(Self::BURST_SECONDS);
                (time, used) = (now, total);
                kill_process(pid, if credit < 0.0 { Signal::STOP } else { Signal::CONT }).unwrap();
            }
            kill_process(pid, Signal::CONT).unwrap();
        });
        Self { is_lifted, thread }
    }

    fn lift(self) {
        self.is_lifted.store(true, Ordering::Relaxed);
        self.thread.join().unwrap();
    }
}

/// Starts brokers with one shard each.
async fn start(brokers: u16) -> Cluster {
    let store = match measure::setting("LOGMILL_BENCH_S3", 0) {
        0 => ObjectStore::directory(),
        _ => ObjectStore::s3().await,
    };
    let cluster = Cluster::spread(PROGRAM, store, brokers.into(), brokers).await;
    let admin = cluster.brokers[&0].admin().await;
    let begin = Instant::now();
    while !admin
        .cluster()
        .await
        .is_ok_and(|all| all.brokers.iter().all(|one| one.shards.len() == 1))
    {
        assert!(begin.elapsed() < DEADLINE, "the shards were not balanced");
        sleep(Duration::from_millis(200)).await;
    }
    cluster
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Workload {
    SameKey,
    Rekeyed,
    Deduplicated,
}

/// The topics and the module, with a producer.
struct Pipeline {
    client: Client,
    producer: Producer,
    workload: Workload,
    sent: u64,
}

impl Pipeline {
    async fn deploy(broker: &Broker, partitions: u32, workload: Workload) -> Self {
        for topic in ["in", "out"] {
            broker.create_topic(topic, partitions).await;
        }
        let mut flags = "--on in --out out --from earliest".to_owned();
        if workload == Workload::Deduplicated {
            broker.run("topic alter in --dedupe-window 1h --dedupe-scope key").await.ok();
            flags += " --idempotency header:idempotency-key --idempotency-scope key";
        }
        broker.deploy("count", World::Consumer, &guest("stateful").await, &flags).await;
        broker.running("count").await;
        let client = broker.client().await;
        let producer = client.producer("in".parse().unwrap()).await.unwrap();
        let mut pipeline = Self { client, producer, workload, sent: 0 };
        // Opens all connections, and creates the state of each lane.
        pipeline.produce(KEYS).await;
        pipeline.finish().await;
        pipeline
    }

    fn record(&self) -> Record {
        let key = format!("key-{}", self.sent % KEYS);
        let output_key =
            if self.workload == Workload::Rekeyed { format!("other-{key}") } else { key.clone() };
        let command = format!(" count {output_key}");
        record(
            &key,
            format!("{:0digits$}{command}", self.sent, digits = VALUE_BYTES - command.len()),
        )
    }

    async fn produce(&mut self, records: u64) {
        for _ in 0..records {
            let mut record = self.record();
            // The flush returns the outcomes.
            if self.workload == Workload::Deduplicated {
                record.headers.push(Header::new(Idempotency::HEADER, self.sent.to_string()));
                if self.sent.is_multiple_of(10) {
                    let _ticket = self.producer.send(record.clone()).await.unwrap();
                }
            }
            let _ticket = self.producer.send(record).await.unwrap();
            self.sent += 1;
        }
    }

    /// Waits until each record has its output.
    async fn finish(&self) {
        self.producer.flush().await.unwrap();
        let begin = Instant::now();
        loop {
            let out = self.client.admin().topic("out".parse().unwrap()).await.unwrap();
            let outputs: u64 = out.partitions.iter().map(|partition| partition.end.0).sum();
            if outputs >= self.sent {
                return assert_eq!(outputs, self.sent);
            }
            assert!(begin.elapsed() < DEADLINE, "{outputs} of {} outputs have arrived", self.sent);
            sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Returns the records per second, and prints what they cost.
async fn records_per_second(brokers: u16, workload: Workload) -> f64 {
    let records = measure::setting("LOGMILL_BENCH_RECORDS", 200_000) * u64::from(brokers);
    let share = measure::setting("LOGMILL_BENCH_CPU_PERCENT", 35) as f64 / 100.0;
    let cluster = start(brokers).await;
    let mut pipeline = Pipeline::deploy(&cluster.brokers[&0], 6, workload).await;
    let limits: Vec<_> =
        cluster.brokers.values().map(|broker| CpuLimit::impose(broker.id(), share)).collect();
    let (begin, cpu) = (Instant::now(), cpu_time_of_all(&cluster));
    pipeline.produce(records).await;
    pipeline.finish().await;
    let seconds = begin.elapsed().as_secs_f64();
    let cpu = cpu_time_of_all(&cluster).saturating_sub(cpu).as_secs_f64();
    limits.into_iter().for_each(CpuLimit::lift);
    let rate = records as f64 / seconds;
    let (micros, cores) = (cpu * 1e6 / records as f64, cpu / seconds / f64::from(brokers));
    eprintln!(
        "  {brokers} brokers: {rate:.0} records/s, {micros:.1} µs of CPU per record, {cores:.2} cores per broker"
    );
    rate
}

async fn throughput(workloads: &[Workload]) {
    for &workload in workloads {
        let mut ratios = Vec::new();
        for _ in 0..measure::setting("LOGMILL_BENCH_RUNS", 3) {
            let one = records_per_second(1, workload).await;
            ratios.push(records_per_second(3, workload).await / one);
        }
        let [median, min, max] = measure::median_and_range(&ratios);
        let line = format!("{workload:?}: {median:.2} ({min:.2} to {max:.2}) times one broker");
        eprintln!("{line}; the target is {TARGET_RATIO}");
    }
}

/// Milliseconds of CPU, and store requests: reads, and writes or lists. Each is the sum over all brokers.
async fn counters(cluster: &Cluster) -> [f64; 3] {
    let mut sums = [cpu_time_of_all(cluster).as_secs_f64() * 1e3, 0.0, 0.0];
    for broker in cluster.brokers.values() {
        let text = scrape(broker).await;
        for line in text.lines().filter(|line| line.starts_with("logmill_store_requests_total{")) {
            let is_op =
                |ops: [&str; 2]| ops.iter().any(|op| line.contains(&format!("op=\"{op}\"")));
            let count: f64 = line.rsplit_once(' ').unwrap().1.parse().unwrap();
            sums[1] += if is_op(["get", "head"]) { count } else { 0.0 };
            sums[2] += if is_op(["put", "list"]) { count } else { 0.0 };
        }
    }
    sums
}

/// Prints the [`counters`] per broker and second during `work`.
async fn observe(cluster: &Cluster, state: &str, work: impl Future<Output = ()>) {
    let (begin, before) = (Instant::now(), counters(cluster).await);
    work.await;
    let (seconds, after) = (begin.elapsed().as_secs_f64(), counters(cluster).await);
    let brokers = cluster.brokers.len();
    let [cpu, reads, writes] =
        [0, 1, 2].map(|at| (after[at] - before[at]) / seconds / brokers as f64);
    let memory = cluster.brokers.values().map(Broker::peak_memory).max().unwrap() >> 20;
    eprintln!("{brokers} | {state} | {cpu:.0} | {reads:.1} | {writes:.1} | {memory}");
}

async fn overhead() {
    eprintln!(
        "brokers | state | per broker and second: ms of CPU | reads | writes and lists | peak MiB"
    );
    let most = measure::setting("LOGMILL_BENCH_BROKERS", 16);
    for brokers in
        (1..).map(|power| 1_u16 << power).take_while(|brokers| u64::from(*brokers) <= most)
    {
        let cluster = start(brokers).await;
        observe(&cluster, "idle", sleep(WINDOW)).await;
        let mut pipeline =
            Pipeline::deploy(&cluster.brokers[&0], brokers.into(), Workload::Rekeyed).await;
        let load = async {
            let mut ticks = interval(Duration::from_millis(100));
            for _ in 0..WINDOW.as_secs() * 10 {
                ticks.tick().await;
                pipeline.produce(RECORDS_PER_SHARD_AND_SECOND * u64::from(brokers) / 10).await;
            }
            pipeline.finish().await;
        };
        observe(&cluster, "re-keying", load).await;
    }
}

#[tokio::main]
async fn main() {
    let named: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let all = ["throughput", "deduplicated", "overhead"];
    assert!(named.iter().all(|name| all.contains(&name.as_str())), "the benchmarks are {all:?}");
    let is_named = |name: &str| named.is_empty() || named.iter().any(|named| named == name);
    if is_named("throughput") {
        Box::pin(throughput(&[Workload::SameKey, Workload::Rekeyed])).await;
    }
    if is_named("deduplicated") {
        Box::pin(throughput(&[Workload::Deduplicated])).await;
    }
    if is_named("overhead") {
        Box::pin(overhead()).await;
    }
}
