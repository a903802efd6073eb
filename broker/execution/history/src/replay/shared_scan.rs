//! Reads a deployment's recorded commits and state changes once for all lanes of a replay.
//!
//! **Problem.** A deployment has one partition of `_decisions` and one of `_state`, in which the
//! commits of its lanes alternate. But a replay runs each lane separately. If each read those
//! partitions, 64 lanes would read the history 64 times.
//!
//! **Approach.** The first lane that needs a part of a partition reads a *block* of it, divides its
//! batches into one *slice* per lane, and stores the slices in a [`SpillMap`]. Any other lane then
//! reads only its own slice of that block. The slices take up to twice as much temporary space as
//! these two partitions have in the log for the replayed range.
//!
//! **Invariant.** Batches never change, so a slice cannot become outdated.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use bytes::{Buf as _, Bytes};
use logmill_log::StoredBatch;
use logmill_model::{Envelope, Offset, PartitionId};
use logmill_state::database::Database;
use logmill_state::internal::lane_of_key;
use parking_lot::Mutex;

use super::Result;
use crate::limits::REPLAY_BLOCK_BYTES;
use crate::spill::SpillMap;

/// A contiguous part of a partition, in which no offset is missing, as one lane reads it.
pub(super) struct Chunk {
    /// The batches of the chunk, in order. Batches of other lanes may be left out.
    pub(super) batches: VecDeque<StoredBatch>,
    /// The envelope of the chunk's last batch, which may belong to another lane.
    pub(super) last: Envelope,
}

/// A cache of the blocks that the lanes of one replay have read.
pub(super) struct SharedScan {
    /// The source partitions of the lanes that are replayed. The batches of other lanes are not
    /// kept.
    lanes: HashSet<PartitionId>,
    /// The envelope of each block's last batch, by the block's partition and first offset. The lock
    /// is held while a block is read, so no two lanes read the same one.
    blocks: Mutex<BTreeMap<(PartitionId, Offset), Envelope>>,
    /// The slice of each lane in each block, by the block's partition, the lane and the block's
    /// first offset. A slice is the encoded envelope and the bytes of each of its batches.
    slices: SpillMap<Bytes>,
}

impl Chunk {
    /// Creates a chunk from the leading `batches` that continue at the offset `from` without a gap.
    /// Returns `None` if the first batch does not.
    pub(super) fn without_gaps(batches: Vec<StoredBatch>, from: Offset) -> Option<Self> {
        let mut end = from;
        let mut contiguous = 0;
        for stored in &batches {
            if stored.envelope.base_offset > end {
                break;
            }
            end = stored.envelope.end_offset();
            contiguous += 1;
        }

        let mut batches = VecDeque::from(batches);
        batches.truncate(contiguous);
        Some(Self { last: batches.back()?.envelope, batches })
    }
}

impl SharedScan {
    pub(super) fn new(db: &Database, lanes: HashSet<PartitionId>) -> Self {
        Self { lanes, blocks: Mutex::default(), slices: SpillMap::new(db) }
    }

    /// Returns a chunk that contains the offset `from`, with at least the batches of `lane`.
    /// Returns `None` if that offset is missing.
    ///
    /// `read` is called if no cached block has the offset. It must return about the given number of
    /// bytes of the partition's batches, from that offset on.
    pub(super) fn chunk(
        &self,
        partition: PartitionId,
        from: Offset,
        lane: PartitionId,
        read: impl FnOnce(usize) -> Result<Vec<StoredBatch>>,
    ) -> Result<Option<Chunk>> {
        if self.lanes.len() < 2 || !self.lanes.contains(&lane) {
            return Ok(Chunk::without_gaps(read(REPLAY_BLOCK_BYTES)?, from));
        }

        let mut blocks = self.blocks.lock();
        let previous = blocks.range((partition, Offset::ZERO)..=(partition, from)).next_back();
        if let Some((&(_, start), &last)) = previous
            && from < last.end_offset()
        {
            drop(blocks);
            return Ok(Some(Chunk { batches: self.read_slice(partition, start, lane)?, last }));
        }

        let Some(mut chunk) = Chunk::without_gaps(read(REPLAY_BLOCK_BYTES)?, from) else {
            return Ok(None);
        };
        let next_block = blocks.range((partition, from)..=(partition, Offset(u64::MAX))).next();
        let end = next_block.map_or(Offset(u64::MAX), |((_, start), _)| *start);
        if let Some(last) = self.write_slices(&chunk, from, end)? {
            blocks.insert((partition, from), last);
        }
        // The lane would otherwise hold the batches of all others while it runs.
        chunk.batches.retain(|stored| only_lane_of(stored).is_none_or(|only| only == lane));
        Ok(Some(chunk))
    }

    /// Stores the slices of a block that begins at the offset `start`, and returns the envelope of
    /// the block's last batch. The block ends with the chunk, at the offset `end`, or before a
    /// batch that does not belong to a single lane. Returns `None` if it would be empty.
    fn write_slices(&self, chunk: &Chunk, start: Offset, end: Offset) -> Result<Option<Envelope>> {
        let mut slices = HashMap::<_, Vec<u8>>::new();
        let mut last = None;
        for stored in chunk.batches.iter().take_while(|stored| stored.envelope.base_offset < end) {
            let Some(lane) = only_lane_of(stored) else { break };
            if self.lanes.contains(&lane) {
                let slice = slices.entry(slice_key(stored.partition, start, lane)).or_default();
                stored.envelope.encode(slice);
                slice.extend_from_slice(stored.batch.bytes());
            }
            last = Some(stored.envelope);
        }
        for (key, slice) in slices {
            self.slices.insert(&key, &slice.into())?;
        }
        Ok(last)
    }

    /// Decodes the batches of a lane in the cached block that begins at the offset `start`.
    fn read_slice(
        &self,
        partition: PartitionId,
        start: Offset,
        lane: PartitionId,
    ) -> Result<VecDeque<StoredBatch>> {
        let mut slice = self.slices.get(&slice_key(partition, start, lane))?.unwrap_or_default();
        let mut batches = VecDeque::new();
        while !slice.is_empty() {
            let envelope = Envelope::decode(&slice)?;
            slice.advance(envelope.encoded_bytes());
            let batch = envelope.check_batch(slice.split_to(envelope.bytes as usize))?;
            batches.push_back(StoredBatch { partition, envelope, batch });
        }
        Ok(batches)
    }
}

/// Returns the key of a lane's slice in the block that begins at `start`. The slices of one lane
/// sort next to each other.
fn slice_key(partition: PartitionId, start: Offset, lane: PartitionId) -> [u64; 4] {
    [partition.topic.0, lane.topic.0, lane.index.into(), start.0]
}

/// Returns the lane that all records of a batch belong to. Returns `None` if there is no such lane,
/// or if compaction has rewritten the batch and so may have removed the records of any lane.
fn only_lane_of(stored: &StoredBatch) -> Option<PartitionId> {
    if stored.envelope.rewritten {
        return None;
    }
    let mut lanes = stored.batch.plain_records()?.map(|record| lane_of_key(record.key?));
    let first = lanes.next()??;
    lanes.all(|lane| lane == Some(first)).then_some(first)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use logmill_model::{Record, RecordBatch, TopicId};
    use logmill_state::internal::DecisionsRecord;

    use super::*;

    const PARTITION: PartitionId = PartitionId::new(TopicId::DECISIONS, 0);
    /// The batches that one read returns.
    const READ_BATCHES: usize = 4;

    fn lane(index: u32) -> PartitionId {
        PartitionId::new(TopicId(100), index)
    }

    /// A batch at an offset, with a record of each of these lanes.
    fn batch(offset: u64, lanes: &[u32]) -> StoredBatch {
        let record = |index: &u32| Record {
            key: Some(DecisionsRecord::key_of(lane(*index)).into()),
            ..Record::default()
        };
        let batch = RecordBatch::from_records(&Vec::from_iter(lanes.iter().map(record))).unwrap();
        let envelope = Envelope { base_offset: Offset(offset), ..Envelope::default() };
        let envelope = Envelope { rewritten: false, ..envelope.for_batch(&batch) };
        StoredBatch { partition: PARTITION, envelope, batch }
    }

    struct Fixture {
        scan: SharedScan,
        log: Vec<StoredBatch>,
        reads: Cell<usize>,
    }

    impl Fixture {
        fn new(log: Vec<StoredBatch>) -> Self {
            let lanes = (0..3).map(lane).collect();
            let scan = SharedScan { lanes, blocks: Mutex::default(), slices: SpillMap::default() };
            Self { scan, log, reads: Cell::new(0) }
        }

        /// The base offsets of the batches that a lane gets from an offset on, and the offset at which they end.
        fn read(&self, index: u32, from: u64) -> (Vec<u64>, u64) {
            let (mut next, mut offsets) = (Offset(from), Vec::new());
            for _ in 0..=self.log.len() {
                let read = |_| {
                    self.reads.set(self.reads.get() + 1);
                    let later =
                        self.log.iter().filter(|stored| stored.envelope.end_offset() > next);
                    Ok(later.take(READ_BATCHES).cloned().collect())
                };
                let Some(chunk) = self.scan.chunk(PARTITION, next, lane(index), read).unwrap()
                else {
                    break;
                };
                let bases = chunk.batches.iter().map(|stored| stored.envelope.base_offset.0);
                offsets.extend(bases.filter(|base| *base >= next.0));
                next = chunk.last.end_offset();
            }
            (offsets, next.0)
        }
    }

    #[test]
    fn each_lane_gets_its_own_batches_and_the_log_is_read_once() {
        let fixture =
            Fixture::new((0..12).map(|offset| batch(offset, &[offset as u32 % 3])).collect());

        assert_eq!(fixture.read(0, 0), (vec![0, 3, 6, 9], 12));
        let reads = fixture.reads.get();
        assert_eq!(fixture.read(1, 0), (vec![1, 4, 7, 10], 12));
        assert_eq!(fixture.read(2, 6), (vec![8, 11], 12));
        assert_eq!(fixture.reads.get() - reads, 2, "each lane only looks beyond the end");
    }

    #[test]
    fn a_lane_may_begin_before_the_blocks_of_another() {
        let fixture =
            Fixture::new((0..12).map(|offset| batch(offset, &[offset as u32 % 2])).collect());

        assert_eq!(fixture.read(0, 6), (vec![6, 8, 10], 12));
        assert_eq!(fixture.read(1, 0), (vec![1, 3, 5, 7, 9, 11], 12));
        assert_eq!(fixture.read(0, 0), (vec![0, 2, 4, 6, 8, 10], 12));
    }

    #[test]
    fn every_lane_stops_at_a_gap() {
        let fixture = Fixture::new(vec![batch(0, &[0]), batch(1, &[1]), batch(3, &[0])]);

        assert_eq!(fixture.read(0, 0), (vec![0], 2));
        assert_eq!(fixture.read(2, 0), (vec![], 2));
    }

    #[test]
    fn every_lane_gets_a_batch_that_is_rewritten_or_has_several_lanes() {
        let mut rewritten = batch(1, &[0]);
        rewritten.envelope.rewritten = true;
        let fixture =
            Fixture::new(vec![batch(0, &[0]), rewritten, batch(2, &[0, 1]), batch(4, &[1])]);

        assert_eq!(fixture.read(1, 0), (vec![1, 2, 4], 5));
        assert_eq!(fixture.read(2, 0), (vec![1, 2], 5));
    }
}
