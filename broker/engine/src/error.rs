//! The engine's error type and its mapping to error codes.

use std::fmt;

use logmill_model::internal::PlacedName;
use logmill_model::{
    DeploymentName, FailureReason, GroupName, Offset, PartitionId, Refusal, Right, ShardId,
    TopicName,
};
use logmill_wire::{ErrorCode, Fault};

use crate::groups::member::MemberError;
use crate::{CorruptRange, modules};

/// An error returned by an engine request.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cluster's store is not responding.
    #[error(
        "the store of the cluster does not answer; the broker continues when it does, so look what has changed and try again"
    )]
    NoStore,
    /// The broker has no others.
    #[error(
        "this broker is on its own; `logmill serve --store URL` starts one that shares its log with others"
    )]
    NoCluster,
    /// Another shard of the cluster has this.
    #[error("{name} is in shard {shard}; connect for that one")]
    OtherShard {
        /// The resource, such as `topic orders`.
        name: String,
        /// The shard.
        shard: ShardId,
    },
    /// A name is in use in another shard of the cluster.
    #[error(
        "{name} is in shard {shard} already, and not in {own}; all topics of a deployment must be in one shard: `logmill topic move` moves them"
    )]
    NameTaken {
        /// The name.
        name: PlacedName,
        /// The shard that owns the name.
        shard: ShardId,
        /// The shard that claimed the name.
        own: ShardId,
    },
    /// A shard has not told what was expected.
    #[error("shard {0} does not answer at the moment; try again")]
    NoAnswer(ShardId),
    /// A topic can't be moved as requested. Nothing was changed.
    #[error("{topic} was not moved: {what}")]
    MoveRefused {
        /// The topic.
        topic: TopicName,
        /// The reason.
        what: String,
    },
    /// There can't be a shard with this number.
    #[error("a cluster has shards 0 to {max}, not {asked}", max = logmill_model::limits::SHARDS_MAX - 1)]
    ShardNumber {
        /// The requested number.
        asked: ShardId,
    },
    /// Only the first shard of a cluster can give a new name away.
    #[error(
        "shard 0 has no owner at the moment, and only that one knows whether the name is free; try again"
    )]
    NoFirstShard,
    /// The topic does not exist.
    #[error(
        "topic {0} does not exist; `logmill topic ls` lists them, `logmill topic create {0}` creates it"
    )]
    UnknownTopic(TopicName),
    /// A topic of this name already exists.
    #[error("topic {0} already exists")]
    TopicExists(TopicName),
    /// A deployment reads from or writes to the topic.
    #[error("topic {topic} is in use by deployment {deployment}; delete or redeploy that first")]
    TopicInUse {
        /// The topic.
        topic: TopicName,
        /// The deployment.
        deployment: DeploymentName,
    },
    /// The requested number of partitions is out of range.
    #[error("a topic has 1 to {max} partitions, not {asked}", max = logmill_model::limits::PARTITIONS_MAX)]
    PartitionCount {
        /// The requested number.
        asked: u32,
    },
    /// Partitions can only be added.
    #[error("topic {topic} has {has} partitions, and they can't be removed; use {has} or more")]
    FewerPartitions {
        /// The topic.
        topic: TopicName,
        /// The current partition count.
        has: u32,
    },
    /// Adding partitions would remap keys, and deployments depend on the mapping.
    #[error(
        "with more partitions, later records of a key in {topic} may be in another partition than earlier ones, but these deployments keep state or the order of keys: {deployments}; `logmill topic alter {topic} --partitions N --yes` does it anyway"
    )]
    KeysMove {
        /// The topic.
        topic: TopicName,
        /// The names of the deployments.
        deployments: String,
    },
    /// The partition does not exist.
    #[error("topic {topic} has partitions 0 to {last}, not {partition}", last = .partitions - 1)]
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
        "offset out of range: {asked} is missing, the partition has {start} to {end}; read from earliest, or from an offset in this range"
    )]
    OffsetOutOfRange {
        /// The requested offset.
        asked: Offset,
        /// The first available offset.
        start: Offset,
        /// The durable end.
        end: Offset,
    },
    /// A group membership error.
    #[error(transparent)]
    Member(#[from] MemberError),
    /// An offset was given for several partitions.
    #[error(
        "topic {topic} has {partitions} partitions; choose the one of the offset with `logmill group reset --partition`"
    )]
    OffsetOfMany {
        /// The topic.
        topic: TopicName,
        /// The topic's partition count.
        partitions: u32,
    },
    /// The group has neither members nor committed offsets.
    #[error("group {0} does not exist; `logmill group ls` lists them")]
    UnknownGroup(GroupName),
    /// The group has members.
    #[error("group {0} has members; stop them first (`logmill group describe {0}` lists them)")]
    GroupInUse(GroupName),
    /// The client's token lacks a right. Nothing was changed.
    #[error(
        "token {token} has no right to {right} on {resource}; `logmill token ls` lists what tokens allow"
    )]
    Forbidden {
        /// The token's name.
        token: String,
        /// The missing right.
        right: Right,
        /// The resource that requires the right, such as `topic orders`.
        resource: String,
    },
    /// A quota of the client's token does not allow the change. Nothing was changed.
    #[error("token {token} has a quota of {max} {quota}, and this needs {needed}")]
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
    /// The request has a destructive side effect that it did not confirm. Nothing was changed.
    #[error("this would {consequence}; add {flag} to do it")]
    ConfirmationRequired {
        /// The side effect, as a verb phrase.
        consequence: String,
        /// The command-line flag that confirms it.
        flag: &'static str,
    },
    /// A token cannot be created or revoked.
    #[error("{0}")]
    TokenRefused(String),
    /// A secret can't be encrypted or decrypted.
    #[error(transparent)]
    Secret(#[from] crate::SecretsKeyError),
    /// The deployment does not exist.
    #[error("deployment {0} does not exist; `logmill module ls` lists them")]
    UnknownDeployment(DeploymentName),
    /// The module was not uploaded.
    #[error("unknown module {0}; upload it first")]
    UnknownModule(logmill_model::ModuleDigest),
    /// The module cannot run on this broker.
    #[error("module refused: {0}")]
    ModuleRefused(String),
    /// The deployment's settings do not fit its module, its world or the broker.
    #[error("deployment refused: {0}")]
    DeploymentRefused(String),
    /// The deployment's cursors can't be moved as requested. Nothing was changed.
    #[error("{deployment} was not reset: {what}")]
    ResetRefused {
        /// The deployment.
        deployment: DeploymentName,
        /// The reason.
        what: String,
    },
    /// A worker's request doesn't fit the queue.
    #[error("queue refused: {0}")]
    QueueRefused(String),
    /// The replay can't be made as requested, or could not continue.
    #[error("replay refused: {0}")]
    ReplayRefused(String),
    /// The request is invalid for these dead letters. Nothing was changed.
    #[error("dead letters refused: {0}")]
    LettersRefused(String),
    /// Tracking more redriven or purged dead letters would take too much memory.
    #[error(
        "too many redriven or purged dead letters to track; shorten the retention of their topics, so that old ones expire"
    )]
    LettersFull,
    /// A request to delay a record or change a cron entry is invalid. Nothing was changed.
    #[error("{0}")]
    ScheduleRefused(String),
    /// The backup can't be made as requested. Nothing was changed.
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
    /// A router refused a record of the batch, or failed on it.
    #[error("router {deployment} refused record {index}: {reason}: {detail}")]
    RouterRefused {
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
    /// A subscription names a deployment that is no filter, or not one of its topic.
    #[error("filter {deployment} can't be used: {what}")]
    FilterUnusable {
        /// The filter.
        deployment: DeploymentName,
        /// The reason.
        what: String,
    },
    /// A subscription's expression can't be compiled.
    #[error("bad expression: {0}")]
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
    #[error("the batch at offset {base} can't be read: {error}")]
    Unreadable {
        /// Its first offset.
        base: Offset,
        /// The decoding error.
        error: logmill_model::Error,
    },
    /// The partition is full and rejects new records. Nothing was written.
    #[error(
        "topic full: partition {partition} of {topic} has {bytes} bytes, and its limit is {max}; produce again after retention has removed records, or raise the limit with `logmill topic alter {topic} --retention-bytes`"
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
    },
    /// The commit was rejected. Nothing was written.
    #[error(transparent)]
    Refused(Refusal),
    /// The disk is full. Nothing was written. Writes resume when there is space.
    #[error("{}", Refusal::DiskFull)]
    DiskFull,
    /// The requested offsets are lost.
    #[error("{0}; read on from {to}, or restore from a backup", to = .0.to)]
    CorruptRange(CorruptRange),
    /// The requested data is corrupt on disk.
    #[error(transparent)]
    Corrupt(logmill_log::Error),
    /// Internal records that the request may depend on are corrupt on disk.
    #[error("{0}")]
    Quarantined(String),
    /// The broker stopped with the commit in flight. It was written entirely or not at all.
    #[error(
        "outcome unknown: the broker stopped before the commit was durable; read back to check"
    )]
    Unknown,
    /// A task of the broker has panicked.
    #[error("internal error: {0}; see the broker's log")]
    Panicked(&'static str),
    /// The broker is shutting down.
    #[error("the broker is shutting down; connect again when it is back")]
    ShuttingDown,
    /// An internal record cannot be decoded: it is invalid, or a newer broker wrote it.
    #[error(
        "the internal record at or after offset {offset} of {partition} can't be read: {source}; start a newer broker, or restore the data directory from a backup"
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
    Wasm(#[from] logmill_wasm::Error),
    /// A file of the data directory cannot be read or written.
    #[error("{what}: {source}")]
    Io {
        /// The failed operation, including the path.
        what: String,
        /// The underlying error.
        source: std::io::Error,
    },
}

impl From<logmill_log::Error> for Error {
    fn from(error: logmill_log::Error) -> Self {
        match error {
            logmill_log::Error::OutOfRange { asked, start, end, .. } => {
                Self::OffsetOutOfRange { asked, start, end }
            }
            logmill_log::Error::Interrupted => Self::ShuttingDown,
            logmill_log::Error::BackupRefused(what) => Self::Backup(what),
            logmill_log::Error::ObjectDamaged { name } => modules::damaged(&name),
            error if error.is_corrupt() => Self::Corrupt(error),
            other => Self::Log(other),
        }
    }
}

impl Error {
    /// The corruption that caused this error, if any.
    pub(crate) fn corrupt(&self) -> Option<&dyn fmt::Display> {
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
                | Self::NoFirstShard
                | Self::NoAnswer(_)
                | Self::TopicFull { .. }
                | Self::DiskFull
                | Self::Refused(Refusal::TooManyKeys(_) | Refusal::Moving(_))
        ) || self.is_overtaken()
    }

    /// Whether the commit conflicted with a concurrent change to internal state.
    #[must_use]
    pub fn is_overtaken(&self) -> bool {
        match self {
            Self::Refused(Refusal::EndMoved { partition, .. }) => partition.topic.is_internal(),
            Self::Refused(Refusal::StaleRevision(_)) => true,
            _ => false,
        }
    }

    /// Whether it is certain that nothing was changed.
    #[must_use]
    pub fn has_no_side_effects(&self) -> bool {
        !matches!(
            self,
            Self::Unknown | Self::NoStore | Self::Log(_) | Self::Io { .. } | Self::Panicked(_)
        )
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::DiskFull => Self::DiskFull,
            other => Self::Refused(other),
        }
    }
}

/// The only mapping to error codes. Each protocol maps the codes to its own.
impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        let code = match &error {
            Error::Invalid(error) => return error.clone().into(),
            Error::OtherShard { .. } => ErrorCode::OtherShard,
            Error::NameTaken { name: PlacedName::Topic(_), .. } => ErrorCode::TopicExists,
            Error::NameTaken { .. } => ErrorCode::DeploymentRefused,
            Error::NoFirstShard | Error::NoAnswer(_) => ErrorCode::NotOwner,
            Error::UnknownTopic(_) => ErrorCode::UnknownTopic,
            Error::TopicExists(_) => ErrorCode::TopicExists,
            Error::TopicInUse { .. } | Error::KeysMove { .. } => ErrorCode::TopicInUse,
            Error::PartitionCount { .. }
            | Error::FewerPartitions { .. }
            | Error::ShardNumber { .. } => ErrorCode::BadRequest,
            Error::UnknownPartition { .. } => ErrorCode::UnknownPartition,
            Error::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
            Error::TopicFull { .. } => ErrorCode::TopicFull,
            Error::UnknownDeployment(_) => ErrorCode::UnknownDeployment,
            Error::UnknownModule(_) => ErrorCode::UnknownModule,
            Error::ModuleRefused(_) => ErrorCode::ModuleRefused,
            Error::DeploymentRefused(_) | Error::FilterUnusable { .. } => {
                ErrorCode::DeploymentRefused
            }
            Error::Member(MemberError::OtherProtocol | MemberError::Full) => ErrorCode::BadRequest,
            Error::Member(_) => ErrorCode::NotMember,
            Error::Forbidden { .. } => ErrorCode::Forbidden,
            Error::ConfirmationRequired { .. } => ErrorCode::ConfirmationRequired,
            Error::UnknownGroup(_) => ErrorCode::UnknownGroup,
            Error::GroupInUse(_) => ErrorCode::GroupInUse,
            Error::QuotaExceeded { .. } => ErrorCode::QuotaExceeded,
            Error::OffsetOfMany { .. }
            | Error::BadExpression(_)
            | Error::InvalidParameter(_)
            | Error::TokenRefused(_)
            | Error::Secret(_)
            | Error::Backup(_)
            | Error::NoCluster
            | Error::QueueRefused(_)
            | Error::ReplayRefused(_)
            | Error::ScheduleRefused(_)
            | Error::ResetRefused { .. }
            | Error::MoveRefused { .. }
            | Error::LettersRefused(_) => ErrorCode::BadRequest,
            Error::LettersFull => ErrorCode::Overloaded,
            Error::RouterNotReady { .. } => ErrorCode::RouterNotReady,
            Error::RouterRefused { .. } => ErrorCode::RouterRefused,
            Error::FilterFailed { .. } | Error::TooSlow { .. } => ErrorCode::FilterFailed,
            Error::FilterNotReady { .. } => ErrorCode::FilterNotReady,
            Error::Refused(refusal) => refusal_code(refusal),
            Error::DiskFull => ErrorCode::DiskFull,
            Error::CorruptRange(_)
            | Error::Corrupt(_)
            | Error::Unreadable { .. }
            | Error::Quarantined(_) => ErrorCode::Corrupt,
            Error::Unknown | Error::NoStore => ErrorCode::Unknown,
            Error::ShuttingDown => ErrorCode::ShuttingDown,
            Error::Log(_)
            | Error::UnreadableState { .. }
            | Error::Wasm(_)
            | Error::Io { .. }
            | Error::Panicked(_) => {
                tracing::warn!(%error, "a request failed with an internal error");
                ErrorCode::Internal
            }
        };
        let index = match &error {
            Error::RouterRefused { index, .. } => Some(*index),
            Error::OtherShard { shard, .. } => Some(shard.0.into()),
            _ => None,
        };
        Self {
            retryable: error.is_retryable(),
            no_side_effects: error.has_no_side_effects(),
            ..Self::new(code, error.to_string()).at_record(index)
        }
    }
}

fn refusal_code(refusal: &Refusal) -> ErrorCode {
    match refusal {
        Refusal::NoSuchPartition(_) => ErrorCode::UnknownPartition,
        Refusal::Moving(_) => ErrorCode::NotOwner,
        Refusal::Full { .. } => ErrorCode::TopicFull,
        Refusal::EndMoved { partition, .. } if !partition.topic.is_internal() => {
            ErrorCode::EndMoved
        }
        Refusal::EndMoved { .. } | Refusal::StaleRevision(_) => ErrorCode::Overloaded,
        Refusal::TooLarge { .. } | Refusal::TooManyAppends { .. } => ErrorCode::BatchTooLarge,
        Refusal::DiskFull => ErrorCode::DiskFull,
        Refusal::Invalid { .. } => ErrorCode::BadRequest,
        Refusal::TooManyKeys(_) => ErrorCode::Overloaded,
        Refusal::DuplicateKeys { .. }
        | Refusal::Duplicate(_)
        | Refusal::ExpiredDuplicate { .. } => ErrorCode::Duplicate,
        Refusal::SequenceGap { .. } => ErrorCode::SequenceGap,
        Refusal::Fenced { .. } => ErrorCode::Fenced,
        Refusal::UnknownProducer(_) => ErrorCode::UnknownProducer,
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::limits;

    use super::*;

    #[test]
    fn each_fault_of_a_batch_has_its_code_and_names_its_record() {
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
    fn a_fault_keeps_the_engines_hints_on_retries_and_side_effects() {
        for error in [Error::Unknown, Error::ShuttingDown] {
            let hints = (error.is_retryable(), error.has_no_side_effects());
            let fault = Fault::from(error);
            assert_eq!((fault.retryable, fault.no_side_effects), hints);
        }
    }
}
