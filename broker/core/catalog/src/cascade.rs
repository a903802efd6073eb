//! Derives everything that a deletion entails, like `ON DELETE CASCADE` in SQL.
//!
//! A [strong](Reference::Strong) reference to a resource prevents its deletion. A deployment that
//! refers to the resource as its [owner](Reference::Owner) is deleted with it. A topic that the
//! deleted deployments referred to is then deleted too if its [lifetime](TopicLifetime) has ended.
//!
//! A *client's queue* was declared through a protocol such as SQS or AMQP, and reads the topic of
//! its own name. A topic is [vacant](TopicLifetime::Vacant) while the client's queue of its name
//! does not exist.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::internal::{ResourceName, TopicRecord};
use logmill_model::{DeploymentName, DeploymentSpec, Reference, TopicLifetime, TopicName, World};

use crate::{Catalog, Error, Facts};

/// The resource that a deletion starts from.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Deletion<'a> {
    /// A deployment, with the reason for its deletion.
    Deployment(&'a DeploymentName, Ending),
    /// A topic, with the bindings that may be deleted along with it.
    Topic(&'a TopicName, Unbind),
    /// A topic that a deployment has stopped using. It is deleted only if it is vacant, unused and
    /// empty.
    Abandoned(&'a TopicName),
}

/// The reason why a deployment is deleted, which decides whether the records of a queue remain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// An operator or a project deletes the deployment. The records of a queue remain, unless the
    /// queue is a client's, exclusive to a connection, or auto-delete.
    Deleted,
    /// A client deletes the queue or its lifetime ends. A client's next queue of the same name
    /// starts empty.
    Discarded {
        /// Whether the client has `admin` on the topic of the queue's name. A topic that keeps
        /// processed records is deleted with its queue only in that case.
        is_admin: bool,
    },
}

/// The bindings of a topic that may be deleted with it. Any other binding prevents the deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unbind {
    /// No binding may be deleted.
    None,
    /// The bindings that copy records to the topic may be deleted.
    Incoming,
    /// The bindings to and from the topic may be deleted.
    All,
}

/// The resources that one commit deletes, and the topics that it updates as a result.
#[derive(Debug, Clone, Default)]
pub struct Removal {
    /// The deleted deployments. Apart from one that the request has named, these are bindings and
    /// the webhooks of SNS subscriptions.
    pub deployments: BTreeSet<DeploymentName>,
    /// The deleted topics.
    pub topics: BTreeSet<TopicName>,
    /// The deleted topics that must still be empty at the commit.
    pub empty: Vec<TopicName>,
    /// The new definitions of the topics that outlive a deleted deployment and change as a result.
    pub kept: BTreeMap<TopicName, TopicRecord>,
}

/// Determines everything that `deletion` deletes or changes, without modifying the catalog.
///
/// # Errors
/// - [`Error::UnknownDeployment`] or [`Error::UnknownTopic`] if the resource does not exist.
/// - [`Error::TopicInUse`] if a remaining deployment needs the topic.
/// - [`Error::DeploymentRejected`] if the deployment is a filter that is in use.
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

            let managed = settings.timers().into_iter().chain(catalog.request_corrections_of(name));
            for topic in managed.filter(|topic| catalog.topic(topic).is_some()) {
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

    // Deleting a topic deletes its bindings, which can end the lifetimes of further topics.
    while cascade.add_ended_topics()? {}

    for name in cascade.removal.deployments.clone() {
        cascade.release_topics(&name)?;
    }
    Ok(cascade.removal)
}

/// Returns the existing topics that a deployment refers to or may own.
fn related_topics<'a>(
    catalog: &'a Catalog,
    name: &DeploymentName,
    settings: &DeploymentSpec,
) -> BTreeMap<TopicName, &'a TopicRecord> {
    // The deployment may still own the topic of its name and its default dead-letter topic,
    // although its active version uses other topics.
    let backlog = settings.queue().and_then(|_| name.as_str().parse().ok());
    let dead_letters = settings.webhook_subscriber().map(|_| name.dead_letter_topic());
    let all = settings.topics().cloned().chain(backlog).chain(dead_letters);
    all.filter_map(|name| catalog.topic(&name).map(|topic| (name, &**topic))).collect()
}

/// Returns whether the deployment `name` owns `topic`, which means that the topic's lifetime is
/// tied to it.
pub fn owns(catalog: &Catalog, name: &DeploymentName, topic: &TopicName) -> bool {
    match catalog.topic(topic).map(|record| record.lifetime) {
        Some(TopicLifetime::OwnedBy(id)) => {
            catalog.deployment(name).is_some_and(|owner| owner.id == id)
        }
        Some(TopicLifetime::Queue) => name.as_str() == topic.as_str(),
        _ => false,
    }
}

/// Returns the topics that a deployment [owns], or none if there is no such deployment.
pub fn own_topics(catalog: &Catalog, name: &DeploymentName) -> Vec<TopicName> {
    let Some(version) = catalog.active_version(name) else { return Vec::new() };
    related_topics(catalog, name, &version.settings)
        .into_keys()
        .filter(|topic| owns(catalog, name, topic))
        .collect()
}

/// The condition for deleting a topic whose lifetime has ended. The variants are ordered from the
/// strictest to the weakest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DeleteIf {
    /// No deployment uses the topic, and it is empty.
    Empty,
    /// No deployment uses the topic.
    Unused,
    /// No deployment uses the topic, except for bindings that copy records to it.
    Unread,
}

/// The state of one deletion while its dependents are being collected.
struct Cascade<'a> {
    catalog: &'a Catalog,
    facts: &'a dyn Facts,
    /// The reason why the first deployment is deleted; `Deleted` if the deletion starts from a
    /// topic.
    ending: Ending,
    /// The resources that were found so far.
    removal: Removal,
}

impl<'a> Cascade<'a> {
    fn settings(&self, name: &DeploymentName) -> Result<&'a DeploymentSpec, Error> {
        self.catalog.settings(name).ok_or_else(|| Error::UnknownDeployment(name.clone()))
    }

    /// Iterates over the deployments that use a topic and are not being deleted.
    fn users<'b>(
        &'b self,
        topic: &'b TopicName,
    ) -> impl Iterator<Item = (&'b DeploymentName, &'b DeploymentSpec)> {
        let remaining =
            self.catalog.users_of(topic).filter(|user| !self.removal.deployments.contains(*user));
        remaining.filter_map(|user| Some((user, self.catalog.settings(user)?)))
    }

    /// Adds a deployment to the removal, and recursively the deployments that it owns, unless they
    /// belong to a project. Fails if a remaining deployment has a strong reference to it.
    fn add_deployment(&mut self, name: &DeploymentName) -> Result<(), Error> {
        if !self.removal.deployments.insert(name.clone()) {
            return Ok(());
        }

        let settings = self.settings(name)?;
        // Any deployment that refers to this one also uses one of these topics.
        let shared: Vec<&TopicName> = match settings.world() {
            World::Binding if settings.subscription().is_some() => settings.outputs().collect(),
            World::Binding => Vec::new(),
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

    /// Adds a topic to the removal, with its corrections and the bindings that `unbind` allows. If
    /// another deployment uses the topic, fails with [`Error::TopicInUse`] and changes nothing.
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

    /// Adds the topics whose lifetimes end with the deployments that are in the removal so far.
    /// Returns whether it added any.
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

    /// Returns the condition under which a related topic is deleted along with the deployment
    /// `name`, or `None` if the topic's lifetime does not end with that deployment.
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
            // An auto-delete exchange ends with the last binding from it.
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
            // The remaining arms apply to a queue and the topic of its name.
            _ if record.policy.remove_processed => {
                (is_source && (is_owner || discards)).then_some(DeleteIf::Unread)
            }
            _ => (is_owner && self.ending == Ending::Discarded { is_admin: true })
                .then_some(DeleteIf::Unused),
        }
    }

    /// Adds a topic whose lifetime has ended to the removal, if it meets the condition `cleanup`
    /// and no consumer group or replay uses it.
    fn clean_up(&mut self, topic: &TopicName, cleanup: DeleteIf) -> Result<(), Error> {
        let must_be_empty = cleanup == DeleteIf::Empty;
        if self.facts.is_held(topic) || (must_be_empty && !self.facts.is_empty(topic)) {
            return Ok(());
        }

        let unbind = if cleanup == DeleteIf::Unread { Unbind::Incoming } else { Unbind::None };
        match self.add_topic(topic, unbind) {
            Ok(()) if must_be_empty => self.removal.empty.push(topic.clone()),
            Ok(()) | Err(Error::TopicInUse { .. }) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Updates the topics that outlive the deleted deployment `name`. A topic that it owned becomes
    /// vacant, passes to another queue, or is from now on deleted only on request. The topic of a
    /// queue's name notes the deletion, so that the next queue of that name starts after it.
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

/// Returns the error for removing the filter `name` from a topic on which a deployment of the kind
/// `world` uses it.
pub(crate) fn filter_in_use(name: &DeploymentName, world: World, topic: &TopicName) -> Error {
    Error::DeploymentRejected(format!(
        "a {world} uses filter {name} on topic {topic}; delete the {world} first"
    ))
}
