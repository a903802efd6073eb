//! Assigns offsets to validated appends, and builds their entry.

use logmill_log::{NewEntry, StoredBatch};
use logmill_model::{
    Csn, DuplicateRecord, Envelope, LaneId, Offset, PartitionId, ProducerIdentity, ProducerStamp,
    RecordBatch, RecordIndex, SequencedBatch, Timestamp, TopicId,
};

use super::duplicates::{Classified, add_to_decisions};
use super::register;
use super::validator::{CommitValidator, Sequenced};
use crate::internal::{CopyRun, DeferredBatch};
use crate::limits::KEPT_DUPLICATES_MAX;
use crate::views::table::{InternalAppend, InternalRecords};
use crate::views::view::AppendPoint;
use crate::{Append, OnFullQueue, Overflowed};

/// An entry under construction.
#[derive(Default)]
struct Placed {
    appends: Vec<StoredBatch>,
    bases: Vec<Offset>,
    duplicates: Vec<(usize, DuplicateRecord)>,
    omitted: Vec<usize>,
    /// The duplicates and the records that derive from them, in ascending order.
    dropped: Vec<RecordIndex>,
    /// The partition of each append, and its number of records before any were dropped. Empty if
    /// no append has idempotency keys.
    proposed: Vec<(PartitionId, u32)>,
    /// Producers and partitions whose sequences need a record, because no envelope proves them.
    producers: Vec<(u64, PartitionId)>,
    deferred: Vec<DeferredBatch>,
}

/// Where and when an append enters the log.
#[derive(Clone, Copy)]
struct Position {
    base_offset: Offset,
    csn: Csn,
    append_ts: Timestamp,
}

/// The records that an append loses.
struct Deduplicated {
    /// The ascending indices of its duplicates, and of the records that derive from those of earlier appends.
    dropped: Vec<u32>,
    duplicates: Vec<DuplicateRecord>,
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
        placed.appends.reserve_exact(appends.len());
        if appends.iter().any(|append| append.keys.is_some()) {
            let counts =
                appends.iter().map(|append| (append.partition, append.batch.record_count()));
            placed.proposed.extend(counts);
        }
        let mut overflowed = Vec::new();
        for (number, append) in appends.into_iter().enumerate() {
            if let OnFullQueue::Omitted(deployment) = append.on_full_queue {
                let lane = LaneId { deployment, source: append.partition };
                overflowed.push(Overflowed { append: number, lane });
            }
            self.place(append, csn, time, &mut placed);
        }
        let sequences = placed.producers.iter().map(|(id, at)| self.producers.sequences(*id, *at));
        let unproven: Vec<_> = sequences.collect();
        let unproven = (!unproven.is_empty())
            .then(|| register::append(&unproven).expect("one record per producer fits in a batch"));
        let plan = RecordBatch::pack(placed.deferred.iter().map(DeferredBatch::encode));
        let plan = plan.expect("the runs of a batch fit a record").into_iter();
        let bases = placed.bases.len();
        for append in plan.map(|batch| Append::new(PartitionId::COPIES, batch)).chain(unproven) {
            self.place(append, csn, time, &mut placed);
        }
        placed.bases.truncate(bases);
        let plan = placed.appends.iter().find(|stored| stored.partition == PartitionId::COPIES);
        self.reserved.plans.extend(plan.map(|header| header.envelope.base_offset));
        let mut placed_internal = Vec::with_capacity(internal.len());
        for (number, records) in internal {
            let partition = records.partition();
            let offset = placed.bases[number];
            // Not the end after the commit: a snapshot may be taken between two of its appends.
            let is_own = |stored: &&StoredBatch| {
                stored.partition == partition && stored.envelope.base_offset == offset
            };
            let own = placed.appends.iter().find(is_own);
            let end = own.map_or(offset, |stored| stored.envelope.end_offset());
            let at = AppendPoint { offset, time };
            match &records {
                InternalRecords::Catalog(records) => {
                    records.iter().for_each(|(_, record)| self.apply(record))
                }
                InternalRecords::Segments(records) => {
                    records.iter().for_each(|(_, record)| self.apply_start(record))
                }
                InternalRecords::Transactions(records) => {
                    records.iter().for_each(|(_, record)| self.participants.apply(record))
                }
                _ => {}
            }
            placed_internal.push(InternalAppend { at, end, records });
        }
        self.resume_after(csn, time);
        let Placed { appends, bases, duplicates, omitted, .. } = placed;
        let entry = NewEntry { csn, time, appends };
        Sequenced { entry, internal: placed_internal, bases, duplicates, omitted, overflowed }
    }

    /// Gives an append its offsets, and adds what remains of it to the entry.
    fn place(&mut self, mut append: Append, csn: Csn, append_ts: Timestamp, placed: &mut Placed) {
        // An omitted append keeps its index, and passes on which of its sources are duplicates.
        let is_omitted = self.omits(&append);
        let end = match is_omitted {
            true => Offset::ZERO,
            false => *self.end(append.partition).expect("check_appends found it"),
        };
        let at = Position { base_offset: append.copied_from.unwrap_or(end), csn, append_ts };
        let Deduplicated { dropped, duplicates } = self.deduplicate(&append, at, placed);
        let rewritten = !duplicates.is_empty();
        placed.omitted.extend(is_omitted.then_some(placed.bases.len()));
        placed.bases.push(at.base_offset);
        self.note_sequence(&append, at, duplicates, placed);
        if is_omitted {
            return;
        }
        if let Some(runs) = append.deferred.take() {
            let runs = if dropped.is_empty() { runs } else { CopyRun::without(&runs, &dropped) };
            return self.defer(&append, at, runs, placed);
        }
        if let Some(stored) = to_stored(append, at, &dropped, rewritten, placed) {
            self.set_end(stored.partition, stored.envelope.end_offset());
            placed.appends.push(stored);
        }
    }

    /// Finds the records to drop from the next append, and adds the keys of the others to their window.
    fn deduplicate(&mut self, append: &Append, at: Position, placed: &mut Placed) -> Deduplicated {
        let orphans = append.sources.as_ref().map(|sources| sources.orphans(&placed.dropped));
        let mut dropped = orphans.unwrap_or_default();
        let Classified { duplicates, new } =
            self.classify(append, &dropped, at.base_offset, at.append_ts);
        dropped.extend(duplicates.iter().map(|duplicate| duplicate.index));
        dropped.sort_unstable();
        if !new.is_empty()
            && let Some(window) = self.window_of(append.partition)
        {
            window.insert(new.into_iter());
        }
        let number = placed.bases.len();
        placed.dropped.extend(dropped.iter().map(|&index| RecordIndex { append: number, index }));
        placed.duplicates.extend(duplicates.iter().map(|duplicate| (number, *duplicate)));
        Deduplicated { dropped, duplicates }
    }

    /// Advances the sequence of a registered producer, so that a repeated batch gets the same ack.
    fn note_sequence(
        &mut self,
        append: &Append,
        Position { base_offset, csn, append_ts }: Position,
        duplicates: Vec<DuplicateRecord>,
        placed: &mut Placed,
    ) {
        let Some(stamp) = append.producer else { return };
        if !duplicates.is_empty() && !placed.producers.contains(&(stamp.id, append.partition)) {
            placed.producers.push((stamp.id, append.partition));
        }
        let (first, count) = (stamp.first_sequence, append.batch.last_delta().saturating_add(1));
        let duplicates = duplicates.into_iter().take(KEPT_DUPLICATES_MAX + 1).collect();
        let batch = SequencedBatch { first, count, base_offset, append_ts, csn, duplicates };
        self.producers.append(append.partition, stamp, batch);
    }

    /// Reserves the offsets of copies that later entries will have.
    fn defer(&mut self, append: &Append, at: Position, runs: Vec<CopyRun>, placed: &mut Placed) {
        if runs.is_empty() {
            return;
        }
        let Append { partition, hops, awaits_routing, ends_with_queue, .. } = *append;
        let base_offset = at.base_offset;
        let batch =
            DeferredBatch { partition, base_offset, hops, awaits_routing, ends_with_queue, runs };
        self.set_end(partition, batch.end_offset());
        self.reserved.partitions.insert(partition);
        placed.deferred.push(batch);
    }
}

/// The batch of an append without its `dropped` records, and its envelope. `None` if no record remains.
fn to_stored(
    append: Append,
    Position { base_offset, csn, append_ts }: Position,
    dropped: &[u32],
    rewritten: bool,
    placed: &Placed,
) -> Option<StoredBatch> {
    let Append { partition, batch, keys, sources, transaction, .. } = append;
    let records = keys.map(|keys| keys.records).or_else(|| sources.map(|sources| sources.records));
    let batch = match records {
        Some(records) if !dropped.is_empty() => records.without(dropped.iter().copied())?,
        _ if partition.topic == TopicId::DECISIONS && !placed.duplicates.is_empty() => {
            add_to_decisions(&batch, &placed.proposed, &placed.duplicates).unwrap_or(batch)
        }
        _ => batch,
    };
    let unsequenced = transaction.map(|(ProducerIdentity { id, epoch }, _)| ProducerStamp {
        id,
        epoch,
        first_sequence: 0,
    });
    let envelope = Envelope {
        base_offset,
        append_ts,
        csn,
        producer: append.producer.or(unsequenced).or_else(|| append.origin.map(Into::into)),
        last_delta: batch.last_delta(),
        records: batch.record_count(),
        bytes: u32::try_from(batch.bytes().len()).expect("bounded by BATCH_BYTES_MAX"),
        crc: batch.crc(),
        rewritten,
        awaits_routing: append.awaits_routing,
        watermark: append.watermark,
        compression: batch.compression(),
        hops: append.hops,
        transaction: transaction.map(|(_, role)| role),
    };
    Some(StoredBatch { partition, envelope, batch })
}
