//! Compaction filter that drops dead rows.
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

/// Creates a filter for each compaction.
pub(in super::super) struct KeepLive(pub(in super::super) Arc<Compactions>);

#[async_trait]
impl CompactionFilterSupplier for KeepLive {
    async fn create_compaction_filter(
        &self,
        context: &CompactionJobContext,
    ) -> Result<Box<dyn CompactionFilter>, CompactionFilterError> {
        let state = self.0.log().map(|shared| FilterState {
            newest: shared.newest().0,
            checkpointed: checkpointed(&shared),
            shared,
            keys: self.0.keys(),
            is_last_run: context.is_dest_last_run,
            partition: None,
        });
        Ok(Box::new(Live(state)))
    }
}

/// Keeps all rows if the log is not open yet.
struct Live(Option<FilterState>);

struct FilterState {
    shared: Arc<Shared>,
    keys: Option<Arc<KeyCompaction>>,
    /// Later entries may not be readable yet.
    newest: Csn,
    checkpointed: Csn,
    /// Whether the compaction includes the oldest tables of its slice.
    is_last_run: bool,
    /// The partition of the latest row, with the result of [`Self::includes_oldest`].
    partition: Option<(PartitionId, bool)>,
}

#[async_trait]
impl CompactionFilter for Live {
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
        let known = self.partition.filter(|(known, _)| *known == id);
        let (_, is_only_here) = *self.partition.insert(
            known.unwrap_or_else(|| (id, self.shared.partitions.is_only_in(Slice::COMPACTED, id))),
        );
        self.is_last_run && is_only_here
    }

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
        let Some(keys) = self.keys.clone().filter(|_| slice == Slice::COMPACTED) else {
            return Ok(Decision::Keep);
        };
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
