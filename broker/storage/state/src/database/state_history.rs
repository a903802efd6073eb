//! How much of the history of module state is retained.
//!
//! A replay may start anywhere in the configured history. If compaction followed that limit exactly, the oldest start
//! would be gone by the time the replay read it. So the history is retained for a [margin](StateRetention::margin_ms)
//! longer, and an unfinished repair [holds](history_holds) it.

use std::convert::identity;
use std::sync::Arc;
use std::time::Duration;

use logmill_catalog::Catalog;
use logmill_model::{DeploymentId, DeploymentName, Timestamp, as_ms};

use super::repairs::history_holds;
use crate::clock::Clock;
use crate::internal::VersionRecord;
use crate::limits::STATE_HISTORY_MARGIN_MS;
use crate::views::Views;

/// Computes how far back the history of each deployment's module state is retained.
pub struct StateRetention {
    views: Arc<Views>,
    clock: Clock,
    /// How long all records of `_state` are kept, unless their deployment has its own setting.
    default_history: Duration,
}

impl StateRetention {
    pub(super) fn new(views: Arc<Views>, clock: Clock, default_history: Duration) -> Self {
        Self { views, clock, default_history }
    }

    /// The earliest time for which history is retained by default. For the state of a deployment, see
    /// [`configured_since`](Self::configured_since).
    pub fn default_since(&self) -> Timestamp {
        self.clock.confirmed_now().minus_ms(as_ms(self.default_history))
    }

    /// The start of a deployment's configured state history. `_state` has every change from then on.
    pub fn configured_since(&self, deployment: DeploymentId) -> Timestamp {
        let catalog = self.views.catalog();
        let found = catalog.deployment_name(deployment);
        found.map_or_else(|| self.default_since(), |name| self.since(&catalog, name, identity))
    }

    /// How much longer than configured a deployment's state history is retained: a day, or the configured time again if
    /// that is shorter.
    pub fn margin_ms(&self, deployment: DeploymentId) -> u64 {
        let catalog = self.views.catalog();
        let settings = catalog.deployment_name(deployment).and_then(|name| catalog.settings(name));
        let own = settings.and_then(|settings| settings.consumer()?.state_history_ms);
        own.unwrap_or_else(|| as_ms(self.default_history)).min(STATE_HISTORY_MARGIN_MS)
    }

    /// The time from which `_state` has every change of a deployment, including the margin.
    pub fn retained_since(&self, deployment: DeploymentId) -> Timestamp {
        let catalog = self.views.catalog();
        let Some(name) = catalog.deployment_name(deployment) else { return self.default_since() };
        self.since(&catalog, name, |history_ms| {
            history_ms.saturating_add(history_ms.min(STATE_HISTORY_MARGIN_MS))
        })
    }

    /// The time from which the changes and checkpoints of a deployment's state must be kept now.
    pub(crate) fn needed_since(&self, deployment: DeploymentId) -> Timestamp {
        let holds = history_holds(&self.views).into_iter();
        let held = holds.filter(|hold| hold.deployment == deployment).map(|hold| hold.since);
        held.fold(self.retained_since(deployment), Timestamp::min)
    }

    /// The oldest time that all versions of a deployment have kept, if each keeps `extend` of its configured history.
    fn since(&self, catalog: &Catalog, name: &DeploymentName, extend: fn(u64) -> u64) -> Timestamp {
        let now = self.clock.confirmed_now();
        let kept_ms = |version: &VersionRecord| {
            let own = version.settings.consumer().and_then(|consumer| consumer.state_history_ms);
            extend(own.unwrap_or_else(|| as_ms(self.default_history)))
        };
        let Some(active) = catalog.active_version(name) else { return self.default_since() };
        let numbers = catalog.version_numbers(name);
        // A longer history does not bring back what was compacted under an earlier version.
        let compacted = numbers.windows(2).filter_map(|pair| {
            let replaced = catalog.version(name, pair[1])?.created_ts.min(now);
            Some(replaced.minus_ms(kept_ms(catalog.version(name, pair[0])?)))
        });
        compacted.fold(now.minus_ms(kept_ms(active)), Timestamp::max)
    }
}
