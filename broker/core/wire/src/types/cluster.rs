//! The description of a cluster's brokers, as `cluster.status` returns it.
//!
//! The cluster's log is divided into *shards*, each of which one broker owns at a time.

use logmill_model::ShardId;
use serde::{Deserialize, Serialize};

/// The brokers of a cluster, and the shards that each owns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterDescription {
    /// The cluster's ID.
    pub cluster: String,
    /// The live brokers.
    pub brokers: Vec<BrokerDescription>,
    /// The brokers whose heartbeats stopped without a clean shutdown.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dead: Vec<DeadBrokerDescription>,
    /// The shards that no live broker owns.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unowned_shards: Vec<ShardId>,
}

impl ClusterDescription {
    /// Finds a live broker by its ID, its address for clients or its HTTP address. Returns `None`
    /// if none matches, or if several do because one has just replaced another.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<&BrokerDescription> {
        let mut matching = self.brokers.iter().filter(|broker| {
            name.parse::<u32>() == Ok(broker.id) || broker.address == name || broker.http == name
        });
        let first = matching.next()?;
        if matching.next().is_some() { None } else { Some(first) }
    }
}

/// A broker whose heartbeats stopped without a clean shutdown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadBrokerDescription {
    /// The broker's ID.
    pub id: u32,
    /// The broker's last `HOST:PORT` for clients.
    pub address: String,
    /// The broker's last `HOST:PORT` for health checks and metrics.
    pub http: String,
    /// The time for which the responding broker has seen no new heartbeat of this one, in
    /// milliseconds.
    pub silent_ms: u64,
}

/// A live broker of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerDescription {
    /// The broker's ID.
    pub id: u32,
    /// The broker's `HOST:PORT` for clients of the native protocol.
    pub address: String,
    /// The broker's `HOST:PORT` for health checks and metrics.
    pub http: String,
    /// The broker's `HOST:PORT` for Kafka clients, if it has a Kafka listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kafka: Option<String>,
    /// The shards that the broker owns.
    pub shards: Vec<ShardId>,
    /// Whether the broker is shutting down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_leaving: bool,
    /// Whether an operator has drained the broker, so that it takes shards only if no other broker
    /// can.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_drained: bool,
}
