//! Finds the destination of a failed record in a queue that has a [`DeadLetterRoute`] instead of a
//! dead-letter topic.
//!
//! A *route* leads to a fixed topic, to the topic of an AMQP exchange, or to the queue that the
//! record's key names. If the destination does not exist, the record is dropped. If it cannot take
//! the record, the record stays in the queue. If the obstacle concerns only that record, or lasts
//! until the configuration changes, the other records pass it.

use std::sync::Arc;

use logmill_catalog::{Catalog, Role};
use logmill_matching::bindings::NoRoute;
use logmill_model::{
    DeadLetterRoute, DeadRecord, DeathHistory, DeathReason, DeploymentName, RouteEnd, RouteTarget,
    TopicName, World,
};
use logmill_state::Append;
use logmill_state::database::Database;
use logmill_state::internal::RecordWrite;
use logmill_state::views::Views;

use super::batches::StoredRecord;
use super::writable::check_writable;
use crate::lanes::driver::LaneDriver;
use crate::rules::Rules;
use crate::rules::wait::WaitReason;

/// A queue's route for failed records, with the bindings that apply at its destinations.
pub(super) struct Route {
    definition: Arc<DeadLetterRoute>,
    rules: Arc<Rules>,
}

/// The action that a route takes on a failed record.
pub(super) enum Routing {
    /// Append the record to its destination.
    Write(RecordWrite),
    /// Drop the record, because it has no destination or would go around in a cycle of AMQP
    /// queues, which RabbitMQ ends in that way.
    Drop,
    /// Keep the record in the queue, because its destination cannot take it for this reason.
    Keep(WaitReason),
}

impl Routing {
    /// Returns the action that keeps a record in the queue. `obstacle` completes the sentence
    /// "topic NAME …", which is the reported reason.
    fn keep(topic: &TopicName, obstacle: &str) -> Self {
        Self::Keep(WaitReason::for_topic(topic, format!("topic {topic} {obstacle}")))
    }
}

impl Route {
    pub(super) fn new(definition: Arc<DeadLetterRoute>, rules: Arc<Rules>) -> Self {
        Self { definition, rules }
    }

    /// Checks that the destination accepts records now, if all failed records share one that exists
    /// and is authorized.
    pub(super) fn check_shared_destination(&self, db: &Database) -> Result<(), WaitReason> {
        match self.destination(&db.views, None) {
            Some(topic) if self.exists(&db.views, &topic) && self.is_authorized(&topic) => {
                self.check_destination(db, &topic)
            }
            _ => Ok(()),
        }
    }

    /// Decides where a record goes that has failed for `reason` after a number of `attempts`.
    ///
    /// # Errors
    /// Fails if the destination temporarily accepts no records, for example because it is full.
    pub(super) async fn route(
        &self,
        driver: &LaneDriver,
        stored: &StoredRecord,
        reason: DeathReason,
        attempts: u32,
    ) -> Result<Routing, WaitReason> {
        let LaneDriver { spec, db, .. } = driver;
        let dead = DeadRecord {
            record: &stored.record,
            queue: &spec.deployment,
            topic: &spec.topic,
            reason,
            attempts,
            time: db.clock.now(),
        };
        let Some(topic) = self.destination(&db.views, stored.record.key.as_deref()) else {
            return Ok(Routing::Drop);
        };
        let routed = dead.route(&self.definition, &topic);
        let record = match routed {
            _ if !self.exists(&db.views, &topic) => return Ok(Routing::Drop),
            Err(RouteEnd::Cycle) if matches!(self.definition.target, RouteTarget::Topic(_)) => {
                let obstacle = "cannot take back a record that has failed there, and that no worker has rejected since; route it to another topic with `logmill queue create --route-to`";
                return Ok(Routing::keep(&topic, obstacle));
            }
            Err(RouteEnd::Cycle) => return Ok(Routing::Drop),
            Err(RouteEnd::HistoryFull) => {
                let obstacle = format!(
                    "cannot take a record that has failed in more than {} queues in a row without a rejection; hand it to a worker with `logmill queue create --remove-route --ttl unlimited`",
                    DeathHistory::DEATHS_MAX
                );
                return Ok(Routing::keep(&topic, &obstacle));
            }
            Ok(record) => record,
        };

        if let Some(obstacle) = self.configuration_obstacle(&db.views, &topic) {
            return Ok(Routing::keep(&topic, obstacle));
        }
        self.check_destination(db, &topic)?;

        // A loop through a rejection needs a worker, and the death history breaks loops of
        // expiries.
        let hops = match reason {
            DeathReason::Rejected | DeathReason::Expired => 0,
            DeathReason::DeliveryLimit | DeathReason::Maxlen => stored.hops.saturating_add(1),
        };
        let write = RecordWrite::new(topic, record, hops);
        Ok(match self.rules.missing_copy(&write).await? {
            None => Routing::Write(write),
            Some(NoRoute { binding, detail, .. }) => {
                let obstacle = format!("cannot pass it through binding {binding}: {detail}");
                Routing::keep(&write.topic, &obstacle)
            }
        })
    }

    /// Makes the sequencer omit the append of a routed record if the destination topic is deleted
    /// before the commit. If the record's key has named a queue, the same holds for the deletion of
    /// that queue. Otherwise a later queue of that name would get the record.
    pub(super) fn tie_to_destination(&self, views: &Views, append: Append) -> Append {
        let catalog = views.catalog();
        let mut ends_with_queue = None;
        if self.is_by_key()
            && let Some(name) = catalog.topic_name(append.partition.topic)
        {
            let last_deletion = match catalog.topic(name) {
                Some(topic) if has_queue(&catalog, name) => topic.queue_deleted_ts,
                // The queue is already gone, so any recorded deletion counts as a later one.
                _ => None,
            };
            ends_with_queue = Some(last_deletion.unwrap_or_default());
        }
        Append { ends_with_topic: true, ends_with_queue, ..append }
    }

    /// Returns the topic that the route now leads to for a record with this key. The topic may not
    /// exist.
    fn destination(&self, views: &Views, key: Option<&[u8]>) -> Option<TopicName> {
        match self.definition.exchange() {
            Some(exchange) => views.catalog().exchange(exchange),
            None => self.definition.topic(key),
        }
    }

    /// Whether the route leads to the queue that a record's key names.
    fn is_by_key(&self) -> bool {
        matches!(self.definition.target, RouteTarget::QueueByKey { .. })
    }

    /// Whether a destination topic exists. A topic that a key names must also be read by the queue
    /// of the same name.
    fn exists(&self, views: &Views, topic: &TopicName) -> bool {
        let catalog = views.catalog();
        catalog.topic(topic).is_some() && (!self.is_by_key() || has_queue(&catalog, topic))
    }

    /// Whether the deploy of the queue authorized the route to write to a destination topic.
    fn is_authorized(&self, topic: &TopicName) -> bool {
        self.definition.exchange().is_none_or(|exchange| exchange.allows(topic))
    }

    /// Describes why a destination topic takes no routed records until the configuration changes;
    /// `None` if it takes them.
    fn configuration_obstacle(&self, views: &Views, topic: &TopicName) -> Option<&'static str> {
        if !self.is_authorized(topic) {
            Some(
                "is its exchange, but the queue was declared without the right to deploy on that topic; change its route with `logmill queue create --route-to`",
            )
        } else if views.catalog().require_ordinary(topic).is_err() {
            Some("is written only by the broker; change the route")
        } else if views.catalog().has_user(topic, Role::Router) {
            Some("has a router, which sees only produced records; replace it with a binding")
        } else if matches!(self.definition.target, RouteTarget::Topic(_))
            && views.catalog().is_route_only(topic)
            && !views.catalog().has_user(topic, Role::Binding)
        {
            Some(
                "is route-only and has no binding, so it would discard the record; bind it to another topic",
            )
        } else {
            None
        }
    }

    /// Checks that a destination topic accepts records now. A topic that was deleted since it was
    /// looked up passes the check, since its records are dropped.
    fn check_destination(&self, db: &Database, topic: &TopicName) -> Result<(), WaitReason> {
        let table = self.rules.table();
        if table.catalog.topic(topic).is_none() {
            return Ok(());
        }
        check_writable(db, &table, topic)
    }
}

/// Whether a topic is read by the queue of the same name.
fn has_queue(catalog: &Catalog, topic: &TopicName) -> bool {
    let Ok(name) = topic.as_str().parse::<DeploymentName>() else { return false };
    catalog.active_version(&name).is_some_and(|version| {
        version.settings.world() == World::Queue && version.settings.on.contains(topic)
    })
}
