//! A shard's log in a database on an object store.
//!
//! SlateDB writes, fences and compacts; this decides what the rows are (`rows.rs`), which of them stay
//! (`upkeep.rs`), and answers from memory what it can (`partitions.rs`).

mod clock;
mod export;
mod import;
mod partitions;
mod queue;
mod reader;
mod rows;
mod store;
mod upkeep;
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

/// How a log is divided. The defaults suit a broker; tests make everything small.
#[derive(Debug, Clone, Copy)]
pub struct Sizes {
    /// How many of the newest bytes stay in memory for readers at the tail.
    pub tail_bytes: usize,
    /// The size of a chunk: what a search for a time reads, and the least that retention removes.
    pub chunk_bytes: u64,
    /// The size of a slice: what the store removes at once.
    pub slice_bytes: u64,
}

impl Default for Sizes {
    fn default() -> Self {
        Self { tail_bytes: 64 << 20, chunk_bytes: 4 << 20, slice_bytes: 2 << 30 }
    }
}

/// What the reading end, the writing end and the upkeep of a log share.
struct Shared {
    db: Db,
    /// Where the database is, for errors.
    place: String,
    sizes: Sizes,
    partitions: Partitions,
    times: TimeCorrections,
    ownership: Arc<Ownership>,
    newest: Mutex<(Csn, Stats)>,
    /// The slice that new batches go to.
    slice: AtomicU32,
    /// The modules next to the log.
    objects: Arc<dyn Objects>,
    /// Whether a backup is made.
    is_copying: AtomicBool,
    /// Knows which topics are compacted. It has the log in turn.
    host: OnceLock<Weak<dyn LogHost>>,
}

impl Shared {
    fn newest(&self) -> (Csn, Stats) {
        *self.newest.lock()
    }

    /// Counts entries that became durable together.
    fn count(&self, newest: Csn, entries: u64, bytes: u64) {
        let (csn, stats) = &mut *self.newest.lock();
        *csn = newest;
        self.ownership.set_newest(newest);
        stats.syncs += 1;
        stats.entries += entries;
        stats.bytes += bytes;
    }

    /// Merges the newest writes into fewer objects: a take-over reads the others one by one.
    async fn merge_writes(&self) -> Result<(), slatedb::Error> {
        self.db.flush_with_options(FlushOptions { flush_type: FlushType::MemTable }).await
    }

    fn current_slice(&self) -> Slice {
        Slice(self.slice.load(Ordering::Acquire))
    }

    fn set_current_slice(&self, slice: Slice) {
        self.slice.store(slice.0, Ordering::Release);
    }

    /// Whether only the last value of each key of a partition is needed.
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

/// The error of a database call.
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
