//! How close producing comes to a bare pipe: QUIC, checksum, write, `fdatasync`, ack, and no broker.
//!
//! ```text
//! cargo bench -p logmill-benches --bench pipe
//! ```
//!
//! Each case alternates between the pipe and `logmill bench produce`, `LOGMILL_BENCH_RUNS` times
//! (5). Prints the medians and their ratio. `LOGMILL_BENCH_DIR` selects the disk, and
//! `LOGMILL_BENCH_CASES` limits the number of cases.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use logmill_benches::measure::{self, RawDisk};
use logmill_client::{ConnectOptions, RawConnection, Trust};
use logmill_server::{Config, RawEndpoint, Settings};
use quinn::{RecvStream, SendStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;

/// The size of an ack.
const ACK: usize = 32;
/// The size of the CRC-32C that precedes each chunk.
const CRC: usize = 4;

#[derive(Clone, Copy)]
struct Case {
    connections: usize,
    in_flight: usize,
    records: usize,
    batch: usize,
    size: usize,
}

const fn case(
    connections: usize,
    in_flight: usize,
    records: usize,
    batch: usize,
    size: usize,
) -> Case {
    Case { connections, in_flight, records, batch, size }
}

const CASES: [Case; 6] = [
    case(1, 1, 5_000, 1, 100),
    case(50, 1, 60_000, 1, 100),
    case(200, 1, 100_000, 1, 100),
    case(1, 200, 200_000, 1, 100),
    case(1, 32, 400_000, 256, 1024),
    case(1, 32, 4_000_000, 1000, 100),
];

#[derive(Clone, Copy)]
struct Rate {
    records_per_s: f64,
    p50_us: f64,
}

/// A chunk to be made durable.
type Job = (Bytes, oneshot::Sender<()>);

/// Group commit: writes all pending chunks, syncs once, and acks them.
fn write_groups(dir: &Path, jobs: &Receiver<Job>) {
    let mut disk = RawDisk::new(dir);
    while let Ok(first) = jobs.recv() {
        let group: Vec<Job> = std::iter::once(first).chain(jobs.try_iter()).collect();
        match group.as_slice() {
            [(chunk, _)] => disk.write(chunk, 1),
            all => disk
                .write(&all.iter().flat_map(|(chunk, _)| chunk).copied().collect::<Vec<u8>>(), 1),
        };
        for (_, durable) in group {
            durable.send(()).unwrap();
        }
    }
}

async fn serve(endpoint: RawEndpoint, chunk: usize, jobs: SyncSender<Job>) {
    let mut streams = JoinSet::new();
    while let Some(connection) = endpoint.accept().await {
        let jobs = jobs.clone();
        streams.spawn(async move {
            let (send, receive) = connection.quic.accept_bi().await.unwrap();
            serve_stream(send, receive, chunk, jobs).await;
            connection.quic.closed().await;
        });
    }
}

/// Verifies each chunk and acks it, in order, once it is durable.
async fn serve_stream(
    mut send: SendStream,
    mut receive: RecvStream,
    chunk: usize,
    jobs: SyncSender<Job>,
) {
    let (queue, mut durable) = tokio::sync::mpsc::channel::<oneshot::Receiver<()>>(1024);
    let acking = tokio::spawn(async move {
        while let Some(first) = durable.recv().await {
            let _ = first.await;
            let mut acks = vec![0; ACK];
            while let Ok(mut next) = durable.try_recv() {
                if next.try_recv().is_err() {
                    send.write_all(&acks).await.unwrap();
                    acks.clear();
                    let _ = next.await;
                }
                acks.extend([0; ACK]);
            }
            send.write_all(&acks).await.unwrap();
        }
    });
    let mut buffer = BytesMut::new();
    // An error means that the client has received all acks and disconnected.
    while let Ok(Some(read)) = receive.read_chunk(1 << 20, true).await {
        buffer.extend_from_slice(&read.bytes);
        while buffer.len() >= CRC + chunk {
            let frame = buffer.split_to(CRC + chunk).freeze();
            let crc = u32::from_le_bytes(frame[..CRC].try_into().unwrap());
            assert_eq!(crc32c::crc32c(&frame[CRC..]), crc);
            let (sender, receiver) = oneshot::channel();
            jobs.send((frame.slice(CRC..), sender)).unwrap();
            queue.send(receiver).await.unwrap();
        }
    }
    drop(queue);
    acking.await.unwrap();
}

async fn pipe(case: Case, dir: &Path) -> Rate {
    let batch = measure::batch(case.batch, case.size + 28);
    let chunk = batch.bytes().len();
    let frame: Bytes = [&batch.crc().to_le_bytes()[..], batch.bytes()].concat().into();
    let settings = Settings::check(Config::new(dir.to_owned())).unwrap();
    let endpoint = RawEndpoint::on_loopback(&settings).unwrap();
    let trust = Trust::Fingerprint(endpoint.fingerprint().parse().unwrap());
    let options = ConnectOptions::new(endpoint.address().to_string(), trust, "");
    let (jobs, queue) = sync_channel(4096);
    let disk_dir = dir.to_owned();
    let writer = std::thread::spawn(move || write_groups(&disk_dir, &queue));
    let server = tokio::spawn(serve(endpoint, chunk, jobs));
    let mut open = Vec::new();
    for _ in 0..case.connections {
        open.push(RawConnection::open(&options).await.unwrap());
    }
    let batches = case.records / case.batch / case.connections;
    let started = Instant::now();
    let mut clients = JoinSet::new();
    for connection in open {
        let frame = frame.clone();
        clients.spawn(async move {
            let (mut send, mut receive) = connection.quic().open_bi().await.unwrap();
            let slots = Arc::new(Semaphore::new(case.in_flight));
            let (sent, mut acks) = tokio::sync::mpsc::channel(case.in_flight);
            let receiving = tokio::spawn(async move {
                let mut latencies = Vec::new();
                let mut ack = [0; ACK];
                while let Some((since, _slot)) = acks.recv().await {
                    receive.read_exact(&mut ack).await.unwrap();
                    let since: Instant = since;
                    latencies.push(since.elapsed());
                }
                latencies
            });
            for _ in 0..batches {
                let slot = Arc::clone(&slots).acquire_owned().await.unwrap();
                sent.send((Instant::now(), slot)).await.unwrap();
                send.write_chunk(frame.clone()).await.unwrap();
            }
            drop(sent);
            let latencies = receiving.await.unwrap();
            send.finish().unwrap();
            (latencies, connection)
        });
    }
    let mut latencies = Vec::<Duration>::new();
    let mut closing = JoinSet::new();
    let mut elapsed = Duration::ZERO;
    while let Some(done) = clients.join_next().await {
        let (client_latencies, connection) = done.unwrap();
        latencies.extend(client_latencies);
        elapsed = started.elapsed();
        closing.spawn(connection.close());
    }
    closing.join_all().await;
    server.abort();
    let _ = server.await;
    writer.join().unwrap();
    latencies.sort_unstable();
    Rate {
        records_per_s: (batches * case.batch * case.connections) as f64 / elapsed.as_secs_f64(),
        p50_us: latencies[latencies.len() / 2].as_secs_f64() * 1e6,
    }
}

fn broker(case: Case, dir: &Path) -> Rate {
    let Case { connections, in_flight, records, batch, size } = case;
    let mut command = Command::new(env!("CARGO_BIN_EXE_logmill-bench-broker"));
    command.args(["bench", "produce", "-o", "json", "--data"]).arg(dir);
    for (flag, value) in [
        ("--connections", connections),
        ("--in-flight", in_flight),
        ("--records", records),
        ("--batch", batch),
        ("--size", size),
    ] {
        command.args([flag.to_owned(), value.to_string()]);
    }
    let done = command.stderr(std::process::Stdio::inherit()).output().unwrap();
    let report: serde_json::Value = serde_json::from_slice(&done.stdout).unwrap();
    let number = |value: &serde_json::Value| value.as_f64().unwrap();
    Rate {
        records_per_s: number(&report["records_per_s"]),
        p50_us: number(&report["latency_us"]["p50"]),
    }
}

#[tokio::main]
async fn main() {
    let runs = measure::setting("LOGMILL_BENCH_RUNS", 5);
    let cases = usize::try_from(measure::setting("LOGMILL_BENCH_CASES", 99)).unwrap();
    let mut out = std::io::stdout().lock();
    writeln!(out, "connections  in flight  batch  size   pipe records/s  p50 µs   broker records/s  p50 µs   ratio").unwrap();
    for case in CASES.into_iter().take(cases) {
        let mut pipes = Vec::new();
        let mut brokers = Vec::new();
        for _ in 0..runs {
            let dir = measure::dir(env!("CARGO_TARGET_TMPDIR"));
            pipes.push(pipe(case, dir.path()).await);
            let dir = measure::dir(env!("CARGO_TARGET_TMPDIR"));
            brokers.push(broker(case, dir.path()));
        }
        let median = |rates: &[Rate], field: fn(&Rate) -> f64| {
            measure::median_and_range(&rates.iter().map(field).collect::<Vec<_>>())[0]
        };
        let [pipe, broker] =
            [&pipes, &brokers].map(|rates| median(rates, |rate| rate.records_per_s));
        let [pipe_us, broker_us] =
            [&pipes, &brokers].map(|rates| median(rates, |rate| rate.p50_us));
        let Case { connections, in_flight, batch, size, .. } = case;
        writeln!(out, "{connections:11}  {in_flight:9}  {batch:5}  {size:4}   {pipe:14.0}  {pipe_us:6.0}   {broker:16.0}  {broker_us:6.0}   {:5.2}", broker / pipe).unwrap();
    }
}
