//! Optimistic concurrency control for requests that are derived from earlier lookups in the
//! catalog. Such a request carries the results of its lookups, and is rejected if any of them has
//! changed.

use logmill_model::internal::TopicRecord;
use logmill_model::{
    DeploymentId, DeploymentName, DeploymentSpec, FanOutSubscription, ShardId, TopicName,
};
use serde::{Deserialize, Serialize};

use crate::{Catalog, Error, Role};

/// The result of one lookup in the catalog, which may have been made in any shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Observed {
    /// The definition of a topic, or `None` if it did not exist.
    Topic(TopicName, Option<Box<TopicRecord>>),
    /// The ID and the active version number of a deployment, or `None` if it did not exist.
    Deployment(DeploymentName, Option<(DeploymentId, u32)>),
    /// The SNS subscriptions of a topic for some endpoints, each as the ID and the active version
    /// number of its binding.
    Subscriptions(TopicName, Endpoints, Vec<(DeploymentId, u32)>),
}

/// A selection of a topic's SNS subscriptions by their endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Endpoints {
    /// The subscriptions that deliver to this queue.
    Queue(DeploymentName),
    /// The subscriptions whose webhook has this URL.
    Url(String),
    /// All HTTP subscriptions.
    AllUrls,
}

impl Observed {
    /// Captures the definition of a topic, or its absence if `record` is `None`.
    #[must_use]
    pub fn topic(name: &TopicName, record: Option<&TopicRecord>) -> Self {
        let mut record = record.cloned().map(Box::new);
        if let Some(record) = &mut record {
            // This is the only field that differs between the shards' copies of a topic.
            record.layout.here = ShardId::CONTROLLER;
        }
        Self::Topic(name.clone(), record)
    }

    /// Captures the current version of a deployment, or its absence.
    #[must_use]
    pub fn deployment(catalog: &Catalog, name: &DeploymentName) -> Self {
        Self::Deployment(name.clone(), version(catalog, name))
    }

    /// Captures the current subscriptions of a topic for these endpoints.
    #[must_use]
    pub fn subscriptions(catalog: &Catalog, topic: &TopicName, endpoints: Endpoints) -> Self {
        let is_selected = |found: &FanOutSubscription| match &endpoints {
            Endpoints::Queue(queue) => found.queues.first() == Some(queue),
            Endpoints::Url(url) => {
                let settings = catalog.settings(&found.subscriber.webhook());
                settings
                    .and_then(DeploymentSpec::webhook)
                    .is_some_and(|webhook| webhook.url == *url)
            }
            Endpoints::AllUrls => found.queues.is_empty(),
        };
        let versions = catalog
            .users(topic, Role::Binding)
            .filter(|(_, settings)| settings.subscription().is_some_and(is_selected))
            .filter_map(|(name, _)| version(catalog, name))
            .collect();
        Self::Subscriptions(topic.clone(), endpoints, versions)
    }

    /// Fails with [`Error::OutdatedLookup`] if the same lookup would have another result in
    /// `catalog`.
    pub(super) fn check(&self, catalog: &Catalog) -> Result<(), Error> {
        let current = match self {
            Self::Topic(name, _) => Self::topic(name, catalog.topic(name).map(AsRef::as_ref)),
            Self::Deployment(name, _) => Self::deployment(catalog, name),
            Self::Subscriptions(topic, endpoints, _) => {
                Self::subscriptions(catalog, topic, endpoints.clone())
            }
        };
        if current == *self {
            return Ok(());
        }
        Err(Error::OutdatedLookup)
    }
}

/// Returns the ID and the active version number of a deployment, or `None` if it does not exist.
fn version(catalog: &Catalog, name: &DeploymentName) -> Option<(DeploymentId, u32)> {
    catalog.deployment(name).map(|record| (record.id, record.active_version))
}
