//! The errors of reads and commits, and their mapping to the error codes of the wire protocol.

use std::fmt;

use logmill_catalog::{Catalog, Error as CatalogError};
use logmill_model::{DeploymentName, Offset, PartitionId, ShardId, StartPosition, TopicName};
use logmill_task::{Canceled, TaskError};
use logmill_wire::{ErrorCode, Fault};

use crate::corrupt::without_location;
use crate::{CorruptRange, Rejection, TransactionError};

/// The reason why a read or a commit has failed. Its message is meant for operators, and may name
/// files and buckets; use [`redacted`](Self::redacted) for all other clients.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A topic or deployment does not exist, or its definition does not allow the request.
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    /// The cluster's object store is not responding. The request may have taken effect.
    #[error(
        "the cluster's store is not responding; the broker resumes when it recovers, so check whether the request took effect and retry"
    )]
    NoStore,
    /// The request concerns a resource in another shard, and must be sent there.
    #[error("{name} is in shard {shard}; connect to that shard")]
    OtherShard {
        /// The resource, such as `topic orders`.
        name: String,
        /// The shard that has the resource.
        shard: ShardId,
    },
    /// A request to another shard has failed.
    #[error("a request to shard {shard} has failed: {cause}")]
    ShardUnavailable {
        /// The shard that the request was sent to.
        shard: ShardId,
        /// The code of the error that the shard returned, or that the connection to it failed with.
        code: ErrorCode,
        /// The message of that shard's error, or of the connection's.
        cause: String,
    },
    /// This shard's catalog may be outdated, because it has yet to get the current one from the
    /// controller shard.
    #[error("this shard is waiting for the catalog from shard 0; try again")]
    NoController,
    /// The topic exists, but has no partition with the requested number.
    #[error("partition {partition} does not exist; topic {topic} has partitions 0 to {last}", last = .partitions - 1)]
    UnknownPartition {
        topic: TopicName,
        /// The number of the requested partition.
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
        /// The partition's durable end offset.
        end: Offset,
    },
    /// A read was tried several times, and each time the broker forgot an aborted transaction
    /// meanwhile, so that the read might have returned its records.
    #[error(
        "the read was repeatedly interrupted by the cleanup of aborted transactions; try again"
    )]
    ReadInterrupted,
    /// The earlier outputs that a replay has to compare with are not readable yet.
    #[error(
        "earlier outputs are not forwarded yet, or are behind an open transaction; try again later"
    )]
    OutputsPending,
    /// A committed repair has yet to write or forward some of its corrections for this topic.
    #[error("a repair is still writing the corrections of {0}; try again later")]
    CorrectionsPending(TopicName),
    /// The module state of this deployment did not become readable in time, because it is being
    /// loaded or rebuilt.
    #[error("the state of {0} is being loaded or rebuilt; try again later")]
    StateNotReady(DeploymentName),
    /// A topic has used up its share of the memory budget for delivery. It may be a topic that a
    /// binding copies to, which the client may not know, so the message does not name it.
    #[error(
        "the topic has reached its share of the memory for delayed records and aborted transactions; try again later, or raise `logmill serve --delivery-memory`"
    )]
    DeliveryMemory,
    /// The backup request is invalid. Nothing was changed.
    #[error("backup failed: {0}")]
    Backup(String),
    /// A stored batch has the right checksum, but its records do not match its header.
    #[error("cannot read the batch at offset {base}: {error}")]
    Unreadable {
        /// The first offset of the batch.
        base: Offset,
        /// The decoding error.
        error: logmill_model::Error,
    },
    /// The partition is full and rejects new records. Nothing was written.
    #[error(
        "topic full: partition {partition} of {topic} has {bytes} bytes, and its limit is {max}; {wait}raise the limit with `logmill topic alter {topic} --retention-bytes SIZE`, or remove the oldest records with `logmill topic alter {topic} --on-full drop-oldest --on-unprocessed drop`",
        wait = advice_when_full(.frees_space)
    )]
    TopicFull {
        topic: TopicName,
        /// The number of the full partition.
        partition: u32,
        /// The partition's size in bytes, including commits in flight.
        bytes: u64,
        /// The partition's size limit, in bytes.
        max: u64,
        /// Whether waiting may free space: the topic removes old records, or processed ones.
        frees_space: bool,
    },
    /// A queue on the topic has reached the length at which it rejects records. Nothing was written.
    #[error(
        "topic full: a queue on {topic} has reached its maximum length of {max}; wait for its workers, or raise the limit with `logmill queue create QUEUE --max-length N`"
    )]
    QueueFull {
        topic: TopicName,
        /// The queue's maximum length, in records per partition.
        max: u64,
    },
    /// The commit was rejected. Nothing was written.
    #[error(transparent)]
    Rejected(Rejection),
    /// The disk is full. Nothing was written. Writes resume when there is space.
    #[error("{}", Rejection::DiskFull)]
    DiskFull,
    /// The requested offsets cannot be read, because their file is damaged.
    #[error("{0}; resume from offset {to}, or restore from a backup", to = .0.to)]
    CorruptRange(CorruptRange),
    /// The cache of a module's state has failed, or is being rebuilt. Nothing is lost.
    #[error("the module's state is unavailable: {0}")]
    StateUnavailable(String),
    /// The log was restored from a backup, and has not been released.
    #[error(
        "the broker was restored from a backup, and is held until an operator runs `logmill release`"
    )]
    Held,
    /// The requested data is corrupt on disk.
    #[error(transparent)]
    Corrupt(logmill_log::Error),
    /// The request may depend on internal records that are corrupt on disk, so it is not served
    /// until an operator accepts the loss. Has the explanation.
    #[error("{0}")]
    Quarantined(String),
    /// The broker stopped with the commit in flight. It was written entirely or not at all.
    #[error(
        "outcome unknown: the broker stopped before the commit was durable; check whether it was applied"
    )]
    Unknown,
    /// A task of the broker has panicked. The text names the task, or what it failed to do.
    #[error("internal error ({0}); see the broker's log")]
    Panicked(&'static str),
    /// The broker is shutting down.
    #[error("the broker is shutting down; reconnect after it restarts")]
    ShuttingDown,
    /// An internal record cannot be decoded.
    #[error(
        "cannot read the internal record at or after offset {offset} of {partition}: {source}; restore the data directory from a backup"
    )]
    UnreadableState {
        /// The partition of the internal topic.
        partition: PartitionId,
        /// The first offset of the batch that has the record.
        offset: Offset,
        /// The decoding error.
        source: logmill_model::Error,
    },
    /// The log cannot be read or written.
    #[error(transparent)]
    Log(logmill_log::Error),
    /// A file of the data directory cannot be read or written.
    #[error("{what}: {source}")]
    Io {
        /// The failed operation, including the path.
        what: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// A secret cannot be encrypted or decrypted.
    #[error(transparent)]
    Secret(#[from] crate::SecretsKeyError),
    /// The stored module at this path does not match its digest.
    #[error("module refused: {0} is damaged; upload the module again")]
    DamagedModule(String),
    /// A replay cannot start at the requested position, because compaction may have removed the
    /// module's state of that time. Has the earliest position at which it can.
    #[error("the module's state at that position is no longer known; begin at {0} or later")]
    StateCompacted(StartPosition),
}

fn removal_hint(asked: &Offset, start: &Offset) -> &'static str {
    if asked < start {
        " (earlier records were removed: by retention, or once processed if the topic has remove_processed, as that of an AMQP queue or an SNS subscription of a URL does)"
    } else {
        ""
    }
}

fn advice_when_full(frees_space: &bool) -> &'static str {
    if *frees_space {
        "produce again once its oldest records are processed or have expired, "
    } else {
        "it has no retention time, so it stays full: "
    }
}

impl From<Canceled> for Error {
    fn from(_: Canceled) -> Self {
        Self::ShuttingDown
    }
}

impl From<TaskError> for Error {
    fn from(error: TaskError) -> Self {
        match error {
            TaskError::Panicked(task) => Self::Panicked(task),
            TaskError::Canceled(canceled) => canceled.into(),
        }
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
            logmill_log::Error::ObjectDamaged { name } => Self::DamagedModule(name),
            error if error.is_corrupt() => Self::Corrupt(error),
            other => Self::Log(other),
        }
    }
}

impl Error {
    /// Converts an error of a read from the log. If offsets are damaged, the result has the name of
    /// their topic instead of its ID.
    pub(crate) fn from_read(error: logmill_log::Error, catalog: &Catalog) -> Self {
        let name = |topic| catalog.display_topic(topic);
        CorruptRange::from_log_error(error, name).map_or_else(Self::from, Self::CorruptRange)
    }

    /// Returns the error's message without the paths of files and the URLs of buckets, for clients
    /// that are not operators.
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
            _ => return without_location(&self.to_string()),
        };
        format!("{what}; see the broker's log")
    }

    /// Returns the description of the damaged data that caused this error, if that was the cause.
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
            Self::ShuttingDown
                | Self::OtherShard { .. }
                | Self::NoController
                | Self::ShardUnavailable { .. }
                | Self::ReadInterrupted
                | Self::OutputsPending
                | Self::CorrectionsPending(_)
                | Self::StateNotReady(_)
                | Self::TopicFull { .. }
                | Self::QueueFull { .. }
                | Self::DiskFull
                | Self::DeliveryMemory
                | Self::StateUnavailable(_)
                | Self::Rejected(
                    Rejection::TooManyKeys
                        | Rejection::Backlog(_)
                        | Rejection::BindingNotReady { .. }
                )
        ) || self.is_conflict()
    }

    /// Whether a commit was rejected because the internal state that it was planned from has
    /// changed. It can be planned and tried again.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        match self {
            Self::Rejected(Rejection::EndMoved { partition, .. }) => partition.topic.is_internal(),
            Self::Rejected(Rejection::StaleRevision(_)) => true,
            _ => false,
        }
    }

    /// Whether a commit was rejected because it required an end offset in a user's topic, and that
    /// partition ends elsewhere.
    #[must_use]
    pub fn is_end_moved(&self) -> bool {
        matches!(self, Self::Rejected(Rejection::EndMoved { .. })) && !self.is_conflict()
    }

    /// Returns whether the failed request is certain to have changed nothing.
    #[must_use]
    pub fn has_no_side_effects(&self) -> bool {
        !matches!(
            self,
            Self::Unknown | Self::NoStore | Self::Log(_) | Self::Io { .. } | Self::Panicked(_)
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

/// Converts an error for a client. The message is [redacted](Error::redacted).
impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        let code = match error {
            Error::Catalog(error) => return error.into(),
            Error::Invalid(error) => return error.into(),
            Error::OtherShard { .. } => ErrorCode::OtherShard,
            Error::NoController => ErrorCode::NotOwner,
            Error::UnknownPartition { .. } => ErrorCode::UnknownPartition,
            Error::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
            Error::TopicFull { .. } | Error::QueueFull { .. } => ErrorCode::TopicFull,
            Error::OutputsPending
            | Error::CorrectionsPending(_)
            | Error::StateNotReady(_)
            | Error::StateUnavailable(_)
            | Error::Held
            | Error::ReadInterrupted
            | Error::ShardUnavailable { .. } => ErrorCode::Unavailable,
            Error::DamagedModule(_) => ErrorCode::ModuleRejected,
            Error::Backup(_) | Error::Secret(_) | Error::StateCompacted(_) => ErrorCode::BadRequest,
            Error::DeliveryMemory => ErrorCode::Overloaded,
            Error::Rejected(ref rejection) => rejection_code(rejection),
            Error::DiskFull => ErrorCode::DiskFull,
            Error::CorruptRange(_)
            | Error::Corrupt(_)
            | Error::Unreadable { .. }
            | Error::Quarantined(_) => ErrorCode::Corrupt,
            Error::Unknown | Error::NoStore => ErrorCode::Unknown,
            Error::ShuttingDown => ErrorCode::ShuttingDown,
            Error::Log(_)
            | Error::UnreadableState { .. }
            | Error::Io { .. }
            | Error::Panicked(_) => {
                tracing::warn!(%error, "request failed with an internal error");
                ErrorCode::Internal
            }
        };
        let index = match error {
            Error::OtherShard { shard, .. } => Some(shard.0.into()),
            _ => None,
        };
        Self {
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
        Rejection::Full { .. } | Rejection::QueueFull { .. } => ErrorCode::TopicFull,
        Rejection::EndMoved { partition, .. } if !partition.topic.is_internal() => {
            ErrorCode::EndMoved
        }
        Rejection::EndMoved { .. } | Rejection::StaleRevision(_) | Rejection::Late => {
            ErrorCode::Overloaded
        }
        Rejection::TooLarge { .. } | Rejection::TooManyAppends { .. } => ErrorCode::BatchTooLarge,
        Rejection::DiskFull => ErrorCode::DiskFull,
        Rejection::Invalid { .. } => ErrorCode::BadRequest,
        Rejection::TooManyKeys | Rejection::Backlog(_) => ErrorCode::Overloaded,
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
        let errors: [(Error, &str); 7] = [
            (io.into(), "I/O error (permission denied); see the broker's log"),
            (LogError::Fenced { place: path() }.into(), "is unavailable"),
            (LogError::Corrupt { path: path(), position: 9, what: path() }.into(), "is corrupt"),
            (Error::Io { what: path(), source: denied() }, "permission denied"),
            (Error::Quarantined(format!("corrupt: {range}: more")), "to 2 (exclusive): more"),
            (Error::StateUnavailable(range.to_string()), "t/0 is corrupt from offset 1 to 2"),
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
