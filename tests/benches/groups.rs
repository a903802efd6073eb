//! Time to assign 1000 partitions to a group of 100 members, and memory per idle Kafka connection.
//!
//! ```text
//! cargo bench -p logmill-benches --bench groups
//! ```
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::io::Write as _;
use std::time::{Duration, Instant};

use logmill_client::{GroupState, SubscribeOptions};
use logmill_tests::{Broker, Program, pause, until};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const PROGRAM: Program = Program::new(env!("CARGO_BIN_EXE_logmill-bench-broker"));
const MEMBERS: usize = 100;
const PARTITIONS: u32 = 1000;
const CONNECTIONS: u64 = 500;

#[tokio::main]
async fn main() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders", PARTITIONS).await;
    let mut clients = Vec::new();
    for _ in 0..MEMBERS {
        clients.push(broker.client().await);
    }
    let started = Instant::now();
    let mut members = Vec::new();
    for client in &clients {
        let options = SubscribeOptions::new("orders".parse().unwrap());
        let options = options.group("mailers".parse().unwrap());
        members.push(client.subscribe(options).await.unwrap());
    }
    let admin = broker.admin().await;
    until("the group is stable", async || {
        let group = admin.group("mailers".parse().unwrap()).await.ok()?;
        let assigned = group.members.iter().map(|member| member.partitions.len());
        let is_even = group.members.len() == MEMBERS && assigned.clone().all(|count| count == 10);
        (is_even && group.state == GroupState::Stable).then_some(())
    })
    .await;
    let mut out = std::io::stdout().lock();
    writeln!(out, "{MEMBERS} members share {PARTITIONS} partitions after {:?}", started.elapsed())
        .unwrap();
    drop((members, clients));

    let broker = Broker::start(PROGRAM).await;
    let before = logmill_tests::memory_of(broker.id()).0;
    let mut idle = Vec::new();
    for _ in 0..CONNECTIONS {
        let address = broker.connection().kafka.clone().unwrap();
        let mut stream = TcpStream::connect(address).await.unwrap();
        // ApiVersions, version 0.
        stream.write_all(b"\0\0\0\x0a\0\x12\0\0\0\0\0\x07\xff\xff").await.unwrap();
        stream.read_u32().await.unwrap();
        idle.push(stream);
    }
    pause(Duration::from_secs(1)).await;
    let grown = logmill_tests::memory_of(broker.id()).0.saturating_sub(before);
    writeln!(out, "an idle Kafka connection takes {} KB", grown / CONNECTIONS / 1000).unwrap();
}
