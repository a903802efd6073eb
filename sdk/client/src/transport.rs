//! The QUIC settings and the UDP socket of a client's connection.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{
    ClientConfig, ConnectionId, Endpoint, EndpointConfig, IdleTimeout, MtuDiscoveryConfig,
    TokioRuntime, TransportConfig, VarInt,
};

use crate::Error;

/// The interval between QUIC keep-alive packets. A restarted broker responds to one with a
/// stateless reset.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(1);
/// QUIC's idle timeout: both ends close a connection after this long without a packet.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The round-trip time that a handshake assumes. Lost packets are retransmitted after three times
/// this, with the interval doubling each time.
const INITIAL_RTT: Duration = Duration::from_millis(50);
/// Receive window per stream, in bytes.
const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// Receive window of the connection, in bytes.
pub(crate) const WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// Send window, in bytes.
const SEND_WINDOW_BYTES: u64 = 16 * 1024 * 1024;
/// The size of datagrams on loopback, in bytes. It doubles the throughput compared with Ethernet's
/// size, whereas at 8,952 bytes the throughput collapses.
const LOOPBACK_MTU: u16 = 4096;

const _: () = assert!(STREAM_WINDOW_BYTES < WINDOW_BYTES);
const _: () = assert!(KEEP_ALIVE.as_secs() * 2 < IDLE_TIMEOUT.as_secs());

/// Returns 16 random bytes from the operating system. A generator in memory would give forked
/// processes the same IDs.
pub(crate) fn random_id() -> [u8; 16] {
    let mut id = [0; 16];
    let source = rustls::crypto::ring::default_provider().secure_random;
    source.fill(&mut id).expect("TLS needs the same source of random bytes");
    id
}

fn is_loopback(remote: SocketAddr) -> bool {
    remote.ip().to_canonical().is_loopback()
}

/// Creates a socket for a connection to this address.
pub(crate) fn endpoint(remote: SocketAddr) -> Result<Endpoint, Error> {
    let failed = |error: std::io::Error| Error::Options(format!("cannot open a socket: {error}"));
    let any: IpAddr = match remote {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let mut config = EndpointConfig::default();
    if is_loopback(remote) {
        config.max_udp_payload_size(LOOPBACK_MTU).expect("4096 is between 1200 and 65,527");
    }
    let socket = UdpSocket::bind((any, 0)).map_err(failed)?;
    Endpoint::new(config, None, socket, Arc::new(TokioRuntime)).map_err(failed)
}

/// Creates the QUIC configuration for a connection to this address.
pub(crate) fn client_config(
    tls: rustls::ClientConfig,
    remote: SocketAddr,
) -> Result<ClientConfig, Error> {
    let crypto = QuicClientConfig::try_from(tls)
        .map_err(|error| Error::Options(format!("cannot configure TLS: {error}")))?;
    let idle = IdleTimeout::try_from(IDLE_TIMEOUT).expect("seconds fit 62 bits of ms");

    let mut transport = TransportConfig::default();
    transport
        // Only clients open streams.
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None)
        .stream_receive_window(STREAM_WINDOW_BYTES.into())
        .receive_window(WINDOW_BYTES.into())
        .send_window(SEND_WINDOW_BYTES)
        .initial_rtt(INITIAL_RTT)
        .max_idle_timeout(Some(idle))
        .keep_alive_interval(Some(KEEP_ALIVE));
    if is_loopback(remote) {
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(LOOPBACK_MTU);
        transport.initial_mtu(LOOPBACK_MTU).mtu_discovery_config(Some(discovery));
    }

    let mut config = ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport));
    config.initial_dst_cid_provider(Arc::new(|| ConnectionId::new(&random_id())));
    Ok(config)
}
