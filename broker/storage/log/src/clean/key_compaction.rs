//! Compaction by key for a log that is not in local files, with the same rules as the cleaner's
//! (`compact.rs`).
//!
//! The caller first [adds](KeyCompaction::add) all batches of its compacted partitions. It then
//! [compacts](KeyCompaction::compact) each batch, which removes the records that a newer one with
//! the same key has *superseded*.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::Duration;

use logmill_model::{Offset, PartitionId, Timestamp};

use super::compact::{Horizon, LatestKeys, collect_keys};
use super::keys::{KeyMap, KeyRange};
use super::lag::{Checked, LagTracker};
use crate::{LogHost, StoredBatch, TimeCorrections};

/// One round of key compaction: the newest offset of each key in the compacted partitions, and the
/// rules for what may be removed.
#[derive(Debug)]
pub struct KeyCompaction {
    keys: KeyMap,
    horizon: Horizon,
    now: Timestamp,
    /// For each partition with a maximum compaction lag, the time of its oldest tombstone that has
    /// not expired.
    tombstones: HashMap<PartitionId, Timestamp>,
}

impl KeyCompaction {
    /// Starts a round for the keys in `range`, with the current rules of `host`, and at most
    /// `keys_bytes_max` of memory for keys. Keys that do not fit are not tracked, and their records
    /// are retained. Tombstones are retained for `tombstones_kept`, unless their topic has its own
    /// setting.
    pub fn new(
        host: &dyn LogHost,
        times: &TimeCorrections,
        range: KeyRange,
        keys_bytes_max: usize,
        tombstones_kept: Duration,
    ) -> Self {
        let synced = host.checkpointed_csn();
        let now = host.confirmed_now();
        let horizon = Horizon::new(now, host.compaction_rules(), synced, tombstones_kept, times);
        Self {
            keys: KeyMap::in_range(range, keys_bytes_max),
            horizon,
            now,
            tombstones: HashMap::new(),
        }
    }

    /// Adds the keys of a batch. A partition's batches must be added in order. Returns `false`, and
    /// adds nothing, if this batch and all newer ones of the partition may not supersede records
    /// yet.
    pub fn add(&mut self, stored: &StoredBatch) -> bool {
        let StoredBatch { partition, envelope, batch } = stored;
        if envelope.csn > self.horizon.synced || self.horizon.defers(*partition, envelope) {
            return false;
        }
        collect_keys(&mut self.keys, &self.horizon, *partition, envelope, batch);
        if let Entry::Vacant(oldest) = self.tombstones.entry(*partition)
            && self.horizon.awaits_expiry(*partition, envelope, batch)
        {
            oldest.insert(envelope.append_ts);
        }
        true
    }

    /// The sampling interval of the keys: one in this many is tracked, so a round removes only that
    /// part of the superseded records. It is 1 if all keys fit in memory.
    #[must_use]
    pub fn sample_interval(&self) -> u64 {
        self.keys.sample_interval()
    }

    /// Returns the keys for the next round, or `None` if this round has reached the last key.
    #[must_use]
    pub fn next_range(&self) -> Option<KeyRange> {
        self.keys.next_range()
    }

    /// Returns a tracker that records this round as the last compaction of each partition, from
    /// which it tells when a topic's maximum compaction lag requires the next one. `ends` has the
    /// offset up to which the batches of each partition were added.
    #[must_use]
    pub fn lags(&self, ends: &[(PartitionId, Offset)]) -> LagTracker {
        let has_all_keys = self.keys.sample_interval() == 1;
        let checked = |(partition, end): &(PartitionId, Offset)| {
            let end = if has_all_keys { *end } else { Offset::ZERO };
            let tombstone = self.tombstones.get(partition).copied();
            (*partition, Checked { time: self.now, end, tombstone })
        };
        LagTracker(ends.iter().map(checked).collect())
    }

    /// Returns a batch without its superseded records and expired tombstones, or `None` if the
    /// whole batch can be removed.
    ///
    /// `from_first` states that all older batches of the partition are compacted at the same time,
    /// so that removing a tombstone cannot uncover an older value. `end` is the partition's end
    /// offset.
    #[must_use]
    pub fn compact(
        &self,
        stored: StoredBatch,
        from_first: bool,
        end: Offset,
    ) -> Option<StoredBatch> {
        let StoredBatch { partition, envelope, batch } = stored;
        if envelope.csn > self.horizon.synced {
            return Some(StoredBatch { partition, envelope, batch });
        }
        let known = LatestKeys {
            partition,
            scanned: Some(&self.keys),
            here: None,
            cleaned_from: if from_first { Offset::ZERO } else { envelope.base_offset },
            horizon: &self.horizon,
        };
        known.compact(envelope, batch, end)
    }
}
