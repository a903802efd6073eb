//! Deletes queues whose lifetime has ended, expired topics and expired SNS subscriptions.
//!
//! A queue's *lifetime* can end in three ways: the connection that owns the queue closes; its last
//! *session* (an attached consumer) closes, if it is an auto-delete queue; or it has been idle for
//! its expiry time. A queue is *idle* while it has no session and no client uses it.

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

/// The facts that decide whether a queue's lifetime has ended, apart from how long it is idle.
#[derive(Clone, Copy)]
struct LifetimeStatus {
    lifetime: QueueLifetime,
    /// Whether a connection owns the queue, and has closed.
    has_lost_connection: bool,
    /// Whether the queue has ever had a consumer's session, which auto-delete requires.
    had_session: bool,
    /// The current time, or `None` while the queue is not running. Clients cannot use the queue
    /// then, so it must not expire.
    now: Option<Timestamp>,
}

impl LifetimeStatus {
    /// Returns why the queue's lifetime has ended, for the log, or `None` if it has not.
    /// `idle_since` is `None` while the queue has a session.
    fn end_reason(self, idle_since: Option<Timestamp>) -> Option<&'static str> {
        if self.has_lost_connection {
            return Some("connection");
        }
        let since = idle_since?;
        if self.lifetime.auto_delete && self.had_session {
            return Some("auto-delete");
        }
        let idle_ms = since.ms_until(self.now?);
        (idle_ms >= self.lifetime.expires_ms?).then_some("expired")
    }
}

/// The deployments that can expire, with the earliest time at which each can, so that a periodic
/// check skips most of them.
#[derive(Default)]
struct Agenda {
    /// The end offset of the catalog from which `entries` was built. Any change to the catalog
    /// rebuilds them.
    revision: Offset,
    /// The time of the last check. If the time has been set back since, the entries are rebuilt too.
    checked_at: Timestamp,
    /// The time of each deployment's next check, and its name.
    entries: Vec<(Timestamp, DeploymentName)>,
}

impl Agenda {
    /// Returns the deployments that may have expired by now. `earliest_end` returns when a
    /// deployment can expire at the earliest, or `None` if time alone cannot end it, which removes
    /// it from the agenda.
    fn due(
        &mut self,
        executor: &Executor,
        earliest_end: impl Fn(&Catalog, &DeploymentName) -> Option<Timestamp>,
    ) -> Vec<DeploymentName> {
        let catalog = executor.db.views.catalog();
        let now = executor.db.clock.confirmed_now();
        let is_set_back = now < std::mem::replace(&mut self.checked_at, now);
        if self.revision != catalog.end() || is_set_back {
            self.revision = catalog.end();
            let expiring = catalog.deployments_in(DeploymentSet::Expiring);
            self.entries = expiring.map(|(name, _)| (Timestamp::ZERO, name.clone())).collect();
        }

        self.entries.retain_mut(|(check_at, name)| {
            if *check_at <= now {
                let Some(end) = earliest_end(&catalog, name) else { return false };
                *check_at = end;
            }
            true
        });
        self.entries.iter().filter(|(at, _)| *at <= now).map(|(_, name)| name.clone()).collect()
    }
}

/// Deletes queues whose lifetime has ended, private queues whose token is no longer entitled to
/// them, and expired topics and SNS subscriptions. Checks at least once per `interval`, forever.
/// Only the controller shard runs this.
pub(crate) async fn run(executor: Executor, interval: Duration, allow_anonymous: bool) {
    let interval = interval.min(QUEUE_LIFETIME_CHECK);
    // Separate loops, because a deletion may wait for a webhook.
    let queues = Box::pin(end_queues(&executor, interval, allow_anonymous));
    let subscriptions = Box::pin(end_subscriptions(&executor, interval));
    let topics = Box::pin(end_topics(&executor, interval));
    tokio::join!(queues, subscriptions, topics);
}

/// Deletes the expired topics once per `interval`, forever.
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

/// Deletes the expired SNS subscriptions once per `interval`, forever.
async fn end_subscriptions(executor: &Executor, interval: Duration) {
    let mut agenda = Agenda::default();
    loop {
        let expired = agenda.due(executor, |catalog, name| {
            catalog.settings(name)?.subscription()?.endpoint.expires_at()
        });
        for name in expired {
            let _clock = executor.db.clock.hold().await;
            let now = executor.db.clock.confirmed_now();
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

/// Deletes the queues whose lifetime has ended, and orphaned private queues. Checks once per
/// `interval` and whenever a session or connection closes, forever.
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

/// A guard that keeps a queue from getting new sessions while its deletion is being committed. If
/// the queue still exists when the guard is dropped, it accepts sessions again.
pub(super) struct EndingQueue<'a> {
    supervisor: &'a Supervisor,
    queue: Arc<Deployment>,
}

impl Drop for EndingQueue<'_> {
    fn drop(&mut self) {
        let current = self.supervisor.get(&self.queue.name);
        if current.is_some_and(|current| Arc::ptr_eq(&current, &self.queue)) {
            self.queue.sessions.cancel_end();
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
        let _clock = self.db.clock.hold().await;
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

    /// Returns the state of a queue's lifetime, or `None` if that is unlimited or the supervisor
    /// does not know the queue yet. Also restarts the idle time of a queue that is paused or has
    /// leases.
    fn lifetime_status(&self, catalog: &Catalog, name: &DeploymentName) -> Option<LifetimeStatus> {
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
        Some(LifetimeStatus {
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
        let Some(status) = self.lifetime_status(catalog, name) else { return false };
        let Some(running) = self.supervisor.get(name) else { return false };
        status.end_reason(running.sessions.idle_since()).is_some()
    }

    /// Returns the earliest time at which a queue's lifetime can end, provided that the catalog
    /// does not change and no session or connection closes. `None` means that time alone cannot end
    /// it.
    fn earliest_end(&self, catalog: &Catalog, name: &DeploymentName) -> Option<Timestamp> {
        let lifetime = catalog.settings(name)?.queue_lifetime();
        match self.supervisor.get(name) {
            Some(running) if !self.has_ended(catalog, name) => {
                Some(running.sessions.idle_since()?.plus_ms(lifetime.expires_ms?))
            }
            _ => lifetime.is_limited().then_some(Timestamp::ZERO),
        }
    }

    /// Deletes a queue if its lifetime has ended, or waits for a deletion that has already begun.
    ///
    /// # Errors
    /// If the deletion cannot be committed. A shutdown, or a queue that is in use again, is no
    /// error.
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

    /// Checks that each queue that a plan removes conditionally is unused or empty, as its
    /// condition requires. Returns guards that keep those queues from getting new sessions. The
    /// caller holds the locks of the queues.
    ///
    /// Fails with [`Error::QueueRejected`] if a queue is in use.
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
                // The commit checks this too, but a rejection here interrupts no lane.
                self.check_ready(name, *only)?;
                let allow = |idle_since: Option<Timestamp>| {
                    (idle_since.is_some() || !only.unused).then_some(())
                };
                running.sessions.end_if(allow).is_some()
            } else {
                let mut status = self.lifetime_status(&self.db.views.catalog(), name);
                if self.supervisor.connections.is_suspended() {
                    status = None;
                }
                let reason = running.sessions.end_if(|idle_since| status?.end_reason(idle_since));
                if let Some(reason) = reason {
                    tracing::info!(queue = %name, reason, "deleting a queue whose lifetime has ended");
                }
                reason.is_some()
            };
            if !may_end {
                return Err(Error::QueueRejected(format!("queue {name} is in use")));
            }
            ending.push(EndingQueue { supervisor: &self.supervisor, queue: running });
        }
        Ok(ending)
    }

    /// Returns the number of a queue's records that are ready for delivery. Fails with
    /// [`CatalogError::QueueNotEmpty`] if there are any, and `only` allows removing only an empty
    /// queue.
    pub(super) fn check_ready(&self, name: &DeploymentName, only: RemoveIf) -> Result<u64, Error> {
        let ready = self.count_ready(name, self.db.views.catalog().existing(name)?.id);
        if ready > 0 && only.empty {
            return Err(CatalogError::QueueNotEmpty(name.clone()).into());
        }
        Ok(ready)
    }

    /// Counts a queue's records that are ready for delivery, meaning neither settled nor leased.
    /// The records of a closed session count at once, although the lanes release them a moment
    /// later.
    pub(crate) fn count_ready(&self, name: &DeploymentName, id: DeploymentId) -> u64 {
        let running = self.supervisor.get(name);
        let catalog = self.db.views.catalog();
        // A lane drops the records beyond the queue's maximum length before it delivers another.
        let max = catalog.settings(name).and_then(|settings| settings.queue()?.drops_beyond());

        let mut ready = 0;
        for (lane, cursor) in self.db.views.lanes_of(id) {
            let closed = cursor.leases.sessions().filter(|(session, _)| {
                running.as_ref().is_none_or(|queue| !queue.sessions.is_open(*session))
            });
            let leased = cursor.leases.len() as u64 - closed.map(|(_, count)| count).sum::<u64>();
            let unleased = self.db.lanes.lag(lane, &cursor).saturating_sub(leased);
            ready += unleased.min(max.unwrap_or(u64::MAX));
        }
        ready
    }
}
