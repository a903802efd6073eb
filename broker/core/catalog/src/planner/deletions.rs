//! Deletes topics and deployments with their dependents, and describes what is lost.
//!
//! The `assess_*` methods add *impacts* to the report of the current command: descriptions of
//! destructive effects that the client must accept. An `owner` in a request is the project that
//! sends it.

use std::fmt::Display;

use itertools::Itertools as _;
use logmill_model::internal::{CatalogRecord, ResourceName, TopicRecord};
use logmill_model::{
    DeadLetterRoute, DeploymentName, ResourceKind, Right, TopicLifetime, TopicName, World, counted,
};
use logmill_wire::{Impact, ImpactKind, ops};

use crate::cascade::{self, Deletion, Ending, Removal, Unbind, own_topics};
use crate::planner::{Condition, Planner};
use crate::settings::require_owner;
use crate::{Catalog, DeploymentMeasure, Error, Principal, Role, TopicMeasure};

impl Planner<'_> {
    /// Returns whether an earlier command of the request has already deleted a resource as one of
    /// its dependents, and notes that in the current step. Also reports the resource as existing.
    fn is_deleted(&mut self, name: &ResourceName) -> bool {
        self.report().exists = true;
        self.step.is_implied = self.before.has(name) && !self.catalog.has(name);
        self.step.is_implied
    }

    /// Deletes a topic that no deployment uses. A project may delete only its own topics, and none
    /// that a cron entry or a queue's dead-letter route still writes to.
    pub(super) fn delete_topic(&mut self, request: &ops::TopicDelete) -> Result<(), Error> {
        let ops::TopicDelete { topic: name, owner } = request;
        if self.is_deleted(&ResourceName::Topic(name.clone())) {
            return Ok(());
        }

        let topic = self.topic(name)?;
        require_owner(format_args!("topic {name}"), topic.owner.as_ref(), owner.as_ref())?;
        self.catalog.require_ordinary(name)?;
        if owner.is_some() && self.crons().values().any(|entry| entry.topic == *name) {
            return Err(Error::InvalidChange(format!(
                "a cron entry still produces to topic {name}; delete that first"
            )));
        }
        // A project must not drop failed records just by omitting a topic from its file.
        if owner.is_some() {
            self.require_no_dead_letter_route(name)?;
        }
        self.delete(Deletion::Topic(name, Unbind::None))
    }

    /// Deletes a topic. If a deployment still uses it, marks it as *draining* instead, so that it
    /// is deleted with the last such deployment.
    pub(super) fn drain_topic(&mut self, name: &TopicName) -> Result<(), Error> {
        self.require_no_dead_letter_route(name)?;
        match self.delete_topic(&ops::TopicDelete { topic: name.clone(), owner: None }) {
            Err(Error::TopicInUse { .. }) => {
                let topic = TopicRecord { lifetime: TopicLifetime::Draining, ..self.topic(name)? };
                self.put_topic(name, topic);
                Ok(())
            }
            deleted => deleted,
        }
    }

    /// Authorizes the deletion of a deployment, and deletes it with its dependents.
    pub(super) fn delete_deployment(&mut self, request: &ops::ModuleDelete) -> Result<(), Error> {
        let ops::ModuleDelete { name, owner, discards_messages } = request;
        if self.is_deleted(&ResourceName::Deployment(name.clone())) {
            return Ok(());
        }

        let (record, active) = self.managed(name)?;
        let principal = self.principal;
        principal.authorize_exclusive(&self.catalog, &name.as_str().parse::<TopicName>().ok())?;

        // The parts of an SNS subscription are deleted together.
        let settings = &active.settings;
        let is_subscription =
            settings.subscription().is_some() || settings.webhook_subscriber().is_some();
        if is_subscription
            && let Some(other) = settings.owner()
            && !(self.may_delete_part(name) && self.may_delete_part(&other))
        {
            let resource = format!("a part of the SNS subscription of deployment {name}");
            return Err(principal.denial(Right::Deploy, &resource));
        }
        require_owner(format_args!("deployment {name}"), record.owner.as_ref(), owner.as_ref())?;

        let is_admin = principal.allows_name(Right::Admin, ResourceKind::Topic, name.as_str());
        let ending =
            if *discards_messages { Ending::Discarded { is_admin } } else { Ending::Deleted };
        self.delete(Deletion::Deployment(name, ending))
    }

    /// Returns whether the principal may delete one deployment of an SNS subscription, which takes
    /// `deploy` on its name, its sources, its outputs and the topics that it owns. Returns `true`
    /// if the deployment does not exist.
    fn may_delete_part(&self, part: &DeploymentName) -> bool {
        let Some(settings) = self.catalog.settings(part) else { return true };
        let owned = own_topics(&self.catalog, part);
        let topics = settings.sources_and_outputs().chain(&owned);
        self.principal.allows_name(Right::Deploy, ResourceKind::Deployment, part.as_str())
            && self.principal.require(Right::Deploy, topics).is_ok()
    }

    /// Removes a resource and its dependents from the planned catalog, and adds the impacts and the
    /// removed dependents to the current step. The caller must have authorized the deletion.
    pub(super) fn delete(&mut self, deletion: Deletion<'_>) -> Result<(), Error> {
        let mut removal = cascade::plan(&self.catalog, self.facts, deletion)?;
        if self.assesses {
            match deletion {
                Deletion::Deployment(name, _) => self.assess_deployment_deletion(name, &removal),
                Deletion::Topic(name, _) => self.assess_topic_deletion(name),
                Deletion::Abandoned(_) => {}
            }
        }

        // A resource that is never stored would not use up its ID, and a later one would get it again.
        let transient = |name: &dyn Display| {
            Error::InvalidChange(format!("one request cannot both create and delete {name}"))
        };
        for name in &removal.deployments {
            self.before
                .deployment_name(self.catalog.existing(name)?.id)
                .ok_or_else(|| transient(name))?;
            self.restart(name);
            self.put(&CatalogRecord::Deployment(name.clone(), None));
            for number in self.catalog.version_numbers(name) {
                self.put(&CatalogRecord::Version(name.clone(), number, None));
            }
        }
        for name in &removal.topics {
            let topic = self.topic(name)?;
            self.before.topic_name(topic.id).ok_or_else(|| transient(name))?;
            if removal.empty.contains(name) && !topic.policy.route_only {
                self.step.conditions.push(Condition::TopicIsEmpty(name.clone()));
            }
            self.put(&CatalogRecord::Topic(name.clone(), None));
        }
        for (name, topic) in removal.kept {
            self.put_topic(&name, topic);
        }

        let outcome = &mut self.step.outcome;
        outcome.report.exists |= match deletion {
            Deletion::Deployment(name, _) => removal.deployments.remove(name),
            Deletion::Topic(name, _) => removal.topics.remove(name),
            Deletion::Abandoned(_) => false,
        };
        outcome.removal.deployments.extend(removal.deployments);
        outcome.removal.topics.extend(removal.topics);
        Ok(())
    }

    /// Fails with [`Error::TopicInUse`] if a queue routes its failed records to `topic`.
    fn require_no_dead_letter_route(&self, topic: &TopicName) -> Result<(), Error> {
        match self.queue_routing_to(topic) {
            Some(queue) => {
                Err(Error::TopicInUse { topic: topic.clone(), deployment: queue.clone() })
            }
            None => Ok(()),
        }
    }

    /// Returns a queue that routes its failed records to `topic`, if there is one. Such a route is
    /// a weak reference, which does not prevent the topic's deletion by itself.
    fn queue_routing_to(&self, topic: &TopicName) -> Option<&DeploymentName> {
        let is_routed = |route: &DeadLetterRoute| match route.exchange() {
            Some(exchange) => self.catalog.exchange(exchange).as_ref() == Some(topic),
            None => true,
        };
        let mut queues = self.catalog.users(topic, Role::Route);
        queues
            .find(|(_, queue)| queue.dead_letter_route().is_some_and(is_routed))
            .map(|(name, _)| name)
    }

    /// Reports the impact of deleting a topic: its records, and what else depends on it.
    fn assess_topic_deletion(&mut self, name: &TopicName) {
        let records = counted(self.measure_topic(name, TopicMeasure::Records), "record");
        let mut text = format!("delete topic {name} and its {records}");
        if self.measure_topic(name, TopicMeasure::InTransit) > 0 {
            text += ", and those that other shards are still forwarding to it";
        }
        if let delayed @ 1.. = self.measure_topic(name, TopicMeasure::Delayed) {
            text += &format!(", and cancel {}", counted(delayed, "delayed record"));
        }

        let groups = Vec::from_iter(self.facts.groups(name).into_iter().flatten());
        if !groups.is_empty() {
            text += &format!(
                ", and discard the offsets of {} ({})",
                counted(groups.len() as u64, "consumer group"),
                groups.iter().join(", ")
            );
        }

        let is_visible = [Right::Consume, Right::Deploy]
            .into_iter()
            .any(|right| self.principal.allows(right, name));
        for entry in self.crons().values().filter(|entry| entry.topic == *name) {
            let cron = if is_visible { entry.name.as_str() } else { "(hidden)" };
            text += &format!(", and make cron entry {cron} fail until the topic exists again");
        }

        if self.queue_routing_to(name).is_some()
            || self.catalog.alternating_to(name).next().is_some()
        {
            text += ", and drop the failed or unroutable records that are routed to it from now on";
        }
        self.impact(ImpactKind::DeletesTopic, name, text);
    }

    /// Reports the impacts of deleting a deployment, and of deleting the topics in `removal` with
    /// it.
    fn assess_deployment_deletion(&mut self, name: &DeploymentName, removal: &Removal) {
        let catalog = self.catalog.clone();
        let Some(settings) = catalog.settings(name) else { return };
        let world = settings.world();
        let read =
            settings.on.iter().chain(settings.tables()).filter(|_| world.has_lanes()).unique();
        let kept = Vec::from_iter(read.filter(|topic| !removal.topics.contains(*topic)));

        let mut text = format!("delete {world} {name}");
        if world.has_module() {
            text += " and its cursors, module state, idempotency keys and versions";
        } else if world == World::Binding {
            text += &format!(
                " from {} to {}",
                settings.on.iter().join(", "),
                settings.outputs().join(", ")
            );
        }

        let subscriber = settings
            .subscription()
            .map(|found| &found.subscriber)
            .or_else(|| settings.webhook_subscriber());
        let mut parts = Vec::from_iter(subscriber.map(|subscriber| {
            format!("its subscription to SNS topic {}", subscriber.topic_name())
        }));
        let others = removal.deployments.iter().filter(|other| *other != name);
        let worlds =
            others.filter_map(|other| Some(catalog.deployment(other)?.world.as_str())).sorted();
        parts.extend(worlds.dedup_with_count().map(|(count, noun)| counted(count as u64, noun)));
        if !parts.is_empty() {
            text += &format!(" with {}", parts.join(" and "));
        }

        let lag: u64 = kept
            .iter()
            .map(|topic| self.measure_deployment(name, DeploymentMeasure::Lag((*topic).clone())))
            .sum();
        if lag > 0 {
            text += &format!(", and abandon its {}", counted(lag, "unprocessed record"));
        }
        self.impact(ImpactKind::DeletesResource, name, text);
        for source in &kept {
            self.assess_waiting_calls(name, source);
        }

        for topic in &removal.topics {
            if self.principal.sees(topic) {
                self.assess_topic_deletion(topic);
            } else {
                let text = "delete a topic that this token cannot access".to_owned();
                self.impact(ImpactKind::DeletesTopic, name, text);
            }
        }
        let losses = processed_losses(
            &catalog,
            self.principal,
            kept,
            "the records that the remaining readers have processed",
        );
        self.report().impacts.extend(losses);
    }

    /// Reports the HTTP calls that are abandoned when a deployment stops reading a source.
    pub(super) fn assess_waiting_calls(&mut self, name: &DeploymentName, source: &TopicName) {
        let calls = self.measure_deployment(name, DeploymentMeasure::WaitingCalls(source.clone()));
        if calls > 0 {
            let text = format!(
                "abandon the HTTP calls of unfinished records of {source} ({calls}), although the calls may have had effects"
            );
            self.impact(ImpactKind::AbandonsCalls, source, text);
        }
    }
}

/// Returns an impact for each of the `topics` that removes processed records, for use when one of
/// their readers leaves or skips ahead. `records` is a phrase that describes the records which such
/// a topic then removes.
pub fn processed_losses<'a>(
    catalog: &Catalog,
    principal: &Principal,
    topics: impl IntoIterator<Item = &'a TopicName>,
    records: &str,
) -> Vec<Impact> {
    let removing = topics
        .into_iter()
        .filter(|name| catalog.topic(name).is_some_and(|topic| topic.policy.remove_processed));
    let impact = |name: &TopicName| {
        let name = if principal.sees(name) { name.as_str() } else { "(hidden)" };
        Impact::new(
            ImpactKind::DeletesRecords,
            &name,
            format!(
                "let topic {name}, which removes processed records, permanently remove {records}"
            ),
        )
    };
    removing.map(impact).collect()
}
