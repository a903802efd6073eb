//! The filter that drops unneeded rows whenever SlateDB rewrites *tables*, the files of a shard's
//! database. Such a rewrite is a *compaction*.
//!
//! It drops batches that retention has trimmed, records that *key compaction* has found to be
//! superseded by a newer one with the same key, and the envelopes of producers' batches that the
//! *producer checkpoint*, the saved state of all producers, has made unnecessary. A *slice* is a
//! separately stored part of the database.
//!
//! Each batch key is written only once, so a row can be dropped without a tombstone: no older
//! version can reappear.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use logmill_log::KeyCompaction;
use logmill_model::{Csn, PartitionId};
use slatedb::{
    CompactionFilter, CompactionFilterDecision as Decision, CompactionFilterError,
    CompactionFilterSupplier, CompactionJobContext, RowEntry, ValueDeletable,
};

use super::super::Shared;
use super::super::rows::{self, Slice};
use super::{Compactions, checkpointed};

/// Creates the row filter for each of SlateDB's compactions.
pub(in super::super) struct RowFilterSupplier(pub(in super::super) Arc<Compactions>);

#[async_trait]
impl CompactionFilterSupplier for RowFilterSupplier {
    async fn create_compaction_filter(
        &self,
        context: &CompactionJobContext,
    ) -> Result<Box<dyn CompactionFilter>, CompactionFilterError> {
        let state = self.0.log().map(|shared| FilterState {
            newest: shared.written().csn,
            checkpointed: checkpointed(&shared),
            shared,
            keys: self.0.keys(),
            is_last_run: context.is_dest_last_run,
            partition: None,
        });
        Ok(Box::new(RowFilter(state)))
    }
}

/// The row filter of one compaction. It has no state, and keeps all rows, if the log is not open
/// yet.
struct RowFilter(Option<FilterState>);

/// The facts by which one compaction decides which rows to keep.
struct FilterState {
    shared: Arc<Shared>,
    /// The keys that key compaction has read, if it has run.
    keys: Option<Arc<KeyCompaction>>,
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

#[async_trait]
impl CompactionFilter for RowFilter {
    async fn filter(&mut self, row: &RowEntry) -> Result<Decision, CompactionFilterError> {
        let (Some(state), ValueDeletable::Value(value)) = (&mut self.0, &row.value) else {
            return Ok(Decision::Keep);
        };
        match Slice::from_key(&row.key) {
            Some(Slice::INDEX) => Ok(state.envelopes(&row.key)),
            Some(slice) => state.batch(slice, &row.key, value),
            None => Ok(Decision::Keep),
        }
    }

    async fn on_compaction_end(&mut self) -> Result<(), CompactionFilterError> {
        Ok(())
    }
}

impl FilterState {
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

    /// Decides on the row of a batch: drops it if it is trimmed, and removes its superseded records
    /// if it is in the slice for compacted partitions. Fails if the row cannot be decoded.
    fn batch(
        &mut self,
        slice: Slice,
        key: &[u8],
        value: &Bytes,
    ) -> Result<Decision, CompactionFilterError> {
        // Never drop a row that cannot be decoded.
        let bad = |error| CompactionFilterError::FilterError(Box::new(error));
        let (partition, last): (PartitionId, _) = rows::decode_batch_key(key).map_err(bad)?;
        let envelope = rows::decode_envelope(value).map_err(bad)?;
        if envelope.csn > self.newest {
            return Ok(Decision::Keep);
        }
        if !self.shared.partitions.serves(slice, partition, last) {
            return Ok(Decision::Drop);
        }
        if slice != Slice::COMPACTED {
            return Ok(Decision::Keep);
        }
        let Some(keys) = self.keys.clone() else { return Ok(Decision::Keep) };

        let stored = rows::decode_batch(partition, value).map_err(bad)?;
        let records = stored.envelope.records;
        let end = self.shared.partitions.ends(partition).end;
        Ok(match keys.compact(stored, self.includes_oldest(partition), end) {
            None => Decision::Drop,
            Some(kept) if kept.envelope.records == records => Decision::Keep,
            Some(kept) => Decision::Modify(ValueDeletable::Value(rows::encode_batch(&kept))),
        })
    }
}
