//! A shard's log in a database on an object store.
//!
//! SlateDB writes, fences and compacts. This module defines the row format (`rows.rs`), row
//! retention (`maintenance.rs`) and the in-memory index and tail cache (`partitions.rs`). The
//! logs of a broker share their caches and memory budgets (`caches.rs`).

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
use logmill_model::{Csn, PartitionId};
use parking_lot::Mutex;
use slatedb::config::{FlushOptions, FlushType};
use slatedb::{CloseReason, Db, ErrorKind};

use crate::ownership::Ownership;
use partitions::Partitions;
use rows::Slice;

/// Memory overhead per batch: its slots in collections and its buffer header.
const OVERHEAD_BYTES: usize = 256;
/// Maximum size of the tables that memtables are flushed to.
const MEMTABLE_BYTES: u64 = 64 << 20;

/// The memory that a batch takes in a cache or a memtable.
fn memory_bytes(stored: &StoredBatch) -> usize {
    stored.bytes() + OVERHEAD_BYTES
}

/// Size parameters of a log. The defaults suit production; tests use small values.
#[derive(Debug, Clone, Copy)]
pub struct Sizes {
    /// Maximum size of the in-memory cache for tail reads.
    pub tail_bytes: usize,
    /// Chunk size: the granularity of timestamp lookups and retention.
    pub chunk_bytes: u64,
    /// Slice size: the unit in which the store deletes data.
    pub slice_bytes: u64,
}

impl Default for Sizes {
    fn default() -> Self {
        Self { tail_bytes: 64 << 20, chunk_bytes: 4 << 20, slice_bytes: 2 << 30 }
    }
}

/// State shared by a log's reader, writer and maintenance task.
struct Shared {
    db: Db,
    /// Location of the database, for error messages.
    place: String,
    sizes: Sizes,
    caches: Arc<Caches>,
    /// Identifies this log in `caches`.
    cache_id: u64,
    /// The memory of all rows that were written since the log was opened.
    written_bytes: AtomicU64,
    /// The value of `written_bytes` at the start of the latest memtable flush.
    frozen_bytes: AtomicU64,
    /// The value of `written_bytes` at the start of the latest completed memtable flush.
    flushed_bytes: AtomicU64,
    partitions: Partitions,
    times: TimeCorrections,
    ownership: Arc<Ownership>,
    newest: Mutex<(Csn, Stats)>,
    /// The slice that new batches go to.
    slice: AtomicU32,
    /// The modules stored alongside the log.
    objects: Arc<dyn Objects>,
    /// Whether a backup is in progress.
    is_copying: AtomicBool,
    /// Reports which topics are compacted. Weak because the host owns the log.
    host: OnceLock<Weak<dyn LogHost>>,
}

impl Shared {
    fn newest(&self) -> (Csn, Stats) {
        *self.newest.lock()
    }

    /// Records a group of entries that became durable together.
    fn count(&self, newest: Csn, entries: u64, bytes: u64) {
        let (csn, stats) = &mut *self.newest.lock();
        *csn = newest;
        self.ownership.set_newest(newest);
        self.ownership.add_work(entries, bytes);
        stats.syncs += 1;
        stats.entries += entries;
        stats.bytes += bytes;
    }

    /// Flushes the memtable, which frees its memory and its WAL objects. A failover replays the
    /// remaining ones one by one.
    async fn flush_memtable(&self) -> Result<(), slatedb::Error> {
        let written = self.written_bytes.load(Ordering::Relaxed);
        self.frozen_bytes.fetch_max(written, Ordering::Relaxed);
        self.db.flush_with_options(FlushOptions { flush_type: FlushType::MemTable }).await?;
        self.flushed_bytes.fetch_max(written, Ordering::Relaxed);
        Ok(())
    }

    fn flush_in_background(self: &Arc<Self>) {
        // Set before the task runs, so that the next write does not start another flush.
        self.frozen_bytes.fetch_max(self.written_bytes.load(Ordering::Relaxed), Ordering::Relaxed);
        let log = Arc::clone(self);
        // The next write reports a failure.
        tokio::spawn(async move { log.flush_memtable().await });
    }

    /// The memory of the rows that were written after a mark.
    fn bytes_since(&self, mark: &AtomicU64) -> u64 {
        self.written_bytes.load(Ordering::Relaxed).saturating_sub(mark.load(Ordering::Relaxed))
    }

    /// Evicts from the tail cache and starts a flush, as this log's share of the budgets requires.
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

    /// Whether the partition retains only the latest value of each key.
    fn is_compacted(&self, partition: PartitionId) -> bool {
        match partition.topic.is_internal() {
            true => partition.topic.is_compacted(),
            false => {
                let host = self.host.get().and_then(Weak::upgrade);
                host.is_some_and(|host| host.compacted()(partition))
            }
        }
    }
}

/// Converts a SlateDB error.
fn failed(action: &'static str, place: &str, error: &slatedb::Error) -> Error {
    if matches!(error.kind(), ErrorKind::Closed(CloseReason::Fenced)) {
        return Error::Fenced { place: place.to_owned() };
    }
    io_error(action, place, error)
}

pub(crate) fn io_error(action: &'static str, place: &str, error: &impl ToString) -> Error {
    let source = Arc::new(std::io::Error::other(error.to_string()));
    Error::Io { action, path: place.to_owned(), source }
}
