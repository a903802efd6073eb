//! Manages the topics that hold *corrections*, which a repair writes to amend a module's earlier
//! output: `TOPIC.corrections` for the records of a topic, and `NAME.requests.corrections` for the
//! HTTP requests of a consumer.
//!
//! Names that end in `.corrections` are reserved. A repair creates the topics that it needs, but a
//! reader may need one earlier. So any command that creates a topic with such a name gets the topic
//! that the broker manages.

use logmill_model::internal::{DeploymentRecord, ResourceName, TopicRecord};
use logmill_model::{DeploymentName, Right, TopicLifetime, TopicName, TopicPolicy, World};
use logmill_wire::ops::TopicCreate;

use super::Planner;
use crate::{Catalog, Error, Principal, Role};

/// Authorizes writing the corrections of a deployment, and returns the requests that create its
/// missing corrections topics. A compacted output topic also needs a corrections topic, for its
/// delayed records and those without a key.
///
/// # Errors
/// - [`Error::Forbidden`] if the principal lacks `deploy` on the topic for the corrections of
///   requests.
/// - [`Error::InvalidChange`] if the name of a corrections topic would be too long or ambiguous.
pub fn missing_topics(
    catalog: &Catalog,
    principal: &Principal,
    name: &DeploymentName,
) -> Result<Vec<TopicCreate>, Error> {
    let versions = || catalog.stored_versions(name).map(|(_, version)| &version.settings);

    let mut needed = Vec::new();
    for output in versions().flat_map(|settings| settings.outputs()) {
        let Some(topic) = catalog.topic(output) else { continue };
        let corrections = output.corrections_topic().ok_or_else(|| {
            Error::InvalidChange(format!(
                "the name of topic {output} is too long to append `.corrections`, so its records cannot be corrected"
            ))
        })?;
        if catalog.has_user(&corrections, Role::RequestCorrections) {
            return Err(name_conflict(&corrections));
        }
        needed.push(TopicCreate::new(corrections, topic.partitions, TopicPolicy::default()));
    }

    if versions().any(|settings| !settings.http().hosts.is_empty()) {
        let topic = name.request_corrections_topic();
        principal.require(Right::Deploy, [&topic])?;
        if catalog.topic_corrected_in(&topic).is_some() {
            return Err(name_conflict(&topic));
        }
        needed.push(TopicCreate::new(topic, 1, TopicPolicy::default()));
    }

    needed.retain(|new| catalog.topic(&new.topic).is_none());
    needed.sort_by(|one, other| one.topic.cmp(&other.topic));
    needed.dedup_by(|one, other| one.topic == other.topic);
    Ok(needed)
}

/// Returns the error for a topic and a module whose corrections topics would have the same name.
fn name_conflict(corrections: &TopicName) -> Error {
    Error::InvalidChange(format!(
        "both the requests of a module and the records of a topic would have their corrections in {corrections}; use another name for the topic"
    ))
}

impl Planner<'_> {
    /// Links each corrections topic that the current command has created to the topic or consumer
    /// that it is named after. For the other topics that the command has changed, keeps the
    /// partition counts of their corrections topics in step.
    pub(super) fn align_corrections(&mut self) -> Result<(), Error> {
        for changed in Vec::from_iter(self.step.changed.iter().cloned()) {
            let ResourceName::Topic(name) = changed else { continue };
            if name.corrected_topic().is_none() {
                self.follow_corrected_topic(&name)?;
            } else if self.is_unassigned(&name) {
                self.adopt_corrections_topic(&name)?;
            }
        }
        Ok(())
    }

    /// Returns whether the corrections topic `name` exists, and belongs to no topic or deployment
    /// yet.
    fn is_unassigned(&self, name: &TopicName) -> bool {
        let lacks_owner = |topic: &TopicRecord| {
            topic.corrects.is_none() && !self.catalog.has_user(name, Role::RequestCorrections)
        };
        self.catalog.topic(name).is_some_and(|topic| lacks_owner(topic))
    }

    /// Assigns a new topic with a reserved name to the topic or the consumer that it is named after.
    fn adopt_corrections_topic(&mut self, name: &TopicName) -> Result<(), Error> {
        let new = self.topic(name)?;
        let corrected_name = name.corrected_topic().expect("the name is reserved");
        if let Some(corrected) = self.catalog.topic(&corrected_name).cloned()
            && corrected_name.corrected_topic().is_none()
        {
            if new.partitions != 1 && new.partitions != corrected.partitions {
                return Err(Error::InvalidChange(format!(
                    "topic {name} must have the {} partitions of {corrected_name}",
                    corrected.partitions
                )));
            }
            let TopicRecord { id, partitions, layout, .. } = *corrected;
            self.put_topic(name, TopicRecord { corrects: Some(id), partitions, layout, ..new });
            return Ok(());
        }

        let owner = corrected_name.as_str().strip_suffix(".requests");
        let owner = owner.and_then(|owner| owner.parse::<DeploymentName>().ok());
        if let Some(owner) = owner
            && let Some(record) = self.catalog.deployment(&owner)
            && record.world == World::Consumer
        {
            let request_corrections = Some(name.clone());
            let record =
                DeploymentRecord { request_corrections, ..DeploymentRecord::clone(record) };
            self.put_deployment(&owner, record);
            return Ok(());
        }
        Err(Error::InvalidChange(format!(
            "the name {name} is reserved for the corrections of topic {corrected_name}; create that topic first, or choose another name"
        )))
    }

    /// Gives the corrections topic of `name`, if there is one, the same partition count as `name`.
    fn follow_corrected_topic(&mut self, name: &TopicName) -> Result<(), Error> {
        let Some((corrections, record)) = self.catalog.corrections_of(name) else { return Ok(()) };
        let record = TopicRecord { partitions: self.topic(name)?.partitions, ..record.clone() };
        self.replace_topic(&corrections, record)
    }

    /// Checks that the settings of a corrections topic let it store each correction, and nothing
    /// else. Any other topic passes.
    pub(super) fn validate_corrections(&self, name: &TopicName) -> Result<(), Error> {
        let (Some(topic), Some(_)) = (self.catalog.topic(name), name.corrected_topic()) else {
            return Ok(());
        };
        let corrected =
            self.catalog.topic_corrected_in(name).and_then(|name| self.catalog.topic(&name));
        let conflicts = [
            (topic.policy.compact, "be compacted"),
            (topic.policy.route_only || topic.exchange.is_some(), "be route-only or an exchange"),
            (topic.policy.dedupe_window_ms.is_some(), "have a dedupe window"),
            (topic.policy.full_at_bytes().is_some(), "reject records"),
            (topic.webhook.is_some(), "receive webhooks"),
            (topic.lifetime != TopicLifetime::Independent, "belong to a queue"),
            (
                corrected.is_some() && topic.policy != TopicPolicy::default(),
                "have its own settings: it keeps each correction as long as the corrected record",
            ),
            (
                corrected.is_some_and(|corrected| corrected.partitions != topic.partitions),
                "have other partitions than the topic that it corrects",
            ),
        ];
        match conflicts.into_iter().find(|(is_set, _)| *is_set) {
            Some((_, what)) => Err(Error::InvalidChange(format!(
                "topic {name} holds corrections, and cannot {what}"
            ))),
            None => Ok(()),
        }
    }
}
