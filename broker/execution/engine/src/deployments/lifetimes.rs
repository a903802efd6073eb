//! Deletes queues whose lifetime has ended, and expired SNS subscriptions.

use std::time::Duration;

use logmill_model::{
    DeploymentName, DeploymentSpec, DesiredState, QueueLifetime, Timestamp, TopicLifetime,
    TopicName,
};
use logmill_state::views::catalog::{Catalog, CatalogCopy, DeploymentSet};
use tokio::time::{sleep, timeout};

use super::Deployments;
use super::private::KnownCreators;
use super::removal::{Check, UNCONDITIONAL};
use crate::Error;
use crate::cascade::{Deletion, Ending, Removal, TopicFacts};
use crate::limits::QUEUE_LIFETIME_CHECK;
use crate::settings::rejected;

/// What decides whether a queue has ended, apart from its use.
#[derive(Clone, Copy)]
struct Conditions {
    lifetime: QueueLifetime,
    has_lost_connection: bool,
    had_session: bool,
    /// None while the queue does not run, and so cannot be used.
    now: Option<Timestamp>,
}

impl Conditions {
    /// Why the queue has ended, if it has. `idle_since` is `None` while it has a session.
    fn end_reason(self, idle_since: Option<Timestamp>) -> Option<&'static str> {
        if self.has_lost_connection {
            return Some("connection");
        }
        let since = idle_since?;
        if self.lifetime.auto_delete && self.had_session {
            return Some("auto-delete");
        }
        (since.ms_until(self.now?) >= self.lifetime.expires_ms?).then_some("expired")
    }
}

/// Deletes the queues whose lifetime has ended, the private queues that their tokens may no longer have,
/// and expired SNS subscriptions, at least once per `interval`. Only the controller shard does.
pub(crate) async fn run(deployments: Deployments, interval: Duration, allow_anonymous: bool) {
    if !deployments.db.is_controller() {
        return;
    }
    let interval = interval.min(QUEUE_LIFETIME_CHECK);
    // Separate loops, because a deletion may wait for a webhook .
    let queues = Box::pin(end_queues(&deployments, interval, allow_anonymous));
    let subscriptions = Box::pin(end_subscriptions(&deployments, interval));
    tokio::join!(queues, subscriptions);
}

async fn end_subscriptions(deployments: &Deployments, interval: Duration) {
    loop {
        let now = deployments.db.clock.confirmed_now();
        let has_expired = move |settings: &DeploymentSpec| {
            settings.subscription().is_some_and(|found| found.endpoint.has_expired(now))
        };
        let expired: Vec<_> = {
            let catalog = deployments.db.views.catalog();
            let names = catalog.deployments_in(DeploymentSet::Expiring).map(|(name, _)| name);
            names
                .filter(|name| {
                    catalog.active_version(name).is_some_and(|active| has_expired(&active.settings))
                })
                .cloned()
                .collect()
        };
        for name in expired {
            let binding = name.clone();
            // A confirmation may have been in flight.
            let check = move |catalog: &Catalog| match catalog.active_version(&binding) {
                Some(version) if has_expired(&version.settings) => Ok(()),
                _ => Err(Error::UnknownDeployment(binding.clone())),
            };
            match deployments.delete_if(name.clone(), Ending::Deleted, check).await {
                Ok(_) | Err(Error::UnknownDeployment(_) | Error::ShuttingDown) => {}
                Err(error) => {
                    tracing::warn!(binding = %name, %error, "failed to delete an expired SNS subscription; retrying");
                }
            }
        }
        sleep(interval).await;
    }
}

async fn end_queues(deployments: &Deployments, interval: Duration, allow_anonymous: bool) {
    let mut creators = KnownCreators::new();
    loop {
        // Exposes the counter before the first deletion.
        metrics::counter!("logmill_queues_ended_total").increment(0);
        for name in deployments.ended_queues() {
            let this = deployments.clone();
            let queue = name.clone();
            let change = async move {
                let _control = this.supervisor.control.lock(&queue).await;
                this.delete_if_ended(&queue).await
            };
            if let Err(error) = deployments.run_change(name.clone(), change).await {
                tracing::warn!(queue = %name, %error, "failed to delete a queue whose lifetime has ended; retrying");
            }
        }
        Box::pin(deployments.delete_private_orphans(&mut creators, allow_anonymous)).await;
        let released = deployments.supervisor.connections.released.notified();
        let _ = timeout(interval, released).await;
    }
}

/// Rejects the use of a queue that has another connection.
pub(super) fn require_connection(
    catalog: &Catalog,
    name: &DeploymentName,
    connection: Option<u64>,
) -> Result<(), Error> {
    let active = catalog.active_version(name);
    let required = active.and_then(|version| version.settings.queue_lifetime().owner_connection);
    if required.is_some() && required != connection {
        return Err(Error::QueueLocked(name.clone()));
    }
    Ok(())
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
        match catalog.active_version(name) {
            Some(active)
                if active.settings.queue_lifetime().owner_connection
                    != lifetime.owner_connection =>
            {
                Err(rejected(format!(
                    "queue {name} already exists, and the connection to which it is exclusive cannot change"
                )))
            }
            None if lifetime
                .owner_connection
                .is_some_and(|id| !self.supervisor.connections.is_live(id)) =>
            {
                Err(rejected("owner_connection names no open connection; remove it"))
            }
            _ => Ok(()),
        }
    }

    /// None if the queue has no lifetime, or the supervisor does not know it yet. Restarts the idle time of
    /// a queue that is paused or has leases.
    fn conditions(&self, catalog: &Catalog, name: &DeploymentName) -> Option<Conditions> {
        let settings = &catalog.active_version(name)?.settings;
        let lifetime = settings.queue_lifetime();
        if !lifetime.is_limited() {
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
        let had_session = if lifetime.survives_restart {
            running.sessions.had_consumer()
        } else {
            record.had_session
        };
        Some(Conditions {
            lifetime,
            has_lost_connection: lifetime
                .owner_connection
                .is_some_and(|id| !self.supervisor.connections.is_live(id)),
            had_session,
            now: running.queue().map(|_| self.db.clock.confirmed_now()),
        })
    }

    /// Whether the lifetime of a queue has ended, so that it is about to be deleted.
    pub(super) fn has_ended(&self, catalog: &Catalog, name: &DeploymentName) -> bool {
        let found = self.conditions(catalog, name).zip(self.supervisor.get(name));
        found.is_some_and(|(conditions, running)| {
            conditions.end_reason(running.sessions.idle_since()).is_some()
        })
    }

    fn ended_queues(&self) -> Vec<DeploymentName> {
        let catalog = self.db.views.catalog();
        let names = catalog.deployments_in(DeploymentSet::Expiring).map(|(name, _)| name);
        names.filter(|name| self.has_ended(&catalog, name)).cloned().collect()
    }

    /// The caller holds the queue's lock.
    pub(super) async fn delete_if_ended(&self, name: &DeploymentName) -> Result<(), Error> {
        let conditions = self.conditions(&self.db.views.catalog(), name);
        let Some((conditions, running)) = conditions.zip(self.supervisor.get(name)) else {
            return Ok(());
        };
        if self.supervisor.stopping.is_canceled() || self.supervisor.connections.is_suspended() {
            return Ok(());
        }
        let Some(reason) = running.sessions.end_if(|since| conditions.end_reason(since)) else {
            return Ok(());
        };
        self.discard_queue(name, UNCONDITIONAL)
            .await
            .inspect_err(|_| running.sessions.cancel_end())?;
        tracing::info!(queue = %name, reason, "deleted a queue whose lifetime has ended");
        metrics::counter!("logmill_queues_ended_total").increment(1);
        Ok(())
    }

    /// Deletes a queue with its messages. The caller holds its lock.
    pub(super) async fn discard_queue(
        &self,
        name: &DeploymentName,
        check: Check<'_>,
    ) -> Result<Removal, Error> {
        let deletion = Deletion::Deployment(name, Ending::Discarded { is_admin: false });
        let removal = self.commit_removal(deletion, check).await?;
        Ok(self.finish_removal(removal).await)
    }

    /// Whether a client's new queue takes over the existing topic of its name, and so sets its retention: the topic is
    /// [vacant](TopicLifetime::Vacant), and nothing reads it.
    #[must_use]
    pub fn may_take_over(&self, topic: &TopicName) -> bool {
        let catalog = self.db.views.catalog();
        catalog.topic(topic).is_some_and(|record| record.lifetime == TopicLifetime::Vacant)
            && catalog.readers_of(topic).next().is_none()
            && catalog.targeting(topic).all(|(_, user)| !user.tables().contains(topic))
            && !self.is_held(topic)
    }
}
