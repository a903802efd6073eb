//! Conditions that block a lane from handling a record or writing its outcome.

use logmill_model::{CommitClass, DeploymentName, Offset, TopicName};
use logmill_state::delivery::AttemptResult;
use logmill_wasm::Failure;

use super::Run;
use crate::lanes::call::CallOutcome;
use crate::lanes::store::ClaimWait;

/// The reason a lane cannot handle its next record.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Blocker {
    #[error("the module's init failed: {0}")]
    Init(Failure),
    #[error("the batch at offset {0} cannot be read: {1}")]
    Batch(Offset, logmill_model::Error),
    #[error("waiting for a claim")]
    Claim(ClaimWait),
    #[error("disk full")]
    DiskFull,
    #[error("topic {0} does not exist; create it, and the lane continues")]
    NoTopic(TopicName),
    #[error("dlq unavailable: topic {0} does not exist; create it, and the lane continues")]
    NoDeadLetterTopic(TopicName),
    #[error("delayed record limit reached; the lane resumes when some are delivered")]
    DelayFull,
    #[error(
        "the lane has reached its state limit of {bytes_max} bytes; raise it with `logmill module limits {deployment} --max-state BYTES`"
    )]
    StateFull { deployment: DeploymentName, bytes_max: u64 },
    #[error("the lane is stopped")]
    Canceled,
}

impl Run {
    /// Returns the reason an outcome cannot be written now, if any.
    pub(super) fn find_blocker(
        &self,
        offset: Offset,
        outcome: &CallOutcome,
        result: AttemptResult,
    ) -> Option<Blocker> {
        let has_room = self.disk_level.admits(CommitClass::Produce);
        if has_room && self.missing_topics.is_empty() && !self.is_delay_full {
            return None;
        }
        let is_missing = |topic: &&TopicName| self.missing_topics.contains(topic);
        let (is_written, missing) = match outcome {
            CallOutcome::Done(outputs) => {
                if self.is_delay_full && outputs.iter().any(|output| output.deliver_at.is_some()) {
                    return Some(Blocker::DelayFull);
                }
                let missing = outputs.iter().map(|output| &output.topic).find(is_missing);
                let is_written = !outputs.is_empty() || self.store.has_changed_state();
                (is_written, missing.cloned().map(Blocker::NoTopic))
            }
            _ if self.delivery.is_last(offset, result) => {
                let missing = Some(&self.context.spec.dlq).filter(is_missing);
                (true, missing.cloned().map(Blocker::NoDeadLetterTopic))
            }
            _ => (false, None),
        };
        if is_written && !has_room { Some(Blocker::DiskFull) } else { missing }
    }
}
