//! The throughput of a producer through the tunnel, compared with UDP.
//!
//! ```text
//! cargo bench -p logmill-benches --bench tunnel
//! ```
//!
//! One client sends random records of 1 KiB to one broker. The two ways take turns, and each round gives
//! one ratio. `LOGMILL_BENCH_TURNS` sets the number of rounds.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use logmill_benches::measure;
use logmill_client::{Client, ConnectOptions, RecordBatch, Trust};
use logmill_tests::{Broker, Program, Rng, record};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

const PROGRAM: Program = Program::new(env!("CARGO_BIN_EXE_logmill-bench-broker"));
const BATCH_RECORDS: u64 = 256;
/// The delay in each direction of the slow path.
const DELAY: Duration = Duration::from_millis(25);
/// The most packets or reads that wait for their delay.
const DELAYED_MAX: usize = 100_000;

#[tokio::main]
async fn main() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create t --retention-bytes 1GiB").await.ok();
    let quic: SocketAddr = broker.connection().address.parse().unwrap();
    let http: SocketAddr = broker.connection().http.as_ref().unwrap().parse().unwrap();
    let (slow_quic, slow_http) = (delay_udp(quic).await, delay_tcp(http).await);

    for (label, direct, tunnel, records) in [
        ("http", quic, format!("http://{http}"), 256_000),
        ("https", quic, format!("https://{http}"), 256_000),
        ("https with a round trip of 50 ms", slow_quic, format!("https://{slow_http}"), 64_000),
    ] {
        let connect = async |address: String| {
            let trust = Trust::Fingerprint(broker.connection().fingerprint);
            Client::connect(ConnectOptions::new(address, trust, broker.token())).await.unwrap()
        };
        compare(label, [connect(direct.to_string()).await, connect(tunnel).await], records).await;
    }
}

/// Produces with a direct client and a tunneled one in turns, and prints their rates.
async fn compare(label: &str, clients: [Client; 2], records: u64) {
    let mut rng = Rng::from_seed(1);
    let mut value = || Vec::from_iter((0..128).flat_map(|_| rng.number().to_le_bytes()));
    let batch = Vec::from_iter((0..BATCH_RECORDS).map(|_| record("k", value())));
    let batch = RecordBatch::from_records(&batch).unwrap();

    let mut rates = [Vec::new(), Vec::new()];
    for round in 0..measure::setting("LOGMILL_BENCH_TURNS", 9) {
        for at in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
            let producer = clients[at].producer("t".parse().unwrap()).await.unwrap();
            let started = Instant::now();
            for _ in 0..records / BATCH_RECORDS {
                // The flush returns the outcome.
                drop(producer.send_batch(0, batch.clone()).await.unwrap());
            }
            producer.flush().await.unwrap();
            rates[at].push(records as f64 / started.elapsed().as_secs_f64());
        }
    }

    let ratios =
        Vec::from_iter(rates[0].iter().zip(&rates[1]).map(|(direct, tunnel)| tunnel / direct));
    let [median, low, high] = measure::median_and_range(&ratios);
    let [direct, tunnel] = rates.map(|rates| measure::median_and_range(&rates)[0]);
    let line = format!(
        "{label}: {tunnel:.0} ÷ {direct:.0} records/s = {median:.2} ({low:.2} to {high:.2})"
    );
    let mut out = std::io::stdout().lock();
    writeln!(out, "{line}").unwrap();
}

/// Returns an address whose datagrams reach `server` after the delay. It serves one client.
async fn delay_udp(server: SocketAddr) -> SocketAddr {
    let bind = async || Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let (front, back) = (bind().await, bind().await);
    let address = front.local_addr().unwrap();
    back.connect(server).await.unwrap();

    let has_client = Arc::new(OnceLock::new());
    for (from, to) in [(Arc::clone(&front), Arc::clone(&back)), (back, front)] {
        // As on a real path, a burst must not overflow the relay.
        rustix::net::sockopt::set_socket_recv_buffer_size(&*from, 16 << 20).unwrap();
        let (sender, mut waiting) = mpsc::channel::<(Instant, Vec<u8>)>(DELAYED_MAX);
        let has_client = Arc::clone(&has_client);
        tokio::spawn(async move {
            let mut buffer = vec![0; 65_536];
            while let Ok((length, source)) = from.recv_from(&mut buffer).await {
                // The first datagram of all comes from the client.
                if has_client.set(()).is_ok() {
                    from.connect(source).await.unwrap();
                }
                sender.send((Instant::now() + DELAY, buffer[..length].to_vec())).await.unwrap();
            }
        });
        tokio::spawn(async move {
            while let Some((due, datagram)) = waiting.recv().await {
                sleep_until(due).await;
                // A datagram that cannot be sent is lost.
                let _ = to.send(&datagram).await;
            }
        });
    }
    address
}

/// Returns an address whose connections reach `server` after the delay.
async fn delay_tcp(server: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let [client, server] =
                [client, TcpStream::connect(server).await.unwrap()].map(|stream| {
                    stream.set_nodelay(true).unwrap();
                    stream.into_split()
                });
            delay_bytes(client.0, server.1);
            delay_bytes(server.0, client.1);
        }
    });
    address
}

fn delay_bytes(mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
    let (sender, mut waiting) = mpsc::channel::<(Instant, Vec<u8>)>(DELAYED_MAX);
    tokio::spawn(async move {
        let mut buffer = vec![0; 65_536];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            sender.send((Instant::now() + DELAY, buffer[..length].to_vec())).await.ok()?;
        }
        Some(())
    });
    tokio::spawn(async move {
        while let Some((due, bytes)) = waiting.recv().await {
            sleep_until(due).await;
            to.write_all(&bytes).await.ok()?;
        }
        Some(())
    });
}
