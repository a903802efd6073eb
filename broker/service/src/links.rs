//! The streams between the brokers of a cluster, and the state that forwarding keeps about them.
//!
//! A *link* is a mutually authenticated connection between two brokers, and each forwarded request
//! takes one of its streams. A *forwarded stream* carries a client's own bytes. A *call* is a
//! request that a broker has decoded, and sends on for its client. A *shard* is a log with one
//! owning broker.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use logmill_engine::BrokerView;
use logmill_model::DeploymentName;
use logmill_wire::Protocol;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, watch};

use crate::shard::Shard;

/// Both directions of a stream between two brokers. Dropping it closes both.
pub trait LinkStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> LinkStream for T {}

/// A future that resolves to a new stream to another broker: the result of [`Links::open`].
pub type OpeningStream<'a> =
    Pin<Box<dyn Future<Output = std::io::Result<Box<dyn LinkStream>>> + Send + 'a>>;

/// The kind of traffic on a link. The requests between shards have links of their own, so that they
/// never queue behind those for clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Traffic {
    /// Forwarded streams and calls for clients. Their receiver may stop reading for any length of time.
    Clients,
    /// The requests between shards, which their receiver reads at once.
    Shards,
}

/// Mutually authenticated connections to the other brokers of a cluster.
pub trait Links: Send + Sync {
    /// Opens a stream to a broker, and connects to it first if necessary. Streams that are open or unread
    /// never block another one, whatever their number.
    fn open<'a>(&'a self, broker: &'a BrokerView, traffic: Traffic) -> OpeningStream<'a>;
}

/// A client's connection, as seen by the broker that accepted it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The client's address.
    pub address: SocketAddr,
    /// Whether the client connected to a loopback address of the broker.
    pub is_loopback: bool,
    /// Whether the client uses TLS.
    pub is_tls: bool,
    /// How often the client's request or connection has been forwarded; 0 at the broker that
    /// accepted it.
    pub hops: u8,
}

/// A stream that carries a client's HTTP request or TCP connection between two brokers.
pub struct ForwardedStream {
    /// The stream to the other broker.
    pub stream: Box<dyn LinkStream>,
    /// The client whose bytes the forwarded stream carries.
    pub origin: Origin,
    /// A guard that delays a shutdown. Keep it until the response has been delivered.
    pub in_flight: InFlight,
}

/// A guard for a forwarded request. While it exists, a shutdown waits for a moment, so that the
/// request can complete.
pub struct InFlight(
    #[expect(dead_code, reason = "counted while it lives")] pub(crate) watch::Receiver<()>,
);

/// The broker that serves a request.
pub enum Route {
    /// This broker serves the request, in this shard.
    Local(Arc<Shard>),
    /// Another broker serves the request, and waits for it on this forwarded stream.
    Remote(ForwardedStream),
}

/// The state that a broker needs to forward requests, and to serve forwarded ones.
#[derive(Default)]
pub(crate) struct Forwarding {
    /// The connections to the other brokers. Unset on a standalone broker, and during startup.
    pub(crate) links: OnceLock<Arc<dyn Links>>,
    /// The source of the metrics that the consoles of other brokers request. Unset during startup.
    pub(crate) history: OnceLock<HistorySource>,
    /// The channel to each protocol's listener, which serves the incoming forwarded streams of that protocol.
    pub(crate) listeners: Mutex<Vec<(Protocol, mpsc::Sender<ForwardedStream>)>>,
    /// Tracks the forwarded requests in flight: each [`InFlight`] guard is a receiver of this
    /// channel.
    pub(crate) in_flight: watch::Sender<()>,
}

/// A function that encodes this broker's recent metrics for the console, with the chart of a
/// deployment if one is given.
pub(crate) type HistorySource = Box<dyn Fn(Option<&DeploymentName>) -> Bytes + Send + Sync>;

impl Forwarding {
    pub(crate) fn listener(&self, protocol: Protocol) -> Option<mpsc::Sender<ForwardedStream>> {
        let listeners = self.listeners.lock();
        listeners
            .iter()
            .find(|(served, _)| *served == protocol)
            .map(|(_, listener)| listener.clone())
    }
}
