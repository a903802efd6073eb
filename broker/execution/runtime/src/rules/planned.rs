//! Plans the copies that bindings add to one commit, as references to their *originals*. Performs
//! no IO.
//!
//! A copy takes no memory for its contents until it is built. If all copies fit in their commit,
//! they are *atomic* and are built there. Otherwise they are
//! [deferred](logmill_state::commit::deferred): the commit stores the originals once, and later
//! commits build the copies.
//!
//! A copy can have *sources*: records of the same commit, of which the sequencer must store at
//! least one for it to store the copy.

use std::collections::HashMap;

use logmill_catalog::Catalog;
use logmill_matching::constant_headers::ConstantHeaders;
use logmill_model::limits::{BATCH_RECORDS_MAX, SHARED_BATCH_BYTES_MAX};
use logmill_model::{BatchBuilder, OutputSources, PartitionId, Record, RecordBatch, RecordIndex};
use logmill_state::internal::{CopyRun, Originals};
use logmill_state::{Append, UnlocatedLetter};

use crate::limits::{ATOMIC_APPENDS_MAX, ATOMIC_BYTES_MAX};

/// The planned batches of copies of one commit, one or more for each destination partition.
pub(super) struct PlannedCopies {
    originals: Originals,
    /// The encoded size of the newest original, in bytes.
    newest_bytes: usize,
    batches: Vec<PlannedBatch>,
    /// The index in `batches` of each partition's newest batch. Only that one grows, to preserve
    /// order.
    open: HashMap<PartitionId, usize>,
    /// The number of appends that precede the copies in their commit.
    first_append: usize,
    /// The size of those preceding appends, in bytes.
    preceding_bytes: usize,
    /// The number of copies.
    pub(super) count: usize,
    /// The size that the copies have once they are built, in bytes.
    bytes: usize,
    /// The size of the originals and of the sets of headers that bindings add, in bytes.
    pub(super) original_bytes: usize,
    /// Whether a copy is a dead letter, whose provenance may be far larger than its original.
    has_dead_letters: bool,
}

/// The copies for one append: they share a partition and a hop count.
struct PlannedBatch {
    partition: PartitionId,
    hops: u8,
    /// Which originals are copied, and with which headers.
    runs: Vec<CopyRun>,
    count: u32,
    /// An upper bound for the batch's encoded size, in bytes.
    bytes: usize,
    /// Pairs of a copy's index in this batch and one of its sources. Empty unless the sources may
    /// turn out to be duplicates.
    sources: Vec<(u32, RecordIndex)>,
    /// The dead letters among the copies whose records are in the same commit.
    unlocated: Vec<UnlocatedLetter>,
}

impl PlannedCopies {
    /// Creates an empty plan for copies that will follow these `appends` in their commit.
    pub(super) fn after(appends: &[Append]) -> Self {
        Self {
            originals: Originals::default(),
            newest_bytes: 0,
            batches: Vec::new(),
            open: HashMap::new(),
            first_append: appends.len(),
            preceding_bytes: appends.iter().map(|append| append.batch.bytes().len()).sum(),
            count: 0,
            bytes: 0,
            original_bytes: 0,
            has_dead_letters: false,
        }
    }

    /// Sets the record that the next copies are made of.
    pub(super) fn begin(&mut self, original: Record) {
        self.newest_bytes = BatchBuilder::encoded_bytes(&original);
        self.original_bytes += self.newest_bytes;
        self.originals.records.push(original);
    }

    /// Adds a copy of the newest original with these additional `headers`, and returns its position
    /// in the commit. Unless `sources` is empty, the copy is stored only if one of them is.
    pub(super) fn add(
        &mut self,
        partition: PartitionId,
        hops: u8,
        headers: &ConstantHeaders,
        sources: &[RecordIndex],
    ) -> RecordIndex {
        let bytes = self.newest_bytes + headers.bytes();
        self.count += 1;
        self.bytes += bytes;

        let newest = self.open.get(&partition).copied();
        let open = newest.filter(|at| {
            let batch = &self.batches[*at];
            batch.hops == hops
                && batch.bytes + bytes <= SHARED_BATCH_BYTES_MAX
                && (batch.count as usize) < BATCH_RECORDS_MAX
                // The sequencer decides appends in order, so a record must follow its sources.
                && sources.iter().all(|source| source.append < self.first_append + at)
        });

        let known = newest.and_then(|at| self.batches[at].runs.last()?.headers);
        let headers = (!headers.is_empty()).then(|| self.index_of(headers, known));
        let at = open.unwrap_or_else(|| self.open_batch(partition, hops));

        let batch = &mut self.batches[at];
        let index = batch.count;
        CopyRun::push(&mut batch.runs, self.originals.records.len() as u32 - 1, headers);
        batch.sources.extend(sources.iter().map(|source| (index, *source)));
        batch.count += 1;
        batch.bytes += bytes;
        RecordIndex { append: self.first_append + at, index }
    }

    /// Adds a copy as [`add`](Self::add) does, whose `headers` make it a dead letter. `failed` is the
    /// position of its record, if this commit gives that its offset.
    pub(super) fn add_dead_letter(
        &mut self,
        partition: PartitionId,
        hops: u8,
        headers: &ConstantHeaders,
        sources: &[RecordIndex],
        failed: Option<RecordIndex>,
    ) -> RecordIndex {
        self.has_dead_letters = true;
        // The sequencer places appends in order, so the dead letter must follow its record.
        let open = self.open.get(&partition).map(|at| self.first_append + at);
        if open.zip(failed).is_some_and(|(open, failed)| open <= failed.append) {
            self.open.remove(&partition);
        }

        let letter = self.add(partition, hops, headers, sources);
        let unlocated = failed.map(|failed| UnlocatedLetter {
            letter: letter.index,
            appends_before: letter.append - failed.append,
            record: failed.index,
        });
        self.batches[letter.append - self.first_append].unlocated.extend(unlocated);
        letter
    }

    /// Begins a new batch for a partition, and returns its index.
    fn open_batch(&mut self, partition: PartitionId, hops: u8) -> usize {
        let at = self.batches.len();
        self.batches.push(PlannedBatch {
            partition,
            hops,
            runs: Vec::new(),
            count: 0,
            bytes: BatchBuilder::default().encoded_len(),
            sources: Vec::new(),
            unlocated: Vec::new(),
        });
        self.open.insert(partition, at);
        at
    }

    /// Returns the index of a set of headers among the originals. Reuses `previous`, the set of the
    /// partition's previous copy, if that is equal, which it usually is. Otherwise adds the set.
    fn index_of(&mut self, headers: &ConstantHeaders, previous: Option<u32>) -> u32 {
        let all = &mut self.originals.headers;
        if let Some(previous) = previous
            && all[previous as usize] == *headers
        {
            return previous;
        }
        self.original_bytes += headers.bytes();
        all.push(headers.clone());
        all.len() as u32 - 1
    }

    /// Whether the copies fit in their commit. If each original has only one copy, their size does
    /// not matter, since deferring them would be no smaller.
    pub(super) fn are_atomic(&self) -> bool {
        self.first_append + self.batches.len() <= ATOMIC_APPENDS_MAX
            && (self.preceding_bytes + self.bytes <= ATOMIC_BYTES_MAX
                || (self.count == self.originals.records.len() && !self.has_dead_letters))
    }

    /// Returns an append for each batch, in the order of their first copies. If the copies are not
    /// atomic, these appends are deferred, and are followed by the appends that store the
    /// originals.
    pub(super) fn into_appends(self, catalog: &Catalog) -> Vec<Append> {
        let is_atomic = self.are_atomic();
        let Self { originals, batches, .. } = self;
        let mut appends = Vec::with_capacity(batches.len());
        for PlannedBatch { partition, hops, runs, count, sources: pairs, unlocated, .. } in batches
        {
            let batch =
                if is_atomic { originals.batch(&runs) } else { RecordBatch::empty(count - 1) };
            let mut sources = None;
            if !pairs.is_empty()
                && let Some(records) = batch.plain()
            {
                sources = Some(OutputSources { records, sources: pairs });
            }

            // The routing table may still have a binding that the sequencer has deleted with its
            // destination.
            let mut append =
                Append { hops, sources, ends_with_topic: true, ..Append::new(partition, batch) };
            if is_atomic {
                append.unlocated = unlocated;
            } else {
                let scope = super::key_scope(catalog, partition);
                append.keys = scope.map(|scope| originals.keys(&runs, scope));
                append.deferred = Some(runs);
            }
            appends.push(append);
        }

        if !is_atomic {
            let plan = RecordBatch::pack(originals.encode()).expect("each record was in a batch");
            appends.extend(plan.into_iter().map(|batch| Append::new(PartitionId::COPIES, batch)));
        }
        appends
    }
}
