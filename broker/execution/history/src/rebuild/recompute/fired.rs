//! Remembers the timers that a lane has fired before the rebuilt state had them due.
//!
//! Later records may still cancel or replace such a timer. One that is left at the end of the history would
//! repeat its effects after the swap, so the rebuild fires it early.

use std::sync::Arc;

use bytes::Bytes;
use logmill_state::database::Database;
use logmill_state::internal::StoredEntry;
use logmill_state::store::{DiskReads, LaneState, scratch_state};

use crate::Error;
use crate::rebuild::difference::entries;

/// A queue that spills to disk. A key is a sequence number and the key of a timer's entry. Its value is that
/// of the rebuilt entry when the lane fired the timer, or empty if there was none.
pub(super) struct FiredTimers {
    queue: Arc<LaneState>,
    pushed: u64,
}

impl FiredTimers {
    pub(super) fn new(db: &Database) -> Self {
        Self { queue: scratch_state(db), pushed: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pushed == 0
    }

    /// Adds a timer. One without a `rebuilt` entry matters only if an earlier one sets it when it fires.
    pub(super) fn push(&mut self, entry: &[u8], rebuilt: Option<Bytes>) -> Result<(), Error> {
        if rebuilt.is_some() || !self.is_empty() {
            let key = Bytes::from([&self.pushed.to_be_bytes()[..], entry].concat());
            // A copy does not keep a block of the disk cache in memory.
            let value = Bytes::copy_from_slice(&rebuilt.unwrap_or_default());
            self.queue.restore([(key, Some(value))])?;
            self.pushed += 1;
        }
        Ok(())
    }

    /// Removes the timers whose `rebuilt` entry has changed since, and those that are pending in the `real`
    /// state too, such as periodic ones: their next effects are expected.
    pub(super) fn retain_repeated(
        &self,
        rebuilt: &LaneState,
        real: &LaneState,
    ) -> Result<(), Error> {
        let reads = &mut DiskReads::default();
        for queued in entries(&self.queue) {
            let (key, then) = queued?;
            let entry = entry_key(&key);
            let current = real.get(&entry, reads)?.as_ref().map(StoredEntry::decode).transpose()?;
            let is_pending = current.and_then(|stored| stored.due).is_some_and(|due| due.is_timer);
            if is_pending || rebuilt.get(&entry, reads)?.unwrap_or_default() != then {
                self.queue.restore([(key, None)])?;
            }
        }
        Ok(())
    }

    /// The keys of the timers' entries, in the order in which the lane fired them.
    pub(super) fn entry_keys(&self) -> impl Iterator<Item = Result<Bytes, Error>> {
        entries(&self.queue).map(|queued| -> Result<Bytes, Error> { Ok(entry_key(&queued?.0)) })
    }
}

fn entry_key(queued: &Bytes) -> Bytes {
    queued.slice(size_of::<u64>()..)
}
