//! The table of idempotent producers: their registrations, and the last batches of each in each
//! partition.
//!
//! An idempotent producer has an ID and an *epoch*, and numbers its records in each partition with
//! consecutive *sequence numbers*. This table determines whether a batch is its producer's next
//! one, a resent duplicate, or out of order. A *checkpoint* saves the table to the internal topic
//! `_producers`.
//!
//! The table is pure, and uses only the times of log entries, so one that is rebuilt decides the
//! same. Its memory is bounded: the producers that were idle for longest are evicted first.

mod checkpoint;
mod recovery;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use logmill_catalog::Catalog;
use logmill_model::limits::{KAFKA_EPOCHS, PRODUCER_BATCHES_MAX, PRODUCER_IDLE_MS};
use logmill_model::{
    Csn, Envelope, Error, Offset, PartitionId, ProducerIdentity, ProducerName, ProducerStamp,
    RecordRef, SequencedBatch, Timestamp, TopicId,
};

use super::view::{AppendPoint, Halted, LogChange, TopicLosses, View};
use crate::Rejection;
use crate::internal::ProducersRecord;
pub use checkpoint::Chunk;
use checkpoint::Pending;

/// An upper estimate of the memory for one producer, without its name and partitions, in bytes.
const PRODUCER_BYTES: usize = 256;
/// An upper estimate of the memory for one partition of a producer, without its batches, in bytes.
const SEQUENCES_BYTES: usize = 192;
/// The memory for one remembered batch, in bytes.
const BATCH_BYTES: usize = size_of::<SequencedBatch>();
/// Determines how far a full table shrinks: it evicts producers until its memory is at most the
/// limit minus the limit divided by this number.
const EVICTED_PART: usize = 16;
/// The number of batches that a Kafka producer may have in flight, and so may resend. Each is one
/// commit, in which a large batch is split into several stored ones.
const KAFKA_BATCHES_MAX: usize = 5;
/// The most stored batches that one Kafka batch is split into: all but the last have about 1 MiB or
/// more, and they have at most 36 MiB in total.
const KAFKA_PARTS_MAX: usize = 37;

/// The idempotent producers of a shard, with their recent sequence numbers.
#[derive(Debug, Clone)]
pub struct Producers {
    by_id: HashMap<u64, Producer>,
    by_name: HashMap<ProducerName, u64>,
    /// The estimated memory of the table, in bytes.
    bytes: usize,
    /// The memory at which producers are evicted, in bytes.
    bytes_max: usize,
    /// The keys of `_producers` whose values have changed since the last checkpoint was started.
    changed: BTreeSet<Key>,
    /// The remainder of the checkpoint that is being written, if any.
    pending: Option<Pending>,
    /// The CSN of the log entry up to which the last checkpoint is complete.
    checkpoint: Csn,
}

/// The key of a record in `_producers`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    /// The registration of the producer with this ID.
    Producer(u64),
    /// The recent batches of the producer with this ID in a partition.
    Sequences(u64, PartitionId),
}

#[derive(Debug, Clone)]
struct Producer {
    /// The epoch of the producer's latest registration.
    epoch: u32,
    name: Option<ProducerName>,
    registered: Timestamp,
    /// When the producer last sent a batch, or registered. It expires after being idle for too
    /// long.
    last_time: Timestamp,
    partitions: HashMap<PartitionId, Sequences>,
}

/// The last batches, at least one, that a producer has sent to a partition in one epoch, oldest
/// first. The epoch is at least the registered one: Kafka clients bump it themselves, separately
/// for each partition.
#[derive(Debug, Clone, Default)]
struct Sequences {
    epoch: u32,
    batches: VecDeque<SequencedBatch>,
}

/// A description of a producer that has written to a partition, as for Kafka's `DescribeProducers`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ActiveProducer {
    /// The producer's ID, and its epoch in the partition.
    pub producer: ProducerIdentity,
    /// The sequence number and the append time of the producer's last record in the partition.
    pub last: Option<(u64, Timestamp)>,
    /// The first offset of the producer's open transaction in the partition, if it has one.
    pub transaction_start: Option<Offset>,
}

/// The result of checking a batch's sequence numbers against the earlier batches of its producer.
#[derive(Debug, PartialEq, Eq)]
pub enum SequenceCheck<'a> {
    /// The batch is new, and may be appended.
    Next,
    /// The batch is a duplicate of this earlier one.
    Known(&'a SequencedBatch),
}

impl Default for Producers {
    fn default() -> Self {
        Self {
            by_id: HashMap::new(),
            by_name: HashMap::new(),
            bytes: 0,
            bytes_max: usize::MAX,
            changed: BTreeSet::new(),
            pending: None,
            checkpoint: Csn::ZERO,
        }
    }
}

impl Producers {
    /// Moves the recovered table out of the view, for the sequencer, which alone changes it from
    /// then on. The view keeps only the CSN of the checkpoint.
    pub fn take(&mut self) -> Self {
        let checkpoint = self.checkpoint;
        std::mem::replace(self, Self { checkpoint, ..Self::default() })
    }

    /// Sets the memory limit of a recovered table, in bytes. The limit is raised if necessary, so
    /// that no recovered producer is evicted.
    pub(crate) fn limit(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max.max(self.bytes + self.bytes / EVICTED_PART);
    }

    /// Registers a producer, and returns its ID and epoch. A name that is already registered keeps
    /// its ID and gets the next epoch; any other producer gets `new_id`. The caller must store the
    /// registration.
    pub fn register(
        &mut self,
        name: Option<ProducerName>,
        new_id: u64,
        time: Timestamp,
    ) -> ProducerIdentity {
        let mut known = name.as_ref().and_then(|name| self.by_name.get(name).copied());
        if let Some(expired) = known.take_if(|id| !self.is_registered(*id, time)) {
            self.forget(expired);
        }
        let id = known.unwrap_or(new_id);
        let epoch = self.by_id.get(&id).map_or(0, |producer| producer.epoch).saturating_add(1);
        self.remove(id);
        self.insert(id, Producer::new(epoch, name, time));
        self.evict(id);
        ProducerIdentity { id, epoch }
    }

    pub(crate) fn is_registered(&self, id: u64, time: Timestamp) -> bool {
        self.by_id.get(&id).is_some_and(|producer| !producer.is_expired(time))
    }

    /// Returns the topics that the producer with this name has written to.
    pub fn topics(&self, name: &ProducerName) -> BTreeSet<TopicId> {
        let producer = self.by_name.get(name).and_then(|id| self.by_id.get(id));
        let partitions = producer.into_iter().flat_map(|producer| producer.partitions.keys());
        partitions.map(|partition| partition.topic).collect()
    }

    /// Returns the IDs of the producers that have written to a topic, and have not expired at
    /// `time`.
    pub(crate) fn in_topic(&self, topic: TopicId, time: Timestamp) -> Vec<u64> {
        let writers = self.by_id.iter().filter(|(_, producer)| {
            !producer.is_expired(time) && producer.partitions.keys().any(|id| id.topic == topic)
        });
        writers.map(|(id, _)| *id).collect()
    }

    /// Describes the producers that have written to a partition and have not expired at `time`, by
    /// ID. Their `transaction_start` is not filled in.
    pub(crate) fn in_partition(
        &self,
        partition: PartitionId,
        time: Timestamp,
    ) -> BTreeMap<u64, ActiveProducer> {
        let live = self.by_id.iter().filter(|(_, producer)| !producer.is_expired(time));
        live.filter_map(|(&id, producer)| {
            let Sequences { epoch, batches } = producer.partitions.get(&partition)?;
            let last = batches.back().map(|batch| (batch.end().saturating_sub(1), batch.append_ts));
            let producer = ProducerIdentity { id, epoch: *epoch };
            Some((id, ActiveProducer { producer, last, transaction_start: None }))
        })
        .collect()
    }

    /// Checks the epoch and sequence numbers of a batch of `count` records against its producer's
    /// earlier batches in the partition. Changes nothing. Fails if the producer is unknown or
    /// fenced, or if the batch is out of order.
    pub(crate) fn check_sequence(
        &self,
        stamp: ProducerStamp,
        count: u32,
        partition: PartitionId,
        time: Timestamp,
    ) -> Result<SequenceCheck<'_>, Rejection> {
        let ProducerStamp { id, epoch, first_sequence } = stamp;
        let known = self.by_id.get(&id).filter(|producer| !producer.is_expired(time));
        let producer = known.ok_or(Rejection::UnknownProducer(id))?;
        let sequences = producer.partitions.get(&partition);
        let current = sequences.map_or(producer.epoch, |sequences| sequences.epoch);
        if epoch < current {
            return Err(Rejection::Fenced { producer: id, epoch, current });
        }

        let is_kafka = epoch >= KAFKA_EPOCHS;
        let gap = |last| {
            Err(Rejection::SequenceGap { producer: id, partition, sequence: first_sequence, last })
        };
        // As in Kafka, a partition that does not know the producer accepts any sequence number.
        // Clients keep counting when their first batch was rejected, or their topic was created
        // again.
        if is_kafka && sequences.is_none() {
            return Ok(SequenceCheck::Next);
        }
        if epoch > current {
            return match sequences {
                _ if first_sequence == 0 => Ok(SequenceCheck::Next),
                // Kafka's clients restart at 0 after a rejection, but resend in-flight batches in any order.
                Some(_) if is_kafka => gap(None),
                _ => Err(Rejection::UnknownProducer(id)),
            };
        }

        let next = sequences.map_or(0, Sequences::next);
        if is_next(first_sequence, next) {
            return Ok(SequenceCheck::Next);
        }
        if let Some(known) = sequences.and_then(|sequences| sequences.find(first_sequence, count)) {
            return Ok(SequenceCheck::Known(known));
        }
        // For a forgotten Kafka producer, the broker accepts any batch as the first. An earlier
        // batch that arrives later was therefore not stored.
        let was_stored = !is_kafka && first_sequence < sequences.map_or(0, Sequences::oldest);
        if was_stored {
            return Err(Rejection::ExpiredDuplicate {
                producer: id,
                partition,
                sequence: first_sequence,
            });
        }
        gap(next.checked_sub(1))
    }

    /// Remembers a batch that has been sequenced, after its check gave [`SequenceCheck::Next`]. May
    /// evict other producers.
    pub fn append(&mut self, partition: PartitionId, stamp: ProducerStamp, batch: SequencedBatch) {
        let Some(producer) = self.by_id.get_mut(&stamp.id) else { return };
        producer.last_time = batch.append_ts.max(producer.last_time);
        let before = producer.partitions.get(&partition).map_or(0, Sequences::bytes);
        let sequences = producer.partitions.entry(partition).or_default();
        if sequences.epoch != stamp.epoch {
            *sequences = Sequences { epoch: stamp.epoch, batches: VecDeque::new() };
        }
        sequences.push(batch);
        self.bytes = self.bytes + sequences.bytes() - before;
        self.changed.insert(Key::Sequences(stamp.id, partition));
        self.evict(stamp.id);
    }

    /// Forgets the batches of all producers in a topic that was deleted.
    pub(crate) fn forget_topic(&mut self, topic: TopicId) {
        self.keep_partitions(|partition| partition.topic != topic);
    }

    /// Removes all producers. Recovery calls this if their stored state may be outdated.
    pub(crate) fn forget_all(&mut self) {
        let ids: Vec<u64> = self.by_id.keys().copied().collect();
        for id in ids {
            self.forget(id);
        }
    }

    /// Applies a correction of the clock: producers that were last active after `now` count as
    /// active at `now`.
    pub fn correct_time(&mut self, now: Timestamp) {
        for producer in self.by_id.values_mut() {
            producer.last_time = now.min(producer.last_time);
        }
    }

    /// Removes the producers that have been idle for too long at `time`.
    fn expire(&mut self, time: Timestamp) {
        let expired = self.by_id.iter().filter(|(_, producer)| producer.is_expired(time));
        let expired: Vec<u64> = expired.map(|(id, _)| *id).collect();
        for id in expired {
            self.forget(id);
        }
    }

    /// If the table exceeds its memory limit, removes the producers that were idle for longest,
    /// except the one with the ID `except`.
    fn evict(&mut self, except: u64) {
        if self.bytes <= self.bytes_max {
            return;
        }
        let mut idle: Vec<(Timestamp, u64)> =
            self.by_id.iter().map(|(id, producer)| (producer.last_time, *id)).collect();
        idle.sort_unstable();
        for (_, id) in idle {
            if self.bytes <= self.bytes_max - self.bytes_max / EVICTED_PART {
                return;
            }
            if id != except {
                self.forget(id);
            }
        }
    }

    /// Removes a producer permanently, so that the next checkpoint deletes all its records.
    fn forget(&mut self, id: u64) {
        self.remove(id);
        self.changed.insert(Key::Producer(id));
    }

    fn insert(&mut self, id: u64, producer: Producer) {
        self.bytes += producer.bytes();
        if let Some(name) = &producer.name {
            self.by_name.insert(name.clone(), id);
        }
        self.by_id.insert(id, producer);
    }

    /// Removes a producer from memory. The next checkpoint deletes its batches, but not its
    /// registration.
    fn remove(&mut self, id: u64) {
        let Some(producer) = self.by_id.remove(&id) else { return };
        self.bytes -= producer.bytes();
        // The name may belong to a newer producer.
        if let Some(name) = producer.name.filter(|name| self.by_name.get(name) == Some(&id)) {
            self.by_name.remove(&name);
        }
        let partitions = producer.partitions.into_keys();
        self.changed.extend(partitions.map(|partition| Key::Sequences(id, partition)));
    }
}

impl View for Producers {
    type Record = ProducersRecord;

    fn decode(record: RecordRef<'_>) -> Result<ProducersRecord, Error> {
        ProducersRecord::decode(record.key, record.value)
    }

    fn fold(&mut self, _: AppendPoint, record: ProducersRecord) -> Option<LogChange> {
        self.restore(record);
        None
    }

    /// A loss in `_producers` halts nothing: producers register again.
    fn halted(&self, _: Option<&TopicLosses>, _: &Catalog) -> Halted {
        Halted::Nothing
    }
}

impl Producer {
    fn new(epoch: u32, name: Option<ProducerName>, registered: Timestamp) -> Self {
        let partitions = HashMap::new();
        Self { epoch, name, registered, last_time: registered, partitions }
    }

    fn is_expired(&self, time: Timestamp) -> bool {
        self.last_time.ms_until(time) > PRODUCER_IDLE_MS
    }

    fn bytes(&self) -> usize {
        let name = self.name.as_ref().map_or(0, |name| 2 * name.as_str().len());
        let partitions = self.partitions.values().map(Sequences::bytes);
        PRODUCER_BYTES + name + partitions.sum::<usize>()
    }
}

/// Whether a batch that begins with the sequence number `first` is the one expected at `next`.
/// Kafka's sequence numbers have 31 bits, and wrap around to 0.
fn is_next(first: u64, next: u64) -> bool {
    const KAFKA_SEQUENCES: u64 = 1 << 31;
    first == next || next.checked_sub(KAFKA_SEQUENCES) == Some(first)
}

impl Sequences {
    /// Returns the sequence number that the next batch must begin with.
    fn next(&self) -> u64 {
        self.batches.back().map_or(0, SequencedBatch::end)
    }

    /// Returns the first sequence number of the oldest batch that is remembered.
    fn oldest(&self) -> u64 {
        self.batches.front().map_or(0, |batch| batch.first)
    }

    fn find(&self, first: u64, count: u32) -> Option<&SequencedBatch> {
        self.batches.iter().find(|batch| batch.first == first && batch.count == count)
    }

    /// Remembers a batch, and forgets the oldest ones that its producer can no longer resend.
    fn push(&mut self, batch: SequencedBatch) {
        while self.batches.len() >= PRODUCER_BATCHES_MAX && !self.needs_oldest(batch.csn) {
            self.batches.pop_front();
        }
        self.batches.push_back(batch);
    }

    /// Whether a Kafka producer may still resend the oldest remembered batch once the commit `next`
    /// is added, because it belongs to one of the producer's last [`KAFKA_BATCHES_MAX`] commits.
    fn needs_oldest(&self, next: Csn) -> bool {
        let commits = self.batches.iter().map(|batch| batch.csn);
        let following = commits.clone().skip(1).chain([next]);
        let newer = commits.zip(following).filter(|(csn, following)| csn != following);
        self.epoch >= KAFKA_EPOCHS
            && self.batches.len() < KAFKA_BATCHES_MAX * KAFKA_PARTS_MAX
            && newer.take(KAFKA_BATCHES_MAX).count() < KAFKA_BATCHES_MAX
    }

    fn bytes(&self) -> usize {
        let duplicates = self.batches.iter().map(|batch| size_of_val(&batch.duplicates[..]));
        SEQUENCES_BYTES + self.batches.capacity() * BATCH_BYTES + duplicates.sum::<usize>()
    }
}

/// Describes a stored batch for the table of producers, from its envelope (its metadata in the
/// log). The description lists no duplicates.
pub fn sequenced(stamp: ProducerStamp, envelope: &Envelope) -> SequencedBatch {
    SequencedBatch {
        first: stamp.first_sequence,
        count: envelope.last_delta.saturating_add(1),
        base_offset: envelope.base_offset,
        append_ts: envelope.append_ts,
        csn: envelope.csn,
        duplicates: Vec::new(),
    }
}

#[cfg(test)]
mod tests;
