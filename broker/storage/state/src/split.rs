//! Grows a cluster by *splitting* it: divides the logs of `N` stopped shards among a multiple of
//! `N` new shards.
//!
//! Partitions are placed by their number modulo the number of shards. So the new shard `s` needs
//! only the data of its *parent*, the old shard `s % N`. Nothing is merged, so IDs, offsets, times
//! and commit sequence numbers (CSNs) stay valid, and no key changes its lane.
//!
//! **A new log depends only on the old ones**, which are only read. So an interrupted copy
//! continues where it has stopped.

mod checks;
mod child;
mod source;

use std::collections::BTreeMap;

use logmill_catalog::Catalog;
use logmill_catalog::planner::split::{self, Layout, ModuleFacts};
use logmill_model::{DeploymentName, Offset, PartitionId, ShardId, TopicName};

use crate::internal::{DeploymentRecord, shard_of_partition};
use crate::module_objects;
use crate::views::table::DurableViews;

pub use source::{Sink, Source};

/// The maximum number of reasons that the rejection of a split lists.
const REASONS_MAX: usize = 20;

/// A function that lists the interfaces which a WebAssembly component imports, given its bytes.
pub type ListImports = fn(&[u8]) -> Vec<String>;

/// The reason why logs could not be split or copied.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The backup cannot be split into `shard_count` shards as it is. Each of the `reasons` names
    /// its remedy.
    #[error("it cannot be split into {shard_count} shards:\n  {}", reasons.join("\n  "))]
    Rejected { shard_count: u16, reasons: Vec<String> },
    #[error(transparent)]
    State(#[from] crate::Error),
    #[error(transparent)]
    Log(#[from] logmill_log::Error),
    #[error(transparent)]
    Record(#[from] logmill_model::Error),
}

/// A planned split that has passed all checks. It holds the views of the old shards in memory, but
/// no records or module state.
pub struct Split {
    /// The old shards, in the order of their numbers.
    parents: Vec<Parent>,
    parent_count: u16,
    /// The catalog after the split.
    layout: Layout,
}

/// An old shard: its log, and its recovered metadata.
struct Parent {
    shard: ShardId,
    source: Source,
    views: DurableViews,
    catalog: Catalog,
}

impl Split {
    /// Plans the split of a backup into `shard_count` shards. `sources` has the logs of all its
    /// shards, in the order of their numbers.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the backup is damaged, or has unfinished work that a split would
    /// break; any error of reading the logs.
    ///
    /// # Panics
    /// Unless `shard_count` is a positive multiple of the number of `sources`.
    pub async fn plan(
        sources: Vec<Source>,
        shard_count: u16,
        list_imports: ListImports,
    ) -> Result<Self, Error> {
        assert!(shard_count > 0 && usize::from(shard_count).is_multiple_of(sources.len()));
        let parent_count = u16::try_from(sources.len()).expect("it divides a u16");
        let reject = |mut reasons: Vec<String>| {
            if reasons.len() > REASONS_MAX {
                let more = reasons.split_off(REASONS_MAX).len();
                reasons.push(format!("and {more} more"));
            }
            Error::Rejected { shard_count, reasons }
        };

        let mut parents = Vec::new();
        for (shard, source) in (0..).map(ShardId).zip(sources) {
            let (views, start) = Box::pin(DurableViews::recover(&*source.log, &[])).await?;
            if let Some(losses) = start.losses.values().next() {
                return Err(reject(vec![format!(
                    "{}; see `logmill inspect verify`",
                    losses.first
                )]));
            }
            let catalog = Catalog::clone(&views.catalog.snapshot());
            parents.push(Parent { shard, source, views, catalog });
        }

        let modules = module_facts(&parents, list_imports).await?;
        let layout = split::plan(&parents[0].catalog, shard_count, &modules).map_err(reject)?;
        let split = Self { parents, parent_count, layout };
        let reasons = checks::obstacles(&split).await?;
        if reasons.is_empty() { Ok(split) } else { Err(reject(reasons)) }
    }

    /// Returns the topics that stay in one shard although their settings allow them to be spread
    /// over several, each with the reason.
    pub fn confined(&self) -> &BTreeMap<TopicName, String> {
        &self.layout.confined
    }

    /// Returns the log of a new shard's parent. Besides what [`write`](Self::write) copies, the new
    /// shard needs the parent's modules, and the envelopes of its producers' batches.
    pub fn source_of(&self, shard: ShardId) -> &Source {
        &self.parent_of(shard).source
    }

    /// Writes the log of a new shard to `sink`, except for the batches that it already has. The new
    /// log's last commit follows that of its parent, and has the same time.
    ///
    /// # Errors
    /// Any error of reading the parent, or of the sink.
    pub async fn write(&self, shard: ShardId, sink: &mut dyn Sink) -> Result<(), Error> {
        Box::pin(child::Child::new(self, shard, sink).write()).await
    }

    fn parent_of(&self, shard: ShardId) -> &Parent {
        &self.parents[usize::from(shard.0 % self.parent_count)]
    }

    /// Returns the shard that has a topic's partition after the split; `None` if there is no such
    /// topic.
    fn shard_of(&self, partition: PartitionId) -> Option<ShardId> {
        let catalog = &self.layout.catalog;
        let topic = catalog.topic(catalog.topic_name(partition.topic)?)?;
        Some(topic.layout.shard_of(partition.number()))
    }

    /// Iterates over the deployments that run in any of the new shards of a parent.
    fn deployments_of<'a>(&'a self, parent: &'a Parent) -> impl Iterator<Item = Lanes<'a>> {
        let with_lanes =
            self.layout.catalog.deployments().filter(|(_, record)| record.world.has_lanes());
        with_lanes.filter_map(move |(name, record)| {
            let mut heirs = record.shards.clone();
            heirs.retain(|shard| self.parent_of(*shard).shard == parent.shard);
            (!heirs.is_empty()).then_some(Lanes { name, record, heirs })
        })
    }
}

/// The lanes that a deployment has in one parent, and the new shards that take them over.
struct Lanes<'a> {
    name: &'a DeploymentName,
    /// The deployment's record after the split.
    record: &'a DeploymentRecord,
    /// The parent's new shards that run the deployment; never empty. The first also gets the
    /// deployment's data that belongs to none of its source partitions, such as its counts of HTTP
    /// requests.
    heirs: Vec<ShardId>,
}

impl Lanes<'_> {
    /// Returns the new shard of the lane that reads a partition, or that once read it.
    fn shard_of(&self, source: PartitionId) -> ShardId {
        let shard = shard_of_partition(&self.record.shards, source.index);
        if !source.topic.is_internal() && self.heirs.contains(&shard) {
            shard
        } else {
            self.heirs[0]
        }
    }
}

/// Collects the facts about each module that determine whether it can run in several shards.
async fn module_facts(
    parents: &[Parent],
    list_imports: ListImports,
) -> Result<BTreeMap<DeploymentName, ModuleFacts>, Error> {
    let Parent { source, catalog, .. } = &parents[0];
    let is_used = |partition: Option<PartitionId>| {
        partition.is_some_and(|id| {
            parents.iter().any(|parent| parent.source.log.end_offset(id) > Offset::ZERO)
        })
    };
    let mut modules = BTreeMap::new();
    for (name, record) in catalog.deployments() {
        let Some(digest) = catalog.active_version(name).and_then(|version| version.digest) else {
            continue;
        };
        let component = source.objects.get(&module_objects::path(digest)).await?;
        let facts = ModuleFacts {
            imports: component.map(|bytes| list_imports(&bytes)).unwrap_or_default(),
            has_claims: record.shards.len() == 1 && is_used(PartitionId::claims_of(record.id)),
            has_state: is_used(PartitionId::state_of(record.id)),
        };
        modules.insert(name.clone(), facts);
    }
    Ok(modules)
}
