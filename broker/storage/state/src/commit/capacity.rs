//! Enforces the size limits of topics that reject records when a partition is full, and the limits
//! of *forwarding queues*, which buffer the records for partitions of other shards.
//!
//! The log reports only the durable size of a partition. The batches *in flight*, which are
//! sequenced but not durable yet, are counted here, so that a partition exceeds its limit by at
//! most one batch, however many are in flight. Most topics have no such limit, and cost one map
//! lookup.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_log::{Log, NewEntry, StoredBatch};
use logmill_model::{CommitClass, Offset, PartitionId};
use parking_lot::Mutex;

use crate::limits::{FORWARDING_BYTES_MAX, FORWARDING_RECORDS_MAX};
use crate::readers::WaitingTopics;
use crate::{Commit, Rejection};

/// Measures partitions, including their batches in flight, and compares them with their size
/// limits.
pub(super) struct Capacity {
    log: Arc<dyn Log>,
    in_flight: Arc<InFlight>,
}

/// The batches in flight, for each partition that has a size limit.
type InFlight = Mutex<HashMap<PartitionId, InFlightBatches>>;

/// The batches of one partition that are in flight.
#[derive(Default)]
struct InFlightBatches {
    /// The end offset and the size in bytes of each batch, in the order of their offsets.
    batches: VecDeque<(Offset, u64)>,
    /// The sum of their sizes.
    bytes: u64,
}

impl InFlightBatches {
    /// Stops counting the batches that end at or before an offset.
    fn remove_up_to(&mut self, end: Offset) {
        while let Some(&(batch_end, bytes)) = self.batches.front()
            && batch_end <= end
        {
            self.batches.pop_front();
            self.bytes -= bytes;
        }
    }
}

/// A guard that stops counting the batches of one log entry as in flight when it is dropped.
pub(super) struct InFlightGuard {
    in_flight: Arc<InFlight>,
    /// The partition and end offset of each batch whose partition has a size limit.
    ends: Vec<(PartitionId, Offset)>,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        if self.ends.is_empty() {
            return;
        }
        let mut in_flight = self.in_flight.lock();
        for (partition, end) in &self.ends {
            if let Some(pending) = in_flight.get_mut(partition) {
                pending.remove_up_to(*end);
                if pending.batches.is_empty() {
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
    pub(super) fn check(
        &self,
        catalog: &Catalog,
        waiting: &WaitingTopics,
        commit: &Commit,
    ) -> Result<(), Rejection> {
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
            self.room(catalog, waiting, partition)?;
        }
        Ok(())
    }

    /// Returns how many bytes a partition is below its size limit; `u64::MAX` if it has no limit,
    /// or retention can make room. Fails if the partition is full.
    pub(super) fn room(
        &self,
        catalog: &Catalog,
        waiting: &WaitingTopics,
        partition: PartitionId,
    ) -> Result<u64, Rejection> {
        let Some(max) = catalog.full_at_bytes(partition.topic) else { return Ok(u64::MAX) };
        let bytes = self.bytes(partition);
        if bytes < max {
            Ok(max - bytes)
        } else if waiting.can_make_room(catalog, partition) {
            Ok(u64::MAX)
        } else {
            Err(Rejection::Full { partition, bytes, max })
        }
    }

    /// Returns the size of a partition or forwarding queue, in bytes. If its topic has a size
    /// limit, the size includes the batches in flight.
    pub(super) fn bytes(&self, partition: PartitionId) -> u64 {
        let mut in_flight = self.in_flight.lock();
        let Some(pending) = in_flight.get_mut(&partition) else {
            return self.log.partition_bytes(partition);
        };

        // The log includes a batch in its size before that batch's guard is dropped. To count the
        // batch only once, the size must be read together with the end offset that it belongs to.
        // Each repetition removes a batch, so the loop ends.
        loop {
            let end = self.log.end_offset(partition);
            pending.remove_up_to(end);
            let durable_bytes = self.log.partition_bytes(partition);
            if pending.batches.is_empty() || self.log.end_offset(partition) == end {
                return durable_bytes.saturating_add(pending.bytes);
            }
        }
    }

    /// Counts the batches of an entry as in flight, if their partitions have size limits.
    pub(super) fn track(&self, catalog: &Catalog, entry: &NewEntry) -> InFlightGuard {
        let has_limit =
            |stored: &&StoredBatch| catalog.full_at_bytes(stored.partition.topic).is_some();
        self.track_batches(entry.appends.iter().filter(has_limit))
    }

    fn track_batches<'a>(&self, batches: impl Iterator<Item = &'a StoredBatch>) -> InFlightGuard {
        let mut ends = Vec::new();
        for stored in batches {
            let (end, bytes) = (stored.envelope.end_offset(), stored.bytes() as u64);
            let mut in_flight = self.in_flight.lock();
            let pending = in_flight.entry(stored.partition).or_default();
            pending.batches.push_back((end, bytes));
            pending.bytes += bytes;
            ends.push((stored.partition, end));
        }
        InFlightGuard { in_flight: Arc::clone(&self.in_flight), ends }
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
    use logmill_model::{Csn, Record, RecordBatch, Timestamp};

    use super::*;
    use crate::limits::FORWARDING_BYTES_MAX;
    use crate::testing::stored_batch;

    #[test]
    fn a_batch_counts_once_while_it_becomes_durable() {
        let batch = RecordBatch::from_records([&Record::default()]).unwrap();
        let stored = stored_batch(Offset::ZERO, batch);
        let (partition, bytes) = (stored.partition, stored.bytes() as u64);
        let log = MemoryLog::default();
        let capacity = Capacity::new(Arc::new(log.clone()));

        let guard = capacity.track_batches([&stored].into_iter());
        assert_eq!(capacity.bytes(partition), bytes, "in flight");

        let entry = NewEntry { csn: Csn(1), time: Timestamp(1), appends: vec![stored] };
        log.writer().append(entry, Box::new(|_| {})).unwrap();
        assert_eq!(capacity.bytes(partition), bytes, "durable, but not acknowledged yet");

        drop(guard);
        assert_eq!(capacity.bytes(partition), bytes, "acknowledged");
        assert!(capacity.in_flight.lock().is_empty());
    }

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
