//! The metadata that the shards of a cluster exchange through the object store.
//!
//! The *controller shard* is shard 0. It holds the authoritative catalog of topics and deployments,
//! the tokens and the consumer groups.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::TokenRecord;
use crate::{ModuleDigest, Offset, TokenName, TopicName};

/// The metadata that a shard publishes in the object store. It reaches the other shards even while
/// their brokers cannot connect to each other.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardContents {
    /// The access tokens by name. Only the controller shard publishes them.
    pub tokens: BTreeMap<TokenName, TokenRecord>,
    /// The end offset of the catalog, from which other shards learn that their copy is outdated.
    /// Only the controller shard publishes it.
    pub revision: Offset,
    /// The recent offset ranges of the shard's partitions, by topic and partition. The controller
    /// shard computes the lag of consumer groups from them.
    pub offsets: BTreeMap<TopicName, BTreeMap<u32, Range<Offset>>>,
    /// The modules of all active deployment versions, which every broker compiles ahead of a
    /// failover. Only the controller shard publishes them.
    pub modules: BTreeSet<ModuleDigest>,
}
