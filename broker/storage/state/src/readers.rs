//! Finds how far deployments have processed a partition, so that retention and compaction can wait
//! for them.
//!
//! A partition's *readers* are the deployments that have its topic as a source or as a table. The
//! lanes of a source are always in the partition's shard. Those that copy a table may be in any
//! shard, so their positions are [fetched](ReaderPositions::fetch_remote). **A position that is
//! unknown counts as offset 0**, and so keeps everything.

mod waiting;

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::join_all;
use logmill_catalog::{Catalog, DeploymentSet, Role};
use logmill_log::Log;
use logmill_model::{
    DeploymentId, DeploymentName, LaneId, Offset, PartitionId, ShardId, Timestamp,
};
use parking_lot::Mutex;

use crate::Error;
use crate::views::Views;
use crate::views::cursors::LaneCursor;
use crate::views::quarantine::Quarantine;

pub use waiting::WaitingTopics;

/// The positions of one deployment's lanes in another shard, by the partition of a table. A position
/// is `None` if the deployment has no lanes there.
type RemotePositions = HashMap<PartitionId, Option<Offset>>;

/// The positions of the readers of this shard's partitions.
pub struct ReaderPositions {
    views: Arc<Views>,
    quarantine: Arc<Quarantine>,
    shard: ShardId,
    /// What each other shard has last reported for each stream module that has a table here.
    remote: Mutex<HashMap<(DeploymentId, ShardId), RemotePositions>>,
}

impl ReaderPositions {
    pub(crate) fn new(views: &Arc<Views>, quarantine: &Arc<Quarantine>, shard: ShardId) -> Self {
        Self {
            views: Arc::clone(views),
            quarantine: Arc::clone(quarantine),
            shard,
            remote: Mutex::default(),
        }
    }

    /// Returns the first offset of a partition that any reader still needs; `None` if the partition
    /// has no reader.
    pub(crate) fn first_unprocessed(
        &self,
        catalog: &Catalog,
        partition: PartitionId,
    ) -> Option<Offset> {
        self.of(catalog, partition).into_iter().map(|(_, position)| position).min()
    }

    /// Returns each reader of a partition with the first offset that it still needs, which may be
    /// that of a parked or leased record. Reads only memory.
    pub(crate) fn of<'a>(
        &self,
        catalog: &'a Catalog,
        partition: PartitionId,
    ) -> Vec<(&'a DeploymentName, Offset)> {
        let Some(topic) = catalog.topic_name(partition.topic) else { return Vec::new() };
        let in_source = catalog.users(topic, Role::Reader).filter_map(|(name, _)| {
            let lane = LaneId { deployment: catalog.deployment(name)?.id, source: partition };
            Some((name, self.position(lane, LaneCursor::low_watermark)?))
        });
        let in_table = catalog.users(topic, Role::Table).filter_map(|(name, _)| {
            let local = self.in_table(catalog, name, partition);
            let remote = self.in_other_shards(catalog, name, partition);
            Some((name, local.into_iter().chain(remote).min()?))
        });
        in_source.chain(in_table).collect()
    }

    /// Returns when the oldest record was appended that a module's lanes in this shard have yet to
    /// process, redriven ones included; `now` if there is none. An unknown time counts as zero.
    pub(crate) async fn processed_until(
        &self,
        log: &dyn Log,
        module: DeploymentId,
        now: Timestamp,
    ) -> Timestamp {
        let mut oldest = now;
        for (lane, cursor) in self.views.lanes_of(module) {
            let first = cursor.first_unsettled();
            if first >= log.end_offset(lane.source) {
                continue;
            }
            let Ok(batches) = log.read(lane.source, first, 1).await else { return Timestamp::ZERO };
            oldest = batches.iter().map(|batch| batch.envelope.append_ts).fold(oldest, Ord::min);
        }
        oldest
    }

    /// Returns the position that `read` finds in a lane's cursor, or offset 0 if damage has made the
    /// cursor unreliable. Returns `None` if the lane has no cursor.
    fn position(&self, lane: LaneId, read: impl Fn(&LaneCursor) -> Offset) -> Option<Offset> {
        let cursor = self.views.cursor(lane)?;
        let is_known = self.quarantine.lane(lane).is_none() && !cursor.is_unknown();
        Some(if is_known { read(&cursor) } else { Offset::ZERO })
    }

    /// Returns the first offset of a table's partition that one of a stream module's lanes in this
    /// shard has yet to copy; `None` if it has no lane here.
    fn in_table(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
        partition: PartitionId,
    ) -> Option<Offset> {
        let homes = catalog.lanes(catalog.deployment(name)?.id, catalog.settings(name)?.timers());
        let copied = |cursor: &LaneCursor| {
            let progress = cursor.record.stream.as_deref();
            progress.map_or(Offset::ZERO, |progress| progress.table_position(partition))
        };
        homes.into_iter().filter_map(|home| self.position(home, copied)).min()
    }

    /// Returns the same for the lanes in other shards, as of their last report.
    fn in_other_shards(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
        partition: PartitionId,
    ) -> Option<Offset> {
        // Only this shard reads its copy of a partition.
        if partition.number() != partition.index {
            return None;
        }
        let record = catalog.deployment(name)?;
        let remote = self.remote.lock();
        let reported = |shard: &ShardId| {
            let known = remote.get(&(record.id, *shard)).and_then(|all| all.get(&partition));
            known.copied().unwrap_or(Some(Offset::ZERO))
        };
        record.shards.iter().filter(|shard| **shard != self.shard).filter_map(reported).min()
    }

    /// Returns the positions of a stream module's lanes in this shard's copies of these
    /// `partitions`, for the shard that has the originals. A copy has the same offsets.
    pub fn in_copies(&self, id: DeploymentId, partitions: &[PartitionId]) -> Vec<Option<Offset>> {
        let catalog = self.views.catalog();
        let name = catalog.deployment_name(id);
        let position = |original: &PartitionId| match name {
            Some(name) => self.in_table(&catalog, name, original.table_copy()),
            // This shard has yet to learn of the deployment.
            None => Some(Offset::ZERO),
        };
        partitions.iter().map(position).collect()
    }

    /// Asks the other shards how far their lanes have copied those of this shard's tables that are
    /// compacted or wait for deployments. A shard that does not respond keeps its last report.
    /// `ask` returns the result of [`in_copies`](Self::in_copies) in a shard.
    pub async fn fetch_remote<Response: Future<Output = Result<Vec<Option<Offset>>, Error>>>(
        &self,
        ask: &(impl Fn(ShardId, DeploymentId, Vec<PartitionId>) -> Response + Sync),
    ) {
        let catalog = self.views.catalog();
        let mut wanted = HashMap::new();
        for (name, record) in catalog.deployments_in(DeploymentSet::Modules) {
            let tables = catalog.settings(name).into_iter().flat_map(|settings| settings.tables());
            let partitions: Vec<PartitionId> = tables
                .filter_map(|table| catalog.topic(table))
                .filter(|table| table.policy.compact || table.policy.waits_for_deployments())
                .flat_map(|table| table.local_partitions())
                .collect();
            if !partitions.is_empty() {
                let others = record.shards.iter().filter(|shard| **shard != self.shard);
                wanted.extend(others.map(|shard| ((record.id, *shard), partitions.clone())));
            }
        }
        self.remote.lock().retain(|key, _| wanted.contains_key(key));

        let fetches = wanted.into_iter().map(|((id, shard), partitions)| async move {
            match ask(shard, id, partitions.clone()).await {
                Ok(positions) => {
                    let reported = partitions.into_iter().zip(positions).collect();
                    self.remote.lock().insert((id, shard), reported);
                }
                Err(error) => tracing::debug!(%error, "failed to fetch the positions in a table"),
            }
        });
        join_all(fetches).await;
    }
}
