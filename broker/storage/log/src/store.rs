//! Log stores: opening a log, and the interfaces for its background maintenance.

mod journal;
mod memory;

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;

use logmill_model::internal::SegmentsRecord;
use logmill_model::{
    BackupReport, ClusterId, Csn, DiskUsage, Epoch, PartitionId, ShardId, Timestamp, TopicId,
    TransactionIndex,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::traits::{BackupRequest, Checkpoint, not_shared};
use crate::{ExpectedState, Log, LogFuture, LogWriter, Objects, OnFatal};

pub use journal::JournalStore;
pub use memory::MemoryStore;

/// The future of a task; it can't fail.
pub type TaskFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Storage for a log and its objects, such as a data directory or memory.
pub trait LogStore: fmt::Debug + Send + Sync {
    /// The objects next to the log. They can be read before it is open.
    fn objects(&self) -> Arc<dyn Objects>;

    /// Becomes the owner of the log and recovers it. `on_fatal` receives the failure that stops it.
    ///
    /// # Errors
    /// [`Error::Locked`](crate::Error::Locked) if another broker owns it; other errors if the log
    /// cannot be served or is not the expected one. Nothing is changed in these cases.
    fn open(&self, expected: ExpectedState, on_fatal: OnFatal) -> LogFuture<'_, OpenLog>;

    /// Whether another machine may open the log next.
    fn is_shared(&self) -> bool {
        false
    }

    /// Copies a [checkpoint](Log::checkpoint) to an empty directory, whichever broker owns the log.
    ///
    /// # Errors
    /// Those of [`Log::back_up`].
    fn export(
        &self,
        _checkpoint: Checkpoint,
        _request: BackupRequest,
    ) -> LogFuture<'_, BackupReport> {
        not_shared()
    }

    /// Deletes a checkpoint, so that its space is reclaimed before it expires.
    ///
    /// # Errors
    /// If the store fails.
    fn discard(&self, _checkpoint: Checkpoint) -> LogFuture<'_, ()> {
        not_shared()
    }

    /// The free space in bytes; `None` if it is unknown.
    fn free_bytes(&self) -> Option<u64>;

    /// The disk usage, of which `log_bytes` are log entries. Scans the whole store, which may be
    /// slow.
    fn disk_usage(&self, log_bytes: u64) -> LogFuture<'_, DiskUsage>;
}

/// A newly opened log that has not been written to yet.
#[derive(Debug)]
pub struct OpenLog {
    pub log: Arc<dyn Log>,
    pub writer: Box<dyn LogWriter>,
    pub maintenance: Box<dyn LogMaintenance>,
    pub recovered: Recovered,
}

/// The result of recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recovered {
    pub cluster: ClusterId,
    pub shard: ShardId,
    /// The epoch of this run, one above the previous one.
    pub epoch: Epoch,
    /// The newest entry; 0 in an empty log.
    pub last_csn: Csn,
    /// Its time.
    pub last_time: Timestamp,
    /// Whether the previous broker exited without closing the log.
    pub unclean: bool,
    /// Whether this is the first start on a copy of a standalone broker's backup.
    pub is_restored: bool,
}

/// Background maintenance of a log: reclaims space and scrubs for corruption.
pub trait LogMaintenance: fmt::Debug + Send {
    /// Subscribes to the progress and the backlog.
    fn watch(&self) -> watch::Receiver<CleanerStats>;

    /// Connects the log to its host, and returns the task for the host to run.
    fn attach(self: Box<Self>, host: Arc<dyn LogHost>) -> MaintenanceTask;
}

/// Runs a log's maintenance until the token is canceled. It passes on the panics of its threads, and can be
/// called again after one.
pub type MaintenanceTask = Box<dyn Fn(CancellationToken) -> TaskFuture<'static, ()> + Send + Sync>;

/// The engine services that log maintenance needs.
pub trait LogHost: Send + Sync {
    /// Commits records to `_segments`, like any other change.
    fn commit(&self, records: Vec<SegmentsRecord>) -> TaskFuture<'_, Result<(), NotCommitted>>;

    /// Commits a checkpoint of the producer state, so that recovery needs no earlier entries for
    /// it.
    fn checkpoint(&self) -> TaskFuture<'_, Result<(), NotCommitted>>;

    /// All views durably include the entries up to this one. Later ones must stay as they are.
    fn checkpointed_csn(&self) -> Csn;

    /// The time of the newest entry, or a little earlier.
    fn confirmed_now(&self) -> Timestamp;

    /// Whether a partition needs only the last value of each key, by the current policies.
    fn compacted(&self) -> Box<dyn Fn(PartitionId) -> bool>;

    /// When the records of compacted partitions may be removed, and when they must be.
    fn compaction_rules(&self) -> CompactionRules;

    /// Notified when a topic's policy has changed.
    fn policies(&self) -> watch::Receiver<()>;
}

/// When the records of compacted partitions may be removed, and when they must be.
#[derive(Debug, Clone)]
pub struct CompactionRules {
    /// Newer records of `_state` are all retained, so that replays can reconstruct past state.
    pub state_since: StateHistory,
    /// The topics that have their own times.
    pub topics: BTreeMap<TopicId, CompactionTimes>,
    /// The open and the aborted transactions.
    pub transactions: TransactionIndex,
    /// The newest entry that `transactions` includes. Later batches may be in open transactions.
    pub transactions_csn: Csn,
}

impl From<Timestamp> for CompactionRules {
    /// The rules of a log without transactions or topic settings, with `_state` since this time.
    fn from(state_since: Timestamp) -> Self {
        Self {
            state_since: state_since.into(),
            topics: BTreeMap::new(),
            transactions: TransactionIndex::default(),
            transactions_csn: Csn(u64::MAX),
        }
    }
}

/// The compaction settings of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CompactionTimes {
    /// A younger record is retained, and supersedes no other.
    pub min_lag_ms: u64,
    /// Superseded records and expired tombstones are removed within about this time, however
    /// little space that reclaims.
    pub max_lag_ms: Option<u64>,
    /// How long tombstones are retained; `None` for the log's default.
    pub tombstones_kept_ms: Option<u64>,
}

/// For each partition of `_state`, the time after which all of its records are retained.
#[derive(Debug, Clone)]
pub struct StateHistory {
    /// The time for partitions that are not listed.
    pub default: Timestamp,
    pub by_partition: BTreeMap<PartitionId, Timestamp>,
}

impl StateHistory {
    pub(crate) fn since(&self, partition: PartitionId) -> Timestamp {
        self.by_partition.get(&partition).copied().unwrap_or(self.default)
    }
}

impl From<Timestamp> for StateHistory {
    fn from(default: Timestamp) -> Self {
        Self { default, by_partition: BTreeMap::new() }
    }
}

/// Why a [`LogHost`] commit did not succeed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NotCommitted {
    /// The commit was rejected for the given reason. Nothing has changed.
    Rejected(String),
    /// The broker is stopping; only recovery can determine the outcome.
    Unknown,
}

/// The cleaner's counters since startup, and its backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CleanerStats {
    /// Completed jobs, including scans of compacted topics.
    pub jobs: u64,
    /// Failed jobs, including those whose records were rejected.
    pub failed_jobs: u64,
    /// Bytes read and written.
    pub bytes: u64,
    /// Files that were deleted or rewritten.
    pub files_removed: u64,
    /// The bytes of these files, minus those of the segments that replace them.
    pub reclaimed_bytes: u64,
    /// Segments that were written.
    pub segments: u64,
    /// Bytes that can be reclaimed, as of the last plan.
    pub backlog_bytes: u64,
}
