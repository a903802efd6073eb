//! Finds lanes whose next record was removed by retention, and skips the lost records.

use logmill_model::internal::{CatalogRecord, DeploymentRecord};
use logmill_model::{DeploymentName, DesiredState, LaneId, LostOffsets, Offset, SkippedLane};

use super::run_to_completion;
use crate::delivery::Delivery;
use crate::limits::PARKED_RECORDS_MAX;
use crate::services::{CatalogChange, Services};
use crate::views::catalog::Catalog;
use crate::views::cursors::LaneCursor;
use crate::{Engine, Error};

impl Services {
    /// The offsets that a lane has lost, if its cursor is before the partition's start. A cursor that may be
    /// outdated proves nothing.
    pub(crate) fn lost(&self, lane: LaneId, cursor: &LaneCursor) -> Option<LostOffsets> {
        let from = cursor.low_watermark();
        let to = self.log.start_offset(lane.source);
        let is_lost = from < to && self.quarantine.lane(lane).is_none() && !cursor.is_unknown();
        is_lost.then_some(LostOffsets { from, to })
    }
}

impl Engine {
    /// Whether retention has removed records that a deployment still needs.
    #[must_use]
    pub fn has_lost_lanes(&self, name: &DeploymentName) -> bool {
        let services = self.services();
        let catalog = services.views.catalog();
        let Some(record) = catalog.deployment(name) else { return false };
        let mut lanes = services.views.lanes_of(record.id).into_iter();
        lanes.any(|(lane, cursor)| {
            let is_untrimmed = services.log.start_offset(lane.source) == Offset::ZERO;
            !is_untrimmed && services.lost(lane, &cursor).is_some()
        })
    }

    /// Resumes like [`resume`](Self::resume), and moves each lost lane to the first available record. The
    /// skipped records are counted as `lost`, durably.
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`].
    pub async fn resume_skipping_lost(
        &self,
        name: &DeploymentName,
    ) -> Result<Vec<SkippedLane>, Error> {
        let engine = self.clone();
        let name = name.clone();
        run_to_completion(async move { engine.apply_skip_lost(&name).await }).await
    }

    async fn apply_skip_lost(&self, name: &DeploymentName) -> Result<Vec<SkippedLane>, Error> {
        let _control = self.deployments().control.lock(name).await;
        if let Some(running) = self.deployments().get(name) {
            running.stop_lanes().await;
        }
        let skipped = self.skip_all(name).await;
        // Restart the stopped lanes even after an error.
        if self.services().views.catalog().deployment(name).is_some() {
            self.deployments().activate(name).await;
        }
        skipped
    }

    /// Moves all lost lanes, as many in one commit as fit.
    async fn skip_all(&self, name: &DeploymentName) -> Result<Vec<SkippedLane>, Error> {
        let mut all = Vec::new();
        loop {
            let skipped =
                self.services().change_catalog(|catalog| self.plan_skip(name, catalog)).await?;
            if skipped.is_empty() {
                return Ok(all);
            }
            all.extend(skipped);
        }
    }

    fn plan_skip(
        &self,
        name: &DeploymentName,
        catalog: &Catalog,
    ) -> Result<(CatalogChange, Vec<SkippedLane>), Error> {
        let unknown = || Error::UnknownDeployment(name.clone());
        let record = catalog.deployment(name).ok_or_else(unknown)?;
        let mut change = CatalogChange::default();
        let mut skipped = Vec::new();
        if record.state != DesiredState::Running {
            let running = DeploymentRecord { state: DesiredState::Running, ..(**record).clone() };
            change.catalog.push(CatalogRecord::Deployment(name.clone(), Some(running)));
        }
        for (lane, cursor) in self.services().views.lanes_of(record.id) {
            let Some(topic) = catalog.topic_name(lane.source.topic) else { continue };
            let Some(lost) = self.services().lost(lane, &cursor) else { continue };
            if change.cursors.len() + cursor.parked_records.len() > PARKED_RECORDS_MAX
                && !skipped.is_empty()
            {
                break;
            }
            change.skip(lane, &cursor, lost);
            let topic = topic.clone();
            let partition = lane.source.index;
            skipped.push(SkippedLane { topic, partition, lost });
        }
        Ok((change, skipped))
    }
}

impl CatalogChange {
    fn skip(&mut self, lane: LaneId, cursor: &LaneCursor, lost: LostOffsets) {
        let changes = Delivery::move_cursor(cursor, |delivery| delivery.skip_lost(lost));
        self.cursors.extend(changes.records(lane));
        self.preconditions.push(changes.precondition(lane));
    }
}
