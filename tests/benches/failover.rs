//! The outage that producers see when the owner of their shard is killed or stopped.
//!
//! ```text
//! cargo bench -p logmill-benches --bench failover
//! ```
//!
//! Three brokers serve three shards, with one QUIC producer each. The owner of shard 0 gets SIGKILL,
//! and later the next owner gets SIGTERM, `LOGMILL_BENCH_RUNS` times (3). Each is replaced by a new
//! broker. The outage is the longest wait for an ack. `LOGMILL_BENCH_S3=1` uses SeaweedFS instead of a
//! directory.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::io::Write as _;
use std::time::{Duration, Instant};

use logmill_benches::measure;
use logmill_tests::{Cluster, DataDir, ObjectStore, Program, record};
use tokio::task::JoinSet;
use tokio::time::sleep;

const PROGRAM: Program = Program::new(env!("CARGO_BIN_EXE_logmill-bench-broker"));
const SHARDS: u16 = 3;
/// How long the producers run before and after the signal.
const BEFORE: Duration = Duration::from_secs(5);
const AFTER: Duration = Duration::from_secs(8);
const PAUSE: Duration = Duration::from_millis(5);

/// Ends the owner of shard 0, and returns the outage in seconds.
async fn outage(cluster: &mut Cluster, is_killed: bool) -> f64 {
    let client = cluster.brokers[&0].client().await;
    let mut producers = JoinSet::new();
    let end = Instant::now() + BEFORE + AFTER;
    for shard in 0..SHARDS {
        let producer = client.producer(format!("t{shard}").parse().unwrap()).await.unwrap();
        producers.spawn(async move {
            let mut longest = Duration::ZERO;
            while Instant::now() < end {
                let begin = Instant::now();
                let sent = producer.send(record("k", "x")).await.unwrap();
                sent.wait().await.unwrap();
                longest = longest.max(begin.elapsed());
                sleep(PAUSE).await;
            }
            longest
        });
    }
    sleep(BEFORE).await;
    let owner = cluster.owner().await;
    let broker = cluster.brokers.remove(&owner).unwrap();
    if is_killed {
        broker.kill().await;
    } else {
        assert!(broker.terminate().await.0.success());
    }
    let longest = producers.join_all().await.into_iter().max().unwrap();
    cluster.add(owner, &DataDir::new(), &[]).await;
    longest.as_secs_f64()
}

#[tokio::main]
async fn main() {
    let store = match measure::setting("LOGMILL_BENCH_S3", 0) {
        0 => ObjectStore::directory(),
        _ => ObjectStore::s3().await,
    };
    let mut cluster = Cluster::spread(PROGRAM, store, 3, SHARDS).await;
    for shard in 0..SHARDS {
        cluster.brokers[&0]
            .run(&format!("topic create t{shard} --shard-offset {shard}"))
            .await
            .ok();
    }
    let (mut killed, mut stopped) = (Vec::new(), Vec::new());
    for _ in 0..measure::setting("LOGMILL_BENCH_RUNS", 3) {
        killed.push(outage(&mut cluster, true).await);
        stopped.push(outage(&mut cluster, false).await);
    }
    let mut out = std::io::stdout().lock();
    for (signal, outages) in [("SIGKILL", killed), ("SIGTERM", stopped)] {
        let [median, least, most] = measure::median_and_range(&outages);
        writeln!(out, "outage after {signal}: {median:.2} s ({least:.2} to {most:.2})").unwrap();
    }
}
