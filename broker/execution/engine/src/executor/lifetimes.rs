//! Deletes queues whose lifetime has ended, and expired topics and SNS subscriptions.

use std::sync::Arc;
use std::time::Duration;

use logmill_catalog::planner::declarations::RemoveIf;
use logmill_catalog::planner::{Command, Condition, Maintenance, Plan};
use logmill_catalog::{Catalog, DeploymentSet, TopicSet};
use logmill_model::{
    DeploymentId, DeploymentName, DesiredState, Offset, QueueLifetime, Timestamp, TopicName,
};
use logmill_runtime::supervisor::Supervisor;
use logmill_runtime::supervisor::deployment::Deployment;
use logmill_wire::Mode;
use tokio::time::{sleep, timeout};

use super::private::KnownCreators;
use crate::executor::Executor;
use crate::limits::QUEUE_LIFETIME_CHECK;
use crate::{CatalogError, Error, Principal, StateError};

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

/// The deployments that may expire, each with the earliest time for that, so that a check can skip most of them.
#[derive(Default)]
struct Agenda {
    /// The end of the catalog that the entries are from.
    revision: Offset,
    entries: Vec<(Timestamp, DeploymentName)>,
}

impl Agenda {
    /// The deployments that may have ended. `earliest_end` is `None` for one that time alone does not end.
    fn due(
        &mut self,
        executor: &Executor,
        earliest_end: impl Fn(&Catalog, &DeploymentName) -> Option<Timestamp>,
    ) -> Vec<DeploymentName> {
        let catalog = executor.db.views.catalog();
        if std::mem::replace(&mut self.revision, catalog.end()) != catalog.end() {
            let all = catalog.deployments_in(DeploymentSet::Expiring);
            self.entries = all.map(|(name, _)| (Timestamp::ZERO, name.clone())).collect();
        }
        let now = executor.db.clock.confirmed_now();
        self.entries.retain_mut(|(at, name)| {
            *at > now || earliest_end(&catalog, name).inspect(|end| *at = *end).is_some()
        });
        self.entries.iter().filter(|(at, _)| *at <= now).map(|(_, name)| name.clone()).collect()
    }
}

/// Deletes the queues whose lifetime has ended, the private queues that their tokens may no longer have,
/// and expired topics and SNS subscriptions, at least once per `interval`. Only the controller shard does.
pub(crate) async fn run(executor: Executor, interval: Duration, allow_anonymous: bool) {
    if !executor.db.directory.is_controller() {
        return;
    }
    let interval = interval.min(QUEUE_LIFETIME_CHECK);
    // Separate loops, because a deletion may wait for a webhook.
    let queues = Box::pin(end_queues(&executor, interval, allow_anonymous));
    let subscriptions = Box::pin(end_subscriptions(&executor, interval));
    let topics = Box::pin(end_topics(&executor, interval));
    tokio::join!(queues, subscriptions, topics);
}

async fn end_topics(executor: &Executor, interval: Duration) {
    loop {
        for topic in executor.expired_topics() {
            if let Err(error) = executor.delete_if_expired(&topic).await {
                tracing::warn!(%topic, %error, "failed to delete an expired topic; retrying");
            }
        }
        sleep(interval).await;
    }
}

async fn end_subscriptions(executor: &Executor, interval: Duration) {
    let mut agenda = Agenda::default();
    loop {
        let expired = agenda.due(executor, |catalog, name| {
            catalog.settings(name)?.subscription()?.endpoint.expires_at()
        });
        let now = executor.db.clock.confirmed_now();
        for name in expired {
            match executor.maintain(&name, Maintenance::EndSubscription(now)).await {
                Ok(_) | Err(Error::State(StateError::ShuttingDown)) => {}
                Err(error) => {
                    tracing::warn!(binding = %name, %error, "failed to delete an expired SNS subscription; retrying")
                }
            }
        }
        sleep(interval).await;
    }
}

async fn end_queues(executor: &Executor, interval: Duration, allow_anonymous: bool) {
    let mut creators = KnownCreators::default();
    let mut agenda = Agenda::default();
    loop {
        // Exposes the counter before the first deletion.
        metrics::counter!("logmill_queues_ended_total").increment(0);
        for name in agenda.due(executor, |catalog, name| executor.earliest_end(catalog, name)) {
            if let Err(error) = executor.delete_if_ended(&name).await {
                tracing::warn!(queue = %name, %error, "failed to delete a queue whose lifetime has ended; retrying");
            }
        }
        Box::pin(executor.delete_private_orphans(&mut creators, allow_anonymous)).await;
        let released = executor.supervisor.connections.released.notified();
        if timeout(interval, released).await.is_ok() {
            agenda = Agenda::default();
        }
    }
}

/// Keeps a queue from getting new sessions until it is dropped.
pub(super) struct EndingQueue<'a>(&'a Supervisor, Arc<Deployment>);

impl Drop for EndingQueue<'_> {
    fn drop(&mut self) {
        if self.0.get(&self.1.name).is_some_and(|running| Arc::ptr_eq(&running, &self.1)) {
            self.1.sessions.cancel_end();
        }
    }
}

impl Executor {
    fn expired_topics(&self) -> Vec<TopicName> {
        let now = self.db.clock.confirmed_now();
        let catalog = self.db.views.catalog();
        let expiring = catalog.topics_in(TopicSet::Expiring);
        let expired = expiring.filter(|(_, topic)| topic.expires_ts <= Some(now));
        expired.map(|(name, _)| name.clone()).collect()
    }

    /// Deletes a topic whose expiry has passed. If a deployment uses it by now, cancels the expiry instead.
    ///
    /// # Errors
    /// If the change of the catalog cannot be committed, for example during a shutdown.
    pub async fn delete_if_expired(&self, topic: &TopicName) -> Result<(), Error> {
        let now = self.db.clock.confirmed_now();
        let find =
            || self.db.views.catalog().topic(topic).map(|record| (record.id, record.expires_ts));
        let Some((id, Some(expires_ts))) = find() else { return Ok(()) };
        if expires_ts > now {
            return Ok(());
        }
        let command = Command::EndExpiredTopic(topic.clone(), now);
        if self.apply_one(&Principal::Operator, command, Mode::Force).await?.report.exists {
            tracing::info!(%topic, "deleted an expired topic");
        } else if find() == Some((id, None)) {
            tracing::warn!(%topic, "canceled the expiry of a topic that is in use");
        }
        Ok(())
    }

    /// None if the queue has no lifetime, or the supervisor does not know it yet. Restarts the idle time of
    /// a queue that is paused or has leases.
    fn conditions(&self, catalog: &Catalog, name: &DeploymentName) -> Option<Conditions> {
        let settings = catalog.settings(name)?;
        let lifetime = settings.queue_lifetime();
        if !lifetime.is_limited() {
            return None;
        }
        let record = catalog.deployment(name)?;
        let running = self.supervisor.get(name)?;
        // A worker need not poll while it holds a lease, and gets nothing from a paused queue.
        let lanes = self.db.views.lanes_of(record.id);
        if record.state != DesiredState::Running
            || lanes.iter().any(|(_, cursor)| !cursor.leases.is_empty())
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
    pub(crate) fn has_ended(&self, catalog: &Catalog, name: &DeploymentName) -> bool {
        let found = self.conditions(catalog, name).zip(self.supervisor.get(name));
        found.is_some_and(|(conditions, running)| {
            conditions.end_reason(running.sessions.idle_since()).is_some()
        })
    }

    /// When a queue may end, unless the catalog changes or a session or a connection closes.
    fn earliest_end(&self, catalog: &Catalog, name: &DeploymentName) -> Option<Timestamp> {
        let lifetime = catalog.settings(name)?.queue_lifetime();
        match self.supervisor.get(name) {
            Some(running) if !self.has_ended(catalog, name) => {
                Some(running.sessions.idle_since()?.plus_ms(lifetime.expires_ms?))
            }
            _ => lifetime.is_limited().then_some(Timestamp::ZERO),
        }
    }

    /// Deletes a queue whose lifetime has ended, or waits for a deletion that has begun.
    ///
    /// # Errors
    /// Those of a commit.
    pub async fn delete_if_ended(&self, name: &DeploymentName) -> Result<(), Error> {
        if !self.has_ended(&self.db.views.catalog(), name)
            && self.supervisor.get(name).is_none_or(|running| !running.sessions.is_ending())
        {
            return Ok(());
        }
        match self.maintain(name, Maintenance::EndQueue).await {
            Ok(true) => metrics::counter!("logmill_queues_ended_total").increment(1),
            Ok(false) | Err(Error::QueueRejected(_) | Error::State(StateError::ShuttingDown)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Checks the conditions of a plan on the sessions of its queues, and keeps them true. The caller has locked those.
    pub(super) fn end_queues(&self, plan: &Plan) -> Result<Vec<EndingQueue<'_>>, Error> {
        let mut ending = Vec::new();
        for condition in plan.steps.iter().flat_map(|step| &step.conditions) {
            let (Condition::QueueIs(name, _) | Condition::QueueHasEnded(name)) = condition else {
                continue;
            };
            let running = self
                .supervisor
                .get(name)
                .ok_or_else(|| CatalogError::UnknownDeployment(name.clone()))?;
            let may_end = if let Condition::QueueIs(_, only) = condition {
                // Also checked here, so that the lanes are not interrupted.
                self.check_ready(name, *only)?;
                running.sessions.end_if(|idle| (idle.is_some() || !only.unused).then_some(()))
            } else {
                let conditions = self
                    .conditions(&self.db.views.catalog(), name)
                    .filter(|_| !self.supervisor.connections.is_suspended());
                let reason = running.sessions.end_if(|idle| conditions?.end_reason(idle));
                reason.map(|reason| tracing::info!(queue = %name, reason, "deleting a queue whose lifetime has ended"))
            };
            may_end.ok_or_else(|| Error::QueueRejected(format!("queue {name} is in use")))?;
            ending.push(EndingQueue(&self.supervisor, running));
        }
        Ok(ending)
    }

    /// The number of ready records of a queue, unless they prevent its removal.
    pub(super) fn check_ready(&self, name: &DeploymentName, only: RemoveIf) -> Result<u64, Error> {
        match self.count_ready(name, self.db.views.catalog().existing(name)?.id) {
            1.. if only.empty => Err(CatalogError::QueueNotEmpty(name.clone()).into()),
            ready => Ok(ready),
        }
    }

    /// The records of a closed session count at once, although its lanes release them a moment later.
    pub(crate) fn count_ready(&self, name: &DeploymentName, id: DeploymentId) -> u64 {
        let running = self.supervisor.get(name);
        let catalog = self.db.views.catalog();
        // A lane gives up the excess before it delivers another record.
        let max = catalog.settings(name).and_then(|settings| settings.queue()?.drops_beyond());
        let mut ready = 0;
        for (lane, cursor) in self.db.views.lanes_of(id) {
            let closed = cursor.leases.sessions().filter(|(session, _)| {
                running.as_ref().is_none_or(|queue| !queue.sessions.is_open(*session))
            });
            let leased = cursor.leases.len() as u64 - closed.map(|(_, count)| count).sum::<u64>();
            ready += self
                .db
                .lanes
                .lag(lane, &cursor)
                .saturating_sub(leased)
                .min(max.unwrap_or(u64::MAX));
        }
        ready
    }
}
