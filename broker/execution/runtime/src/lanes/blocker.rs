//! Conditions that block a lane or a replay from handling a record or writing its outcome.

use logmill_catalog::Catalog;
use logmill_model::{DeploymentName, Offset, TopicId, TopicName};
use logmill_state::database::Database;
use logmill_state::internal::RecordWrite;
use logmill_wasm::Failure;

use super::store::{ClaimWait, ReadError};
use super::stream::partitioners::MisplacedKey;
use crate::modules::outputs::WriteRef;

/// The reason a lane cannot handle its next record.
#[derive(Debug, thiserror::Error)]
pub enum Blocker {
    #[error("the module's init failed: {0}")]
    Init(Failure),
    #[error("waiting for an instance of the module to start")]
    InstanceStarting,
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

    pub(super) fn for_destination(
        output: &WriteRef<'_>,
        topic: Option<TopicId>,
        db: &Database,
    ) -> Option<Self> {
        let Some(topic) = topic else { return Some(Self::NoTopic(output.topic.clone())) };
        let is_full = output.deliver_at.is_some() && db.delivery_meter.check_room(topic).is_err();
        is_full.then(|| Self::DelayFull(output.topic.clone()))
    }
}
