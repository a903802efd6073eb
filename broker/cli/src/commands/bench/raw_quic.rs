//! Measures QUIC without a broker, as a baseline. It sends *chunks* of a batch's size over loopback
//! to an in-process receiver that discards them, with the broker's and client's transport settings.
//! An *echo* is the round trip of one chunk and its response.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use logmill_client::{ConnectOptions, RawConnection, Trust};
use logmill_server::{RawEndpoint, Settings};
use logmill_task::TaskSet;
use quinn::{RecvStream, SendStream};

use super::latency::{Latencies, Tail};
use crate::Result;

/// Duration of the throughput measurement.
const THROUGHPUT_DURATION: Duration = Duration::from_millis(1000);
/// Maximum duration of the latency measurement.
const ECHO_DURATION: Duration = Duration::from_millis(500);
/// The number of echoes after which the latency measurement ends early.
const ECHOES_MAX: u32 = 2000;
/// The response to a chunk, about the size of an ack.
const RESPONSE: [u8; 64] = [0; 64];
const READ_BYTES_MAX: usize = 1 << 20;

/// The throughput and latency of QUIC without a broker.
#[derive(Debug, Clone, Copy)]
pub(super) struct RawQuic {
    /// The throughput over all connections, in MB/s.
    pub(super) mb_per_s: f64,
    /// The round-trip latency when one chunk is sent at a time.
    pub(super) echo: Option<Tail>,
}

/// Measures throughput on this number of connections, and then latency on one, by sending `chunk`
/// repeatedly.
pub(super) async fn measure(
    settings: &Settings,
    connections: u32,
    chunk: Bytes,
) -> Result<RawQuic> {
    let endpoint = RawEndpoint::on_loopback(settings)?;
    let trust = Trust::Fingerprint(endpoint.fingerprint().parse()?);
    let options = ConnectOptions::new(endpoint.address().to_string(), trust, "");
    let mut receiver = TaskSet::new("bench");
    receiver.spawn(serve(endpoint, chunk.len()));

    let mut open = Vec::with_capacity(connections as usize);
    for _ in 0..connections {
        open.push(RawConnection::open(&options).await?);
    }

    let mb_per_s = measure_throughput(&open, &chunk).await?;
    let echo = echo(&open[0], &chunk).await?.p50_and_p99();
    for connection in open {
        connection.close().await;
    }
    Ok(RawQuic { mb_per_s, echo })
}

/// Sends chunks on all connections at once for [`THROUGHPUT_DURATION`], and returns the MB/s.
async fn measure_throughput(connections: &[RawConnection], chunk: &Bytes) -> Result<f64> {
    let started = Instant::now();
    let mut flows: TaskSet<Result<u64>> = TaskSet::new("bench");
    for connection in connections {
        let (mut send, mut receive) = open(connection).await?;
        let chunk = chunk.clone();
        flows.spawn(async move {
            let sending = async {
                let mut bytes = 0;
                while started.elapsed() < THROUGHPUT_DURATION {
                    send.write_chunk(chunk.clone()).await?;
                    bytes += chunk.len() as u64;
                }
                send.finish()?;
                anyhow::Ok(bytes)
            };
            // The receiver closes its side after the last chunk.
            let receiving = async {
                while receive.read_chunk(READ_BYTES_MAX, true).await?.is_some() {}
                Ok(())
            };
            Ok(tokio::try_join!(sending, receiving)?.0)
        });
    }
    let mut bytes = 0;
    while let Some(flowed) = flows.join_next().await {
        bytes += flowed??;
    }
    Ok(bytes as f64 / 1e6 / started.elapsed().as_secs_f64())
}

/// Sends one chunk at a time, waits for each response, and returns the round-trip latencies.
async fn echo(connection: &RawConnection, chunk: &Bytes) -> Result<Latencies> {
    let (mut send, mut receive) = open(connection).await?;
    let mut latencies = Latencies::new();
    let started = Instant::now();
    let mut response = RESPONSE;
    for _ in 0..ECHOES_MAX {
        let sent = Instant::now();
        send.write_chunk(chunk.clone()).await.context("raw QUIC")?;
        receive.read_exact(&mut response).await.context("raw QUIC")?;
        latencies.record(sent.elapsed(), 1);
        if started.elapsed() >= ECHO_DURATION {
            break;
        }
    }
    Ok(latencies)
}

async fn open(connection: &RawConnection) -> Result<(SendStream, RecvStream)> {
    connection.quic().open_bi().await.context("raw QUIC")
}

/// Runs the receiver, which responds to every `chunk` bytes that arrive on a stream.
async fn serve(endpoint: RawEndpoint, chunk: usize) {
    let mut connections = TaskSet::new("bench");
    while let Some(connection) = endpoint.accept().await {
        connections.spawn(async move {
            let mut streams = TaskSet::new("bench");
            while let Ok((send, receive)) = connection.quic.accept_bi().await {
                streams.spawn(serve_stream(send, receive, chunk));
            }
        });
    }
}

/// Discards a stream's bytes, and sends a response for every `chunk` of them. Fails if the client
/// disconnects; the client reports the reason.
async fn serve_stream(
    mut send: SendStream,
    mut receive: RecvStream,
    chunk: usize,
) -> Result<(), anyhow::Error> {
    let mut bytes = 0;
    while let Some(read) = receive.read_chunk(READ_BYTES_MAX, true).await? {
        bytes += read.bytes.len();
        while bytes >= chunk {
            bytes -= chunk;
            send.write_all(&RESPONSE).await?;
        }
    }
    Ok(send.finish()?)
}

#[cfg(test)]
mod tests {
    use logmill_server::Config;

    use super::*;

    #[tokio::test]
    async fn measures_throughput_and_round_trip() {
        let settings = Settings::check(Config::new("unused".into())).unwrap();
        let measured = measure(&settings, 2, Bytes::from(vec![7; 10_000])).await.unwrap();
        assert!(measured.mb_per_s > 0.0);
        assert!(measured.echo.is_some_and(|echo| echo.p50 <= echo.p99 && echo.p99 > 0));
    }
}
