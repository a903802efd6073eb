//! Assigns offsets to validated appends, and builds their entry.

use logmill_log::{NewEntry, StoredBatch};
use logmill_model::{
    BatchKeys, Csn, DuplicateRecord, Envelope, Offset, PartitionId, SequencedBatch, Timestamp,
};

use super::keys::Classified;
use super::register;
use super::validator::{CommitValidator, Sequenced};
use crate::internal::ProducersRecord;
use crate::limits::KEPT_DUPLICATES_MAX;
use crate::views::table::{InternalAppend, InternalRecords};
use crate::views::view::AppendPoint;
use crate::{Append, Commit, Rejection};

/// An entry under construction.
#[derive(Default)]
struct Placed {
    appends: Vec<StoredBatch>,
    bases: Vec<Offset>,
    duplicates: Vec<(usize, DuplicateRecord)>,
    /// Producers and partitions whose sequences need a record, because no envelope proves them.
    producers: Vec<(u64, PartitionId)>,
    /// Producers that came with copied batches.
    adopted: Vec<ProducersRecord>,
}

impl CommitValidator {
    /// Sequences appends that have passed all checks.
    pub(super) fn sequence(
        &mut self,
        appends: Vec<Append>,
        internal: Vec<(usize, InternalRecords)>,
        now: Timestamp,
    ) -> Sequenced {
        let csn = self.last_csn().next();
        let time = self.time(now);
        let mut placed = Placed::default();
        for append in appends {
            self.place(append, csn, time, &mut placed);
        }
        let sequences = placed.producers.iter().map(|(id, at)| self.producers.sequences(*id, *at));
        let unproven: Vec<_> = placed.adopted.drain(..).chain(sequences).collect();
        if !unproven.is_empty() {
            let append =
                register::append(&unproven).expect("one record per producer fits in a batch");
            let bases = placed.bases.len();
            self.place(append, csn, time, &mut placed);
            placed.bases.truncate(bases);
        }
        let mut placed_internal = Vec::with_capacity(internal.len());
        for (number, records) in internal {
            let partition = records.partition();
            let offset = placed.bases[number];
            let end = self.end(partition).copied().unwrap_or_default();
            let at = AppendPoint { offset, time };
            if let InternalRecords::Catalog(records) = &records {
                records.iter().for_each(|(_, record)| self.apply(record));
            }
            placed_internal.push(InternalAppend { at, end, records });
        }
        self.resume_after(csn, time);
        let Placed { appends, bases, duplicates, .. } = placed;
        let entry = NewEntry { csn, time, appends };
        Sequenced { entry, internal: placed_internal, bases, duplicates }
    }

    /// Rejects a commit whose idempotency keys exceed the limit, or whose records are all
    /// duplicates. The latter needs no entry, unless it advances a producer's sequences.
    pub(super) fn check_keys(&mut self, commit: &Commit, now: Timestamp) -> Result<(), Rejection> {
        let time = self.time(now);
        let mut ends = Vec::new();
        let mut duplicates = Vec::new();
        let mut stored = 0;
        for (number, append) in commit.appends.iter().enumerate() {
            let partition = append.partition;
            let end = *self.end(partition)?;
            let window = self.catalog().dedupe_window_ms(partition.topic);
            let keys = append.keys.as_ref().filter(|_| window.is_some());
            if let Some(keys) = keys {
                self.keys.expire(partition.topic, window, time);
                if !self.keys.has_room(keys.keys.len()) {
                    return Err(Rejection::TooManyKeys(partition));
                }
            }
            let classified = self.classify(append, end, time);
            // Outputs are stored if their sources are.
            let records = if append.sources.is_none() { append.batch.record_count() } else { 0 };
            stored += records as usize - classified.duplicates.len();
            stored += usize::from(append.producer.is_some());
            duplicates
                .extend(classified.duplicates.into_iter().map(|duplicate| (number, duplicate)));
            ends.push(end);
        }
        if stored == 0 && !duplicates.is_empty() {
            return Err(Rejection::DuplicateKeys { csn: self.last_csn(), time, ends, duplicates });
        }
        Ok(())
    }

    /// Separates the keys of an append into duplicates and new ones, if it begins at `end`.
    fn classify(&self, append: &Append, end: Offset, time: Timestamp) -> Classified {
        let window = self.catalog().dedupe_window_ms(append.partition.topic);
        match append.keys.as_ref().zip(window) {
            Some((BatchKeys { keys, .. }, window)) => {
                self.keys.classify(append.partition, end, window, time, keys)
            }
            None => Classified::default(),
        }
    }

    fn place(&mut self, append: Append, csn: Csn, append_ts: Timestamp, placed: &mut Placed) {
        let end = *self.end(append.partition).expect("check_appends found it");
        let base_offset = append.copied_from.unwrap_or(end);
        let Classified { duplicates, new } = self.classify(&append, base_offset, append_ts);
        let Append { partition, batch, producer, hops, keys, sources, copied_from } = append;
        let count = batch.last_delta().saturating_add(1);
        let rewritten = !duplicates.is_empty();
        let batch = match (keys, sources) {
            (Some(keys), _) if rewritten => {
                keys.records.without(duplicates.iter().map(|duplicate| duplicate.index))
            }
            (_, Some(sources)) if !placed.duplicates.is_empty() => {
                sources.without(&placed.duplicates)
            }
            _ => Some(batch),
        };
        if !new.is_empty() {
            self.keys.insert(partition, append_ts, new);
        }
        let number = placed.bases.len();
        placed.bases.push(base_offset);
        placed.duplicates.extend(duplicates.iter().map(|duplicate| (number, *duplicate)));
        if let Some(stamp) = producer {
            if copied_from.is_some() {
                placed.adopted.extend(self.producers.adopt(stamp, append_ts));
            }
            let first = stamp.first_sequence;
            let kept = duplicates.into_iter().take(KEPT_DUPLICATES_MAX + 1).collect();
            let duplicates: Vec<DuplicateRecord> = kept;
            let batch = SequencedBatch { first, count, base_offset, append_ts, csn, duplicates };
            self.producers.append(partition, stamp, batch);
            if rewritten {
                placed.producers.push((stamp.id, partition));
            }
        }
        let Some(batch) = batch else { return };
        let envelope = Envelope {
            base_offset,
            append_ts,
            csn,
            producer,
            last_delta: batch.last_delta(),
            records: batch.record_count(),
            bytes: u32::try_from(batch.bytes().len()).expect("bounded by BATCH_BYTES_MAX"),
            crc: batch.crc(),
            rewritten,
            compression: batch.compression(),
            hops,
        };
        self.set_end(partition, envelope.end_offset());
        placed.appends.push(StoredBatch { partition, envelope, batch });
    }
}
