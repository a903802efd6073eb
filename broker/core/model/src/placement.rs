//! The rule that assigns partitions to the shards of a cluster.

use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

/// Where the partitions of a topic are. It is fixed when the topic is created.
///
/// Among `N` shards, partition `p` is in shard `(p + shard_offset) % N`. A standalone broker is one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// Selects the shard of partition 0. The default is 0.
    pub shard_offset: u16,
    /// If false, all partitions are in the shard of partition 0. The default is true.
    pub spread: bool,
}

impl Default for Placement {
    fn default() -> Self {
        Self { shard_offset: 0, spread: true }
    }
}

/// The [`Placement`] that a client requests for a topic. The broker chooses the fields that are None.
#[skip_serializing_none]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PlacementRequest {
    /// See [`Placement::shard_offset`].
    pub shard_offset: Option<u16>,
    /// See [`Placement::spread`].
    pub spread: Option<bool>,
}

impl PlacementRequest {
    /// The requested placement, with `defaults` for the fields that are None.
    #[must_use]
    pub fn or(self, defaults: Placement) -> Placement {
        Placement {
            shard_offset: self.shard_offset.unwrap_or(defaults.shard_offset),
            spread: self.spread.unwrap_or(defaults.spread),
        }
    }
}
