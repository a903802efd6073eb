//! Advances the watermark of a stream module at an operator's request.
//!
//! The *watermark* is the event time up to which a lane considers its input complete. Each lane
//! stores it in the cursor of its partition of the module's timers topic.

use logmill_model::{CommitClass, DeploymentName, EventTime, LaneId, Timestamp};
use logmill_state::database::CatalogChange;
use logmill_state::delivery::Delivery;
use logmill_state::internal::WatermarkAdvance;
use logmill_state::views::cursors::LaneCursor;
use logmill_wire::ops::ModuleAdvance;
use logmill_wire::{Impact, ImpactKind, Mode};

use super::reset::Cursors;
use crate::reconciler::run_to_completion;
use crate::{CatalogError, Error, StateError};

impl Cursors {
    /// Makes this shard's lanes of a stream module advance their watermarks to `request.to`. The
    /// request is stored durably, and each lane applies it once it has read the records that it has
    /// now.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`Error::NoWatermark`]; [`StateError::Quarantined`];
    /// [`CatalogError::ConfirmationRequired`] unless the request's mode accepts the impact; any
    /// error of a commit.
    pub async fn advance_watermark(&self, request: ModuleAdvance) -> Result<(), Error> {
        let ModuleAdvance { name, to, mode } = request;
        let (event_time, _) = self.timed_lanes(&name)?;
        let mut text = format!(
            "advance the watermark of {name} and of its later stages to {}, close the windows before it for good, and make further records with earlier event times late",
            to.to_rfc3339()
        );
        if event_time == EventTime::Upstream {
            text += ", including those that its earlier stages have yet to write";
        }
        if to > self.db.clock.now() {
            text += "; that time is in the future";
        }
        let impact = Impact::new(ImpactKind::ChangesTime, &name, text);
        CatalogError::unless_accepted(&mode, vec![impact])?;
        if mode == Mode::DryRun {
            return Ok(());
        }

        let this = self.clone();
        run_to_completion(async move {
            this.while_stopped(&name, Box::pin(this.commit_advance(&name, to))).await
        })
        .await
    }

    /// Commits a pending advance to the time `to` in the cursor of each lane of a stopped stream
    /// module. An advance to a later time that is already pending keeps its time.
    async fn commit_advance(&self, name: &DeploymentName, to: Timestamp) -> Result<(), Error> {
        let requested_ts = self.db.entry_time();
        let plan = || {
            let mut change =
                CatalogChange { class: CommitClass::Progress, ..CatalogChange::default() };
            let (_, lanes) = self.timed_lanes(name)?;
            for (lane, cursor) in lanes {
                let changes = Delivery::change_progress(&cursor, |progress| {
                    let to = progress.advance.map_or(to, |pending| pending.to.max(to));
                    progress.advance = Some(WatermarkAdvance { to, requested_ts });
                });
                change.cursors.extend(changes.records(lane));
                change.preconditions.push(changes.precondition(lane));
            }
            Ok((change, ()))
        };
        self.db.catalog_writer.change(|_| plan()).await
    }

    /// Returns where a stream module takes its event time from, and the cursors that store the
    /// clocks of its lanes in this shard. Fails with [`Error::NoWatermark`] unless the deployment
    /// is a stream module with event time.
    fn timed_lanes(
        &self,
        name: &DeploymentName,
    ) -> Result<(EventTime, Vec<(LaneId, LaneCursor)>), Error> {
        let catalog = self.db.views.catalog();
        let id = catalog.existing(name)?.id;
        let stream = catalog
            .settings(name)
            .and_then(|settings| settings.stream())
            .filter(|stream| !stream.event_time.is_none())
            .ok_or_else(|| Error::NoWatermark(name.clone()))?;

        let mut lanes = Vec::new();
        for lane in catalog.lanes(id, [&stream.timers]) {
            if let Some(why) = self.db.quarantine.lane(lane) {
                return Err(StateError::Quarantined(why.to_owned()).into());
            }
            lanes.extend(self.db.views.cursor(lane).map(|cursor| (lane, cursor)));
        }
        Ok((stream.event_time.clone(), lanes))
    }
}
