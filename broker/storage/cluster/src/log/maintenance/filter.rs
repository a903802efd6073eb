//! The filter that drops unneeded rows whenever SlateDB rewrites *tables*, the files of a shard's
//! database. Such a rewrite is a *compaction*.
//!
//! It drops batches that retention has trimmed, erased records, records that *key compaction* has found to be
//! superseded by a newer one with the same key, and the envelopes of producers' batches that the
//! *producer checkpoint*, the saved state of all producers, has made unnecessary. A *slice* is a
//! separately stored part of the database.
//!
//! Each batch key is written only once, so a row can be dropped without a tombstone: no older
//! version can reappear.

use std::collections::HashSet;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use logmill_log::{ErasedRecords, KeyCompaction, StoredBatch};
use logmill_model::{Csn, Error, Offset, PartitionId};
use slatedb::{
    CompactionFilter, CompactionFilterDecision as Decision, CompactionFilterError,
    CompactionFilterSupplier, CompactionJobContext, RowEntry, ValueDeletable,
};

use super::super::Shared;
use super::super::rows::{self, Slice};
use super::{Compactions, checkpointed};

/// The result of reading the keys of the compacted partitions.
#[derive(Clone)]
pub(super) struct KeyRules {
    pub(super) keys: Arc<KeyCompaction>,
    /// The partitions whose keys were read.
    pub(super) partitions: HashSet<PartitionId>,
    /// Whether a purge has verified that no slice has a record which these keys supersede. Their
    /// expired tombstones can then be removed from any slice, in any order.
    pub(super) are_superseded_gone: bool,
}

/// Creates the row filter for each of SlateDB's compactions.
pub(in super::super) struct RowFilterSupplier(pub(in super::super) Arc<Compactions>);

#[async_trait]
impl CompactionFilterSupplier for RowFilterSupplier {
    async fn create_compaction_filter(
        &self,
        context: &CompactionJobContext,
    ) -> Result<Box<dyn CompactionFilter>, CompactionFilterError> {
        let rules = self.0.log().map(|shared| RowRules::new(&shared, context.is_dest_last_run));
        Ok(Box::new(RowFilter(rules)))
    }
}

/// The row filter of one compaction. It has no rules, and keeps all rows, if the log is not open
/// yet.
struct RowFilter(Option<RowRules>);

/// The facts by which one compaction decides which rows to keep.
pub(super) struct RowRules {
    shared: Arc<Shared>,
    /// The keys that key compaction has read, if it has run.
    keys: Option<Arc<KeyRules>>,
    /// The records that a running purge removes, if there is one.
    erased: Option<Arc<dyn ErasedRecords>>,
    /// The newest commit when the compaction began. Batches of later commits are kept, since the
    /// log's in-memory index of partitions may not list them yet.
    newest: Csn,
    /// The newest commit that the producer checkpoint covers.
    checkpointed: Csn,
    /// Whether the compaction includes the oldest tables of its slice.
    is_last_run: bool,
    /// The partition of the latest row, and whether all its batches are in the slice for compacted
    /// partitions. This caches the lookup for consecutive rows.
    partition: Option<(PartitionId, bool)>,
}

/// How a compaction changes the row of a batch.
pub(super) enum RowChange {
    Drop,
    /// The batch is replaced by this one, which has fewer records.
    Replace(StoredBatch),
}

#[async_trait]
impl CompactionFilter for RowFilter {
    async fn filter(&mut self, row: &RowEntry) -> Result<Decision, CompactionFilterError> {
        let (Some(rules), ValueDeletable::Value(value)) = (&mut self.0, &row.value) else {
            return Ok(Decision::Keep);
        };
        match Slice::from_key(&row.key) {
            Some(Slice::INDEX) => Ok(rules.envelopes(&row.key)),
            // Never drop a row that cannot be decoded.
            Some(slice) => rules
                .batch(slice, &row.key, value)
                .map_err(|error| CompactionFilterError::FilterError(Box::new(error))),
            None => Ok(Decision::Keep),
        }
    }

    async fn on_compaction_end(&mut self) -> Result<(), CompactionFilterError> {
        Ok(())
    }
}

impl RowRules {
    /// Takes the log's current rules. `is_last_run` states that the compaction includes the oldest
    /// tables of its slice.
    pub(super) fn new(shared: &Arc<Shared>, is_last_run: bool) -> Self {
        Self {
            shared: Arc::clone(shared),
            keys: shared.compactions.keys.read().clone(),
            erased: shared.compactions.erased.read().clone(),
            newest: shared.written().csn,
            checkpointed: checkpointed(shared),
            is_last_run,
            partition: None,
        }
    }

    /// Decides on a metadata row: drops the producer envelopes of a checkpointed commit, and keeps
    /// everything else.
    fn envelopes(&self, key: &[u8]) -> Decision {
        match rows::entry_of_envelopes(key) {
            Some(csn) if csn <= self.checkpointed => Decision::Drop,
            _ => Decision::Keep,
        }
    }

    /// Whether the compaction includes the oldest batches of a partition, so that removing a
    /// tombstone cannot uncover an older value. Batches that were restored, or that precede the
    /// change of a topic to compaction, are in other slices.
    fn includes_oldest(&mut self, id: PartitionId) -> bool {
        let is_only_here = match self.partition {
            Some((cached_id, is_only_here)) if cached_id == id => is_only_here,
            _ => self.shared.partitions.is_only_in(Slice::COMPACTED, id),
        };
        self.partition = Some((id, is_only_here));
        self.is_last_run && is_only_here
    }

    /// Decides on the row of a batch. Fails if the row cannot be decoded.
    fn batch(&mut self, slice: Slice, key: &[u8], value: &Bytes) -> Result<Decision, Error> {
        let (partition, last) = rows::decode_batch_key(key)?;
        if rows::decode_envelope(value)?.csn > self.newest {
            return Ok(Decision::Keep);
        }
        if !self.shared.partitions.serves(slice, partition, last) {
            return Ok(Decision::Drop);
        }

        let start = self.shared.partitions.ends(partition).start;
        Ok(match self.change(slice, partition, start, value)? {
            None => Decision::Keep,
            Some(RowChange::Drop) => Decision::Drop,
            Some(RowChange::Replace(kept)) => {
                Decision::Modify(ValueDeletable::Value(rows::encode_batch(&kept)))
            }
        })
    }

    /// Removes the records before the offset `start`, the erased ones and the superseded ones from
    /// the `value` of a batch's row. Returns `None` if the row stays as it is.
    pub(super) fn change(
        &mut self,
        slice: Slice,
        partition: PartitionId,
        start: Offset,
        value: &Bytes,
    ) -> Result<Option<RowChange>, Error> {
        let envelope = rows::decode_envelope(value)?;
        let erased =
            self.erased.as_ref().filter(|erased| erased.may_be_in(partition, envelope.csn));
        let keys = self.keys.as_ref().filter(|rules| rules.partitions.contains(&partition));
        if envelope.base_offset >= start && erased.is_none() && keys.is_none() {
            return Ok(None);
        }

        let mut stored = rows::decode_batch(partition, value)?;
        // A batch that cannot be decompressed stays whole, as it does in key compaction.
        if let Ok(Some(cut)) = stored.cut_before(start) {
            stored = cut;
        }
        if let Some(erased) = erased
            && let Some(rest) = erased.remove_from(&stored)?
        {
            stored = rest;
        }
        if let Some(rules) = keys.cloned() {
            let has_no_older = rules.are_superseded_gone
                || (slice == Slice::COMPACTED && self.includes_oldest(partition));
            let end = self.shared.partitions.ends(partition).end;
            match rules.keys.compact(stored, has_no_older, end) {
                Some(kept) => stored = kept,
                None => return Ok(Some(RowChange::Drop)),
            }
        }
        let is_changed = stored.envelope.records != envelope.records;
        Ok(is_changed.then_some(RowChange::Replace(stored)))
    }
}
