//! The choice of what becomes of the records that no binding or router takes from a route-only
//! topic.

use logmill_model::{
    DeploymentKind, DeploymentName, DeploymentPatch, DeploymentSpec, ForeignName, TopicName,
};

use crate::settings::rejected;
use crate::{Catalog, Error};

/// Checks that a binding or router which may leave records of a route-only topic unrouted has a
/// policy for them that somebody chose: `patch` sets it, or the `active` version had it on that
/// topic.
///
/// No default is safe. The topic stores nothing, so `keep` discards those records, and `refuse`
/// fails their producer's whole batch. AMQP exchanges and SNS topics discard them, as in those
/// systems.
pub(crate) fn require_unrouted(
    name: &DeploymentName,
    settings: &DeploymentSpec,
    patch: &DeploymentPatch,
    active: Option<&DeploymentSpec>,
    catalog: &Catalog,
) -> Result<(), Error> {
    if patch.unrouted.is_some() || !may_leave_records(settings) {
        return Ok(());
    }
    let is_kept = |topic: &TopicName| {
        active.is_some_and(|active| {
            may_leave_records(active)
                && active.on.contains(topic)
                && active.unrouted() == settings.unrouted()
        })
    };
    let is_native = |topic: &TopicName| {
        !ForeignName::is_fan_out(topic)
            && catalog.topic(topic).is_some_and(|record| record.exchange.is_none())
    };
    let needs_choice =
        |topic: &&TopicName| catalog.is_route_only(topic) && is_native(topic) && !is_kept(topic);
    match settings.on.iter().find(needs_choice) {
        None => Ok(()),
        Some(topic) => Err(rejected(format!(
            "topic {topic} is route-only, so a record that {name} does not route is stored nowhere; choose --unrouted refuse to reject it, --alternate TOPIC to copy it there, or --unrouted keep to discard it (`unrouted` or `alternate` in logmill.toml)"
        ))),
    }
}

/// Returns whether the deployment is a router, or a binding that does not copy every record.
fn may_leave_records(settings: &DeploymentSpec) -> bool {
    match &settings.kind {
        DeploymentKind::Binding { conditions, .. } => !conditions.matches_all(),
        DeploymentKind::Router { .. } => true,
        _ => false,
    }
}
