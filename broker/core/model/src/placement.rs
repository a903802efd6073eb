//! The rule that assigns partitions to the shards of a cluster.

use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

/// The shards that hold the partitions of a topic. The placement is fixed when the topic is
/// created.
///
/// Among `N` shards, partition `p` of a spread topic is in shard `(p + shard_offset) % N`. A
/// standalone broker is one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The shard of partition 0, modulo the number of shards. The default is 0.
    pub shard_offset: u16,
    /// Whether the partitions are distributed over the shards, which is the default. If not, all
    /// are in the shard of partition 0.
    pub spread: bool,
}

impl Default for Placement {
    fn default() -> Self {
        Self { shard_offset: 0, spread: true }
    }
}

/// The [`Placement`] that a client requests for a topic. The broker chooses the fields that are
/// `None`.
#[skip_serializing_none]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PlacementRequest {
    /// The requested shard of partition 0, modulo the number of shards.
    pub shard_offset: Option<u16>,
    /// Whether the client wants the partitions distributed over the shards.
    pub spread: Option<bool>,
}

impl PlacementRequest {
    /// Returns the requested placement, with `defaults` for the fields that are `None`.
    #[must_use]
    pub fn or(self, defaults: Placement) -> Placement {
        Placement {
            shard_offset: self.shard_offset.unwrap_or(defaults.shard_offset),
            spread: self.spread.unwrap_or(defaults.spread),
        }
    }
}
