//! The limits and thresholds of the sequencer, the views, maintenance and the delivery of records.
//!
//! A commit is *in flight* from when it is proposed until it is durable. An *entry* is a commit as
//! the log stores it. *Deferred copies* are the copies of bindings that do not fit their commit, so
//! that later entries write them.
//!
//! Three mechanisms shorten the recovery at startup. A *snapshot* has the views of the internal
//! topics. A *save* writes the new idempotency keys of a topic or consumer to `_keys`. A
//! *checkpoint of the producers* writes the sequence numbers of idempotent producers to
//! `_producers`.

use std::time::Duration;

use logmill_model::limits::{BATCH_BYTES_MAX, COMMIT_BYTES, COMMIT_BYTES_MAX};

/// The most by which the history of module state is retained longer than configured, in
/// milliseconds.
pub(crate) const STATE_HISTORY_MARGIN_MS: u64 = 24 * 3_600_000;
/// The maximum size of the commits in flight from all proposers except the lanes of modules, in
/// bytes.
pub const PROPOSALS_BYTES_MAX: usize = 48 << 20;

/// The maximum size of the commits in flight from the lanes of modules, in bytes. A larger commit
/// is in flight alone.
pub const MODULES_BYTES_MAX: usize = BATCH_BYTES_MAX;

/// How often a change of the catalog is tried if it conflicts with concurrent changes.
pub const CATALOG_TRIES_MAX: usize = 16;

/// The memory that each parked or leased record is charged to the budget, in bytes. It covers the
/// record's state in the lane, in the view and in a protocol gateway. It includes room for failed
/// attempts, so settling a record never needs more.
pub const OPEN_RECORD_BYTES: u64 = 400;

/// The number of changed parked and leased records at which a commit takes no more of them. Each
/// takes up to 300 bytes.
pub const OPEN_CHANGES_MAX: usize = 8192;

/// The maximum number of due parked records among which one is chosen to test whether a failing
/// HTTP host has recovered.
pub(crate) const PROBE_CANDIDATES_MAX: usize = 10_000;

/// How many backward resets a lane's cursor describes separately, with the offsets that each has
/// made it repeat. Beyond that, it merges the oldest two. It must be at least 2. Each adds up to 80
/// bytes to every commit of the lane.
pub(crate) const PASSES_MAX: usize = 4;

/// How many bytes of completed outgoing HTTP requests a deployment keeps for traces and replays.
pub(crate) const SENT_REQUESTS_BYTES: u64 = 64 << 20;

/// The size of the audit log that a shard retains, in bytes. That is about half a million changes.
pub(crate) const AUDIT_BYTES: u64 = if cfg!(test) { 4 << 10 } else { 256 << 20 };

/// The maximum number of concurrent disk reads for clients, or for the recovery of idempotency
/// keys. Each holds a few MB until its batches are used.
pub(crate) const READS_MAX: usize = 8;

/// How often a read is tried if the broker forgets an aborted transaction during it, or if it has
/// to wait for memory. One cleanup of aborted transactions takes up to two commits.
pub(crate) const READ_TRIES_MAX: usize = 4;

/// The size of each read of an internal topic during recovery, in bytes.
pub(crate) const RECOVERY_READ_BYTES: usize = 1 << 20;

/// The maximum number of partitions whose start retention moves in one commit.
pub(crate) const STARTS_MAX: usize = 4096;

/// The longest time between two of retention's checks of the age of a topic's records, in
/// milliseconds.
pub(crate) const AGE_CHECK_MS_MAX: u64 = 60_000;

/// How often a change of the statuses of dead letters is tried if it conflicts with concurrent
/// changes.
pub const DEAD_LETTERS_TRIES_MAX: usize = 16;

/// The maximum number of obsolete records of an internal topic that one commit deletes.
pub(crate) const EXPIRED_MAX: usize = 1024;

/// How long the idempotency key of a delayed record is remembered after its delivery, in
/// milliseconds.
pub(crate) const SCHEDULE_KEY_MS: u64 = 600_000;

/// The least by which the log grows between two snapshots of the internal topics, in bytes.
pub(crate) const SNAPSHOT_LOG_BYTES: u64 = 64 * 1024 * 1024;

/// The least by which the log grows between two snapshots, as a multiple of the previous snapshot's
/// size.
pub(crate) const SNAPSHOT_PART: u64 = 4;

/// How often the engine checks whether a snapshot is due.
pub(crate) const SNAPSHOT_EVERY: Duration = Duration::from_secs(10);

/// The least that a topic or consumer appends between two saves of its idempotency keys, in bytes.
pub(crate) const UNSAVED_BYTES_MIN: u64 = 256 << 10;

/// The most that a topic or consumer appends between two saves of its idempotency keys, in bytes.
pub(crate) const UNSAVED_BYTES_MAX: u64 = 16 << 20;

/// The size at which an entry with saved idempotency keys takes no further batch, in bytes.
pub(crate) const KEY_ENTRY_BYTES: usize = 1 << 20;

/// The maximum number of batches in an entry with saved idempotency keys.
pub(crate) const KEY_ENTRY_BATCHES: usize = 1024;

/// The size at which an entry with deferred copies takes no further batch, in bytes.
pub(crate) const COPY_ENTRY_BYTES: usize = 4 << 20;

/// The maximum number of batches in an entry with deferred copies.
pub(crate) const COPY_ENTRY_BATCHES: usize = 1024;

/// How many entries with the deferred copies of one commit may be in flight while the next is
/// built.
pub(crate) const COPY_ENTRIES_AHEAD: usize = 3;

/// How many duplicate records are remembered with a producer's batch, to repeat its ack if the
/// batch is sent again. If there were more, they are looked up in the dedupe window then.
pub(crate) const KEPT_DUPLICATES_MAX: usize = 64;

/// The maximum number of records that a checkpoint of the producers writes to `_producers` in one
/// commit.
pub(crate) const CHECKPOINT_RECORDS_MAX: usize = 1024;

/// The least by which the log grows between two checkpoints of the producers, in bytes.
pub(crate) const CHECKPOINT_LOG_BYTES: usize = 64 << 20;

/// The least by which the log grows between two checkpoints of the producers, as a multiple of the
/// next checkpoint's estimated size.
pub(crate) const CHECKPOINT_PART: usize = 8;

/// The maximum number of consumer group offsets in one commit, when partitions are added to a
/// topic.
pub(crate) const GROUP_RECORDS_MAX: usize = 1000;

const _: () = assert!(COMMIT_BYTES_MAX < PROPOSALS_BYTES_MAX);
const _: () = assert!(COMMIT_BYTES * 2 <= MODULES_BYTES_MAX);

/// The number of records at which a forwarding queue, which buffers one partition's records for
/// another shard, is full. Producers and lanes that write to it must then wait.
pub const FORWARDING_RECORDS_MAX: u64 = 250_000;

/// The stored size at which a forwarding queue is full, in bytes. See [`FORWARDING_RECORDS_MAX`].
pub const FORWARDING_BYTES_MAX: u64 = 256 << 20;

/// The maximum number of partitions in one transaction, including those that bindings copy its
/// records to. All its transaction markers must fit in one commit.
pub const TRANSACTION_PARTITIONS_MAX: usize = logmill_model::limits::APPENDS_MAX - 96;

/// How many of the most recently deleted topics the sequencer remembers, so that it can omit the
/// copies that bindings made for them just before the deletion. A commit with a copy for a topic
/// that was deleted earlier is rejected.
pub(crate) const DELETED_TOPICS_MAX: usize = 4096;

/// The least time for which a repair's correction is kept after its append, in milliseconds, even
/// if a size limit or a queue has removed the record that it corrects.
pub(crate) const CORRECTIONS_KEPT_MS_MIN: u64 = 7 * 24 * 60 * 60 * 1000;

/// The most records in one commit to `_erasures`. Each may have the hashes of 1,000 keys.
pub(crate) const ERASURES_PER_COMMIT: usize = 64;

/// How long an erasure is still reported after its records were removed, in milliseconds.
pub(crate) const REMOVED_ERASURE_KEPT_MS: u64 = 90 * 24 * 3600 * 1000;

/// The number of newer erasures after which a removed one is no longer reported.
pub(crate) const REMOVED_ERASURES_KEPT: usize = 100_000;
