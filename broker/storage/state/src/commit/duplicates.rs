//! Decides which records of a commit are not stored: duplicates, and the outputs and copies of those.

use std::collections::HashMap;

use logmill_model::{
    BatchKeys, DuplicateRecord, Offset, PartitionId, RecordBatch, Timestamp, TopicId,
};

use super::keys::Classified;
use super::validator::CommitValidator;
use crate::internal::{DecisionsRecord, DuplicateOutput};
use crate::{Append, Commit, Rejection};

impl CommitValidator {
    /// Rejects a commit whose idempotency keys exceed the limit, or whose records are all
    /// duplicates. The latter needs no entry, unless it advances a producer's sequences.
    pub(super) fn check_keys(&mut self, commit: &Commit, now: Timestamp) -> Result<(), Rejection> {
        let time = self.time(now);
        let mut ends = Vec::new();
        let mut duplicates = Vec::new();
        let mut stored = 0;
        let mut all_keys = 0;
        for (number, append) in commit.appends.iter().enumerate() {
            if self.omits(append) {
                ends.push(Offset::ZERO);
                continue;
            }
            let partition = append.partition;
            let end = *self.end(partition)?;
            ends.push(end);
            let window = self.catalog().dedupe_window_ms(partition);
            if let Some(keys) = append.keys.as_ref().filter(|_| window.is_some()) {
                self.keys.expire(partition.topic, window, time);
                all_keys += keys.keys.len();
                if !self.make_room(all_keys, time) {
                    return Err(Rejection::TooManyKeys(partition));
                }
            }
            // Outputs and copies are stored only if a record of another append is.
            if append.sources.is_some() {
                continue;
            }
            let classified = self.classify(append, &[], end, time);
            // Counts offsets, since the batch of a route-only topic has outputs but no records.
            stored += append.batch.last_delta() as usize + 1 - classified.duplicates.len();
            stored += usize::from(append.producer.is_some());
            duplicates
                .extend(classified.duplicates.into_iter().map(|duplicate| (number, duplicate)));
        }
        if stored == 0 && !duplicates.is_empty() {
            return Err(Rejection::DuplicateKeys { csn: self.last_csn(), time, ends, duplicates });
        }
        Ok(())
    }

    /// Whether `more` keys fit, if necessary after removing the expired keys of idle topics.
    fn make_room(&mut self, more: usize, time: Timestamp) -> bool {
        if !self.keys.has_room(more) {
            let topics = self.catalog().topics();
            let windows: Vec<(TopicId, Option<u64>)> =
                topics.map(|(_, topic)| (topic.id, topic.policy.dedupe_window_ms)).collect();
            for (topic, window) in windows {
                self.keys.expire(topic, window, time);
            }
        }
        self.keys.has_room(more)
    }

    /// Separates the keys of an append into duplicates and new ones, if it begins at `base`. The records at
    /// the ascending indices `orphans` are not stored, so their keys are neither.
    pub(super) fn classify(
        &self,
        append: &Append,
        orphans: &[u32],
        base: Offset,
        time: Timestamp,
    ) -> Classified {
        let partition = append.partition;
        let window = self.catalog().dedupe_window_ms(partition).filter(|_| !self.omits(append));
        let Some((BatchKeys { keys, .. }, window)) = append.keys.as_ref().zip(window) else {
            return Classified::default();
        };
        if orphans.is_empty() {
            return self.keys.classify(partition, base, window, time, keys);
        }
        let mut indices = Vec::new();
        let mut renumbered = Vec::new();
        for (index, key) in keys {
            if let Err(before) = orphans.binary_search(index) {
                indices.push(*index);
                renumbered.push((index - u32::try_from(before).unwrap_or(*index), *key));
            }
        }
        let mut classified = self.keys.classify(partition, base, window, time, &renumbered);
        for duplicate in &mut classified.duplicates {
            let at = renumbered.partition_point(|(index, _)| *index < duplicate.index);
            duplicate.index = indices[at];
        }
        classified
    }
}

/// Adds the duplicates of a commit to its batch for `_decisions`, which was built before they were known.
/// `proposed` has the partition and record count of each append. Returns `None` if the batch stays as it
/// is. The commit does not grow, since a dropped record is larger than its entry here.
pub(super) fn add_to_decisions(
    batch: &RecordBatch,
    proposed: &[(PartitionId, u32)],
    duplicates: &[(usize, DuplicateRecord)],
) -> Option<RecordBatch> {
    let records = batch.plain().filter(|records| records.record_count() == 1)?;
    let mut decisions = DecisionsRecord::decode(records.iter().next()?.value).ok()?;
    let mut counts = HashMap::<PartitionId, u64>::new();
    let mut firsts = Vec::with_capacity(proposed.len());
    for (partition, records) in proposed {
        let count = counts.entry(*partition).or_default();
        firsts.push(*count);
        *count += u64::from(*records);
    }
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
