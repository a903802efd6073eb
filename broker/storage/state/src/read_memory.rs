//! Bounds the memory of the batches that readers load, for all shards of a broker.
//!
//! Readers budget for ordinary batches themselves. But any read may return one record of 16 MiB, and
//! hundreds of queues may read at once. Three rules keep that from exhausting the memory:
//!
//! 1. **A load from storage first reserves room for the largest batch**, since its size is unknown.
//! 2. **Readers of the same batch share one copy.**
//! 3. **A [large](RecordBatch::is_large) batch is charged until its last byte is dropped**, wherever
//!    it has been passed. If there is no room, the reader drops it, waits, and reads it again.
//!    Reads of ordinary batches never wait for this.
//!
//! A reader may need a second large batch before it can drop its first, as a join does. So that
//! this cannot deadlock, the first reader in line may exceed the budget if nothing is freed for a
//! while. That while doubles as the excess grows.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use logmill_log::StoredBatch;
use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{Compression, RecordBatch};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::timeout;

/// Smaller batches are not worth sharing.
const SHARED_BYTES_MIN: usize = 64 << 10;
/// How long nothing must be freed before a reader exceeds the budget.
const PATIENCE: Duration = Duration::from_millis(500);

/// The memory for reads. Half is for loads in progress, and half for large batches in use.
#[derive(Debug)]
pub(crate) struct ReadMemory {
    /// Has one permit for each [`BATCH_BYTES_MAX`].
    loads: Semaphore,
    large_bytes_max: usize,
    /// The sum of all [`Charge`]s.
    large_bytes: watch::Sender<usize>,
    /// Held by the first reader in line. The others wait for it in the order of their arrival.
    line: tokio::sync::Mutex<()>,
    /// The batches in use that later readers can share, by checksum.
    in_use: Mutex<HashMap<u32, Weak<SharedBatch>>>,
}

/// The memory of large batches. Dropping it frees that memory.
#[derive(Debug)]
pub(crate) struct Charge {
    large_bytes: watch::Sender<usize>,
    bytes: usize,
}

/// The one copy of a batch that its readers share.
#[derive(Debug)]
struct SharedBatch {
    batch: RecordBatch,
    _charge: Option<Charge>,
}

/// Where a read has found its batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// The cache of the newest batches, whose bytes are already shared and budgeted.
    Cache,
    Storage,
}

/// The batches of a read need this many bytes, which are not free.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NoRoom(usize);

impl ReadMemory {
    pub(crate) fn new(bytes: usize) -> Self {
        let half = (bytes / 2).max(1);
        Self {
            loads: Semaphore::new(half.div_ceil(BATCH_BYTES_MAX)),
            large_bytes_max: half,
            large_bytes: watch::Sender::new(0),
            line: tokio::sync::Mutex::default(),
            in_use: Mutex::default(),
        }
    }

    /// Waits for the room to load from storage. Keep the permit until the batches are admitted or dropped.
    pub(crate) async fn begin_load(&self) -> SemaphorePermit<'_> {
        self.loads.acquire().await.expect("the semaphore is never closed")
    }

    /// Shares and charges the batches of a read. `reserved` comes from [`wait_for`](Self::wait_for),
    /// if this is the second attempt.
    pub(crate) fn admit(
        &self,
        mut batches: Vec<StoredBatch>,
        source: Source,
        mut reserved: Option<Charge>,
    ) -> Result<Vec<StoredBatch>, NoRoom> {
        for index in 0..batches.len() {
            match self.admit_batch(&mut batches[index].batch, source, &mut reserved) {
                Ok(()) => {}
                Err(no_room) if index == 0 => return Err(no_room),
                Err(_) => {
                    // The next read begins with that batch.
                    batches.truncate(index);
                    break;
                }
            }
        }
        Ok(batches)
    }

    fn admit_batch(
        &self,
        batch: &mut RecordBatch,
        source: Source,
        reserved: &mut Option<Charge>,
    ) -> Result<(), NoRoom> {
        let mut charge = |bytes| match reserved.take() {
            Some(reserved) => Ok(reserved),
            None => self.try_charge(bytes),
        };
        let stored_bytes = batch.bytes().len();
        if batch.is_large() && batch.compression() != Compression::None {
            // Each reader decompresses it into memory of its own.
            *batch = batch.with_guard(charge(stored_bytes + batch.records_bytes())?);
        } else if source == Source::Storage && stored_bytes >= SHARED_BYTES_MIN {
            let shared = match self.find_shared(batch) {
                Some(shared) => shared,
                None if batch.is_large() => self.share(batch, Some(charge(stored_bytes)?)),
                None => self.share(batch, None),
            };
            *batch = shared.batch.with_guard(Arc::clone(&shared));
        }
        Ok(())
    }

    /// Finds an equal batch that is in use. It may be a binding's copy in another topic.
    fn find_shared(&self, batch: &RecordBatch) -> Option<Arc<SharedBatch>> {
        let shared = self.in_use.lock().get(&batch.crc())?.upgrade()?;
        (shared.batch == *batch).then_some(shared)
    }

    fn share(&self, batch: &RecordBatch, charge: Option<Charge>) -> Arc<SharedBatch> {
        let shared = Arc::new(SharedBatch { batch: batch.clone(), _charge: charge });
        let mut in_use = self.in_use.lock();
        if in_use.len() == in_use.capacity() {
            in_use.retain(|_, shared| shared.strong_count() > 0);
        }
        in_use.insert(batch.crc(), Arc::downgrade(&shared));
        shared
    }

    fn fits(&self, used: usize, bytes: usize) -> bool {
        used == 0 || used + bytes <= self.large_bytes_max
    }

    /// Charges `bytes` if they are free, and no other reader waits for them.
    fn try_charge(&self, bytes: usize) -> Result<Charge, NoRoom> {
        let _first_in_line = self.line.try_lock().map_err(|_| NoRoom(bytes))?;
        let used = *self.large_bytes.borrow();
        if self.fits(used, bytes) { Ok(self.charge(bytes)) } else { Err(NoRoom(bytes)) }
    }

    /// Waits for the memory that a read has lacked.
    pub(crate) async fn wait_for(&self, NoRoom(bytes): NoRoom) -> Charge {
        let _first_in_line = self.line.lock().await;
        let mut changes = self.large_bytes.subscribe();
        loop {
            let used = *changes.borrow_and_update();
            let doublings = 2 * used.saturating_sub(self.large_bytes_max) / self.large_bytes_max;
            let patience = PATIENCE * (1 << doublings.min(10));
            if self.fits(used, bytes) || timeout(patience, changes.changed()).await.is_err() {
                return self.charge(bytes);
            }
        }
    }

    fn charge(&self, bytes: usize) -> Charge {
        self.large_bytes.send_modify(|used| *used += bytes);
        Charge { large_bytes: self.large_bytes.clone(), bytes }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.large_bytes.send_modify(|used| *used -= self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use logmill_model::{Offset, Record};

    use super::*;
    use crate::testing::stored_batch;

    const MIB: usize = 1 << 20;

    fn batch(byte: u8, bytes: usize) -> RecordBatch {
        let record = Record { value: Some(vec![byte; bytes].into()), ..Record::default() };
        RecordBatch::from_records(&[record]).unwrap()
    }

    /// Admits a batch, and keeps only its record.
    fn load(memory: &ReadMemory, batch: RecordBatch) -> Result<Record, NoRoom> {
        let batches =
            memory.admit(vec![stored_batch(Offset::ZERO, batch)], Source::Storage, None)?;
        Ok(batches[0].record_at(Offset::ZERO).unwrap().unwrap())
    }

    #[test]
    fn readers_of_one_batch_share_its_memory() {
        let memory = ReadMemory::new(8 * MIB);
        for bytes in [MIB, 3 * MIB] {
            let [first, second] =
                [(); 2].map(|()| load(&memory, batch(1, bytes)).unwrap().value.unwrap());
            assert_eq!(first.as_ptr(), second.as_ptr());
        }
    }

    #[tokio::test]
    async fn a_large_record_is_charged_until_it_is_dropped_and_delays_no_ordinary_one() {
        for compression in [Compression::None, Compression::Lz4] {
            let memory = ReadMemory::new(8 * MIB);
            let first = load(&memory, batch(1, 3 * MIB).compress(compression)).unwrap();
            let no_room = load(&memory, batch(2, 3 * MIB)).map(drop).unwrap_err();
            let mut waiting = Box::pin(memory.wait_for(no_room));
            assert!((&mut waiting).now_or_never().is_none());
            assert!(load(&memory, batch(3, MIB)).is_ok());

            drop(first);
            assert!(waiting.now_or_never().is_some());
        }
    }

    #[tokio::test]
    async fn a_reader_that_holds_the_whole_budget_still_gets_its_next_batch() {
        let memory = ReadMemory::new(8 * MIB);
        let _first = load(&memory, batch(1, 3 * MIB)).unwrap();
        timeout(100 * PATIENCE, memory.wait_for(NoRoom(3 * MIB))).await.unwrap();
    }
}
