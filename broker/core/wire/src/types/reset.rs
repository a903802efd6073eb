//! Resetting a deployment's cursors. Field names are those of the CLI's JSON.

use logmill_model::{DeploymentName, Offset, StartPosition, TopicName};
use serde::{Deserialize, Serialize};

use crate::Mode;

/// Resets cursors of a deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResetRequest {
    /// The deployment.
    pub name: DeploymentName,
    /// The new position.
    pub to: StartPosition,
    /// Only lanes of this topic; None for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic: Option<TopicName>,
    /// Only lanes of this partition; None for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<u32>,
    /// Whether to release the idempotency keys that the deployment has claimed, over all its lanes,
    /// so it reprocesses their records.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forget_claims: bool,
    /// Whether to delete the module state of the lanes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forget_state: bool,
    /// Whether it takes effect, and with which impacts.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub mode: Mode,
}

/// A lane whose cursor was reset.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedLane {
    /// The topic.
    pub topic: TopicName,
    /// The partition.
    pub partition: u32,
    /// The first offset that had no outcome.
    pub from: Offset,
    /// The new position.
    pub to: Offset,
}
