//! The streams between the brokers of a cluster, and the state that forwarding keeps about them.
//!
//! A *link* is a mutually authenticated connection between two brokers, and each forwarded request
//! takes one of its streams. A *tunnel* is a stream that carries a client's own bytes. A *call* is a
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

/// The result of [`Links::open`].
pub type OpeningStream<'a> =
    Pin<Box<dyn Future<Output = std::io::Result<Box<dyn LinkStream>>> + Send + 'a>>;

/// What a link carries. Shards have links of their own, so that they never queue behind clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Traffic {
    /// Tunnels and calls, whose receiver may stop reading for any time.
    Clients,
    /// The requests between shards, which are read at once.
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
    /// Whether it connected to a loopback address.
    pub is_loopback: bool,
    /// Whether it uses TLS.
    pub is_tls: bool,
    /// How often the request has been forwarded.
    pub hops: u8,
}

/// A stream that carries a client's HTTP request or TCP connection between two brokers.
pub struct Tunnel {
    /// The stream.
    pub stream: Box<dyn LinkStream>,
    /// The client.
    pub origin: Origin,
    /// Keep this until the response has been delivered.
    pub in_flight: InFlight,
}

/// Delays the shutdown for a moment, so that a forwarded request can complete.
pub struct InFlight(
    #[expect(dead_code, reason = "counted while it lives")] pub(crate) watch::Receiver<()>,
);

/// The broker that serves a request.
pub enum Route {
    /// This broker, on this shard.
    Local(Arc<Shard>),
    /// Another broker, which waits for the request.
    Remote(Tunnel),
}

/// The state of forwarding.
#[derive(Default)]
pub(crate) struct Forwarding {
    pub(crate) links: OnceLock<Arc<dyn Links>>,
    pub(crate) history: OnceLock<HistorySource>,
    /// The listeners that serve incoming tunnels.
    pub(crate) listeners: Mutex<Vec<(Protocol, mpsc::Sender<Tunnel>)>>,
    /// Has a receiver for each request in flight.
    pub(crate) in_flight: watch::Sender<()>,
}

/// A function that encodes this broker's recent metrics for the console, with the chart of a
/// deployment if one is given.
pub(crate) type HistorySource = Box<dyn Fn(Option<&DeploymentName>) -> Bytes + Send + Sync>;

impl Forwarding {
    pub(crate) fn listener(&self, protocol: Protocol) -> Option<mpsc::Sender<Tunnel>> {
        let listeners = self.listeners.lock();
        listeners
            .iter()
            .find(|(served, _)| *served == protocol)
            .map(|(_, listener)| listener.clone())
    }
}
