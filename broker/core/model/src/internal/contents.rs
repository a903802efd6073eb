//! What the shards of a cluster tell each other through the store.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::TokenRecord;
use crate::{ModuleDigest, Offset, TokenName, TopicName};

/// The metadata that a shard publishes. It reaches the others even while no link between their brokers works.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardContents {
    /// The tokens. Controller shard only.
    pub tokens: BTreeMap<TokenName, TokenRecord>,
    /// The end of its catalog, from which other shards learn that theirs is outdated. Controller shard only.
    pub revision: Offset,
    /// The recent offsets of its partitions, from which the controller shard computes the lag of groups.
    pub offsets: BTreeMap<TopicName, BTreeMap<u32, Range<Offset>>>,
    /// The modules of all active versions, which every broker compiles ahead of a failover.
    /// Controller shard only.
    pub modules: BTreeSet<ModuleDigest>,
}
