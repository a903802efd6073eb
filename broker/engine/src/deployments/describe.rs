//! Describes deployments and their lanes, and reads their logs.

use logmill_model::internal::FailedAttempts;
use logmill_model::{
    Counts, DeploymentDescription, DeploymentId, DeploymentName, DeploymentStatus, DesiredState,
    LaneDescription, LaneState, LostOffsets, ModuleLogLine, Offset, Order, RequestsDescription,
    Timestamp,
};

use crate::supervisor::deployment::{Deployment, ModuleStatus};
use crate::views::catalog::Catalog;
use crate::{Engine, Error};

const NO_WORKER: &str = LaneDescription::NO_WORKER;

impl Engine {
    /// All deployments, by name.
    #[must_use]
    pub fn describe_deployments(&self) -> Vec<DeploymentDescription> {
        let catalog = self.services().views.catalog();
        catalog.deployments().filter_map(|(name, _)| self.describe(&catalog, name)).collect()
    }

    /// One deployment.
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`].
    pub fn describe_deployment(
        &self,
        name: &DeploymentName,
    ) -> Result<DeploymentDescription, Error> {
        let catalog = self.services().views.catalog();
        self.describe(&catalog, name).ok_or_else(|| self.services().quarantine.no_deployment(name))
    }

    fn describe(&self, catalog: &Catalog, name: &DeploymentName) -> Option<DeploymentDescription> {
        let record = catalog.deployment(name)?;
        let version = catalog.active_version(name)?;
        let running = self.deployments().get(name);
        let condition =
            running.as_ref().map_or(ModuleStatus::Compiling, |running| running.module_status());
        let halted = self.services().quarantine.everything();
        let (state, reason) = match (&record.state, condition) {
            _ if let Some(why) = halted => (DeploymentStatus::Paused, Some(why.to_owned())),
            (_, ModuleStatus::Failed(reason)) => (DeploymentStatus::Failed, Some(reason)),
            (DesiredState::Paused { reason }, _) => {
                (DeploymentStatus::Paused, Some(reason.clone()))
            }
            (DesiredState::Running, ModuleStatus::Compiling) => (DeploymentStatus::Compiling, None),
            (DesiredState::Running, _) => (DeploymentStatus::Running, None),
        };
        let is_running = state == DeploymentStatus::Running;
        let now = self.now();
        let is_abandoned =
            is_running && running.as_ref().is_some_and(|running| running.is_abandoned(now));
        let mut counts = Counts::default();
        let mut lanes = Vec::new();
        for (lane, cursor) in self.services().views.lanes_of(record.id) {
            counts.add(&cursor.record.counts);
            let Some(topic) = catalog.topic_name(lane.source.topic) else { continue };
            let lost = self.services().lost(lane, &cursor);
            let status =
                running.as_ref().and_then(|running| running.lane_status(lane)).unwrap_or_default();
            let lag = self.services().lag(lane, &cursor);
            let in_flight = status.in_flight + cursor.leased().count() as u64;
            lanes.push(LaneDescription {
                topic: topic.clone(),
                partition: lane.source.index,
                cursor: cursor.low_watermark(),
                lag,
                parked: cursor.parked(),
                in_flight,
                state: match lost {
                    _ if status.is_corrupt => LaneState::Corrupt,
                    Some(_) => LaneState::Lost,
                    None if status.is_halted => LaneState::Halted,
                    None => LaneState::Running,
                },
                lost: status.lost.or(lost),
                waiting: status.waiting.or_else(|| match (lost, cursor.first_failed()) {
                    (Some(lost), _) => Some(lost_reason(name, lost)),
                    (None, Some((offset, failed)))
                        if version.settings.order == Order::Partition =>
                    {
                        Some(retry_reason(offset, failed, now))
                    }
                    _ if is_abandoned && lag > 0 && in_flight == 0 => Some(NO_WORKER.to_owned()),
                    _ => None,
                }),
            });
        }
        Some(DeploymentDescription {
            name: name.clone(),
            world: record.world,
            state,
            reason,
            active_version: record.active_version,
            digest: version.digest,
            settings: version.settings.without_secrets(),
            limits: record.limits,
            sources: version.settings.on.clone(),
            lanes,
            counts,
            open_dead_letters: match record.world.has_lanes() {
                true => self.open_dead_letters_in(catalog, &version.settings.dlq),
                false => 0,
            },
            requests: self.describe_requests(record.id, running.as_deref()),
            expression_failures: running.and_then(|running| running.expression_failures.get()),
        })
    }

    /// The HTTP requests of a consumer's module; None if it has none.
    fn describe_requests(
        &self,
        deployment: DeploymentId,
        running: Option<&Deployment>,
    ) -> Option<RequestsDescription> {
        let (lane, cursor) = self.services().views.requests_lane(deployment)?;
        let counts = &cursor.record.counts;
        Some(RequestsDescription {
            waiting: self.services().lag(lane, &cursor),
            sent: counts.done,
            dead_lettered: counts.dead_lettered,
            reason: running
                .and_then(|running| running.lane_status(lane))
                .and_then(|status| status.waiting),
        })
    }

    /// Lines of a deployment's log after number `after`, at most `max`. With `wait`, waits until there is at
    /// least one.
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`].
    pub async fn module_log(
        &self,
        name: &DeploymentName,
        after: Option<u64>,
        max: usize,
        wait: bool,
    ) -> Result<Vec<ModuleLogLine>, Error> {
        let unknown = || self.services().quarantine.no_deployment(name);
        let log = std::sync::Arc::clone(&self.deployments().get(name).ok_or_else(unknown)?.log);
        Ok(if wait { log.next(after, max).await } else { log.read(after, max) })
    }
}

/// Why a lane waits for a failed record, as text for the user.
fn retry_reason(offset: Offset, failed: &FailedAttempts, now: Timestamp) -> String {
    let FailedAttempts { attempts, retry_at, .. } = failed;
    let ms = now.ms_until(*retry_at);
    format!(
        "offset {offset} failed {attempts} times, next attempt in {ms} ms; see the module's log"
    )
}

/// Why a lane is lost, as text for the user.
fn lost_reason(name: &DeploymentName, LostOffsets { from, to }: LostOffsets) -> String {
    format!(
        "retention removed the lane's next records, {from} to {to} (exclusive); \
         `logmill module resume {name} --skip-lost` continues at {to}"
    )
}
