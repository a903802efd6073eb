//! Keeps a deployment's [rules for repeating calls](logmill_model::RepeatRule) in step with its hosts.

use logmill_model::{DeploymentPatch, DeploymentSpec};

use crate::egress::access::HttpAccess;

/// Drops the inherited rules of hosts that `patch` has removed. A host keeps the assumed rule that
/// it has in the `active` version until it gets a stated one, but no other host is given it.
pub(crate) fn resolve_repeat_rules(
    settings: &mut DeploymentSpec,
    patch: &DeploymentPatch,
    active: Option<&DeploymentSpec>,
) {
    let Some(consumer) = settings.consumer_mut() else { return };
    let grants = &mut consumer.http;
    if patch.http_repeat.is_none() {
        grants.repeat.retain(|(host, _)| HttpAccess::overlaps(&grants.hosts, host));
    }

    let assumed = active.map(|active| active.http().assumed_hosts()).unwrap_or_default();
    let stated = Vec::from_iter(grants.repeat.iter().map(|(host, _)| host.clone()));
    let is_open = |host: &&String| {
        HttpAccess::overlaps(&grants.hosts, host) && !HttpAccess::overlaps(&stated, host)
    };
    grants.assumed = Some(assumed.iter().filter(is_open).cloned().collect());
}
