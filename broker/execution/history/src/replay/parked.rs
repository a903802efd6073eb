//! The records that await a retry at one point of a stream module's replayed lane. Does no IO.
//!
//! Such a *parked* record *holds* its key: the timers of that key do not fire until the record has
//! a final outcome.

use std::collections::HashMap;

use logmill_model::{ChunkMap, Offset, Order, PartitionId, Timestamp};
use logmill_runtime::lanes::stream::key_hash_of;
use logmill_state::internal::RecordPosition;

/// The number of parked records for each record key, by the key's hash ([`key_hash`]). Cloning it
/// takes constant time.
pub(super) type HeldKeys = ChunkMap<u64, u64>;

/// The last attempt at a record that awaits a retry.
#[derive(Clone, Copy)]
pub(super) struct LastAttempt {
    /// The hash of the record's key.
    pub(super) key: u64,
    /// The processing time of the attempt.
    pub(super) processing: Timestamp,
    /// The offset of the attempt's commit in the internal topic `_decisions`.
    pub(super) decisions: Offset,
}

/// The parked records of a lane. There may be millions, so they are counted by time and by commit,
/// and are scanned only if these counts show that some must be removed.
#[derive(Default)]
pub(super) struct ParkedRecords {
    records: HashMap<RecordPosition, LastAttempt>,
    pub(super) keys: HeldKeys,
    /// The number of records by the processing time of their last attempt.
    times: ChunkMap<Timestamp, u64>,
    /// For each partition, the number of records by the offset of their last attempt in
    /// `_decisions`.
    decisions: HashMap<PartitionId, ChunkMap<Offset, u64>>,
}

impl ParkedRecords {
    /// Parks a record after the attempt `retry`, or removes the record if `retry` is `None`.
    pub(super) fn set(&mut self, position: RecordPosition, retry: Option<LastAttempt>) {
        if !self.records.is_empty()
            && let Some(previous) = self.records.remove(&position)
        {
            self.keys.decrement(&previous.key);
            self.times.decrement(&previous.processing);
            self.decisions.entry(position.partition).or_default().decrement(&previous.decisions);
        }
        if let Some(retry) = retry {
            self.records.insert(position, retry);
            self.keys.increment(&retry.key);
            self.times.increment(&retry.processing);
            self.decisions.entry(position.partition).or_default().increment(&retry.decisions);
        }
    }

    /// Removes the records with these keys, which an erasure has taken from the lane.
    pub(super) fn remove_keys(&mut self, keys: &[bytes::Bytes]) {
        let mut hashes = Vec::from_iter(keys.iter().map(|key| key_hash(key)));
        hashes.retain(|hash| self.keys.get(hash).is_some());
        if hashes.is_empty() {
            return;
        }
        let erased = self.records.iter().filter(|(_, retry)| hashes.contains(&retry.key));
        for position in Vec::from_iter(erased.map(|(position, _)| *position)) {
            self.set(position, None);
        }
    }

    /// Removes the records that have left the lane without another attempt. Their last attempt has
    /// a processing time before `settled`, or precedes the offset in `_decisions` that `start_of`
    /// returns for their partition.
    pub(super) fn remove_before(
        &mut self,
        settled: Timestamp,
        start_of: impl Fn(PartitionId) -> Option<Offset>,
    ) {
        // The partitions that have a record before their start, each with that start.
        let mut starts = HashMap::new();
        for (&partition, decisions) in &self.decisions {
            if let Some(&first) = decisions.first_key()
                && let Some(start) = start_of(partition)
                && first < start
            {
                starts.insert(partition, start);
            }
        }
        if starts.is_empty() && self.times.first_key().is_none_or(|first| *first >= settled) {
            return;
        }

        let abandoned = self.records.iter().filter(|(position, retry)| {
            let start = starts.get(&position.partition);
            retry.processing < settled || start.is_some_and(|start| retry.decisions < *start)
        });
        for position in Vec::from_iter(abandoned.map(|(position, _)| *position)) {
            self.set(position, None);
        }
    }
}

/// Returns the hash that identifies a record key in [`HeldKeys`].
pub(super) fn key_hash(key: &[u8]) -> u64 {
    key_hash_of(Order::Key, key)
}
