//! Enforces the size limits of topics that reject records when a partition is full, and the limits
//! of *forwarding queues*, which buffer the records for partitions of other shards.
//!
//! The log reports only the durable size of a partition. The batches *in flight*, which are
//! sequenced but not durable yet, are counted here, so that a partition exceeds its limit by at
//! most one batch, however many are in flight. Most topics have no such limit, and cost one map
//! lookup.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_log::{Log, NewEntry};
use logmill_model::{CommitClass, PartitionId};
use parking_lot::Mutex;

use crate::limits::{FORWARDING_BYTES_MAX, FORWARDING_RECORDS_MAX};
use crate::{Commit, Rejection};

/// Measures partitions, including their batches in flight, and compares them with their size
/// limits.
pub(super) struct Capacity {
    log: Arc<dyn Log>,
    in_flight: Arc<InFlightBytes>,
}

/// The bytes of the batches in flight, for each partition that has a size limit.
type InFlightBytes = Mutex<HashMap<PartitionId, u64>>;

/// A guard that counts the batches of one log entry as in flight until it is dropped.
pub(super) struct InFlightGuard {
    in_flight: Arc<InFlightBytes>,
    /// The partition and size in bytes of each batch whose partition has a size limit.
    batches: Vec<(PartitionId, u64)>,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        if self.batches.is_empty() {
            return;
        }
        let mut in_flight = self.in_flight.lock();
        for (partition, bytes) in &self.batches {
            if let Some(left) = in_flight.get_mut(partition) {
                *left -= bytes;
                if *left == 0 {
                    in_flight.remove(partition);
                }
            }
        }
    }
}

impl Capacity {
    pub(super) fn new(log: Arc<dyn Log>) -> Self {
        Self { log, in_flight: Arc::default() }
    }

    /// Rejects a commit that appends to a full partition, or that produces to a full forwarding
    /// queue.
    pub(super) fn check(&self, catalog: &Catalog, commit: &Commit) -> Result<(), Rejection> {
        for append in &commit.appends {
            let partition = append.partition;
            if let Some(shard) = catalog.forwarded_to(partition) {
                // The commits of records that another shard has forwarded have another class. If
                // they had to wait too, two shards could deadlock.
                if commit.class == CommitClass::Produce && is_backlogged(&*self.log, partition) {
                    return Err(Rejection::Backlog(shard));
                }
                continue;
            }
            self.room(catalog, partition)?;
        }
        Ok(())
    }

    /// Returns how many bytes a partition is below its size limit; `u64::MAX` if it has no limit.
    /// Fails if the partition is full.
    pub(super) fn room(&self, catalog: &Catalog, partition: PartitionId) -> Result<u64, Rejection> {
        let Some(max) = catalog.full_at_bytes(partition.topic) else { return Ok(u64::MAX) };
        let bytes = self.bytes(partition);
        if bytes >= max {
            return Err(Rejection::Full { partition, bytes, max });
        }
        Ok(max - bytes)
    }

    /// Returns the size of a partition or forwarding queue, in bytes. If its topic has a size
    /// limit, the size includes the batches in flight.
    pub(super) fn bytes(&self, partition: PartitionId) -> u64 {
        // The bytes in flight are read first, so that a batch which becomes durable in between
        // counts twice, instead of not at all.
        let pending = self.in_flight.lock().get(&partition).copied().unwrap_or(0);
        self.log.partition_bytes(partition).saturating_add(pending)
    }

    /// Counts the batches of an entry as in flight, until the returned guard is dropped.
    pub(super) fn track(&self, catalog: &Catalog, entry: &NewEntry) -> InFlightGuard {
        let limited = |id: PartitionId| catalog.full_at_bytes(id.topic).is_some();
        let batches: Vec<_> = entry
            .appends
            .iter()
            .filter(|stored| limited(stored.partition))
            .map(|stored| (stored.partition, stored.bytes() as u64))
            .collect();
        if !batches.is_empty() {
            let mut in_flight = self.in_flight.lock();
            for (partition, bytes) in &batches {
                *in_flight.entry(*partition).or_default() += bytes;
            }
        }
        InFlightGuard { in_flight: Arc::clone(&self.in_flight), batches }
    }
}

/// Whether a forwarding queue has reached its limit of records or bytes, so that producers must
/// wait. Commits in flight do not count.
pub fn is_backlogged(log: &dyn Log, queue: PartitionId) -> bool {
    let offsets = log.ends(queue);
    offsets.start.distance_to(offsets.end) >= FORWARDING_RECORDS_MAX
        || log.partition_bytes(queue) >= FORWARDING_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use logmill_log::memory::MemoryLog;
    use logmill_model::{Csn, Offset, Record, RecordBatch, Timestamp};

    use super::*;
    use crate::limits::FORWARDING_BYTES_MAX;
    use crate::testing::stored_batch;

    #[test]
    fn few_large_records_fill_a_forwarding_queue() {
        let record = Record { value: Some(vec![0_u8; 512 << 10].into()), ..Record::default() };
        // All appends share its memory.
        let batch = RecordBatch::from_records([&record]).unwrap();
        let first = stored_batch(Offset::ZERO, batch.clone());
        let log = MemoryLog::default();
        let mut writer = log.writer();
        for number in 0..FORWARDING_BYTES_MAX.div_ceil(first.bytes() as u64) {
            assert!(!is_backlogged(&log, first.partition));
            let appends = vec![stored_batch(Offset(number), batch.clone())];
            let entry = NewEntry { csn: Csn(number + 1), time: Timestamp(1), appends };
            writer.append(entry, Box::new(|_| {})).unwrap();
        }
        assert!(is_backlogged(&log, first.partition));
    }
}
