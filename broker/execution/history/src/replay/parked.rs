//! The records that await a retry at one point of a stream lane's history. Does no IO.
//!
//! Such a record *holds* its key: the timers of that key do not fire until the record has a final outcome.

use std::collections::HashMap;

use logmill_model::{ChunkMap, Offset, Order, PartitionId, Timestamp};
use logmill_runtime::lanes::stream::key_hash_of;
use logmill_state::internal::RecordPosition;

/// For each [`key_hash`], the number of parked records with that key. A clone takes constant time.
pub(super) type HeldKeys = ChunkMap<u64, u64>;

/// The last attempt at a record that awaits a retry.
#[derive(Clone, Copy)]
pub(super) struct LastAttempt {
    /// The hash of the record's key.
    pub(super) key: u64,
    /// The processing time that it saw.
    pub(super) processing: Timestamp,
    /// The offset of its commit in `_decisions`.
    pub(super) decisions: Offset,
}

/// The parked records of a lane. There may be millions, so they are indexed, and scanned only if some are to be removed.
#[derive(Default)]
pub(super) struct ParkedRecords {
    records: HashMap<RecordPosition, LastAttempt>,
    pub(super) keys: HeldKeys,
    /// The number of records for each [`LastAttempt::processing`].
    times: ChunkMap<Timestamp, u64>,
    /// For each partition, the number of records for each [`LastAttempt::decisions`].
    decisions: HashMap<PartitionId, ChunkMap<Offset, u64>>,
}

impl ParkedRecords {
    /// Parks a record after this attempt, or with `None`, removes it.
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

    /// Removes the records that saw a time before `settled`, or whose decisions precede their partition's start.
    pub(super) fn remove_before(
        &mut self,
        settled: Timestamp,
        start_of: impl Fn(PartitionId) -> Option<Offset>,
    ) {
        let passed = self.decisions.iter().filter_map(|(partition, decisions)| {
            let first = *decisions.first_key()?;
            Some((*partition, start_of(*partition).filter(|start| first < *start)?))
        });
        let passed: HashMap<_, _> = passed.collect();
        if passed.is_empty() && self.times.first_key().is_none_or(|first| *first >= settled) {
            return;
        }
        let abandoned = self.records.iter().filter(|(at, retry)| {
            retry.processing < settled || Some(&retry.decisions) < passed.get(&at.partition)
        });
        for position in Vec::from_iter(abandoned.map(|(position, _)| *position)) {
            self.set(position, None);
        }
    }
}

/// Identifies a record key among those whose entries are held.
pub(super) fn key_hash(key: &[u8]) -> u64 {
    key_hash_of(Order::Key, key)
}
