//! The records that the sequencer itself appends to the internal topic `_producers`: the
//! registrations of idempotent producers, and checkpoints.
//!
//! A *checkpoint* saves the producers' sequence numbers as of some log entry, so that recovery
//! reads only the later entries to find the rest.

use logmill_model::limits::KAFKA_EPOCHS;
use logmill_model::{
    Error, PartitionId, ProducerIdentity, ProducerName, Record, RecordBatch, Timestamp,
};

use super::validator::{CommitValidator, Sequenced};
use crate::clock::Clock;
use crate::internal::{CheckpointRecord, ProducerRecord, ProducersRecord};
use crate::views::producers::Chunk;
use crate::views::table::InternalRecords;
use crate::{Append, Commit, Rejection};

/// The number of low bits of a producer ID that the issuing shard chooses. The higher bits hold
/// that shard's number.
const LOCAL_BITS: u32 = 40;
/// New producer IDs grow by one for each period of this many milliseconds, in addition to one for
/// each registration. At this rate, [`LOCAL_BITS`] last five centuries.
const MS_PER_ID: u64 = 16;

/// An idempotent producer that is to be registered.
#[derive(Debug, Clone)]
pub enum Registrant {
    /// A producer that asks for an ID. If it has a name that is already registered, it takes over
    /// that name's ID with a new epoch, which fences the previous holder.
    New(Option<ProducerName>),
    /// A Kafka producer that keeps its ID, although this shard does not know the ID: it has
    /// expired, or another shard issued it.
    Forgotten(u64),
}

/// One log entry of a checkpoint, which may need several.
pub(super) struct CheckpointPart {
    pub(super) sequenced: Sequenced,
    /// Whether this entry completes the checkpoint.
    pub(super) is_last: bool,
}

impl CommitValidator {
    /// Returns the producer ID of a commit's first append, if that is from a Kafka producer which
    /// is not registered in this shard.
    pub(super) fn unknown_kafka_producer(&self, commit: &Commit, clock: &Clock) -> Option<u64> {
        let append = commit.appends.first()?;
        let stamp = append.producer.filter(|stamp| stamp.epoch >= KAFKA_EPOCHS)?;
        (!self.producers.is_registered(stamp.id, self.time(clock.now()))).then_some(stamp.id)
    }

    /// Registers a producer. Returns the entry that makes the registration durable, and the
    /// producer's ID and epoch.
    ///
    /// # Errors
    /// [`Rejection::UnknownProducer`] if the ID of a [`Registrant::Forgotten`] has this shard's
    /// number in its upper bits, but is not one that this shard can have issued.
    pub fn register(
        &mut self,
        registrant: Registrant,
        now: Timestamp,
    ) -> Result<(Sequenced, ProducerIdentity), Rejection> {
        let end = self.producers_end();
        let time = self.time(now);

        // Neither term decreases, and each registration advances the offset, so IDs are unique. The
        // time skips the IDs that were issued after a backup, if that is restored.
        let highest_issued = end.0 + time.0 / MS_PER_ID;
        let own_shard = u64::from(self.shard.0);
        let (name, id) = match registrant {
            Registrant::New(name) => (name, own_shard << LOCAL_BITS | (highest_issued + 1)),
            Registrant::Forgotten(id) => {
                // A Kafka producer uses one ID in all shards, and only the issuer can check it.
                let is_own = id >> LOCAL_BITS == own_shard;
                let local_id = id & ((1 << LOCAL_BITS) - 1);
                if is_own && !(1..=highest_issued).contains(&local_id) {
                    return Err(Rejection::UnknownProducer(id));
                }
                (None, id)
            }
        };

        let identity = self.producers.register(name.clone(), id, time);
        let producer = ProducerRecord { epoch: identity.epoch, name, registered_ts: time };
        let mut records = vec![ProducersRecord::Producer(identity.id, Some(producer))];
        let mut checkpoint = Vec::new();
        if end.0 == 0 {
            // This is the first producer. No earlier entry has one, so recovery need not read them.
            let record = ProducersRecord::Checkpoint(CheckpointRecord { csn: self.last_csn() });
            records.push(record.clone());
            checkpoint.push((1, record));
        }
        let sequenced = self.append_producers(&records, checkpoint, now)?;
        Ok((sequenced, identity))
    }

    /// Sequences the next entry of the current checkpoint, or the first entry of a new one.
    pub(super) fn checkpoint(&mut self, now: Timestamp) -> Result<CheckpointPart, Rejection> {
        let csn = self.last_csn();
        let time = self.time(now);
        let Chunk { records, is_last } = self.producers.next_chunk(csn, time);
        let checkpoint = match records.last() {
            Some(record) if is_last => vec![(0, record.clone())],
            _ => Vec::new(),
        };
        let sequenced = self.append_producers(&records, checkpoint, now)?;
        Ok(CheckpointPart { sequenced, is_last })
    }

    /// Sequences an entry that appends `records` to `_producers`. `checkpoint` has the record among
    /// them that completes a checkpoint, if any. Only that one is passed to the durable view, since
    /// the validator owns the table of producers.
    fn append_producers(
        &mut self,
        records: &[ProducersRecord],
        checkpoint: Vec<(u32, ProducersRecord)>,
        now: Timestamp,
    ) -> Result<Sequenced, Rejection> {
        let internal = vec![(0, InternalRecords::Producers(checkpoint))];
        let append = producers_append(records).map_err(invalid)?;
        Ok(self.sequence(vec![append], internal, now))
    }
}

/// Encodes records as one append to `_producers`. Fails if they exceed the size of a batch.
pub(super) fn producers_append(records: &[ProducersRecord]) -> Result<Append, Error> {
    let records: Vec<Record> = records.iter().map(ProducersRecord::encode).collect();
    Ok(Append::new(PartitionId::PRODUCERS, RecordBatch::from_records(&records)?))
}

fn invalid(error: Error) -> Rejection {
    Rejection::Invalid { partition: PartitionId::PRODUCERS, what: error.to_string() }
}
