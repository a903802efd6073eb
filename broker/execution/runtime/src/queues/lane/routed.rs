//! Routes the failed records of a queue that has a [`DeadLetterRoute`] instead of a dead-letter topic.
//!
//! A destination that does not exist drops the record. One that cannot take it now keeps it in the queue.
//! If the obstacle concerns only that record, or lasts until the configuration changes, the other records pass it.

use logmill_catalog::{Catalog, Role};
use logmill_matching::bindings::NoRoute;
use logmill_model::{
    DeadLetterRoute, DeadRecord, DeathHistory, DeathReason, DeploymentName, LogLevel, Offset,
    PartitionId, RouteEnd, RouteTarget, TopicName, World,
};
use logmill_state::Append;
use logmill_state::delivery::AttemptResult;
use logmill_state::internal::RecordWrite;

use super::QueueLane;
use super::records::StoredRecord;
use crate::lanes::driver::LaneDriver;
use crate::limits::QUEUE_UNROUTABLE_MS;
use crate::rules::wait::WaitReason;

/// What a route does with a failed record.
pub(super) enum Routing {
    Write(RecordWrite),
    /// The route has no destination for the record.
    Drop,
    /// The destination cannot take the record for this reason, so it stays in the queue.
    Keep(WaitReason),
}

/// Whether the destination of a route is one that its deploy has authorized.
fn is_authorized(route: &DeadLetterRoute, topic: &TopicName) -> bool {
    route.exchange().is_none_or(|exchange| exchange.allows(topic))
}

/// Whether a topic is read by the queue of its name.
fn has_queue(catalog: &Catalog, topic: &TopicName) -> bool {
    let name = topic.as_str().parse::<DeploymentName>().ok();
    name.and_then(|name| catalog.active_version(&name)).is_some_and(|version| {
        version.settings.world() == World::Queue && version.settings.on.contains(topic)
    })
}

impl QueueLane {
    /// The topic that a route now leads to for a record with this key. It may not exist.
    fn destination(&self, route: &DeadLetterRoute, key: Option<&[u8]>) -> Option<TopicName> {
        let Some(exchange) = route.exchange() else { return route.topic(key) };
        self.driver.db.views.catalog().exchange(exchange)
    }

    /// Checks the destination that all dead letters share, if there is one.
    pub(super) fn check_dead_letter_topic(&self) -> Result<(), WaitReason> {
        let Some(route) = &self.leasing.route else {
            return self.check_topic(&self.driver.spec.dlq);
        };
        let topic = self.destination(route, None);
        let topic =
            topic.filter(|topic| self.has_destination(route, topic) && is_authorized(route, topic));
        topic.map_or(Ok(()), |topic| self.check_destination(&topic))
    }

    /// Checks a destination of the route. One that was deleted since it was looked up drops its records.
    fn check_destination(&self, topic: &TopicName) -> Result<(), WaitReason> {
        let table = self.commits.rules.table();
        table.catalog.topic(topic).map_or(Ok(()), |_| self.check_topic_in(&table, topic))
    }

    /// Decides where a failed record goes.
    ///
    /// # Errors
    /// If its destination cannot take it now.
    pub(super) async fn route_failed(
        &mut self,
        route: &DeadLetterRoute,
        stored: &StoredRecord,
        reason: DeathReason,
        attempts: u32,
    ) -> Result<Routing, WaitReason> {
        let LaneDriver { spec, db, .. } = &self.driver;
        let dead = DeadRecord {
            record: &stored.record,
            queue: &spec.deployment,
            topic: &spec.topic,
            reason,
            attempts,
            time: db.clock.now(),
        };
        let Some(topic) = self.destination(route, stored.record.key.as_deref()) else {
            return Ok(Routing::Drop);
        };
        let record = match dead.route(route, &topic) {
            Ok(record) => Some(record),
            Err(RouteEnd::Cycle) => return Ok(Routing::Drop),
            Err(RouteEnd::HistoryFull) => None,
        };
        let keep = |topic: &TopicName, obstacle: &str| {
            Routing::Keep(WaitReason::for_topic(topic, format!("topic {topic} {obstacle}")))
        };
        if !self.has_destination(route, &topic) {
            return Ok(Routing::Drop);
        }
        let Some(record) = record else {
            let obstacle = format!(
                "cannot take a record that has failed in more than {} queues in a row without a rejection; remove the route with `logmill queue create --remove-route`",
                DeathHistory::DEATHS_MAX
            );
            return Ok(keep(&topic, &obstacle));
        };
        if !is_authorized(route, &topic) {
            return Ok(keep(
                &topic,
                "is its exchange, but the queue was declared without the right to deploy on that topic; change its route with `logmill queue create --route-to`",
            ));
        }
        if db.views.catalog().require_ordinary(&topic).is_err() {
            return Ok(keep(&topic, "is written only by the broker; change the route"));
        }
        if db.views.catalog().has_user(&topic, Role::Router) {
            return Ok(keep(
                &topic,
                "has a router, which sees only produced records; replace it with a binding",
            ));
        }
        self.check_destination(&topic)?;
        // A loop through a rejection needs a worker, and the death history breaks loops of expiries.
        let hops = match reason {
            DeathReason::Rejected | DeathReason::Expired => 0,
            DeathReason::DeliveryLimit | DeathReason::Maxlen => stored.hops.saturating_add(1),
        };
        let write = RecordWrite::new(topic, record, hops);
        Ok(match self.commits.rules.missing_copy(&write).await? {
            None => Routing::Write(write),
            Some(NoRoute { binding, detail, .. }) => {
                let obstacle = format!("cannot pass it through binding {binding}: {detail}");
                keep(&write.topic, &obstacle)
            }
        })
    }

    /// Returns a leased record that cannot be routed to the queue, without counting an attempt. It is neither
    /// delivered nor expired for a while.
    pub(super) fn keep_unroutable(&mut self, lease: u64, offset: Offset, why: WaitReason) {
        let now = self.driver.db.clock.now();
        let result = AttemptResult::Postponed { at: now, after_ms: QUEUE_UNROUTABLE_MS };
        self.driver.delivery.settle_leased(lease, offset, result);
        self.expiries.postpone(offset, now.plus_ms(QUEUE_UNROUTABLE_MS));
        self.spans.remove(&offset);
        let spec = &self.driver.spec;
        let text = format!(
            "the failed record at offset {offset} of {} stays, because it cannot be routed",
            spec.topic
        );
        spec.log.write(now, LogLevel::Warn, None, &text);
        let why = why.context("cannot route a failed record");
        self.driver.status.report(Some(why.clone()));
        self.unroutable = Some((offset, why));
    }

    /// Keeps the reason for the last unroutable record in the status, until that record has an outcome.
    pub(super) fn report_unroutable(&mut self) {
        let Some((offset, why)) = &self.unroutable else { return };
        let LaneDriver { delivery, status, .. } = &self.driver;
        let shown = status.get().waiting;
        if delivery.first_unsettled(*offset) != *offset {
            if shown.as_ref() == Some(why) {
                status.set_waiting(None);
            }
            self.unroutable = None;
        } else if shown.is_none() {
            status.set_waiting(Some(why.clone()));
        }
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
        self.unrouted += usize::from(partition.is_none());
        partition
    }

    /// Makes the sequencer omit a routed append whose topic, or whose queue if a key has named one, is deleted
    /// first. Otherwise a later queue of that name would get it.
    pub(super) fn tie_to_destination(&self, append: Append) -> Append {
        let Some(route) = &self.leasing.route else { return append };
        let catalog = self.driver.db.views.catalog();
        let topic = catalog.topic_name(append.partition.topic);
        let topic = topic.filter(|_| matches!(route.target, RouteTarget::QueueByKey { .. }));
        let ends_with_queue = topic.map(|topic| {
            // If the queue is already gone, any recorded deletion counts as a later one.
            let record = catalog.topic(topic).filter(|_| has_queue(&catalog, topic));
            record.and_then(|record| record.queue_deleted_ts).unwrap_or_default()
        });
        Append { ends_with_topic: true, ends_with_queue, ..append }
    }

    /// Whether a topic exists. One that a key names must also be read by the queue of its name.
    fn has_destination(&self, route: &DeadLetterRoute, topic: &TopicName) -> bool {
        let catalog = self.driver.db.views.catalog();
        catalog.topic(topic).is_some()
            && (!matches!(route.target, RouteTarget::QueueByKey { .. })
                || has_queue(&catalog, topic))
    }
}
