//! Log stores: opening a log, and the interfaces for its background maintenance.
//!
//! An *entry* is the log's record of one commit, and is numbered by its commit sequence number
//! (CSN). *Objects* are files that are stored next to the log, such as modules and snapshots. The
//! *cleaner* reclaims space by removing files or rewriting them into *segments*, and records each
//! change in the internal topic `_segments`. The *host* is the engine that uses the log.

mod journal;
mod memory;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use logmill_model::internal::SegmentsRecord;
use logmill_model::{
    ClusterId, Csn, DiskUsage, Epoch, Offset, PartitionId, ShardId, Timestamp, TopicId,
    TransactionIndex,
};
use logmill_task::TaskFuture;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::backup::Copied;
use crate::traits::{BackupRequest, Checkpoint, not_shared};
use crate::{ExpectedState, Log, LogFuture, LogWriter, Objects, OnFatal};

pub use journal::JournalStore;
pub use memory::MemoryStore;

/// Storage for a log and its objects, such as a data directory or memory.
pub trait LogStore: fmt::Debug + Send + Sync {
    /// Returns the objects that are stored next to the log. They can be read before the log is
    /// open.
    fn objects(&self) -> Arc<dyn Objects>;

    /// Becomes the owner of the log and recovers it. `on_fatal` receives the failure that stops it.
    ///
    /// # Errors
    /// [`Error::Locked`](crate::Error::Locked) if another broker owns it; other errors if the log
    /// cannot be served or is not the expected one. Nothing is changed in these cases.
    fn open(&self, expected: ExpectedState, on_fatal: OnFatal) -> LogFuture<'_, OpenLog>;

    /// Whether the log is in an object store, where another machine may open it next.
    fn is_shared(&self) -> bool {
        false
    }

    /// Copies the contents that [`Log::checkpoint`] preserved to an empty backup directory. This
    /// works whichever broker owns the log.
    ///
    /// # Errors
    /// The same as for [`Log::back_up`].
    fn export(&self, _checkpoint: Checkpoint, _request: BackupRequest) -> LogFuture<'_, Copied> {
        not_shared()
    }

    /// Deletes the contents that [`Log::checkpoint`] preserved for a backup, so that their space is
    /// reclaimed before they expire.
    ///
    /// # Errors
    /// If the store fails.
    fn discard(&self, _checkpoint: Checkpoint) -> LogFuture<'_, ()> {
        not_shared()
    }

    /// The free space in bytes; `None` if it is unknown.
    fn free_bytes(&self) -> Option<u64>;

    /// Measures the store's disk usage. `log_bytes` is the size of the log's entries, which tells
    /// how much of its files is only preallocated. Scans the whole store, which may be slow.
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
    /// The epoch of this run: a counter that increases by one each time that the log is opened.
    pub epoch: Epoch,
    /// The CSN of the newest entry; 0 in an empty log.
    pub last_csn: Csn,
    /// The time of the newest entry.
    pub last_time: Timestamp,
    /// Whether the previous broker exited without closing the log.
    pub unclean: bool,
    /// Whether this is the first start on a copy of a standalone broker's backup.
    pub is_restored: bool,
}

/// Background maintenance of a log: reclaims space and scrubs for corruption.
pub trait LogMaintenance: fmt::Debug + Send {
    /// Subscribes to the cleaner's counters and backlog.
    fn watch(&self) -> watch::Receiver<CleanerStats>;

    /// Connects the log to its host, and returns the task for the host to run.
    fn attach(self: Box<Self>, host: Arc<dyn LogHost>) -> MaintenanceTask;
}

/// A function that runs a log's maintenance until the token is canceled. It propagates the panics
/// of its threads, and can be called again after a panic.
pub type MaintenanceTask = Box<dyn Fn(CancellationToken) -> TaskFuture<'static, ()> + Send + Sync>;

/// The engine services that log maintenance needs.
pub trait LogHost: Send + Sync {
    /// Commits records to the internal topic `_segments`, through the same path as any other
    /// commit.
    fn commit(&self, records: Vec<SegmentsRecord>) -> TaskFuture<'_, Result<(), NotCommitted>>;

    /// Commits a checkpoint of the producers' state, so that recovery no longer needs the envelopes
    /// of earlier entries to rebuild it.
    fn checkpoint(&self) -> TaskFuture<'_, Result<(), NotCommitted>>;

    /// The CSN up to which the state of producers is durably saved. The cleaner must not change
    /// later entries, since recovery derives the rest of that state from them.
    fn checkpointed_csn(&self) -> Csn;

    /// The current time, for computing the ages of records. It is the Unix epoch while the broker
    /// does not trust the wall clock, so that nothing expires.
    fn confirmed_now(&self) -> Timestamp;

    /// Returns a predicate for whether a partition is compacted by key, under the topic policies
    /// that apply now.
    fn compacted(&self) -> Box<dyn Fn(PartitionId) -> bool>;

    /// Returns the current rules for when compaction may remove records, and when it must.
    fn compaction_rules(&self) -> CompactionRules;

    /// Returns a receiver that is notified whenever a topic's policy has changed.
    fn policies(&self) -> watch::Receiver<()>;
}

/// The rules for when compaction may remove superseded records, and when it must.
#[derive(Debug, Clone)]
pub struct CompactionRules {
    /// The time from which all records of the internal topic `_state` are retained, so that replays
    /// can reconstruct the past state of modules.
    pub state_since: StateHistory,
    /// The compaction settings of the topics that override the defaults.
    pub topics: BTreeMap<TopicId, CompactionTimes>,
    /// For each partition that has readers whom compaction waits for, the first offset that one of
    /// them has yet to process. Tombstones from there on are retained, whatever their age.
    pub first_unprocessed: BTreeMap<PartitionId, Offset>,
    /// The open and the aborted transactions.
    pub transactions: TransactionIndex,
    /// The CSN of the newest entry that `transactions` reflects. Batches of later entries may be in
    /// open transactions that it does not list.
    pub transactions_csn: Csn,
}

impl CompactionRules {
    /// Whether the readers of a partition have processed all offsets before `end`.
    pub(crate) fn is_processed(&self, partition: PartitionId, end: Offset) -> bool {
        self.first_unprocessed.get(&partition).is_none_or(|first| end <= *first)
    }

    /// Returns the compaction settings of a topic.
    pub(crate) fn times_of(&self, topic: TopicId) -> CompactionTimes {
        self.topics.get(&topic).copied().unwrap_or_default()
    }
}

impl From<Timestamp> for CompactionRules {
    /// Creates the rules for a log without transactions or topic settings, which retains all
    /// records of `_state` from `state_since` on.
    fn from(state_since: Timestamp) -> Self {
        Self {
            state_since: state_since.into(),
            topics: BTreeMap::new(),
            first_unprocessed: BTreeMap::new(),
            transactions: TransactionIndex::default(),
            transactions_csn: Csn(u64::MAX),
        }
    }
}

/// The compaction settings of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CompactionTimes {
    /// The minimum age of a record for compaction, in milliseconds. A younger record is retained,
    /// and supersedes no other.
    pub min_lag_ms: u64,
    /// The time in milliseconds within which superseded records and expired tombstones are removed,
    /// approximately, however little space that reclaims. `None` for no deadline.
    pub max_lag_ms: Option<u64>,
    /// How long tombstones are retained, in milliseconds; `None` for the log's default.
    pub tombstones_kept_ms: Option<u64>,
    /// The time from which an unfinished repair needs all records, if one does. They are treated
    /// like those that are younger than `min_lag_ms`.
    pub held_since: Option<Timestamp>,
}

/// For each partition of the internal topic `_state`, the time after which compaction retains all
/// of its records.
#[derive(Debug, Clone)]
pub struct StateHistory {
    /// The time for partitions that are not in `by_partition`.
    pub default: Timestamp,
    pub by_partition: BTreeMap<PartitionId, Timestamp>,
}

impl StateHistory {
    /// The time after which all records of `partition` are retained.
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
    /// The number of completed cleaner jobs, including scans of compacted topics.
    pub jobs: u64,
    /// The number of failed cleaner jobs, including those whose records in `_segments` were
    /// rejected.
    pub failed_jobs: u64,
    /// The bytes that the cleaner has read and written.
    pub bytes: u64,
    /// The number of files that the cleaner has deleted or rewritten.
    pub files_removed: u64,
    /// The size in bytes of the deleted and rewritten files, minus the size of the segments that
    /// replace them.
    pub reclaimed_bytes: u64,
    /// The number of segments that the cleaner has written.
    pub segments: u64,
    /// The bytes that the cleaner could still reclaim, as of the last time that it planned its
    /// jobs.
    pub backlog_bytes: u64,
}
