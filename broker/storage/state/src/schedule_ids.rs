//! The ids of delayed records.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use logmill_model::{CronName, Epoch, ScheduleId, ShardId};

use crate::fingerprints;

mod locks;

pub use locks::{Lock, Locks};

/// Allocates IDs for delayed records, and locks them.
pub struct ScheduleIds {
    shard: ShardId,
    epoch: Epoch,
    last: AtomicU64,
    pub locks: Arc<Locks>,
}

impl ScheduleIds {
    pub fn new(shard: ShardId, epoch: Epoch) -> Self {
        Self { shard, epoch, last: AtomicU64::new(0), locks: Arc::default() }
    }

    /// Skips the IDs of pending records: the epochs of a restored log begin again.
    #[must_use]
    pub(crate) fn after(self, pending: impl Iterator<Item = ScheduleId>) -> Self {
        let last = pending
            .filter(|id| *id == ScheduleId::new(self.shard, self.epoch, id.number()))
            .map(ScheduleId::number)
            .max();
        Self { last: AtomicU64::new(last.unwrap_or(0)), ..self }
    }

    pub fn next(&self) -> ScheduleId {
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        ScheduleId::new(self.shard, self.epoch, number)
    }

    /// The id of a record with an idempotency key.
    pub fn for_key(&self, fingerprint: u128) -> ScheduleId {
        ScheduleId::from_key(self.shard, fingerprint)
    }

    /// The id that locks a cron entry.
    pub fn for_cron(&self, name: &CronName) -> ScheduleId {
        self.for_key(fingerprints::from_key(format!("cron/{name}").as_bytes()))
    }
}
