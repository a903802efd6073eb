//! Determines whether a deployment keeps dead letters. A queue may instead drop its failed records,
//! or route them elsewhere.

use logmill_client::{Admin, Error, ErrorCode};
use logmill_wire::DeploymentDescription;

use crate::Result;

/// Describes what a queue without a dead-letter topic does with its failed records. Returns `None`
/// if the deployment has such a topic, or if one of an earlier version still exists.
pub(super) async fn describe_failure_handling(
    admin: &Admin,
    deployment: &DeploymentDescription,
) -> Result<Option<String>> {
    let settings = &deployment.settings;
    let fate = match settings.dead_letter_route() {
        Some(route) => format!("routed to {route}"),
        None if settings.drops_failed() => "dropped".to_owned(),
        None => return Ok(None),
    };
    match admin.topic(deployment.dlq()).await {
        Ok(_) => Ok(None),
        Err(Error::Rejected { code: ErrorCode::UnknownTopic | ErrorCode::Forbidden, .. }) => {
            Ok(Some(format!("failed records are {fate}")))
        }
        Err(error) => Err(error.into()),
    }
}

/// Fails for a queue that has no dead-letter topic.
pub(super) async fn require_topic(admin: &Admin, deployment: &DeploymentDescription) -> Result<()> {
    match describe_failure_handling(admin, deployment).await? {
        Some(fate) => anyhow::bail!("queue {} has no dead letters: its {fate}", deployment.name),
        None => Ok(()),
    }
}
