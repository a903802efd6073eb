//! The first exchange of a connection: the client authenticates with a [`Hello`], and the broker
//! replies with a [`Welcome`].
//!
//! A connection is for one *shard*, which is a part of a cluster's log that one broker owns. A
//! standalone broker has only shard 0.

use logmill_model::{Epoch, ShardId, TokenName};
use serde::{Deserialize, Serialize};

/// A client's first message. The broker serves no other stream before it has accepted it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("Hello({version:?}, {client:?})")]
pub struct Hello {
    /// The newest protocol version that the client implements: [`VERSION`](crate::VERSION).
    pub version: u32,
    /// The client's name for the broker's log, at most
    /// [`CLIENT_NAME_BYTES_MAX`](crate::limits::CLIENT_NAME_BYTES_MAX) bytes.
    pub client: String,
    /// The secret token with which the client authenticates.
    pub token: String,
    /// The shard that the connection is for.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub shard: ShardId,
}

/// The broker's reply to an accepted [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The protocol version of the connection: the lower of the client's and the broker's.
    pub version: u32,
    /// The version of the broker's software, such as `0.1.0`.
    pub server: String,
    /// The shard that the connection is for.
    pub shard: ShardId,
    /// The broker's epoch, which increases with each start.
    pub epoch: Epoch,
    /// The limits that the broker enforces on this connection.
    pub limits: Limits,
    /// The shard's owner, if it is another broker: the client connects there, and this connection
    /// is closed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<BrokerName>,
    /// The other shards of the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shards: Vec<ShardId>,
    /// The other brokers of the cluster, for failover.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub brokers: Vec<BrokerName>,
    /// The name of the client's token. `None` if the client is an operator, or is redirected to
    /// another [`owner`](Self::owner).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_name: Option<TokenName>,
}

/// A broker's address and certificate fingerprint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerName {
    /// The broker's address for clients, as `HOST:PORT`.
    pub address: String,
    /// The SHA-256 of the broker's TLS certificate, in hexadecimal.
    pub fingerprint: String,
}

/// The broker's limits for one client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Maximum size of a record's value in any topic, in bytes. A topic may accept less.
    pub record_bytes_max: u64,
    /// Maximum size of a batch of several records, in bytes.
    pub batch_bytes_max: u64,
    /// Maximum module size, in bytes.
    pub module_bytes_max: u64,
    /// Maximum number of streams that the connection may have open at once.
    pub streams_max: u32,
    /// Maximum size of unacknowledged batches on one produce stream, in bytes; above it the broker
    /// stops reading.
    pub produce_bytes_max: u64,
}
