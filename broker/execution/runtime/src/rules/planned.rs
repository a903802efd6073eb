//! The copies of one commit, as references to their originals. Pure.
//!
//! A copy takes no memory for its contents until it is built: in the same commit if all fit, and otherwise
//! [by later ones](logmill_state::commit::deferred).

use std::collections::HashMap;

use logmill_catalog::Catalog;
use logmill_matching::constant_headers::ConstantHeaders;
use logmill_model::limits::{BATCH_RECORDS_MAX, SHARED_BATCH_BYTES_MAX};
use logmill_model::{BatchBuilder, OutputSources, PartitionId, Record, RecordBatch, RecordIndex};
use logmill_state::Append;
use logmill_state::internal::{CopyRun, Originals};

use crate::limits::{ATOMIC_APPENDS_MAX, ATOMIC_BYTES_MAX};

/// Batches of copies, one or more for each destination partition.
pub(super) struct PlannedCopies {
    originals: Originals,
    /// The size of the newest original.
    newest_bytes: usize,
    batches: Vec<PlannedBatch>,
    /// The newest batch of each partition. Only that one grows, to preserve order.
    open: HashMap<PartitionId, usize>,
    /// The number and the size of the appends that precede these batches in their commit.
    first_append: usize,
    preceding_bytes: usize,
    /// The number and the size of the copies.
    pub(super) count: usize,
    bytes: usize,
    /// The size of the originals and of their sets of headers.
    pub(super) original_bytes: usize,
}

struct PlannedBatch {
    partition: PartitionId,
    hops: u8,
    runs: Vec<CopyRun>,
    count: u32,
    /// At least its encoded size.
    bytes: usize,
    /// The sources of the copies, if they may turn out to be duplicates.
    sources: Vec<(u32, RecordIndex)>,
}

impl PlannedCopies {
    /// For batches that follow these appends in their commit.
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
        }
    }

    /// Sets the record that the next copies are made of.
    pub(super) fn begin(&mut self, original: Record) {
        self.newest_bytes = BatchBuilder::encoded_bytes(&original);
        self.original_bytes += self.newest_bytes;
        self.originals.records.push(original);
    }

    /// Adds a copy, and returns its place in the commit. Unless `sources` is empty, it is stored only if one of
    /// those is.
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
        let at = open.unwrap_or_else(|| {
            let (runs, count, sources) = Default::default();
            let bytes = BatchBuilder::default().encoded_len();
            self.batches.push(PlannedBatch { partition, hops, runs, count, bytes, sources });
            self.open.insert(partition, self.batches.len() - 1);
            self.batches.len() - 1
        });
        let batch = &mut self.batches[at];
        let index = batch.count;
        CopyRun::push(&mut batch.runs, self.originals.records.len() as u32 - 1, headers);
        batch.sources.extend(sources.iter().map(|source| (index, *source)));
        batch.count += 1;
        batch.bytes += bytes;
        RecordIndex { append: self.first_append + at, index }
    }

    /// The index of a set of headers. It is usually that of the partition's previous copy.
    fn index_of(&mut self, headers: &ConstantHeaders, previous: Option<u32>) -> u32 {
        let all = &mut self.originals.headers;
        previous.filter(|at| all[*at as usize] == *headers).unwrap_or_else(|| {
            self.original_bytes += headers.bytes();
            all.push(headers.clone());
            all.len() as u32 - 1
        })
    }

    /// Whether the copies fit their commit. Single copies do whatever their size: a plan would be no smaller.
    pub(super) fn are_atomic(&self) -> bool {
        self.first_append + self.batches.len() <= ATOMIC_APPENDS_MAX
            && (self.preceding_bytes + self.bytes <= ATOMIC_BYTES_MAX
                || self.count == self.originals.records.len())
    }

    /// Returns an append for each batch, ordered by first copy. Unless they are atomic, they are deferred, and the
    /// originals follow.
    pub(super) fn into_appends(self, catalog: &Catalog) -> Vec<Append> {
        let is_atomic = self.are_atomic();
        let Self { originals, batches, .. } = self;
        let mut appends = Vec::with_capacity(batches.len());
        for PlannedBatch { partition, hops, runs, count, sources, .. } in batches {
            let batch =
                if is_atomic { originals.batch(&runs) } else { RecordBatch::empty(count - 1) };
            let records = batch.plain().filter(|_| !sources.is_empty());
            let sources = records.map(|records| OutputSources { records, sources });
            // The table may still have a binding that the sequencer has deleted with its destination.
            let mut append =
                Append { hops, sources, ends_with_topic: true, ..Append::new(partition, batch) };
            if !is_atomic {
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
