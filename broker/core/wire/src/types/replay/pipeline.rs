//! The stages of a pipeline, which are repaired one after another.
//!
//! A *repair* reprocesses a deployment's past records, and writes *corrections* for the outputs
//! that differ. The deployments that read those outputs, directly or indirectly, then need a repair
//! too. Each of these deployments is a *stage*.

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
    /// The stage's deployment; `None` if the client's token may not see it.
    pub name: Option<DeploymentName>,
    /// The topics through which this stage depends on earlier ones. Empty for the first stage.
    pub inputs: Vec<StageInput>,
    /// The reason why this stage cannot be repaired, whichever of its inputs is corrected. `None`
    /// if there is no such reason.
    pub obstacle: Option<StageObstacle>,
    /// The reason why this stage's repair may fail, depending on the age of the corrected records.
    pub warning: Option<String>,
}

/// A topic that one stage writes and a later one reads.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageInput {
    /// The index of the writing stage in the pipeline.
    pub writer: usize,
    /// The topic between the two stages; `None` if the client's token may not see it.
    pub topic: Option<TopicName>,
    /// Why the later stage cannot be repaired if this topic is corrected.
    pub obstacle: Option<StageObstacle>,
}

/// Why a stage cannot be repaired.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageObstacle {
    /// The cause, as a clause such as "it is paused".
    pub why: String,
    /// The advice on what the user can do about the obstacle.
    pub next_step: String,
}
