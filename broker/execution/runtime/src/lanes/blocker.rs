//! Conditions that block a lane or a replay from handling a record or writing its outcome.

use logmill_catalog::Catalog;
use logmill_model::{DeploymentName, Offset, TopicId, TopicName};
use logmill_state::database::Database;
use logmill_state::internal::RecordWrite;
use logmill_wasm::Failure;

use super::store::{ClaimWait, ReadError};
use super::stream::partitioners::MisplacedKey;
use crate::modules::outputs::WriteRef;

/// The reason why a lane cannot handle its next record. Unlike a failure, it costs the record no
/// attempt.
#[derive(Debug, thiserror::Error)]
pub enum Blocker {
    /// The module could not be instantiated, or its `init` failed.
    #[error("the module's init failed: {0}")]
    Init(Failure),
    /// The module has no idle instance, and another lane is starting one.
    #[error("waiting for an instance of the module to start")]
    InstanceStarting,
    /// The batch at this offset cannot be decompressed.
    #[error("the batch at offset {0} cannot be read: {1}")]
    Batch(Offset, logmill_model::Error),
    /// The record cannot claim an idempotency key until this condition is met.
    #[error("waiting for a claim")]
    Claim(ClaimWait),
    #[error("disk full")]
    DiskFull,
    /// The destination topic of an output does not exist.
    #[error("topic {0} does not exist; create it to continue")]
    NoTopic(TopicName),
    /// The record must be dead-lettered, but this dead-letter topic does not exist.
    #[error("dlq unavailable: topic {0} does not exist; create it, and the lane continues")]
    NoDeadLetterTopic(TopicName),
    /// There is no memory for another delayed output to this topic.
    #[error(
        "topic {0} has reached its share of the memory for delayed records; waiting until some are delivered, or `logmill serve --delivery-memory` is raised"
    )]
    DelayFull(TopicName),
    /// The record would grow the lane's module state beyond its limit.
    #[error(
        "the lane has reached its state limit of {bytes_max} bytes; raise it with `logmill module limits {deployment} --max-state BYTES`"
    )]
    StateFull { deployment: DeploymentName, bytes_max: u64 },
    /// The module's state or its claims cannot be read.
    #[error(transparent)]
    State(#[from] ReadError),
    /// The record's key belongs to another lane, and the deployment is set to halt in that case.
    #[error(
        "the record at {record} is in the wrong lane: {why}. To continue, use `logmill module deploy --misplaced-keys dead-letter`"
    )]
    MisplacedKey { record: String, why: MisplacedKey },
    /// The invocation of the module was canceled, because the lane is stopping.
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
        let topic = catalog.topic(&output.topic).map(|topic| topic.id);
        Self::for_destination(&output.into(), topic, db)
    }

    /// Returns the reason why a topic cannot accept an output now. `topic` is `None` if the
    /// output's topic does not exist.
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
