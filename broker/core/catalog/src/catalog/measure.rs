//! The quantities outside the catalog on which the plan for a change depends, such as the number of
//! records that it would delete.
//!
//! The planner asks for a [`Measure`], and the engine collects its value from the shards.

use std::collections::BTreeSet;

use logmill_model::internal::ResourceName;
use logmill_model::{DeploymentName, ShardId, TopicName};
use serde::{Deserialize, Serialize};

use super::Catalog;

/// A quantity of a topic or deployment, of which each shard has a part. The total is the sum of the
/// parts, and is 0 for a resource that does not exist.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Measure {
    /// A quantity of the topic with this name.
    Topic(TopicName, TopicMeasure),
    /// A quantity of the deployment with this name.
    Deployment(DeploymentName, DeploymentMeasure),
}

/// A quantity of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TopicMeasure {
    /// The number of records that the topic stores.
    Records,
    /// The number of delayed records that wait to be appended to the topic.
    Delayed,
    /// The number of forwarding queues that still hold records for the topic, on their way from
    /// another shard.
    InTransit,
    /// The number of the topic's records that these retention limits would remove now.
    Beyond {
        /// The limit on the age of records, in milliseconds, or `None` for no limit.
        time_ms: Option<u64>,
        /// The limit on the size of a partition, in bytes, or `None` for no limit.
        bytes: Option<u64>,
        /// Whether the limits spare the records that a deployment has not processed.
        waits: bool,
    },
    /// The first offset of a partition that these retention limits would keep now, if they waited
    /// for no deployment.
    FirstKept {
        /// The number of the partition.
        partition: u32,
        /// The limit on the age of records, in milliseconds, or `None` for no limit.
        time_ms: Option<u64>,
        /// The limit on the size of the partition, in bytes, or `None` for no limit.
        bytes: Option<u64>,
    },
    /// The number of transactional Kafka producers that have recently written to the topic.
    TransactionalProducers,
    /// The number of shards that remember explicit idempotency keys of the topic.
    WithExplicitKeys,
}

/// A quantity of a deployment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DeploymentMeasure {
    /// The number of records of this source topic that have no outcome yet.
    Lag(TopicName),
    /// The number of records of this source topic that have made HTTP calls, and have no outcome
    /// yet.
    WaitingCalls(TopicName),
    /// The size of the module state in the lanes of this source topic, in bytes.
    StateBytes(TopicName),
    /// The number of the deployment's lanes that have more than this many bytes of state.
    LanesAbove(u64),
    /// The number of shards in which the deployment has written module state.
    WithState,
    /// The number of shards in which the deployment has claimed idempotency keys.
    WithClaims,
    /// The number of shards that keep superseded module state for longer than this many
    /// milliseconds. `None` stands for the broker's default.
    WithHistoryBeyond(Option<u64>),
    /// The number of a stream module's lanes whose clocks have advanced.
    StartedClocks,
    /// The number of the deployment's dead letters that have been neither redriven nor purged.
    DeadLetters,
}

impl Measure {
    /// Returns the shards that may have a part of this quantity.
    pub fn shards(&self, catalog: &Catalog) -> BTreeSet<ShardId> {
        let name = match self {
            Self::Topic(name, TopicMeasure::Delayed | TopicMeasure::InTransit) => {
                let mut writers = catalog.shards_affected_by(&ResourceName::Topic(name.clone()));
                writers.insert(ShardId::CONTROLLER);
                return writers;
            }
            Self::Topic(name, _) => ResourceName::Topic(name.clone()),
            Self::Deployment(name, _) => ResourceName::Deployment(name.clone()),
        };
        BTreeSet::from_iter(catalog.shards_of(&name))
    }
}
