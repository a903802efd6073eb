//! Keeps deployments from depending on the records of a *route-only* topic, which passes records to
//! its routers and bindings but stores none.

use logmill_model::{DeploymentSpec, TopicName};

use crate::dependencies::{needed_topics, route_only_conflict};
use crate::{Catalog, Error};

/// Returns whether a deployment with these settings needs the stored records of `topic`.
pub(crate) fn needs_records(settings: &DeploymentSpec, topic: &TopicName) -> bool {
    needed_topics(settings).any(|(needed, _)| needed == topic)
}

/// Checks the settings that a deploy or rollback activates.
///
/// # Errors
/// [`Error::DeploymentRejected`] if they need the records of a route-only topic.
pub(crate) fn check_deploy(catalog: &Catalog, settings: &DeploymentSpec) -> Result<(), Error> {
    match route_only_conflict(settings, |topic| catalog.is_route_only(topic)) {
        Some(why) => Err(Error::DeploymentRejected(why)),
        None => Ok(()),
    }
}

/// Checks that a topic can become route-only.
///
/// # Errors
/// [`Error::InvalidChange`] if a deployment needs its stored records. The error does not name the
/// deployment, since the caller may not be allowed to see it.
pub(crate) fn check_unread(catalog: &Catalog, topic: &TopicName) -> Result<(), Error> {
    let mut needed = catalog.referrers(topic).flat_map(|(_, settings)| needed_topics(settings));
    match needed.find(|(used, _)| *used == topic) {
        Some((_, role)) => Err(Error::InvalidChange(format!(
            "topic {topic} cannot become route-only while a deployment uses it as {role}; change or delete the deployment first"
        ))),
        None => Ok(()),
    }
}
