//! Derives everything that a deletion entails from the references of deployments and the lifetimes of topics. Pure.
//!
//! A [strong](Reference::Strong) reference prevents a deletion, and one to an [owner](Reference::Owner) extends it. A
//! topic that the deleted deployments referred to then follows if its [lifetime](TopicLifetime) has ended.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::internal::{ResourceName, TopicRecord};
use logmill_model::{DeploymentName, DeploymentSpec, Reference, TopicLifetime, TopicName, World};

use crate::{Catalog, Error, Facts};

/// What to delete.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Deletion<'a> {
    Deployment(&'a DeploymentName, Ending),
    Topic(&'a TopicName, Unbind),
    /// A topic, but only if it is vacant, unused and empty.
    Abandoned(&'a TopicName),
}

/// Why a deployment is deleted, which decides what remains of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// An operator or a project deletes it, and keeps its records unless it is temporary or a client's.
    Deleted,
    /// A client deletes it or its lifetime ends, so that a client's next queue of its name starts empty.
    Discarded {
        /// Whether the client has `admin` on the topic of its name. Only then is that deleted although it keeps
        /// processed records.
        is_admin: bool,
    },
}

/// Which of the bindings that a topic owns may be deleted with it. Any other keeps it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unbind {
    None,
    Incoming,
    All,
}

/// What one commit deletes.
#[derive(Debug, Clone, Default)]
pub struct Removal {
    /// The deployments. Apart from one that a request has named, these are bindings and the webhooks of subscriptions.
    pub deployments: BTreeSet<DeploymentName>,
    /// The topics.
    pub topics: BTreeSet<TopicName>,
    /// Those of them that must still be empty at the commit.
    pub empty: Vec<TopicName>,
    /// The new records of the topics that outlive their owner.
    pub kept: BTreeMap<TopicName, TopicRecord>,
}

/// Plans a deletion.
///
/// # Errors
/// [`Error::UnknownDeployment`], [`Error::UnknownTopic`]; [`Error::TopicInUse`]; [`Error::DeploymentRejected`] for a
/// filter that is in use.
pub(crate) fn plan(
    catalog: &Catalog,
    facts: &dyn Facts,
    deletion: Deletion<'_>,
) -> Result<Removal, Error> {
    let mut cascade =
        Cascade { catalog, facts, ending: Ending::Deleted, removal: Removal::default() };
    match deletion {
        Deletion::Deployment(name, ending) => {
            let settings = cascade.settings(name)?;
            let is_discarded =
                ending == Ending::Deleted && settings.queue_lifetime().is_temporary();
            cascade.ending =
                if is_discarded { Ending::Discarded { is_admin: false } } else { ending };
            cascade.add_deployment(name)?;
            let own = settings.timers().into_iter().chain(catalog.request_corrections_of(name));
            for topic in own.filter(|topic| catalog.topic(topic).is_some()) {
                cascade.add_topic(topic, Unbind::None)?;
            }
        }
        Deletion::Topic(name, unbind) => cascade.add_topic(name, unbind)?,
        Deletion::Abandoned(name) => {
            if catalog.topic(name).is_some_and(|topic| topic.lifetime == TopicLifetime::Vacant) {
                cascade.clean_up(name, DeleteIf::Empty)?;
            }
        }
    }
    while cascade.add_ended_topics()? {}
    for name in cascade.removal.deployments.clone() {
        cascade.release_topics(&name)?;
    }
    Ok(cascade.removal)
}

/// The existing topics that a deployment refers to or may own.
fn related_topics<'a>(
    catalog: &'a Catalog,
    name: &DeploymentName,
    settings: &DeploymentSpec,
) -> BTreeMap<TopicName, &'a TopicRecord> {
    // Later versions may have replaced these two.
    let backlog = settings.queue().and_then(|_| name.as_str().parse().ok());
    let dead_letters = settings.webhook_subscriber().map(|_| name.dead_letter_topic());
    let all = settings.topics().cloned().chain(backlog).chain(dead_letters);
    all.filter_map(|name| catalog.topic(&name).map(|topic| (name, &**topic))).collect()
}

/// Whether a deployment owns a topic.
pub fn owns(catalog: &Catalog, name: &DeploymentName, topic: &TopicName) -> bool {
    match catalog.topic(topic).map(|record| record.lifetime) {
        Some(TopicLifetime::OwnedBy(id)) => {
            catalog.deployment(name).is_some_and(|owner| owner.id == id)
        }
        Some(TopicLifetime::Queue) => name.as_str() == topic.as_str(),
        _ => false,
    }
}

/// The topics that a deployment owns.
pub fn own_topics(catalog: &Catalog, name: &DeploymentName) -> Vec<TopicName> {
    let Some(version) = catalog.active_version(name) else { return Vec::new() };
    related_topics(catalog, name, &version.settings)
        .into_keys()
        .filter(|topic| owns(catalog, name, topic))
        .collect()
}

/// The condition for deleting a topic whose lifetime has ended, from the strictest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DeleteIf {
    /// Nothing uses it, and it is empty.
    Empty,
    /// Nothing uses it.
    Unused,
    /// Only the bindings to it use it.
    Unread,
}

struct Cascade<'a> {
    catalog: &'a Catalog,
    facts: &'a dyn Facts,
    ending: Ending,
    removal: Removal,
}

impl<'a> Cascade<'a> {
    fn settings(&self, name: &DeploymentName) -> Result<&'a DeploymentSpec, Error> {
        self.catalog.settings(name).ok_or_else(|| Error::UnknownDeployment(name.clone()))
    }

    /// The deployments that need a topic, and are not deleted.
    fn users<'b>(
        &'b self,
        topic: &'b TopicName,
    ) -> impl Iterator<Item = (&'b DeploymentName, &'b DeploymentSpec)> {
        let remaining =
            self.catalog.users_of(topic).filter(|user| !self.removal.deployments.contains(*user));
        remaining.filter_map(|user| Some((user, self.catalog.settings(user)?)))
    }

    /// Adds a deployment with those that it owns, unless they belong to a project.
    fn add_deployment(&mut self, name: &DeploymentName) -> Result<(), Error> {
        if !self.removal.deployments.insert(name.clone()) {
            return Ok(());
        }
        let settings = self.settings(name)?;
        // Whatever refers to a deployment also uses one of these topics.
        let shared: Vec<&TopicName> = match settings.world() {
            World::Binding => {
                settings.subscription().into_iter().flat_map(|_| settings.outputs()).collect()
            }
            _ => settings.on.iter().collect(),
        };
        let resource = ResourceName::Deployment(name.clone());
        let mut owned = Vec::new();
        for topic in shared {
            for (user, settings) in self.users(topic) {
                match settings.reference_to(&resource) {
                    // The caller may not be allowed to see the name of the user.
                    Some(Reference::Strong) => {
                        return Err(filter_in_use(name, settings.world(), topic));
                    }
                    Some(Reference::Owner) if self.catalog.existing(user)?.owner.is_none() => {
                        owned.push(user.clone())
                    }
                    _ => {}
                }
            }
        }
        owned.iter().try_for_each(|name| self.add_deployment(name))
    }

    /// Adds a topic with its bindings. Changes nothing if it is in use.
    fn add_topic(&mut self, name: &TopicName, unbind: Unbind) -> Result<(), Error> {
        self.catalog.topic(name).ok_or_else(|| Error::UnknownTopic(name.clone()))?;
        let resource = ResourceName::Topic(name.clone());
        let mut owned = Vec::new();
        for (user, settings) in self.users(name) {
            let may_unbind = unbind == Unbind::All
                || (unbind == Unbind::Incoming && !settings.on.contains(name));
            if !may_unbind || settings.reference_to(&resource) == Some(Reference::Strong) {
                return Err(Error::TopicInUse { topic: name.clone(), deployment: user.clone() });
            }
            owned.push(user.clone());
        }
        if let Some((corrections, _)) = self.catalog.corrections_of(name) {
            self.add_topic(&corrections, Unbind::None)?;
        }
        self.removal.topics.insert(name.clone());
        owned.iter().try_for_each(|name| self.add_deployment(name))
    }

    /// Adds the topics that end with the deployments so far, and returns whether there were any.
    fn add_ended_topics(&mut self) -> Result<bool, Error> {
        let mut ended = BTreeMap::new();
        for name in &self.removal.deployments {
            let settings = self.settings(name)?;
            for (topic, record) in related_topics(self.catalog, name, settings) {
                if !self.removal.topics.contains(&topic)
                    && let Some(cleanup) = self.cleanup_after(name, settings, &topic, record)
                {
                    let strictest = ended.entry(topic).or_insert(cleanup);
                    *strictest = cleanup.min(*strictest);
                }
            }
        }
        let before = self.removal.topics.len();
        ended.iter().try_for_each(|(topic, cleanup)| self.clean_up(topic, *cleanup))?;
        Ok(self.removal.topics.len() > before)
    }

    /// Whether the deletion of a deployment ends the lifetime of a related topic.
    fn cleanup_after(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
        topic: &TopicName,
        record: &TopicRecord,
    ) -> Option<DeleteIf> {
        let is_source = settings.on.contains(topic);
        let is_queue = settings.world() == World::Queue;
        let is_owner = owns(self.catalog, name, topic);
        let discards = self.ending != Ending::Deleted;
        match record.lifetime {
            _ if record.is_auto_delete() => {
                (is_source && settings.world() == World::Binding).then_some(DeleteIf::Unread)
            }
            TopicLifetime::Independent => None,
            TopicLifetime::Draining => Some(DeleteIf::Unused),
            TopicLifetime::WhileReferenced => {
                settings.topics().any(|used| used == topic).then_some(DeleteIf::Empty)
            }
            TopicLifetime::OwnedBy(_) if is_queue => {
                let is_used = settings.topics().any(|used| used == topic);
                (is_owner && is_used && discards && settings.queue_lifetime().is_limited())
                    .then_some(DeleteIf::Unread)
            }
            TopicLifetime::OwnedBy(_) => is_owner.then_some(DeleteIf::Unused),
            TopicLifetime::Vacant if settings.needs_queue() => Some(DeleteIf::Unused),
            TopicLifetime::Vacant if settings.dlq() == Some(topic) => Some(DeleteIf::Empty),
            TopicLifetime::Queue | TopicLifetime::Vacant
                if !is_queue || name.as_str() != topic.as_str() =>
            {
                None
            }
            _ if record.policy.remove_processed => {
                (is_source && (is_owner || discards)).then_some(DeleteIf::Unread)
            }
            _ => (is_owner && self.ending == Ending::Discarded { is_admin: true })
                .then_some(DeleteIf::Unused),
        }
    }

    /// Adds a topic whose lifetime has ended, if it meets the condition.
    fn clean_up(&mut self, topic: &TopicName, cleanup: DeleteIf) -> Result<(), Error> {
        let must_be_empty = cleanup == DeleteIf::Empty;
        if self.facts.is_held(topic) || (must_be_empty && !self.facts.is_empty(topic)) {
            return Ok(());
        }
        let unbind = if cleanup == DeleteIf::Unread { Unbind::Incoming } else { Unbind::None };
        match self.add_topic(topic, unbind) {
            Err(Error::TopicInUse { .. }) => Ok(()),
            added => {
                added.map(|()| self.removal.empty.extend(must_be_empty.then(|| topic.clone())))
            }
        }
    }

    /// Updates the topics that outlive a deleted deployment. That of a queue records where the next one starts.
    fn release_topics(&mut self, name: &DeploymentName) -> Result<(), Error> {
        let settings = self.settings(name)?;
        let discards = self.ending != Ending::Deleted;
        for (topic, record) in related_topics(self.catalog, name, settings) {
            if self.removal.topics.contains(&topic) {
                continue;
            }
            let mut kept = record.clone();
            let is_owner = owns(self.catalog, name, &topic);
            if is_owner {
                let heir = self
                    .users(&topic)
                    .find(|(_, user)| discards && user.queue_lifetime().is_limited());
                kept.lifetime = match heir {
                    _ if record.lifetime == TopicLifetime::Queue => TopicLifetime::Vacant,
                    Some((heir, _)) => TopicLifetime::OwnedBy(self.catalog.existing(heir)?.id),
                    None => TopicLifetime::Independent,
                };
            }
            let is_backlog = settings.queue().is_some()
                && name.as_str() == topic.as_str()
                && (is_owner || settings.on.contains(&topic));
            let had_client = record.lifetime.is_for_queue() || record.queue_deleted_ts.is_some();
            if is_backlog && (discards || had_client) && !record.is_spread() {
                kept.queue_deleted_ts = Some(TopicRecord::QUEUE_DELETED_NOW);
            }
            if kept != *record {
                self.removal.kept.insert(topic, kept);
            }
        }
        Ok(())
    }
}

/// The error for taking a filter from a topic on which a deployment of this world uses it.
pub(crate) fn filter_in_use(name: &DeploymentName, world: World, topic: &TopicName) -> Error {
    Error::DeploymentRejected(format!(
        "a {world} uses filter {name} on topic {topic}; delete the {world} first"
    ))
}
