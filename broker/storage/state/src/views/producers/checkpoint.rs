//! Producer checkpoints. A checkpoint holds the changes since the previous one, in chunks that fit
//! a commit. The last chunk names the entry up to which the checkpoint is complete.

use logmill_model::limits::SHARED_BATCH_BYTES_MAX;
use logmill_model::{BatchBuilder, Csn, PartitionId, Timestamp};

use super::{Key, Producer, Producers, SEQUENCES_BYTES};
use crate::internal::{CheckpointRecord, ProducerRecord, ProducersRecord, SequencesRecord};
use crate::limits::CHECKPOINT_RECORDS_MAX;

/// The part of a checkpoint that is not written yet.
#[derive(Debug, Clone)]
pub(super) struct Pending {
    keys: Vec<Key>,
    csn: Csn,
}

/// A part of a checkpoint.
#[derive(Debug)]
pub struct Chunk {
    pub records: Vec<ProducersRecord>,
    /// Whether this part completes the checkpoint.
    pub is_last: bool,
}

impl Producers {
    /// The entry up to which the last checkpoint is complete.
    pub fn checkpoint(&self) -> Csn {
        self.checkpoint
    }

    /// Approximate size of a checkpoint taken now, in bytes.
    pub(crate) fn changed_bytes(&self) -> usize {
        self.changed.len() * 4 * SEQUENCES_BYTES
    }

    /// The next part of the current checkpoint, or the first part of a new one. `csn` is the newest
    /// entry that the table includes. A key that changes in the meantime is written with its new
    /// value, and again in the next checkpoint.
    pub(crate) fn next_chunk(&mut self, csn: Csn, time: Timestamp) -> Chunk {
        if self.pending.is_none() {
            self.expire(time);
        }
        let Pending { mut keys, csn } = self.pending.take().unwrap_or_else(|| Pending {
            keys: std::mem::take(&mut self.changed).into_iter().rev().collect(),
            csn,
        });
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
        self.pending = (!is_last).then_some(Pending { keys, csn });
        if is_last {
            self.checkpoint = csn;
            records.push(ProducersRecord::Checkpoint(CheckpointRecord { csn }));
        }
        Chunk { records, is_last }
    }

    /// The sequences of a producer in a partition.
    pub(crate) fn sequences(&self, id: u64, partition: PartitionId) -> ProducersRecord {
        self.record(Key::Sequences(id, partition))
    }

    /// The current record of a key.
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
        let epoch = self.epoch;
        let name = self.name.clone();
        let registered_ts = self.registered;
        ProducerRecord { epoch, name, registered_ts }
    }
}
