//! The topics and deployments that an erasure of record keys applies to.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{DeploymentId, PartitionId, TopicId};

/// The topics and deployments that an erasure applies to. It can grow until the erasure is closed. It
/// has their IDs, so a later topic of the same name is not affected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureScope {
    /// The topics whose records with the keys are erased.
    pub topics: BTreeSet<TopicId>,
    /// The deployments that have or had one of `topics` as a source. Their state entries, timers,
    /// call histories and HTTP requests under the keys are erased too.
    pub readers: BTreeSet<DeploymentId>,
    /// The other deployments whose history has the keys: they write to one of `topics`, or use one
    /// as a table. They lose only those table rows, since their own record keys may mean something
    /// else: order 42 is not customer 42.
    pub writers_and_table_users: BTreeSet<DeploymentId>,
}

impl ErasureScope {
    /// Whether the erasure applies to the records of a partition.
    pub fn covers(&self, partition: PartitionId) -> bool {
        if partition.topic == TopicId::REQUESTS {
            return self.readers.contains(&DeploymentId(partition.index.into()));
        }
        self.topics.contains(&partition.topic)
    }

    /// Whether this scope erases at least everything that `other` does.
    pub fn includes(&self, other: &Self) -> bool {
        self.topics.is_superset(&other.topics)
            && self.readers.is_superset(&other.readers)
            && other.writers_and_table_users.iter().all(|id| self.affects(*id))
    }

    /// Whether the history of a deployment has the erased keys.
    pub fn affects(&self, deployment: DeploymentId) -> bool {
        self.readers.contains(&deployment) || self.writers_and_table_users.contains(&deployment)
    }

    /// Iterates over the deployments whose history has the erased keys.
    pub fn deployments(&self) -> impl Iterator<Item = DeploymentId> {
        self.readers.iter().chain(&self.writers_and_table_users).copied()
    }
}
