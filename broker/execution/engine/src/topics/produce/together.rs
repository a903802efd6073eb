//! Commits the batches of independent requests together, with the results that they would have alone.

use std::collections::BTreeMap;
use std::ops::Range;

use logmill_model::limits::SHARED_BATCH_BYTES_MAX;
use logmill_model::{BatchBuilder, Compression, DuplicateRecord, Offset, ProducerStamp, TopicName};

use super::acks::{Ack, Producing};
use super::traced::TracedProduce;
use super::{Produce, Topics};

/// Where a batch is among the joined ones.
pub(super) struct Part {
    append: usize,
    records: Range<u32>,
}

impl Part {
    /// Its share of the acks of the joined batches.
    pub(super) fn ack(&self, acks: &[Ack]) -> Ack {
        let whole = &acks[self.append];
        let Range { start, end } = self.records;
        let before = |index| whole.duplicates.partition_point(|duplicate| duplicate.index < index);
        let duplicates = whole.duplicates[before(start)..before(end)].iter();
        let unrouted = whole.unrouted.iter().filter(|index| self.records.contains(index));
        Ack {
            base_offset: Offset(whole.base_offset.0 + u64::from(start) - before(start) as u64),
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
    /// Like [`produce_all`](Self::produce_all), for batches that must not affect each other's results. Neighbors for one partition
    /// are stored as one batch, unless they are compressed or have sequences.
    ///
    /// Returns None, without any effect, unless each would have been [sequenced](Producing::is_sequenced) on its own.
    pub async fn try_produce_together(
        &self,
        topic: &TopicName,
        batches: &[Produce],
    ) -> Option<Producing> {
        // Routers and bindings would report their failures twice. A size limit, which their destinations may also have,
        // is checked once per commit.
        let is_limited = self.db.views.catalog().can_be_full(self.db.topics.get(topic).ok()?.id);
        if is_limited || !self.only_stores(topic) || !can_share_commit(batches) {
            return None;
        }
        let traced = TracedProduce::begin(self, topic, batches).await.ok()?;
        let (joined, parts) = join(batches)?;
        let producing =
            self.produce_all(topic, joined).await.ok().filter(Producing::is_sequenced)?;
        Some(Producing { parts: Some(parts), traced, ..producing })
    }
}

/// Whether the sequencer's checks, which compare with the state before a commit, also hold between these batches.
fn can_share_commit(batches: &[Produce]) -> bool {
    let mut next = BTreeMap::new();
    let is_unconditional = |produce: &Produce| {
        let Produce { partition, batch, producer, expected_end: None, indexes } = produce else {
            return false;
        };
        indexes.is_empty()
            && producer.is_none_or(|stamp| {
                let first_sequence = stamp.first_sequence.saturating_add(batch.span());
                let expected = next.insert(*partition, ProducerStamp { first_sequence, ..stamp });
                expected.is_none_or(|expected| expected == stamp)
            })
    };
    // A dedupe window keeps all records of a commit decompressed.
    let bytes: usize = batches.iter().map(|produce| produce.batch.records_bytes()).sum();
    bytes <= SHARED_BATCH_BYTES_MAX && batches.iter().all(is_unconditional)
}

/// Joins neighboring batches; None if they exceed the limits of one. A batch with a sequence needs its own envelope, from which
/// recovery learns to recognize it.
fn join(batches: &[Produce]) -> Option<(Vec<Produce>, Vec<Part>)> {
    let is_plain = |produce: &Produce| {
        produce.producer.is_none() && produce.batch.compression() == Compression::None
    };
    let mut joined = Vec::new();
    let mut parts = Vec::with_capacity(batches.len());
    for neighbors in
        batches.chunk_by(|a, b| a.partition == b.partition && is_plain(a) && is_plain(b))
    {
        let append = joined.len();
        if let [only] = neighbors {
            parts.push(Part { append, records: 0..only.batch.record_count() });
            joined.push(only.clone());
            continue;
        }
        let mut builder = BatchBuilder::default();
        for Produce { batch, .. } in neighbors {
            let start = builder.record_count();
            batch.plain()?.to_records().try_for_each(|(_, record)| builder.push(&record)).ok()?;
            parts.push(Part { append, records: start..builder.record_count() });
        }
        // The tail cache would keep the builder's spare capacity.
        joined.push(Produce::new(neighbors[0].partition, builder.seal().unshared()));
    }
    Some((joined, parts))
}
