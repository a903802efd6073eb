//! Queries of module state, and their results.

use bytes::Bytes;
use logmill_model::{DeploymentName, TopicName};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

/// A query for a deployment's module state.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StateQuery {
    /// The deployment.
    pub name: DeploymentName,
    /// Only lanes of this topic.
    pub topic: Option<TopicName>,
    /// Only lanes of partitions with this number.
    pub partition: Option<u32>,
    /// Only this key.
    pub key: Option<String>,
    /// Only entries after this key.
    pub after: Option<StateKey>,
    /// Maximum number of entries.
    pub max: u32,
}

impl StateQuery {
    /// All of a deployment's state, up to the broker's own limit per reply.
    pub fn all(name: DeploymentName) -> Self {
        Self { name, topic: None, partition: None, key: None, after: None, max: u32::MAX }
    }
}

/// A key in the state of a lane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateKey {
    /// The lane's topic.
    pub topic: TopicName,
    /// The lane's partition.
    pub partition: u32,
    /// The module's key.
    pub key: String,
}

/// A key in the state of a lane, and its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateEntry {
    /// The key.
    #[serde(flatten)]
    pub place: StateKey,
    /// The value.
    pub value: Bytes,
}
