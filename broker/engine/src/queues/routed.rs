//! Routes the failed records of a queue that has a [`DeadLetterRoute`] instead of a dead-letter topic.
//!
//! A destination that does not exist drops the record. One that cannot take it now keeps it in the queue.

use logmill_model::{
    DeadLetterRoute, DeadRecord, DeathReason, DeploymentName, Offset, PartitionId, RouteTarget,
    TopicName, World,
};
use logmill_state::delivery::RecordWrite;

use super::lane::QueueLane;
use super::records::StoredRecord;
use crate::lanes::driver::LaneDriver;
use crate::rules::wait::WaitReason;

impl QueueLane {
    /// Checks the destination that all dead letters share, if there is one.
    pub(super) fn check_dead_letter_topic(&self) -> Result<(), WaitReason> {
        let Some(route) = &self.leasing.route else {
            return self.check_topic(&self.driver.spec.dlq);
        };
        let topic = route.topic(None).filter(|topic| self.has_destination(route, topic));
        topic.map_or(Ok(()), |topic| self.check_topic(&topic))
    }

    /// The write that routes a failed record; `None` if it is dropped.
    ///
    /// # Errors
    /// If its destination cannot take it now.
    pub(super) fn route_failed(
        &self,
        route: &DeadLetterRoute,
        stored: &StoredRecord,
        reason: DeathReason,
    ) -> Result<Option<RecordWrite>, WaitReason> {
        let LaneDriver { spec, db, .. } = &self.driver;
        let dead = DeadRecord {
            record: &stored.record,
            queue: &spec.deployment,
            topic: &spec.topic,
            reason,
            time: db.clock.now(),
        };
        let routed = dead.route(route).filter(|(topic, _)| self.has_destination(route, topic));
        let Some((topic, record)) = routed else { return Ok(None) };
        self.check_topic(&topic)?;
        // A loop through a rejection needs a worker, and the history ends those of expiries.
        let hops = match reason {
            DeathReason::Rejected | DeathReason::Expired => 0,
            DeathReason::DeliveryLimit => stored.hops.saturating_add(1),
        };
        Ok(Some(RecordWrite { topic, record, hops, deliver_at: None }))
    }

    /// Adds a routed record to the next commit, and returns its partition. Counts one without a destination.
    pub(super) fn write_routed(
        &mut self,
        write: Option<&RecordWrite>,
        offset: Offset,
    ) -> Option<PartitionId> {
        let catalog = self.driver.db.views.catalog();
        // The topic may have been deleted since it was checked.
        let partition = write.and_then(|write| self.writes.add(&catalog, write, offset.0).ok());
        if partition.is_none() {
            metrics::counter!("logmill_unrouted_records_total").increment(1);
        }
        partition
    }

    /// Whether a topic exists. One that a key names must also be read by the queue of its name.
    fn has_destination(&self, route: &DeadLetterRoute, topic: &TopicName) -> bool {
        let catalog = self.driver.db.views.catalog();
        let has_queue = || {
            let name = topic.as_str().parse::<DeploymentName>().ok();
            name.and_then(|name| catalog.active_version(&name)).is_some_and(|version| {
                version.settings.world() == World::Queue && version.settings.on.contains(topic)
            })
        };
        catalog.reachable_topic(topic).is_some()
            && (matches!(route.target, RouteTarget::Topic(_)) || has_queue())
    }
}
