//! The errors of requests to the engine, and their codes. Each protocol maps the codes to its own.

use logmill_model::{DeploymentName, GroupName, Offset, ShardId, TopicName};
use logmill_state::corrupt::without_location;
use logmill_state::{Rejection, TransactionError};
use logmill_wire::{ErrorCode, Fault};

use crate::{CatalogError, HistoryError, RuntimeError, StateError};

/// Why a request to the engine has failed. Its `Display` text is for operators; all other clients
/// get [`redacted`](Self::redacted).
///
/// Converting a lower layer's error flattens nested errors, so an unknown topic is always
/// [`Error::Catalog`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A topic, deployment or token is missing, or its definition does not allow the request.
    #[error(transparent)]
    Catalog(CatalogError),
    /// A read or a commit has failed.
    #[error(transparent)]
    State(StateError),
    /// A deployment cannot run, or has rejected a record.
    #[error(transparent)]
    Runtime(RuntimeError),
    /// A replay, repair or trace has failed.
    #[error(transparent)]
    History(HistoryError),
    /// A parameter is outside its range.
    #[error("{0}")]
    InvalidParameter(String),
    /// The request requires a cluster, but the broker is standalone.
    #[error("this is a standalone broker; use `logmill serve --store URL` to run a cluster")]
    NoCluster,
    /// Another shard has rejected a request, and would do so again. Clients get that shard's error
    /// code.
    #[error("shard {shard} has rejected the request: {cause}")]
    ShardRejected {
        /// The shard that has rejected the request.
        shard: ShardId,
        /// The code of that shard's error.
        code: ErrorCode,
        /// The text of that shard's error.
        cause: String,
    },
    /// A change of the catalog is committed, but the listed shards have not applied it yet.
    #[error(
        "the change is committed, but these shards have not applied it yet: {0}; they do so once they are reachable, so do not repeat it"
    )]
    NotReplicated(String),
    /// A request of a consumer group's member was rejected.
    #[error(transparent)]
    Member(#[from] MemberError),
    /// A consumer group was to be reset to an offset, but the topic has several partitions and none
    /// was chosen.
    #[error(
        "topic {topic} has {partitions} partitions; specify the offset's partition with `logmill group reset --partition`"
    )]
    AmbiguousOffset {
        /// The topic in which the group was to be reset.
        topic: TopicName,
        /// The topic's partition count.
        partitions: u32,
    },
    /// An erasure was rejected, because its keys have this unfinished work.
    #[error("the keys still have {}; finish that work, or erase it too with `logmill erase --drop-unprocessed`", .0.join(", "))]
    Unprocessed(Vec<String>),
    /// There is no erasure with this ID, or the client may not see it.
    #[error("there is no erasure {0}; `logmill erase status` lists them")]
    UnknownErasure(logmill_wire::ErasureId),
    /// An erasure was rejected, because too many earlier ones are unfinished.
    #[error("too many erasures: {0}")]
    TooManyErasures(String),
    /// A full pass cannot remove all deleted data, for this reason.
    #[error("{0}")]
    PassBlocked(String),
    /// The consumer group has neither members nor committed offsets.
    #[error("group {0} does not exist; list groups with `logmill group ls`")]
    UnknownGroup(GroupName),
    /// The consumer group has members, so it cannot be reset or deleted.
    #[error("group {0} has members; stop them first (see `logmill group describe {0}`)")]
    GroupInUse(GroupName),
    /// A client has waited for a deployment to process a record, and the record had no final
    /// outcome when the wait timed out.
    #[error(
        "{deployment} has not processed {record} yet; try again, or see `logmill module describe {deployment}` for its lag and status"
    )]
    NotProcessed {
        /// The deployment that was waited for.
        deployment: DeploymentName,
        /// The source record that was waited for.
        record: logmill_wire::SourceOffset,
    },
    /// A record that a client has waited for has failed, so it has not changed the module's state.
    #[error(
        "{deployment} has {outcome} {record} (reason: {reason}), so its state does not include that record; see `logmill trace {record}`"
    )]
    RecordFailed {
        /// The deployment that was waited for.
        deployment: DeploymentName,
        /// The source record that has failed.
        record: logmill_wire::SourceOffset,
        /// The record's outcome: `dead-lettered`, `dropped`, `lost` or `skipped`.
        outcome: &'static str,
        /// Why the record has failed.
        reason: String,
    },
    /// Too many requests are already waiting for this deployment to process a record.
    #[error("too many requests are waiting for {0} to process a record; try again later")]
    TooManyWaiters(DeploymentName),
    /// The deployment has no watermark to advance.
    #[error("deployment {0} has no watermark: only a stream module with event time has one")]
    NoWatermark(DeploymentName),
    /// The deployment's cursors cannot be moved as requested. Nothing was changed.
    #[error("cannot reset deployment {deployment}: {what}")]
    ResetRejected {
        /// The deployment that was to be reset.
        deployment: DeploymentName,
        /// Why the reset was rejected.
        what: String,
    },
    /// A worker's request is invalid for the queue.
    #[error("queue request rejected: {0}")]
    QueueRejected(String),
    /// A request to list or change dead letters is invalid. Nothing was changed.
    #[error("dead-letter request rejected: {0}")]
    LettersRejected(String),
    /// Evaluating a subscription's filter expression on a record takes too many steps.
    #[error("filter failed at offset {offset}: {why}")]
    TooCostly {
        /// The record's offset.
        offset: Offset,
        /// The message of the evaluator.
        why: String,
    },
    /// The Wasm runtime could not be set up.
    #[error(transparent)]
    Wasm(Box<dyn std::error::Error + Send + Sync>),
    /// An error that is already converted and redacted for the client.
    #[error("{}", .0.text)]
    Fault(Box<Fault>),
}

impl Error {
    /// Returns the cause if a Kafka transaction was rejected, and `None` for any other error.
    #[must_use]
    pub fn transaction_error(&self) -> Option<&TransactionError> {
        match self {
            Self::State(StateError::Rejected(Rejection::Transaction(error))) => Some(error),
            _ => None,
        }
    }

    /// Returns whether a commit was rejected because of a concurrent change, so that planning it
    /// again may succeed; see [`StateError::is_conflict`].
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(self, Self::State(error) if error.is_conflict())
    }

    /// Returns whether it is certain that the failed request has changed nothing.
    #[must_use]
    pub fn has_no_side_effects(&self) -> bool {
        match self {
            Self::State(error) => error.has_no_side_effects(),
            Self::Fault(fault) => fault.no_side_effects,
            other => !matches!(other, Self::NotReplicated(_)),
        }
    }

    /// Returns the error's text for clients other than operators, without internal details such as
    /// file locations; see [`StateError::redacted`].
    #[must_use]
    pub fn redacted(&self) -> String {
        match self {
            Self::State(error) => error.redacted(),
            Self::Wasm(_) => {
                "internal error: the Wasm runtime has failed; see the broker's log".to_owned()
            }
            _ => without_location(&self.to_string()),
        }
    }
}

/// Converts the errors of all lower layers.
impl<E> From<E> for Error
where
    HistoryError: From<E>,
{
    fn from(error: E) -> Self {
        match HistoryError::from(error) {
            HistoryError::Catalog(error) => Self::Catalog(error),
            HistoryError::State(error) => Self::State(error),
            HistoryError::Runtime(error) => Self::Runtime(error),
            error => Self::History(error),
        }
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        let text = error.redacted();
        let code = match error {
            Error::Catalog(error) => return error.into(),
            Error::State(error) => return error.into(),
            Error::Runtime(error) => return error.into(),
            Error::History(error) => return error.into(),
            Error::Fault(fault) => return *fault,
            Error::ShardRejected { code, .. } => {
                return Self { retryable: false, no_side_effects: true, ..Self::new(code, text) };
            }
            Error::NotReplicated(_) => ErrorCode::Unknown,
            Error::InvalidParameter(_)
            | Error::NoCluster
            | Error::UnknownErasure(_)
            | Error::Member(MemberError::OtherProtocol | MemberError::Full | MemberError::Memory)
            | Error::AmbiguousOffset { .. }
            | Error::NoWatermark(_)
            | Error::ResetRejected { .. }
            | Error::QueueRejected(_)
            | Error::LettersRejected(_) => ErrorCode::BadRequest,
            Error::Member(_) => ErrorCode::NotMember,
            Error::UnknownGroup(_) => ErrorCode::UnknownGroup,
            Error::GroupInUse(_) => ErrorCode::GroupInUse,
            Error::NotProcessed { .. } | Error::Unprocessed(_) => ErrorCode::NotProcessed,
            Error::PassBlocked(_) => ErrorCode::Unavailable,
            Error::RecordFailed { .. } => ErrorCode::RecordFailed,
            Error::TooManyWaiters(_) | Error::TooManyErasures(_) => ErrorCode::Overloaded,
            Error::TooCostly { .. } => ErrorCode::FilterFailed,
            Error::Wasm(error) => {
                tracing::warn!(%error, "request failed with an internal error");
                ErrorCode::Internal
            }
        };
        Self::new(code, text)
    }
}

/// Why a request of a consumer group's member was rejected. Clients handle these errors according
/// to the group protocol.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    /// The member is not in the group and must rejoin as a new member.
    #[error("unknown member")]
    Unknown,
    /// The member must rejoin with this ID.
    #[error("member ID required; rejoin as {0}")]
    IdRequired(String),
    /// The member's generation is stale.
    #[error("the member's generation is stale")]
    OldGeneration,
    /// The group is rebalancing: the member must rejoin.
    #[error("the group is rebalancing")]
    Rebalancing,
    /// The member has no protocol, such as an assignment strategy, in common with the other
    /// members. Or it is a Kafka client and the group has Logmill clients, or the reverse.
    #[error(
        "the group's members use another protocol (Kafka and Logmill clients cannot share a group); stop them first, or use another group"
    )]
    OtherProtocol,
    /// Another Kafka client has joined with this member's instance ID (`group.instance.id`), and
    /// has replaced it.
    #[error("fenced by another client with the same instance ID")]
    Fenced,
    /// The session timeout is too short or too long.
    #[error("session timeout must be between 500ms and 30m")]
    Session,
    /// The group already has the maximum number of members, or a member's metadata or assignment is
    /// too large.
    #[error("the group is full")]
    Full,
    /// The member's token has used up its share of the memory budget for clients.
    #[error(
        "this token has reached its share of the memory for group members; stop some consumers, or raise `logmill serve --client-memory`"
    )]
    Memory,
}
