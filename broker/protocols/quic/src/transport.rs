//! The QUIC settings: tight limits until a client has authenticated with its *hello*, and wider
//! ones afterward.
//!
//! quinn's defaults suit a web server: 100 streams, unlimited flow-control *windows*, and 65,536
//! waiting handshakes of 10 MiB each. Here everything is limited until a client is authenticated.
//! Its windows then come from one budget for all clients. A *link* is a connection between two
//! brokers.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use logmill_service::Traffic;
use quinn::crypto::rustls::QuicServerConfig;
use quinn::{
    Connection, Endpoint, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, ServerConfig,
    TokioRuntime, TransportConfig, VarInt,
};
use quinn_proto::HashedConnectionIdGenerator;
use ring::hmac;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits;

/// Creates an endpoint on `socket`, which is bound to `address`. Given the `secret` of a previous
/// endpoint, it can send stateless resets for that endpoint's connections.
pub fn endpoint(
    tls: rustls::ServerConfig,
    secret: &hmac::Tag,
    socket: UdpSocket,
    address: SocketAddr,
) -> io::Result<Endpoint> {
    let is_loopback = address.ip().is_loopback();
    let config = server_config(tls, is_loopback)?;
    let mut endpoint = endpoint_config(secret);
    if is_loopback {
        let set = endpoint.max_udp_payload_size(limits::LOOPBACK_MTU);
        set.expect("the MTU is between 1,200 and 65,527");
    }
    Endpoint::new(endpoint, Some(config), socket, Arc::new(TokioRuntime))
}

/// Derives the endpoint's keys from `secret`, so that they survive a restart. A packet for an
/// unknown connection gets a stateless reset, which a client accepts only if it is signed with the
/// key that was in use when it connected. Only connection IDs that this broker could have issued
/// get a reset.
fn endpoint_config(secret: &hmac::Tag) -> EndpointConfig {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_ref());
    let ids = hmac::sign(&key, b"connection ids");
    let ids = ids.as_ref().first_chunk().copied().map_or(0, u64::from_le_bytes);
    let mut config = EndpointConfig::new(Arc::new(key));
    config
        .cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(ids)))
        .min_reset_interval(limits::RESET_INTERVAL);
    config
}

/// Creates quinn's settings for incoming connections, with the limits that apply before the hello.
pub fn server_config(tls: rustls::ServerConfig, is_loopback: bool) -> io::Result<ServerConfig> {
    let crypto = QuicServerConfig::try_from(tls);
    let crypto = crypto.map_err(io::Error::other)?;
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config
        .transport_config(Arc::new(before_hello(is_loopback)))
        .max_incoming(limits::INCOMING_MAX)
        .incoming_buffer_size(limits::INCOMING_BYTES_MAX)
        .incoming_buffer_size_total(limits::INCOMING_BYTES_TOTAL_MAX);
    Ok(config)
}

fn before_hello(is_loopback: bool) -> TransportConfig {
    let idle = IdleTimeout::try_from(limits::IDLE_TIMEOUT).expect("seconds fit 62 bits of ms");
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(limits::HELLO_STREAMS_MAX.into())
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None)
        // The stream window is fixed for the connection's life. At first, the connection's own
        // window is the smaller limit.
        .stream_receive_window(limits::STREAM_WINDOW_BYTES.into())
        .receive_window(limits::HELLO_WINDOW_BYTES.into())
        .send_window(limits::HELLO_WINDOW_BYTES.into())
        .max_idle_timeout(Some(idle))
        .keep_alive_interval(Some(limits::KEEP_ALIVE));
    if is_loopback {
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(limits::LOOPBACK_MTU);
        transport.initial_mtu(limits::LOOPBACK_MTU).mtu_discovery_config(Some(discovery));
    }
    transport
}

/// The transport settings of both ends of a link.
///
/// Only the streams have a receive window, since unread streams would use up the connection's
/// window, and stop all others. Like the buffers of sockets, their memory is bounded by the limits
/// on client connections.
pub(crate) fn link(traffic: Traffic, is_loopback: bool) -> Arc<TransportConfig> {
    let idle = IdleTimeout::try_from(limits::LINK_IDLE_TIMEOUT).expect("seconds fit 62 bits of ms");
    let window = match traffic {
        Traffic::Clients => limits::LINK_CLIENT_WINDOW_BYTES,
        Traffic::Shards => limits::STREAM_WINDOW_BYTES,
    };
    let mut transport = before_hello(is_loopback);
    transport
        .stream_receive_window(window.into())
        .receive_window(VarInt::MAX)
        .send_window(limits::LINK_SEND_WINDOW_BYTES.into())
        .max_idle_timeout(Some(idle))
        .keep_alive_interval(Some(limits::LINK_KEEP_ALIVE));
    Arc::new(transport)
}

/// The number of a client's buffers that may each grow to the size of its window: those for
/// received data, for data being sent, and for what its subscriptions have read ahead.
const WINDOWS: usize = 3;

/// The memory that all clients share for the part of their windows above the minimum.
#[derive(Debug, Clone)]
pub struct WindowBudget {
    spare: Arc<Semaphore>,
}

impl WindowBudget {
    /// Creates a budget of `bytes`.
    pub fn new(bytes: usize) -> Self {
        Self { spare: Arc::new(Semaphore::new(bytes.min(Semaphore::MAX_PERMITS))) }
    }

    /// Returns the largest window size that fits in the budget, and the permit for its memory. The
    /// minimum size needs no permit.
    fn take(&self) -> (u32, Option<OwnedSemaphorePermit>) {
        for window in limits::WINDOW_BYTES {
            let extra = WINDOWS as u32 * (window - limits::WINDOW_BYTES_MIN);
            if let Ok(permit) = Arc::clone(&self.spare).try_acquire_many_owned(extra) {
                return (window, Some(permit));
            }
        }
        (limits::WINDOW_BYTES_MIN, None)
    }

    /// Raises the limits of an authenticated client. Returns its window size and a permit to hold
    /// for the lifetime of the connection.
    pub fn widen(&self, connection: &Connection) -> (u32, Option<OwnedSemaphorePermit>) {
        let (window, permit) = self.take();
        connection.set_receive_window(window.into());
        connection.set_send_window(window.into());
        connection.set_max_concurrent_bi_streams(limits::STREAMS_CREDIT.into());
        (window, permit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_shrink_with_more_clients_and_stay_within_the_budget() {
        let bytes = 64 << 20;
        let clients = 100;
        let budget = WindowBudget::new(bytes);
        let windows: Vec<_> = (0..clients).map(|_| budget.take()).collect();
        let total: usize = windows
            .iter()
            .map(|(window, _)| WINDOWS * (window - limits::WINDOW_BYTES_MIN) as usize)
            .sum();
        assert!(total <= bytes, "{total}");
        assert_eq!(windows[0].0, limits::WINDOW_BYTES[0]);
        assert_eq!(windows[clients - 1].0, limits::WINDOW_BYTES_MIN);
        assert!(windows.is_sorted_by_key(|(window, _)| std::cmp::Reverse(*window)));
        drop(windows);
        assert_eq!(budget.take().0, limits::WINDOW_BYTES[0]);
    }
}
