//! How much of the history of module state is retained.
//!
//! A replay may start anywhere in the configured history. If compaction followed that limit exactly, the oldest start
//! would be gone by the time the replay read it. So the history is retained for a [margin](Database::state_margin_ms_of)
//! longer, and an unfinished repair [holds](Database::history_holds) it.

use std::convert::identity;

use logmill_catalog::{Catalog, DeploymentSet};
use logmill_log::StateHistory;
use logmill_model::{DeploymentId, DeploymentName, PartitionId, Timestamp, as_ms};

use crate::database::Database;
use crate::internal::VersionRecord;
use crate::limits::STATE_HISTORY_MARGIN_MS;

impl Database {
    /// The start of a deployment's configured state history. `_state` has every change from then on.
    pub fn state_since_of(&self, deployment: DeploymentId) -> Timestamp {
        let catalog = self.views.catalog();
        let found = catalog.deployment_name(deployment);
        found.map_or_else(|| self.state_since(), |name| self.since(&catalog, name, identity))
    }

    /// How much longer than configured a deployment's state history is retained: a day, or the configured time again if
    /// that is shorter.
    pub fn state_margin_ms_of(&self, deployment: DeploymentId) -> u64 {
        let catalog = self.views.catalog();
        let settings = catalog.deployment_name(deployment).and_then(|name| catalog.settings(name));
        let own = settings.and_then(|settings| settings.consumer()?.state_history_ms);
        own.unwrap_or_else(|| as_ms(self.state_history)).min(STATE_HISTORY_MARGIN_MS)
    }

    /// The time from which `_state` has every change of a deployment, including the margin.
    pub fn state_retained_since_of(&self, deployment: DeploymentId) -> Timestamp {
        let catalog = self.views.catalog();
        let Some(name) = catalog.deployment_name(deployment) else { return self.state_since() };
        self.since(&catalog, name, |history_ms| {
            history_ms.saturating_add(history_ms.min(STATE_HISTORY_MARGIN_MS))
        })
    }

    /// The time from which the changes and checkpoints of a deployment's state must be kept now.
    pub(crate) fn state_needed_since_of(&self, deployment: DeploymentId) -> Timestamp {
        let holds = self.history_holds().into_iter();
        let held = holds.filter(|hold| hold.deployment == deployment).map(|hold| hold.since);
        held.fold(self.state_retained_since_of(deployment), Timestamp::min)
    }

    /// The oldest time that all versions of a deployment have kept, if each keeps `extend` of its configured history.
    fn since(&self, catalog: &Catalog, name: &DeploymentName, extend: fn(u64) -> u64) -> Timestamp {
        let now = self.clock.confirmed_now();
        let kept_ms = |version: &VersionRecord| {
            let own = version.settings.consumer().and_then(|consumer| consumer.state_history_ms);
            extend(own.unwrap_or_else(|| as_ms(self.state_history)))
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
        for (_, record) in catalog.deployments_in(DeploymentSet::Modules) {
            let Some(partition) = PartitionId::state_of(record.id) else { continue };
            let flushed = states.get(&partition).and_then(|state| state.progress().flushed_time);
            let since = self.state_needed_since_of(record.id);
            let since = flushed.map_or(since, |flushed| since.min(flushed.minus_ms(1)));
            history.by_partition.insert(partition, since);
        }
        history
    }
}
