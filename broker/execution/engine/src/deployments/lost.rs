//! Lets lost lanes continue, by skipping their lost records.
//!
//! A lane is *lost*, and halts, if retention has removed its next record. That record may be in a
//! source, or in a *table*, which is a topic whose latest values a stream module copies into its
//! state.

use itertools::Itertools as _;
use logmill_catalog::Catalog;
use logmill_catalog::settings::require_complete_reset;
use logmill_model::{DeploymentName, LaneId, PartitionId};
use logmill_state::database::CatalogChange;
use logmill_state::delivery::Delivery;
use logmill_state::limits::OPEN_CHANGES_MAX;
use logmill_wire::{LostOffsets, SkippedLane};

use crate::deployments::reset::Cursors;
use crate::reconciler::run_to_completion;
use crate::{CatalogError, Error};

impl Cursors {
    /// Moves each lost lane of a deployment to the first available record, and returns the skipped
    /// offsets. Records skipped in sources are added to the lane's durable `lost` count; those in
    /// tables are not.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`].
    pub async fn skip_lost(&self, name: &DeploymentName) -> Result<Vec<SkippedLane>, Error> {
        let this = self.clone();
        let name = name.clone();
        let skip = async move { this.while_stopped(&name, Box::pin(this.skip_all(&name))).await };
        run_to_completion(skip).await
    }

    /// Moves all lost lanes of a stopped deployment, and returns the skipped offsets. Each commit
    /// moves as many lanes as fit; a lane with many parked records may take several commits.
    async fn skip_all(&self, name: &DeploymentName) -> Result<Vec<SkippedLane>, Error> {
        require_complete_reset(&self.db.views.catalog(), name)?;
        let mut all = Vec::<(LaneId, SkippedLane)>::new();
        loop {
            let skipped =
                self.db.catalog_writer.change(|catalog| self.plan_skip(name, catalog)).await?;
            if skipped.is_empty() {
                break;
            }
            all.extend(skipped);
        }

        // A lane that took several commits is listed once per commit.
        let per_lane = all
            .into_iter()
            .unique_by(|(id, lane)| (*id, lane.topic.clone(), lane.partition, lane.lost.to));
        // Each lane of a stream module has its own position in a table. Report equal ones once.
        let key = |lane: &SkippedLane| (lane.topic.clone(), lane.partition, lane.lost.from.0);
        Ok(per_lane.map(|(_, lane)| lane).unique_by(key).collect())
    }

    /// Builds the next commit that moves lost lanes, and lists the offsets that it skips in each
    /// lane. The list is empty once no lane is lost.
    fn plan_skip(
        &self,
        name: &DeploymentName,
        catalog: &Catalog,
    ) -> Result<(CatalogChange, Vec<(LaneId, SkippedLane)>), Error> {
        let unknown = || Error::Catalog(CatalogError::UnknownDeployment(name.clone()));
        let record = catalog.deployment(name).ok_or_else(unknown)?;

        let mut change = CatalogChange::default();
        let mut skipped = Vec::new();
        let tables =
            catalog.active_version(name).map_or(&[][..], |version| version.settings.tables());
        let mut table_positions = 0;
        for (lane, cursor) in self.db.views.lanes_of(record.id) {
            let (changes, lost) = if let Some(lost) =
                self.db.lanes.lost(record.world, lane, &cursor)
            {
                let changes = Delivery::move_cursor(&cursor, |delivery| delivery.accept_loss(lost));
                (changes, vec![(lane.source, lost)])
            } else {
                let lost = self.db.lanes.lost_tables(catalog, tables, lane, &cursor.record);
                if lost.is_empty() {
                    continue;
                }
                let changes = Delivery::change_progress(&cursor, |progress| {
                    for (partition, offsets) in &lost {
                        progress.set_table_position(*partition, offsets.to);
                    }
                });
                (changes, lost)
            };

            table_positions +=
                cursor.record.stream.as_ref().map_or(0, |progress| progress.tables.len());
            if change.cursors.len() + table_positions > OPEN_CHANGES_MAX && !skipped.is_empty() {
                break;
            }
            change.cursors.extend(changes.records(lane));
            change.preconditions.push(changes.precondition(lane));
            let described = lost.into_iter().filter_map(|lost| describe_loss(catalog, lost));
            skipped.extend(described.map(|loss| (lane, loss)));
        }
        Ok((change, skipped))
    }
}

/// Describes a partition's lost offsets for a client, with the topic's name. Returns `None` if the
/// topic was deleted.
pub(super) fn describe_loss(
    catalog: &Catalog,
    (partition, lost): (PartitionId, LostOffsets),
) -> Option<SkippedLane> {
    let topic = catalog.topic_name(partition.topic)?.clone();
    Some(SkippedLane { topic, partition: partition.number(), lost })
}
