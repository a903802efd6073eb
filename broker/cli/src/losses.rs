//! What an action costs the topics that it does not name, for its confirmation.
//!
//! A topic that removes processed records follows its slowest reader. The text names such topics, and states a
//! condition only for those that cannot be described.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools as _;
use logmill_client::Admin;
use logmill_model::{DeploymentName, StartPosition, TopicName};
use logmill_wire::{DeploymentDescription, GroupDescription, TopicDescription};

/// An action that may cause losses. A group is None if the client could not describe it.
#[derive(Clone, Copy)]
pub(crate) enum Action<'a> {
    DeleteGroup(Option<&'a GroupDescription>),
    Reset { topics: &'a [TopicName], to: StartPosition },
    DeleteDeployment { deployment: &'a DeploymentDescription, with_topics: &'a [&'a TopicName] },
    SeekQueue { name: &'a DeploymentName, topic: Option<&'a TopicName>, to: StartPosition },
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
            is_auto_delete: topic.is_auto_delete(),
        }
    }
}

/// What happens to a reader of the affected topics.
#[derive(Clone, Copy)]
enum Effect {
    ReaderDeleted,
    ReaderMoved,
}

impl Effect {
    /// The loss of these topics. Without any, that of whichever topics meet the condition.
    fn phrase(self, topics: &[&TopicName]) -> String {
        let names = topics.iter().join(", ");
        let records = match self {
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

/// The topics that an action affects.
pub(crate) struct Affected {
    effect: Effect,
    /// None if the client could not list them.
    topics: Option<BTreeSet<TopicName>>,
}

impl Affected {
    fn new<'a>(effect: Effect, topics: impl IntoIterator<Item = &'a TopicName>) -> Self {
        Self { effect, topics: Some(topics.into_iter().cloned().collect()) }
    }

    fn unknown(effect: Effect) -> Self {
        Self { effect, topics: None }
    }

    /// The topics that a deleted deployment reads, apart from those that are deleted with it.
    pub(crate) fn by_reader(deployment: &DeploymentDescription, deleted: &[&TopicName]) -> Self {
        let settings = &deployment.settings;
        let is_reader = settings.world().has_lanes();
        let read = settings.on.iter().chain(settings.tables());
        Self::new(Effect::ReaderDeleted, read.filter(|topic| is_reader && !deleted.contains(topic)))
    }

    /// A request that fails makes the result less specific, and never prevents the action.
    async fn find(admin: &Admin, action: Action<'_>) -> Self {
        match action {
            Action::Reset { to: StartPosition::Earliest, .. }
            | Action::SeekQueue { to: StartPosition::Earliest, .. } => {
                Self::new(Effect::ReaderMoved, [])
            }
            Action::Reset { topics, .. } => Self::new(Effect::ReaderMoved, topics),
            Action::SeekQueue { topic: Some(topic), .. } => Self::new(Effect::ReaderMoved, [topic]),
            Action::SeekQueue { name, topic: None, .. } => {
                match admin.deployment(name.clone()).await {
                    Ok(found) => Self::new(Effect::ReaderMoved, &found.settings.on),
                    Err(_) => Self::unknown(Effect::ReaderMoved),
                }
            }
            Action::DeleteGroup(Some(group)) => {
                // Only topics in the shard of the groups can remove processed records.
                let local = group.partitions.iter().filter(|at| at.shard.is_none());
                Self::new(Effect::ReaderDeleted, local.map(|at| &at.topic))
            }
            Action::DeleteGroup(None) => Self::unknown(Effect::ReaderDeleted),
            Action::DeleteDeployment { deployment, with_topics } => {
                Self::by_reader(deployment, with_topics)
            }
        }
    }

    /// The continuation of a confirmation, such as `, and let topic …`. Empty if nothing is lost.
    pub(crate) fn losses(&self, facts: impl Fn(&TopicName) -> Option<TopicFacts>) -> String {
        let mut named = Vec::new();
        let mut has_unknown = self.topics.is_none();
        for topic in self.topics.iter().flatten() {
            match facts(topic) {
                Some(found) => named.extend(found.removes_processed.then_some(topic)),
                None => has_unknown = true,
            }
        }
        let mut text = String::new();
        if !named.is_empty() {
            text.push_str(&format!(", and {}", self.effect.phrase(&named)));
        }
        if has_unknown {
            text.push_str(&format!(", and {}", self.effect.phrase(&[])));
        }
        text
    }
}

/// Describes the topics that an action affects, and returns their [losses](Affected::losses).
pub(crate) async fn look_up(admin: &Admin, action: Action<'_>) -> String {
    let affected = Box::pin(Affected::find(admin, action)).await;
    let mut facts = BTreeMap::new();
    for topic in affected.topics.iter().flatten() {
        if let Ok(found) = admin.topic(topic.clone()).await {
            facts.insert(topic, TopicFacts::from(&found));
        }
    }
    affected.losses(|topic| facts.get(topic).copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first letter of a topic's name gives its settings. `hidden` cannot be described.
    fn losses(effect: Effect, topics: &[&str]) -> String {
        let topics: Vec<TopicName> = topics.iter().map(|name| name.parse().unwrap()).collect();
        Affected::new(effect, &topics).losses(|topic| {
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
        assert_eq!(
            losses(Effect::ReaderMoved, &["plain", "r", "r"]),
            ", and let topic r, which removes processed records, permanently remove the skipped records that no other reader needs"
        );
        assert_eq!(
            losses(Effect::ReaderDeleted, &["r2", "r1"]),
            ", and let topics r1, r2, which remove processed records, permanently remove the records that the remaining readers have processed"
        );
    }

    #[test]
    fn an_unknown_topic_gets_a_condition() {
        let conditional = ", and let any topic that removes processed records permanently remove the skipped records that no other reader needs";
        assert_eq!(losses(Effect::ReaderMoved, &["hidden", "plain"]), conditional);
        let named = losses(Effect::ReaderMoved, &["r"]);
        assert_eq!(losses(Effect::ReaderMoved, &["hidden", "r"]), named + conditional);
        let unlisted = Affected::unknown(Effect::ReaderMoved);
        assert_eq!(unlisted.losses(|_| Some(TopicFacts::default())), conditional);
    }
}
