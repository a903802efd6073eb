//! The topics and deployments that a deployment refers to, and what their deletion means for it.

use crate::internal::ResourceName;
use crate::{
    DeploymentKind, DeploymentName, DeploymentSpec, FanOutSubscriber, TopicName, Unrouted, World,
};

/// How strongly a deployment depends on a resource that it refers to. The variants are ordered from
/// the weakest to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reference {
    /// The resource is looked up at each use, and may be missing.
    Weak,
    /// The deployment has no purpose without the resource, and is deleted with it.
    Owner,
    /// The resource cannot be deleted while the deployment exists.
    Strong,
}

impl DeploymentSpec {
    /// Returns every topic and deployment that this deployment refers to, with the kind of each
    /// reference. A resource may appear more than once.
    pub fn references(&self) -> Vec<(ResourceName, Reference)> {
        let mut all = Vec::new();
        for topic in self.topics() {
            let reference =
                if self.exists_for(topic) { Reference::Owner } else { Reference::Strong };
            all.push((ResourceName::Topic(topic.clone()), reference));
        }

        if let Some(route) = self.dead_letter_route() {
            for topic in route.topics() {
                all.push((ResourceName::Topic(topic), Reference::Weak));
            }
        }
        if let Some(filter) = self.selection().filter {
            all.push((ResourceName::Deployment(filter), Reference::Strong));
        }
        if let Some(owner) = self.owner() {
            all.push((ResourceName::Deployment(owner), Reference::Owner));
        }
        all
    }

    /// Returns the deployment's strongest reference to `resource`, or `None` if it has none.
    pub fn reference_to(&self, resource: &ResourceName) -> Option<Reference> {
        let matching = self.references().into_iter().filter(|(other, _)| other == resource);
        matching.map(|(_, reference)| reference).max()
    }

    /// Returns whether the deployment is a binding that has no purpose without `topic`, because
    /// that is its only source or its only destination. The destination does not count for the SNS
    /// subscription of a queue, or for a binding that rejects unmatched records.
    fn exists_for(&self, topic: &TopicName) -> bool {
        // Two kinds of binding outlive their destination: the subscription of a queue, and a
        // binding that rejects unrouted records, without which its sources would accept them.
        let only_delivers = !self.needs_queue() && self.unrouted() != Some(&Unrouted::Refuse);
        self.world() == World::Binding
            && (self.on.iter().all(|source| source == topic)
                || (only_delivers && self.outputs().all(|output| output == topic)))
    }

    /// Returns the deployment with which this one is deleted, if any. A binding with which an AMQP
    /// client has bound a queue is deleted with that queue. The binding and the webhook of an SNS
    /// subscription over HTTP are deleted with each other.
    pub fn owner(&self) -> Option<DeploymentName> {
        match &self.kind {
            DeploymentKind::Binding { subscription: Some(subscription), .. } => {
                (!self.needs_queue()).then(|| subscription.subscriber.webhook())
            }
            DeploymentKind::Binding { queue, .. } => {
                let exists_for_outputs = self.outputs().all(|output| self.exists_for(output));
                if exists_for_outputs { queue.clone() } else { None }
            }
            _ => self.webhook_subscriber().map(FanOutSubscriber::binding),
        }
    }
}
