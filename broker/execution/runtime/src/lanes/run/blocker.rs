//! Conditions that block a lane or a replay from handling a record or writing its outcome.

use logmill_catalog::Catalog;
use logmill_model::{CommitClass, DeploymentName, Offset, TopicId, TopicName};
use logmill_state::database::Database;
use logmill_state::delivery::{AttemptResult, InputOffset, RecordWrite};
use logmill_wasm::Failure;

use super::Run;
use crate::lanes::call::CallOutcome;
use crate::lanes::store::{ClaimWait, ReadError};
use crate::lanes::stream::partitioners::MisplacedKey;
use crate::modules::outputs::{WriteRef, Writes};

/// The reason a lane cannot handle its next record.
#[derive(Debug, thiserror::Error)]
pub enum Blocker {
    #[error("the module's init failed: {0}")]
    Init(Failure),
    #[error("the batch at offset {0} cannot be read: {1}")]
    Batch(Offset, logmill_model::Error),
    #[error("waiting for a claim")]
    Claim(ClaimWait),
    #[error("disk full")]
    DiskFull,
    #[error("topic {0} does not exist; create it to continue")]
    NoTopic(TopicName),
    #[error("dlq unavailable: topic {0} does not exist; create it, and the lane continues")]
    NoDeadLetterTopic(TopicName),
    #[error(
        "topic {0} has reached its share of the memory for delayed records; waiting until some are delivered, or `logmill serve --delivery-memory` is raised"
    )]
    DelayFull(TopicName),
    #[error(
        "the lane has reached its state limit of {bytes_max} bytes; raise it with `logmill module limits {deployment} --max-state BYTES`"
    )]
    StateFull { deployment: DeploymentName, bytes_max: u64 },
    #[error(transparent)]
    State(#[from] ReadError),
    #[error(
        "the record at {record} is in the wrong lane: {why}. To continue, use `logmill module deploy --misplaced-keys dead-letter`"
    )]
    MisplacedKey { record: String, why: MisplacedKey },
    #[error("the lane is stopped")]
    Canceled,
}

impl Blocker {
    /// Returns the reason why the destination of an output cannot accept it now, if that is known
    /// before the commit. For the reasons that only a commit finds, see
    /// [`is_permanent`](crate::rules::wait::is_permanent).
    pub fn for_output(output: &RecordWrite, catalog: &Catalog, db: &Database) -> Option<Self> {
        if output.is_request() {
            return None;
        }
        Self::for_destination(
            &output.into(),
            catalog.topic(&output.topic).map(|topic| topic.id),
            db,
        )
    }

    fn for_destination(
        output: &WriteRef<'_>,
        topic: Option<TopicId>,
        db: &Database,
    ) -> Option<Self> {
        let Some(topic) = topic else { return Some(Self::NoTopic(output.topic.clone())) };
        let is_full = output.deliver_at.is_some() && db.check_delivery_room(topic).is_err();
        is_full.then(|| Self::DelayFull(output.topic.clone()))
    }
}

impl Run {
    /// Returns the reason an outcome cannot be written now, if any.
    #[inline]
    pub(super) fn find_blocker(
        &self,
        at: InputOffset,
        outcome: &CallOutcome<Writes<'_>>,
        result: AttemptResult,
    ) -> Option<Blocker> {
        let is_disk_full = !self.disk_level.admits(CommitClass::Produce);
        match outcome {
            CallOutcome::Done(writes) if is_disk_full => {
                (writes.count() > 0 || self.store.state.is_changed()).then_some(Blocker::DiskFull)
            }
            CallOutcome::Done(writes) => writes.outputs.iter().find_map(|(grant, write)| {
                let topic = self.topics[*grant].as_ref().map(|topic| topic.id);
                Blocker::for_destination(write, topic, &self.db)
            }),
            CallOutcome::Failed(..) if self.deliveries[at.input].is_last(at.offset, result) => {
                let dlq = &self.context.spec().dlq;
                match is_disk_full {
                    true => Some(Blocker::DiskFull),
                    false => self
                        .catalog
                        .topic(dlq)
                        .is_none()
                        .then(|| Blocker::NoDeadLetterTopic(dlq.clone())),
                }
            }
            _ => None,
        }
    }
}
