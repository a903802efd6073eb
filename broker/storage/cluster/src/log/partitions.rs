//! The in-memory index of a shard's partitions: their offset ranges, the locations of their
//! batches, and the *tail cache* of the newest batches.
//!
//! A *slice* is a part of the shard's database that is stored and deleted separately. A *chunk*
//! describes a run of one partition's batches in one slice. A chunk is *live* until retention has
//! trimmed all of it. Sizes of chunks are as of the append, and do not reflect compaction.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::ops::Range;

use logmill_log::{ByteLimit, StoredBatch};
use logmill_model::{Offset, PartitionId};
use parking_lot::RwLock;

use super::memory_bytes;
use super::rows::{Chunk, Slice};

/// The index of all partitions of a log. The writer updates it after each durable write.
#[derive(Debug)]
pub(crate) struct Partitions {
    state: RwLock<State>,
}

#[derive(Debug, Default)]
struct State {
    partitions: BTreeMap<PartitionId, Partition>,
    /// The total size in bytes of the live chunks in each slice.
    live_bytes: HashMap<Slice, u64>,
    /// The bytes that were appended to each slice since the log was opened, plus its live bytes at
    /// that time.
    appended_bytes: HashMap<Slice, u64>,
    /// The partition and memory size of each batch in the tail cache, oldest first, for eviction.
    order: VecDeque<(PartitionId, usize)>,
    /// The total memory of the batches in the tail cache.
    tail_bytes: usize,
    /// The partition and first offset of each chunk that is no longer live, and whose row is yet to
    /// be deleted.
    unused: Vec<(PartitionId, Offset)>,
}

#[derive(Debug, Default)]
struct Partition {
    /// The offset that the partition was trimmed to. Earlier offsets are not served.
    trimmed_to: Offset,
    end: Offset,
    /// The partition's live chunks, sorted by offset.
    chunks: VecDeque<Chunk>,
    /// The partition's batches in the tail cache, oldest first.
    tail: VecDeque<StoredBatch>,
    /// The lowest offset that may be served from the tail cache. Cached batches before it may have
    /// records that compaction has removed.
    tail_from: Offset,
}

impl Partition {
    /// The first offset that the partition serves.
    fn start(&self) -> Offset {
        self.chunks.front().map_or(self.end, |chunk| chunk.first).max(self.trimmed_to)
    }

    /// The index, among the partition's live chunks, of the one that contains `offset`, or else of
    /// the next one.
    fn chunk_at(&self, offset: Offset) -> usize {
        self.chunks.partition_point(|chunk| chunk.end <= offset)
    }

    /// Reads cached batches up to `bytes_max`, starting with the one that contains the offset
    /// `from`. Returns `None` if the tail cache cannot serve that offset.
    fn read_tail(&self, from: Offset, bytes_max: usize) -> Option<Vec<StoredBatch>> {
        if from >= self.end {
            return Some(Vec::new());
        }
        if from < self.start().max(self.tail_from) || self.tail.front()?.envelope.base_offset > from
        {
            return None;
        }

        let first = self.tail.partition_point(|stored| stored.envelope.end_offset() <= from);
        let mut limit = ByteLimit::new(bytes_max);
        let batches = self.tail.range(first..).take_while(|stored| limit.admit(stored.bytes()));
        Some(batches.cloned().collect())
    }
}

impl State {
    /// Removes the chunks of a partition that are entirely trimmed, and queues their rows for
    /// deletion.
    fn drop_chunks(&mut self, id: PartitionId) {
        let Some(partition) = self.partitions.get_mut(&id) else { return };
        while let Some(chunk) =
            partition.chunks.pop_front_if(|chunk| chunk.end <= partition.trimmed_to)
        {
            *self.live_bytes.entry(chunk.slice).or_default() -= chunk.bytes;
            self.unused.push((id, chunk.first));
        }
    }
}

impl Partitions {
    /// Builds the index from `chunks`, which are sorted by partition and offset.
    pub(crate) fn new(chunks: Vec<(PartitionId, Chunk)>) -> Self {
        let mut state = State::default();
        for (id, chunk) in chunks {
            let partition = state.partitions.entry(id).or_default();
            partition.end = partition.end.max(chunk.end);
            // An empty chunk only records the end offset.
            if chunk.first < chunk.end {
                partition.chunks.push_back(chunk);
                *state.live_bytes.entry(chunk.slice).or_default() += chunk.bytes;
            }
        }
        state.appended_bytes = state.live_bytes.clone();
        Self { state: RwLock::new(state) }
    }

    /// Calls `f` on a partition, under the read lock. Returns `None` if the partition is unknown.
    fn with<T>(&self, id: PartitionId, f: impl FnOnce(&Partition) -> T) -> Option<T> {
        self.state.read().partitions.get(&id).map(f)
    }

    /// Lists all partitions in order, each with the offsets that it serves.
    pub(crate) fn all(&self) -> Vec<(PartitionId, Range<Offset>)> {
        self.state
            .read()
            .partitions
            .iter()
            .map(|(id, partition)| (*id, partition.start()..partition.end))
            .collect()
    }

    pub(crate) fn ends(&self, id: PartitionId) -> Range<Offset> {
        self.with(id, |partition| partition.start()..partition.end).unwrap_or_default()
    }

    /// The total size of a partition's live chunks.
    pub(crate) fn bytes(&self, id: PartitionId) -> u64 {
        self.with(id, |partition| partition.chunks.iter().map(|chunk| chunk.bytes).sum())
            .unwrap_or_default()
    }

    /// Reads up to `bytes_max` of a partition's batches from the tail cache, starting with the one
    /// that contains the offset `from`. Returns no batches at the end of the partition, and `None`
    /// if the cache cannot serve that offset.
    pub(crate) fn read_tail(
        &self,
        id: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Option<Vec<StoredBatch>> {
        self.with(id, |partition| partition.read_tail(from, bytes_max))
            .unwrap_or_else(|| Some(Vec::new()))
    }

    /// The newest chunk of a partition.
    pub(crate) fn last_chunk(&self, id: PartitionId) -> Option<Chunk> {
        self.with(id, |partition| partition.chunks.back().copied()).flatten()
    }

    /// Plans a scan of a partition from the offset `from` on. Returns a slice, and a non-empty
    /// range of offsets in it that had about `bytes` when it was appended. Returns `None` if the
    /// partition has no chunk at or after `from`.
    pub(crate) fn run_from(
        &self,
        id: PartitionId,
        from: Offset,
        mut bytes: u64,
    ) -> Option<(Slice, Range<Offset>)> {
        self.with(id, |partition| {
            let chunks = partition.chunks.range(partition.chunk_at(from)..);
            let first = chunks.clone().next()?;
            let start = first.first.max(from);
            let mut end = start;
            for chunk in chunks.take_while(|chunk| chunk.slice == first.slice) {
                // The records of a chunk are assumed to have equal sizes.
                let record_bytes = chunk.bytes.div_ceil(chunk.end.0 - chunk.first.0).max(1);
                let begin = chunk.first.max(from).0;
                let records = (chunk.end.0 - begin).min(bytes.div_ceil(record_bytes).max(1));
                end = Offset(begin + records);
                bytes = bytes.saturating_sub(records.saturating_mul(record_bytes));
                if bytes == 0 {
                    break;
                }
            }
            Some((first.slice, start..end))
        })?
    }

    /// Returns the partition's first chunk that matches `predicate`. Its first offset is raised to
    /// the partition's start.
    pub(crate) fn find_chunk(
        &self,
        id: PartitionId,
        predicate: impl Fn(&Chunk) -> bool,
    ) -> Option<Chunk> {
        self.with(id, |partition| {
            let chunk = partition.chunks.iter().find(|chunk| predicate(chunk))?;
            Some(Chunk { first: chunk.first.max(partition.start()), ..*chunk })
        })?
    }

    /// Returns the highest chunk boundary after which a partition still has at least `bytes` bytes,
    /// or its start if it has fewer. Retention by size may trim the partition to that offset.
    pub(crate) fn retained_from(&self, id: PartitionId, bytes: u64) -> Offset {
        let find = |partition: &Partition| {
            let mut from = partition.end;
            let mut retained = 0;
            for chunk in partition.chunks.iter().rev() {
                if retained >= bytes {
                    return from;
                }
                from = chunk.first;
                retained += chunk.bytes;
            }
            partition.start()
        };
        self.with(id, find).unwrap_or_default()
    }

    /// Whether the row in `slice` of the partition's batch with the offset `last` is still needed:
    /// it is not trimmed, and a live chunk refers to it.
    pub(crate) fn serves(&self, slice: Slice, id: PartitionId, last: Offset) -> bool {
        let serves = |partition: &Partition| {
            let chunk = partition.chunks.get(partition.chunk_at(last));
            last >= partition.start()
                && chunk.is_some_and(|chunk| chunk.slice == slice && chunk.first <= last)
        };
        self.with(id, serves).unwrap_or(false)
    }

    /// Whether all live chunks of a partition are in this slice.
    pub(crate) fn is_only_in(&self, slice: Slice, id: PartitionId) -> bool {
        self.with(id, |partition| partition.chunks.iter().all(|chunk| chunk.slice == slice))
            .unwrap_or(false)
    }

    /// Returns the slices in which these partitions have live chunks.
    pub(crate) fn slices_of(&self, ids: &HashSet<PartitionId>) -> BTreeSet<Slice> {
        let state = self.state.read();
        let partitions = ids.iter().filter_map(|id| state.partitions.get(id));
        partitions.flat_map(|partition| &partition.chunks).map(|chunk| chunk.slice).collect()
    }

    /// Whether the database still has rows for chunks that are no longer live. The next write
    /// deletes them.
    pub(crate) fn has_unused(&self) -> bool {
        !self.state.read().unused.is_empty()
    }

    /// The total size of the live chunks in a slice.
    pub(crate) fn live_bytes(&self, slice: Slice) -> u64 {
        self.state.read().live_bytes.get(&slice).copied().unwrap_or_default()
    }

    /// The total size of the live chunks in all slices.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.state.read().live_bytes.values().sum()
    }

    /// The bytes that were appended to a slice since the log was opened, plus its live bytes at
    /// that time.
    pub(crate) fn appended_bytes(&self, slice: Slice) -> u64 {
        self.state.read().appended_bytes.get(&slice).copied().unwrap_or_default()
    }

    /// Makes a durable write readable: adds the `chunks` that it created or extended, and puts its
    /// batches, `appends`, into the tail cache.
    pub(crate) fn publish(&self, appends: Vec<StoredBatch>, chunks: Vec<(PartitionId, Chunk)>) {
        let state = &mut *self.state.write();
        for (id, chunk) in chunks {
            let partition = state.partitions.entry(id).or_default();
            let old = partition.chunks.pop_back_if(|last| last.first == chunk.first);
            let bytes = chunk.bytes - old.map_or(0, |old| old.bytes);
            *state.live_bytes.entry(chunk.slice).or_default() += bytes;
            *state.appended_bytes.entry(chunk.slice).or_default() += bytes;
            partition.chunks.push_back(chunk);
            partition.end = partition.end.max(chunk.end);
        }

        for stored in appends {
            let bytes = memory_bytes(&stored);
            state.order.push_back((stored.partition, bytes));
            state.tail_bytes += bytes;
            state.partitions.entry(stored.partition).or_default().tail.push_back(stored);
        }
    }

    /// Evicts the oldest batches from the tail cache until it takes at most `bytes_max` of memory.
    pub(crate) fn shrink_tail(&self, bytes_max: usize) {
        let state = &mut *self.state.write();
        while state.tail_bytes > bytes_max
            && let Some((id, bytes)) = state.order.pop_front()
        {
            state.tail_bytes -= bytes;
            if let Some(partition) = state.partitions.get_mut(&id) {
                partition.tail.pop_front();
            }
        }
    }

    /// Stops serving the offsets before `end` from the tail cache.
    pub(crate) fn bypass_tail(&self, id: PartitionId, end: Offset) {
        if let Some(partition) = self.state.write().partitions.get_mut(&id) {
            partition.tail_from = partition.tail_from.max(end);
        }
    }

    /// Adds an empty partition, unless it is already known.
    pub(crate) fn ensure(&self, id: PartitionId) {
        self.state.write().partitions.entry(id).or_default();
    }

    /// Raises a partition's start offset to `start`, and its end offset too if that is lower. Drops
    /// the chunks that are then entirely trimmed.
    pub(crate) fn trim(&self, id: PartitionId, start: Offset) {
        let state = &mut *self.state.write();
        let partition = state.partitions.entry(id).or_default();
        partition.trimmed_to = partition.trimmed_to.max(start);
        partition.end = partition.end.max(start);
        state.drop_chunks(id);
    }

    /// Removes a partition whose topic was deleted, and queues the rows of all its chunks for
    /// deletion.
    pub(crate) fn forget(&self, id: PartitionId) {
        let state = &mut *self.state.write();
        if let Some(partition) = state.partitions.get_mut(&id) {
            let end = partition.end;
            partition.trimmed_to = Offset(u64::MAX);
            state.drop_chunks(id);
            state.partitions.remove(&id);
            // There may be a row that only records the end offset.
            state.unused.push((id, end));
        }
    }

    /// Takes the chunks whose rows can be deleted from the database.
    pub(crate) fn take_unused(&self) -> Vec<UnusedChunk> {
        let state = &mut *self.state.write();
        let mut chunks = Vec::new();
        for (id, first) in std::mem::take(&mut state.unused) {
            let end = match state.partitions.get(&id) {
                Some(partition) if partition.chunks.is_empty() => Some(partition.end),
                _ => None,
            };
            chunks.push(UnusedChunk { partition: id, first, end });
        }
        chunks
    }
}

/// A chunk that is no longer live, so that its row can be deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct UnusedChunk {
    pub(crate) partition: PartitionId,
    /// The chunk's first offset, which is part of its key.
    pub(crate) first: Offset,
    /// The partition's end offset if it still exists but has no chunk left. A new row must then
    /// record that offset.
    pub(crate) end: Option<Offset>,
}
