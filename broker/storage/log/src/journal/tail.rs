//! Bounds the memory of the *tail cache*: the newest batches of all partitions, which serve readers
//! that have no lag.
//!
//! Each partition holds its own cached batches. The writer owns a [`TailRing`], which tracks their
//! order across partitions, so that the oldest batch overall is evicted first.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::StoredBatch;
use crate::files::{EntryLocation, LogFile};
use crate::read::Partition;

/// The memory in bytes that a cached batch takes besides its data: its entries in two queues, and
/// its buffer's header.
const OVERHEAD_BYTES: usize = 256;

/// The eviction order and total size of the tail cache.
#[derive(Debug)]
pub(crate) struct TailRing {
    /// The partition and the memory in bytes of each cached batch, oldest first.
    batches: VecDeque<(Arc<Partition>, usize)>,
    bytes: usize,
    bytes_max: usize,
}

impl TailRing {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { batches: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Makes a durable batch visible in its partition and caches it, and evicts the oldest batches
    /// if the cache is then too large. `file` and `entry` locate the batch on disk.
    pub(crate) fn push(
        &mut self,
        partition: Arc<Partition>,
        file: &Arc<LogFile>,
        entry: EntryLocation,
        batch: StoredBatch,
    ) {
        let bytes = OVERHEAD_BYTES + batch.bytes();
        partition.push(file, entry, batch);
        self.batches.push_back((partition, bytes));
        self.bytes += bytes;

        while self.bytes > self.bytes_max {
            let Some((partition, bytes)) = self.batches.pop_front() else { break };
            partition.evict_oldest();
            self.bytes -= bytes;
        }
    }
}
