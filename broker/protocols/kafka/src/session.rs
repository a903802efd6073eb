//! The protocol state of one connection.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use logmill_model::ShardId;
use logmill_service::{BrokerView, Caller, MemoryPermit, Peer, ScramExchange, ScramHash, Shard};
use tokio::sync::{Mutex, watch};

use crate::backlog::Backlog;
use crate::requests::Retries;

/// The broker ID of a standalone broker.
const BROKER: i32 = 1;
/// Requests that need at most this much memory, such as heartbeats, are not charged to the client's
/// memory budget, so they never wait for it.
const UNCHARGED_BYTES_MAX: usize = 2048;

/// A broker of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Node {
    /// The stable broker ID.
    pub id: i32,
    /// The advertised host.
    pub host: String,
    /// The advertised port.
    pub port: u16,
    /// Whether this is the local broker.
    pub is_self: bool,
    /// The shards that the broker owns.
    pub shards: BTreeSet<ShardId>,
}

/// A pending response. Yields `None` if the client expects no response.
pub type ResponseFuture = Pin<Box<dyn Future<Output = Option<Frame>> + Send>>;

/// An encoded response.
pub struct Frame {
    /// The response, with its length prefix.
    pub bytes: Bytes,
    /// The memory permit, held until the response has been sent.
    pub memory: Option<MemoryPermit>,
}

/// The protocol state of one Kafka connection, which maps request bytes to response bytes.
pub struct Session {
    /// The client as the service sees it: its address and memory budgets.
    pub(crate) peer: Peer,
    /// A shard that this broker serves for as long as the connection lasts. Used to authenticate
    /// the client.
    pub(crate) home: Arc<Shard>,
    /// The authenticated client. `None` until the client has authenticated, unless anonymous access
    /// is enabled.
    pub(crate) caller: watch::Sender<Option<Caller>>,
    /// Whether the client has authenticated with a token. If so, reauthentication cannot change its
    /// principal.
    pub(crate) has_token: bool,
    /// The host and port at which clients reach the broker.
    pub(crate) address: (String, u16),
    /// The client ID from the latest request.
    pub(crate) client: String,
    /// The estimated memory that the current request takes after decoding, in bytes.
    pub(crate) request_bytes: usize,
    /// The memory permit for the current request and its response. `None` if they need too little
    /// to be charged.
    pub(crate) reserved: Option<MemoryPermit>,
    /// Whether the next frame holds SASL credentials without a request header, as it does after
    /// SaslHandshake v0.
    pub(crate) expects_raw_credentials: bool,
    /// The partitions in which the client is behind.
    pub(crate) backlog: Backlog,
    /// The partitions whose produced batches the client must retry. Shared with the pending
    /// responses to Produce requests.
    pub(crate) retries: Arc<Mutex<Retries>>,
    /// The topics that store no records, and whose fetches on this connection have already been
    /// logged as a warning.
    pub(crate) route_only_topics: BTreeSet<String>,
    /// The hash of the SCRAM mechanism that the client has selected. `None` means SASL PLAIN.
    pub(crate) scram: Option<ScramHash>,
    /// The SCRAM authentication in progress, between the client's first and final message.
    pub(crate) scram_exchange: Option<Box<ScramExchange>>,
}

impl Session {
    /// Creates the session of a new connection, with anonymous access if that is enabled. `home` is
    /// a shard that this broker serves, and `address` is the host and port at which the client
    /// reaches the broker.
    #[must_use]
    pub fn new(peer: Peer, home: Arc<Shard>, address: (String, u16)) -> Self {
        Self {
            caller: watch::Sender::new(peer.anonymous(&home)),
            has_token: false,
            peer,
            home,
            address,
            client: String::new(),
            request_bytes: 0,
            reserved: None,
            expects_raw_credentials: false,
            backlog: Backlog::default(),
            retries: Arc::default(),
            route_only_topics: BTreeSet::new(),
            scram: None,
            scram_exchange: None,
        }
    }

    pub(crate) fn caller(&self) -> Caller {
        self.caller.borrow().clone().expect("other requests are rejected before authentication")
    }

    /// Whether the client has authenticated. Anonymous access counts, if it is enabled.
    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        self.caller.borrow().is_some()
    }

    /// Waits until the client's memory budget covers the current request and a response of
    /// `response_bytes`. Requests before authentication are small, and are not charged.
    pub(crate) async fn reserve(&mut self, response_bytes: usize) {
        let bytes = self.request_bytes + response_bytes;
        if bytes > UNCHARGED_BYTES_MAX && self.is_authenticated() {
            self.reserved.get_or_insert_with(|| self.peer.responses.permit()).grow(bytes, 0).await;
        }
        if let Some(reserved) = &mut self.reserved {
            reserved.shrink(bytes);
        }
    }

    /// Waits until the client's memory budget covers the current request and a response of
    /// `response_bytes` whose records have yet to be read.
    pub(crate) async fn reserve_for_read(&mut self, response_bytes: usize) {
        let bytes = self.request_bytes + response_bytes;
        if bytes > UNCHARGED_BYTES_MAX {
            if self.request_bytes <= UNCHARGED_BYTES_MAX {
                // An earlier attempt of this request may have left a permit beyond the budget.
                self.reserved = None;
            }
            self.reserved
                .get_or_insert_with(|| self.peer.responses.permit())
                .grow_for_read(bytes)
                .await;
        }
    }

    /// Releases the memory that was reserved for a response, and reserves only that of the current
    /// request.
    pub(crate) async fn release_response(&mut self) {
        self.reserved = None;
        self.reserve(0).await;
    }

    /// Returns the brokers to advertise to the client. If this broker is standalone, or the client
    /// has not authenticated, that is only this broker, at the address at which the client reaches
    /// it.
    pub(crate) fn nodes(&self) -> Vec<Node> {
        let node = |broker: BrokerView| {
            let (host, port) = split_host(broker.address.kafka.as_deref()?)?;
            Some(Node {
                id: broker.id.cast_signed(),
                host,
                port,
                is_self: broker.is_self,
                shards: broker.shards,
            })
        };
        let nodes: Vec<_> = self.peer.service.brokers().into_iter().filter_map(node).collect();
        if self.is_authenticated() && nodes.iter().any(|node| node.is_self) {
            return nodes;
        }

        let (host, port) = self.address.clone();
        let shards = BTreeSet::from([self.home.id()]);
        vec![Node { id: BROKER, host, port, is_self: true, shards }]
    }
}

/// Splits `HOST:PORT`, and removes the brackets of an IPv6 host. Returns `None` if the host is
/// empty or the port is invalid.
pub fn split_host(text: &str) -> Option<(String, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (!host.is_empty()).then_some((host.to_owned(), port.parse().ok()?))
}
