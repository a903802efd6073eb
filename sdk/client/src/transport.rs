//! The QUIC settings and the socket of a client's connection.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{
    AsyncUdpSocket, ClientConfig, ConnectionId, Endpoint, EndpointConfig, IdleTimeout,
    MtuDiscoveryConfig, Runtime as _, TokioRuntime, TransportConfig, VarInt,
};
use tokio::sync::SetOnce;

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
/// The size of datagrams on loopback and in a tunnel, in bytes. It doubles the throughput compared with Ethernet's
/// size, whereas at 8,952 bytes the throughput collapses.
const LARGE_MTU: u16 = 4096;

const _: () = assert!(LARGE_MTU <= logmill_wire::tunnel::DATAGRAM_BYTES_MAX);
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

/// A signal that a path can no longer carry datagrams. Only a tunnel ever gives it.
pub(crate) type Lost = Arc<SetOnce<()>>;

/// The way by which the datagrams of one connection reach a broker.
#[derive(Debug)]
pub(crate) struct Path {
    pub(crate) endpoint: Endpoint,
    /// The address of the other end, which for a tunnel may be a proxy.
    pub(crate) remote: SocketAddr,
    pub(crate) kind: PathKind,
    pub(crate) lost: Lost,
}

/// The kind of a [`Path`], which determines the size of its datagrams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PathKind {
    /// UDP on this machine, which carries large datagrams from the start.
    Loopback,
    /// UDP to another machine.
    Network,
    /// A tunnel. It carries large datagrams, but the broker's relay may not be able to pass them on.
    Tunnel,
}

impl Path {
    /// Opens a UDP socket for a connection to this address.
    pub(crate) fn udp(remote: SocketAddr) -> io::Result<Self> {
        let any: IpAddr = match remote {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = TokioRuntime.wrap_udp_socket(UdpSocket::bind((any, 0))?)?;
        let is_loopback = remote.ip().to_canonical().is_loopback();
        Self::new(socket, remote, if is_loopback { PathKind::Loopback } else { PathKind::Network })
    }

    /// Creates a path with a socket whose datagrams all go to `remote`.
    pub(crate) fn new(
        socket: Arc<dyn AsyncUdpSocket>,
        remote: SocketAddr,
        kind: PathKind,
    ) -> io::Result<Self> {
        let mut config = EndpointConfig::default();
        if kind != PathKind::Network {
            config.max_udp_payload_size(LARGE_MTU).expect("4096 is between 1200 and 65,527");
        }
        let endpoint =
            Endpoint::new_with_abstract_socket(config, None, socket, Arc::new(TokioRuntime))?;
        Ok(Self { endpoint, remote, kind, lost: Lost::default() })
    }
}

/// Creates the QUIC configuration for a connection on this kind of path.
pub(crate) fn client_config(
    tls: rustls::ClientConfig,
    path: PathKind,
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
    if path != PathKind::Network {
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(LARGE_MTU);
        transport.mtu_discovery_config(Some(discovery));
    }
    if path == PathKind::Loopback {
        transport.initial_mtu(LARGE_MTU);
    }

    let mut config = ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport));
    config.initial_dst_cid_provider(Arc::new(|| ConnectionId::new(&random_id())));
    Ok(config)
}
