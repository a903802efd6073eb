//! The choice of how much disorder a stream module tolerates.

use logmill_model::{DeploymentPatch, DeploymentSpec};

use crate::Error;
use crate::settings::rejected;

/// Checks that a stream module which reads event times from its records has a grace period that
/// somebody chose: `patch` sets it, or it is that of the `active` version.
///
/// No default is safe. Without a grace period, any disorder makes records late, and a long one
/// delays every result.
pub(crate) fn require_grace(
    settings: &DeploymentSpec,
    patch: &DeploymentPatch,
    active: Option<&DeploymentSpec>,
) -> Result<(), Error> {
    let Some(stream) = settings.stream().filter(|stream| stream.event_time.needs_grace()) else {
        return Ok(());
    };
    let is_kept = active.and_then(DeploymentSpec::stream).is_some_and(|active| {
        active.event_time.needs_grace() && active.grace_ms == stream.grace_ms
    });
    if is_kept || patch.grace_ms.is_some() {
        return Ok(());
    }
    Err(rejected(format!(
        "--event-time {} requires --grace (`grace` in logmill.toml), the time by which records may arrive out of order; choose one such as 1m, which also delays each result by that long, or 0s if the records of each partition are always in order",
        stream.event_time
    )))
}
