//! Assigns offsets to the appends of a validated commit, and builds its log entry. This step cannot
//! fail.
//!
//! Not every proposed record is stored:
//!
//! - A *duplicate* is a record whose idempotency key its topic has recently stored. It is
//!   *dropped*, together with the copies and router outputs that derive only from duplicates.
//! - An *omitted* append is left out as a whole, because its topic or queue was deleted, or its
//!   queue is full.
//! - The records of a [deferred](super::deferred) append get their offsets now, but later entries
//!   store them.

use std::collections::BTreeMap;

use logmill_log::{NewEntry, StoredBatch};
use logmill_model::{
    Csn, DeadLetter, DuplicateRecord, Envelope, LaneId, Offset, PartitionId, ProducerIdentity,
    ProducerStamp, RecordBatch, RecordIndex, SequencedBatch, Timestamp, TopicId,
};

use super::duplicates::{Classified, add_to_decisions};
use super::register;
use super::validator::{CommitValidator, Sequenced};
use crate::internal::{CopyRun, DeferredBatch, KeyPage, StoredKey};
use crate::limits::KEPT_DUPLICATES_MAX;
use crate::views::table::{InternalAppend, InternalRecords};
use crate::views::view::AppendPoint;
use crate::{Append, OnFullQueue, Overflowed, UnlocatedLetter};

/// A log entry under construction: the result of the appends that have been given their offsets so
/// far.
#[derive(Default)]
struct Placed {
    /// The batches that the entry stores.
    appends: Vec<StoredBatch>,
    /// The base offset of each proposed append, whether it is stored or not; 0 for an omitted one.
    bases: Vec<Offset>,
    /// The records whose idempotency keys already exist, each with the index of its append.
    duplicates: Vec<(usize, DuplicateRecord)>,
    /// The ascending indices of the omitted appends.
    omitted: Vec<usize>,
    /// The records that are not stored, in ascending order: the duplicates, and those that derive
    /// from them.
    dropped: Vec<RecordIndex>,
    /// The partition of each proposed append, and its number of records before any were dropped.
    /// Empty if no append has idempotency keys.
    proposed: Vec<(PartitionId, u32)>,
    /// The producer ID and partition of each batch that had duplicates. Recovery cannot derive
    /// their sequence numbers from the stored envelopes, so the entry saves them to `_producers`.
    producers: Vec<(u64, PartitionId)>,
    /// The batches of copies that have their offsets, and that later entries will store.
    deferred: Vec<DeferredBatch>,
    /// The new explicit keys that recovery will not read from their records, by topic. The entry
    /// saves them to `_claims`.
    explicit_keys: BTreeMap<TopicId, Vec<StoredKey>>,
}

/// Where and when an append enters the log.
#[derive(Clone, Copy)]
struct Position {
    base_offset: Offset,
    csn: Csn,
    append_ts: Timestamp,
}

/// The records that deduplication removes from one append.
struct Deduplicated {
    /// The ascending indices of the records that are not stored: the duplicates, and the records
    /// that derive from duplicates in earlier appends.
    dropped: Vec<u32>,
    /// The dropped records whose own idempotency keys already exist.
    duplicates: Vec<DuplicateRecord>,
}

impl CommitValidator {
    /// Builds the next entry from appends that have passed all checks, and advances the validator's
    /// state past it.
    ///
    /// `internal` has the decoded records of the appends to internal topics, each with the index of
    /// its append.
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

        let proposed_count = placed.bases.len();
        for append in self.bookkeeping_appends(&placed) {
            self.place(append, csn, time, &mut placed);
        }
        // The proposer gets only the offsets of its own appends.
        placed.bases.truncate(proposed_count);
        if let Some(plan) =
            placed.appends.iter().find(|stored| stored.partition == PartitionId::COPIES)
        {
            self.reserved.plans.insert(plan.envelope.base_offset);
        }

        let mut placed_internal = Vec::with_capacity(internal.len());
        for (number, records) in internal {
            let Some(records) = without_dropped(records, number, &placed.dropped) else { continue };
            let partition = records.partition();
            let offset = placed.bases[number];
            // This is the end after the append, and not after the whole commit: a snapshot may be
            // taken between two of its appends.
            let stored = placed.appends.iter().find(|stored| {
                stored.partition == partition && stored.envelope.base_offset == offset
            });
            let end = stored.map_or(offset, |stored| stored.envelope.end_offset());
            self.apply_internal(&records);
            let at = AppendPoint { offset, csn, time };
            placed_internal.push(InternalAppend { at, end, records });
        }

        self.resume_after(csn, time);
        let Placed { appends, bases, duplicates, omitted, .. } = placed;
        let entry = NewEntry { csn, time, appends };
        Sequenced { entry, internal: placed_internal, bases, duplicates, omitted, overflowed }
    }

    /// Returns the appends that the sequencer adds to an entry, if it needs them: the list of its
    /// deferred batches for `_copies`, explicit keys for `_claims`, and the sequence numbers of
    /// producers for `_producers`.
    fn bookkeeping_appends(&self, placed: &Placed) -> Vec<Append> {
        let mut appends = Vec::new();
        let plan = RecordBatch::pack(placed.deferred.iter().map(DeferredBatch::encode));
        for batch in plan.expect("the runs of a batch fit a record") {
            appends.push(Append::new(PartitionId::COPIES, batch));
        }

        for (topic, keys) in &placed.explicit_keys {
            let claims = PartitionId::claims_of_topic(*topic).expect("the topic has a window");
            let pages = RecordBatch::pack(KeyPage::encode(keys.iter().copied()));
            for batch in pages.expect("a page fits a batch") {
                appends.push(Append::new(claims, batch));
            }
        }

        if !placed.producers.is_empty() {
            let mut records = Vec::new();
            for &(id, partition) in &placed.producers {
                records.push(self.producers.sequences(id, partition));
            }
            let append = register::producers_append(&records);
            appends.push(append.expect("one record per producer fits in a batch"));
        }
        appends
    }

    /// Applies the internal records that the validation of later commits depends on.
    fn apply_internal(&mut self, records: &InternalRecords) {
        match records {
            InternalRecords::Catalog(records) => {
                for (_, record) in records {
                    self.apply(record);
                }
            }
            InternalRecords::Segments(records) => {
                for (_, record) in records {
                    self.apply_start(record);
                }
            }
            InternalRecords::Transactions(records) => {
                for (_, record) in records {
                    self.participants.apply(record);
                }
            }
            _ => {}
        }
    }

    /// Gives an append its offsets, drops its duplicates, and adds the remaining records to the
    /// entry.
    fn place(&mut self, mut append: Append, csn: Csn, append_ts: Timestamp, placed: &mut Placed) {
        // An omitted append still takes the steps up to the `return` below. It keeps its index, and
        // later appends need to know which of its records derive from duplicates.
        let is_omitted = self.omits(&append);
        let end = if is_omitted {
            Offset::ZERO
        } else {
            *self.end(append.partition).expect("check_appends found it")
        };
        let at = Position { base_offset: append.copied_from.unwrap_or(end), csn, append_ts };

        let Deduplicated { dropped, duplicates } = self.deduplicate(&append, at, placed);
        let rewritten = !duplicates.is_empty();
        let number = placed.bases.len();
        placed.bases.push(at.base_offset);
        self.note_sequence(&append, at, duplicates, placed);
        if is_omitted {
            placed.omitted.push(number);
            return;
        }

        if !append.unlocated.is_empty() {
            locate_dead_letters(&mut append, number, append_ts, placed);
        }
        if let Some(runs) = append.deferred.take() {
            let runs = if dropped.is_empty() { runs } else { CopyRun::without(&runs, &dropped) };
            self.defer(&append, at, runs, placed);
        } else if let Some(stored) = to_stored(append, at, &dropped, rewritten, placed) {
            self.set_end(stored.partition, stored.envelope.end_offset());
            placed.appends.push(stored);
        }
    }

    /// Finds the records to drop from the next append, and adds the idempotency keys of the other
    /// records to their topic's window.
    fn deduplicate(&mut self, append: &Append, at: Position, placed: &mut Placed) -> Deduplicated {
        let orphans = append.sources.as_ref().map(|sources| sources.orphans(&placed.dropped));
        let mut dropped = orphans.unwrap_or_default();
        let Classified { duplicates, new } =
            self.classify(append, &dropped, at.base_offset, at.append_ts);
        dropped.extend(duplicates.iter().map(|duplicate| duplicate.index));
        dropped.sort_unstable();

        if !new.is_empty()
            && let Some(window) = self.keys.fed_by(append.partition)
        {
            window.insert(new.iter().copied());
            if self.catalog().dedupe_window_ms(append.partition).is_none() {
                placed.explicit_keys.entry(append.partition.topic).or_default().extend(new);
            }
        }

        let number = placed.bases.len();
        placed.dropped.extend(dropped.iter().map(|&index| RecordIndex { append: number, index }));
        placed.duplicates.extend(duplicates.iter().map(|duplicate| (number, *duplicate)));
        Deduplicated { dropped, duplicates }
    }

    /// Advances the sequence number of the append's producer, if it has one, and remembers the
    /// batch, so that a resent batch gets the same ack.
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

        let first = stamp.first_sequence;
        let count = append.batch.last_delta().saturating_add(1);
        // One more than the limit shows that the list is incomplete.
        let duplicates = duplicates.into_iter().take(KEPT_DUPLICATES_MAX + 1).collect();
        let batch = SequencedBatch { first, count, base_offset, append_ts, csn, duplicates };
        self.producers.append(append.partition, stamp, batch);
    }

    /// Assigns offsets to copies that later entries will store, and reserves their partition until
    /// then.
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

/// Removes the `dropped` records from the decoded `records` of the append with this `number`, so
/// that the views get only what is stored. Returns `None` if no record remains. Among internal
/// records, only the delayed outputs of routers can be dropped.
fn without_dropped(
    mut records: InternalRecords,
    number: usize,
    dropped: &[RecordIndex],
) -> Option<InternalRecords> {
    if let InternalRecords::Schedules(delayed) = &mut records
        && !dropped.is_empty()
    {
        let is_stored =
            |index| dropped.binary_search(&RecordIndex { append: number, index }).is_err();
        delayed.retain(|(index, _)| is_stored(*index));
        if delayed.is_empty() {
            return None;
        }
        for (stored_index, (index, _)) in (0..).zip(delayed) {
            *index = stored_index;
        }
    }
    Some(records)
}

impl Placed {
    /// Returns the offset that a record of an earlier append has got, unless that was omitted.
    fn offset_of(&self, record: RecordIndex) -> Option<Offset> {
        if self.omitted.binary_search(&record.append).is_ok() {
            return None;
        }
        // Records that are not stored take no offsets.
        let dropped_before =
            |index| self.dropped.partition_point(|other| *other < RecordIndex { index, ..record });
        let skipped = dropped_before(record.index) - dropped_before(0);
        self.bases.get(record.append)?.checked_add(u64::from(record.index) - skipped as u64)
    }
}

/// Writes the offsets and the append time of their records into the dead letters of the append
/// `number`. The batch does not grow, since the placeholders are as long as any offset.
fn locate_dead_letters(append: &mut Append, number: usize, append_ts: Timestamp, placed: &Placed) {
    let Some(proposed) = append.batch.plain() else { return };
    let mut records: Vec<_> = proposed.to_records().map(|(_, record)| record).collect();
    for &UnlocatedLetter { letter, appends_before, record } in &append.unlocated {
        if let Some(earlier) = number.checked_sub(appends_before)
            && let Some(offset) = placed.offset_of(RecordIndex { append: earlier, index: record })
            && let Some(dead_letter) = records.get_mut(letter as usize)
        {
            DeadLetter::locate(dead_letter, offset, append_ts);
        }
    }

    let Ok(batch) = RecordBatch::from_records(&records) else { return };
    let Some(located) = batch.plain() else { return };
    // The batch is rebuilt from one of these if it has duplicates.
    if let Some(keys) = &mut append.keys {
        keys.records = located.clone();
    }
    if let Some(sources) = &mut append.sources {
        sources.records = located;
    }
    append.batch = batch;
}

/// Builds the stored form of an append: its batch without the records at the indices `dropped`, and
/// its envelope. Returns `None` if no record remains. `rewritten` says whether the batch had
/// duplicates, and so differs from what its producer sent.
fn to_stored(
    append: Append,
    Position { base_offset, csn, append_ts }: Position,
    dropped: &[u32],
    rewritten: bool,
    placed: &Placed,
) -> Option<StoredBatch> {
    let Append { partition, batch, keys, sources, transaction, .. } = append;
    let is_route_only = keys.is_some() && batch.record_count() == 0;
    let records = keys.map(|keys| keys.records).or_else(|| sources.map(|sources| sources.records));
    let batch = match records {
        // The batch only spans the offsets of its records, and duplicates take none.
        _ if is_route_only => {
            let dropped = u32::try_from(dropped.len()).expect("they are records of one batch");
            RecordBatch::empty(batch.last_delta().checked_sub(dropped)?)
        }
        Some(records) if !dropped.is_empty() => records.without(dropped.iter().copied())?,
        _ if partition.topic == TopicId::DECISIONS && !placed.duplicates.is_empty() => {
            add_to_decisions(&batch, &placed.proposed, &placed.duplicates).unwrap_or(batch)
        }
        _ => batch,
    };

    // A copy or a transaction marker names its transaction's producer, but has no sequence number.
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
        // The flag would lengthen the row of each internal batch, of which a commit has several.
        has_lineage: !partition.topic.is_internal(),
        watermark: append.watermark,
        compression: batch.compression(),
        hops: append.hops,
        transaction: transaction.map(|(_, role)| role),
    };
    Some(StoredBatch { partition, envelope, batch })
}
