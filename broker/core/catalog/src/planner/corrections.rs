//! The topic of a consumer's corrections.
//!
//! A topic named `NAME.corrections` belongs to the consumer `NAME` if it is created with it or after it, in whichever
//! way. An older one never does, since it may have other writers and readers.

use logmill_model::internal::{DeploymentRecord, ResourceName};
use logmill_model::{
    DeploymentName, PlacementRequest, Right, TopicLifetime, TopicName, TopicPolicy, World,
};
use logmill_wire::ops::TopicCreate;

use super::Planner;
use crate::{Catalog, Error, Principal, Role};

/// Authorizes writing the corrections of a deployment, and returns their topic if it is yet to be created. That is
/// partitioned like the widest output, so that a stream module can read both.
///
/// # Errors
/// [`Error::Forbidden`]; [`Error::InvalidChange`] if another topic has its name.
pub fn missing_topic(
    catalog: &Catalog,
    principal: &Principal,
    name: &DeploymentName,
) -> Result<Option<TopicCreate>, Error> {
    let topic = name.corrections_topic();
    principal.require(Right::Deploy, [&topic])?;
    if catalog.corrections_of(name).is_some() {
        return Ok(None);
    }
    if catalog.topic(&topic).is_some() {
        return Err(Error::InvalidChange(format!(
            "topic {topic} already exists, but a repair of {name} needs this name for its corrections; delete the topic"
        )));
    }
    let mut new = TopicCreate::new(topic, 1, TopicPolicy::default());
    let outputs = catalog.settings(name).into_iter().flat_map(|settings| settings.outputs());
    if let Some(widest) =
        outputs.filter_map(|output| catalog.topic(output)).max_by_key(|output| output.partitions)
    {
        let placement = widest.layout.placement;
        new.partitions = widest.partitions;
        new.placement = PlacementRequest {
            shard_offset: Some(placement.shard_offset),
            spread: Some(placement.spread),
        };
    }
    Ok(Some(new))
}

impl Planner<'_> {
    /// Gives consumers the new topics for their corrections, if the current command has changed either.
    pub(super) fn assign_corrections(&mut self) {
        let owners = self.step.changed.iter().filter_map(|changed| match changed {
            ResourceName::Topic(topic) => topic.as_str().rsplit_once('.')?.0.parse().ok(),
            ResourceName::Deployment(name) => Some(name.clone()),
        });
        for name in Vec::from_iter(owners) {
            let topic = name.corrections_topic();
            if let Some((owner, new)) =
                self.catalog.deployment(&name).zip(self.catalog.topic(&topic))
                && owner.world == World::Consumer
                && new.lifetime == TopicLifetime::Independent
                && self.before.topic_name(new.id).is_none()
            {
                let owner =
                    DeploymentRecord { corrections: Some(topic), ..DeploymentRecord::clone(owner) };
                self.put_deployment(&name, owner);
            }
        }
    }

    /// Checks that a corrections topic stores each correction, and nothing else.
    pub(super) fn validate_corrections(&self, name: &TopicName) -> Result<(), Error> {
        let topic =
            self.catalog.topic(name).filter(|_| self.catalog.has_user(name, Role::Corrections));
        let Some(topic) = topic else { return Ok(()) };
        let conflicts = [
            (topic.policy.compact, "be compacted"),
            (topic.policy.route_only || topic.exchange.is_some(), "be route-only or an exchange"),
            (topic.policy.dedupe_window_ms.is_some(), "have a dedupe window"),
            (topic.policy.full_at_bytes().is_some(), "reject records"),
            (topic.webhook.is_some(), "receive webhooks"),
        ];
        conflicts.into_iter().find(|(is_set, _)| *is_set).map_or(Ok(()), |(_, what)| {
            Err(Error::InvalidChange(format!(
                "topic {name} holds the corrections of a module, and cannot {what}"
            )))
        })
    }
}
