//! The quantities outside the catalog on which a plan depends.

use std::collections::BTreeSet;

use logmill_model::internal::ResourceName;
use logmill_model::{DeploymentName, ShardId, TopicName};
use serde::{Deserialize, Serialize};

use super::Catalog;

/// A quantity of which each shard has a part. The parts add up, and that of a missing resource is 0.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Measure {
    /// One of a topic.
    Topic(TopicName, TopicMeasure),
    /// One of a deployment.
    Deployment(DeploymentName, DeploymentMeasure),
}

/// A quantity of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TopicMeasure {
    /// Its stored records.
    Records,
    /// The records that are delayed for it.
    Delayed,
    /// The forwarding queues that have records for it.
    InTransit,
    /// The records that these limits of retention would remove now.
    Beyond {
        /// The age, in milliseconds.
        time_ms: Option<u64>,
        /// The size of a partition.
        bytes: Option<u64>,
    },
    /// The transactional Kafka producers that have recently written to it.
    TransactionalProducers,
}

/// A quantity of a deployment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DeploymentMeasure {
    /// The records of a source that have no outcome.
    Lag(TopicName),
    /// The records of a source that have made HTTP calls and have no outcome yet.
    WaitingCalls(TopicName),
    /// The bytes of state in the lanes of a source.
    StateBytes(TopicName),
    /// The lanes with more than this many bytes of state.
    LanesAbove(u64),
    /// The shards in which it has written state.
    WithState,
    /// The shards in which it has claims.
    WithClaims,
    /// The shards that keep older state than this history would, in milliseconds. None is the broker's default.
    WithHistoryBeyond(Option<u64>),
    /// The lanes whose clocks have moved.
    StartedClocks,
    /// Its open dead letters.
    DeadLetters,
}

impl Measure {
    /// The shards that may have a part.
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
