//! Decides which records of a compacted partition are retained.
//!
//! A record is removed when a newer record has the same key, so a reader that starts at the
//! beginning always ends up with the last value of each key, regardless of cleaning progress.
//! Records without a key are retained. A tombstone is removed once its retention has expired, every
//! view includes it, and no older record of its key remains that could reappear.
//!
//! A batch is *held* while it is younger than its topic's minimum lag, or at or after the first
//! offset of an open transaction. It then stays as it is and supersedes nothing. The records of
//! aborted transactions never supersede others, and are removed.

use std::collections::BTreeMap;
use std::time::Duration;

use logmill_model::{
    Csn, Envelope, Offset, PartitionId, PlainBatch, RecordBatch, RecordRef, Timestamp, TopicId,
    as_ms, limits,
};

use super::keys::KeyMap;
use crate::read::Span;
use crate::{CompactionRules, CompactionTimes, StoredBatch, TimeCorrections};

/// The entries that have reached an age.
#[derive(Debug, Clone, Copy)]
struct Cutoff {
    time: Timestamp,
    /// Entries before this one count as older, whatever their own time.
    corrected: Csn,
}

impl Cutoff {
    fn includes(self, csn: Csn, time: Timestamp) -> bool {
        time <= self.time || csn < self.corrected
    }
}

/// The cutoffs of a topic.
#[derive(Debug, Clone, Copy)]
struct TopicCutoffs {
    /// The batches that have reached the minimum lag, if there is one.
    compactable: Option<Cutoff>,
    /// The tombstones that have expired.
    tombstones: Cutoff,
}

/// Retention cutoffs for records, tombstones and producer state.
#[derive(Debug, Clone)]
pub(super) struct Horizon {
    rules: CompactionRules,
    topics: BTreeMap<TopicId, TopicCutoffs>,
    other_topics: TopicCutoffs,
    /// Every view includes the entries up to this one.
    pub(super) synced: Csn,
    /// The batches whose producer state has expired.
    producers: Cutoff,
}

impl Horizon {
    /// `now` is the time of the newest entry, and `synced` the entry up to which every view is
    /// durable.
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
        let cutoffs = |topic: &CompactionTimes| TopicCutoffs {
            compactable: (topic.min_lag_ms > 0).then(|| cutoff(topic.min_lag_ms)),
            tombstones: cutoff(topic.tombstones_kept_ms.unwrap_or_else(|| as_ms(tombstones_kept))),
        };
        let topics = rules.topics.iter().map(|(id, topic)| (*id, cutoffs(topic))).collect();
        let other_topics = cutoffs(&CompactionTimes::default());
        let producers = cutoff(limits::PRODUCER_IDLE_MS);
        Self { rules, topics, other_topics, synced, producers }
    }

    fn cutoffs(&self, partition: PartitionId) -> &TopicCutoffs {
        self.topics.get(&partition.topic).unwrap_or(&self.other_topics)
    }

    /// Whether the batch that ends at `end` is held. If it is, so are all later ones.
    fn holds(&self, partition: PartitionId, end: Offset, csn: Csn, time: Timestamp) -> bool {
        self.cutoffs(partition).compactable.is_some_and(|cutoff| !cutoff.includes(csn, time))
            || self.rules.transactions.first_open(partition).is_some_and(|open| end > open)
            || (csn > self.rules.transactions_csn && !partition.topic.is_internal())
    }

    fn is_state_history(&self, partition: PartitionId, time: Timestamp) -> bool {
        partition.topic == TopicId::STATE && time > self.rules.state_since.since(partition)
    }

    fn holds_batch(&self, partition: PartitionId, envelope: &Envelope) -> bool {
        self.holds(partition, envelope.end_offset(), envelope.csn, envelope.append_ts)
    }

    /// Whether a batch cannot supersede older records yet.
    pub(super) fn defers(&self, partition: PartitionId, envelope: &Envelope) -> bool {
        self.holds_batch(partition, envelope)
            || self.is_state_history(partition, envelope.append_ts)
    }

    /// Whether a span may have such a batch, so that it must be scanned later.
    pub(super) fn defers_span(&self, partition: PartitionId, span: &Span) -> bool {
        let csn = span.file.seal().map_or(span.file.header.first, |seal| seal.newest.csn);
        self.holds(partition, span.end, csn, span.last_time)
            || self.is_state_history(partition, span.last_time)
    }

    fn is_aborted(&self, partition: PartitionId, envelope: &Envelope) -> bool {
        envelope.transaction.is_some() && self.rules.transactions.is_aborted(partition, envelope)
    }

    fn have_tombstones_expired(&self, partition: PartitionId, envelope: &Envelope) -> bool {
        self.cutoffs(partition).tombstones.includes(envelope.csn, envelope.append_ts)
            && envelope.csn <= self.synced
    }

    /// Whether a batch has a tombstone whose later expiry starts its topic's maximum lag.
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

/// What is known about the keys of a partition.
#[derive(Debug, Clone, Copy)]
pub(super) struct LatestKeys<'a> {
    pub(super) partition: PartitionId,
    /// The keys of the last scan, which has read the partition from its start.
    pub(super) scanned: Option<&'a KeyMap>,
    /// The keys in the files being rewritten.
    pub(super) here: Option<&'a KeyMap>,
    /// From this offset on, the records that `scanned` supersedes are removed no later than these.
    pub(super) cleaned_from: Offset,
    pub(super) horizon: &'a Horizon,
}

impl LatestKeys<'_> {
    /// The retained part of a batch, with the same compression; `None` if no record is retained.
    /// `end` is the partition's end offset.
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
            && !self.horizon.producers.includes(envelope.csn, envelope.append_ts);
        // Consumers advance by the batches that they get, so only the last one leads them to the end.
        let is_last = envelope.end_offset() >= end && !partition.topic.is_internal();
        if kept == 0 && !has_producer_state && !is_last {
            return None;
        }
        if kept == records.record_count() as usize {
            return Some(StoredBatch { partition, envelope, batch });
        }
        let kept = records.retain(keeps);
        let batch = kept.compress_as(batch.codec());
        Some(StoredBatch { partition, envelope: envelope.for_batch(&batch), batch })
    }

    /// The size of the superseded records of a batch, in bytes.
    pub(super) fn superseded_bytes(&self, envelope: &Envelope, batch: &RecordBatch) -> u64 {
        let Some(records) = self.compactable(envelope, batch) else { return 0 };
        let is_aborted = self.horizon.is_aborted(self.partition, envelope);
        let is_superseded = |record: &RecordRef<'_>| is_aborted || !self.keeps(envelope, record);
        let plain: usize =
            records.iter().filter(is_superseded).map(|record| record.encoded().len()).sum();
        let compressed = plain.saturating_mul(batch.bytes().len()) / batch.records_bytes().max(1);
        // Zero means that nothing is superseded.
        compressed.min(batch.bytes().len()).max(plain.min(1)) as u64
    }

    /// The records of a batch, unless it stays as it is.
    fn compactable(&self, envelope: &Envelope, batch: &RecordBatch) -> Option<PlainBatch> {
        if self.horizon.holds_batch(self.partition, envelope) { None } else { readable(batch) }
    }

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
            keys.insert(
                partition,
                key,
                RecordBatch::offset_at(base, record.offset_delta),
                supersedes,
            );
        }
    }
}
