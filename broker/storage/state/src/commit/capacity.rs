//! Topics that reject records when their partitions are full.
//!
//! The log reports the size of a partition, but only of its durable part. Batches that are
//! sequenced but not durable yet are counted here, so that a partition exceeds its limit by at most
//! one batch, however many are in flight. Most topics have no such limit, and cost one map lookup.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_log::{Log, NewEntry};
use logmill_model::PartitionId;
use parking_lot::{Mutex, MutexGuard};

use crate::{Commit, Rejection};

pub(super) struct Capacity {
    log: Arc<dyn Log>,
    in_flight: Arc<InFlightBytes>,
}

/// Bytes of batches that are sequenced but not durable yet, by partition.
#[derive(Default)]
struct InFlightBytes(Mutex<HashMap<PartitionId, u64>>);

impl InFlightBytes {
    fn lock(&self) -> MutexGuard<'_, HashMap<PartitionId, u64>> {
        self.0.lock()
    }
}

/// The bytes that an entry adds to partitions with a limit; subtracted when it is dropped.
pub(super) struct Load {
    in_flight: Arc<InFlightBytes>,
    batches: Vec<(PartitionId, u64)>,
}

impl Drop for Load {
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

    /// Rejects a commit that appends to a full partition.
    pub(super) fn check(&self, catalog: &Catalog, commit: &Commit) -> Result<(), Rejection> {
        for append in &commit.appends {
            let partition = append.partition;
            if let Some(shard) = catalog.forwarded_to(partition) {
                // Forwarded records have another class. If they waited too, two shards could deadlock.
                if commit.class == logmill_model::CommitClass::Produce
                    && is_backlogged(&*self.log, partition)
                {
                    return Err(Rejection::Backlog(shard));
                }
                continue;
            }
            self.room(catalog, partition)?;
        }
        Ok(())
    }

    /// The bytes by which a partition is below its limit; `u64::MAX` if it has none. Fails if it is full.
    pub(super) fn room(&self, catalog: &Catalog, partition: PartitionId) -> Result<u64, Rejection> {
        let Some(max) = catalog.full_at_bytes(partition.topic) else { return Ok(u64::MAX) };
        let bytes = self.bytes(partition);
        if bytes >= max {
            return Err(Rejection::Full { partition, bytes, max });
        }
        Ok(max - bytes)
    }

    /// The size of a partition or forwarding queue. If its topic has a limit, that includes the batches in flight.
    pub(super) fn bytes(&self, partition: PartitionId) -> u64 {
        // In this order, a batch that becomes durable in between counts twice, instead of not
        // at all.
        let pending = self.in_flight.lock().get(&partition).copied().unwrap_or(0);
        self.log.partition_bytes(partition).saturating_add(pending)
    }

    /// Counts an entry until the returned value is dropped.
    pub(super) fn load(&self, catalog: &Catalog, entry: &NewEntry) -> Load {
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
        Load { in_flight: Arc::clone(&self.in_flight), batches }
    }
}

/// Whether a forwarding queue is at its limit of records or bytes. Commits in flight do not count.
pub fn is_backlogged(log: &dyn Log, queue: PartitionId) -> bool {
    let offsets = log.ends(queue);
    offsets.start.distance_to(offsets.end) >= crate::limits::FORWARDING_RECORDS_MAX
        || log.partition_bytes(queue) >= crate::limits::FORWARDING_BYTES_MAX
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
