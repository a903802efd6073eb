//! Decides which records of a compacted partition are retained.
//!
//! A record is *superseded*, and is removed, when a newer record has the same key. A reader that
//! starts at the beginning therefore always ends up with the last value of each key, regardless of
//! cleaning progress. Records without a key are retained. A tombstone is removed once its retention
//! has expired, the partition's readers have processed it, recovery no longer needs its commit to
//! rebuild the state of producers, and no older record of its key remains that could reappear.
//!
//! A batch is *held* while it is younger than its topic's minimum compaction lag, or at or after
//! the first offset of an open transaction. It then stays as it is, and supersedes nothing. The
//! records of aborted transactions never supersede others, and are removed. CSN stands for commit
//! sequence number.
//!
//! A batch is *deferred* if it is held, or is in the recent history of the internal topic `_state`,
//! which replays need: it may not supersede older records yet. The cleaner's *scan* collects the
//! keys of whole partitions, and its *rewrite* copies the retained records of some files to a
//! segment.

use std::collections::BTreeMap;
use std::time::Duration;

use logmill_model::{
    Csn, Envelope, Offset, PartitionId, PlainBatch, RecordBatch, RecordRef, Timestamp, TopicId,
    as_ms, limits,
};

use super::keys::KeyMap;
use crate::read::Span;
use crate::{CompactionRules, CompactionTimes, StoredBatch, TimeCorrections};

/// The boundary between the commits that have reached a given age and those that have not.
#[derive(Debug, Clone, Copy)]
struct Cutoff {
    /// The time up to which commits are old enough: the current time minus the age.
    time: Timestamp,
    /// The CSN before which all commits are old enough, whatever time they were written with,
    /// because an operator has since set the log's time back. It is 0 if that applies to none.
    corrected: Csn,
}

impl Cutoff {
    /// Whether the commit `csn`, which was written with `time`, has reached the age.
    fn includes(self, csn: Csn, time: Timestamp) -> bool {
        time <= self.time || csn < self.corrected
    }
}

/// The age limits of one compacted topic.
#[derive(Debug, Clone, Copy)]
struct TopicCutoffs {
    /// The batches that have reached the topic's minimum compaction lag; `None` if it has no such
    /// lag.
    compactable: Option<Cutoff>,
    /// The tombstones that have expired.
    tombstones: Cutoff,
}

/// The rules for what compaction may remove, evaluated for one moment.
#[derive(Debug, Clone)]
pub(super) struct Horizon {
    rules: CompactionRules,
    topics: BTreeMap<TopicId, TopicCutoffs>,
    other_topics: TopicCutoffs,
    /// The CSN up to which the engine has durably saved the state of producers. Tombstones of later
    /// commits are retained.
    pub(super) synced: Csn,
    /// The batches that are so old that their producer's state has expired.
    producers: Cutoff,
    times: TimeCorrections,
}

impl Horizon {
    /// Evaluates `rules` for the time `now`. `synced` is the commit up to which the state of
    /// producers is durably saved, and must have been read before `now`. `tombstones_kept` is the default
    /// retention of tombstones.
    pub(super) fn new(
        now: Timestamp,
        rules: CompactionRules,
        synced: Csn,
        tombstones_kept: Duration,
        times: &TimeCorrections,
    ) -> Self {
        let cutoff = |age_ms: u64| {
            let time = Timestamp(now.0.saturating_sub(age_ms));
            Cutoff { time, corrected: times.all_before(time) }
        };
        let cutoffs = |topic: &CompactionTimes| {
            let held_ms = topic.held_since.map_or(0, |since| since.ms_until(now).saturating_add(1));
            let min_age_ms = topic.min_lag_ms.max(held_ms);
            TopicCutoffs {
                compactable: (min_age_ms > 0).then(|| cutoff(min_age_ms)),
                tombstones: cutoff(
                    topic.tombstones_kept_ms.unwrap_or_else(|| as_ms(tombstones_kept)),
                ),
            }
        };
        let topics = rules.topics.iter().map(|(id, topic)| (*id, cutoffs(topic))).collect();
        let other_topics = cutoffs(&CompactionTimes::default());
        let producers = cutoff(limits::PRODUCER_IDLE_MS);
        Self { rules, topics, other_topics, synced, producers, times: times.clone() }
    }

    /// Whether the time may have been set back since this horizon was computed. Batches then look as
    /// old as the clock was ahead, so none counts as old enough for anything.
    fn is_outdated(&self) -> bool {
        self.times.is_made_after(self.synced)
    }

    /// Whether the commit `csn`, which was written with `time`, has reached the age of `cutoff`.
    fn has_reached(&self, cutoff: Cutoff, csn: Csn, time: Timestamp) -> bool {
        cutoff.includes(csn, time) && !self.is_outdated()
    }

    fn cutoffs(&self, partition: PartitionId) -> &TopicCutoffs {
        self.topics.get(&partition.topic).unwrap_or(&self.other_topics)
    }

    /// Whether a batch is held, given its end offset, CSN and time. If it is, so are all later
    /// batches of the partition.
    fn holds(&self, partition: PartitionId, end: Offset, csn: Csn, time: Timestamp) -> bool {
        let is_too_young = self
            .cutoffs(partition)
            .compactable
            .is_some_and(|cutoff| !self.has_reached(cutoff, csn, time));
        // The list of open transactions does not cover later commits.
        let may_be_in_unknown_transaction =
            csn > self.rules.transactions_csn && !partition.topic.is_internal();
        is_too_young
            || may_be_in_unknown_transaction
            || self.rules.transactions.first_open(partition).is_some_and(|open| end > open)
    }

    /// Whether a batch of this `time` is in the recent history of the internal topic `_state`,
    /// which replays need in full.
    fn is_state_history(&self, partition: PartitionId, time: Timestamp) -> bool {
        partition.topic == TopicId::STATE
            && (time > self.rules.state_since.since(partition) || self.is_outdated())
    }

    fn holds_batch(&self, partition: PartitionId, envelope: &Envelope) -> bool {
        self.holds(partition, envelope.end_offset(), envelope.csn, envelope.append_ts)
    }

    /// Whether a batch may not supersede older records yet, because it is held or is part of the
    /// history of `_state`.
    pub(super) fn defers(&self, partition: PartitionId, envelope: &Envelope) -> bool {
        self.holds_batch(partition, envelope)
            || self.is_state_history(partition, envelope.append_ts)
    }

    /// Whether a partition's batches in one file, its `span`, may include one that is
    /// [deferred](Self::defers). The span must then be scanned again later.
    pub(super) fn defers_span(&self, partition: PartitionId, span: &Span) -> bool {
        let csn = span.file.seal().map_or(span.file.header.first, |seal| seal.newest.csn);
        self.holds(partition, span.end, csn, span.last_time)
            || self.is_state_history(partition, span.last_time)
    }

    fn is_aborted(&self, partition: PartitionId, envelope: &Envelope) -> bool {
        envelope.transaction.is_some() && self.rules.transactions.is_aborted(partition, envelope)
    }

    /// Whether the tombstones in a batch are old enough to be removed, no reader would miss them,
    /// and recovery no longer needs the batch's commit to rebuild the state of producers.
    fn have_tombstones_expired(&self, partition: PartitionId, envelope: &Envelope) -> bool {
        self.has_reached(self.cutoffs(partition).tombstones, envelope.csn, envelope.append_ts)
            && self.rules.is_processed(partition, envelope.end_offset())
            && envelope.csn <= self.synced
    }

    /// Whether a batch has a tombstone that has not expired yet, in a topic with a maximum
    /// compaction lag. Its expiry will make another compaction due.
    pub(super) fn awaits_expiry(
        &self,
        partition: PartitionId,
        envelope: &Envelope,
        batch: &RecordBatch,
    ) -> bool {
        let is_tombstone = |record: RecordRef<'_>| record.key.is_some() && record.value.is_none();
        self.rules.topics.get(&partition.topic).is_some_and(|topic| topic.max_lag_ms.is_some())
            && !self.have_tombstones_expired(partition, envelope)
            && readable(batch).iter().flatten().any(is_tombstone)
    }
}

/// Decides which records of one partition are superseded, from the keys that are known.
#[derive(Debug, Clone, Copy)]
pub(super) struct LatestKeys<'a> {
    pub(super) partition: PartitionId,
    /// The keys of the last scan, which has read the partition from its start; `None` if there was
    /// no scan.
    pub(super) scanned: Option<&'a KeyMap>,
    /// The keys in the files that are being rewritten, if this is a rewrite.
    pub(super) here: Option<&'a KeyMap>,
    /// The lowest offset whose superseded records are certain to be gone once the batch at hand is
    /// compacted. A tombstone may be removed only if its key has no record before this offset,
    /// since such a record could reappear.
    pub(super) cleaned_from: Offset,
    pub(super) horizon: &'a Horizon,
}

impl LatestKeys<'_> {
    /// Returns the retained part of a batch, with the same compression, or `None` if the batch can
    /// be removed. A batch without records is kept if recovery needs its producer's state, or if it
    /// is the last one of a user's partition. `end` is the partition's end offset.
    pub(super) fn compact(
        &self,
        envelope: Envelope,
        batch: RecordBatch,
        end: Offset,
    ) -> Option<StoredBatch> {
        let partition = self.partition;
        let Some(records) = self.compactable(&envelope, &batch) else {
            return Some(StoredBatch { partition, envelope, batch });
        };
        let is_aborted = self.horizon.is_aborted(partition, &envelope);
        let keeps = |record: &RecordRef<'_>| !is_aborted && self.keeps(&envelope, record);
        let kept = records.iter().filter(keeps).count();

        // The sequences of producers are recovered from envelopes.
        let has_producer_state = envelope.producer.is_some()
            && !self.horizon.has_reached(self.horizon.producers, envelope.csn, envelope.append_ts);
        // Consumers advance by the batches that they get, so only the last one leads them to the end.
        let is_last = envelope.end_offset() >= end && !partition.topic.is_internal();
        if kept == 0 && !has_producer_state && !is_last {
            return None;
        }

        if kept == records.record_count() as usize {
            return Some(StoredBatch { partition, envelope, batch });
        }
        let kept = records.retain(keeps);
        Some(StoredBatch { partition, envelope, batch }.with_records(kept))
    }

    /// Estimates the bytes that compaction would remove from a batch. For a compressed batch, this
    /// is the proportional part of its size.
    pub(super) fn superseded_bytes(&self, envelope: &Envelope, batch: &RecordBatch) -> u64 {
        let Some(records) = self.compactable(envelope, batch) else { return 0 };
        let is_aborted = self.horizon.is_aborted(self.partition, envelope);
        let is_superseded = |record: &RecordRef<'_>| is_aborted || !self.keeps(envelope, record);
        let plain: usize =
            records.iter().filter(is_superseded).map(|record| record.encoded().len()).sum();
        let compressed = plain.saturating_mul(batch.bytes().len()) / batch.records_bytes().max(1);
        // Round up to one byte, since zero means that nothing is superseded.
        compressed.min(batch.bytes().len()).max(plain.min(1)) as u64
    }

    /// Decompresses the records of a batch. Returns `None` if the batch must stay as it is, because
    /// it is held or unreadable.
    fn compactable(&self, envelope: &Envelope, batch: &RecordBatch) -> Option<PlainBatch> {
        if self.horizon.holds_batch(self.partition, envelope) { None } else { readable(batch) }
    }

    /// Whether a record is retained: it has no key, or it is not superseded and is not a tombstone
    /// that can be removed.
    fn keeps(&self, envelope: &Envelope, record: &RecordRef<'_>) -> bool {
        let Some(key) = record.key else { return true };
        let offset = RecordBatch::offset_at(envelope.base_offset, record.offset_delta);
        let mut known = self.scanned.into_iter().chain(self.here);
        if known.any(|keys| keys.newest(self.partition, key) > Some(offset)) {
            return false;
        }

        let leaves_no_older_record =
            |keys: &KeyMap| keys.is_between(self.partition, key, self.cleaned_from, offset);
        record.value.is_some()
            || !self.horizon.have_tombstones_expired(self.partition, envelope)
            || !self.scanned.is_some_and(leaves_no_older_record)
    }
}

/// The records of a batch; `None` if it cannot be decompressed, in which case it is retained
/// unchanged.
fn readable(batch: &RecordBatch) -> Option<PlainBatch> {
    batch.decompressed().ok()
}

/// Adds the keys of a batch to `keys`. For a batch that is deferred, only notes that its keys are
/// unknown.
pub(super) fn collect_keys(
    keys: &mut KeyMap,
    horizon: &Horizon,
    partition: PartitionId,
    envelope: &Envelope,
    batch: &RecordBatch,
) {
    let base = envelope.base_offset;
    if horizon.defers(partition, envelope) {
        return keys.skip(partition, base);
    }
    let supersedes = !horizon.is_aborted(partition, envelope);
    for record in readable(batch).iter().flatten() {
        if let Some(key) = record.key {
            let offset = RecordBatch::offset_at(base, record.offset_delta);
            keys.insert(partition, key, offset, supersedes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_expires_by_a_time_that_was_read_before_a_correction() {
        const DAY_MS: u64 = 86_400_000;
        let (ahead, corrected) = (Timestamp(40 * DAY_MS), Timestamp(10 * DAY_MS));
        let state = PartitionId { topic: TopicId::STATE, index: 1 };
        let times = TimeCorrections::default();
        let horizon_at = |now: Timestamp, synced| {
            let rules = CompactionRules::from(now.minus_ms(DAY_MS));
            Horizon::new(now, rules, synced, Duration::from_millis(DAY_MS), &times)
        };
        // Whether a tombstone of the corrected time has expired, and whether it has left the state history.
        let is_old = |horizon: &Horizon| {
            let tombstones = horizon.other_topics.tombstones;
            (
                horizon.has_reached(tombstones, Csn(5), corrected),
                !horizon.is_state_history(state, corrected),
            )
        };

        let running = horizon_at(ahead, Csn(9));
        assert_eq!(is_old(&running), (true, true));
        times.add(Csn(10), corrected);
        assert_eq!(is_old(&running), (false, false));
        assert_eq!(is_old(&horizon_at(corrected.plus_ms(2 * DAY_MS), Csn(11))), (true, true));
    }
}
