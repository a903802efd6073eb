//! Deletes deployments and topics in one commit, with the bindings and auto-delete topics that depend on them.

use std::collections::BTreeSet;

use logmill_model::{CommitClass, DeploymentName, DeploymentSpec, TopicId, TopicName, World};
use logmill_state::Precondition;
use logmill_state::database::CatalogChange;
use logmill_state::internal::CatalogRecord;
use logmill_state::views::catalog::{Catalog, CatalogCopy};
use tokio::sync::OwnedMutexGuard;

use super::Deployments;
use super::subscribers::{dead_letter_topic, is_http_subscription};
use crate::Error;
use crate::dependencies::{is_alternate, is_deleted_with_queue, leads_only_to, needed_by};

/// What one commit deletes.
#[derive(Debug, Clone, Default)]
pub struct Removal {
    /// The deployments. Apart from one that a request has named, these are bindings and the webhooks of subscriptions.
    pub deployments: BTreeSet<DeploymentName>,
    /// The topics.
    pub topics: BTreeSet<TopicName>,
}

fn leads_only_from(settings: &DeploymentSpec, topic: &TopicName) -> bool {
    settings.world() == World::Binding && settings.on.iter().all(|source| source == topic)
}

/// Whether these are the settings of a binding that is no reason to keep this topic.
fn leaves_unused(settings: &DeploymentSpec, topic: &TopicName) -> bool {
    leads_only_to(settings, topic) || (is_alternate(settings) && leads_only_from(settings, topic))
}

/// Whether these are the settings of a binding that copies to this topic only while it has a queue.
pub(super) fn subscribes(settings: &DeploymentSpec, topic: &TopicName) -> bool {
    settings.needs_queue() && settings.outputs().any(|output| output == topic)
}

/// The sources of a binding that are deleted with their last binding. Alternates and other deployments have none.
fn auto_delete_sources(catalog: &Catalog, name: &DeploymentName) -> Vec<TopicName> {
    let binding = catalog.active_version(name).filter(|version| {
        version.settings.world() == World::Binding && !is_alternate(&version.settings)
    });
    let mut sources = binding.map(|version| version.settings.on.clone()).unwrap_or_default();
    sources.retain(|source| {
        catalog
            .topic(source)
            .is_some_and(|topic| topic.is_local() && topic.labels.is_auto_delete(&topic.policy))
    });
    sources
}

/// Whether a topic exists only for a queue, and neither a project nor an operator has claimed it.
fn is_for_queue(catalog: &Catalog, topic: &TopicName) -> bool {
    catalog.topic(topic).is_some_and(|record| record.is_local() && record.is_adoptable())
}

/// The destinations of a binding that needs a queue, if they exist only for a queue. Other deployments have none.
fn queue_outputs(catalog: &Catalog, name: &DeploymentName) -> Vec<TopicName> {
    let Some(version) = catalog.active_version(name) else { return Vec::new() };
    let settings = &version.settings;
    if !settings.needs_queue() {
        return Vec::new();
    }
    settings.outputs().filter(|output| is_for_queue(catalog, output)).cloned().collect()
}

/// The dead-letter topic of an HTTP subscription, if it exists only for a queue. `name` is that of its binding.
fn redrive_topic(catalog: &Catalog, name: &DeploymentName) -> Option<TopicName> {
    dead_letter_topic(catalog, name).filter(|topic| is_for_queue(catalog, topic)).cloned()
}

/// Whether a topic exists only for its bindings, and no project has claimed it.
pub(super) fn is_implicit(catalog: &Catalog, topic: &TopicName) -> bool {
    catalog.topic(topic).is_some_and(|topic| {
        topic.labels.is_implicit()
            && topic.policy.route_only
            && topic.is_local()
            && topic.owner.is_none()
    })
}

/// The topics of a binding that exist only for their bindings. Other deployments have none.
fn implicit_topics(catalog: &Catalog, name: &DeploymentName) -> Vec<TopicName> {
    let binding =
        catalog.active_version(name).filter(|version| version.settings.world() == World::Binding);
    let Some(binding) = binding else { return Vec::new() };
    binding.settings.topics().filter(|topic| is_implicit(catalog, topic)).cloned().collect()
}

/// Whether this is a binding whose deletion may also delete topics.
pub(super) fn has_dependent_topics(catalog: &Catalog, name: &DeploymentName) -> bool {
    !auto_delete_sources(catalog, name).is_empty()
        || !queue_outputs(catalog, name).is_empty()
        || !implicit_topics(catalog, name).is_empty()
}

impl Removal {
    /// The deployments that need a topic, and are not deleted.
    pub(super) fn remaining_users<'a>(
        &self,
        catalog: &'a Catalog,
        topic: &TopicName,
    ) -> impl Iterator<Item = (&'a DeploymentName, &'a DeploymentSpec)> {
        needed_by(catalog, topic).filter(|(user, _)| !self.deployments.contains(*user))
    }

    /// Adds a topic with all its users, if `is_dependent` holds for each. Otherwise returns the first other user.
    fn try_add<'a>(
        &mut self,
        catalog: &'a Catalog,
        topic: &TopicName,
        is_dependent: impl Fn(&DeploymentSpec) -> bool,
    ) -> Result<(), &'a DeploymentName> {
        let users = self.remaining_users(catalog, topic);
        let users =
            users.map(|(user, settings)| is_dependent(settings).then(|| user.clone()).ok_or(user));
        let users = users.collect::<Result<Vec<_>, _>>()?;
        self.deployments.extend(users);
        self.topics.insert(topic.clone());
        Ok(())
    }

    /// Adds a topic with the bindings to it, unless anything else uses it. Returns whether it was added.
    fn add_if_unread(&mut self, catalog: &Catalog, topic: &TopicName) -> bool {
        self.try_add(catalog, topic, |settings| leaves_unused(settings, topic)).is_ok()
    }

    /// Adds the topic of a deleted queue with the bindings to it, unless anything else uses it. Subscriptions
    /// outlive their queue, and so keep the topic.
    pub(super) fn add_queue_topic(&mut self, catalog: &Catalog, topic: &TopicName) {
        if !self.remaining_users(catalog, topic).any(|(_, settings)| subscribes(settings, topic)) {
            self.add_if_unread(catalog, topic);
        }
    }

    /// The removal of a deployment. For a queue, this includes the bindings that clients have made to it, unless a
    /// project owns them.
    pub(super) fn for_deployment(catalog: &Catalog, name: &DeploymentName) -> Self {
        let mut removal = Self::default();
        removal.deployments.insert(name.clone());
        let sources =
            catalog.active_version(name).into_iter().flat_map(|active| &active.settings.on);
        let all = sources.flat_map(|topic| catalog.targeting(topic)).map(|(binding, _)| binding);
        let bindings = all.filter(|binding| is_deleted_with_queue(catalog, binding, name));
        removal.deployments.extend(bindings.cloned());
        removal
    }

    /// Adds a topic with the bindings to it, and with those from it unless `if_unused` is set.
    ///
    /// # Errors
    /// [`Error::TopicInUse`] if it has another user.
    pub(super) fn add_with_bindings(
        &mut self,
        catalog: &Catalog,
        topic: &TopicName,
        if_unused: bool,
    ) -> Result<(), Error> {
        let is_dependent = |settings: &DeploymentSpec| {
            leaves_unused(settings, topic) || (!if_unused && leads_only_from(settings, topic))
        };
        self.try_add(catalog, topic, is_dependent)
            .map_err(|user| Error::TopicInUse { topic: topic.clone(), deployment: user.clone() })
    }

    /// Adds the auto-delete topics that lose their last binding, also through this addition.
    fn add_unbound(&mut self, catalog: &Catalog, is_removable: impl Fn(&TopicName) -> bool) {
        loop {
            let sources: BTreeSet<TopicName> = (self.deployments.iter())
                .flat_map(|name| auto_delete_sources(catalog, name))
                .filter(|source| !self.topics.contains(source) && is_removable(source))
                .collect();
            let mut has_grown = false;
            for source in &sources {
                has_grown |= self.add_if_unread(catalog, source);
            }
            if !has_grown {
                return;
            }
        }
    }
}

impl Deployments {
    /// Whether the broker may delete a topic on its own, as far as that does not depend on its users.
    pub(super) fn is_removable(&self, catalog: &Catalog, topic: &TopicName) -> bool {
        catalog.topic(topic).is_some() && !self.replays.writes_to(topic)
    }

    /// Whether nothing needs a topic after a removal.
    pub(super) fn is_unused_after(
        &self,
        catalog: &Catalog,
        removal: &Removal,
        topic: &TopicName,
    ) -> bool {
        removal.remaining_users(catalog, topic).next().is_none()
            && self.is_removable(catalog, topic)
            && !self.may_have_groups(topic)
    }

    /// Whether a topic is labeled as that of a missing queue, and is unclaimed, unused and empty.
    #[must_use]
    pub fn is_abandoned(&self, topic: &TopicName) -> bool {
        self.abandoned_ends(&self.db.views.catalog(), topic).is_some()
    }

    /// The preconditions under which an [abandoned](Self::is_abandoned) topic is still empty. None for any other.
    fn abandoned_ends(&self, catalog: &Catalog, topic: &TopicName) -> Option<Vec<Precondition>> {
        let is_unused = catalog.topic(topic)?.labels.is_for_queue()
            && is_for_queue(catalog, topic)
            && self.is_unused_after(catalog, &Removal::default(), topic);
        if !is_unused {
            return None;
        }
        self.empty_ends(catalog, topic)
    }

    /// Whether a topic has delayed records or a cron entry.
    pub(super) fn is_scheduled(&self, topic: &TopicName, id: TopicId) -> bool {
        let schedules = self.db.views.schedules();
        schedules.count(id) > 0 || schedules.crons().values().any(|cron| cron.entry.topic == *topic)
    }

    /// The preconditions under which a topic is still empty. None if it has records, or any are scheduled.
    fn empty_ends(&self, catalog: &Catalog, topic: &TopicName) -> Option<Vec<Precondition>> {
        let record = catalog.topic(topic)?;
        if self.is_scheduled(topic, record.id) {
            return None;
        }
        let mut ends = Vec::new();
        for partition in record.local_partitions() {
            let end = self.db.log.end_offset(partition);
            if self.db.log.start_offset(partition) < end {
                return None;
            }
            ends.push(Precondition::EndOffset { partition, end });
        }
        Some(ends)
    }

    /// Deletes a topic if it is [abandoned](Self::is_abandoned) at the time of the commit, and returns whether it was.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`]; those of a change of the catalog.
    pub async fn remove_abandoned(&self, topic: &TopicName) -> Result<bool, Error> {
        let plan = |catalog: &CatalogCopy| -> Result<(CatalogChange, bool), Error> {
            let Some(ends) = self.abandoned_ends(catalog, topic) else {
                return Ok((CatalogChange::default(), false));
            };
            let mut removal = Removal::default();
            removal.topics.insert(topic.clone());
            let mut change = self.plan_removal(catalog, &mut removal)?;
            change.preconditions.extend(ends);
            Ok((change, true))
        };
        match self.db.change_catalog(plan).await {
            Err(error) if error.is_end_moved() => Ok(false),
            removed => removed,
        }
    }

    /// Adds to a removal the auto-delete topics, and the implicit topics and those of missing queues that lose
    /// their last user. The redrive topic of an HTTP subscription is added only if it is empty. Returns the change
    /// that applies it.
    pub(super) fn plan_removal(
        &self,
        catalog: &CatalogCopy,
        removal: &mut Removal,
    ) -> Result<CatalogChange, Error> {
        removal.add_unbound(catalog, |topic| self.is_removable(catalog, topic));
        let mut outputs: BTreeSet<TopicName> =
            removal.deployments.iter().flat_map(|name| queue_outputs(catalog, name)).collect();
        let redrive: BTreeSet<TopicName> =
            removal.deployments.iter().filter_map(|name| redrive_topic(catalog, name)).collect();
        outputs.retain(|topic| !redrive.contains(topic));
        let implicit: BTreeSet<TopicName> =
            removal.deployments.iter().flat_map(|name| implicit_topics(catalog, name)).collect();
        for topic in outputs.into_iter().chain(implicit) {
            if self.is_unused_after(catalog, removal, &topic) {
                removal.topics.insert(topic);
            }
        }
        let mut change =
            CatalogChange { class: CommitClass::Housekeeping, ..CatalogChange::default() };
        for topic in redrive {
            if self.is_unused_after(catalog, removal, &topic)
                && let Some(ends) = self.empty_ends(catalog, &topic)
            {
                change.preconditions.extend(ends);
                removal.topics.insert(topic);
            }
        }
        for name in &removal.deployments {
            self.plan_deletion(catalog, name, &mut change)?;
        }
        for name in &removal.topics {
            let topic = catalog.topic(name).ok_or_else(|| Error::UnknownTopic(name.clone()))?;
            change.catalog.push(CatalogRecord::Topic(name.clone(), None));
            change.segments.extend(self.db.starts_of(topic.stored_partitions()));
        }
        Ok(change)
    }

    /// Stops supervising the bindings of a committed removal. The caller has begun a change, and holds the
    /// lock of no binding.
    pub(super) async fn finish_removal(&self, removal: &Removal) {
        let Removal { deployments: bindings, topics } = removal;
        if !topics.is_empty() {
            let topics: Vec<&str> = topics.iter().map(TopicName::as_str).collect();
            let bindings: Vec<&str> = bindings.iter().map(DeploymentName::as_str).collect();
            let topics = topics.join(",");
            let bindings = bindings.join(",");
            tracing::info!(%topics, %bindings, "deleted topics with their bindings");
        }
        for binding in bindings {
            let _control = self.supervisor.control.lock_begun(binding).await;
            if self.db.views.catalog().deployment(binding).is_none() {
                self.supervisor.remove(binding);
            }
        }
    }

    /// Deletes a binding, with the auto-delete topics that it leaves without one. `lock` is its lock.
    /// Returns what was deleted with it.
    pub(super) async fn delete_binding(
        &self,
        name: &DeploymentName,
        lock: OwnedMutexGuard<()>,
    ) -> Result<Removal, Error> {
        // Other changes lock a binding last, so it must not be held while waiting for a webhook. The name of a
        // subscription determines its topics, so the authorization stays valid without the lock.
        let lock = (!is_http_subscription(&self.db.views.catalog(), name)).then_some(lock);
        let select = |_: &CatalogCopy| -> Result<Removal, Error> {
            let mut removal = Removal::default();
            removal.deployments.insert(name.clone());
            Ok(removal)
        };
        let mut removal = self.commit_removal(select).await?;
        drop(lock);
        self.finish_removal(&removal).await;
        removal.deployments.remove(name);
        Ok(removal)
    }
}
