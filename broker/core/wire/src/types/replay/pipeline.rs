//! The stages that a repair reaches through the outputs of a deployment.

use logmill_model::{DeploymentName, TopicName};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

/// A module or binding whose results depend on the outputs of a repaired deployment.
///
/// The stages of a pipeline are listed in the order in which they are repaired: the named deployment first, and each other
/// one after those that write its inputs.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PipelineStage {
    /// The deployment; `None` if the token may not see it.
    pub name: Option<DeploymentName>,
    /// How it depends on earlier stages. Empty for the first stage.
    pub inputs: Vec<StageInput>,
    /// Why it cannot be repaired, whichever of its inputs is corrected.
    pub obstacle: Option<StageObstacle>,
    /// Why its repair may fail, depending on the age of the corrected records.
    pub warning: Option<String>,
}

/// A topic that one stage writes and a later one reads.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageInput {
    /// The index of the writing stage in the pipeline.
    pub writer: usize,
    /// The topic; `None` if the token may not see it.
    pub topic: Option<TopicName>,
    /// Why the later stage cannot be repaired if this topic is corrected.
    pub obstacle: Option<StageObstacle>,
}

/// Why a stage cannot be repaired.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageObstacle {
    /// The cause, as a clause such as "it is paused".
    pub why: String,
    /// What the user can do about it.
    pub next_step: String,
}
