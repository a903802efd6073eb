//! The writer of a shard's log. It commits each *group* of pending entries with one database write
//! and one flush of the write-ahead log, then makes them readable, and then acknowledges them.
//!
//! Each batch becomes a row in a *slice*, a part of the database that is stored and deleted
//! separately. The writer also maintains a row for each *chunk*, which describes a run of one
//! partition's batches in one slice. The [`Pacer`] delays small writes, because the store bills
//! each request.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use logmill_log::{
    Completion, Durability, Error, LogWriter, NewEntry, OnDiskLevel, OnFatal, Stopped, StoredBatch,
};
use logmill_model::{Csn, DiskLevel, PartitionId, Timestamp};
use logmill_task::{Task, spawn_essential, spawn_expendable};
use slatedb::config::{CloseOptions, FlushType};
use slatedb::{Db, WriteBatch};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::pacer::Pacer;
use super::partitions::UnusedChunk;
use super::queue::{PendingEntry, Queue};
use super::rows::{self, Chunk, Slice};
use super::{Shared, failed, memory_bytes};

/// The number of writes after which the memtable is flushed, which bounds the number of write-ahead
/// log objects that the next owner must replay after a failover.
const FLUSH_AFTER: u64 = 500;
/// How long a proposer may have had more to commit than it could, before its entries no longer wait
/// for the pacer. It is a multiple of the interval at which the log makes small writes.
const BACKLOG_INTERVALS: u32 = 2;
/// The duration of a write after which a warning is logged, and then repeated.
const SLOW: Duration = Duration::from_secs(10);
/// The longest time that a chunk may span, in milliseconds. It is limited because retention by
/// size removes only whole chunks.
const CHUNK_MS: u64 = 3600 * 1000;
/// The longest time that a slice may span, in milliseconds.
const SLICE_MS: u64 = 24 * 3600 * 1000;

/// The slice that new batches of uncompacted partitions go to.
#[derive(Debug, Clone, Copy)]
pub(super) struct CurrentSlice {
    pub(super) slice: Slice,
    /// The total size of the slice's batches.
    pub(super) bytes: u64,
    /// When the slice's first batch was appended.
    pub(super) since: Timestamp,
}

impl CurrentSlice {
    /// Finds the current slice of a log from all its chunks: the newest slice with records, or else
    /// the first slice.
    pub(super) fn from_chunks(chunks: &[(PartitionId, Chunk)]) -> Self {
        let newest = chunks.iter().map(|(_, chunk)| chunk.slice).max();
        let slice = newest.map_or(Slice::FIRST, |newest| newest.max(Slice::FIRST));
        let here = || chunks.iter().map(|(_, chunk)| chunk).filter(|chunk| chunk.slice == slice);
        let since = here().map(|chunk| chunk.since).min().unwrap_or_default();
        Self { slice, bytes: here().map(|chunk| chunk.bytes).sum(), since }
    }

    /// Moves on to a new slice if the current one has reached `bytes_max` or is older than
    /// [`SLICE_MS`]. Call this before appending at the time `now`.
    pub(super) fn roll_if_needed(&mut self, now: Timestamp, bytes_max: u64) {
        if self.bytes == 0 {
            self.since = now;
        } else if self.bytes >= bytes_max || self.since.ms_until(now) >= SLICE_MS {
            *self = Self { slice: Slice(self.slice.0 + 1), bytes: 0, since: now };
        }
    }
}

/// The chunks that one database write creates or extends, by partition.
#[derive(Default)]
pub(super) struct Chunks(HashMap<PartitionId, Vec<Chunk>>);

impl Chunks {
    /// Adds the row of a batch to `write`, and updates its partition's chunks. The row goes to the
    /// slice for compacted partitions, or else to the `current` one.
    pub(super) fn append(
        &mut self,
        shared: &Shared,
        current: &mut CurrentSlice,
        stored: &StoredBatch,
        write: &mut WriteBatch,
    ) {
        let slice = if shared.is_compacted(stored.partition) {
            Slice::COMPACTED
        } else {
            current.bytes += stored.bytes() as u64;
            current.slice
        };
        let key = rows::batch_key(slice, stored.partition, stored.envelope.last_offset());
        write.put_bytes(key, rows::encode_batch(stored));
        self.add(shared, slice, stored);
    }

    /// Extends the last chunk of the batch's partition by the batch. Begins a new chunk instead if
    /// the last one is in another slice, is full, or is too old.
    fn add(&mut self, shared: &Shared, slice: Slice, stored: &StoredBatch) {
        let id = stored.partition;
        let changed = self.0.entry(id).or_default();
        let envelope = &stored.envelope;
        let last = changed.last().copied().or_else(|| shared.partitions.last_chunk(id));
        let can_grow = |last: &Chunk| {
            last.slice == slice
                && last.bytes < shared.sizes.chunk_bytes
                && last.since.ms_until(envelope.append_ts) < CHUNK_MS
        };

        let mut chunk = match last {
            Some(last) if can_grow(&last) => last,
            _ => Chunk { slice, since: envelope.append_ts, ..Chunk::empty(envelope.base_offset) },
        };
        chunk.end = envelope.end_offset();
        chunk.bytes += stored.bytes() as u64;
        chunk.last_csn = envelope.csn;
        chunk.last_time = envelope.append_ts;

        match changed.last_mut() {
            Some(last) if last.first == chunk.first => *last = chunk,
            _ => changed.push(chunk),
        }
    }

    /// Adds the rows of the changed chunks to `write`, and returns those chunks.
    pub(super) fn finish(self, write: &mut WriteBatch) -> Vec<(PartitionId, Chunk)> {
        let mut changed = Vec::new();
        for (id, chunks) in self.0 {
            for chunk in chunks {
                write.put_bytes(rows::chunk_key(id, chunk.first), rows::encode_chunk(&chunk));
                changed.push((id, chunk));
            }
        }
        changed
    }
}

/// The background task that writes a log's queued entries to its database.
pub(super) struct WriteTask {
    pub(super) shared: Arc<Shared>,
    pub(super) slice: CurrentSlice,
    pub(super) on_fatal: OnFatal,
    pub(super) pacer: Pacer,
    /// The number of writes since this task last started a periodic flush of the memtable.
    pub(super) writes: u64,
}

impl WriteTask {
    /// Spawns the task, and returns the handle that queues entries for it. `last` is the sequence
    /// number of the log's newest commit.
    pub(super) fn start(self, last: Csn) -> Box<dyn LogWriter> {
        let db = self.shared.db.clone();
        let backlog_max = self.pacer.interval * BACKLOG_INTERVALS;
        let runtime = Handle::current();
        let queue = Arc::new(Queue::default());
        let (queued, on_fatal) = (Arc::clone(&queue), Arc::clone(&self.on_fatal));
        let fail = move |error: &Error| {
            queued.abort();
            on_fatal(error);
        };
        let writing = self.run(Arc::clone(&queue), fail.clone());
        let task =
            Some(spawn_essential("writer", writing, move |task| fail(&Error::Panicked { task })));
        Box::new(SlateWriter { queue, task, runtime, db, last, backlog_max })
    }

    /// Writes one group after another, until the queue is closed and empty. A failure is passed to
    /// `fail`.
    async fn run(mut self, queue: Arc<Queue>, fail: impl Fn(&Error)) -> Result<(), Error> {
        loop {
            let group = self.pacer.next_group(&queue).await;
            if group.is_empty() {
                return Ok(());
            }
            if let Err(error) = self.write(group).await {
                fail(&error);
                return Err(error);
            }
        }
    }

    /// Makes a group of entries durable with one database write, then publishes them to readers,
    /// and then acknowledges them.
    async fn write(&mut self, mut group: Vec<PendingEntry>) -> Result<(), Error> {
        let mut batch = WriteBatch::new();
        let mut chunks = Chunks::default();
        let mut newest = (Csn::ZERO, Timestamp::default());
        let mut appends = Vec::with_capacity(group.len());
        for waiting in &mut group {
            let Some(NewEntry { csn, time, appends: entry }) = waiting.entry.take() else {
                continue;
            };
            newest = (csn, time);
            self.slice.roll_if_needed(time, self.shared.sizes.slice_bytes);
            self.shared.set_current_slice(self.slice.slice);
            let envelopes = entry.iter().map(|stored| (stored.partition, &stored.envelope));
            if let Some(envelopes) = rows::encode_envelopes(envelopes) {
                batch.put_bytes(rows::envelopes_key(csn), envelopes);
            }
            for stored in entry {
                chunks.append(&self.shared, &mut self.slice, &stored, &mut batch);
                appends.push(stored);
            }
        }
        self.remove_unused(&mut batch);
        // This must follow the deletes: an emptied partition may get a new chunk at the same
        // offset.
        let chunks = chunks.finish(&mut batch);
        batch.put(rows::NEWEST, rows::encode_newest(newest.0, newest.1));

        let write_failed = |error| failed("write to", &self.shared.place, &error);
        let written = async {
            let shared = &self.shared;
            if shared.bytes_since(&shared.flushed_bytes) >= shared.caches.unflushed_bytes() {
                shared.flush_memtable().await?;
            }
            self.shared.db.write(batch).await?;
            self.shared.db.flush().await
        };
        warn_if_slow(&self.shared.place, written).await.map_err(write_failed)?;

        let memory = appends.iter().map(memory_bytes).sum::<usize>() as u64;
        self.shared.written_bytes.fetch_add(memory, Ordering::Relaxed);
        self.maybe_flush_memtable();
        let entries = group.len() as u64;
        let bytes = appends.iter().map(|stored| stored.bytes() as u64).sum();
        self.shared.partitions.publish(appends, chunks);
        self.shared.count(newest.0, entries, bytes);
        self.shared.fit_budgets();

        for waiting in &mut group {
            waiting.complete(Durability::Durable);
        }
        Ok(())
    }

    /// Adds the deletion of the rows of trimmed chunks to `batch`. A partition that has no chunk
    /// left gets a row that records its end offset.
    ///
    /// Only this task may delete them, since only it knows the writes in flight. If a failover
    /// finds the rows first, the engine trims them again.
    fn remove_unused(&self, batch: &mut WriteBatch) {
        for UnusedChunk { partition, first, end } in self.shared.partitions.take_unused() {
            batch.delete(rows::chunk_key(partition, first));
            if let Some(end) = end {
                let row = rows::encode_chunk(&Chunk::empty(end));
                batch.put_bytes(rows::chunk_key(partition, end), row);
            }
        }
    }

    /// Counts a write, and starts a flush of the memtable after every [`FLUSH_AFTER`] writes.
    fn maybe_flush_memtable(&mut self) {
        self.writes += 1;
        if self.writes == FLUSH_AFTER {
            self.writes = 0;
            self.shared.flush_in_background();
        }
    }
}

/// Awaits `writing`, and logs a warning after every [`SLOW`] that it takes. It is never canceled,
/// since the store's client retries on its own.
async fn warn_if_slow<T>(place: &str, writing: impl Future<Output = T>) -> T {
    let mut writing = pin!(writing);
    loop {
        match timeout(SLOW, &mut writing).await {
            Ok(written) => return written,
            Err(_) => tracing::warn!(
                place,
                "write to the store is stalled; records are waiting; the store may be full or unreachable"
            ),
        }
    }
}

/// The [`LogWriter`] of a shard's log: a handle that queues entries for the [`WriteTask`].
#[derive(derive_more::Debug)]
#[debug("SlateWriter({last:?})")]
struct SlateWriter {
    queue: Arc<Queue>,
    task: Option<Task<Result<(), Error>>>,
    runtime: Handle,
    db: Db,
    /// The sequence number of the last entry that was queued.
    last: Csn,
    /// How long a proposer may have had more to commit than it could, before its entries are
    /// written without waiting for the pacer.
    backlog_max: Duration,
}

impl LogWriter for SlateWriter {
    fn append(&mut self, entry: NewEntry, done: Completion) -> Result<(), Stopped> {
        assert_eq!(entry.csn, self.last.next(), "entries are numbered without gaps");
        self.last = entry.csn;
        if self.queue.push(PendingEntry::new(entry, done)) { Ok(()) } else { Err(Stopped) }
    }

    fn report_backlog(&self, lasted: Duration) {
        if lasted >= self.backlog_max {
            self.queue.hurry();
        }
    }

    fn disk_level(&self) -> DiskLevel {
        DiskLevel::Normal
    }

    fn watch_disk_level(&self, watcher: OnDiskLevel) {
        watcher(DiskLevel::Normal);
    }

    fn close(mut self: Box<Self>) -> Result<(), Error> {
        self.queue.close();
        let Some(task) = self.task.take() else { return Ok(()) };
        self.runtime.block_on(async {
            task.await.unwrap_or(Err(Error::Panicked { task: "writer" }))?;
            // The next owner replays the WAL.
            let close = CloseOptions::default().with_flush_type(Some(FlushType::Wal));
            let closed = self.db.close_with_options(close).await;
            closed.map_err(|error| failed("close", "the log", &error))
        })
    }
}

impl Drop for SlateWriter {
    /// Stops the log immediately and without a flush, like a crash, unless it was closed.
    fn drop(&mut self) {
        if let Some(task) = self.task.take() {
            self.queue.abort();
            task.abort();
            let db = self.db.clone();
            let no_flush = CloseOptions::default().with_flush_type(None);
            let _runtime = self.runtime.enter();
            spawn_expendable("closing a log", async move {
                drop(db.close_with_options(no_flush).await)
            });
        }
    }
}
