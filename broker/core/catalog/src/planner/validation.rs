//! The rules between resources. They hold for the resulting catalog, so one request can swap the roles of two.

use logmill_model::internal::ResourceName;
use logmill_model::{DeploymentName, DeploymentSpec, DesiredState, RecordSelection, World};

use crate::cascade::filter_in_use;
use crate::dependencies::check_filter;
use crate::limits::INPUT_PARTITIONS_MAX;
use crate::planner::{Planner, Step};
use crate::settings::{placement, rejected, route_only, routers, stream};
use crate::{DeploymentMeasure, Error, Role};

impl Planner<'_> {
    /// Checks what these steps have changed. An error has the position of the responsible command.
    pub(super) fn validate(&self, steps: &[Step]) -> Result<(), (usize, Error)> {
        for step in steps {
            // It is committed after the catalog.
            if let Some((_, Some(entry))) = &step.cron {
                let checked = self
                    .topic(&entry.topic)
                    .and_then(|_| super::crons::check_cron_topic(&self.catalog, entry));
                checked.map_err(|error| (step.index, error))?;
            }
            for name in &step.changed {
                let checked = match name {
                    ResourceName::Topic(name) => {
                        self.validate_topic(name).and_then(|()| self.validate_corrections(name))
                    }
                    ResourceName::Deployment(name) => self.validate_deployment(name),
                };
                checked.map_err(|error| (step.index, error))?;
            }
        }
        let last =
            steps.iter().rfind(|step| step.changed.iter().any(|name| self.catalog.has(name)));
        if let Some(last) = last.filter(|_| self.environment.shard_count > 1) {
            for topic in self.catalog.deduplicated_topics() {
                placement::check_chains(&self.catalog, topic)
                    .map_err(|error| (last.index, error))?;
            }
        }
        Ok(())
    }

    /// A signature does not cover the URL, so a delivery could be replayed under each key that a URL can name.
    fn validate_topic(&self, name: &logmill_model::TopicName) -> Result<(), Error> {
        if self.catalog.topic(name).is_some_and(|topic| {
            topic.policy.dedupes_per_key() && topic.webhook.is_some() && topic.webhook_key.is_none()
        }) {
            return Err(Error::InvalidChange(format!(
                "topic {name} deduplicates per key, so its webhooks must take the key from the signed body; set --webhook-key POINTER, or `webhook_key` in the project file"
            )));
        }
        Ok(())
    }

    fn validate_deployment(&self, name: &DeploymentName) -> Result<(), Error> {
        let catalog = &self.catalog;
        let Some((record, version)) = catalog.deployment(name).zip(catalog.active_version(name))
        else {
            return Ok(());
        };
        let inputs = version.settings.inputs().chain(version.settings.tables());
        let total: u32 = inputs.filter_map(|topic| Some(catalog.topic(topic)?.partitions)).sum();
        if record.world.has_lanes() && total > INPUT_PARTITIONS_MAX {
            return Err(rejected(format!(
                "a deployment may read at most {INPUT_PARTITIONS_MAX} partitions, but one would read {total}; divide its sources among several"
            )));
        }
        let before = self.before.deployment(name).filter(|before| before.id == record.id);
        let is_new_version =
            before.is_none_or(|before| before.active_version != record.active_version);
        let was_unspread = before.is_some_and(|before| before.shards.len() == 1);
        if let Some(digest) = version.digest
            && record.shards.len() > 1
            && (is_new_version || was_unspread)
        {
            let imports = self.facts.module(digest).map_or(&[][..], |module| &module.imports);
            let has_claims =
                || was_unspread && self.of_deployment(name, DeploymentMeasure::WithClaims) > 0;
            if placement::code_claims_topic_wide(&version.settings, imports, has_claims) {
                return Err(placement::spread_claims());
            }
        }
        if !is_new_version {
            return Ok(());
        }
        let settings = &version.settings;
        // A source may have become a corrections topic since the version was authorized.
        self.principal
            .authorize_state_topics(catalog, settings.on.iter().chain(settings.tables()))?;
        let previous = before.and_then(|_| self.before.settings(name));
        // Otherwise a paused filter would prevent all other changes.
        if previous.is_none_or(|previous| {
            previous.on != settings.on || previous.selection() != settings.selection()
        }) {
            self.check_selection(settings)?;
        }
        let left = previous
            .filter(|_| record.world == World::Filter)
            .into_iter()
            .flat_map(|previous| &previous.on);
        for topic in left.filter(|topic| !settings.on.contains(topic)) {
            let mut users = catalog.users(topic, Role::Reader);
            if let Some((_, user)) =
                users.find(|(_, user)| user.selection().filter.as_ref() == Some(name))
            {
                return Err(filter_in_use(name, user.world(), topic));
            }
        }
        if record.owner.is_some() {
            self.check_sole_subscription(name, settings)?;
        }
        routers::check_deploy(catalog, name, settings, |topic| self.facts.is_replayed_to(topic))?;
        stream::check_deploy(catalog, name, settings)?;
        route_only::check_deploy(catalog, settings)
    }

    /// Checks that a project does not subscribe a queue again. SNS itself returns the existing subscription.
    fn check_sole_subscription(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Result<(), Error> {
        let queue_of = |binding: &DeploymentSpec| binding.subscription()?.queues.first().cloned();
        let Some(queue) = queue_of(settings) else { return Ok(()) };
        let mut others =
            settings.outputs().take(1).flat_map(|topic| self.catalog.users(topic, Role::Output));
        if others.any(|(other, binding)| {
            other != name && binding.on == settings.on && queue_of(binding).as_ref() == Some(&queue)
        }) {
            return Err(rejected(format!(
                "queue {queue} is already subscribed to this topic, and would get each message twice; unsubscribe it, or remove this binding"
            )));
        }
        Ok(())
    }

    /// Checks the expression and the filter of a queue or webhook.
    fn check_selection(&self, settings: &DeploymentSpec) -> Result<(), Error> {
        let RecordSelection { filter, expression } = settings.selection();
        if let Some(expression) = &expression {
            logmill_matching::Expression::new(expression)?;
        }
        let Some(filter) = filter else { return Ok(()) };
        settings.on.iter().try_for_each(|topic| check_filter(&self.catalog, &filter, topic))?;
        // A request that also changes the filter has chosen its state.
        let record = self.catalog.existing(&filter)?;
        let state = match record.state {
            _ if self.before.deployment(&filter) != Some(record) => None,
            DesiredState::Paused { .. } | DesiredState::Resetting => Some("paused".to_owned()),
            DesiredState::Running => {
                self.facts.failure(&filter).map(|why| format!("failed: {why}"))
            }
        };
        state.map_or(Ok(()), |state| Err(Error::FilterNotReady { deployment: filter, state }))
    }
}
