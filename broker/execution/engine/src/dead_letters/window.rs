//! Finds the dead letters that have outlasted their deployment's idempotency window.
//!
//! A failed record claims nothing, so its sender may send the event again. A redrive is skipped as a
//! duplicate of that second record only while its claim lasts. The claim is younger than the
//! failure, so it is certain to last for one window from the first failure, and no longer.

use logmill_catalog::Catalog;
use logmill_model::{DeadLetter, DeploymentName, HttpOutput, Timestamp, TopicName};
use logmill_state::database::Database;

/// Decides whether the claims that a deployment has made since a failure may have expired.
#[derive(Debug, Default)]
pub(super) struct ClaimExpiry {
    /// The claims from this time or earlier may have expired. `None` if the deployment claims no
    /// keys.
    until: Option<Timestamp>,
    /// The timers topic of a stream module.
    timers: Option<TopicName>,
}

impl ClaimExpiry {
    /// Determines which claims of the deployment `name` may have expired by now.
    pub(super) fn of(db: &Database, catalog: &Catalog, name: &DeploymentName) -> Self {
        let Some((deployment, active)) = catalog.deployment(name).zip(catalog.settings(name))
        else {
            return Self::default();
        };
        let Some(consumer) = active.consumer() else { return Self::default() };
        // Only its claims show that a module's code makes any.
        let has_claimed = deployment.id.claim_partitions().any(|id| db.log.end_offset(id).0 > 0);
        if consumer.idempotency.is_none() && !has_claimed {
            return Self::default();
        }

        // A longer window does not bring back the claims that had expired before it was deployed.
        let now = db.entry_time();
        let mut until = now.minus_ms(consumer.idempotency_window_ms);
        let mut versions = Vec::from_iter(catalog.stored_versions(name));
        versions.sort_by_key(|(number, _)| *number);
        // The claims of a deleted deployment of this name are gone, but its dead letters are not.
        if let Some((_, first)) = versions.first() {
            until = until.max(first.created_ts.minus_ms(1));
        }
        let ends = versions.iter().skip(1).map(|(_, next)| next.created_ts);
        for ((_, version), end) in versions.iter().zip(ends) {
            if let Some(earlier) = version.settings.consumer() {
                until = until.max(end.minus_ms(earlier.idempotency_window_ms));
            }
        }
        Self { until: Some(until), timers: active.timers().cloned() }
    }

    /// Returns whether a redrive would no longer find the claim of a record that repeated this dead
    /// letter's event. No sender repeats an HTTP request or a timer of the module.
    pub(super) fn affects(&self, letter: &DeadLetter) -> bool {
        let source = letter.source.topic.as_str();
        let is_own = source == HttpOutput::TOPIC
            || self.timers.as_ref().is_some_and(|timers| timers.as_str() == source);
        !is_own && self.until.is_some_and(|until| letter.first_failed_ts <= until)
    }
}
