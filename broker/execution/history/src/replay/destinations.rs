//! Finds the offset at which an output that a repair adds would have been appended, if the lane had
//! written it.
//!
//! The *cause* of an output is the record or timer that the module handled, and its *destination*
//! is its partition. Each batch of a destination carries the number of the commit that wrote it,
//! also in a shard to which it was forwarded, and a shard's batches arrive in the order of its
//! commits.
//!
//! So **an added output follows the batches of all earlier commits of its shard, and precedes those
//! of all later ones**. That keeps the order of each lane's outputs. The batches of other shards
//! between the two have no order relative to it, and are divided by their append time.

use std::collections::HashMap;

use logmill_model::{
    Csn, Offset, PartitionId, StartPosition, Timestamp, TopicName, Unplaceable, serialize_as_array,
};
use logmill_state::database::Database;
use logmill_state::database::peers::PeerRequest;
use logmill_state::internal::RecordWrite;
use logmill_state::views::Views;
use parking_lot::Mutex;

use super::history::HistoryReader;
use super::job::Job;
use super::output_changes::Placement;
use super::outputs::{DestinationReader, WrittenBy, end_of_outputs};
use super::place::{CommitPlace, EffectPlace};
use super::{Result, rejected};
use crate::spill::SpillMap;

/// An index of the batches that this shard has written to the output partitions of one repair. The
/// repair's lanes share it, so each partition is read once, and only if an output is added to it.
#[derive(Default)]
pub(super) struct Destinations(HashMap<PartitionId, Destination>);

/// The index of this shard's batches in one output partition, as far as that has been read.
struct Destination {
    reader: DestinationReader,
    /// The indexed batches, by commit and base offset.
    batches: SpillMap<OwnBatch>,
    /// The last batch that was indexed.
    last: Option<OwnBatch>,
}

/// A batch that a commit of this shard has written.
#[derive(Debug, Clone, Copy)]
struct OwnBatch {
    csn: Csn,
    base: Offset,
    end: Offset,
    /// The end offset of this shard's previous batch, or 0 if that batch precedes the replay's
    /// range.
    previous_end: Offset,
}

serialize_as_array!(OwnBatch [csn, base, end, previous_end]);

/// The offsets between the last batch that this shard wrote before a certain commit, and the first
/// batch that it wrote in or after that commit. Only other shards have written there.
struct Gap {
    start: Offset,
    end: Offset,
}

impl Destination {
    fn new(db: &Database) -> Self {
        Self { reader: DestinationReader::default(), batches: SpillMap::new(db), last: None }
    }

    /// Indexes all batches of the commits up to `csn`. Returns the partition's end offset, or
    /// `None` if the partition has a batch of a later commit.
    fn read_through(
        &mut self,
        job: &Job,
        partition: PartitionId,
        csn: Csn,
    ) -> Result<Option<Offset>> {
        let has_later = |last: Option<OwnBatch>| last.is_some_and(|last| last.csn > csn);
        if has_later(self.last) {
            return Ok(None);
        }

        let end = job.block_on(end_of_outputs(&job.db, partition, csn))?;
        while !has_later(self.last) || self.reader.has_read_ahead() {
            job.check_running()?;
            let Some((written_by, envelope, _)) =
                self.reader.next_batch(job, partition, Csn(u64::MAX), end)?
            else {
                break;
            };
            if let WrittenBy::Commit(csn) = written_by {
                let previous_end = self.last.map_or(Offset::ZERO, |last| last.end);
                let batch = OwnBatch {
                    csn,
                    base: envelope.base_offset,
                    end: envelope.end_offset(),
                    previous_end,
                };
                self.batches.insert(&[csn.0, batch.base.0], &batch)?;
                self.last = Some(batch);
            }
        }
        self.reader.shrink();
        Ok(if has_later(self.last) { None } else { Some(end) })
    }

    /// Returns the offsets between this shard's last batch before the commit `csn`, and its first
    /// batch in or after that commit. If there is no such later batch yet, they extend to the
    /// partition's end.
    fn gap_before(&mut self, job: &Job, partition: PartitionId, csn: Csn) -> Result<Gap> {
        let end = self.read_through(job, partition, csn)?;
        Ok(match self.batches.first_from(&[csn.0])? {
            Some(next) => Gap { start: next.previous_end, end: next.base },
            None => {
                let start = self.last.map_or(Offset::ZERO, |last| last.end);
                Gap { start, end: end.unwrap_or(start).max(start) }
            }
        })
    }

    /// Returns the offset after the first `count` records that the indexed commit `csn` has written
    /// to this partition, or `None` if it has written none. `count` is called only if it is needed.
    fn after_records(
        &self,
        csn: Csn,
        count: impl FnOnce() -> Result<u64>,
    ) -> Result<Option<Offset>> {
        let Some(mut batch) = self.batches.first_from(&[csn.0])?.filter(|first| first.csn == csn)
        else {
            return Ok(None);
        };

        let mut count = count()?;
        while count > batch.base.distance_to(batch.end) {
            count -= batch.base.distance_to(batch.end);
            match self.batches.first_from(&[csn.0, batch.end.0])?.filter(|next| next.csn == csn) {
                Some(next) => batch = next,
                None => return Ok(Some(batch.end)),
            }
        }
        Ok(Some(Offset(batch.base.0 + count)))
    }
}

/// Counts the records that the attempts of a commit have written to each partition. It caches the
/// commit that was used last.
#[derive(Default)]
pub(super) struct WrittenCounts {
    /// The offset in `_decisions` of the commit whose counts are cached. `None` if none is.
    commit: Option<Offset>,
    /// For each partition, the index of each attempt that has written to it, with the running total
    /// of records up to and including that attempt.
    totals: HashMap<PartitionId, Vec<(usize, u64)>>,
}

impl WrittenCounts {
    /// Returns the number of records that a commit's attempts before `place` have written to a
    /// partition.
    fn get(&mut self, job: &Job, place: CommitPlace, partition: PartitionId) -> Result<u64> {
        let CommitPlace { decisions_offset: commit, attempts } = place;
        if self.commit != Some(commit) {
            self.load(job, commit)?;
        }
        let totals = self.totals.get(&partition).map_or(&[][..], Vec::as_slice);
        let earlier = &totals[..totals.partition_point(|(attempt, _)| *attempt < attempts)];
        Ok(earlier.last().map_or(0, |(_, total)| *total))
    }

    /// Replaces the cached totals with those of the commit at this offset of `_decisions`.
    fn load(&mut self, job: &Job, offset: Offset) -> Result<()> {
        self.commit = None;
        self.totals.clear();
        let commit = HistoryReader::new(job, offset, Offset::ZERO).next_commit(None, |_| true)?;
        let decisions = commit.ok_or_else(|| rejected("a replayed commit is missing"))?.decisions;
        for (index, attempt) in decisions.attempts().enumerate() {
            for (written, count) in attempt.outputs {
                let totals = self.totals.entry(decisions.written[*written as usize]).or_default();
                let before = totals.last().map_or(0, |(_, total)| *total);
                totals.push((index, before + u64::from(*count)));
            }
        }
        self.commit = Some(offset);
        Ok(())
    }
}

/// Finds the partitions and offsets for the outputs of one record or timer, from the actual
/// contents of their topics.
pub(super) struct CausePlacement<'a> {
    pub(super) job: &'a Job,
    pub(super) destinations: &'a Mutex<Destinations>,
    pub(super) counts: &'a mut WrittenCounts,
    /// The point at which the cause takes effect, in its lane and among the shard's commits.
    pub(super) place: EffectPlace,
    /// The number that chooses the partition of an output without a key. As in a lane, it is the
    /// offset of the cause.
    pub(super) partition_seed: u64,
}

impl Placement for CausePlacement<'_> {
    fn partition_of(&self, write: &RecordWrite) -> u32 {
        partition_of(
            &self.job.db.views,
            &write.topic,
            write.record.key.as_deref(),
            self.partition_seed,
        )
    }

    fn first_offset(&mut self, topic: &TopicName, partition: u32) -> Result<Offset> {
        let Self { job, place: EffectPlace { lane, log }, .. } = *self;
        let Some(id) = job.db.views.catalog().topic(topic).map(|topic| topic.id) else {
            return Err(rejected(format!("its output topic {topic} was deleted")));
        };
        let partition = PartitionId::new(id, partition);

        let mut destinations = self.destinations.lock();
        let destination =
            destinations.0.entry(partition).or_insert_with(|| Destination::new(&job.db));
        let end = destination.gap_before(job, partition, log.before)?.end;
        // If the cause is part of a commit that wrote to this partition, the position is exact.
        if let Some(within) = log.within
            && let Some(offset) =
                destination.after_records(log.before, || self.counts.get(job, within, partition))?
        {
            return Ok(offset);
        }
        let start = destination.gap_before(job, partition, log.after.next())?.start.min(end);
        drop(destinations);

        if start == end {
            return Ok(start);
        }
        // Other shards have written between this shard's batches, so the time decides.
        Ok(job.block_on(offset_at(&job.db, topic, partition, lane.time))?.clamp(start, end))
    }

    fn why_unplaceable(&self, topic: &TopicName, needs_place: bool) -> Option<Unplaceable> {
        let catalog = self.job.db.views.catalog();
        let topic = catalog.topic(topic)?;
        if topic.policy.dedupe_window_ms.is_some() {
            return Some(Unplaceable::Deduplicated);
        }
        let has_grown_since =
            topic.grown_ts.is_some_and(|grown_ts| grown_ts > self.place.lane.time);
        if needs_place && has_grown_since { Some(Unplaceable::Repartitioned) } else { None }
    }
}

/// Returns the partition of a topic to which a lane writes a record with this key. `seed` chooses
/// the partition for a record without a key. Returns 0 if the topic does not exist.
pub(super) fn partition_of(views: &Views, topic: &TopicName, key: Option<&[u8]>, seed: u64) -> u32 {
    let catalog = views.catalog();
    let Some(topic) = catalog.topic(topic) else { return 0 };
    let keyless = || u32::try_from(seed % u64::from(topic.partitions.max(1))).unwrap_or_default();
    topic.partition_for(key).unwrap_or_else(keyless)
}

/// Returns the first offset that was appended at or after `time`, in a partition of any shard.
async fn offset_at(
    db: &Database,
    topic: &TopicName,
    partition: PartitionId,
    time: Timestamp,
) -> Result<Offset> {
    let at = StartPosition::Time(time);
    match db.views.catalog().forwarded_to(partition) {
        Some(shard) => {
            let offsets = db
                .peers
                .call(shard, PeerRequest::offsets(topic.clone(), vec![partition.index], at))
                .await?;
            Ok(offsets.into_iter().max().unwrap_or_default())
        }
        None => Ok(db.log.offset_at(partition, time).await?),
    }
}
