//! Limits of the sequencer, the views and the delivery core.

use std::time::Duration;

use logmill_model::limits::{BATCH_BYTES_MAX, COMMIT_BYTES, COMMIT_BYTES_MAX};

/// How much longer than configured the history of module state is retained, at most, in milliseconds.
pub(crate) const STATE_HISTORY_MARGIN_MS: u64 = 24 * 3_600_000;
/// In-flight commit bytes, across all proposers except lanes.
pub const PROPOSALS_BYTES_MAX: usize = 48 << 20;

/// In-flight commit bytes, across all lanes. A larger commit is in flight alone.
pub const MODULES_BYTES_MAX: usize = BATCH_BYTES_MAX;

/// Attempts at a catalog change that conflicts with concurrent changes.
pub const CATALOG_TRIES_MAX: usize = 16;

/// The memory that a parked or leased record is charged to the budget, in bytes. It covers the lane, the view and
/// a gateway. Failed attempts are included, so settling a record never needs more.
pub const OPEN_RECORD_BYTES: u64 = 400;

/// Parked and leased records from which a commit takes no further changes of them. Each has up to 300 bytes.
pub const OPEN_CHANGES_MAX: usize = 8192;

/// The due records among which a probe of a failing host is chosen.
pub(crate) const PROBE_CANDIDATES_MAX: usize = 10_000;

/// Backward resets of a lane that its cursor tells apart, at least 2. Each adds up to 80 bytes to every commit.
pub(crate) const PASSES_MAX: usize = 4;

/// Bytes of completed HTTP requests that a deployment keeps for traces and replays.
pub(crate) const SENT_REQUESTS_BYTES: u64 = 64 << 20;

/// The size of the audit log of a shard: about half a million changes.
pub(crate) const AUDIT_BYTES: u64 = if cfg!(test) { 4 << 10 } else { 256 << 20 };

/// Concurrent disk reads for subscriptions. Each holds a few MB until it is sent.
pub(crate) const READS_MAX: usize = 8;

/// Attempts at a read during which aborted ranges are removed. One cleanup removes them in up to two commits.
pub(crate) const READ_TRIES_MAX: usize = 4;

/// Bytes that recovery reads of an internal topic at once.
pub(crate) const RECOVERY_READ_BYTES: usize = 1 << 20;

/// Partitions whose start retention moves in one commit.
pub(crate) const STARTS_MAX: usize = 4096;

/// The longest time between two checks of the age of a topic's records, in milliseconds.
pub(crate) const AGE_CHECK_MS_MAX: u64 = 60_000;

/// Attempts at a dead-letter change that conflicts with concurrent changes.
pub const DEAD_LETTERS_TRIES_MAX: usize = 16;

/// Expired records of an internal topic that one commit deletes.
pub(crate) const EXPIRED_MAX: usize = 1024;

/// How long the idempotency key of a delayed record is kept after its delivery, in milliseconds.
pub(crate) const SCHEDULE_KEY_MS: u64 = 600_000;

/// How much the log grows from one snapshot of the internal topics to the next, in bytes.
pub(crate) const SNAPSHOT_LOG_BYTES: u64 = 64 * 1024 * 1024;

/// Minimum log growth per byte of snapshot.
pub(crate) const SNAPSHOT_PART: u64 = 4;

/// How often the engine checks whether a snapshot is due.
pub(crate) const SNAPSHOT_EVERY: Duration = Duration::from_secs(10);

/// The least and the most bytes of records after which the idempotency keys of a topic or consumer are saved.
pub(crate) const UNSAVED_BYTES: (u64, u64) = (256 << 10, 16 << 20);

/// The bytes and the batches of saved keys after which another entry begins.
pub(crate) const KEY_ENTRY_BYTES: usize = 1 << 20;
pub(crate) const KEY_ENTRY_BATCHES: usize = 1024;

/// The bytes and the batches of deferred copies after which another entry begins.
pub(crate) const COPY_ENTRY_BYTES: usize = 4 << 20;
pub(crate) const COPY_ENTRY_BATCHES: usize = 1024;

/// Such entries of one plan that are in flight while the next is built.
pub(crate) const COPY_ENTRIES_AHEAD: usize = 3;

/// Duplicate records that are kept with a producer's batch, for the case that it is sent again. Any others are then looked up
/// in the dedupe window.
pub(crate) const KEPT_DUPLICATES_MAX: usize = 64;

/// The most records of `_producers` that a checkpoint writes in one commit.
pub(crate) const CHECKPOINT_RECORDS_MAX: usize = 1024;

/// How much the log grows from one checkpoint of the producers to the next, in bytes.
pub(crate) const CHECKPOINT_LOG_BYTES: usize = 64 << 20;

/// Minimum log growth per byte of checkpoint.
pub(crate) const CHECKPOINT_PART: usize = 8;

/// Maximum number of records of groups in one commit.
pub(crate) const GROUP_RECORDS_MAX: usize = 1000;

const _: () = assert!(COMMIT_BYTES_MAX < PROPOSALS_BYTES_MAX);
const _: () = assert!(COMMIT_BYTES * 2 <= MODULES_BYTES_MAX);

/// Records in one partition's forwarding queue from which producers and lanes that write to it must wait.
pub const FORWARDING_RECORDS_MAX: u64 = 250_000;

/// As [`FORWARDING_RECORDS_MAX`], in stored bytes.
pub const FORWARDING_BYTES_MAX: u64 = 256 << 20;

/// Maximum partitions of one transaction, including those of its copies. Its markers must fit in one commit.
pub const TRANSACTION_PARTITIONS_MAX: usize = logmill_model::limits::APPENDS_MAX - 96;

/// How many of the most recently deleted topics the sequencer remembers. A commit with a copy for an older one is
/// rejected.
pub(crate) const DELETED_TOPICS_MAX: usize = 4096;

/// How long a correction is kept after size limits or queues have removed its record, counted from the correction's append.
pub(crate) const CORRECTIONS_KEPT_MS_MIN: u64 = 7 * 24 * 60 * 60 * 1000;
