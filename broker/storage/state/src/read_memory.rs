//! Bounds the memory of the batches that readers load, for all shards of a broker.
//!
//! Readers budget for ordinary batches themselves. But any read may return one record of 16 MiB,
//! and hundreds of queues may read at once. Three rules keep that from exhausting the memory:
//!
//! 1. **A load from storage first reserves room for the largest batch**, since its size is unknown.
//! 2. **Readers of the same batch share one copy.**
//! 3. **A [large](RecordBatch::is_large) batch is charged until its last byte is dropped**,
//!    wherever it has been passed. If there is no room, the reader drops it, waits, and reads it
//!    again. Reads of ordinary batches never wait for this.
//!
//! The readers of one topic may keep their batches for long, as webhooks do whose receiver hangs.
//! So that they do not block other topics, part of the memory is a *reserve*, in which each topic
//! may have only one batch.
//!
//! A reader may need a second large batch before it can drop its first, as a join does. So that
//! this cannot deadlock, the first reader in line may exceed the budget if no memory is freed for
//! some time. That time doubles as the excess grows.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use logmill_log::StoredBatch;
use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{Compression, RecordBatch, TopicId};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, Semaphore, SemaphorePermit, watch};
use tokio::time::timeout;

/// The size from which readers of the same batch share one copy, in bytes. Smaller batches are not
/// worth the lookup.
const SHARED_BYTES_MIN: usize = 64 << 10;
/// How long a reader waits without any memory being freed before it exceeds the budget. This
/// doubles for each half of the budget by which that is already exceeded.
const PATIENCE: Duration = Duration::from_millis(500);

/// The memory budget for reads. Half of it is for loads from storage that are in progress, and half
/// for large batches that are in use.
#[derive(Debug)]
pub(crate) struct ReadMemory {
    /// Limits the concurrent loads from storage. Each permit stands for [`BATCH_BYTES_MAX`] bytes.
    loads: Semaphore,
    /// The memory for the large batches of any topic, apart from the reserve.
    common: Pool,
    /// The reserve: memory for one large batch per topic, for when the other pool is full.
    reserve: Pool,
    /// For each topic, the lock that is held by the one reader which uses `reserve` or waits for
    /// it.
    turns: Mutex<HashMap<TopicId, Weak<AsyncMutex<()>>>>,
    /// The batches in use that later readers can share, by their checksums.
    in_use: Mutex<HashMap<u32, Weak<SharedBatch>>>,
}

/// A memory budget for large batches, which serves waiting readers in the order of their arrival.
#[derive(Debug)]
struct Pool {
    bytes_max: usize,
    /// The bytes in use: the sum of this pool's [`Charge`]s.
    used: watch::Sender<usize>,
    /// The lock on which waiting readers queue. The first in line holds it.
    line: AsyncMutex<()>,
}

/// The share of a [`Pool`] that one large batch uses. Dropping it returns that memory to the pool.
#[derive(Debug)]
pub(crate) struct Charge {
    /// The bytes in use of the [`Pool`] that this charge belongs to.
    used: watch::Sender<usize>,
    bytes: usize,
    /// For a charge in the reserve, the lock that keeps the topic's other readers out of the reserve.
    turn: Option<OwnedMutexGuard<()>>,
}

/// The one copy of a batch that all its readers share.
#[derive(Debug)]
struct SharedBatch {
    batch: RecordBatch,
    _charge: Option<Charge>,
}

/// Where a read has found its batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// The log's cache of the newest batches, whose bytes are already shared and budgeted.
    Cache,
    /// The disk or the object store.
    Storage,
}

/// The error for a read whose first batch needs this many bytes, which are not free.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NoRoom(usize);

impl ReadMemory {
    pub(crate) fn new(bytes: usize) -> Self {
        let half = (bytes / 2).max(1);
        Self {
            loads: Semaphore::new(half.div_ceil(BATCH_BYTES_MAX)),
            common: Pool::new(half.div_ceil(2)),
            reserve: Pool::new(half.div_ceil(2)),
            turns: Mutex::default(),
            in_use: Mutex::default(),
        }
    }

    /// Waits until there is memory for one load from storage. Keep the permit until the loaded
    /// batches are admitted or dropped.
    pub(crate) async fn begin_load(&self) -> SemaphorePermit<'_> {
        self.loads.acquire().await.expect("the semaphore is never closed")
    }

    /// Accounts for the batches that a read has returned: replaces each by a shared copy where
    /// possible, and charges the large ones. Returns only the batches before the first for which
    /// there is no room, and fails if that is the first one.
    ///
    /// `reserved` is the result of [`wait_for`](Self::wait_for), if the read is repeated after such
    /// a failure.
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

    /// Shares and charges one batch, by attaching a guard to its bytes. Uses `reserved` first.
    fn admit_batch(
        &self,
        batch: &mut RecordBatch,
        source: Source,
        reserved: &mut Option<Charge>,
    ) -> Result<(), NoRoom> {
        let mut charge = |bytes| match reserved.take() {
            Some(reserved) => Ok(reserved),
            None => self.common.try_charge(bytes),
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

    /// Finds a batch in use that has the same contents. It may be a copy that a binding made in
    /// another topic.
    fn find_shared(&self, batch: &RecordBatch) -> Option<Arc<SharedBatch>> {
        let shared = self.in_use.lock().get(&batch.crc())?.upgrade()?;
        (shared.batch == *batch).then_some(shared)
    }

    /// Registers a batch as the copy that later readers share.
    fn share(&self, batch: &RecordBatch, charge: Option<Charge>) -> Arc<SharedBatch> {
        let shared = Arc::new(SharedBatch { batch: batch.clone(), _charge: charge });
        let mut in_use = self.in_use.lock();
        if in_use.len() == in_use.capacity() {
            in_use.retain(|_, shared| shared.strong_count() > 0);
        }
        in_use.insert(batch.crc(), Arc::downgrade(&shared));
        shared
    }

    /// Waits until one of the pools has the memory for a batch of `topic` that
    /// [`admit`](Self::admit) has rejected, and reserves it.
    pub(crate) async fn wait_for(&self, topic: TopicId, NoRoom(bytes): NoRoom) -> Charge {
        let from_reserve = async {
            let turn = self.turn_lock(topic).lock_owned().await;
            let mut charge = self.reserve.wait_for(bytes).await;
            charge.turn = Some(turn);
            charge
        };
        tokio::select! {
            biased;
            charge = self.common.wait_for(bytes) => charge,
            charge = from_reserve => charge,
        }
    }

    /// Returns the lock that admits one reader of a topic at a time to the reserve.
    fn turn_lock(&self, topic: TopicId) -> Arc<AsyncMutex<()>> {
        let mut turns = self.turns.lock();
        if let Some(lock) = turns.get(&topic).and_then(Weak::upgrade) {
            return lock;
        }
        turns.retain(|_, lock| lock.strong_count() > 0);
        let lock = Arc::default();
        turns.insert(topic, Arc::downgrade(&lock));
        lock
    }
}

impl Pool {
    fn new(bytes_max: usize) -> Self {
        Self { bytes_max, used: watch::Sender::new(0), line: AsyncMutex::default() }
    }

    /// Whether `bytes` more may be charged while `used` are. An empty pool admits a batch of any
    /// size.
    fn fits(&self, used: usize, bytes: usize) -> bool {
        used == 0 || used + bytes <= self.bytes_max
    }

    /// Charges `bytes` if they are free, and no other reader is waiting.
    fn try_charge(&self, bytes: usize) -> Result<Charge, NoRoom> {
        let _first_in_line = self.line.try_lock().map_err(|_| NoRoom(bytes))?;
        let used = *self.used.borrow();
        if self.fits(used, bytes) { Ok(self.charge(bytes)) } else { Err(NoRoom(bytes)) }
    }

    /// Waits until `bytes` are free, and charges them. If no memory is freed for too long, charges
    /// them anyway.
    async fn wait_for(&self, bytes: usize) -> Charge {
        let _first_in_line = self.line.lock().await;
        let mut changes = self.used.subscribe();
        loop {
            let used = *changes.borrow_and_update();
            let doublings = 2 * used.saturating_sub(self.bytes_max) / self.bytes_max;
            let patience = PATIENCE * (1 << doublings.min(10));
            if self.fits(used, bytes) || timeout(patience, changes.changed()).await.is_err() {
                return self.charge(bytes);
            }
        }
    }

    fn charge(&self, bytes: usize) -> Charge {
        self.used.send_modify(|used| *used += bytes);
        Charge { used: self.used.clone(), bytes, turn: None }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.used.send_modify(|used| *used -= self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use logmill_model::{Offset, Record};

    use super::*;
    use crate::testing::stored_batch;

    const MIB: usize = 1 << 20;
    const TOPIC: TopicId = TopicId(100);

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
        let memory = ReadMemory::new(16 * MIB);
        for bytes in [MIB, 3 * MIB] {
            let [first, second] =
                [(); 2].map(|()| load(&memory, batch(1, bytes)).unwrap().value.unwrap());
            assert_eq!(first.as_ptr(), second.as_ptr());
        }
    }

    #[tokio::test]
    async fn a_large_record_is_charged_until_it_is_dropped_and_delays_no_ordinary_one() {
        for compression in [Compression::None, Compression::Lz4] {
            let memory = ReadMemory::new(16 * MIB);
            let first = load(&memory, batch(1, 3 * MIB).compress(compression)).unwrap();
            let no_room = load(&memory, batch(2, 3 * MIB)).map(drop).unwrap_err();
            let _in_reserve = memory.wait_for(TOPIC, no_room).await;
            let mut waiting = Box::pin(memory.wait_for(TOPIC, NoRoom(3 * MIB)));
            assert!((&mut waiting).now_or_never().is_none());
            assert!(load(&memory, batch(3, MIB)).is_ok());

            drop(first);
            assert!(waiting.now_or_never().is_some());
        }
    }

    #[tokio::test]
    async fn a_reader_that_holds_the_whole_budget_still_gets_its_next_batch() {
        let memory = ReadMemory::new(16 * MIB);
        let _first = load(&memory, batch(1, 3 * MIB)).unwrap();
        let _second = memory.wait_for(TOPIC, NoRoom(3 * MIB)).await;
        timeout(100 * PATIENCE, memory.wait_for(TOPIC, NoRoom(3 * MIB))).await.unwrap();
    }

    #[tokio::test]
    async fn the_waiting_readers_of_one_topic_do_not_delay_another_topic() {
        let memory = ReadMemory::new(32 * MIB);
        let read = |topic| Box::pin(memory.wait_for(topic, NoRoom(3 * MIB)));
        let mut readers = [TOPIC; 10].map(read);
        let held = Vec::from_iter(readers.iter_mut().filter_map(|reader| reader.now_or_never()));
        assert_eq!(held.len(), 3);

        assert!(read(TopicId(101)).now_or_never().is_some());
    }
}
