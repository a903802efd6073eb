//! Cluster metadata for clients.

use logmill_model::ShardId;
use serde::{Deserialize, Serialize};

/// The brokers that share a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterDescription {
    /// The cluster's id.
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
    /// Finds a live broker by its ID, its address for clients or its HTTP address. If several match,
    /// because one has just replaced another, there is no result.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<&BrokerDescription> {
        let mut found = self.brokers.iter().filter(|broker| {
            name.parse::<u32>() == Ok(broker.id) || broker.address == name || broker.http == name
        });
        found.next().filter(|_| found.next().is_none())
    }
}

/// A broker that has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadBrokerDescription {
    /// The broker's id.
    pub id: u32,
    /// Its last `HOST:PORT` for clients.
    pub address: String,
    /// Its last `HOST:PORT` for health checks and metrics.
    pub http: String,
    /// How long the responding broker has seen no new heartbeat, in milliseconds.
    pub silent_ms: u64,
}

/// A broker of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerDescription {
    /// The broker's id.
    pub id: u32,
    /// `HOST:PORT` for clients.
    pub address: String,
    /// `HOST:PORT` for health checks and metrics.
    pub http: String,
    /// `HOST:PORT` for Kafka clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kafka: Option<String>,
    /// The shards that it owns.
    pub shards: Vec<ShardId>,
    /// Whether the broker is shutting down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_leaving: bool,
    /// Whether the broker takes shards only if no other broker can.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_drained: bool,
}
