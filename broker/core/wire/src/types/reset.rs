//! The request that resets a deployment's cursors, and its result.
//!
//! A *lane* processes one partition for a deployment, and its *cursor* is its position there.

use logmill_model::{DeploymentName, Offset, StartPosition, TopicName};
use serde::{Deserialize, Serialize};

use crate::Mode;

/// A request to move the cursors of a deployment, so that it skips or reprocesses records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResetRequest {
    /// The deployment to reset.
    pub name: DeploymentName,
    /// The position from which the lanes continue.
    pub to: StartPosition,
    /// The only topic whose lanes to reset. `None` selects all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic: Option<TopicName>,
    /// The only partition whose lanes to reset. `None` selects all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<u32>,
    /// Whether to forget the idempotency keys that the deployment has processed, so that it does
    /// not drop their records as duplicates. The keys belong to all lanes, so this cannot be
    /// combined with `topic` or `partition`. `None` keeps them, but is rejected if the reset moves
    /// back and deletes the state, which the records with those keys would then not restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forget_claims: Option<bool>,
    /// Whether to delete the module's state in the lanes that are reset. `None` is rejected if a
    /// lane that has state moves back, since that state would count records twice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forget_state: Option<bool>,
    /// Whether this is a dry run, or else the destructive effects that the client accepts.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub mode: Mode,
}

impl ResetRequest {
    /// Returns whether the reset forgets the deployment's idempotency keys.
    pub fn forgets_claims(&self) -> bool {
        self.forget_claims == Some(true)
    }

    /// Returns whether the reset deletes the module's state.
    pub fn forgets_state(&self) -> bool {
        self.forget_state == Some(true)
    }
}

/// A lane whose cursor was reset.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedLane {
    /// The topic that the lane reads.
    pub topic: TopicName,
    /// The partition that the lane reads.
    pub partition: u32,
    /// The first offset that the lane had not finished processing before the reset.
    pub from: Offset,
    /// The offset from which the lane continues.
    pub to: Offset,
}
