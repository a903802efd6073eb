//! Divides the logs of `N` stopped shards among a multiple of `N`.
//!
//! By the placement formula, shard `s` needs only the data of its *parent*, shard `s % N`. Nothing is merged, so IDs,
//! offsets, times and CSNs stay valid, and no key changes its lane. **A new log depends only on the old ones**, which
//! are only read. So an interrupted copy continues where it has stopped.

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

/// The reasons that a rejection lists.
const REASONS_MAX: usize = 20;

/// Lists the interfaces that a component imports.
pub type ListImports = fn(&[u8]) -> Vec<String>;

/// Why logs were not split or copied.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Each reason names its remedy.
    #[error("it cannot be split into {shard_count} shards:\n  {}", reasons.join("\n  "))]
    Rejected { shard_count: u16, reasons: Vec<String> },
    #[error(transparent)]
    State(#[from] crate::Error),
    #[error(transparent)]
    Log(#[from] logmill_log::Error),
    #[error(transparent)]
    Record(#[from] logmill_model::Error),
}

/// A split that has passed all checks. It holds the views of the old shards in memory, but no records or module state.
pub struct Split {
    parents: Vec<Parent>,
    parent_count: u16,
    layout: Layout,
}

struct Parent {
    shard: ShardId,
    source: Source,
    views: DurableViews,
    catalog: Catalog,
}

impl Split {
    /// Plans the split of all shards of one backup, which are in the order of their numbers.
    ///
    /// # Errors
    /// [`Error::Rejected`]; those of reading.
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

    /// The topics that stay in one shard although they were allowed to spread, each with the reason.
    pub fn confined(&self) -> &BTreeMap<TopicName, String> {
        &self.layout.confined
    }

    /// The parent of a new shard. That shard also needs its modules, and the envelopes of its producers.
    pub fn source_of(&self, shard: ShardId) -> &Source {
        &self.parent_of(shard).source
    }

    /// Writes the batches of a new shard that `sink` lacks. Its last entry follows that of its parent, with the same time.
    ///
    /// # Errors
    /// Those of reading and of the sink.
    pub async fn write(&self, shard: ShardId, sink: &mut dyn Sink) -> Result<(), Error> {
        Box::pin(child::Child::new(self, shard, sink).write()).await
    }

    fn parent_of(&self, shard: ShardId) -> &Parent {
        &self.parents[usize::from(shard.0 % self.parent_count)]
    }

    /// The new shard of a topic's partition; None if there is no such topic.
    fn shard_of(&self, partition: PartitionId) -> Option<ShardId> {
        let catalog = &self.layout.catalog;
        Some(
            catalog
                .topic(catalog.topic_name(partition.topic)?)?
                .layout
                .shard_of(partition.number()),
        )
    }

    /// The deployments with lanes in a parent.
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

/// The lanes that a deployment has in one parent.
struct Lanes<'a> {
    name: &'a DeploymentName,
    /// The deployment after the split.
    record: &'a DeploymentRecord,
    /// The shards that take them over; never empty. The first also gets what belongs to none of its sources.
    heirs: Vec<ShardId>,
}

impl Lanes<'_> {
    /// The new shard of the lane that reads a partition, or that has once read it.
    fn shard_of(&self, source: PartitionId) -> ShardId {
        let shard = shard_of_partition(&self.record.shards, source.index);
        if !source.topic.is_internal() && self.heirs.contains(&shard) {
            shard
        } else {
            self.heirs[0]
        }
    }
}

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
