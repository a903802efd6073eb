//! Validates the rules between resources. They are checked against the catalog that results from
//! the whole request, not after each command, so one request can swap the roles of two resources.

use logmill_model::internal::{DeploymentRecord, ResourceName, VersionRecord};
use logmill_model::{
    DeploymentName, DeploymentSpec, DesiredState, RecordSelection, TopicName, World,
};

use crate::cascade::filter_in_use;
use crate::dependencies::check_filter;
use crate::limits::INPUT_PARTITIONS_MAX;
use crate::planner::{Planner, Step};
use crate::settings::{placement, rejected, route_only, routers, stream};
use crate::{DeploymentMeasure, Error, Role};

impl Planner<'_> {
    /// Validates the resources that these steps have changed. An error comes with the position of
    /// the responsible command in the request.
    pub(super) fn validate(&self, steps: &[Step]) -> Result<(), (usize, Error)> {
        for step in steps {
            // A cron entry is committed after the catalog, so its topic must exist in the final
            // catalog.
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

        // Any change can affect the routes behind a dedupe window. A violation is attributed to the
        // last step that has created or changed a resource.
        let last =
            steps.iter().rfind(|step| step.changed.iter().any(|name| self.catalog.has(name)));
        if self.environment.shard_count > 1
            && let Some(last) = last
        {
            for topic in self.catalog.deduplicated_topics() {
                placement::check_chains(&self.catalog, topic)
                    .map_err(|error| (last.index, error))?;
            }
        }
        Ok(())
    }

    /// Checks that a topic which deduplicates per key and receives webhooks takes the key from the
    /// signed body. A signature does not cover the URL, so a delivery could otherwise be replayed
    /// under each key that a URL can name.
    fn validate_topic(&self, name: &TopicName) -> Result<(), Error> {
        if self.catalog.topic(name).is_some_and(|topic| {
            topic.policy.dedupes_per_key() && topic.webhook.is_some() && topic.webhook_key.is_none()
        }) {
            return Err(Error::InvalidChange(format!(
                "topic {name} deduplicates per key, so its webhooks must take the key from the signed body; set --webhook-key POINTER, or `webhook_key` in the project file"
            )));
        }
        Ok(())
    }

    /// Validates a changed deployment against its topics and the other deployments. A deleted
    /// deployment passes.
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

        // The same deployment before the request, rather than an earlier one of the same name.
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
                || was_unspread && self.measure_deployment(name, DeploymentMeasure::WithClaims) > 0;
            if placement::code_claims_topic_wide(&version.settings, imports, has_claims) {
                return Err(placement::spread_claims());
            }
        }

        if !is_new_version {
            return Ok(());
        }
        let previous = before.and_then(|_| self.before.settings(name));
        self.validate_version(name, record, version, previous)
    }

    /// Validates a version that the request has activated. `previous` are the settings that were
    /// active before the request, or `None` for a new deployment.
    fn validate_version(
        &self,
        name: &DeploymentName,
        record: &DeploymentRecord,
        version: &VersionRecord,
        previous: Option<&DeploymentSpec>,
    ) -> Result<(), Error> {
        let catalog = &self.catalog;
        let settings = &version.settings;
        // A source may have become a corrections topic since the version was authorized.
        self.principal
            .authorize_state_topics(catalog, settings.on.iter().chain(settings.tables()))?;

        // An unchanged selection is not checked, or a paused filter would prevent all other changes.
        if previous.is_none_or(|previous| {
            previous.on != settings.on || previous.selection() != settings.selection()
        }) {
            self.check_selection(settings)?;
        }

        // A filter cannot leave a topic on which another deployment uses it.
        if record.world == World::Filter
            && let Some(previous) = previous
        {
            for topic in previous.on.iter().filter(|topic| !settings.on.contains(topic)) {
                let mut users = catalog.users(topic, Role::Reader);
                if let Some((_, user)) =
                    users.find(|(_, user)| user.selection().filter.as_ref() == Some(name))
                {
                    return Err(filter_in_use(name, user.world(), topic));
                }
            }
        }

        if record.owner.is_some() {
            self.check_sole_subscription(name, settings)?;
        }
        routers::check_deploy(catalog, name, settings, |topic| self.facts.is_replayed_to(topic))?;
        stream::check_deploy(catalog, name, settings)?;
        route_only::check_deploy(catalog, settings)
    }

    /// Checks that a project's binding does not subscribe a queue to an SNS topic a second time.
    /// The SNS API needs no such check, since it returns the existing subscription.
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

    /// Checks that the expression of a queue or webhook compiles, and that its filter applies to
    /// all sources and is running.
    fn check_selection(&self, settings: &DeploymentSpec) -> Result<(), Error> {
        let RecordSelection { filter, expression } = settings.selection();
        if let Some(expression) = &expression {
            logmill_matching::Expression::new(expression)?;
        }
        let Some(filter) = filter else { return Ok(()) };
        settings.on.iter().try_for_each(|topic| check_filter(&self.catalog, &filter, topic))?;

        // A request that also changes the filter has chosen its state.
        let record = self.catalog.existing(&filter)?;
        if self.before.deployment(&filter) != Some(record) {
            return Ok(());
        }
        let state = match record.state {
            DesiredState::Paused { .. } | DesiredState::Resetting => "paused".to_owned(),
            DesiredState::Running => match self.facts.failure(&filter) {
                Some(why) => format!("failed: {why}"),
                None => return Ok(()),
            },
        };
        Err(Error::FilterNotReady { deployment: filter, state })
    }
}
