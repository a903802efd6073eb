//! The engine's error type and its mapping to error codes.

use crate::TransactionError;
use logmill_wire::{Impact, ImpactKind, Mode};
use std::fmt;

use logmill_model::{
    DeploymentName, FailureReason, GroupName, Offset, PartitionId, Right, ShardId, TopicName,
};
use logmill_wire::{ErrorCode, Fault};

use crate::corrupt::without_location;
use crate::{CorruptRange, Rejection};

/// An error returned by an engine request. Its message is for operators, and may name files and buckets;
/// [`redacted`](Self::redacted) is for all others.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cluster's store is not responding.
    #[error(
        "the cluster's store is not responding; the broker resumes when it recovers, so check whether the request took effect and retry"
    )]
    NoStore,
    /// The request requires a cluster, but the broker is standalone.
    #[error("this is a standalone broker; use `logmill serve --store URL` to run a cluster")]
    NoCluster,
    /// The resource belongs to another shard.
    #[error("{name} is in shard {shard}; connect to that shard")]
    OtherShard {
        /// The resource, such as `topic orders`.
        name: String,
        /// The shard.
        shard: ShardId,
    },
    /// A request to another shard has failed.
    #[error("a request to shard {shard} has failed: {cause}")]
    ShardUnavailable {
        /// The shard.
        shard: ShardId,
        /// The code of its error, or of that of the link.
        code: ErrorCode,
        /// Its error, or that of the link.
        cause: String,
    },
    /// Another shard has rejected a request, and would do so again. Clients get its code.
    #[error("shard {shard} has rejected the request: {cause}")]
    ShardRejected {
        /// The shard.
        shard: ShardId,
        /// The code of its error.
        code: ErrorCode,
        /// Its error.
        cause: String,
    },
    /// A change of the catalog is committed, but not in effect everywhere yet.
    #[error(
        "the change is committed, but these shards have not applied it yet: {0}; they do so once they are reachable, so do not repeat it"
    )]
    NotReplicated(String),
    /// The shard may lack changes of the catalog.
    #[error("this shard is waiting for the catalog from shard 0; try again")]
    NoController,
    /// The topic does not exist.
    #[error(
        "topic {0} does not exist; list topics with `logmill topic ls`, or create it with `logmill topic create {0}`"
    )]
    UnknownTopic(TopicName),
    /// A topic of this name already exists.
    #[error("topic {0} already exists")]
    TopicExists(TopicName),
    /// A deployment reads from or writes to the topic.
    #[error(
        "topic {topic} is in use by deployment {deployment}; first delete or redeploy that and any other deployment that uses the topic"
    )]
    TopicInUse {
        /// The topic.
        topic: TopicName,
        /// The deployment.
        deployment: DeploymentName,
    },
    /// The topic belongs to a stream module. Nothing was changed.
    #[error(
        "topic {0} holds the timers of a stream module; only the broker writes and changes it, and deletes it with the module"
    )]
    TimersTopic(TopicName),
    /// The requested number of partitions is out of range.
    #[error("partition count must be between 1 and {max}, got {asked}", max = logmill_model::limits::PARTITIONS_MAX)]
    PartitionCount {
        /// The requested number.
        asked: u32,
    },
    /// Partitions can only be added.
    #[error("cannot remove partitions from topic {topic}; partition count must be at least {has}")]
    FewerPartitions {
        /// The topic.
        topic: TopicName,
        /// The current partition count.
        has: u32,
    },
    /// The partition does not exist.
    #[error("partition {partition} does not exist; topic {topic} has partitions 0 to {last}", last = .partitions - 1)]
    UnknownPartition {
        /// The topic.
        topic: TopicName,
        /// The requested partition.
        partition: u32,
        /// The topic's partition count.
        partitions: u32,
    },
    /// A batch or record is invalid.
    #[error(transparent)]
    Invalid(#[from] logmill_model::Error),
    /// The offset is not in the partition: it was never written, or retention has removed it.
    #[error(
        "offset out of range: requested {asked}, valid range is {start} to {end}; read from earliest or from an offset in this range{hint}",
        hint = removal_hint(.asked, .start)
    )]
    OffsetOutOfRange {
        /// The requested offset.
        asked: Offset,
        /// The first available offset.
        start: Offset,
        /// The durable end.
        end: Offset,
    },
    /// Aborted ranges were removed during each attempt at a read.
    #[error(
        "the read was repeatedly interrupted by the cleanup of aborted transactions; try again"
    )]
    ReadInterrupted,
    /// A group membership error.
    #[error(transparent)]
    Member(#[from] MemberError),
    /// An offset was given for several partitions.
    #[error(
        "topic {topic} has {partitions} partitions; specify the offset's partition with `logmill group reset --partition`"
    )]
    AmbiguousOffset {
        /// The topic.
        topic: TopicName,
        /// The topic's partition count.
        partitions: u32,
    },
    /// The group has neither members nor committed offsets.
    #[error("group {0} does not exist; list groups with `logmill group ls`")]
    UnknownGroup(GroupName),
    /// The group has members.
    #[error("group {0} has members; stop them first (see `logmill group describe {0}`)")]
    GroupInUse(GroupName),
    /// The client's token lacks a right. Nothing was changed.
    #[error(
        "token {token} lacks the {right} right on {resource}; an administrator can grant it with `logmill token alter`"
    )]
    Forbidden {
        /// The token's name.
        token: String,
        /// The missing right.
        right: Right,
        /// The resource that requires the right, such as `topic orders`.
        resource: String,
    },
    /// The change would exceed a quota of the client's token. Nothing was changed.
    #[error(
        "token {token} has a quota of {max} {quota}, but this request requires {needed}; delete unused resources, or have an administrator raise the quota with `logmill token alter`"
    )]
    QuotaExceeded {
        /// The token's name.
        token: String,
        /// The unit of the quota.
        quota: &'static str,
        /// The quota.
        max: u64,
        /// The usage after the change.
        needed: u64,
    },
    /// A parameter is outside its range.
    #[error("{0}")]
    InvalidParameter(String),
    /// The request has not accepted all of these impacts. Nothing was changed.
    #[error("this would {}; add {} to confirm", Impact::join(.0), confirming_flag(.0))]
    ConfirmationRequired(Vec<Impact>),
    /// An error that is already converted and redacted for the client.
    #[error("{}", .0.text)]
    Fault(Box<Fault>),
    /// A token cannot be created or revoked.
    #[error("{0}")]
    TokenRejected(String),
    /// A secret cannot be encrypted or decrypted.
    #[error(transparent)]
    Secret(#[from] crate::SecretsKeyError),
    /// The deployment does not exist.
    #[error(
        "deployment {0} does not exist; list deployments with `logmill module ls`, or only queues with `logmill queue ls`"
    )]
    UnknownDeployment(DeploymentName),
    /// A deployment's state did not become readable in time.
    #[error("the state of {0} is being loaded or rebuilt; try again later")]
    StateNotReady(DeploymentName),
    /// A record had no final outcome when the wait for it ended.
    #[error(
        "{deployment} has not processed {record} yet; try again, or see `logmill module describe {deployment}` for its lag and status"
    )]
    NotProcessed {
        /// The deployment.
        deployment: DeploymentName,
        /// The record.
        record: logmill_wire::SourceOffset,
    },
    /// An awaited record has failed, so it has not changed the state.
    #[error(
        "{deployment} has {outcome} {record} (reason: {reason}), so its state does not include that record; see `logmill trace {record}`"
    )]
    RecordFailed {
        /// The deployment.
        deployment: DeploymentName,
        /// The record.
        record: logmill_wire::SourceOffset,
        /// `dead-lettered`, `dropped`, `lost` or `skipped`.
        outcome: &'static str,
        /// Why it has failed.
        reason: String,
    },
    /// The limit on requests that wait for a deployment is reached.
    #[error("too many requests are waiting for {0} to process a record; try again later")]
    TooManyWaiters(DeploymentName),
    /// The module was not uploaded.
    #[error("unknown module {0}; upload it first")]
    UnknownModule(logmill_model::ModuleDigest),
    /// The module cannot run on this broker.
    #[error("module refused: {0}")]
    ModuleRejected(String),
    /// The deployment's settings are incompatible with its module, its world or the broker.
    #[error("deployment refused: {0}")]
    DeploymentRejected(String),
    /// The deployment's cursors cannot be moved as requested. Nothing was changed.
    #[error("cannot reset deployment {deployment}: {what}")]
    ResetRejected {
        /// The deployment.
        deployment: DeploymentName,
        /// The reason.
        what: String,
    },
    /// A worker's request is invalid for the queue.
    #[error("queue request rejected: {0}")]
    QueueRejected(String),
    /// The queue is exclusive to another connection.
    #[error("queue {0} is exclusive to the connection that created it")]
    QueueLocked(DeploymentName),
    /// An exclusive session and another consumer of a queue exclude each other.
    #[error("{0}")]
    ConsumerConflict(String),
    /// A request for a queue names a deployment of another kind.
    #[error("{name} is a {world}, not a queue")]
    NotAQueue {
        /// The deployment.
        name: DeploymentName,
        /// Its kind.
        world: logmill_model::World,
    },
    /// The replay request is invalid, or the replay could not continue.
    #[error("replay request rejected: {0}")]
    ReplayRejected(String),
    /// The request is invalid for the deployment or its rebuild, or the rebuild could not continue.
    #[error("rebuild request rejected: {0}")]
    RebuildRejected(String),
    /// The request is invalid for these dead letters. Nothing was changed.
    #[error("dead-letter request rejected: {0}")]
    LettersRejected(String),
    /// Tracking more redriven or purged dead letters would take too much memory.
    #[error(
        "too many redriven or purged dead letters to track; shorten the retention of their topics, so that old ones expire"
    )]
    LettersFull,
    /// A request to delay a record or change a cron entry is invalid. Nothing was changed.
    #[error("{0}")]
    ScheduleRejected(String),
    /// The backup request is invalid. Nothing was changed.
    #[error("backup failed: {0}")]
    Backup(String),
    /// A router of the topic is compiling, paused or failed.
    #[error("router not ready: deployment {deployment} is {state}")]
    RouterNotReady {
        /// The router.
        deployment: DeploymentName,
        /// Its state.
        state: String,
    },
    /// A router rejected a record of the batch, or failed on it.
    #[error("router {deployment} rejected record {index}: {reason}: {detail}")]
    RouterRejected {
        /// The router.
        deployment: DeploymentName,
        /// The record's index in the batch.
        index: u32,
        /// `unrouted`, or how the router failed.
        reason: String,
        /// Details.
        detail: String,
    },
    /// A subscription's filter is compiling, paused or failed.
    #[error("filter not ready: deployment {deployment} is {state}")]
    FilterNotReady {
        /// The filter.
        deployment: DeploymentName,
        /// Its state.
        state: String,
    },
    /// A subscription names a deployment that is not a filter on its topic.
    #[error("cannot use filter {deployment}: {what}")]
    FilterUnusable {
        /// The filter.
        deployment: DeploymentName,
        /// The reason.
        what: String,
    },
    /// A subscription's expression failed to compile.
    #[error("invalid expression: {0}")]
    BadExpression(String),
    /// A subscription's expression timed out on a record.
    #[error("filter failed at offset {offset}: {why}")]
    TooSlow {
        /// The record's offset.
        offset: Offset,
        /// Details.
        why: String,
    },
    /// A subscription's filter failed on a record.
    #[error("filter {deployment} failed at offset {offset}: {reason}: {detail}")]
    FilterFailed {
        /// The filter.
        deployment: DeploymentName,
        /// The record's offset.
        offset: Offset,
        /// The failure reason.
        reason: FailureReason,
        /// Details.
        detail: String,
    },
    /// An accepted batch has the right checksum, but its records don't match its header.
    #[error("cannot read the batch at offset {base}: {error}")]
    Unreadable {
        /// Its first offset.
        base: Offset,
        /// The decoding error.
        error: logmill_model::Error,
    },
    /// The partition is full and rejects new records. Nothing was written.
    #[error(
        "topic full: partition {partition} of {topic} has {bytes} bytes, and its limit is {max}; {wait}raise the limit with `logmill topic alter {topic} --retention-bytes SIZE`, or remove the oldest records with `logmill topic alter {topic} --on-full drop-oldest`",
        wait = advice_when_full(.frees_space)
    )]
    TopicFull {
        /// The topic.
        topic: TopicName,
        /// The partition.
        partition: u32,
        /// Its size, including in-flight commits.
        bytes: u64,
        /// Its limit.
        max: u64,
        /// Whether waiting may free space: the topic has a retention time, or removes processed records.
        frees_space: bool,
    },
    /// The commit was rejected. Nothing was written.
    #[error(transparent)]
    Rejected(Rejection),
    /// The disk is full. Nothing was written. Writes resume when there is space.
    #[error("{}", Rejection::DiskFull)]
    DiskFull,
    /// The requested offsets are lost.
    #[error("{0}; resume from offset {to}, or restore from a backup", to = .0.to)]
    CorruptRange(CorruptRange),
    /// The cache of a module's state has failed, or is being rebuilt. Nothing is lost.
    #[error("the module's state is unavailable: {0}")]
    StateUnavailable(String),
    /// The requested data is corrupt on disk.
    #[error(transparent)]
    Corrupt(logmill_log::Error),
    /// Internal records that the request may depend on are corrupt on disk.
    #[error("{0}")]
    Quarantined(String),
    /// The broker stopped with the commit in flight. It was written entirely or not at all.
    #[error(
        "outcome unknown: the broker stopped before the commit was durable; check whether it was applied"
    )]
    Unknown,
    /// A task of the broker has panicked.
    #[error("internal error: {0}; see the broker's log")]
    Panicked(&'static str),
    /// The broker is shutting down.
    #[error("the broker is shutting down; reconnect after it restarts")]
    ShuttingDown,
    /// An internal record cannot be decoded.
    #[error(
        "cannot read the internal record at or after offset {offset} of {partition}: {source}; restore the data directory from a backup"
    )]
    UnreadableState {
        /// The internal topic.
        partition: PartitionId,
        /// The first offset of the batch.
        offset: Offset,
        /// The decoding error.
        source: logmill_model::Error,
    },
    /// The log cannot be read or written.
    #[error(transparent)]
    Log(logmill_log::Error),
    /// The Wasm runtime could not be set up.
    #[error(transparent)]
    Wasm(Box<dyn std::error::Error + Send + Sync>),
    /// A file of the data directory cannot be read or written.
    #[error("{what}: {source}")]
    Io {
        /// The failed operation, including the path.
        what: String,
        /// The underlying error.
        source: std::io::Error,
    },
}

/// A membership error, which clients handle according to the group protocol.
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
    /// The other members use another protocol, or the group belongs to clients of the other kind.
    #[error(
        "the group's members use another protocol (Kafka and Logmill clients cannot share a group); stop them first, or use another group"
    )]
    OtherProtocol,
    /// Another client has replaced this static member.
    #[error("fenced by another client with the same instance ID")]
    Fenced,
    /// The session timeout is too short or too long.
    #[error("session timeout must be between 500ms and 30m")]
    Session,
    /// The group has too many members.
    #[error("the group is full")]
    Full,
}

fn confirming_flag(impacts: &[Impact]) -> &'static str {
    if impacts.iter().any(|impact| impact.key.kind == ImpactKind::ReplacesToken) {
        "--replace"
    } else {
        "--yes"
    }
}

fn removal_hint(asked: &Offset, start: &Offset) -> &'static str {
    if asked < start {
        " (earlier records were removed: by retention, or once processed if the topic has remove_processed, as that of an AMQP queue or an SNS subscription of a URL does)"
    } else {
        ""
    }
}

fn advice_when_full(frees_space: &bool) -> &'static str {
    match *frees_space {
        true => "produce again after retention has removed records, ",
        false => "it has no retention time, so it stays full: ",
    }
}

impl From<logmill_log::Error> for Error {
    fn from(error: logmill_log::Error) -> Self {
        match error {
            logmill_log::Error::OutOfRange { asked, start, end, .. } => {
                Self::OffsetOutOfRange { asked, start, end }
            }
            logmill_log::Error::Interrupted => Self::ShuttingDown,
            logmill_log::Error::BackupRejected(what) => Self::Backup(what),
            logmill_log::Error::ObjectDamaged { name } => Self::damaged_module(&name),
            error if error.is_corrupt() => Self::Corrupt(error),
            other => Self::Log(other),
        }
    }
}

impl Error {
    /// Checks that a request's mode accepts all of its impacts.
    ///
    /// # Errors
    /// [`Error::ConfirmationRequired`], with all of them.
    pub fn unless_accepted(mode: &Mode, impacts: Vec<Impact>) -> Result<(), Self> {
        match impacts.iter().all(|impact| mode.accepts(impact)) {
            true => Ok(()),
            false => Err(Self::ConfirmationRequired(impacts)),
        }
    }

    /// The error for a stored module that does not match its digest.
    pub fn damaged_module(path: &str) -> Self {
        Self::ModuleRejected(format!("{path} is damaged; upload the module again"))
    }

    /// The message without the paths of files and the URLs of buckets.
    #[must_use]
    pub fn redacted(&self) -> String {
        use logmill_log::Error::{Io, StoreLost, Sync};
        let what = match self {
            Self::Log(Io { source, .. } | Sync { source, .. }) => {
                format!("the broker's storage has failed: I/O error ({})", source.kind())
            }
            Self::Log(StoreLost { .. }) => "the cluster's store has lost entries".to_owned(),
            Self::Log(_) => "the broker's storage is unavailable".to_owned(),
            Self::Corrupt(_) => "the broker's storage is corrupt".to_owned(),
            Self::Io { source, .. } => format!("internal error: I/O error ({})", source.kind()),
            Self::Wasm(_) => "internal error: the Wasm runtime has failed".to_owned(),
            _ => return without_location(&self.to_string()),
        };
        format!("{what}; see the broker's log")
    }

    /// Returns the [redacted](Self::redacted) message, and logs the whole one if it differs. For a text
    /// that is shown to every caller alike, such as the reason why a replay has failed.
    #[must_use]
    pub fn log_and_redact(&self) -> String {
        let redacted = self.redacted();
        if redacted != self.to_string() {
            tracing::warn!(error = %self, "an operation has failed");
        }
        redacted
    }

    /// The corruption that caused this error, if any.
    pub fn corrupt(&self) -> Option<&dyn fmt::Display> {
        match self {
            Self::CorruptRange(range) => Some(range),
            Self::Corrupt(error) => Some(error),
            _ => None,
        }
    }

    /// Whether the same request may succeed later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::RouterNotReady { .. }
                | Self::FilterNotReady { .. }
                | Self::ShuttingDown
                | Self::OtherShard { .. }
                | Self::NoController
                | Self::ShardUnavailable { .. }
                | Self::ReadInterrupted
                | Self::StateNotReady(_)
                | Self::NotProcessed { .. }
                | Self::TooManyWaiters(_)
                | Self::TopicFull { .. }
                | Self::DiskFull
                | Self::StateUnavailable(_)
                | Self::Rejected(
                    Rejection::TooManyKeys(_)
                        | Rejection::Backlog(_)
                        | Rejection::BindingNotReady { .. }
                )
        ) || self.is_conflict()
    }

    /// Whether the commit conflicted with a concurrent change to internal state.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        match self {
            Self::Rejected(Rejection::EndMoved { partition, .. }) => partition.topic.is_internal(),
            Self::Rejected(Rejection::StaleRevision(_)) => true,
            _ => false,
        }
    }

    /// Whether the commit required an end offset of a user's topic, and that partition ends elsewhere.
    #[must_use]
    pub fn is_end_moved(&self) -> bool {
        matches!(self, Self::Rejected(Rejection::EndMoved { .. })) && !self.is_conflict()
    }

    /// Whether it is certain that nothing was changed.
    #[must_use]
    pub fn has_no_side_effects(&self) -> bool {
        if let Self::Fault(fault) = self {
            return fault.no_side_effects;
        }
        !matches!(
            self,
            Self::Unknown
                | Self::NotReplicated(_)
                | Self::NoStore
                | Self::Log(_)
                | Self::Io { .. }
                | Self::Panicked(_)
        )
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::DiskFull => Self::DiskFull,
            other => Self::Rejected(other),
        }
    }
}

/// The only mapping to error codes. Each protocol maps the codes to its own. The text is
/// [redacted](Error::redacted).
impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        let code = match &error {
            Error::Invalid(error) => return error.clone().into(),
            Error::Fault(fault) => return Self::clone(fault),
            Error::OtherShard { .. } => ErrorCode::OtherShard,
            Error::NoController => ErrorCode::NotOwner,
            Error::UnknownTopic(_) => ErrorCode::UnknownTopic,
            Error::TopicExists(_) => ErrorCode::TopicExists,
            Error::TopicInUse { .. } => ErrorCode::TopicInUse,
            Error::PartitionCount { .. }
            | Error::FewerPartitions { .. }
            | Error::TimersTopic(_) => ErrorCode::BadRequest,
            Error::UnknownPartition { .. } => ErrorCode::UnknownPartition,
            Error::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
            Error::TopicFull { .. } => ErrorCode::TopicFull,
            Error::UnknownDeployment(_) => ErrorCode::UnknownDeployment,
            Error::StateNotReady(_)
            | Error::StateUnavailable(_)
            | Error::ReadInterrupted
            | Error::ShardUnavailable { .. } => ErrorCode::Unavailable,
            Error::ShardRejected { code, .. } => *code,
            Error::NotProcessed { .. } => ErrorCode::NotProcessed,
            Error::RecordFailed { .. } => ErrorCode::RecordFailed,
            Error::TooManyWaiters(_) => ErrorCode::Overloaded,
            Error::UnknownModule(_) => ErrorCode::UnknownModule,
            Error::ModuleRejected(_) => ErrorCode::ModuleRejected,
            Error::DeploymentRejected(_) | Error::FilterUnusable { .. } => {
                ErrorCode::DeploymentRejected
            }
            Error::Member(MemberError::OtherProtocol | MemberError::Full) => ErrorCode::BadRequest,
            Error::Member(_) => ErrorCode::NotMember,
            Error::Forbidden { .. } => ErrorCode::Forbidden,
            Error::ConfirmationRequired(_) => ErrorCode::ConfirmationRequired,
            Error::UnknownGroup(_) => ErrorCode::UnknownGroup,
            Error::GroupInUse(_) => ErrorCode::GroupInUse,
            Error::QueueLocked(_) => ErrorCode::QueueLocked,
            Error::ConsumerConflict(_) => ErrorCode::ConsumerConflict,
            Error::QuotaExceeded { .. } => ErrorCode::QuotaExceeded,
            Error::AmbiguousOffset { .. }
            | Error::BadExpression(_)
            | Error::InvalidParameter(_)
            | Error::TokenRejected(_)
            | Error::Secret(_)
            | Error::Backup(_)
            | Error::NoCluster
            | Error::QueueRejected(_)
            | Error::NotAQueue { .. }
            | Error::ReplayRejected(_)
            | Error::RebuildRejected(_)
            | Error::ScheduleRejected(_)
            | Error::ResetRejected { .. }
            | Error::LettersRejected(_) => ErrorCode::BadRequest,
            Error::LettersFull => ErrorCode::Overloaded,
            Error::RouterNotReady { .. } => ErrorCode::RouterNotReady,
            Error::RouterRejected { .. } => ErrorCode::RouterRejected,
            Error::FilterFailed { .. } | Error::TooSlow { .. } => ErrorCode::FilterFailed,
            Error::FilterNotReady { .. } => ErrorCode::FilterNotReady,
            Error::Rejected(rejection) => rejection_code(rejection),
            Error::DiskFull => ErrorCode::DiskFull,
            Error::CorruptRange(_)
            | Error::Corrupt(_)
            | Error::Unreadable { .. }
            | Error::Quarantined(_) => ErrorCode::Corrupt,
            Error::Unknown | Error::NotReplicated(_) | Error::NoStore => ErrorCode::Unknown,
            Error::ShuttingDown => ErrorCode::ShuttingDown,
            Error::Log(_)
            | Error::UnreadableState { .. }
            | Error::Wasm(_)
            | Error::Io { .. }
            | Error::Panicked(_) => {
                tracing::warn!(%error, "request failed with an internal error");
                ErrorCode::Internal
            }
        };
        let index = match &error {
            Error::RouterRejected { index, .. } => Some(*index),
            Error::OtherShard { shard, .. } => Some(shard.0.into()),
            _ => None,
        };
        let impacts = match &error {
            Error::ConfirmationRequired(impacts) => impacts.clone(),
            _ => Vec::new(),
        };
        Self {
            impacts,
            retryable: error.is_retryable(),
            no_side_effects: error.has_no_side_effects(),
            ..Self::new(code, error.redacted()).at_record(index)
        }
    }
}

fn rejection_code(rejection: &Rejection) -> ErrorCode {
    match rejection {
        Rejection::NoSuchPartition(_) => ErrorCode::UnknownPartition,
        Rejection::NoSuchDeployment(_) => ErrorCode::UnknownDeployment,
        Rejection::Full { .. } => ErrorCode::TopicFull,
        Rejection::EndMoved { partition, .. } if !partition.topic.is_internal() => {
            ErrorCode::EndMoved
        }
        Rejection::EndMoved { .. } | Rejection::StaleRevision(_) => ErrorCode::Overloaded,
        Rejection::TooLarge { .. } | Rejection::TooManyAppends { .. } => ErrorCode::BatchTooLarge,
        Rejection::DiskFull => ErrorCode::DiskFull,
        Rejection::Invalid { .. } => ErrorCode::BadRequest,
        Rejection::TooManyKeys(_) | Rejection::Backlog(_) => ErrorCode::Overloaded,
        Rejection::BindingNotReady { .. } | Rejection::Blocked(_) => ErrorCode::RouterNotReady,
        Rejection::Unroutable(_) => ErrorCode::RouterRejected,
        Rejection::DuplicateKeys { .. }
        | Rejection::Duplicate(_)
        | Rejection::ExpiredDuplicate { .. } => ErrorCode::Duplicate,
        Rejection::SequenceGap { .. } => ErrorCode::SequenceGap,
        Rejection::Fenced { .. } => ErrorCode::Fenced,
        Rejection::Transaction(error) => match error {
            TransactionError::Fenced => ErrorCode::Fenced,
            TransactionError::UnknownProducer => ErrorCode::UnknownProducer,
            TransactionError::Concurrent => ErrorCode::Overloaded,
            TransactionError::NotRegistered | TransactionError::NotOpen => {
                ErrorCode::TransactionState
            }
            TransactionError::Timeout(_)
            | TransactionError::Unsupported(_)
            | TransactionError::TooLarge => ErrorCode::BadRequest,
            TransactionError::Full(_) => ErrorCode::QuotaExceeded,
        },
        Rejection::UnknownProducer(_) => ErrorCode::UnknownProducer,
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;

    use logmill_model::limits;

    use super::*;

    #[test]
    fn batch_errors_map_to_code_and_record_index() {
        for (error, code, index) in [
            (logmill_model::Error::Batch { what: "x" }, 20, None),
            (logmill_model::Error::Checksum { expected: 1, actual: 2 }, 21, None),
            (logmill_model::Error::BatchTooLarge { bytes: 9, max: 8 }, 22, None),
            (
                logmill_model::Error::RecordTooLarge {
                    index: 3,
                    bytes: 9,
                    max: limits::RECORD_BYTES_MAX,
                },
                23,
                Some(3),
            ),
            (logmill_model::Error::TooManyHeaders { index: 2, headers: 993 }, 20, Some(2)),
            (logmill_model::Error::ReservedHeader { index: 4, name: "dlq-x".into() }, 24, Some(4)),
            (logmill_model::Error::EmptyIdempotencyKey { index: 5 }, 2, Some(5)),
            (logmill_model::Error::TopicName("_x".into()), 10, None),
        ] {
            let fault = Fault::from(Error::Invalid(error.clone()));
            assert_eq!((fault.code.number(), fault.index), (code, index), "{error}");
            assert!(fault.no_side_effects);
            assert_eq!(fault.text, error.to_string());
        }
    }

    #[test]
    fn a_fault_names_no_file_or_bucket() {
        use logmill_log::Error as LogError;
        let path = || "hidden/a.journal".to_owned();
        let denied = || io::Error::new(io::ErrorKind::PermissionDenied, "at s3://hidden");
        let io = LogError::Io { action: "read", path: path(), source: Arc::new(denied()) };
        let (from, to) = (Offset(1), Offset(2));
        let topic = "t".to_owned();
        let range = CorruptRange { topic, partition: 0, from, to, path: path(), position: 9 };
        let errors: [(Error, &str); 8] = [
            (io.into(), "I/O error (permission denied); see the broker's log"),
            (LogError::Fenced { place: path() }.into(), "is unavailable"),
            (LogError::Corrupt { path: path(), position: 9, what: path() }.into(), "is corrupt"),
            (Error::Io { what: path(), source: denied() }, "permission denied"),
            (Error::Wasm(path().into()), "Wasm runtime"),
            (Error::Quarantined(format!("corrupt: {range}: more")), "to 2 (exclusive): more"),
            (Error::LettersRejected(range.to_string()), "t/0 is corrupt from offset 1 to 2"),
            (Error::CorruptRange(range), "(exclusive); resume from offset 2"),
        ];
        for (error, kept) in errors {
            assert!(error.to_string().contains("hidden"), "{error}");
            let text = Fault::from(error).text;
            assert!(text.contains(kept) && !text.contains("hidden"), "{text}");
        }
    }

    #[test]
    fn fault_preserves_retry_and_side_effect_hints() {
        for error in [Error::Unknown, Error::ShuttingDown] {
            let hints = (error.is_retryable(), error.has_no_side_effects());
            let fault = Fault::from(error);
            assert_eq!((fault.retryable, fault.no_side_effects), hints);
        }
    }
}
