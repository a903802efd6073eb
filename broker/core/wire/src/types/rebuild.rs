//! Rebuilds of module state. Field names are those of the CLI's JSON.

use derive_more::Display;
use logmill_model::DeploymentName;
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::StateValue;

/// A rebuild, which recomputes the state of a deployment from its recorded history.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebuildDescription {
    /// Its ID among the rebuilds of the deployment.
    pub rebuild: u64,
    /// The deployment.
    pub name: DeploymentName,
    /// The version that computes the state.
    pub version: u32,
    /// Its state.
    pub state: RebuildState,
    /// Why it failed.
    pub reason: Option<String>,
    /// Its progress and result.
    pub counts: RebuildCounts,
    /// The first [rejected](RebuildCounts::rejected) record or timer, and the module's reason.
    pub first_rejected: Option<String>,
    /// The first 20 differences, by shard, lane and key.
    pub examples: Vec<StateDifference>,
}

impl RebuildDescription {
    const EXAMPLES_MAX: usize = 20;

    /// Adds another shard's part of a spread rebuild. The IDs are start times, so their sum changes whenever
    /// a part is started again.
    pub fn merge(&mut self, part: Self) {
        let rank = |state| match state {
            RebuildState::Done => 0,
            RebuildState::Ready => 1,
            RebuildState::Running => 2,
            RebuildState::Canceled => 3,
            RebuildState::Failed => 4,
            RebuildState::Swapping => 5,
        };
        if rank(part.state) > rank(self.state) {
            (self.state, self.reason) = (part.state, part.reason);
        }
        self.rebuild = self.rebuild.wrapping_add(part.rebuild);
        let (counts, more) = (&mut self.counts, part.counts);
        counts.records += more.records;
        counts.total += more.total;
        counts.rejected += more.rejected;
        counts.fired_early += more.fired_early;
        counts.different_outputs += more.different_outputs;
        counts.added += more.added;
        counts.changed += more.changed;
        counts.removed += more.removed;
        self.first_rejected = self.first_rejected.take().or(part.first_rejected);
        self.examples.extend(part.examples);
        self.examples.truncate(Self::EXAMPLES_MAX);
    }
}

/// The state of a rebuild.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(rename_all = "lowercase")]
pub enum RebuildState {
    /// It computes and compares the state.
    #[display("running")]
    Running,
    /// Its difference is known, and it awaits confirmation.
    #[display("ready")]
    Ready,
    /// It is confirmed, and replaces the state.
    #[display("swapping")]
    Swapping,
    /// The state is replaced.
    #[display("done")]
    Done,
    /// It was aborted, invalidated or not confirmed in time.
    #[display("failed")]
    Failed,
    /// It was canceled.
    #[display("canceled")]
    Canceled,
}

impl RebuildState {
    /// Whether this state is final.
    pub fn has_ended(self) -> bool {
        matches!(self, Self::Done | Self::Failed | Self::Canceled)
    }
}

/// The progress of a rebuild, and the keys that differed in its last comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RebuildCounts {
    /// The records that it has repeated, without timers.
    pub records: u64,
    /// The records in the history. It grows while the lanes run.
    pub total: u64,
    /// The records and timers whose verdict was dead-letter, so that their calls changed no state.
    pub rejected: u64,
    /// The timers that it has fired before their new due times, since the lane had already fired them.
    pub fired_early: u64,
    /// The records and timers whose outputs or HTTP requests differ from those that the lane committed.
    pub different_outputs: u64,
    /// Keys that only the rebuilt state has.
    pub added: u64,
    /// Keys with another value or due time.
    pub changed: u64,
    /// Keys that only the current state has.
    pub removed: u64,
}

/// A key or entry that a rebuild adds, changes or removes.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateDifference {
    /// Its value in the current state.
    pub before: Option<StateValue>,
    /// Its value in the rebuilt state.
    pub after: Option<StateValue>,
    /// Whether a value was cut off after 1 KiB.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub truncated: bool,
}
