//! A broker's interface to the other brokers of its cluster.
//!
//! A cluster keeps its data in a shared object *store*, divided into *shards*. Each shard is one
//! log, and has one owning broker at a time. Brokers publish their state in periodic *heartbeats*.
//! A shard's *contents* are the facts that it publishes to the other shards, such as its tokens and
//! end offsets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use logmill_model::internal::ShardContents;
use logmill_model::{ClusterId, Epoch, ShardId};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::{EssentialTasks, LogStore, TaskFuture};

/// One broker's view of a cluster of brokers that share logs. Each log has one owner at a time.
pub trait Cluster: fmt::Debug + Send + Sync {
    /// The cluster's id.
    fn id(&self) -> ClusterId;

    /// The number of shards. Fixed when the cluster is created.
    fn shard_count(&self) -> u16;

    /// Advertises this broker's address and starts its heartbeat, which makes it eligible for
    /// shards. The future completes once the other brokers can see this one. It never does if one
    /// of the tasks that it spawns in `tasks` panics first.
    fn join(
        self: Arc<Self>,
        broker: BrokerAddress,
        tasks: &EssentialTasks,
    ) -> TaskFuture<'static, ()>;

    /// Advertises the fingerprint of this broker's renewed certificate, from its next heartbeat on.
    fn set_fingerprint(&self, fingerprint: String);

    /// The live brokers, including this one.
    fn brokers(&self) -> watch::Receiver<Vec<BrokerView>>;

    /// The dead brokers, and the shards without an owner.
    fn health(&self) -> ClusterHealth;

    /// Marks a broker as drained, or removes that mark. A drained broker hands off its shards, and
    /// takes none while another broker can. Returns `false` if the store did not confirm the
    /// change.
    fn set_drained(&self, broker: u32, is_drained: bool) -> TaskFuture<'_, bool>;

    /// Whether `token` is the SHA-256 of a token that a broker of this cluster has created.
    fn accepts(&self, token: &[u8; 32]) -> bool;

    /// Subscribes to the shards that are assigned to this broker. The broker must open the log of a
    /// newly assigned shard, and close and [release](Self::release) the log of one that is no
    /// longer assigned.
    fn assigned(&self) -> watch::Receiver<BTreeSet<ShardId>>;

    /// The store of a shard's log.
    fn store(&self, shard: ShardId) -> Arc<dyn LogStore>;

    /// Removes the records that this broker has cached on its disk for a shard that it no longer
    /// owns. The shard's new owner cannot delete them.
    fn clear_cache(&self, _shard: ShardId) -> TaskFuture<'_, std::io::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Waits until no former owner of a shard can still serve reads from it. Call this after
    /// opening its log.
    fn settled(&self, shard: ShardId) -> TaskFuture<'_, ()>;

    /// Publishes the contents of a shard that this broker owns, with the `epoch` in which it opened
    /// the shard's log. Other brokers see them about a second later.
    fn publish(&self, shard: ShardId, epoch: Epoch, contents: ShardContents);

    /// The contents of each shard, as last published by its owner.
    fn contents(&self) -> watch::Receiver<Arc<Contents>>;

    /// Whether the shared store has responded within the last few seconds.
    fn is_reachable(&self) -> bool;

    /// Reports evidence about the health of this broker or a peer that the store cannot provide.
    fn observe(&self, observation: Observation);

    /// The reason why this broker cannot serve its shards at the moment; `None` if it can. Such an
    /// *impaired* broker hands its shards off if another one is healthy.
    fn impairment(&self) -> Option<Impairment>;

    /// Announces that this broker no longer owns a shard.
    fn release(&self, shard: ShardId) -> TaskFuture<'_, ()>;

    /// Announces that this broker is shutting down, and waits until the other brokers know. It
    /// keeps its shards until they are released.
    fn leave(&self) -> TaskFuture<'_, ()>;
}

/// A fact that a broker has found out about its own health, or about a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Observation {
    /// This broker failed to open the shard.
    OpenFailed(ShardId),
    /// A write to this broker's data directory has failed, or is overdue.
    DataDirectoryFailed,
    /// The ID of a peer that did not respond to the latest probe, although another peer did. `None`
    /// clears an earlier report.
    UnreachablePeer(Option<u32>),
    /// A peer has responded that it sees no heartbeats of this broker.
    DeclaredDead,
}

/// The reason why a running broker cannot serve a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Impairment {
    /// Heartbeats, or the reads and writes of a shard, are slow or fail.
    #[error("requests to the cluster's store are slow or fail")]
    Store,
    /// The directory of the broker's caches is full, read-only or stalled.
    #[error("the data directory is not writable")]
    DataDirectory,
    /// Peers that reach each other cannot reach this broker.
    #[error("the other brokers cannot reach this one at its advertised address")]
    Isolated,
    /// The last attempt to open a shard has failed.
    #[error("a shard failed to open")]
    OpenFailed,
}

/// The published contents of each shard, such as its tokens and end offsets.
pub type Contents = BTreeMap<ShardId, ShardContents>;

/// A broker's advertised addresses and credential hashes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerAddress {
    /// `HOST:PORT` for Logmill's clients.
    pub quic: String,
    /// `HOST:PORT` for Kafka's clients.
    pub kafka: Option<String>,
    /// `HOST:PORT` for health checks and metrics.
    pub http: String,
    /// The SHA-256 of the broker's TLS certificate, in hexadecimal.
    pub fingerprint: String,
    /// The SHA-256 of the access token that the broker has created, in hexadecimal; `None` if it
    /// has created none.
    pub token: Option<String>,
    /// The credential with which the broker authenticates its connections (links) to other brokers;
    /// `None` for a standalone broker.
    pub link: Option<LinkCredential>,
    /// The ID of the key with which the broker encrypts secrets; `None` if it has no such key.
    pub secrets_key: Option<String>,
}

/// The public half of the credentials with which a broker process authenticates to other brokers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkCredential {
    /// The SHA-256 of the certificate that the broker presents when it accepts a connection from
    /// another broker, in hexadecimal.
    pub fingerprint: String,
    /// The SHA-256 of the secret that the broker sends when it connects to another broker, in
    /// hexadecimal.
    pub secret_hash: String,
}

/// A live broker, as the local broker sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerView {
    /// The broker's ID, which is unique in the cluster and stays the same across restarts.
    pub id: u32,
    pub address: BrokerAddress,
    /// The shards that the broker owns, or is opening.
    pub shards: BTreeSet<ShardId>,
    /// Whether the broker is shutting down.
    pub is_leaving: bool,
    /// Whether an operator has drained the broker, so that it takes shards only if no other broker
    /// can.
    pub is_drained: bool,
    /// Whether the broker has missed a heartbeat, so that its shards are about to be taken over.
    pub is_suspect: bool,
    /// Whether this is the local broker.
    pub is_self: bool,
}

/// The failures that one broker observes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterHealth {
    pub dead: Vec<DeadBroker>,
    /// The shards that no live broker owns.
    pub unowned: BTreeSet<ShardId>,
}

/// A broker whose heartbeats stopped without a clean shutdown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadBroker {
    pub id: u32,
    pub address: BrokerAddress,
    /// How long the observer has seen no new heartbeat.
    pub silent: Duration,
}
