//! The records that the sequencer itself appends to `_producers`: registrations and checkpoints.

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

/// The shard-local bits of a producer ID. The higher bits hold the shard number.
const LOCAL_BITS: u32 = 40;
/// Time advances ids at this rate, for which those bits last five centuries.
const MS_PER_ID: u64 = 16;

/// The producer being registered.
#[derive(Debug, Clone)]
pub enum Registrant {
    /// A new producer, or the holder of a name.
    New(Option<ProducerName>),
    /// An expired anonymous producer that keeps its ID.
    Forgotten(u64),
}

impl CommitValidator {
    /// The id of a commit's Kafka producer, if it is not registered in this shard.
    pub(super) fn unknown_kafka_producer(&self, commit: &Commit, clock: &Clock) -> Option<u64> {
        let append = commit.appends.first()?;
        let stamp = append.producer.filter(|stamp| stamp.epoch >= KAFKA_EPOCHS)?;
        (!self.producers.is_registered(stamp.id, self.time(clock.now()))).then_some(stamp.id)
    }

    /// Registers a producer; returns the entry that makes it durable, and its identity.
    pub fn register(
        &mut self,
        registrant: Registrant,
        now: Timestamp,
    ) -> Result<(Sequenced, ProducerIdentity), Rejection> {
        let end = self.producers_end();
        let time = self.time(now);
        // Neither term decreases and each registration advances the offset, so ids are unique. The time
        // skips the ids that a restore has forgotten.
        let issued = end.0 + time.0 / MS_PER_ID;
        let (name, id) = match registrant {
            Registrant::New(name) => (name, u64::from(self.shard.0) << LOCAL_BITS | (issued + 1)),
            // Kafka's producers use one id in all shards.
            Registrant::Forgotten(id) if id >> LOCAL_BITS != u64::from(self.shard.0) => (None, id),
            Registrant::Forgotten(id) if (1..=issued).contains(&(id & ((1 << LOCAL_BITS) - 1))) => {
                (None, id)
            }
            Registrant::Forgotten(id) => return Err(Rejection::UnknownProducer(id)),
        };
        let identity = self.producers.register(name.clone(), id, time);
        let producer = ProducerRecord { epoch: identity.epoch, name, registered_ts: time };
        let mut records = vec![ProducersRecord::Producer(identity.id, Some(producer))];
        let mut checkpoint = Vec::new();
        if end.0 == 0 {
            // No earlier entry has a producer.
            let record = ProducersRecord::Checkpoint(CheckpointRecord { csn: self.last_csn() });
            records.push(record.clone());
            checkpoint.push((1, record));
        }
        let sequenced = self.append_producers(&records, checkpoint, now)?;
        Ok((sequenced, identity))
    }

    /// The next part of a checkpoint of the producers, and whether it completes the checkpoint.
    pub fn checkpoint(&mut self, now: Timestamp) -> Result<(Sequenced, bool), Rejection> {
        let csn = self.last_csn();
        let time = self.time(now);
        let Chunk { records, is_last } = self.producers.next_chunk(csn, time);
        let checkpoint = records.last().filter(|_| is_last).map(|record| (0, record.clone()));
        let sequenced = self.append_producers(&records, Vec::from_iter(checkpoint), now)?;
        Ok((sequenced, is_last))
    }

    /// Appends to `_producers`. The durable view only applies the checkpoint.
    fn append_producers(
        &mut self,
        records: &[ProducersRecord],
        checkpoint: Vec<(u32, ProducersRecord)>,
        now: Timestamp,
    ) -> Result<Sequenced, Rejection> {
        let internal = vec![(0, InternalRecords::Producers(checkpoint))];
        Ok(self.sequence(vec![append(records).map_err(invalid)?], internal, now))
    }
}

pub(super) fn append(records: &[ProducersRecord]) -> Result<Append, Error> {
    let records: Vec<Record> = records.iter().map(ProducersRecord::encode).collect();
    Ok(Append::new(PartitionId::PRODUCERS, RecordBatch::from_records(&records)?))
}

fn invalid(error: Error) -> Rejection {
    Rejection::Invalid { partition: PartitionId::PRODUCERS, what: error.to_string() }
}
