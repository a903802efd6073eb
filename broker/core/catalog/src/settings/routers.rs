//! Keeps deployments and replays from writing to topics with routers.
//!
//! A router runs while a producer waits, and reports its failures to that producer. It sees no
//! output, copy or dead letter, so a deploy or replay that would let such records bypass it is
//! rejected.

use logmill_model::{DeploymentName, DeploymentSpec, TopicName};

use crate::dependencies::{bypassed_topic, routed_topics, writes, written_topics};
use crate::{Catalog, Error, Role};

/// Checks that the settings which a deploy or rollback activates let no records bypass a router.
/// `is_replayed_to` returns whether an unfinished replay writes to a topic.
///
/// # Errors
/// [`Error::DeploymentRejected`] if the deployment writes to a topic with a router, or is a router
/// on a topic that a deployment or replay writes to. The error does not name the other deployment,
/// which the caller may not be allowed to see.
pub(crate) fn check_deploy(
    catalog: &Catalog,
    name: &DeploymentName,
    settings: &DeploymentSpec,
    is_replayed_to: impl Fn(&TopicName) -> bool,
) -> Result<(), Error> {
    let routers = written_topics(settings).flat_map(|topic| catalog.users(topic, Role::Router));
    let writers = routed_topics(settings).iter().flat_map(|topic| catalog.targeting(topic));
    let others = routers.chain(writers).filter(|(other, _)| *other != name);
    let mut all = others.map(|(_, other)| other).chain([settings]);
    if let Some(topic) = all.find_map(|other| bypassed_topic(settings, other)) {
        let why = if writes(settings, topic) {
            format!(
                "topic {topic} has a router, which sees only produced records, not those of {name}; write to another topic, or replace the router with a binding or a consumer"
            )
        } else {
            bypassed(topic)
        };
        return Err(Error::DeploymentRejected(why));
    }

    for topic in routed_topics(settings) {
        if is_replayed_to(topic) {
            return Err(Error::DeploymentRejected(bypassed_by_replay(topic)));
        }
    }
    Ok(())
}

/// Checks that a new replay may write to these topics.
///
/// # Errors
/// - [`Error::InvalidChange`] if a topic has a router. The error does not name the router, since
///   the caller may not be allowed to see it.
/// - [`Error::TimersTopic`] or [`Error::CorrectionsTopic`] if only the broker writes to a topic.
pub fn check_replay(catalog: &Catalog, topics: &[TopicName]) -> Result<(), Error> {
    for topic in topics {
        catalog.require_ordinary(topic)?;
        if catalog.has_user(topic, Role::Router) {
            return Err(Error::InvalidChange(format!(
                "topic {topic} has a router, which sees only produced records, not those of a replay; replay a version with other topics, or replace the router with a binding or a consumer"
            )));
        }
    }
    Ok(())
}

/// Returns the message that rejects a router on a topic to which a replay writes.
fn bypassed_by_replay(topic: &TopicName) -> String {
    format!(
        "a replay writes to topic {topic}, but a router sees only produced records; wait for the replay to finish, or cancel it"
    )
}

/// Returns the message that rejects a router on a topic to which a deployment writes.
fn bypassed(topic: &TopicName) -> String {
    format!(
        "a deployment writes to topic {topic}, but a router sees only produced records; use a binding or a consumer instead of the router"
    )
}

#[cfg(test)]
mod tests {
    use logmill_model::internal::{CatalogRecord, DeploymentRecord, VersionRecord};
    use logmill_model::{DeploymentId, OutputGrant, Timestamp, World};

    use super::*;

    fn deploy(catalog: &mut Catalog, name: &DeploymentName, settings: &DeploymentSpec) {
        let record = DeploymentRecord::new(DeploymentId(1), settings.world());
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
    fn a_router_excludes_writers_of_its_topic() {
        let [router, writer] = ["r", "w"].map(|name| name.parse::<DeploymentName>().unwrap());
        let topic: TopicName = "t".parse().unwrap();
        let mut routing = DeploymentSpec::new(&router, World::Router);
        routing.on.push(topic.clone());
        let mut writing = DeploymentSpec::new(&writer, World::Consumer);
        writing.out.push(OutputGrant { alias: None, topic });
        let mut catalog = Catalog::default();
        deploy(&mut catalog, &router, &routing);
        assert!(check_replay(&catalog, &routing.on).is_err());
        assert!(check_deploy(&catalog, &router, &routing, |_| false).is_ok());
        assert!(check_deploy(&catalog, &writer, &writing, |_| false).is_err());

        let mut catalog = Catalog::default();
        assert!(check_deploy(&catalog, &router, &routing, |_| true).is_err());
        deploy(&mut catalog, &writer, &writing);
        assert!(check_replay(&catalog, &routing.on).is_ok());
        assert!(check_deploy(&catalog, &writer, &writing, |_| false).is_ok());
        assert!(check_deploy(&catalog, &router, &routing, |_| false).is_err());
    }
}
