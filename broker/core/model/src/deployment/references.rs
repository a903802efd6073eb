//! The resources that a deployment refers to, and what their deletion means for it.

use crate::internal::ResourceName;
use crate::{
    DeploymentKind, DeploymentName, DeploymentSpec, FanOutSubscriber, TopicName, Unrouted, World,
};

/// How a deployment refers to a resource, from the weakest to the strongest.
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
    /// Everything that it refers to. May repeat resources.
    pub fn references(&self) -> Vec<(ResourceName, Reference)> {
        let mut all = Vec::new();
        for topic in self.topics() {
            let reference =
                if self.exists_for(topic) { Reference::Owner } else { Reference::Strong };
            all.push((ResourceName::Topic(topic.clone()), reference));
        }
        let routed = self.dead_letter_route().into_iter().flat_map(|route| route.topics());
        all.extend(routed.map(|topic| (ResourceName::Topic(topic), Reference::Weak)));
        all.extend(
            self.selection().filter.map(|name| (ResourceName::Deployment(name), Reference::Strong)),
        );
        all.extend(self.owner().map(|name| (ResourceName::Deployment(name), Reference::Owner)));
        all
    }

    /// Its strongest reference to a resource.
    pub fn reference_to(&self, resource: &ResourceName) -> Option<Reference> {
        let matching = self.references().into_iter().filter(|(other, _)| other == resource);
        matching.map(|(_, reference)| reference).max()
    }

    /// Whether it is a binding that has no purpose without this topic.
    fn exists_for(&self, topic: &TopicName) -> bool {
        // A subscription outlives its queue. Without a binding that rejects records, its sources would accept them.
        let only_delivers = !self.needs_queue() && self.unrouted() != Some(&Unrouted::Refuse);
        self.world() == World::Binding
            && (self.on.iter().all(|source| source == topic)
                || (only_delivers && self.outputs().all(|output| output == topic)))
    }

    /// The deployment with which it is deleted. The binding and the webhook of an HTTP subscription own each other.
    pub fn owner(&self) -> Option<DeploymentName> {
        match &self.kind {
            DeploymentKind::Binding { subscription: Some(subscription), .. } => {
                (!self.needs_queue()).then(|| subscription.subscriber.webhook())
            }
            DeploymentKind::Binding { queue, .. } => {
                queue.clone().filter(|_| self.outputs().all(|output| self.exists_for(output)))
            }
            _ => self.webhook_subscriber().map(FanOutSubscriber::binding),
        }
    }
}
