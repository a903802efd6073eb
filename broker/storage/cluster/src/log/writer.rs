//! The log writer. Pending entries are group-committed with one write and one flush, then made
//! readable, then acknowledged.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use logmill_log::{
    Completion, Durability, Error, LogWriter, NewEntry, OnDiskLevel, OnFatal, OnPanic, Stopped,
    StoredBatch,
};
use logmill_model::{Csn, DiskLevel, PartitionId, Timestamp};
use slatedb::config::{CloseOptions, FlushType};
use slatedb::{Db, WriteBatch};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::pacer::Pacer;
use super::partitions::UnusedChunk;
use super::queue::{Queue, Waiting};
use super::rows::{self, Chunk, Slice};
use super::{Shared, failed, memory_bytes};

/// Number of writes between memtable flushes.
const FLUSH_AFTER: u64 = 500;
/// The write intervals after which a proposer with a backlog no longer waits for the pacer.
const BACKLOG_INTERVALS: u32 = 2;
/// Writes slower than this log a warning.
const SLOW: Duration = Duration::from_secs(10);
/// Maximum time span of a chunk. Retention removes whole chunks.
const CHUNK_MS: u64 = 3600 * 1000;
/// Maximum time span of a slice.
const SLICE_MS: u64 = 24 * 3600 * 1000;

/// The slice that new batches go to.
#[derive(Debug, Clone, Copy)]
pub(super) struct CurrentSlice {
    pub(super) slice: Slice,
    pub(super) bytes: u64,
    /// When its first batch was appended.
    pub(super) since: Timestamp,
}

impl CurrentSlice {
    /// The newest slice with records, or the first slice.
    pub(super) fn from_chunks(chunks: &[(PartitionId, Chunk)]) -> Self {
        let newest = chunks.iter().map(|(_, chunk)| chunk.slice).max();
        let slice = newest.map_or(Slice::FIRST, |newest| newest.max(Slice::FIRST));
        let here = || chunks.iter().map(|(_, chunk)| chunk).filter(|chunk| chunk.slice == slice);
        let since = here().map(|chunk| chunk.since).min().unwrap_or_default();
        Self { slice, bytes: here().map(|chunk| chunk.bytes).sum(), since }
    }

    /// Rolls to a new slice if this one is full or too old.
    pub(super) fn roll_if_needed(&mut self, now: Timestamp, bytes_max: u64) {
        let is_new = self.bytes == 0;
        if !is_new && (self.bytes >= bytes_max || self.since.ms_until(now) >= SLICE_MS) {
            *self = Self { slice: Slice(self.slice.0 + 1), bytes: 0, since: now };
        } else if is_new {
            self.since = now;
        }
    }
}

/// The chunks that a group of entries changes.
#[derive(Default)]
pub(super) struct Chunks(HashMap<PartitionId, Vec<Chunk>>);

impl Chunks {
    /// Adds a batch to a write, in the slice where its partition belongs.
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

    fn add(&mut self, shared: &Shared, slice: Slice, stored: &StoredBatch) {
        let id = stored.partition;
        let changed = self.0.entry(id).or_default();
        let envelope = &stored.envelope;
        let bytes = stored.bytes() as u64;
        let last = changed.last().copied().or_else(|| shared.partitions.last_chunk(id));
        let can_grow = |last: &Chunk| {
            last.slice == slice
                && last.bytes < shared.sizes.chunk_bytes
                && last.since.ms_until(envelope.append_ts) < CHUNK_MS
        };
        let first = envelope.base_offset;
        let since = envelope.append_ts;
        let grown = last.filter(can_grow);
        let old = grown.unwrap_or(Chunk {
            first,
            end: first,
            slice,
            bytes: 0,
            since,
            last: (Csn::ZERO, since),
        });
        let last = (envelope.csn, envelope.append_ts);
        let chunk = Chunk { end: envelope.end_offset(), bytes: old.bytes + bytes, last, ..old };
        match changed.last_mut().filter(|last| last.first == chunk.first) {
            Some(last) => *last = chunk,
            None => changed.push(chunk),
        }
    }

    /// Adds the chunks themselves to a write, and returns them.
    pub(super) fn finish(self, write: &mut WriteBatch) -> Vec<(PartitionId, Chunk)> {
        let all = self.0.into_iter();
        let all = all.flat_map(|(id, chunks)| chunks.into_iter().map(move |chunk| (id, chunk)));
        let put = |(id, chunk): &(PartitionId, Chunk)| {
            write.put_bytes(rows::chunk_key(*id, chunk.first), rows::encode_chunk(chunk));
        };
        all.inspect(put).collect()
    }
}

/// The background write task.
pub(super) struct WriteTask {
    pub(super) shared: Arc<Shared>,
    pub(super) slice: CurrentSlice,
    pub(super) on_fatal: OnFatal,
    pub(super) pacer: Pacer,
    /// Writes since the last memtable flush.
    pub(super) writes: u64,
}

impl WriteTask {
    /// Starts the task, after the entry `last`.
    pub(super) fn start(self, last: Csn) -> Box<dyn LogWriter> {
        let db = self.shared.db.clone();
        let backlog_max = self.pacer.interval * BACKLOG_INTERVALS;
        let runtime = Handle::current();
        let queue = Arc::new(Queue::default());
        let task = Some(runtime.spawn(self.run(Arc::clone(&queue))));
        Box::new(SlateWriter { queue, task, runtime, db, last, backlog_max })
    }

    async fn run(mut self, queue: Arc<Queue>) -> Result<(), Error> {
        let on_fatal = Arc::clone(&self.on_fatal);
        let fail = |error: &Error| {
            queue.abort();
            on_fatal(error);
        };
        let _guard = OnPanic(|| fail(&Error::Panicked { task: "writer" }));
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

    async fn write(&mut self, mut group: Vec<Waiting>) -> Result<(), Error> {
        let mut batch = WriteBatch::new();
        let mut chunks = Chunks::default();
        let mut newest = (Csn::ZERO, Timestamp::default());
        let mut appends = Vec::with_capacity(group.len());
        for NewEntry { csn, time, appends: entry } in
            group.iter_mut().filter_map(|waiting| waiting.entry.take())
        {
            newest = (csn, time);
            self.slice.roll_if_needed(time, self.shared.sizes.slice_bytes);
            self.shared.set_current_slice(self.slice.slice);
            if let Some(envelopes) = rows::encode_envelopes(
                entry.iter().map(|stored| (stored.partition, &stored.envelope)),
            ) {
                batch.put_bytes(rows::envelopes_key(csn), envelopes);
            }
            for stored in entry {
                chunks.append(&self.shared, &mut self.slice, &stored, &mut batch);
                appends.push(stored);
            }
        }
        self.remove_unused(&mut batch);
        // Must follow the deletes: an emptied partition may get a new chunk at the same offset.
        let chunks = chunks.finish(&mut batch);
        batch.put(rows::NEWEST, rows::encode_newest(newest.0, newest.1));
        let write = |error| failed("write to", &self.shared.place, &error);
        let written = async {
            let shared = &self.shared;
            if shared.bytes_since(&shared.flushed_bytes) >= shared.caches.unflushed_bytes() {
                shared.flush_memtable().await?;
            }
            self.shared.db.write(batch).await?;
            self.shared.db.flush().await
        };
        warn_if_slow(&self.shared.place, written).await.map_err(write)?;
        let memory = appends.iter().map(memory_bytes).sum::<usize>() as u64;
        self.shared.written_bytes.fetch_add(memory, Ordering::Relaxed);
        self.maybe_flush_memtable();
        let entries = group.len() as u64;
        let bytes = appends.iter().map(|stored| stored.bytes() as u64).sum();
        self.shared.partitions.publish(appends, chunks);
        self.shared.count(newest.0, entries, bytes);
        self.shared.fit_budgets();
        group.iter_mut().for_each(|waiting| waiting.complete(Durability::Durable));
        Ok(())
    }
}

impl WriteTask {
    /// Deletes the rows of unused chunks. Only this task may do so, since only it knows the writes
    /// in flight. If a failover finds the rows first, the engine trims them again.
    fn remove_unused(&self, batch: &mut WriteBatch) {
        for UnusedChunk { partition, first, end } in self.shared.partitions.take_unused() {
            batch.delete(rows::chunk_key(partition, first));
            if let Some(end) = end {
                let row = rows::encode_chunk(&Chunk::empty(end));
                batch.put_bytes(rows::chunk_key(partition, end), row);
            }
        }
    }

    fn maybe_flush_memtable(&mut self) {
        self.writes += 1;
        if self.writes == FLUSH_AFTER {
            self.writes = 0;
            self.shared.flush_in_background();
        }
    }
}

/// Logs a warning while a write is stalled. The store client retries on its own.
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

#[derive(derive_more::Debug)]
#[debug("SlateWriter({last:?})")]
struct SlateWriter {
    queue: Arc<Queue>,
    task: Option<JoinHandle<Result<(), Error>>>,
    runtime: Handle,
    db: Db,
    last: Csn,
    /// See [`BACKLOG_INTERVALS`].
    backlog_max: Duration,
}

impl LogWriter for SlateWriter {
    fn append(&mut self, entry: NewEntry, done: Completion) -> Result<(), Stopped> {
        assert_eq!(entry.csn, self.last.next(), "entries are numbered without gaps");
        self.last = entry.csn;
        if self.queue.push(Waiting::new(entry, done)) { Ok(()) } else { Err(Stopped) }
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
            task.await.unwrap_or(Err(Error::Interrupted))?;
            // The next owner replays the WAL.
            let close = CloseOptions::default().with_flush_type(Some(FlushType::Wal));
            let closed = self.db.close_with_options(close).await;
            closed.map_err(|error| failed("close", "the log", &error))
        })
    }
}

impl Drop for SlateWriter {
    /// Stops immediately, like a crash.
    fn drop(&mut self) {
        if let Some(task) = self.task.take() {
            self.queue.abort();
            task.abort();
            let db = self.db.clone();
            let no_flush = CloseOptions::default().with_flush_type(None);
            self.runtime.spawn(async move { db.close_with_options(no_flush).await });
        }
    }
}
