//! Cluster metadata for clients.

use logmill_model::{Offset, ShardId};
use serde::{Deserialize, Serialize};

/// The brokers that share a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterDescription {
    /// The cluster's id.
    pub cluster: String,
    /// The live brokers.
    pub brokers: Vec<BrokerDescription>,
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
}

/// A step in moving a topic to another shard. The client drives the steps and copies the records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MoveStep {
    /// In the source shard: allows the topic to be copied.
    Begin,
    /// In the target shard: creates the topic, hidden from clients.
    Receive {
        /// The source shard.
        from: ShardId,
    },
    /// In the source shard: stops accepting records.
    Seal,
    /// In the target shard: makes the complete topic visible to clients.
    Finish {
        /// The start offset of each partition.
        starts: Vec<Offset>,
    },
    /// In the source shard: deletes the topic.
    End,
}
