//! Keeps deployments from depending on the records of a topic that stores none.

use logmill_model::{DeploymentSpec, TopicName};

use crate::dependencies::{needed_topics, route_only_conflict};
use crate::{Catalog, Error};

/// Whether a deployment needs the stored records of a topic.
pub(crate) fn needs_records(settings: &DeploymentSpec, topic: &TopicName) -> bool {
    needed_topics(settings).any(|(needed, _)| needed == topic)
}

/// Checks the settings that a deploy or rollback activates.
///
/// # Errors
/// [`Error::DeploymentRejected`] if they need the records of a route-only topic.
pub(crate) fn check_deploy(catalog: &Catalog, settings: &DeploymentSpec) -> Result<(), Error> {
    route_only_conflict(settings, |topic| catalog.is_route_only(topic))
        .map_or(Ok(()), |why| Err(Error::DeploymentRejected(why)))
}

/// Checks that a topic can become route-only.
///
/// # Errors
/// [`Error::InvalidChange`], which does not name the deployment, since the caller may not see it.
pub(crate) fn check_unread(catalog: &Catalog, topic: &TopicName) -> Result<(), Error> {
    let mut needed = catalog.referrers(topic).flat_map(|(_, settings)| needed_topics(settings));
    match needed.find(|(used, _)| *used == topic) {
        Some((_, role)) => Err(Error::InvalidChange(format!(
            "topic {topic} cannot become route-only while a deployment uses it as {role}; change or delete the deployment first"
        ))),
        None => Ok(()),
    }
}
