//! An in-memory log for tests that do not depend on a disk. It keeps every batch and never fails,
//! unless the test [fences](MemoryLog::fence) it.
//!
//! A commit is durable as soon as it is appended, unless the test [holds](MemoryLog::hold) commits
//! back, as a slow disk does.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use logmill_model::{Csn, DiskLevel, Envelope, Offset, PartitionId, Timestamp};
use parking_lot::{Condvar, Mutex};

use crate::backup::Copied;
use crate::read::{ByteLimit, TimeCorrections};
use crate::traits::{BackupRequest, ready};
use crate::{
    Completion, Corruption, Durability, EntryId, EnvelopePage, Error, Log, LogFuture, LogWriter,
    Loss, NewEntry, OnDiskLevel, Purge, PurgeScope, Stats, Stopped, StoredBatch,
};

/// Handle to the log; clones share the same log.
#[derive(Debug, Clone, Default)]
pub struct MemoryLog(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// The commits that are not durable yet. The lock is held while their completion callbacks run,
    /// so that those run in order. It is separate from the lock on the log's contents, which the
    /// callbacks read.
    queue: Mutex<Queue>,
    /// Notified when a commit is appended, and when commits are no longer held back.
    queued: Condvar,
    times: TimeCorrections,
}

#[derive(Debug, Default)]
struct State {
    partitions: BTreeMap<PartitionId, Partition>,
    envelopes: Vec<(PartitionId, Envelope)>,
    stats: Stats,
    durable_csn: Csn,
    is_fenced: bool,
    are_reads_slow: bool,
}

#[derive(Debug, Default)]
struct Partition {
    /// The offset that the partition was trimmed to. Earlier offsets are not served.
    trimmed_to: Offset,
    end: Offset,
    batches: Vec<StoredBatch>,
    losses: Vec<Loss>,
}

#[derive(Default, derive_more::Debug)]
#[debug("Queue")]
struct Queue {
    is_held: bool,
    entries: VecDeque<(NewEntry, Completion)>,
}

impl MemoryLog {
    /// Returns a writer for the log. Only one may be in use at a time.
    #[must_use]
    pub fn writer(&self) -> Box<dyn LogWriter> {
        Box::new(MemoryWriter { log: self.clone(), last_csn: self.durable_csn() })
    }

    /// Holds back all commits from now on, so that they are neither durable nor visible until
    /// [`release`](Self::release).
    pub fn hold(&self) {
        self.0.queue.lock().is_held = true;
    }

    /// Makes the held commits durable, and stops holding back later ones.
    pub fn release(&self) {
        let mut queue = self.0.queue.lock();
        queue.is_held = false;
        self.commit(&mut queue);
        self.0.queued.notify_all();
    }

    /// Blocks until at least one commit is being held back.
    pub fn wait_for_held(&self) {
        self.wait_while(|queue| queue.entries.is_empty());
    }

    fn wait_while(&self, condition: impl Fn(&Queue) -> bool) {
        self.0.queued.wait_while(&mut self.0.queue.lock(), |queue| condition(queue));
    }

    /// Simulates a failover to another broker: ownership can no longer be [confirmed](Log::confirm).
    pub fn fence(&self) {
        self.0.state.lock().is_fenced = true;
    }

    /// Simulates reads from a disk from now on: nothing is cached, and a read yields once between finding its
    /// batches and returning them.
    pub fn slow_down_reads(&self) {
        self.0.state.lock().are_reads_slow = true;
    }

    fn are_reads_slow(&self) -> bool {
        self.0.state.lock().are_reads_slow
    }

    /// Simulates the loss of a partition's offsets, and advances its end past them if necessary.
    pub fn lose(&self, partition: PartitionId, offsets: Range<Offset>) {
        let mut state = self.0.state.lock();
        let state = state.partitions.entry(partition).or_default();
        state.end = state.end.max(offsets.end);
        state.losses.push(Loss { offsets, is_accepted: false });
        state.losses.sort_unstable_by_key(|loss| loss.offsets.start);
    }

    /// The newest durable commit, and its time.
    pub(crate) fn newest(&self) -> (Csn, Timestamp) {
        let state = self.0.state.lock();
        let time = state.envelopes.last().map_or(Timestamp(0), |(_, envelope)| envelope.append_ts);
        (state.durable_csn, time)
    }

    /// Makes the queued commits durable and visible, and runs their callbacks, unless commits are
    /// being held back.
    fn commit(&self, queue: &mut Queue) {
        while !queue.is_held
            && let Some((NewEntry { csn, appends, .. }, done)) = queue.entries.pop_front()
        {
            let mut state = self.0.state.lock();
            state.durable_csn = csn;
            state.stats.syncs += 1;
            state.stats.entries += 1;
            for stored in appends {
                let bytes = stored.bytes() as u64;
                state.stats.bytes += bytes;
                state.stats.journal_bytes += bytes;
                state.envelopes.push((stored.partition, stored.envelope));
                let partition = state.partitions.entry(stored.partition).or_default();
                partition.end = partition.end.max(stored.envelope.end_offset());
                partition.batches.push(stored);
            }
            drop(state);
            done(Durability::Durable);
        }
    }

    fn read_now(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        let read = self.with(partition, |state| state.read(partition, from, bytes_max));
        Ok(self.0.times.correct_all(read.transpose()?.unwrap_or_default()))
    }

    /// Calls `look` on a partition. Returns `None` if the partition is unknown.
    fn with<T>(&self, partition: PartitionId, look: impl FnOnce(&Partition) -> T) -> Option<T> {
        self.0.state.lock().partitions.get(&partition).map(look)
    }
}

impl Partition {
    fn start(&self) -> Offset {
        let batch = self.batches.first().map(|batch| batch.envelope.base_offset);
        let loss = self.losses.first().map(|loss| loss.offsets.start);
        batch.into_iter().chain(loss).min().unwrap_or_default().max(self.trimmed_to)
    }

    /// The batches that are not trimmed, starting with the one that contains the offset `from`, or
    /// else the next one.
    fn from(&self, from: Offset) -> &[StoredBatch] {
        let from = from.max(self.trimmed_to);
        let first = self.batches.partition_point(|stored| stored.envelope.end_offset() <= from);
        &self.batches[first..]
    }

    fn read(
        &self,
        id: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        let start = self.start();
        let end = self.end;
        if from < start {
            return Err(Error::OutOfRange { partition: id, asked: from, start, end });
        }
        if let Some(loss) = self.losses.iter().find(|loss| loss.offsets.contains(&from)) {
            let Range { start: from, end: to } = loss.offsets.clone();
            let path = "memory".to_owned();
            return Err(Error::CorruptRange { partition: id, from, to, path, position: 0 });
        }
        let next_loss =
            self.losses.iter().map(|loss| loss.offsets.start).find(|start| *start > from);
        let mut limit = ByteLimit::new(bytes_max);
        let batches = self.from(from).iter();
        let readable = batches
            .take_while(|stored| next_loss.is_none_or(|loss| stored.envelope.base_offset < loss))
            .take_while(|stored| limit.admit(stored.bytes()));
        Ok(readable.cloned().collect())
    }
}

impl Log for MemoryLog {
    fn confirm(&self) -> Option<LogFuture<'_, ()>> {
        let is_fenced = self.0.state.lock().is_fenced;
        is_fenced.then(|| ready(Err(Error::Fenced { place: "memory".to_owned() })))
    }

    fn durable_csn(&self) -> Csn {
        self.0.state.lock().durable_csn
    }

    fn partitions(&self) -> Vec<(PartitionId, Range<Offset>)> {
        let state = self.0.state.lock();
        state
            .partitions
            .iter()
            .map(|(id, partition)| (*id, partition.start()..partition.end))
            .collect()
    }

    fn ends(&self, partition: PartitionId) -> Range<Offset> {
        self.with(partition, |state| state.start()..state.end).unwrap_or_default()
    }

    fn partition_bytes(&self, partition: PartitionId) -> u64 {
        let bytes = |state: &Partition| {
            state.from(state.start()).iter().map(|stored| stored.bytes() as u64).sum()
        };
        self.with(partition, bytes).unwrap_or_default()
    }

    fn losses(&self, partition: PartitionId) -> Vec<Loss> {
        self.with(partition, |state| state.losses.clone()).unwrap_or_default()
    }

    fn corruptions(&self) -> Vec<Corruption> {
        Vec::new()
    }

    fn stats(&self) -> Stats {
        self.0.state.lock().stats
    }

    fn read_tail(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Option<Vec<StoredBatch>> {
        if self.are_reads_slow() {
            return None;
        }
        self.read_now(partition, from, bytes_max).ok()
    }

    fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> LogFuture<'_, Vec<StoredBatch>> {
        let read = self.read_now(partition, from, bytes_max);
        let is_slow = self.are_reads_slow();
        Box::pin(async move {
            if is_slow {
                tokio::task::yield_now().await;
            }
            read
        })
    }

    fn offset_at(&self, partition: PartitionId, time: Timestamp) -> LogFuture<'_, Offset> {
        let find = |state: &Partition| {
            let is_late = |stored: &&StoredBatch| {
                let envelope = &stored.envelope;
                self.0.times.time_of(envelope.csn, envelope.append_ts) >= time
            };
            let first = state.from(state.start()).iter().find(is_late);
            first.map_or(state.end, |stored| stored.envelope.base_offset.max(state.start()))
        };
        ready(Ok(self.with(partition, find).unwrap_or_default()))
    }

    fn retained_from(&self, partition: PartitionId, bytes: u64) -> LogFuture<'_, Offset> {
        let find = |state: &Partition| {
            let mut from = state.end;
            let mut retained = 0;
            for stored in state.from(state.start()).iter().rev() {
                if retained >= bytes {
                    return from;
                }
                from = stored.envelope.base_offset;
                retained += stored.bytes() as u64;
            }
            if retained >= bytes { from.max(state.start()) } else { state.start() }
        };
        ready(Ok(self.with(partition, find).unwrap_or_default()))
    }

    fn entry_of(&self, partition: PartitionId, offset: Offset) -> LogFuture<'_, Option<EntryId>> {
        let find = |state: &Partition| {
            let stored = state.from(offset).first()?;
            let contains = stored.envelope.base_offset <= offset;
            contains.then_some(EntryId { csn: stored.envelope.csn, crc: None })
        };
        ready(Ok(self.with(partition, find).flatten()))
    }

    fn envelopes_after(&self, csn: Csn) -> LogFuture<'_, EnvelopePage> {
        let state = self.0.state.lock();
        let later = state.envelopes.iter().filter(|(_, envelope)| envelope.csn > csn);
        let mut envelopes: Vec<(PartitionId, Envelope)> = later.copied().collect();
        envelopes.iter_mut().for_each(|(_, envelope)| self.0.times.correct(envelope));
        ready(Ok(EnvelopePage { envelopes, up_to: state.durable_csn, is_whole: true }))
    }

    fn back_up(&self, _: BackupRequest) -> LogFuture<'_, Copied> {
        ready(Err(Error::BackupRejected("the log is only in memory".to_owned())))
    }

    fn ensure_partition(&self, _: PartitionId) {}

    fn trim(&self, partition: PartitionId, start: Offset) {
        let mut state = self.0.state.lock();
        let partition = state.partitions.entry(partition).or_default();
        partition.trimmed_to = partition.trimmed_to.max(start);
        partition.end = partition.end.max(start);
        partition.losses.retain(|loss| loss.offsets.end > start);
    }

    /// Does nothing, since this log has no cache.
    fn invalidate_cached(&self, _: PartitionId, _: Offset) {}

    /// Removes only the erased records, since nothing else of a purge shows in memory.
    fn purge(&self, purge: Arc<Purge>) -> LogFuture<'_, ()> {
        let PurgeScope::Everything(erased) = &purge.scope else { return ready(Ok(())) };
        let mut state = self.0.state.lock();
        for stored in state.partitions.values_mut().flat_map(|partition| &mut partition.batches) {
            match erased.remove_from(stored) {
                Ok(Some(rest)) => *stored = rest,
                Ok(None) => {}
                Err(error) => return ready(Err(Error::undecodable(stored, &error))),
            }
        }
        ready(Ok(()))
    }

    fn forget(&self, partition: PartitionId) {
        self.0.state.lock().partitions.remove(&partition);
    }

    fn correct_time(&self, csn: Csn, time: Timestamp) {
        self.0.times.add(csn, time);
    }
}

#[derive(Debug)]
struct MemoryWriter {
    log: MemoryLog,
    last_csn: Csn,
}

impl LogWriter for MemoryWriter {
    fn append(&mut self, entry: NewEntry, done: Completion) -> Result<(), Stopped> {
        assert_eq!(entry.csn, self.last_csn.next(), "entries are numbered without gaps");
        self.last_csn = entry.csn;
        let mut queue = self.log.0.queue.lock();
        queue.entries.push_back((entry, done));
        self.log.commit(&mut queue);
        self.log.0.queued.notify_all();
        Ok(())
    }

    fn disk_level(&self) -> DiskLevel {
        DiskLevel::Normal
    }

    fn watch_disk_level(&self, watcher: OnDiskLevel) {
        watcher(DiskLevel::Normal);
    }

    fn close(self: Box<Self>) -> Result<(), Error> {
        self.log.wait_while(|queue| queue.is_held);
        Ok(())
    }
}

impl Drop for MemoryWriter {
    fn drop(&mut self) {
        let entries = std::mem::take(&mut self.log.0.queue.lock().entries);
        entries.into_iter().for_each(|(_, done)| done(Durability::Unknown));
    }
}
