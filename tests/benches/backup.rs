//! What a standalone broker uploads for a backup after 1 % of new data, compared with its first one.
//!
//! ```text
//! cargo bench -p logmill-benches --bench backup
//! ```
//!
//! It needs SeaweedFS. A relay in front of that counts the bytes, including those of HTTP.
//! `LOGMILL_BENCH_BYTES` sets the size of the log, which is 512 MiB by default.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use logmill_benches::measure;
use logmill_client::Client;
use logmill_tests::{Broker, ObjectStore, Program, Rng, Setup, record};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

const PROGRAM: Program = Program::new(env!("CARGO_BIN_EXE_logmill-bench-broker"));
const RECORD_BYTES: u64 = 1024;

#[tokio::main]
async fn main() {
    let store = ObjectStore::s3().await;
    let uploaded = Arc::new(AtomicU64::new(0));
    let relay = count_uploads(store.address().unwrap(), Arc::clone(&uploaded)).await;
    let mut variables = store.variables();
    // The last value of a variable applies.
    variables.push(("AWS_ENDPOINT_URL".to_owned(), format!("http://{relay}")));
    let broker = Broker::start_with(PROGRAM, Setup { variables, ..Setup::default() }).await;
    broker.create_topic("t", 4).await;

    let client = broker.client().await;
    let mut rng = Rng::from_seed(1);
    let records = measure::setting("LOGMILL_BENCH_BYTES", 512 << 20) / RECORD_BYTES;
    let mut full = None;
    for added in [records, records / 100, records / 100, records / 100] {
        produce(&client, added, &mut rng).await;
        let started = Instant::now();
        client.admin().backup(store.url()).await.unwrap();
        let bytes = uploaded.swap(0, Relaxed);
        let ratio = bytes as f64 / *full.get_or_insert(bytes) as f64;
        let took = started.elapsed();
        let mut out = std::io::stdout().lock();
        writeln!(out, "{added} new records: {bytes} bytes in {took:.1?}, ratio {ratio:.4}")
            .unwrap();
    }
}

/// Produces records of random bytes, which cannot be compressed.
async fn produce(client: &Client, count: u64, rng: &mut Rng) {
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    for number in 0..count {
        let value = Vec::from_iter((0..RECORD_BYTES / 8).flat_map(|_| rng.number().to_le_bytes()));
        // The flush returns the outcome.
        drop(producer.send(record(&number.to_string(), value)).await.unwrap());
    }
    producer.flush().await.unwrap();
}

/// Returns the address of a relay to `server`, which adds the bytes of all requests to `uploaded`.
async fn count_uploads(server: SocketAddr, uploaded: Arc<AtomicU64>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (mut from_client, mut to_client) = client.into_split();
            let (mut from_server, mut to_server) =
                TcpStream::connect(server).await.unwrap().into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
            let uploaded = Arc::clone(&uploaded);
            tokio::spawn(async move {
                let mut buffer = vec![0; 65_536];
                while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
                    uploaded.fetch_add(length as u64, Relaxed);
                    to_server.write_all(&buffer[..length]).await.unwrap();
                }
            });
        }
    });
    address
}
