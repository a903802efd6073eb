//! Throughput of a webhook to a receiver on the same machine, and latency from commit to arrival at
//! half that load.
//!
//! ```text
//! cargo bench -p logmill-benches --bench outbox
//! ```
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use logmill_client::Client;
use logmill_tests::{Broker, Program, Receiver, Reply, record, within};
use tokio::sync::Mutex;

const PROGRAM: Program = Program::new(env!("CARGO_BIN_EXE_logmill-bench-broker"));
const RECORDS: usize = 50_000;
/// Records per second while latency is measured: a light load, and half the target load.
const RATES: [u32; 2] = [250, 2_500];
const SECONDS: u32 = 5;

#[tokio::main]
async fn main() {
    let mut out = std::io::stdout();
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 4).await;
    let client = broker.client().await;
    let url = receiver.url("/");
    let create = format!("webhook create w --on in --url {url} --allow-private");
    broker.run(&create).await.ok();

    let started = Instant::now();
    produce(&client, RECORDS).await;
    let mut arrived = receiver.ledger.subscribe();
    within("all records arrive", arrived.wait_for(|requests| requests.len() >= RECORDS))
        .await
        .unwrap();
    let per_s = RECORDS as f64 / started.elapsed().as_secs_f64();
    writeln!(out, "{per_s:.0} requests/s").unwrap();
    for rate in RATES {
        let latencies = latencies(&client, &receiver, rate).await;
        let quantile = |fraction: f64| latencies[(latencies.len() as f64 * fraction) as usize];
        let p50 = quantile(0.5);
        let p99 = quantile(0.99);
        writeln!(out, "at {rate}/s, from ack to arrival: p50 {p50:?}, p99 {p99:?}").unwrap();
    }
}

/// Latency from ack to arrival of each record, sorted.
async fn latencies(client: &Client, receiver: &Receiver, rate: u32) -> Vec<Duration> {
    receiver.ledger.send_replace(Default::default());
    let acked = Arc::new(Mutex::new(Vec::new()));
    let mut interval = tokio::time::interval(Duration::from_secs(1) / rate);
    let producer = client.producer("in".parse().unwrap()).await.unwrap();
    let count = rate * SECONDS;
    for id in 0..count {
        interval.tick().await;
        let delivery = producer.send(record(&id.to_string(), id.to_string())).await.unwrap();
        let acked = Arc::clone(&acked);
        tokio::spawn(async move {
            delivery.wait().await.unwrap();
            acked.lock().await.push((id, Instant::now()));
        });
    }
    let mut at = vec![None; count as usize];
    for request in receiver.received(count as usize).await {
        at[request.body.parse::<usize>().unwrap()].get_or_insert(request.at);
    }
    let acked = acked.lock().await;
    let latencies = acked
        .iter()
        .filter_map(|(id, acked)| Some(at[*id as usize]?.saturating_duration_since(*acked)));
    let mut latencies: Vec<Duration> = latencies.collect();
    latencies.sort_unstable();
    latencies
}

async fn produce(client: &Client, count: usize) {
    let producer = client.producer("in".parse().unwrap()).await.unwrap();
    for id in 0..count {
        drop(producer.send(record(&id.to_string(), id.to_string())).await.unwrap());
    }
    producer.flush().await.unwrap();
}
