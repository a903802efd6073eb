//! Selects the partitions that a timeline reads. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_model::{
    DeploymentId, DeploymentName, PartitionId, RecordSource, Timestamp, TopicId, TopicName,
};
use logmill_state::internal::{RecordPosition, VersionRecord};

/// A part of a timeline that needs a right.
#[derive(Debug, Clone, Copy)]
pub enum TimelinePart<'a> {
    /// The records of a topic.
    Records(&'a TopicName),
    /// The name of a topic, and positions in it. None is a deleted topic.
    Positions(Option<&'a TopicName>),
    /// The name of a deployment, its attempts, and the fact that it made HTTP requests.
    Attempts(&'a DeploymentName),
    /// The texts of its failures.
    Failures(&'a DeploymentName),
    /// The URLs of its HTTP requests.
    Urls(&'a DeploymentName),
    /// Its state and timers.
    State(&'a DeploymentName),
}

/// Decides whether the caller may see a part.
pub(super) type Allows<'a> = &'a (dyn Fn(TimelinePart<'_>) -> bool + Sync);

/// The content of a partition. A number is an index into [`Scope::consumers`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Topic,
    Timers(usize),
    Decisions(usize),
    State(usize),
    Requests(usize),
}

/// A deployment with lanes that the timeline covers.
pub(super) struct Consumer<'a> {
    pub(super) name: &'a DeploymentName,
    pub(super) id: DeploymentId,
    pub(super) shows_attempts: bool,
    pub(super) shows_urls: bool,
}

/// The selected partitions that the caller may see.
pub(super) struct Scope<'a> {
    pub(super) catalog: &'a Catalog,
    pub(super) allows: Allows<'a>,
    pub(super) sources: Vec<(PartitionId, Source)>,
    pub(super) consumers: Vec<Consumer<'a>>,
    /// The topics among the sources.
    pub(super) topics: BTreeSet<TopicId>,
}

impl<'a> Scope<'a> {
    /// Selects these topics and their consumers; all topics if there are none.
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

    fn add_consumer(&mut self, name: &'a DeploymentName, id: DeploymentId, read: &[&TopicName]) {
        let catalog = self.catalog;
        let allows = self.allows;
        let index = self.consumers.len();
        if allows(TimelinePart::State(name)) {
            self.sources.extend(PartitionId::state_of(id).map(|at| (at, Source::State(index))));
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
            let decisions = PartitionId::decisions_of(id).map(|at| (at, Source::Decisions(index)));
            let requests = PartitionId::requests_of(id).map(|at| (at, Source::Requests(index)));
            self.sources.extend(decisions.into_iter().chain(requests));
        }
        let shows_urls = allows(TimelinePart::Urls(name));
        self.consumers.push(Consumer { name, id, shows_attempts, shows_urls });
    }

    /// The stored versions of a deployment, oldest first.
    pub(super) fn versions(&self, name: &DeploymentName) -> Vec<&'a Arc<VersionRecord>> {
        let catalog = self.catalog;
        let numbers = catalog.version_numbers(name);
        numbers.into_iter().filter_map(|number| catalog.version(name, number)).collect()
    }

    /// The deployment with this name, if `topic` is or was its dead-letter topic.
    pub(super) fn owner_of_letter(&self, name: &str, topic: TopicId) -> Option<DeploymentName> {
        let name: DeploymentName = name.parse().ok()?;
        let topic = self.catalog.topic_name(topic)?;
        let versions = self.versions(&name);
        versions.iter().any(|version| version.settings.dlq() == Some(topic)).then_some(name)
    }

    /// The deployment that had a topic as an output at a time, if there is exactly one.
    pub(super) fn only_writer(&self, topic: TopicId, ts: Timestamp) -> Option<&'a DeploymentName> {
        let catalog = self.catalog;
        let topic = catalog.topic_name(topic)?;
        let mut writers = catalog.deployments().map(|(name, _)| name).filter(|name| {
            self.versions(name).iter().any(|version| {
                version.created_ts <= ts && version.settings.outputs().any(|to| to == topic)
            })
        });
        let first = writers.next()?;
        writers.next().is_none().then_some(first)
    }

    /// A position as clients see it.
    pub(super) fn locate(&self, position: RecordPosition) -> RecordSource {
        let RecordPosition { partition, offset } = position;
        let topic = self.catalog.display_topic(partition.topic);
        RecordSource { topic, partition: partition.number(), offset }
    }
}
