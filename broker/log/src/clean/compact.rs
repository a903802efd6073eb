//! Decides which records of a compacted partition are retained.
//!
//! A record is removed when a newer record has the same key, so a reader that starts at the
//! beginning always ends up with the last value of each key, regardless of cleaning progress.
//! Records without a key are retained. A tombstone is removed once its retention has expired, every
//! view includes it, and no older record of its key remains that could reappear.

use std::time::Duration;

use logmill_model::{
    Csn, Envelope, PartitionId, PlainBatch, RecordBatch, RecordRef, Timestamp, TopicId, as_ms,
    limits,
};

use super::keys::KeyMap;
use crate::{StateHistory, StoredBatch, TimeCorrections};

/// Retention cutoffs for tombstones and producer state.
#[derive(Debug, Clone)]
pub(super) struct Horizon {
    /// Newer records of `_state` are all retained.
    pub(super) state: StateHistory,
    /// Tombstones at or before this time have expired.
    pub(super) tombstones: Timestamp,
    /// Every view includes the entries up to this one.
    pub(super) synced: Csn,
    /// A producer without a batch since then has expired.
    pub(super) producers: Timestamp,
    /// Entries before these two count as older than the two times above, whatever their own time.
    pub(super) corrected: (Csn, Csn),
}

impl Horizon {
    /// `now` is the time of the newest entry, `state` the times from which all of `_state` is
    /// retained, and `synced` the entry up to which every view is durable.
    pub(super) fn new(
        now: Timestamp,
        state: StateHistory,
        synced: Csn,
        tombstones_kept: Duration,
        times: &TimeCorrections,
    ) -> Self {
        let before = |ms: u64| Timestamp(now.0.saturating_sub(ms));
        let kept = as_ms(tombstones_kept);
        let tombstones = before(kept);
        let producers = before(limits::PRODUCER_IDLE_MS);
        let corrected = (times.all_before(tombstones), times.all_before(producers));
        Self { state, tombstones, synced, producers, corrected }
    }

    /// Whether all records of a partition at this time are retained.
    pub(super) fn keeps_all(&self, partition: PartitionId, time: Timestamp) -> bool {
        partition.topic == TopicId::STATE && time > self.state.since(partition)
    }
}

/// The known newest offsets of a partition's keys.
#[derive(Debug, Clone, Copy)]
pub(super) struct LatestKeys<'a> {
    pub(super) partition: PartitionId,
    /// The newest offsets in the files being rewritten.
    pub(super) here: &'a KeyMap,
    /// The newest offsets in other files that were scanned.
    pub(super) elsewhere: Option<&'a KeyMap>,
    /// Whether the partition has nothing before these files.
    pub(super) from_first: bool,
    pub(super) horizon: &'a Horizon,
}

impl LatestKeys<'_> {
    /// The retained part of a batch, with the same compression; `None` if no record is retained.
    pub(super) fn compact(&self, envelope: Envelope, batch: RecordBatch) -> Option<StoredBatch> {
        let partition = self.partition;
        let Some(records) = readable(&batch) else {
            return Some(StoredBatch { partition, envelope, batch });
        };
        let kept = records.iter().filter(|record| self.keeps(&envelope, record)).count();
        // The sequences of producers are recovered from envelopes.
        let has_producer_state = envelope.producer.is_some()
            && envelope.append_ts > self.horizon.producers
            && envelope.csn >= self.horizon.corrected.1;
        if kept == 0 && !has_producer_state {
            return None;
        }
        if kept == records.record_count() as usize {
            return Some(StoredBatch { partition, envelope, batch });
        }
        let kept = records.retain(|record| self.keeps(&envelope, record));
        let batch = kept.compress(batch.compression());
        Some(StoredBatch { partition, envelope: envelope.for_batch(&batch), batch })
    }

    /// The size of the superseded records of a batch, in bytes.
    pub(super) fn superseded_bytes(&self, envelope: &Envelope, batch: &RecordBatch) -> u64 {
        let Some(records) = readable(batch) else { return 0 };
        let is_superseded = |record: &RecordRef<'_>| !self.keeps(envelope, record);
        let plain: usize =
            records.iter().filter(is_superseded).map(|record| record.encoded().len()).sum();
        let compressed = plain.saturating_mul(batch.bytes().len()) / batch.records_bytes().max(1);
        compressed.min(batch.bytes().len()) as u64
    }

    fn keeps(&self, envelope: &Envelope, record: &RecordRef<'_>) -> bool {
        let Some(key) = record.key else { return true };
        let offset = RecordBatch::offset_at(envelope.base_offset, record.offset_delta);
        let here = self.here.newest(self.partition, key);
        let elsewhere = self.elsewhere.and_then(|keys| keys.newest(self.partition, key));
        if here.max(elsewhere).is_some_and(|newest| newest > offset) {
            return false;
        }
        record.value.is_some() || !self.is_tombstone_expired(envelope, here == Some(offset))
    }

    /// Whether a tombstone that is the newest record of its key may be removed.
    fn is_tombstone_expired(&self, envelope: &Envelope, removes_older_records: bool) -> bool {
        removes_older_records
            && self.from_first
            && (envelope.append_ts <= self.horizon.tombstones
                || envelope.csn < self.horizon.corrected.0)
            && envelope.csn <= self.horizon.synced
    }
}

/// The records of a batch; `None` if it cannot be decompressed, in which case it is retained
/// unchanged.
fn readable(batch: &RecordBatch) -> Option<PlainBatch> {
    batch.decompressed(limits::BATCH_BYTES_MAX).ok()
}

pub(super) fn collect_keys(
    keys: &mut KeyMap,
    horizon: &Horizon,
    partition: PartitionId,
    envelope: &Envelope,
    batch: &RecordBatch,
) {
    // These records do not supersede older ones yet.
    if horizon.keeps_all(partition, envelope.append_ts) {
        return;
    }
    let base = envelope.base_offset;
    for record in readable(batch).iter().flatten() {
        if let Some(key) = record.key {
            keys.insert(partition, key, RecordBatch::offset_at(base, record.offset_delta));
        }
    }
}
