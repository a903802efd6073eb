//! How fast single records are produced over HTTP, next to as many connections over QUIC.
//!
//! ```text
//! cargo bench -p logmill-benches --bench http
//! ```
//!
//! Both use one broker in turn, `LOGMILL_BENCH_RUNS` times (5), with one record in flight on each connection. Prints the
//! medians and their ratio.
#![expect(clippy::unwrap_used, reason = "a bench fails as a test does")]

use std::io::Write as _;
use std::time::Instant;

use logmill_benches::measure;
use logmill_tests::{Broker, DataDir, Program};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

const PROGRAM: Program = Program::new(env!("CARGO_BIN_EXE_logmill-bench-broker"));
/// Connections, and the records of all of them.
const CASES: [(usize, usize); 3] = [(1, 5_000), (50, 60_000), (200, 100_000)];
const SIZE: usize = 100;

async fn quic(broker: &Broker, (connections, records): (usize, usize)) -> f64 {
    let line = format!(
        "bench produce --connections {connections} --in-flight 1 --records {records} --batch 1 --size {SIZE}"
    );
    broker.json::<serde_json::Value>(&line).await["records_per_s"].as_f64().unwrap()
}

async fn http(broker: &Broker, (connections, records): (usize, usize)) -> f64 {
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
            let mut answer = Vec::with_capacity(1024);
            for _ in 0..records / connections {
                stream.write_all(request.as_bytes()).await.unwrap();
                answer.clear();
                // Only the end of the body has a brace.
                while !answer.ends_with(b"}") {
                    assert!(stream.read_buf(&mut answer).await.unwrap() > 0);
                }
                assert!(answer.starts_with(b"HTTP/1.1 200"));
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
    for case in CASES {
        let broker = Broker::start_on(PROGRAM, &DataDir::new()).await;
        broker.create_topic("t", 1).await;
        let mut over_quic = Vec::new();
        let mut over_http = Vec::new();
        for _ in 0..runs {
            over_quic.push(quic(&broker, case).await);
            over_http.push(http(&broker, case).await);
        }
        let [quic, http] = [over_quic, over_http].map(|rates| measure::middle(&rates)[0]);
        writeln!(out, "{:11}   {quic:14.0}   {http:14.0}   {:5.2}", case.0, http / quic).unwrap();
    }
}
