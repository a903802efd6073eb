//! Selects how a deployment is deleted, and reports what is deleted with it, from the plans that the deletion commits.

use logmill_model::{DeploymentName, TopicName};
use logmill_state::views::catalog::Catalog;
use logmill_wire::{DependentDeployment, DependentTopic, Dependents};

use super::topology::RemoveIf;
use super::{Deployments, lifetimes, removal, subscribers};
use crate::Error;

/// How a request deletes a deployment.
pub(super) enum Deletion {
    /// With all parts of the HTTP subscription that has this binding.
    Subscription(DeploymentName),
    /// As a queue with topics of its own. With conditions, also with its backlog.
    Queue(Option<RemoveIf>),
    /// As a binding on which topics may depend.
    Binding,
    /// As any other deployment.
    Plain,
}

impl Deletion {
    pub(super) fn select(
        catalog: &Catalog,
        name: &DeploymentName,
        discards_messages: bool,
    ) -> Self {
        let is_declared = lifetimes::belongs_to_client(catalog, name);
        if let Some(binding) = subscribers::subscription_binding(catalog, name) {
            Self::Subscription(binding)
        } else if is_declared || lifetimes::is_temporary(catalog, name) {
            Self::Queue((is_declared || discards_messages).then(RemoveIf::default))
        } else if removal::has_dependent_topics(catalog, name) {
            Self::Binding
        } else {
            Self::Plain
        }
    }
}

impl Deployments {
    /// What [`delete`](Self::delete) would now delete with a deployment. Changes nothing.
    ///
    /// # Errors
    /// As [`delete`](Self::delete).
    pub fn dependents(&self, name: &DeploymentName) -> Result<Dependents, Error> {
        let catalog = self.db.views.catalog();
        catalog.existing(name)?;
        let mut removal = match Deletion::select(&catalog, name, false) {
            Deletion::Subscription(binding) => self.binding_removal(&catalog, &binding)?,
            Deletion::Binding => self.binding_removal(&catalog, name)?,
            Deletion::Queue(requested) => {
                let (_, (removal, _)) = self.plan_end(&catalog, name, requested)?;
                removal
            }
            Deletion::Plain => self.plan_plain_deletion(&catalog, name)?.1,
        };
        removal.deployments.remove(name);
        let deployments = removal.deployments.into_iter().filter_map(|name| {
            let world = catalog.active_version(&name)?.settings.world();
            Some(DependentDeployment { name: Some(name), world })
        });
        let topics = removal.topics.iter().filter_map(|name| self.dependent_topic(&catalog, name));
        Ok(Dependents { deployments: deployments.collect(), topics: topics.collect() })
    }

    fn dependent_topic(&self, catalog: &Catalog, name: &TopicName) -> Option<DependentTopic> {
        let topic = catalog.topic(name)?;
        let delayed = self.db.views.schedules().count(topic.id) as u64;
        let records = self.db.describe(name, topic).records() + delayed;
        Some(DependentTopic {
            name: Some(name.clone()),
            records: topic.is_local().then_some(records),
            is_auto_delete: topic.labels.is_auto_delete(&topic.policy),
        })
    }
}
