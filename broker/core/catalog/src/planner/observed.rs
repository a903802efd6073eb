//! The precondition of a request that was derived from earlier lookups.

use logmill_model::internal::TopicRecord;
use logmill_model::{
    DeploymentId, DeploymentName, DeploymentSpec, FanOutSubscription, ShardId, TopicName,
};
use serde::{Deserialize, Serialize};

use crate::{Catalog, Error, Role};

/// A part of the catalog, as a lookup in any shard has found it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Observed {
    /// A topic, or its absence.
    Topic(TopicName, Option<Box<TopicRecord>>),
    /// The active version of a deployment, or its absence.
    Deployment(DeploymentName, Option<(DeploymentId, u32)>),
    /// The versions of a topic's SNS subscriptions for some endpoints.
    Subscriptions(TopicName, Endpoints, Vec<(DeploymentId, u32)>),
}

/// Selects SNS subscriptions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Endpoints {
    /// Those of this queue.
    Queue(DeploymentName),
    /// Those whose webhook has this URL.
    Url(String),
    /// All HTTP subscriptions.
    AllUrls,
}

impl Observed {
    /// A topic with this record.
    #[must_use]
    pub fn topic(name: &TopicName, record: Option<&TopicRecord>) -> Self {
        let mut record = record.cloned().map(Box::new);
        if let Some(record) = &mut record {
            record.layout.here = ShardId::CONTROLLER;
        }
        Self::Topic(name.clone(), record)
    }

    /// A deployment as it is now.
    #[must_use]
    pub fn deployment(catalog: &Catalog, name: &DeploymentName) -> Self {
        Self::Deployment(name.clone(), version(catalog, name))
    }

    /// The subscriptions of a topic for these endpoints, as they are now.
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

    /// Fails if the same lookup would now have another result.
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

fn version(catalog: &Catalog, name: &DeploymentName) -> Option<(DeploymentId, u32)> {
    catalog.deployment(name).map(|record| (record.id, record.active_version))
}
