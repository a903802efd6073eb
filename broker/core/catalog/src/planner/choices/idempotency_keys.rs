//! The choice of whether the claims that a consumer has made apply to a source that it gains.

use logmill_model::{DeploymentName, DeploymentSpec, IdempotencyKeys};

use crate::planner::Planner;
use crate::settings::rejected;
use crate::{DeploymentMeasure, Error};

impl Planner<'_> {
    /// Checks that a consumer which has claims gains no source, not even in place of another,
    /// without a choice of whether those claims apply to it.
    pub(in crate::planner) fn require_idempotency_keys(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Result<(), Error> {
        let Some(active) = self.catalog.settings(name) else { return Ok(()) };
        if settings.consumer().is_some()
            && settings.idempotency_keys().is_none()
            && active.idempotency_keys().is_none()
            && let Some(added) = settings.added_sources(Some(active)).next()
            && self.measure_deployment(name, DeploymentMeasure::WithClaims) > 0
        {
            return Err(rejected(format!(
                "{name} has claimed idempotency keys, so its new source {added} requires a choice; {}",
                IdempotencyKeys::ADVICE
            )));
        }
        Ok(())
    }
}
