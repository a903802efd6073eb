//! Rebuilds the table of idempotent producers at startup: first from all records of `_producers`,
//! and then from the *envelopes* (the metadata of the batches) in the log entries after the last
//! checkpoint.
//!
//! Applying an envelope twice changes nothing, so a checkpoint may already include later entries
//! than the one that it names.

use std::collections::VecDeque;

use logmill_model::{Envelope, PartitionId};

use super::{Key, Producer, Producers, Sequences, is_next, sequenced};
use crate::internal::{ProducerRecord, ProducersRecord, SequencesRecord};

impl Producers {
    /// Applies a record of `_producers`. The records must come in the order of the topic.
    pub fn restore(&mut self, record: ProducersRecord) {
        match record {
            ProducersRecord::Producer(id, producer) => {
                let is_unchanged = |record: &ProducerRecord| {
                    self.by_id.get(&id).is_some_and(|known| known.epoch == record.epoch)
                };
                if producer.as_ref().is_some_and(is_unchanged) {
                    return;
                }
                self.remove(id);
                if let Some(ProducerRecord { epoch, name, registered_ts }) = producer {
                    self.insert(id, Producer::new(epoch, name, registered_ts));
                }
            }
            ProducersRecord::Sequences(id, partition, sequences) => {
                self.restore_sequences(id, partition, sequences);
            }
            ProducersRecord::Checkpoint(checkpoint) => self.checkpoint = checkpoint.csn,
        }
        // The topic already has this value, so no checkpoint needs to write it.
        self.changed.clear();
    }

    /// Replaces a producer's recent batches in a partition with the stored ones, or removes them
    /// for `None`.
    fn restore_sequences(
        &mut self,
        id: u64,
        partition: PartitionId,
        sequences: Option<SequencesRecord>,
    ) {
        let Some(producer) = self.by_id.get_mut(&id) else { return };
        let old = producer.partitions.remove(&partition);
        self.bytes -= old.map_or(0, |old| old.bytes());
        // Sequences of an older epoch are obsolete.
        let Some(record) = sequences.filter(|record| record.epoch >= producer.epoch) else {
            return;
        };
        let batches = VecDeque::from(record.batches);
        let sequences = Sequences { epoch: record.epoch, batches };
        let last_time = sequences.batches.back().map(|batch| batch.append_ts);
        producer.last_time = producer.last_time.max(last_time.unwrap_or_default());
        self.bytes += sequences.bytes();
        producer.partitions.insert(partition, sequences);
    }

    /// Applies the envelope of a batch that was stored after the checkpoint, unless the table
    /// already has that batch. The envelopes must come in the order of the log.
    pub fn recover(&mut self, partition: PartitionId, envelope: &Envelope) {
        let Some(stamp) = envelope.sequenced_by() else { return };
        let Some(producer) = self.by_id.get(&stamp.id) else { return };
        let sequences = producer.partitions.get(&partition);
        let epoch = sequences.map_or(producer.epoch, |sequences| sequences.epoch);
        let first = stamp.first_sequence;
        let next = sequences.map_or(0, Sequences::next);
        let is_later = first >= next || is_next(first, next);
        if stamp.epoch > epoch || (stamp.epoch == epoch && is_later) {
            self.append(partition, stamp, sequenced(stamp, envelope));
        }
    }

    /// Forgets the batches of all producers in the partitions for which `exists` returns false.
    pub(crate) fn keep_partitions(&mut self, exists: impl Fn(PartitionId) -> bool) {
        let mut removed = Vec::new();
        for (id, producer) in &mut self.by_id {
            producer.partitions.retain(|partition, sequences| {
                let is_kept = exists(*partition);
                if !is_kept {
                    self.bytes -= sequences.bytes();
                    removed.push(Key::Sequences(*id, *partition));
                }
                is_kept
            });
        }
        self.changed.extend(removed);
    }
}
