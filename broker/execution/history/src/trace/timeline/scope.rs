//! Selects the partitions that the timeline of a key reads: those that the query selects and the
//! caller may see. Does no IO.
//!
//! A *consumer* here is any deployment with lanes: a module, a queue or a webhook.

use std::collections::BTreeSet;
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_model::{
    DeploymentId, DeploymentName, PartitionId, RecordSource, Timestamp, TopicId, TopicName,
};
use logmill_state::internal::{RecordPosition, VersionRecord};

/// A kind of information in a timeline, which the caller sees only with the corresponding right.
#[derive(Debug, Clone, Copy)]
pub enum TimelinePart<'a> {
    /// The records of a topic.
    Records(&'a TopicName),
    /// The name of a topic, and positions in it. `None` stands for a deleted topic.
    Positions(Option<&'a TopicName>),
    /// The name of a deployment, its attempts, and the fact that it made HTTP requests.
    Attempts(&'a DeploymentName),
    /// The error texts of a deployment's failures.
    Failures(&'a DeploymentName),
    /// The URLs of a deployment's HTTP requests.
    Urls(&'a DeploymentName),
    /// A deployment's state and timers.
    State(&'a DeploymentName),
}

/// A function that decides whether the caller may see a part of a timeline.
pub(super) type Allows<'a> = &'a (dyn Fn(TimelinePart<'_>) -> bool + Sync);

/// The kind of data in a partition that a timeline reads. The number in a variant is the index of
/// its deployment in [`Scope::consumers`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Topic,
    Timers(usize),
    /// The recorded attempts of a deployment.
    Decisions(usize),
    State(usize),
    Requests(usize),
}

/// A deployment with lanes that the timeline covers.
pub(super) struct Consumer<'a> {
    pub(super) name: &'a DeploymentName,
    pub(super) id: DeploymentId,
    /// Whether the timeline includes the deployment's attempts and HTTP requests.
    pub(super) shows_attempts: bool,
    /// Whether the caller may see the URLs of the deployment's HTTP requests.
    pub(super) shows_urls: bool,
}

/// The selected partitions that the caller may see.
pub(super) struct Scope<'a> {
    pub(super) catalog: &'a Catalog,
    pub(super) allows: Allows<'a>,
    pub(super) sources: Vec<(PartitionId, Source)>,
    pub(super) consumers: Vec<Consumer<'a>>,
    /// The topics whose records the timeline searches, including those of fired timers.
    pub(super) topics: BTreeSet<TopicId>,
}

impl<'a> Scope<'a> {
    /// Selects the `selected` topics, or all topics if that list is empty, and the deployments that
    /// read or have read them.
    pub(super) fn new(catalog: &'a Catalog, selected: &[TopicName], allows: Allows<'a>) -> Self {
        let mut scope = Self {
            catalog,
            allows,
            sources: Vec::new(),
            consumers: Vec::new(),
            topics: BTreeSet::new(),
        };
        let selected: BTreeSet<&TopicName> = selected.iter().collect();
        let is_selected = |topic: &TopicName| selected.is_empty() || selected.contains(topic);

        for (name, _) in catalog.topics() {
            if is_selected(name)
                && catalog.timers_owner(name).is_none()
                && allows(TimelinePart::Records(name))
            {
                scope.add_topic(name, Source::Topic);
            }
        }

        for (name, record) in catalog.deployments().filter(|(_, record)| record.world.has_lanes()) {
            let mut read = Vec::<&TopicName>::new();
            for version in scope.versions(name) {
                read.extend(version.settings.on.iter().chain(version.settings.timers()));
            }
            if read.iter().copied().any(is_selected) {
                scope.add_consumer(name, record.id, &read);
            }
        }
        scope
    }

    fn add_topic(&mut self, name: &TopicName, source: Source) {
        let catalog = self.catalog;
        let Some(topic) = catalog.topic(name) else { return };
        self.topics.insert(topic.id);
        self.sources.extend(topic.local_partitions().map(|partition| (partition, source)));
    }

    /// Adds a deployment, and the partitions of its state, timers, attempts and requests that the
    /// caller may see. `read` lists the topics that any of its versions reads.
    fn add_consumer(&mut self, name: &'a DeploymentName, id: DeploymentId, read: &[&TopicName]) {
        let catalog = self.catalog;
        let allows = self.allows;
        let index = self.consumers.len();
        if allows(TimelinePart::State(name)) {
            let state = PartitionId::state_of(id);
            self.sources.extend(state.map(|partition| (partition, Source::State(index))));
            let active = catalog.active_version(name);
            if let Some(timers) = active.and_then(|version| version.settings.timers()) {
                self.add_topic(timers, Source::Timers(index));
            }
        }

        let is_searched = |topic: &TopicName| {
            catalog.topic(topic).is_some_and(|topic| self.topics.contains(&topic.id))
        };
        let shows_attempts =
            allows(TimelinePart::Attempts(name)) && read.iter().copied().any(is_searched);
        if shows_attempts {
            if let Some(partition) = PartitionId::decisions_of(id) {
                self.sources.push((partition, Source::Decisions(index)));
            }
            if let Some(partition) = PartitionId::requests_of(id) {
                self.sources.push((partition, Source::Requests(index)));
            }
        }
        let shows_urls = allows(TimelinePart::Urls(name));
        self.consumers.push(Consumer { name, id, shows_attempts, shows_urls });
    }

    /// Returns the stored versions of a deployment, oldest first.
    pub(super) fn versions(&self, name: &DeploymentName) -> Vec<&'a Arc<VersionRecord>> {
        let catalog = self.catalog;
        let numbers = catalog.version_numbers(name);
        numbers.into_iter().filter_map(|number| catalog.version(name, number)).collect()
    }

    /// Parses the deployment name in a dead letter of `topic`. Returns `None` unless `topic` is or
    /// was that deployment's dead-letter topic, since the record may be only a copy.
    pub(super) fn dead_letter_owner(&self, name: &str, topic: TopicId) -> Option<DeploymentName> {
        let name: DeploymentName = name.parse().ok()?;
        let topic = self.catalog.topic_name(topic)?;
        let versions = self.versions(&name);
        let is_owner = versions.iter().any(|version| version.settings.dlq() == Some(topic));
        if is_owner { Some(name) } else { None }
    }

    /// Returns the deployment that had `topic` as an output by the time `ts`, if there is exactly
    /// one.
    pub(super) fn only_writer(&self, topic: TopicId, ts: Timestamp) -> Option<&'a DeploymentName> {
        let catalog = self.catalog;
        let topic = catalog.topic_name(topic)?;
        let mut writers = catalog.deployments().map(|(name, _)| name).filter(|name| {
            self.versions(name).iter().any(|version| {
                version.created_ts <= ts && version.settings.outputs().any(|to| to == topic)
            })
        });
        match (writers.next(), writers.next()) {
            (Some(writer), None) => Some(writer),
            _ => None,
        }
    }

    /// Converts a position into the form that clients see, with the name of its topic.
    pub(super) fn locate(&self, position: RecordPosition) -> RecordSource {
        let RecordPosition { partition, offset } = position;
        let topic = self.catalog.display_topic(partition.topic);
        RecordSource { topic, partition: partition.number(), offset }
    }
}
