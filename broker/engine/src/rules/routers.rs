//! Keeps deployments from writing to topics with routers. Pure.
//!
//! A router runs while a producer waits, and reports its failures to that producer. It sees no output, copy
//! or dead letter, so a deploy that would let such records bypass it is rejected.

use logmill_model::{DeploymentName, DeploymentSpec, TopicName, World};
use logmill_state::views::catalog::Catalog;

use crate::Error;

/// The topics that a deployment writes to: those of its outputs or copies, and of its dead letters.
pub(super) fn written_topics(settings: &DeploymentSpec) -> impl Iterator<Item = &TopicName> {
    settings.outputs().chain(settings.dlq())
}

/// The topics that a deployment routes.
fn routed_topics(settings: &DeploymentSpec) -> &[TopicName] {
    if settings.world() == World::Router { &settings.on } else { &[] }
}

fn active_settings(catalog: &Catalog) -> impl Iterator<Item = (&DeploymentName, &DeploymentSpec)> {
    let names = catalog.deployments().map(|(name, _)| name);
    names.filter_map(move |name| Some((name, &catalog.active_version(name)?.settings)))
}

/// Checks the settings that a deploy or rollback activates. A combination that the active version already
/// has is accepted, so that deployments of older brokers can still be changed.
///
/// # Errors
/// [`Error::DeploymentRejected`]. It does not name the other deployment, which the caller may not see.
pub(crate) fn check_deploy(
    catalog: &Catalog,
    name: &DeploymentName,
    settings: &DeploymentSpec,
) -> Result<(), Error> {
    let before = catalog.active_version(name).map(|version| &version.settings);
    let all = || {
        let others = active_settings(catalog).filter(move |(other, _)| *other != name);
        others.map(|(_, settings)| settings).chain([settings])
    };
    let writes = |settings: &DeploymentSpec, topic: &TopicName| {
        written_topics(settings).any(|written| written == topic)
    };
    let routes =
        |settings: &DeploymentSpec, topic: &TopicName| routed_topics(settings).contains(topic);
    for topic in written_topics(settings) {
        let is_new = !before.is_some_and(|before| writes(before, topic));
        if is_new && all().any(|other| routes(other, topic)) {
            return Err(Error::DeploymentRejected(format!(
                "topic {topic} has a router, which sees only produced records, not those of {name}; write to another topic, or replace the router with a binding or a consumer"
            )));
        }
    }
    for topic in routed_topics(settings) {
        let is_new = !before.is_some_and(|before| routes(before, topic));
        if is_new && all().any(|other| writes(other, topic)) {
            return Err(Error::DeploymentRejected(bypassed(topic)));
        }
    }
    Ok(())
}

/// Why a router misses records, if an older broker has let a deployment write to one of its topics.
pub(crate) fn describe_bypass(catalog: &Catalog, settings: &DeploymentSpec) -> Option<String> {
    let is_written = |topic: &&TopicName| {
        let mut written = active_settings(catalog).flat_map(|(_, other)| written_topics(other));
        written.any(|written| written == *topic)
    };
    routed_topics(settings).iter().find(is_written).map(bypassed)
}

fn bypassed(topic: &TopicName) -> String {
    format!(
        "a deployment writes to topic {topic}, but a router sees only produced records; use a binding or a consumer instead of the router"
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use logmill_model::{DeploymentId, DesiredState, ModuleLimits, OutputGrant, Timestamp};
    use logmill_state::internal::{CatalogRecord, DeploymentRecord, VersionRecord};

    use super::*;

    fn deploy(catalog: &mut Catalog, name: &DeploymentName, settings: &DeploymentSpec) {
        let record = DeploymentRecord {
            id: DeploymentId(1),
            world: settings.world(),
            active_version: 1,
            state: DesiredState::Running,
            limits: ModuleLimits::default(),
            records_before: 0,
            lease_key: None,
            secret: None,
            upgrade: None,
            declared: BTreeSet::new(),
        };
        let version = VersionRecord {
            digest: None,
            settings: settings.clone(),
            created_ts: Timestamp(0),
            note: None,
            records: 0,
        };
        catalog.apply(&CatalogRecord::Deployment(name.clone(), Some(record)));
        catalog.apply(&CatalogRecord::Version(name.clone(), 1, Some(version)));
    }

    #[test]
    fn an_existing_bypass_is_reported_and_can_be_redeployed() {
        let [router, writer, other] =
            ["r", "w", "o"].map(|name| name.parse::<DeploymentName>().unwrap());
        let topic: TopicName = "t".parse().unwrap();
        let mut routing = DeploymentSpec::new(&router, World::Router);
        routing.on.push(topic.clone());
        let mut writing = DeploymentSpec::new(&writer, World::Consumer);
        writing.out.push(OutputGrant { alias: None, topic });
        let mut catalog = Catalog::default();
        deploy(&mut catalog, &router, &routing);
        assert_eq!(describe_bypass(&catalog, &routing), None);
        deploy(&mut catalog, &writer, &writing);
        assert!(describe_bypass(&catalog, &routing).unwrap().contains("writes to topic t"));
        for (name, settings) in [(&router, &routing), (&writer, &writing)] {
            assert!(check_deploy(&catalog, name, settings).is_ok());
            assert!(check_deploy(&catalog, &other, settings).is_err());
        }
    }
}
