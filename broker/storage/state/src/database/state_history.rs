//! Computes how long the history of module state is retained.
//!
//! The internal topic `_state` logs every change of a module's state. Compaction keeps all changes
//! within a configured period, the *state history*, so that a replay can restore the state of any
//! time in it. If compaction followed that limit exactly, the oldest start would be gone by the
//! time the replay read it. So the history is retained for a [margin](StateRetention::margin_ms)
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
    /// The length of the state history of deployments that do not set their own.
    default_history: Duration,
}

impl StateRetention {
    pub(super) fn new(views: Arc<Views>, clock: Clock, default_history: Duration) -> Self {
        Self { views, clock, default_history }
    }

    /// Returns the time at which the state history begins under the broker's default setting. For a
    /// particular deployment, see [`configured_since`](Self::configured_since).
    pub fn default_since(&self) -> Timestamp {
        self.clock.confirmed_now().minus_ms(as_ms(self.default_history))
    }

    /// Returns the time at which a deployment's configured state history begins. `_state` has every
    /// change from then on.
    pub fn configured_since(&self, deployment: DeploymentId) -> Timestamp {
        let catalog = self.views.catalog();
        let Some(name) = catalog.deployment_name(deployment) else { return self.default_since() };
        self.since(&catalog, name, identity)
    }

    /// Returns how much longer than configured a deployment's state history is retained, in
    /// milliseconds: a day, or the configured length again if that is shorter.
    pub fn margin_ms(&self, deployment: DeploymentId) -> u64 {
        self.configured_ms(deployment).min(STATE_HISTORY_MARGIN_MS)
    }

    /// Returns how long each new change of a deployment's state is retained, in milliseconds,
    /// including the margin.
    pub fn retained_ms(&self, deployment: DeploymentId) -> u64 {
        self.configured_ms(deployment).saturating_add(self.margin_ms(deployment))
    }

    /// Returns the configured length of the state history of a deployment's active version, in
    /// milliseconds.
    fn configured_ms(&self, deployment: DeploymentId) -> u64 {
        let catalog = self.views.catalog();
        let settings = catalog.deployment_name(deployment).and_then(|name| catalog.settings(name));
        let own = settings.and_then(|settings| settings.consumer()?.state_history_ms);
        own.unwrap_or_else(|| as_ms(self.default_history))
    }

    /// Returns the time from which `_state` has every change of a deployment: the start of its
    /// configured history, minus the margin.
    pub fn retained_since(&self, deployment: DeploymentId) -> Timestamp {
        let catalog = self.views.catalog();
        let Some(name) = catalog.deployment_name(deployment) else { return self.default_since() };
        self.since(&catalog, name, |history_ms| {
            history_ms.saturating_add(history_ms.min(STATE_HISTORY_MARGIN_MS))
        })
    }

    /// Returns the time from which the changes and checkpoints of a deployment's state must be
    /// kept: [`retained_since`](Self::retained_since), or earlier if an unfinished repair needs
    /// that.
    pub fn needed_since(&self, deployment: DeploymentId) -> Timestamp {
        let holds = history_holds(&self.views).into_iter();
        let held = holds.filter(|hold| hold.deployment == deployment).map(|hold| hold.since);
        let since = held.fold(self.retained_since(deployment), Timestamp::min);
        // A hold starts earlier than its repair needs. It must not keep the state from before an erasure
        // whose removal has begun.
        let erased_until = self.views.lock_erasures().erased_until(deployment);
        erased_until.map_or(since, |erased_until| since.max(erased_until.plus_ms(1)))
    }

    /// Returns the earliest time from which a deployment's state history is complete, given that
    /// its versions may have configured different lengths. `extend` maps a configured length to the
    /// length that counts, both in milliseconds.
    fn since(&self, catalog: &Catalog, name: &DeploymentName, extend: fn(u64) -> u64) -> Timestamp {
        let now = self.clock.confirmed_now();
        let kept_ms = |version: &VersionRecord| {
            let own = version.settings.consumer().and_then(|consumer| consumer.state_history_ms);
            extend(own.unwrap_or_else(|| as_ms(self.default_history)))
        };
        let Some(active) = catalog.active_version(name) else { return self.default_since() };

        // A longer history does not bring back what was compacted under an earlier version.
        let mut since = now.minus_ms(kept_ms(active));
        for pair in catalog.version_numbers(name).windows(2) {
            if let Some(earlier) = catalog.version(name, pair[0])
                && let Some(successor) = catalog.version(name, pair[1])
            {
                let replaced_ts = successor.created_ts.min(now);
                since = since.max(replaced_ts.minus_ms(kept_ms(earlier)));
            }
        }
        since
    }
}
