//! Deletes queues whose lifetime has ended, with the topics and bindings that existed only for them.

use std::time::Duration;

use logmill_model::{
    DeploymentName, DeploymentSpec, DesiredState, QueueLifetime, ShardId, Timestamp, TopicName,
    Unrouted, World,
};
use logmill_state::database::CatalogChange;
use logmill_state::internal::{CatalogRecord, DeploymentRecord};
use logmill_state::views::catalog::{Catalog, CatalogCopy};
use tokio::time::timeout;

use super::Deployments;
use crate::Error;
use crate::limits::QUEUE_LIFETIME_CHECK;
use crate::settings::{placement, rejected};

/// What decides whether a queue has ended, apart from its use.
#[derive(Clone, Copy)]
struct Conditions {
    lifetime: QueueLifetime,
    has_lost_holder: bool,
    had_session: bool,
    /// None while the queue does not run, and so cannot be used.
    now: Option<Timestamp>,
}

impl Conditions {
    /// Why the queue has ended, if it has. `idle_since` is `None` while it has a session.
    fn end_reason(self, idle_since: Option<Timestamp>) -> Option<&'static str> {
        if self.has_lost_holder {
            return Some("holder");
        }
        let since = idle_since?;
        if self.lifetime.auto_delete && self.had_session {
            return Some("auto-delete");
        }
        (since.ms_until(self.now?) >= self.lifetime.expires_ms?).then_some("expired")
    }
}

/// Deletes the queues that have ended, at least once per `interval`. Never returns.
pub(crate) async fn run(deployments: Deployments, interval: Duration) {
    loop {
        // Exposes the counter before the first deletion.
        metrics::counter!("logmill_queues_ended_total").increment(0);
        for name in deployments.ended_queues() {
            let this = deployments.clone();
            let queue = name.clone();
            let change = async move { this.delete_if_ended(&queue).await };
            if let Err(error) = deployments.run_change(name.clone(), change).await {
                tracing::warn!(queue = %name, %error, "failed to delete a queue whose lifetime has ended; retrying");
            }
        }
        let released = deployments.supervisor.holders.released.notified();
        let _ = timeout(interval.min(QUEUE_LIFETIME_CHECK), released).await;
    }
}

/// Whether a deployment is a queue that ends with a connection.
pub(super) fn is_temporary(catalog: &Catalog, name: &DeploymentName) -> bool {
    let active = catalog.active_version(name);
    active.is_some_and(|version| version.settings.queue_lifetime().is_temporary())
}

/// The topics that were created with a queue that has a lifetime, and that it still uses.
pub(super) fn own_topics(
    catalog: &Catalog,
    record: &DeploymentRecord,
    settings: &DeploymentSpec,
) -> Vec<TopicName> {
    let names = record.own_topics.iter().filter_map(|id| catalog.topic_name(*id));
    names.filter(|name| settings.topics().any(|used| used == *name)).cloned().collect()
}

/// The bindings that lead only to a topic; `None` if anything else but `queue` uses it.
fn bindings_to(
    catalog: &Catalog,
    topic: &TopicName,
    queue: &DeploymentName,
) -> Option<Vec<DeploymentName>> {
    let mut bindings = Vec::new();
    for user in catalog.users_of(topic).into_iter().filter(|user| *user != queue) {
        let settings = &catalog.active_version(user)?.settings;
        if settings.world() != World::Binding
            || catalog.is_replica(user)
            // Without it, its sources would accept the records that it rejects.
            || settings.unrouted() == Some(&Unrouted::Refuse)
            || settings.on.contains(topic)
            || settings.outputs().any(|output| output != topic)
        {
            return None;
        }
        bindings.push(user.clone());
    }
    Some(bindings)
}

impl Deployments {
    /// Checks the lifetime of a new version.
    pub(super) fn check_lifetime(
        &self,
        catalog: &CatalogCopy,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Result<(), Error> {
        let lifetime = settings.queue_lifetime();
        if lifetime.is_limited() && placement::spread_over(catalog, name, settings).len() > 1 {
            return Err(rejected(format!(
                "queue {name} is spread over shards, and cannot expire or be temporary"
            )));
        }
        match catalog.active_version(name) {
            Some(active) if active.settings.queue_lifetime().holder != lifetime.holder => {
                Err(rejected(format!(
                    "queue {name} already exists, and the connection to which it is exclusive cannot change"
                )))
            }
            None if lifetime.holder.is_some_and(|id| !self.supervisor.holders.is_live(id)) => {
                Err(rejected(format!(
                    "{} names no connection of this shard; remove it",
                    DeploymentSpec::QUEUE_HOLDER
                )))
            }
            _ => Ok(()),
        }
    }

    /// None if the queue has no lifetime, or the supervisor does not know it yet. Restarts the idle time of
    /// a queue that is paused or has leases.
    fn conditions(&self, catalog: &Catalog, name: &DeploymentName) -> Option<Conditions> {
        let lifetime = catalog.active_version(name)?.settings.queue_lifetime();
        if !lifetime.is_limited() || catalog.is_replica(name) {
            return None;
        }
        let record = catalog.deployment(name)?;
        let running = self.supervisor.get(name)?;
        // A worker need not poll while it holds a lease, and gets nothing from a paused queue.
        let lanes = self.db.views.lanes_of(record.id);
        if record.state != DesiredState::Running
            || lanes.iter().any(|(_, cursor)| cursor.leased().next().is_some())
        {
            running.sessions.touch(self.db.clock.now());
        }
        Some(Conditions {
            lifetime,
            has_lost_holder: lifetime.holder.is_some_and(|id| !self.supervisor.holders.is_live(id)),
            had_session: record.had_session,
            now: running.queue().map(|_| self.db.clock.confirmed_now()),
        })
    }

    fn ended_queues(&self) -> Vec<DeploymentName> {
        let catalog = self.db.views.catalog();
        let ended = catalog.deployments().filter_map(|(name, _)| {
            let conditions = self.conditions(&catalog, name)?;
            let idle_since = self.supervisor.get(name)?.sessions.idle_since();
            conditions.end_reason(idle_since).map(|_| name.clone())
        });
        ended.collect()
    }

    async fn delete_if_ended(&self, name: &DeploymentName) -> Result<(), Error> {
        let _control = self.supervisor.control.lock(name).await;
        let conditions = self.conditions(&self.db.views.catalog(), name);
        let Some((conditions, running)) = conditions.zip(self.supervisor.get(name)) else {
            return Ok(());
        };
        if self.supervisor.stopping.is_canceled() {
            return Ok(());
        }
        let Some(reason) = running.sessions.end_if(|since| conditions.end_reason(since)) else {
            return Ok(());
        };
        Box::pin(self.delete_with_topics(name))
            .await
            .inspect_err(|_| running.sessions.cancel_end())?;
        tracing::info!(queue = %name, reason, "deleted a queue whose lifetime has ended");
        metrics::counter!("logmill_queues_ended_total").increment(1);
        Ok(())
    }

    /// Deletes a queue, its own topics that nothing else uses, and the bindings to these, in one commit.
    /// The caller holds the queue's lock.
    pub(super) async fn delete_with_topics(&self, name: &DeploymentName) -> Result<(), Error> {
        let catalog = self.db.views.catalog();
        let record = catalog.existing(name)?;
        let active = catalog.active_version(name);
        let own = active.map(|version| own_topics(&catalog, record, &version.settings));
        let mut topics = Vec::new();
        for topic in own.unwrap_or_default() {
            if !self.db.is_used_remotely(&topic).await? && !self.may_have_groups(&topic) {
                topics.push(topic);
            }
        }
        self.supervisor.stop_lanes(name).await;
        let plan = |catalog: &CatalogCopy| self.plan_end(catalog, name, &topics);
        let bindings = match self.db.change_catalog(plan).await {
            Ok(bindings) => bindings,
            Err(error) => {
                self.supervisor.activate(name).await;
                return Err(error);
            }
        };
        self.supervisor.remove(name);
        self.replays.end_all_of(record.id).await;
        if !topics.is_empty() {
            let catalog = self.db.views.catalog();
            topics.retain(|topic| catalog.topic(topic).is_none());
            tracing::info!(queue = %name, ?topics, ?bindings, "deleted the topics and bindings of a queue");
        }
        for binding in bindings {
            let _control = self.supervisor.control.lock_begun(&binding).await;
            if self.db.views.catalog().deployment(&binding).is_none() {
                self.supervisor.remove(&binding);
            }
        }
        Ok(())
    }

    /// Only the first shard knows the consumer groups.
    fn may_have_groups(&self, topic: &TopicName) -> bool {
        self.db.directory.shard != ShardId::FIRST
            || self.groups.names().iter().any(|group| self.groups.topics_of(group).contains(topic))
    }

    /// The change that deletes a queue with those of `topics` that are unused, and the deleted bindings.
    fn plan_end(
        &self,
        catalog: &CatalogCopy,
        name: &DeploymentName,
        topics: &[TopicName],
    ) -> Result<(CatalogChange, Vec<DeploymentName>), Error> {
        let mut change = self.plan_deletion(catalog, name)?;
        let mut deleted = Vec::new();
        let own = &catalog.existing(name)?.own_topics;
        for topic in topics {
            let Some(record) = catalog.topic(topic).filter(|record| own.contains(&record.id))
            else {
                continue;
            };
            let Some(bindings) = bindings_to(catalog, topic, name) else { continue };
            if record.moving.is_some() || record.is_replica() || self.replays.writes_to(topic) {
                continue;
            }
            for binding in bindings {
                let deletion = self.plan_deletion(catalog, &binding)?;
                change.catalog.extend(deletion.catalog);
                change.segments.extend(deletion.segments);
                deleted.push(binding);
            }
            change.catalog.push(CatalogRecord::Topic(topic.clone(), None));
            change.segments.extend(self.db.starts_of(record.stored_partitions()));
        }
        Ok((change, deleted))
    }
}
