//! What an action costs the topics that it does not name, for its confirmation.
//!
//! A topic that removes processed records follows its slowest reader, and an auto-delete topic is deleted with its
//! last binding. The text names such topics, and states a condition only for those that cannot be described.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools as _;
use logmill_client::Admin;
use logmill_model::{
    DeploymentName, DeploymentSpec, ForeignName, GroupName, StartPosition, TopicName, World,
};
use logmill_wire::{DeploymentDescription, TopicDescription, ops};

/// An action that may cause losses.
#[derive(Clone, Copy)]
pub(crate) enum Action<'a> {
    DeleteGroup(&'a GroupName),
    ResetGroup { topic: &'a TopicName, to: StartPosition },
    DeleteDeployment(&'a DeploymentDescription),
    ResetDeployment { name: &'a DeploymentName, topic: Option<&'a TopicName>, to: StartPosition },
}

/// The settings of a topic that decide whether it loses anything.
#[derive(Clone, Copy, Default)]
pub(crate) struct TopicFacts {
    pub(crate) removes_processed: bool,
    pub(crate) is_auto_delete: bool,
}

impl From<&TopicDescription> for TopicFacts {
    fn from(topic: &TopicDescription) -> Self {
        Self {
            removes_processed: topic.policy.remove_processed,
            is_auto_delete: topic.policy.route_only && topic.labels.is_auto_delete(),
        }
    }
}

/// What happens to a topic, in the order of the text.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    BindingDeleted,
    ReaderDeleted,
    ReaderMoved,
}

impl Effect {
    fn causes_loss(self, topic: TopicFacts) -> bool {
        match self {
            Self::BindingDeleted => topic.is_auto_delete,
            Self::ReaderDeleted | Self::ReaderMoved => topic.removes_processed,
        }
    }

    /// The loss of these topics. Without any, that of whichever topics meet the condition.
    fn phrase(self, topics: &[&TopicName]) -> String {
        let names = topics.iter().join(", ");
        let records = match self {
            Self::BindingDeleted => {
                let topic = match topics.len() {
                    0 => "any auto-delete source topic".to_owned(),
                    1 => format!("auto-delete topic {names}"),
                    _ => format!("each of the auto-delete topics {names}"),
                };
                return format!("{topic} with the bindings to it if no binding from it remains");
            }
            Self::ReaderDeleted => "the records that the remaining readers have processed",
            Self::ReaderMoved => "the skipped records that no other reader needs",
        };
        let subject = match topics.len() {
            0 => "any topic that removes processed records".to_owned(),
            1 => format!("topic {names}, which removes processed records,"),
            _ => format!("topics {names}, which remove processed records,"),
        };
        format!("let {subject} permanently remove {records}")
    }
}

/// The topics that an action affects. `None` stands for those that the client could not list.
#[derive(Default)]
pub(crate) struct Affected(BTreeSet<(Effect, Option<TopicName>)>);

impl Affected {
    /// The topics of a deleted deployment, and of those among `others` that are deleted with it.
    pub(crate) fn by_deletion(
        deployment: &DeploymentDescription,
        others: &[DeploymentDescription],
    ) -> Self {
        let DeploymentDescription { name, settings, .. } = deployment;
        let mut affected = Self::default();
        if settings.world() == World::Binding {
            affected.add(Effect::BindingDeleted, &settings.on);
        }
        for binding in others.iter().filter(|other| is_bound_to(other, deployment)) {
            affected.add(Effect::BindingDeleted, &binding.settings.on);
        }
        // The confirmation already names the messages of a subscription and of a client's queue.
        if settings.world().has_lanes() && settings.sns_subscriber().is_none() {
            let read = settings.on.iter().chain(settings.tables());
            let shared = read
                .filter(|topic| !is_client_queue(deployment) || topic.as_str() != name.as_str());
            affected.add(Effect::ReaderDeleted, shared);
        }
        affected
    }

    /// A request that fails makes the result less specific, and never prevents the action.
    async fn find(admin: &Admin, action: Action<'_>) -> Self {
        let mut affected = Self::default();
        match action {
            Action::ResetGroup { to: StartPosition::Earliest, .. }
            | Action::ResetDeployment { to: StartPosition::Earliest, .. } => {}
            Action::ResetGroup { topic, .. }
            | Action::ResetDeployment { topic: Some(topic), .. } => {
                affected.add(Effect::ReaderMoved, [topic]);
            }
            Action::ResetDeployment { name, topic: None, .. } => {
                match admin.deployment(name.clone()).await {
                    Ok(found) => affected.add(Effect::ReaderMoved, &found.settings.on),
                    Err(_) => affected.add_unknown(Effect::ReaderMoved),
                }
            }
            Action::DeleteGroup(group) => {
                match admin.call(ops::GroupDescribe { group: group.clone() }).await {
                    Ok(found) => {
                        // Only topics in the shard of the groups can remove processed records.
                        let local = found.partitions.iter().filter(|at| at.shard.is_none());
                        affected.add(Effect::ReaderDeleted, local.map(|at| &at.topic));
                    }
                    Err(_) => affected.add_unknown(Effect::ReaderDeleted),
                }
            }
            Action::DeleteDeployment(queue) if queue.world == World::Queue => {
                let others = Box::pin(admin.deployments()).await.ok();
                affected = Self::by_deletion(queue, others.as_deref().unwrap_or_default());
                if queue.settings.is_declared_queue()
                    && (others.is_none() || is_restricted(admin).await)
                {
                    affected.add_unknown(Effect::BindingDeleted);
                }
            }
            Action::DeleteDeployment(deployment) => affected = Self::by_deletion(deployment, &[]),
        }
        affected
    }

    fn add<'a>(&mut self, effect: Effect, topics: impl IntoIterator<Item = &'a TopicName>) {
        self.0.extend(topics.into_iter().map(|topic| (effect, Some(topic.clone()))));
    }

    fn add_unknown(&mut self, effect: Effect) {
        self.0.insert((effect, None));
    }

    /// The continuation of a confirmation, such as `, and let topic …`. Empty if nothing is lost.
    pub(crate) fn losses(&self, facts: impl Fn(&TopicName) -> Option<TopicFacts>) -> String {
        let mut text = String::new();
        for effect in self.0.iter().map(|(effect, _)| *effect).dedup() {
            let mut named = Vec::<&TopicName>::new();
            let mut has_unknown = false;
            for (_, topic) in self.0.iter().filter(|(other, _)| *other == effect) {
                match topic.as_ref().and_then(|name| Some((name, facts(name)?))) {
                    Some((name, found)) => named.extend(effect.causes_loss(found).then_some(name)),
                    None => has_unknown = true,
                }
            }
            let certain = (!named.is_empty()).then(|| effect.phrase(&named));
            for phrase in certain.into_iter().chain(has_unknown.then(|| effect.phrase(&[]))) {
                text.push_str(", and ");
                text.push_str(&phrase);
            }
        }
        text
    }
}

/// Describes the topics that an action affects, and returns their [losses](Affected::losses).
pub(crate) async fn look_up(admin: &Admin, action: Action<'_>) -> String {
    let affected = Box::pin(Affected::find(admin, action)).await;
    let mut facts = BTreeMap::new();
    for (_, topic) in &affected.0 {
        if let Some(topic) = topic
            && let Ok(found) = admin.topic(topic.clone()).await
        {
            facts.insert(topic, TopicFacts::from(&found));
        }
    }
    affected.losses(|topic| facts.get(topic).copied())
}

/// Whether this is a queue that a client has declared and no project owns, which is deleted with its messages.
pub(crate) fn is_client_queue(deployment: &DeploymentDescription) -> bool {
    deployment.settings.is_declared_queue() && deployment.owner.is_none()
}

/// Whether this is a binding that a client has made to a queue, and that is deleted with it.
fn is_bound_to(binding: &DeploymentDescription, queue: &DeploymentDescription) -> bool {
    let declared = queue.settings.config_entry(DeploymentSpec::QUEUE_DECLARED_NAME);
    let destination = binding.settings.config_entry(DeploymentSpec::BINDING_DECLARED_DESTINATION);
    queue.world == World::Queue
        && ForeignName::is_generated(&binding.name)
        && binding.owner.is_none()
        && destination == Some(declared.unwrap_or_else(|| queue.name.as_str()))
        && binding.settings.outputs().all(|topic| queue.settings.on.contains(topic))
}

/// Whether the broker may omit deployments from the client's listing.
async fn is_restricted(admin: &Admin) -> bool {
    let Some(own) = admin.token_name() else { return false };
    let tokens = admin.tokens().await.unwrap_or_default();
    !tokens.iter().any(|token| token.name == *own && token.rights.is_administrator())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first letter of a topic's name gives its settings. `hidden` cannot be described.
    fn losses(effect: Effect, topics: &[&str]) -> String {
        let topics: Vec<TopicName> = topics.iter().map(|name| name.parse().unwrap()).collect();
        let mut affected = Affected::default();
        affected.add(effect, &topics);
        affected.losses(|topic| {
            let name = topic.as_str();
            (name != "hidden").then_some(TopicFacts {
                removes_processed: name.starts_with('r'),
                is_auto_delete: name.starts_with('a'),
            })
        })
    }

    #[test]
    fn only_topics_with_a_loss_are_named() {
        assert_eq!(losses(Effect::ReaderDeleted, &["plain", "a"]), "");
        assert_eq!(losses(Effect::BindingDeleted, &["plain", "r"]), "");
        assert_eq!(
            losses(Effect::ReaderMoved, &["plain", "r", "r"]),
            ", and let topic r, which removes processed records, permanently remove the skipped records that no other reader needs"
        );
        assert_eq!(
            losses(Effect::ReaderDeleted, &["r2", "r1"]),
            ", and let topics r1, r2, which remove processed records, permanently remove the records that the remaining readers have processed"
        );
        assert_eq!(
            losses(Effect::BindingDeleted, &["a"]),
            ", and auto-delete topic a with the bindings to it if no binding from it remains"
        );
    }

    #[test]
    fn an_unknown_topic_gets_a_condition() {
        let conditional = ", and let any topic that removes processed records permanently remove the skipped records that no other reader needs";
        assert_eq!(losses(Effect::ReaderMoved, &["hidden", "plain"]), conditional);
        let named = losses(Effect::ReaderMoved, &["r"]);
        assert_eq!(losses(Effect::ReaderMoved, &["hidden", "r"]), named + conditional);
        let mut unlisted = Affected::default();
        unlisted.add_unknown(Effect::BindingDeleted);
        assert_eq!(
            unlisted.losses(|_| Some(TopicFacts::default())),
            ", and any auto-delete source topic with the bindings to it if no binding from it remains"
        );
    }
}
