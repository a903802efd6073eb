//! Bounds the memory of the batches cached for tail readers.
//!
//! Partitions hold the batches. This ring, owned by the writer, tracks their order so that the
//! globally oldest batch is evicted first.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::StoredBatch;
use crate::files::{EntryLocation, LogFile};
use crate::read::Partition;

/// Memory overhead per batch: its entries in two queues and its buffer's header.
const OVERHEAD_BYTES: usize = 256;

#[derive(Debug)]
pub(crate) struct TailRing {
    batches: VecDeque<(Arc<Partition>, usize)>,
    bytes: usize,
    bytes_max: usize,
}

impl TailRing {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { batches: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Makes a durable batch visible, and evicts old ones when the ring is full.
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
