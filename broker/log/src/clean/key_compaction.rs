//! Key compaction for logs that are not file-backed, with the same rules as the cleaner.

use std::time::Duration;

use super::compact::{Horizon, LatestKeys, collect_keys};
use super::keys::KeyMap;
use crate::{LogHost, StoredBatch, TimeCorrections};

/// The newest offset of each key in compacted partitions, and the retention cutoffs.
#[derive(Debug)]
pub struct KeyCompaction {
    keys: KeyMap,
    horizon: Horizon,
}

impl KeyCompaction {
    /// Creates an empty key map of up to `keys_bytes_max`. Keys that do not fit are not tracked,
    /// and their records are retained. Tombstones are retained for `tombstones_kept`.
    pub fn new(
        host: &dyn LogHost,
        times: &TimeCorrections,
        keys_bytes_max: usize,
        tombstones_kept: Duration,
    ) -> Self {
        let horizon = Horizon::new(
            host.confirmed_now(),
            host.state_since(),
            host.checkpointed_csn(),
            tombstones_kept,
            times,
        );
        Self { keys: KeyMap::new(keys_bytes_max), horizon }
    }

    /// Adds the keys of a batch. A partition's batches must be added in order. Returns `false` if
    /// this batch and all newer ones of the partition cannot supersede records yet.
    pub fn add(&mut self, stored: &StoredBatch) -> bool {
        let StoredBatch { partition, envelope, batch } = stored;
        if envelope.csn > self.horizon.synced
            || self.horizon.keeps_all(*partition, envelope.append_ts)
        {
            return false;
        }
        collect_keys(&mut self.keys, &self.horizon, *partition, envelope, batch);
        true
    }

    /// The retained part of a batch; `None` if no record is retained. `from_first` means that all
    /// older batches of the partition are compacted at the same time.
    #[must_use]
    pub fn compact(&self, stored: StoredBatch, from_first: bool) -> Option<StoredBatch> {
        let StoredBatch { partition, envelope, batch } = stored;
        if envelope.csn > self.horizon.synced {
            return Some(StoredBatch { partition, envelope, batch });
        }
        let here = &self.keys;
        let horizon = &self.horizon;
        let known = LatestKeys { partition, here, elsewhere: None, from_first, horizon };
        known.compact(envelope, batch)
    }
}
