//! How much of the history of module state is retained.

use logmill_catalog::{Catalog, DeploymentSet};
use logmill_log::StateHistory;
use logmill_model::{DeploymentId, DeploymentName, PartitionId, Timestamp, as_ms};

use crate::database::Database;
use crate::internal::VersionRecord;

impl Database {
    /// The time from which `_state` has every change of a deployment.
    pub fn state_since_of(&self, deployment: DeploymentId) -> Timestamp {
        let catalog = self.views.catalog();
        let found = catalog.deployment_name(deployment);
        found.map_or_else(|| self.state_since(), |name| self.since(&catalog, name))
    }

    fn since(&self, catalog: &Catalog, name: &DeploymentName) -> Timestamp {
        let now = self.clock.confirmed_now();
        let kept_ms = |version: &VersionRecord| {
            let own = version.settings.consumer().and_then(|consumer| consumer.state_history_ms);
            own.unwrap_or_else(|| as_ms(self.state_history))
        };
        let Some(active) = catalog.active_version(name) else { return self.state_since() };
        let numbers = catalog.version_numbers(name);
        // A longer history does not bring back what was compacted under an earlier version.
        let compacted = numbers.windows(2).filter_map(|pair| {
            let replaced = catalog.version(name, pair[1])?.created_ts.min(now);
            Some(replaced.minus_ms(kept_ms(catalog.version(name, pair[0])?)))
        });
        compacted.fold(now.minus_ms(kept_ms(active)), Timestamp::max)
    }

    /// What compaction must retain: the history of each deployment, and all that its cache lacks.
    pub(crate) fn retained_state(&self) -> StateHistory {
        let catalog = self.views.catalog();
        let states = self.states.lock().clone();
        let mut history = StateHistory::from(self.state_since());
        for (name, record) in catalog.deployments_in(DeploymentSet::Modules) {
            let Some(partition) = PartitionId::state_of(record.id) else { continue };
            let flushed = states.get(&partition).and_then(|state| state.progress().flushed_time);
            let since = self.since(&catalog, name);
            let since = flushed.map_or(since, |flushed| since.min(flushed.minus_ms(1)));
            history.by_partition.insert(partition, since);
        }
        history
    }
}
