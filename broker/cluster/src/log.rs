//! A shard's log in a database on an object store.
//!
//! SlateDB writes, fences and compacts. This module defines the row format (`rows.rs`), row
//! retention (`maintenance.rs`) and the in-memory index and tail cache (`partitions.rs`).

mod clock;
mod export;
mod import;
mod maintenance;
mod partitions;
mod queue;
mod reader;
mod rows;
mod store;
mod writer;

pub use store::SlateStore;

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use logmill_log::{Error, LogHost, Objects, Stats, TimeCorrections};
use logmill_model::{Csn, PartitionId};
use parking_lot::Mutex;
use slatedb::config::{FlushOptions, FlushType};
use slatedb::{CloseReason, Db, ErrorKind};

use crate::ownership::Ownership;
use partitions::Partitions;
use rows::Slice;

/// Size parameters of a log. The defaults suit production; tests use small values.
#[derive(Debug, Clone, Copy)]
pub struct Sizes {
    /// Size of the in-memory cache for tail reads.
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

    /// Flushes the memtable, because a failover replays the remaining WAL objects one by one.
    async fn flush_memtable(&self) -> Result<(), slatedb::Error> {
        self.db.flush_with_options(FlushOptions { flush_type: FlushType::MemTable }).await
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
