//! Skips the lost records of lanes whose next record was removed by retention.

use logmill_model::{DeploymentName, DesiredState, LaneId, Owner};
use logmill_state::database::CatalogChange;
use logmill_state::delivery::Delivery;
use logmill_state::internal::{CatalogRecord, DeploymentRecord};
use logmill_state::views::catalog::Catalog;
use logmill_state::views::cursors::LaneCursor;
use logmill_wire::{LostOffsets, SkippedLane};

use crate::Error;
use crate::deployments::Deployments;
use crate::limits::PARKED_RECORDS_MAX;
use crate::settings::{check_owner, require_complete_reset};

impl Deployments {
    /// Resumes like [`resume`](Self::resume), and moves each lost lane to the first available record. The
    /// skipped records are counted as `lost`, durably.
    ///
    /// # Errors
    /// As `resume`.
    pub async fn resume_skipping_lost(
        &self,
        name: &DeploymentName,
        owner: Option<Owner>,
    ) -> Result<Vec<SkippedLane>, Error> {
        let this = self.clone();
        let name = name.clone();
        self.run_change(name.clone(), async move {
            this.while_stopped(&name, this.skip_all(&name, owner)).await
        })
        .await
    }

    /// Moves all lost lanes, as many in one commit as fit.
    async fn skip_all(
        &self,
        name: &DeploymentName,
        owner: Option<Owner>,
    ) -> Result<Vec<SkippedLane>, Error> {
        let found = self.db.views.catalog().existing(name)?.owner.clone();
        check_owner(format_args!("deployment {name}"), found.as_ref(), owner.as_ref())?;
        require_complete_reset(&self.db.views.catalog(), name)?;
        let mut all = Vec::new();
        loop {
            let skipped = self.db.change_catalog(|catalog| self.plan_skip(name, catalog)).await?;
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
        for (lane, cursor) in self.db.views.lanes_of(record.id) {
            let Some(topic) = catalog.topic_name(lane.source.topic) else { continue };
            let Some(lost) = self.db.lost(record.world, lane, &cursor) else { continue };
            if change.cursors.len() + cursor.parked_records.len() > PARKED_RECORDS_MAX
                && !skipped.is_empty()
            {
                break;
            }
            skip(&mut change, lane, &cursor, lost);
            let topic = topic.clone();
            let partition = lane.source.index;
            skipped.push(SkippedLane { topic, partition, lost });
        }
        Ok((change, skipped))
    }
}

fn skip(change: &mut CatalogChange, lane: LaneId, cursor: &LaneCursor, lost: LostOffsets) {
    let changes = Delivery::move_cursor(cursor, |delivery| delivery.accept_loss(lost));
    change.cursors.extend(changes.records(lane));
    change.preconditions.push(changes.precondition(lane));
}
