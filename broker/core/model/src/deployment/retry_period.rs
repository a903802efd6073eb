//! The *retry period* of a consumer or queue: how long it retries a record for which its module or
//! worker asks for a retry. Such attempts do not count toward `max_attempts`.
//!
//! The two settings depend on each other. Whoever sets `max_attempts` alone gets at most that many
//! attempts of any kind, so such a patch also sets a default period to 0. A deployment from before
//! format 32 has no period at all, and keeps its retries until a patch gives it one.

use crate::{Backoff, DeliverySpec, DeploymentPatch, DeploymentSpec, World};

impl DeliverySpec {
    /// The default of [`retry_for_ms`](Self::retry_for_ms): one hour.
    pub const RETRY_FOR_MS_DEFAULT: u64 = 3_600_000;

    /// Returns the retry period in milliseconds, or 0 if all failures count toward
    /// [`max_attempts`](Self::max_attempts).
    pub fn retry_period_ms(&self) -> u64 {
        self.retry_for_ms.unwrap_or(0)
    }
}

impl Backoff {
    /// The default backoff of the deployments that were stored without a retry period.
    pub const SHORT: Self = Self::Exponential { first_ms: 100, max_ms: 30_000 };
}

impl DeploymentSpec {
    /// Returns the retry period for modification, or `None` unless this is a consumer or queue.
    pub(super) fn retry_for_mut(&mut self) -> Option<&mut Option<u64>> {
        let has_setting = matches!(self.world(), World::Consumer | World::Queue);
        Some(&mut self.delivery_mut().filter(|_| has_setting)?.retry_for_ms)
    }

    /// Undoes what a patch with only `max_attempts` has done to the retry period.
    pub(super) fn restore_retry_period(&mut self) {
        if let Some(Some(period_ms @ 0)) = self.retry_for_mut() {
            *period_ms = DeliverySpec::RETRY_FOR_MS_DEFAULT;
        }
    }
}

impl DeploymentPatch {
    /// Changes `defaults`, to which this patch will be applied, into those that the `active` version
    /// was stored with, if neither has a retry period. Applying an unchanged project file then
    /// changes nothing.
    pub fn keep_stored_retries(&self, defaults: &mut DeploymentSpec, active: &DeploymentSpec) {
        if self.retry_for_ms.is_none()
            && active.delivery().is_some_and(|active| active.retry_for_ms.is_none())
            && let Some(delivery) = defaults.delivery_mut()
            && delivery.retry_for_ms.take().is_some()
        {
            delivery.backoff = Backoff::SHORT;
        }
    }

    /// Sets the retry period of `spec` to 0 if this patch limits the attempts, and nobody has chosen
    /// another period than the default.
    pub(super) fn limit_all_attempts(&self, spec: &mut DeploymentSpec) {
        if self.max_attempts.is_some()
            && self.retry_for_ms.is_none()
            && let Some(Some(period_ms @ DeliverySpec::RETRY_FOR_MS_DEFAULT)) = spec.retry_for_mut()
        {
            *period_ms = 0;
        }
    }

    /// Completes a patch that has the differences between `spec` and the defaults, so that applying
    /// it gives the same retries.
    pub(super) fn declare_retries(&mut self, spec: &DeploymentSpec) {
        let Some(delivery) = spec.delivery().filter(|_| spec.world() != World::Webhook) else {
            return;
        };
        match delivery.retry_period_ms() {
            0 => (self.max_attempts, self.retry_for_ms) = (Some(delivery.max_attempts), None),
            period_ms if self.max_attempts.is_some() => self.retry_for_ms = Some(period_ms),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DeploymentName, ModuleLimits};

    const HOUR_MS: u64 = 3_600_000;

    fn name() -> DeploymentName {
        "d".parse().unwrap()
    }

    fn patch(max_attempts: Option<u32>, retry_for_ms: Option<u64>) -> DeploymentPatch {
        DeploymentPatch { max_attempts, retry_for_ms, ..DeploymentPatch::default() }
    }

    fn applied(patch: &DeploymentPatch, mut spec: DeploymentSpec) -> DeploymentSpec {
        patch.apply(&name(), &mut spec, &mut ModuleLimits::default()).unwrap();
        spec
    }

    fn retries(spec: &DeploymentSpec) -> (u32, u64, Backoff) {
        let delivery = spec.delivery().unwrap();
        (delivery.max_attempts, delivery.retry_period_ms(), delivery.backoff.clone())
    }

    #[test]
    fn a_limit_of_attempts_alone_covers_all_failures_and_an_export_keeps_that() {
        for world in [World::Consumer, World::Queue] {
            for (attempts, period, expected) in [
                (None, None, (5, HOUR_MS)),
                (Some(5), None, (5, 0)),
                (Some(8), None, (8, 0)),
                (Some(8), Some(HOUR_MS), (8, HOUR_MS)),
                (None, Some(7), (5, 7)),
                (None, Some(0), (5, 0)),
            ] {
                let defaults = DeploymentSpec::new(&name(), world);
                let spec = applied(&patch(attempts, period), defaults.clone());
                assert_eq!(retries(&spec), (expected.0, expected.1, Backoff::default()));
                let exported = DeploymentPatch::from_spec(&name(), &spec, ModuleLimits::default());
                assert_eq!(applied(&exported, defaults), spec);
            }
        }
    }

    #[test]
    fn removing_the_limit_of_attempts_from_a_project_file_restores_the_hour() {
        let defaults = DeploymentSpec::new(&name(), World::Consumer);
        let limit = patch(Some(3), None);
        let mut spec = applied(&limit, defaults.clone());
        DeploymentPatch::reset(&limit.names(), &name(), &mut spec, &mut ModuleLimits::default());
        assert_eq!(spec, defaults);
    }

    #[test]
    fn a_deployment_without_a_period_keeps_its_retries_until_it_gets_one() {
        let defaults = DeploymentSpec::new(&name(), World::Queue);
        let mut json = serde_json::to_value(&defaults).unwrap();
        json.as_object_mut().unwrap().remove("retry_for_ms").unwrap();
        json["backoff"] = "exp:100ms..30000ms".into();
        let stored: DeploymentSpec = serde_json::from_value(json).unwrap();
        assert_eq!(retries(&stored), (5, 0, Backoff::SHORT));

        let declared = |patch: &DeploymentPatch| {
            let mut defaults = defaults.clone();
            patch.keep_stored_retries(&mut defaults, &stored);
            applied(patch, defaults)
        };
        let exported = DeploymentPatch::from_spec(&name(), &stored, ModuleLimits::default());
        assert_eq!(declared(&patch(None, None)), stored);
        assert_eq!(declared(&exported), stored);
        assert_eq!(retries(&applied(&exported, defaults.clone())), retries(&stored));
        assert_eq!(declared(&patch(None, Some(HOUR_MS))), defaults);
    }

    #[test]
    fn a_later_limit_of_attempts_keeps_a_chosen_period() {
        let defaults = DeploymentSpec::new(&name(), World::Consumer);
        let chosen = applied(&patch(None, Some(6 * HOUR_MS)), defaults);
        let limited = applied(&patch(Some(10), None), chosen);
        assert_eq!(retries(&limited), (10, 6 * HOUR_MS, Backoff::default()));
    }

    #[test]
    fn a_webhook_has_no_retry_period() {
        let mut spec = DeploymentSpec::new(&name(), World::Webhook);
        assert_eq!(spec.delivery().unwrap().retry_for_ms, None);
        let applied = patch(None, Some(7)).apply(&name(), &mut spec, &mut ModuleLimits::default());
        assert!(applied.is_err());
    }
}
