//! Key compaction for logs that are not file-backed, with the same rules as the cleaner.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::Duration;

use logmill_model::{Offset, PartitionId, Timestamp};

use super::compact::{Horizon, LatestKeys, collect_keys};
use super::keys::KeyMap;
use super::lag::{Checked, LagTracker};
use crate::{LogHost, StoredBatch, TimeCorrections};

/// The newest offset of each key in compacted partitions, and the retention cutoffs.
#[derive(Debug)]
pub struct KeyCompaction {
    keys: KeyMap,
    horizon: Horizon,
    now: Timestamp,
    /// The time of the oldest tombstone that has not expired, in partitions with a maximum lag.
    tombstones: HashMap<PartitionId, Timestamp>,
}

impl KeyCompaction {
    /// Creates an empty key map of up to `keys_bytes_max`. Keys that do not fit are not tracked,
    /// and their records are retained. Tombstones are retained for `tombstones_kept` by default.
    pub fn new(
        host: &dyn LogHost,
        times: &TimeCorrections,
        keys_bytes_max: usize,
        tombstones_kept: Duration,
    ) -> Self {
        let now = host.confirmed_now();
        let synced = host.checkpointed_csn();
        let horizon = Horizon::new(now, host.compaction_rules(), synced, tombstones_kept, times);
        Self { keys: KeyMap::new(keys_bytes_max), horizon, now, tombstones: HashMap::new() }
    }

    /// Adds the keys of a batch. A partition's batches must be added in order. Returns `false` if
    /// this batch and all newer ones of the partition cannot supersede records yet.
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

    /// One in this many keys is tracked, so a pass removes that part of the superseded records.
    #[must_use]
    pub fn sample_interval(&self) -> u64 {
        self.keys.sample_interval()
    }

    /// What is known about lags once these keys are applied. `ends` has the offset up to which the
    /// batches of each partition were added.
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

    /// The retained part of a batch; `None` if no record is retained. `from_first` means that all
    /// older batches of the partition are compacted at the same time. `end` is its end offset.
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
