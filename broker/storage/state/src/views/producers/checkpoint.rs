//! Builds *checkpoints* of the table of idempotent producers, for the internal topic `_producers`.
//!
//! A checkpoint has the changes since the previous one, in *chunks* that each fit a commit. The
//! last chunk names the log entry up to which the checkpoint is complete, by its sequence number
//! (CSN). Recovery reads only the later entries.

use logmill_model::limits::SHARED_BATCH_BYTES_MAX;
use logmill_model::{BatchBuilder, Csn, PartitionId, Timestamp};

use super::{Key, Producer, Producers, SEQUENCES_BYTES};
use crate::internal::{CheckpointRecord, ProducerRecord, ProducersRecord, SequencesRecord};
use crate::limits::CHECKPOINT_RECORDS_MAX;

/// The part of a checkpoint that is not written yet.
#[derive(Debug, Clone)]
pub(super) struct Pending {
    /// The keys that are still to be written, in descending order.
    keys: Vec<Key>,
    /// The newest log entry when the checkpoint began.
    csn: Csn,
}

/// The records of a checkpoint that one commit writes.
#[derive(Debug)]
pub struct Chunk {
    pub records: Vec<ProducersRecord>,
    /// Whether this chunk completes the checkpoint. If so, its last record names the checkpoint's
    /// CSN.
    pub is_last: bool,
}

impl Producers {
    /// Returns the CSN of the log entry up to which the last checkpoint is complete.
    pub fn checkpoint(&self) -> Csn {
        self.checkpoint
    }

    /// Estimates the size of a checkpoint that is taken now, in bytes.
    pub(crate) fn changed_bytes(&self) -> usize {
        self.changed.len() * 4 * SEQUENCES_BYTES
    }

    /// Returns the next chunk of the current checkpoint, or begins a new checkpoint as of the log
    /// entry `csn`. A key that changes between two chunks is written with its new value, and again
    /// in the next checkpoint.
    pub(crate) fn next_chunk(&mut self, csn: Csn, time: Timestamp) -> Chunk {
        let Pending { mut keys, csn } = match self.pending.take() {
            Some(pending) => pending,
            None => {
                self.expire(time);
                let keys = std::mem::take(&mut self.changed).into_iter().rev().collect();
                Pending { keys, csn }
            }
        };

        let mut records = Vec::new();
        let mut bytes = 0;
        // The other half of the batch has room for the record that exceeds this limit.
        while bytes < SHARED_BATCH_BYTES_MAX / 2
            && records.len() < CHECKPOINT_RECORDS_MAX
            && let Some(key) = keys.pop()
        {
            let record = self.record(key);
            bytes += BatchBuilder::encoded_bytes(&record.encode());
            records.push(record);
        }

        let is_last = keys.is_empty();
        if is_last {
            self.checkpoint = csn;
            records.push(ProducersRecord::Checkpoint(CheckpointRecord { csn }));
        } else {
            self.pending = Some(Pending { keys, csn });
        }
        Chunk { records, is_last }
    }

    /// Returns the record that stores the recent batches of a producer in a partition.
    pub(crate) fn sequences(&self, id: u64, partition: PartitionId) -> ProducersRecord {
        self.record(Key::Sequences(id, partition))
    }

    /// Returns the record that stores the current value of a key; a tombstone if it has none.
    fn record(&self, key: Key) -> ProducersRecord {
        match key {
            Key::Producer(id) => {
                ProducersRecord::Producer(id, self.by_id.get(&id).map(Producer::record))
            }
            Key::Sequences(id, partition) => {
                let producer = self.by_id.get(&id);
                let sequences = producer.and_then(|producer| {
                    let sequences = producer.partitions.get(&partition)?;
                    let batches = sequences.batches.iter().cloned().collect();
                    Some(SequencesRecord { epoch: sequences.epoch, batches })
                });
                ProducersRecord::Sequences(id, partition, sequences)
            }
        }
    }
}

impl Producer {
    pub(super) fn record(&self) -> ProducerRecord {
        ProducerRecord {
            epoch: self.epoch,
            name: self.name.clone(),
            registered_ts: self.registered,
        }
    }
}
