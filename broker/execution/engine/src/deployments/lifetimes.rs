//! Deletes queues whose lifetime has ended, with the topics and bindings that existed only for them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logmill_model::internal::TopicRecord;
use logmill_model::{
    DeploymentKind, DeploymentName, DeploymentSpec, DesiredState, QueueLifetime, ShardId,
    Timestamp, TopicId, TopicName,
};
use logmill_state::Precondition;
use logmill_state::database::CatalogChange;
use logmill_state::internal::{CatalogRecord, DeploymentRecord};
use logmill_state::views::catalog::{Catalog, CatalogCopy, DeploymentSet};
use tokio::time::{sleep, timeout};

use super::Deployments;
use super::private::KnownCreators;
use super::removal::{Removal, subscribes};
use super::subscribers::Expiries;
use super::topology::{RemoveIf, RemovedQueue, not_empty};
use crate::Error;
use crate::dependencies::is_made_for;
use crate::limits::QUEUE_LIFETIME_CHECK;
use crate::settings::rejected;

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
    let mut expiries = Expiries::default();
    loop {
        Box::pin(deployments.delete_expired_subscriptions(&mut expiries)).await;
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
        let released = deployments.supervisor.holders.released.notified();
        let _ = timeout(interval, released).await;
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

/// Rejects the use of a queue that has another holder.
pub(super) fn require_holder(
    catalog: &Catalog,
    name: &DeploymentName,
    holder: Option<u64>,
) -> Result<(), Error> {
    let active = catalog.active_version(name);
    let required = active.and_then(|version| version.settings.queue_lifetime().holder);
    if required.is_some() && required != holder {
        return Err(Error::QueueLocked(name.clone()));
    }
    Ok(())
}

/// Whether a deployment is a queue that a client has declared, and that no project has taken over.
pub(super) fn belongs_to_client(catalog: &Catalog, name: &DeploymentName) -> bool {
    catalog.deployment(name).is_some_and(|record| record.owner.is_none())
        && catalog.active_version(name).is_some_and(|version| version.settings.is_declared_queue())
}

/// The source topic with the name of a queue, if it was [made for it](is_made_for), and removes processed
/// records or exists only for that queue and has the retention that a queue gave it.
fn backlog_topic(catalog: &Catalog, name: &DeploymentName) -> Option<TopicName> {
    let sources = &catalog.active_version(name)?.settings.on;
    let source = sources.iter().find(|source| source.as_str() == name.as_str())?;
    let topic = catalog.topic(source)?;
    let is_backlog = topic.policy.remove_processed
        || (topic.labels.is_for_queue() && !topic.has_custom_retention);
    (is_backlog && is_made_for(catalog, name, topic)).then(|| source.clone())
}

/// Which records the deletion of a queue gives up, if the topic of its name was not created for it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Discard {
    /// None, unless a client has declared the queue, or has deleted an earlier one.
    Nothing,
    /// Also those of a topic that removes processed records.
    Backlog,
    /// Those of any topic, as a client expects.
    All,
}

/// Records the deletion of a queue in the topic of the same name, so that a later queue of that name starts
/// empty. `None` unless the topic outlives the queue, and was created for it or has records to `discard`.
///
/// If a subscription keeps a topic that was [made for the queue](is_made_for), it is labeled, so that the next
/// queue owns it. Any other topic stays independent of its queues.
pub(super) fn mark_deleted(
    catalog: &Catalog,
    name: &DeploymentName,
    removal: &Removal,
    discard: Discard,
) -> Option<CatalogRecord> {
    let settings = &catalog.active_version(name)?.settings;
    if !matches!(settings.kind, DeploymentKind::Queue { .. }) {
        return None;
    }
    let named: TopicName = name.as_str().parse().ok()?;
    let topic = catalog.topic(&named)?;
    if removal.topics.contains(&named) || topic.is_spread() {
        return None;
    }
    let is_for_queue = is_made_for(catalog, name, topic);
    let is_source = settings.on.contains(&named);
    let discards = discard == Discard::All
        || (discard == Discard::Backlog && topic.policy.remove_processed)
        || settings.is_declared_queue()
        || topic.queue_deleted_ts.is_some();
    (is_for_queue || (is_source && discards)).then(|| {
        let queue_deleted_ts = Some(TopicRecord::QUEUE_DELETED_NOW);
        let mut topic =
            TopicRecord { queue_deleted_ts, is_independent: !is_for_queue, ..(**topic).clone() };
        if is_for_queue && is_subscribed(catalog, &named) {
            topic.labels.set_for_queue();
        }
        CatalogRecord::Topic(named.clone(), Some(topic))
    })
}

/// Whether a subscription of a queue leads to this topic, and so keeps it when the queue is deleted.
fn is_subscribed(catalog: &Catalog, topic: &TopicName) -> bool {
    catalog.targeting(topic).any(|(_, settings)| subscribes(settings, topic))
}

/// The topics that are deleted with a queue, unless something else uses them.
fn topics_to_delete(
    catalog: &Catalog,
    name: &DeploymentName,
    requested: Option<RemoveIf>,
) -> BTreeSet<TopicName> {
    let queue = catalog.deployment(name).zip(catalog.active_version(name));
    let own = queue.map(|(record, version)| own_topics(catalog, record, &version.settings));
    let backlog = requested.and_then(|_| backlog_topic(catalog, name));
    own.into_iter().flatten().chain(backlog).collect()
}

/// The catalog records that transfer each own topic that outlives its queue to another queue that uses it and
/// has a lifetime.
fn transfer_own_topics(
    catalog: &Catalog,
    own: &[TopicId],
    removal: &Removal,
) -> Vec<CatalogRecord> {
    let mut new_owners = BTreeMap::new();
    for id in own {
        let Some(topic) = catalog.topic_name(*id).filter(|topic| !removal.topics.contains(*topic))
        else {
            continue;
        };
        let mut users = removal.remaining_users(catalog, topic);
        if let Some((new_owner, _)) =
            users.find(|(_, settings)| settings.queue_lifetime().is_limited())
            && let Some(record) = catalog.deployment(new_owner)
        {
            new_owners
                .entry(new_owner)
                .or_insert_with(|| DeploymentRecord::clone(record))
                .own_topics
                .push(*id);
        }
    }
    let new_owners = new_owners.into_iter();
    new_owners.map(|(name, record)| CatalogRecord::Deployment(name.clone(), Some(record))).collect()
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
        // As in RabbitMQ, a durable queue forgets its consumers in a restart, and so keeps its records.
        let had_session = if settings.is_declared_durable() {
            running.sessions.had_consumer()
        } else {
            record.had_session
        };
        Some(Conditions {
            lifetime,
            has_lost_holder: lifetime.holder.is_some_and(|id| !self.supervisor.holders.is_live(id)),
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
        if self.supervisor.stopping.is_canceled() || self.supervisor.holders.is_suspended() {
            return Ok(());
        }
        let Some(reason) = running.sessions.end_if(|since| conditions.end_reason(since)) else {
            return Ok(());
        };
        Box::pin(self.delete_with_topics(name, None))
            .await
            .inspect_err(|_| running.sessions.cancel_end())?;
        tracing::info!(queue = %name, reason, "deleted a queue whose lifetime has ended");
        metrics::counter!("logmill_queues_ended_total").increment(1);
        Ok(())
    }

    /// Deletes a queue, its own topics that nothing else uses, and the bindings to these, in one commit.
    /// A `requested` removal also covers its [`backlog_topic`].
    /// The caller holds the queue's lock.
    pub(super) async fn delete_with_topics(
        &self,
        name: &DeploymentName,
        requested: Option<RemoveIf>,
    ) -> Result<RemovedQueue, Error> {
        let catalog = self.db.views.catalog();
        let record = catalog.existing(name)?;
        self.supervisor.stop_lanes(name).await;
        let plan = |catalog: &CatalogCopy| self.plan_end(catalog, name, requested);
        let (mut removal, ready) = match self.db.change_catalog(plan).await {
            Ok(planned) => planned,
            Err(error) => {
                self.supervisor.activate(name).await;
                return Err(error);
            }
        };
        self.supervisor.remove(name);
        self.replays.end_all_of(record.id).await;
        removal.deployments.remove(name);
        self.finish_removal(&removal).await;
        Ok(RemovedQueue { ready, dependents: removal })
    }

    /// Whether a client's new queue takes over the existing topic of its name, and so sets its retention: a
    /// client's queue or subscription has created it, no project owns it, no operator has set its retention, and no
    /// deployment or consumer group reads it. Always false outside the controller shard.
    #[must_use]
    pub fn may_take_over(&self, topic: &TopicName) -> bool {
        self.may_take_over_in(&self.db.views.catalog(), topic)
    }

    pub(super) fn may_take_over_in(&self, catalog: &Catalog, topic: &TopicName) -> bool {
        let is_adoptable = catalog.topic(topic).is_some_and(|record| record.is_adoptable());
        let mut active = catalog.referrers(topic);
        is_adoptable
            && !active.any(|(_, other)| other.on.contains(topic) || other.tables().contains(topic))
            && !self.may_have_groups(topic)
    }

    /// Only the controller shard knows the consumer groups.
    pub(super) fn may_have_groups(&self, topic: &TopicName) -> bool {
        self.db.directory.shard != ShardId::CONTROLLER
            || self.groups.names().iter().any(|group| self.groups.topics_of(group).contains(topic))
    }

    /// The change that deletes a queue with its topics that are unused, with what it deletes and
    /// the number of ready records.
    pub(super) fn plan_end(
        &self,
        catalog: &CatalogCopy,
        name: &DeploymentName,
        requested: Option<RemoveIf>,
    ) -> Result<(CatalogChange, (Removal, u64)), Error> {
        let record = catalog.existing(name)?;
        let mut removal = Removal::for_deployment(catalog, name);
        for topic in topics_to_delete(catalog, name, requested) {
            if !self.may_have_groups(&topic) && self.is_removable(catalog, &topic) {
                removal.add_queue_topic(catalog, &topic);
            }
        }
        let mut change = self.plan_removal(catalog, &mut removal)?;
        change.catalog.extend(transfer_own_topics(catalog, &record.own_topics, &removal));
        let discard = if requested.is_some() { Discard::All } else { Discard::Backlog };
        change.catalog.extend(mark_deleted(catalog, name, &removal, discard));
        let if_empty = requested.is_some_and(|only| only.empty);
        if if_empty {
            // Read before the count, so that a record is either counted or rejects the commit.
            for (lane, _) in self.db.views.lanes_of(record.id) {
                let end = self.db.log.end_offset(lane.source);
                change.preconditions.push(Precondition::EndOffset { partition: lane.source, end });
            }
        }
        let ready = self.count_ready(name, record.id);
        if if_empty && ready > 0 {
            return Err(not_empty(name));
        }
        Ok((change, (removal, ready)))
    }
}
