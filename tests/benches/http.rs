//! Throughput of single records over HTTP, compared with as many connections over QUIC.
//!
//! ```text
//! cargo bench -p logmill-benches --bench http
//! ```
//!
//! The two alternate on one broker, `LOGMILL_BENCH_RUNS` times (5), with one record in flight per
//! connection. Prints the medians and their ratio.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::io::Write as _;
use std::time::Instant;

use logmill_benches::measure;
use logmill_tests::{Broker, DataDir, Program};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

const PROGRAM: Program = Program::new(env!("CARGO_BIN_EXE_logmill-bench-broker"));
/// Number of connections and total number of records.
const CASES: [(usize, usize); 3] = [(1, 5_000), (50, 60_000), (200, 100_000)];
const SIZE: usize = 100;

async fn quic(broker: &Broker, connections: usize, records: usize) -> f64 {
    let line = format!(
        "bench produce --connections {connections} --in-flight 1 --records {records} --batch 1 --size {SIZE}"
    );
    broker.json::<serde_json::Value>(&line).await["records_per_s"].as_f64().unwrap()
}

async fn http(broker: &Broker, connections: usize, records: usize) -> f64 {
    let address = broker.connection().http.clone().unwrap();
    let token = broker.token();
    let value = "x".repeat(SIZE);
    let request = format!(
        "POST /topics/t/records HTTP/1.1\r\nhost: {address}\r\nauthorization: Bearer {token}\r\ncontent-length: {SIZE}\r\n\r\n{value}"
    );
    let mut clients = JoinSet::new();
    let mut open = Vec::new();
    for _ in 0..connections {
        let stream = TcpStream::connect(&address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        open.push(stream);
    }
    let started = Instant::now();
    for mut stream in open {
        let request = request.clone();
        clients.spawn(async move {
            let mut response = Vec::with_capacity(1024);
            for _ in 0..records / connections {
                stream.write_all(request.as_bytes()).await.unwrap();
                response.clear();
                // Only the end of the body has a brace.
                while !response.ends_with(b"}") {
                    assert!(stream.read_buf(&mut response).await.unwrap() > 0);
                }
                assert!(response.starts_with(b"HTTP/1.1 200"));
            }
        });
    }
    clients.join_all().await;
    records as f64 / started.elapsed().as_secs_f64()
}

#[tokio::main]
async fn main() {
    let runs = measure::setting("LOGMILL_BENCH_RUNS", 5);
    let mut out = std::io::stdout().lock();
    writeln!(out, "connections   QUIC records/s   HTTP records/s   ratio").unwrap();
    for (connections, records) in CASES {
        let broker = Broker::start_on(PROGRAM, &DataDir::new()).await;
        broker.create_topic("t", 1).await;
        let mut over_quic = Vec::new();
        let mut over_http = Vec::new();
        for _ in 0..runs {
            over_quic.push(quic(&broker, connections, records).await);
            over_http.push(http(&broker, connections, records).await);
        }
        let [quic, http] = [over_quic, over_http].map(|rates| measure::median_and_range(&rates)[0]);
        writeln!(out, "{connections:11}   {quic:14.0}   {http:14.0}   {:5.2}", http / quic)
            .unwrap();
    }
}
