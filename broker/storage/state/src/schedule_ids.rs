//! Allocates the IDs of delayed records, which wait in `_schedules` until they are due.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use logmill_model::{CronName, Epoch, ScheduleId, ShardId};

use crate::fingerprints;

mod locks;

pub use locks::{Lock, Locks};

/// Allocates the IDs of a shard's delayed records, and has the locks on them.
pub struct ScheduleIds {
    shard: ShardId,
    epoch: Epoch,
    /// The number in the last ID that was allocated in this epoch.
    last: AtomicU64,
    pub locks: Arc<Locks>,
}

impl ScheduleIds {
    pub fn new(shard: ShardId, epoch: Epoch) -> Self {
        Self { shard, epoch, last: AtomicU64::new(0), locks: Arc::default() }
    }

    /// Continues the numbering after that of the `pending` delayed records with this shard and
    /// epoch. There can be such records after restoring a backup, whose epochs begin again.
    #[must_use]
    pub(crate) fn after(self, pending: impl Iterator<Item = ScheduleId>) -> Self {
        let last = pending
            .filter(|id| *id == ScheduleId::new(self.shard, self.epoch, id.number()))
            .map(ScheduleId::number)
            .max();
        Self { last: AtomicU64::new(last.unwrap_or(0)), ..self }
    }

    /// Allocates a new ID, for a delayed record without an idempotency key.
    pub fn next(&self) -> ScheduleId {
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        ScheduleId::new(self.shard, self.epoch, number)
    }

    /// Returns the ID of the delayed record whose idempotency key has this fingerprint, so that a
    /// retried request gets the same ID.
    pub fn for_key(&self, fingerprint: u128) -> ScheduleId {
        ScheduleId::from_key(self.shard, fingerprint)
    }

    /// Returns the ID under which a cron entry is locked, so that it can use the same locks as
    /// delayed records.
    pub fn for_cron(&self, name: &CronName) -> ScheduleId {
        self.for_key(fingerprints::from_key(format!("cron/{name}").as_bytes()))
    }
}
