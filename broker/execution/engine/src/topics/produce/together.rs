//! Commits the batches of independent requests together, which saves work when many small requests
//! are waiting on one connection.
//!
//! **Each batch must get the result that it would have had alone.** If that is not certain, nothing
//! is committed, and the caller produces the batches one by one. Neighboring batches for one
//! partition are *joined* into one stored batch, and its ack is split again afterward.

use std::collections::BTreeMap;
use std::ops::Range;

use logmill_model::limits::SHARED_BATCH_BYTES_MAX;
use logmill_model::{BatchBuilder, Compression, DuplicateRecord, Offset, ProducerStamp, TopicName};

use super::acks::{Ack, Producing};
use super::traced::TracedProduce;
use super::{Produce, Topics};

/// Where one request's batch has ended up after neighboring batches were joined.
pub(super) struct Part {
    /// The index of the joined batch that has its records.
    append: usize,
    /// The indexes of its records in that joined batch.
    records: Range<u32>,
}

impl Part {
    /// Extracts the ack of this request's batch from the `acks` of the joined batches.
    pub(super) fn ack(&self, acks: &[Ack]) -> Ack {
        let whole = &acks[self.append];
        let Range { start, end } = self.records;
        let duplicates_before =
            |index| whole.duplicates.partition_point(|duplicate| duplicate.index < index);
        let duplicates = whole.duplicates[duplicates_before(start)..duplicates_before(end)].iter();
        let unrouted = whole.unrouted.iter().filter(|index| self.records.contains(index));
        // Duplicates take no offsets.
        let stored_before = u64::from(start) - duplicates_before(start) as u64;
        Ack {
            base_offset: Offset(whole.base_offset.0 + stored_before),
            duplicates: duplicates
                .map(|record| DuplicateRecord { index: record.index - start, ..*record })
                .collect(),
            unrouted: unrouted.map(|index| index - start).collect(),
            overflowed: Vec::new(),
            ..*whole
        }
    }
}

impl Topics {
    /// Like [`produce_all`](Self::produce_all), for batches of independent requests, which must not
    /// affect each other's results. Neighbors for one partition are stored as one batch, unless
    /// they are compressed or have a registered producer.
    ///
    /// Returns `None`, without any effect, unless each batch would have been
    /// [sequenced](Producing::is_sequenced) on its own. The caller then produces them separately.
    pub async fn try_produce_together(
        &self,
        topic: &TopicName,
        batches: &[Produce],
    ) -> Option<Producing> {
        // After a fallback, routers and bindings would report their failures twice. And a size
        // limit, which their destinations may also have, is checked only once per commit.
        let is_limited = self.db.views.catalog().can_be_full(self.db.topics.get(topic).ok()?.id);
        if is_limited || !self.only_stores(topic) || !can_share_commit(batches) {
            return None;
        }

        let traced = TracedProduce::begin(self, topic, batches).await.ok()?;
        let (joined, parts) = join(batches)?;
        let producing = self.produce_all(topic, joined).await.ok()?;
        if !producing.is_sequenced() {
            return None;
        }
        Some(Producing { parts: Some(parts), traced, ..producing })
    }
}

/// Returns whether `batches` may share a commit. The sequencer checks each batch against the state
/// before the commit, so no batch may have a condition that an earlier one could break.
fn can_share_commit(batches: &[Produce]) -> bool {
    // The records of a commit stay decompressed until their idempotency keys are compared.
    let bytes: usize = batches.iter().map(|produce| produce.batch.records_bytes()).sum();
    if bytes > SHARED_BATCH_BYTES_MAX {
        return false;
    }

    // The stamp that a registered producer's next batch must have, by partition.
    let mut next_stamps = BTreeMap::new();
    for Produce { partition, batch, producer, expected_end, indexes, .. } in batches {
        if expected_end.is_some() || !indexes.is_empty() {
            return false;
        }
        if let Some(stamp) = *producer {
            let first_sequence = stamp.first_sequence.saturating_add(batch.span());
            let expected =
                next_stamps.insert(*partition, ProducerStamp { first_sequence, ..stamp });
            if expected.is_some_and(|expected| expected != stamp) {
                return false;
            }
        }
    }
    true
}

/// Joins neighboring uncompressed batches for the same partition. Returns the resulting batches,
/// and where each original is among them, or `None` if a result would exceed the limits of a batch.
///
/// A batch of a registered producer is never joined: recovery needs its own envelope to recognize
/// it when it is sent again.
fn join(batches: &[Produce]) -> Option<(Vec<Produce>, Vec<Part>)> {
    let is_plain = |produce: &Produce| {
        produce.producer.is_none() && produce.batch.compression() == Compression::None
    };
    let mut joined = Vec::new();
    let mut parts = Vec::with_capacity(batches.len());
    let can_join = |one: &Produce, next: &Produce| {
        one.partition == next.partition && is_plain(one) && is_plain(next)
    };
    for neighbors in batches.chunk_by(can_join) {
        let append = joined.len();
        if let [only] = neighbors {
            parts.push(Part { append, records: 0..only.batch.record_count() });
            joined.push(only.clone());
            continue;
        }

        let mut builder = BatchBuilder::default();
        for Produce { batch, .. } in neighbors {
            let start = builder.record_count();
            for (_, record) in batch.plain()?.to_records() {
                builder.push(&record).ok()?;
            }
            parts.push(Part { append, records: start..builder.record_count() });
        }
        // Copy the bytes, or the cache of recent batches would keep the builder's spare capacity.
        let produce = Produce::new(neighbors[0].partition, builder.seal().unshared());
        let has_explicit_keys = neighbors.iter().any(|neighbor| neighbor.has_explicit_keys);
        joined.push(Produce { has_explicit_keys, ..produce });
    }
    Some((joined, parts))
}
