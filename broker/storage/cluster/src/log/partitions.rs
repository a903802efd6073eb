//! In-memory index of a shard's partitions: offset ranges, batch locations and the tail cache.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;

use logmill_log::{ByteLimit, StoredBatch};
use logmill_model::{Offset, PartitionId};
use parking_lot::RwLock;

use super::memory_bytes;
use super::rows::{Chunk, Slice};

/// All partitions. The writer updates them after each group of entries.
#[derive(Debug)]
pub(crate) struct Partitions {
    state: RwLock<State>,
}

#[derive(Debug, Default)]
struct State {
    partitions: BTreeMap<PartitionId, Partition>,
    /// Live bytes per slice.
    live_bytes: HashMap<Slice, u64>,
    /// Bytes appended to each slice since the log was opened.
    appended_bytes: HashMap<Slice, u64>,
    /// Insertion order of the cached batches, for FIFO eviction.
    order: VecDeque<(PartitionId, usize)>,
    tail_bytes: usize,
    /// Chunks whose rows can be deleted.
    unused: Vec<(PartitionId, Offset)>,
}

#[derive(Debug, Default)]
struct Partition {
    /// Earlier offsets are not served.
    trimmed_to: Offset,
    end: Offset,
    /// Sorted by offset.
    chunks: VecDeque<Chunk>,
    tail: VecDeque<StoredBatch>,
    /// Earlier offsets are not served from `tail`, because compaction may have removed them.
    tail_from: Offset,
}

impl Partition {
    fn start(&self) -> Offset {
        self.chunks.front().map_or(self.end, |chunk| chunk.first).max(self.trimmed_to)
    }

    /// The position of the chunk that contains an offset, or of the next one.
    fn chunk_at(&self, offset: Offset) -> usize {
        self.chunks.partition_point(|chunk| chunk.end <= offset)
    }

    /// Reads cached batches, starting with the one that contains `from`. Returns `None` if evicted.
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
        Some(
            self.tail
                .range(first..)
                .take_while(|stored| limit.admit(stored.bytes()))
                .cloned()
                .collect(),
        )
    }
}

impl State {
    /// Removes the chunks of a partition that end before its start.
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

    /// Calls `f` on a partition. Returns `None` if it is unknown.
    fn with<T>(&self, id: PartitionId, f: impl FnOnce(&Partition) -> T) -> Option<T> {
        self.state.read().partitions.get(&id).map(f)
    }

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

    pub(crate) fn bytes(&self, id: PartitionId) -> u64 {
        self.with(id, |partition| partition.chunks.iter().map(|chunk| chunk.bytes).sum())
            .unwrap_or_default()
    }

    /// See [`Log::read_tail`](logmill_log::Log::read_tail).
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

    /// The next offset range, starting at `from`, that is stored in a single slice and had about
    /// `bytes` when it was appended. It is never empty.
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

    /// The served offset range of the first chunk that matches `predicate`.
    pub(crate) fn find_chunk(
        &self,
        id: PartitionId,
        predicate: impl Fn(&Chunk) -> bool,
    ) -> Option<Range<Offset>> {
        self.with(id, |partition| {
            let chunk = partition.chunks.iter().find(|chunk| predicate(chunk))?;
            Some(chunk.first.max(partition.start())..chunk.end)
        })?
    }

    /// Like [`Log::retained_from`](logmill_log::Log::retained_from), at chunk granularity.
    pub(crate) fn retained_from(&self, id: PartitionId, bytes: u64) -> Offset {
        let find = |partition: &Partition| {
            let mut from = partition.end;
            let mut retained = 0;
            for chunk in partition.chunks.iter().rev() {
                if retained >= bytes {
                    return from;
                }
                (from, retained) = (chunk.first, retained + chunk.bytes);
            }
            partition.start()
        };
        self.with(id, find).unwrap_or_default()
    }

    /// Whether a batch with this last offset is served from a slice.
    pub(crate) fn serves(&self, slice: Slice, id: PartitionId, last: Offset) -> bool {
        let serves = |partition: &Partition| {
            let chunk = partition.chunks.get(partition.chunk_at(last));
            last >= partition.start()
                && chunk.is_some_and(|chunk| chunk.slice == slice && chunk.first <= last)
        };
        self.with(id, serves).unwrap_or(false)
    }

    /// Whether a slice has all batches of a partition.
    pub(crate) fn is_only_in(&self, slice: Slice, id: PartitionId) -> bool {
        self.with(id, |partition| partition.chunks.iter().all(|chunk| chunk.slice == slice))
            .unwrap_or(false)
    }

    /// Live bytes in a slice.
    pub(crate) fn live_bytes(&self, slice: Slice) -> u64 {
        self.state.read().live_bytes.get(&slice).copied().unwrap_or_default()
    }

    /// Live bytes in all slices.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.state.read().live_bytes.values().sum()
    }

    /// Bytes appended to a slice, including its size when the log was opened.
    pub(crate) fn appended_bytes(&self, slice: Slice) -> u64 {
        self.state.read().appended_bytes.get(&slice).copied().unwrap_or_default()
    }

    /// Makes durable batches readable, with the chunks that now contain them.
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

    /// Evicts the oldest batches from the tail cache until it has at most this size.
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

    pub(crate) fn ensure(&self, id: PartitionId) {
        self.state.write().partitions.entry(id).or_default();
    }

    /// Advances the start offset, and the end offset if it is lower.
    pub(crate) fn trim(&self, id: PartitionId, start: Offset) {
        let state = &mut *self.state.write();
        let partition = state.partitions.entry(id).or_default();
        partition.trimmed_to = partition.trimmed_to.max(start);
        partition.end = partition.end.max(start);
        state.drop_chunks(id);
    }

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

    /// Takes the chunks whose rows can be deleted, with the end offset of partitions left empty.
    pub(crate) fn take_unused(&self) -> Vec<UnusedChunk> {
        let state = &mut *self.state.write();
        let unused = std::mem::take(&mut state.unused);
        let partitions = &state.partitions;
        let with_end = |(partition, first)| {
            let rest = partitions.get(&partition).filter(|rest| rest.chunks.is_empty());
            UnusedChunk { partition, first, end: rest.map(|rest| rest.end) }
        };
        unused.into_iter().map(with_end).collect()
    }
}

/// A chunk whose row can be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct UnusedChunk {
    pub(crate) partition: PartitionId,
    pub(crate) first: Offset,
    /// The partition's end offset, if no other row records it.
    pub(crate) end: Option<Offset>,
}
