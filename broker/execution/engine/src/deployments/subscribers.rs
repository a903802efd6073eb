//! Ties the webhook and the topics of an SNS subscription to its binding: a deploy of the webhook requires the
//! binding, and the commit that unbinds it, removes its source or expires it deletes them.
//! [`Deployments::delete`] of the binding or the webhook also deletes all parts.
//!
//! **The right to unbind the binding covers these parts.** Their names derive from the subscription's, which only
//! the SNS API and administrators can deploy. A topic that anything else uses remains.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use logmill_model::{DeploymentName, DeploymentSpec, Offset, SnsSubscriber, Timestamp, TopicName};
use logmill_state::database::CatalogChange;
use logmill_state::limits::CATALOG_TRIES_MAX;
use logmill_state::views::catalog::{Catalog, CatalogCopy, DeploymentSet};

use super::Deployments;
use super::removal::Removal;
use crate::Error;
use crate::settings::rejected;

/// The name that the webhook of a binding has, and its own topics. None unless it is an HTTP subscription.
fn part_names(
    catalog: &Catalog,
    name: &DeploymentName,
) -> Option<(DeploymentName, [TopicName; 2])> {
    let settings = &catalog.active_version(name)?.settings;
    let subscriber = SnsSubscriber::from_http_binding(name, settings)?;
    let topic = &settings.out.first()?.topic;
    let webhook = subscriber.webhook(topic);
    let dead_letters = webhook.dead_letter_topic();
    Some((webhook, [topic.clone(), dead_letters]))
}

/// The binding of the HTTP subscription whose webhook has this name and these settings, if it exists.
fn binding_for_webhook(
    catalog: &Catalog,
    name: &DeploymentName,
    settings: &DeploymentSpec,
) -> Option<DeploymentName> {
    let subscriber = settings.sns_subscriber()?;
    let binding = SnsSubscriber::binding_name(subscriber.topic_name(), &subscriber.id);
    let (webhook, _) = part_names(catalog, &binding)?;
    (webhook == *name).then_some(binding)
}

/// The binding of the HTTP subscription of which a deployment is the binding or the webhook.
pub(super) fn subscription_binding(
    catalog: &Catalog,
    name: &DeploymentName,
) -> Option<DeploymentName> {
    if is_http_subscription(catalog, name) {
        return Some(name.clone());
    }
    binding_for_webhook(catalog, name, &catalog.active_version(name)?.settings)
}

/// Whether a deployment is the binding of an HTTP subscription.
pub(super) fn is_http_subscription(catalog: &Catalog, name: &DeploymentName) -> bool {
    part_names(catalog, name).is_some()
}

/// The topic that gets the dead letters of an HTTP subscription. None for any deployment other than its binding.
pub(super) fn dead_letter_topic<'a>(
    catalog: &'a Catalog,
    name: &DeploymentName,
) -> Option<&'a TopicName> {
    let (webhook, _) = part_names(catalog, name)?;
    catalog.active_version(&webhook)?.settings.dlq()
}

/// Whether a deployment is the webhook of the subscriber that its name derives from, as its deploy has checked.
fn is_subscriber(catalog: &Catalog, name: &DeploymentName) -> bool {
    catalog.active_version(name).is_some_and(|version| version.settings.sns_subscriber().is_some())
}

/// Rejects the webhook of a subscription that has no binding, since nothing would delete it.
pub(super) fn check_deploy(
    catalog: &Catalog,
    name: &DeploymentName,
    settings: &DeploymentSpec,
) -> Result<(), Error> {
    let Some(subscriber) = settings.sns_subscriber() else { return Ok(()) };
    if binding_for_webhook(catalog, name, settings).is_some() {
        return Ok(());
    }
    let binding = SnsSubscriber::binding_name(subscriber.topic_name(), &subscriber.id);
    Err(Error::UnknownDeployment(binding))
}

/// When the binding of an HTTP subscription expires unless it is confirmed. None for other deployments.
fn expiry_ts(catalog: &Catalog, name: &DeploymentName) -> Option<Timestamp> {
    // The subscriptions of queues never expire, so their settings are not parsed.
    let version = catalog.active_version(name).filter(|version| !version.settings.needs_queue())?;
    SnsSubscriber::expiry_ts(&version.settings.config)
        .filter(|_| is_http_subscription(catalog, name))
}

fn has_expired(catalog: &Catalog, name: &DeploymentName, now: Timestamp) -> bool {
    expiry_ts(catalog, name).is_some_and(|expiry_ts| expiry_ts <= now)
}

/// The unconfirmed subscriptions, so that their settings are parsed only after a change of the catalog.
#[derive(Default)]
pub(super) struct Expiries {
    catalog_end: Option<Offset>,
    pending: Vec<(DeploymentName, Timestamp)>,
}

impl Expiries {
    fn expired(&mut self, catalog: &CatalogCopy, now: Timestamp) -> Vec<DeploymentName> {
        if self.catalog_end != Some(catalog.end()) {
            self.catalog_end = Some(catalog.end());
            self.pending = catalog
                .deployments_in(DeploymentSet::Expiring)
                .filter_map(|(name, _)| expiry_ts(catalog, name).map(|at| (name.clone(), at)))
                .collect();
        }
        self.pending.iter().filter(|(_, at)| *at <= now).map(|(name, _)| name.clone()).collect()
    }
}

/// The existing webhooks and topics of some HTTP subscriptions.
#[derive(Default)]
struct Parts {
    webhooks: BTreeSet<DeploymentName>,
    topics: BTreeSet<TopicName>,
}

impl Parts {
    /// Those of the bindings in a removal.
    fn find(catalog: &Catalog, removal: &Removal) -> Self {
        let mut parts = Self::default();
        for (webhook, topics) in
            removal.deployments.iter().filter_map(|name| part_names(catalog, name))
        {
            if is_subscriber(catalog, &webhook) {
                parts.webhooks.insert(webhook);
            }
            parts.topics.extend(topics.into_iter().filter(|topic| catalog.topic(topic).is_some()));
        }
        parts
    }
}

impl Deployments {
    /// The existing parts of the HTTP subscription of which a deployment is the binding or the webhook. A
    /// [deletion](Self::delete) of either deletes them. Empty for any other deployment.
    #[must_use]
    pub fn subscription_parts(&self, name: &DeploymentName) -> Removal {
        let catalog = self.db.views.catalog();
        let mut removal = Removal::default();
        removal.deployments.extend(subscription_binding(&catalog, name));
        let parts = Parts::find(&catalog, &removal);
        removal.deployments.extend(parts.webhooks);
        removal.topics = parts.topics;
        removal
    }

    /// Deletes the expired subscriptions, each in one commit.
    pub(super) async fn delete_expired_subscriptions(&self, expiries: &mut Expiries) {
        let now = self.db.clock.confirmed_now();
        let expired = expiries.expired(&self.db.views.catalog(), now);
        for name in expired {
            let this = self.clone();
            let binding = name.clone();
            let change = async move { this.delete_if_expired(&binding, now).await };
            if let Err(error) = self.run_change(name.clone(), change).await {
                tracing::warn!(binding = %name, %error, "failed to delete an expired SNS subscription; retrying");
            }
        }
    }

    async fn delete_if_expired(&self, name: &DeploymentName, now: Timestamp) -> Result<(), Error> {
        let _change = self.supervisor.control.begin().await;
        if self.supervisor.stopping.is_canceled() {
            return Ok(());
        }
        // Decided in the commit, because a confirmation may have been in flight.
        let select = |catalog: &CatalogCopy| -> Result<Removal, Error> {
            let mut removal = Removal::default();
            if has_expired(catalog, name, now) {
                removal.deployments.insert(name.clone());
            }
            Ok(removal)
        };
        let removal = self.commit_removal(select).await?;
        self.finish_removal(&removal).await;
        Ok(())
    }

    /// Commits the removal that `select` returns, with the parts of its HTTP subscriptions. The caller has begun a
    /// change, and holds the lock of no such subscription.
    pub(super) async fn commit_removal(
        &self,
        select: impl Fn(&CatalogCopy) -> Result<Removal, Error> + Send + Sync,
    ) -> Result<Removal, Error> {
        for _ in 0..CATALOG_TRIES_MAX {
            if let Some(removal) = Box::pin(self.try_removal(&select)).await? {
                return Ok(removal);
            }
        }
        Err(rejected("subscriptions are being created concurrently; try again"))
    }

    /// Returns None, and changes nothing, if a part was created after the webhooks were selected, or an empty redrive
    /// topic got a record before the commit.
    async fn try_removal(
        &self,
        select: &(impl Fn(&CatalogCopy) -> Result<Removal, Error> + Send + Sync),
    ) -> Result<Option<Removal>, Error> {
        // Also selected here, so that a rejected request interrupts no lanes.
        let expected = {
            let catalog = self.db.views.catalog();
            Parts::find(&catalog, &select(&catalog)?)
        };
        // In the order of their names, so that concurrent removals cannot deadlock.
        let mut locked = BTreeMap::new();
        for name in &expected.webhooks {
            let lock = self.supervisor.control.lock_begun(name).await;
            let id = self.db.views.catalog().deployment(name).map(|record| record.id);
            locked.extend(id.map(|id| (name.clone(), (id, lock))));
        }
        let stopping: Vec<_> = locked.keys().map(|name| self.supervisor.stop_lanes(name)).collect();
        join_all(stopping).await;
        let plan = |catalog: &CatalogCopy| -> Result<(CatalogChange, Option<Removal>), Error> {
            let mut removal = select(catalog)?;
            let parts = Parts::find(catalog, &removal);
            let is_stopped = parts.webhooks.iter().all(|name| locked.contains_key(name));
            if !is_stopped || !parts.topics.is_subset(&expected.topics) {
                return Ok((CatalogChange::default(), None));
            }
            let change = self.plan_with_parts(catalog, &mut removal, parts)?;
            Ok((change, Some(removal)))
        };
        let removed = self.db.change_catalog(plan).await;
        for (name, (id, _lock)) in locked {
            if self.db.views.catalog().deployment(&name).is_some() {
                self.supervisor.activate(&name).await;
            } else {
                self.supervisor.remove(&name);
                self.replays.end_all_of(id).await;
            }
        }
        match removed {
            Err(error) if error.is_end_moved() => Ok(None),
            removed => removed,
        }
    }

    /// What [`commit_removal`](Self::commit_removal) would delete for a binding.
    pub(super) fn binding_removal(
        &self,
        catalog: &CatalogCopy,
        name: &DeploymentName,
    ) -> Result<Removal, Error> {
        let mut removal = Removal::default();
        removal.deployments.insert(name.clone());
        let parts = Parts::find(catalog, &removal);
        self.plan_with_parts(catalog, &mut removal, parts)?;
        Ok(removal)
    }

    /// Adds the webhooks of `parts` to a removal, and their unused topics. Then
    /// [plans](Self::plan_removal) it.
    fn plan_with_parts(
        &self,
        catalog: &CatalogCopy,
        removal: &mut Removal,
        parts: Parts,
    ) -> Result<CatalogChange, Error> {
        removal.deployments.extend(parts.webhooks);
        for topic in parts.topics {
            if self.is_left_unused(catalog, removal, &topic) {
                removal.topics.insert(topic);
            }
        }
        self.plan_removal(catalog, removal)
    }

    /// Whether nothing in this shard needs the topic of a subscriber after a removal.
    fn is_left_unused(&self, catalog: &Catalog, removal: &Removal, topic: &TopicName) -> bool {
        catalog.topic(topic).is_some_and(|record| record.is_local() && record.owner.is_none())
            && self.is_unused_after(catalog, removal, topic)
    }
}
