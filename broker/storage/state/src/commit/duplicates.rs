//! Finds the *duplicates* of a commit: the records whose idempotency key their topic has recently
//! stored, or an earlier record of the commit has. Keys are compared if they are
//! [explicit](BatchKeys::explicit_ms), or if the topic has a dedupe window.
//!
//! A duplicate is not stored, and neither are its *orphans*: the copies and router outputs that
//! derive only from duplicates.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use logmill_model::{
    BatchKeys, DuplicateRecord, Offset, PartitionId, RecordBatch, SequencedBatch, Timestamp,
};

use super::validator::CommitValidator;
use crate::internal::{DecisionsRecord, DuplicateOutput, RecordPosition, ResourceName, StoredKey};
use crate::keys::KeyWindow;
use crate::limits::KEPT_DUPLICATES_MAX;
use crate::{Append, Commit, Rejection};

/// The records of a batch that have idempotency keys, separated into duplicates and new records.
#[derive(Debug, Default)]
pub(super) struct Classified {
    /// The records that must not be stored, each with the position of the record that first had its
    /// key.
    pub(super) duplicates: Vec<DuplicateRecord>,
    /// The keys of the new records, each with the position that its record will get.
    pub(super) new: Vec<StoredKey>,
}

/// The idempotency keys of an append, and what they are compared with.
struct Comparison<'a> {
    /// The index of each record that has a key, and the key's hash.
    keys: &'a [(u32, u128)],
    window: Arc<KeyWindow>,
    /// How long an earlier record makes a duplicate, in milliseconds. The window may keep its keys
    /// longer, for the sake of webhooks.
    period_ms: u64,
}

impl Comparison<'_> {
    /// Returns for each key the record that has taken it; `None` if it is free at `time`.
    fn originals(&self, time: Timestamp) -> Vec<Option<RecordPosition>> {
        self.window.get_all(self.keys.iter().map(|(_, key)| (*key).into()), self.period_ms, time)
    }
}

impl CommitValidator {
    /// Rejects a commit whose new idempotency keys exceed the memory budget, or whose records are
    /// all duplicates. A commit of only duplicates needs no log entry, unless it advances the
    /// sequence number of a producer.
    pub(super) fn check_keys(&self, commit: &Commit, now: Timestamp) -> Result<(), Rejection> {
        let time = self.time(now);
        let mut ends = Vec::new();
        let mut duplicates = Vec::new();
        let mut stored = 0;
        for (number, append) in commit.appends.iter().enumerate() {
            if self.omits(append) {
                ends.push(Offset::ZERO);
                continue;
            }
            let partition = append.partition;
            let end = *self.end(partition)?;
            ends.push(end);

            let mut classified = Classified::default();
            if let Some(Comparison { keys, window, .. }) = self.comparison(append) {
                let room = window.room(keys.len() as u64, time);
                // Skip the full classification if the batch fits and begins with a new key: it is
                // then stored, whatever its other keys are.
                let is_taken = |(_, key): &(u32, u128)| window.get((*key).into(), time).is_some();
                if keys.len() as u64 > room || keys.first().is_some_and(is_taken) {
                    classified = self.classify(append, &[], end, time);
                }
                if classified.new.len() as u64 > room {
                    return Err(Rejection::TooManyKeys);
                }
            }

            // Outputs and copies are stored only if a record of another append is.
            if append.sources.is_some() {
                continue;
            }
            // This counts offsets, since the batch of a route-only topic has outputs but no
            // records.
            stored += append.batch.last_delta() as usize + 1 - classified.duplicates.len();
            if append.producer.is_some() {
                // The entry is needed for the producer's sequence number.
                stored += 1;
            }
            duplicates
                .extend(classified.duplicates.into_iter().map(|duplicate| (number, duplicate)));
        }

        if stored == 0 && !duplicates.is_empty() {
            return Err(Rejection::DuplicateKeys { csn: self.last_csn(), time, ends, duplicates });
        }
        Ok(())
    }

    /// Returns the idempotency keys of an append with what to compare them, and opens the topic's
    /// window if these are its first keys. Returns `None` if the append has no keys or is omitted,
    /// or if this shard does not compare them.
    fn comparison<'a>(&self, append: &'a Append) -> Option<Comparison<'a>> {
        let BatchKeys { keys, explicit_ms, .. } = append.keys.as_ref()?;
        if self.omits(append) {
            return None;
        }
        let catalog = self.catalog();
        let period_ms = catalog.dedupe_window_ms(append.partition).max(*explicit_ms)?;
        let window = self.keys.fed_by(append.partition).or_else(|| {
            let name = catalog.topic_name(append.partition.topic)?;
            self.keys.open(catalog, ResourceName::Topic(name.clone()))
        })?;
        Some(Comparison { keys, window, period_ms })
    }

    /// Reconstructs the ack for a batch that its producer has sent again: `original`, with the
    /// complete list of the records that were duplicates the first time. Returns `None` if they are
    /// no longer known.
    ///
    /// `original` keeps only the first [`KEPT_DUPLICATES_MAX`] duplicates. A longer list is rebuilt
    /// from the topic's keys: a record was a duplicate unless its key points to the record's own
    /// position.
    pub(super) fn recall(
        &self,
        append: &Append,
        original: &SequencedBatch,
        time: Timestamp,
    ) -> Option<SequencedBatch> {
        if original.duplicates.len() <= KEPT_DUPLICATES_MAX {
            return Some(original.clone());
        }
        let comparison = self.comparison(append)?;
        if original.append_ts.ms_until(time) >= comparison.period_ms {
            return None;
        }

        let mut duplicates = Vec::new();
        for (&(index, _), first) in comparison.keys.iter().zip(comparison.originals(time)) {
            let RecordPosition { partition, offset } = first?;
            // The offset that the record got if it was stored. Duplicates take no offsets.
            let own = Offset(original.base_offset.0 + u64::from(index) - duplicates.len() as u64);
            if (partition, offset) != (append.partition, own) {
                duplicates.push(DuplicateRecord { index, partition: partition.index, offset });
            }
        }
        Some(SequencedBatch { duplicates, ..*original })
    }

    /// Separates the keyed records of an append into duplicates and new records, assuming that the
    /// append begins at the offset `base`. Skips the records at the ascending indices `orphans`:
    /// they are not stored, so their keys stay free.
    pub(super) fn classify(
        &self,
        append: &Append,
        orphans: &[u32],
        base: Offset,
        time: Timestamp,
    ) -> Classified {
        let mut classified = Classified::default();
        let Some(comparison) = self.comparison(append) else { return classified };

        // The position of the first record with each new key, to find duplicates within the batch.
        let mut in_batch = HashMap::with_capacity(comparison.keys.len());
        for (&(index, key), taken) in comparison.keys.iter().zip(comparison.originals(time)) {
            let Err(earlier_orphans) = orphans.binary_search(&index) else { continue };
            let first = match (taken, in_batch.entry(key)) {
                (Some(first), _) => first,
                (None, Entry::Occupied(first)) => *first.get(),
                (None, Entry::Vacant(vacant)) => {
                    // Records that are not stored take no offsets.
                    let skipped = (earlier_orphans + classified.duplicates.len()) as u64;
                    let offset = Offset(base.0 + u64::from(index) - skipped);
                    let record =
                        *vacant.insert(RecordPosition { partition: append.partition, offset });
                    classified.new.push(StoredKey { fingerprint: key.into(), record, time });
                    continue;
                }
            };
            let RecordPosition { partition, offset } = first;
            classified.duplicates.push(DuplicateRecord {
                index,
                partition: partition.index,
                offset,
            });
        }
        classified
    }
}

/// Adds a commit's duplicates to its record for `_decisions`, in which a lane logs the outputs of a
/// run for traces and replays. The lane built that record before the duplicates were known.
///
/// `batch` has that record. `proposed` has the partition and record count of each append, and
/// `duplicates` the index of each duplicate's append. Returns the new batch; `None` if `batch` must
/// stay as it is. The commit does not grow, since a duplicate, which is not stored, is larger than
/// its note in the decisions.
pub(super) fn add_to_decisions(
    batch: &RecordBatch,
    proposed: &[(PartitionId, u32)],
    duplicates: &[(usize, DuplicateRecord)],
) -> Option<RecordBatch> {
    let records = batch.plain().filter(|records| records.record_count() == 1)?;
    let mut decisions = DecisionsRecord::decode(records.iter().next()?.value).ok()?;

    // For each append, the number of records that earlier appends have proposed for its partition.
    let mut counts = HashMap::<PartitionId, u64>::new();
    let mut firsts = Vec::with_capacity(proposed.len());
    for (partition, records) in proposed {
        let count = counts.entry(*partition).or_default();
        firsts.push(*count);
        *count += u64::from(*records);
    }

    // The decisions refer to a partition by its index in their list `written`.
    let written: HashMap<PartitionId, u32> = decisions.written.iter().copied().zip(0..).collect();
    let outputs = duplicates.iter().filter_map(|(append, duplicate)| {
        Some(DuplicateOutput {
            written: *written.get(&proposed[*append].0)?,
            position: firsts[*append] + u64::from(duplicate.index),
            partition: duplicate.partition,
            offset: duplicate.offset,
        })
    });
    decisions.duplicates = outputs.collect();
    // A list that exceeds a batch costs only the accuracy of traces, which must not fail the commit.
    RecordBatch::from_records([&decisions.encode()]).ok()
}
