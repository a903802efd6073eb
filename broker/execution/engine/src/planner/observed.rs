//! The precondition of a request that was derived from earlier lookups.

use logmill_model::internal::TopicRecord;
use logmill_model::{DeploymentId, DeploymentName, ShardId, TopicName};
use logmill_state::views::catalog::{Catalog, Role};
use logmill_wire::{ErrorCode, Fault};
use serde::{Deserialize, Serialize};

use crate::Error;

/// A part of the catalog, as a lookup in any shard has found it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Observed {
    /// A topic, or its absence.
    Topic(TopicName, Option<Box<TopicRecord>>),
    /// The active version of a deployment, or its absence.
    Deployment(DeploymentName, Option<(DeploymentId, u32)>),
    /// The versions of a topic's SNS subscriptions for one queue, or for all URLs.
    Subscriptions(TopicName, Option<DeploymentName>, Vec<(DeploymentId, u32)>),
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

    /// The subscriptions of a topic as they are now: those for `queue`, or for URLs if that is None.
    #[must_use]
    pub fn subscriptions(
        catalog: &Catalog,
        topic: &TopicName,
        queue: Option<&DeploymentName>,
    ) -> Self {
        let versions = catalog
            .users(topic, Role::Binding)
            .filter(|(_, settings)| {
                settings.subscription().is_some_and(|found| found.queues.first() == queue)
            })
            .filter_map(|(name, _)| version(catalog, name));
        Self::Subscriptions(topic.clone(), queue.cloned(), versions.collect())
    }

    /// Fails if the same lookup would now have another result.
    pub(super) fn check(&self, catalog: &Catalog) -> Result<(), Error> {
        let current = match self {
            Self::Topic(name, _) => Self::topic(name, catalog.topic(name).map(AsRef::as_ref)),
            Self::Deployment(name, _) => Self::deployment(catalog, name),
            Self::Subscriptions(topic, queue, _) => {
                Self::subscriptions(catalog, topic, queue.as_ref())
            }
        };
        if current == *self {
            return Ok(());
        }
        let text = "the resources of this request are being modified concurrently; try again";
        Err(Error::Fault(Box::new(Fault::new(ErrorCode::Overloaded, text))))
    }
}

fn version(catalog: &Catalog, name: &DeploymentName) -> Option<(DeploymentId, u32)> {
    catalog.deployment(name).map(|record| (record.id, record.active_version))
}
