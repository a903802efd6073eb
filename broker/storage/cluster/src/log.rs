//! A shard's log in a SlateDB database on an object store.
//!
//! SlateDB is an LSM tree. It writes *rows* to a write-ahead log (WAL) and to a *memtable*, flushes
//! the memtable to *tables*, compacts those, and fences former owners. This module adds:
//!
//! - The row format (`rows.rs`). Each batch is a row. Rows are grouped into *slices*, which the
//!   database stores separately and deletes as a whole. A *chunk* is a run of one partition's
//!   batches in one slice.
//! - The in-memory index of all chunks, and the *tail cache* of the newest batches
//!   (`partitions.rs`).
//! - The removal of rows (`maintenance.rs`).
//! - The caches and memory budgets that the logs of a broker share (`caches.rs`).

mod caches;
mod checkpoint;
mod clock;
mod export;
mod import;
mod maintenance;
mod pacer;
mod partitions;
mod queue;
mod read_ahead;
mod reader;
mod rows;
mod store;
mod writer;

pub(crate) use caches::{Caches, cache_on_disk};
pub use store::SlateStore;

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use logmill_log::{Error, LogHost, Objects, Stats, StoredBatch, TimeCorrections};
use logmill_model::{Csn, PartitionId, ShardId};
use logmill_platform::MemoryUse;
use parking_lot::Mutex;
use slatedb::config::{FlushOptions, FlushType};
use slatedb::{CloseReason, Db, ErrorKind};

use crate::bucket::Bucket;
use crate::ownership::Ownership;
use maintenance::Compactions;
use partitions::Partitions;
use rows::Slice;

/// The memory in bytes that a batch takes besides its data: its slots in collections, and its
/// buffer's header.
const OVERHEAD_BYTES: usize = 256;
/// The size in bytes at which a memtable is flushed to a table, unless the memory budget requires
/// that earlier.
const MEMTABLE_BYTES: u64 = 64 << 20;

/// The memory in bytes that a batch takes in a cache or a memtable.
fn memory_bytes(stored: &StoredBatch) -> usize {
    stored.bytes() + OVERHEAD_BYTES
}

/// Size parameters of a log. The defaults suit production; tests use small values.
#[derive(Debug, Clone, Copy)]
pub struct Sizes {
    /// The maximum size in bytes of the in-memory cache of the newest batches.
    pub tail_bytes: usize,
    /// The size in bytes at which a new chunk begins. Chunks are the granularity of timestamp
    /// lookups and of retention.
    pub chunk_bytes: u64,
    /// The size in bytes at which a new slice begins. Slices are the unit in which the store
    /// deletes data.
    pub slice_bytes: u64,
    /// The memory in bytes for the keys of one round of key compaction.
    pub keys_bytes: usize,
}

impl Default for Sizes {
    fn default() -> Self {
        // A broker may own several shards, so each uses only a part of the budget for keys.
        let all_shards = MemoryUse::Compaction.default_bytes() as usize;
        let keys_bytes = (all_shards / 4).max(64 << 20).min(all_shards);
        Self { tail_bytes: 64 << 20, chunk_bytes: 4 << 20, slice_bytes: 2 << 30, keys_bytes }
    }
}

/// The progress of a log's writes.
#[derive(Clone, Copy)]
struct Written {
    /// The sequence number of the newest durable commit.
    csn: Csn,
    /// The counters of all writes since the log was opened.
    stats: Stats,
}

/// State shared by a log's reader, writer and maintenance task.
struct Shared {
    db: Db,
    bucket: Arc<Bucket>,
    shard: ShardId,
    compactions: Arc<Compactions>,
    /// Location of the database, for error messages.
    place: String,
    sizes: Sizes,
    caches: Arc<Caches>,
    /// The ID that distinguishes this log's entries in the shared `caches`.
    cache_id: u64,
    /// The total memory in bytes of all rows that were written since the log was opened.
    written_bytes: AtomicU64,
    /// The total memory in bytes of the rows that had been written when the latest flush of the
    /// memtable started.
    frozen_bytes: AtomicU64,
    /// The total memory in bytes of the rows that had been written when the latest completed flush
    /// of the memtable started.
    flushed_bytes: AtomicU64,
    partitions: Partitions,
    times: TimeCorrections,
    ownership: Arc<Ownership>,
    written: Mutex<Written>,
    /// The number of the slice that new batches of uncompacted partitions go to.
    slice: AtomicU32,
    /// The modules stored alongside the log.
    objects: Arc<dyn Objects>,
    /// Whether a backup of the log is in progress, during which compaction by key is paused.
    is_copying: AtomicBool,
    /// The engine that uses the log, which knows which topics are compacted. The reference is weak
    /// because the engine owns the log.
    host: OnceLock<Weak<dyn LogHost>>,
}

impl Shared {
    fn written(&self) -> Written {
        *self.written.lock()
    }

    /// Records a group of commits that became durable together: the `newest` one, their number and
    /// their total size.
    fn count(&self, newest: Csn, entries: u64, bytes: u64) {
        let Written { csn, stats } = &mut *self.written.lock();
        *csn = newest;
        self.ownership.set_newest(newest);
        self.ownership.add_work(entries, bytes);
        stats.syncs += 1;
        stats.entries += entries;
        stats.bytes += bytes;
    }

    /// Flushes the memtable to a table, which frees its memory and its WAL objects. That also
    /// shortens a failover, which replays the remaining WAL objects one by one.
    async fn flush_memtable(&self) -> Result<(), slatedb::Error> {
        let written = self.written_bytes.load(Ordering::Relaxed);
        self.frozen_bytes.fetch_max(written, Ordering::Relaxed);
        self.db.flush_with_options(FlushOptions { flush_type: FlushType::MemTable }).await?;
        self.flushed_bytes.fetch_max(written, Ordering::Relaxed);
        Ok(())
    }

    /// Starts a flush of the memtable, without waiting for it.
    fn flush_in_background(self: &Arc<Self>) {
        // Set before the task runs, so that the next write does not start another flush.
        self.frozen_bytes.fetch_max(self.written_bytes.load(Ordering::Relaxed), Ordering::Relaxed);
        let log = Arc::clone(self);
        // The next write reports a failure.
        logmill_task::spawn_expendable("flush", async move { drop(log.flush_memtable().await) });
    }

    /// The memory in bytes of the rows that were written since `baseline`, which is either
    /// `frozen_bytes` or `flushed_bytes`.
    fn bytes_since(&self, baseline: &AtomicU64) -> u64 {
        self.written_bytes.load(Ordering::Relaxed).saturating_sub(baseline.load(Ordering::Relaxed))
    }

    /// Keeps this log within its part of the broker's memory budgets: evicts from the tail cache,
    /// and starts a flush if the memtable is too large.
    fn fit_budgets(self: &Arc<Self>) {
        self.partitions.shrink_tail(self.sizes.tail_bytes.min(self.caches.tail_bytes()));
        let memtable_bytes = MEMTABLE_BYTES.min(self.caches.unflushed_bytes() / 4);
        if self.bytes_since(&self.frozen_bytes) >= memtable_bytes {
            self.flush_in_background();
        }
    }

    fn current_slice(&self) -> Slice {
        Slice(self.slice.load(Ordering::Acquire))
    }

    fn set_current_slice(&self, slice: Slice) {
        self.slice.store(slice.0, Ordering::Release);
    }

    /// Returns the engine that uses the log; `None` before it is attached, or once it has stopped.
    fn host(&self) -> Option<Arc<dyn LogHost>> {
        self.host.get()?.upgrade()
    }

    /// Whether the partition retains only the latest value of each key.
    fn is_compacted(&self, partition: PartitionId) -> bool {
        if partition.topic.is_internal() {
            return partition.topic.is_compacted();
        }
        self.host().is_some_and(|host| host.compacted()(partition))
    }
}

/// Converts a SlateDB error into the log's error for a failed `action` on the log at `place`:
/// [`Error::Fenced`] if another broker has taken over, and otherwise [`Error::Io`].
fn failed(action: &'static str, place: &str, error: &slatedb::Error) -> Error {
    if matches!(error.kind(), ErrorKind::Closed(CloseReason::Fenced)) {
        return Error::Fenced { place: place.to_owned() };
    }
    io_error(action, place, error)
}

/// Builds the log's I/O error for a failed `action` on `place`, with the text of `error`.
pub(crate) fn io_error(action: &'static str, place: &str, error: &impl ToString) -> Error {
    let source = Arc::new(std::io::Error::other(error.to_string()));
    Error::Io { action, path: place.to_owned(), source }
}
