//! Reads a lane's records: from its source partition, or from their dead letters if they were
//! redriven.

use logmill_log::StoredBatch;
use logmill_model::{Envelope, Offset, PartitionId, Record, RecordBatch};
use logmill_state::corrupt::ADVICE;
use logmill_state::database::Reader;
use logmill_state::internal::RecordPosition;
use logmill_wire::LostOffsets;

use crate::{Error, StateError};

/// Reads the committed records of one partition that a lane consumes.
pub(crate) struct SourceReader {
    reader: Reader,
    source: PartitionId,
    /// Whether the records keep the headers with their lineages, which the lane must take from them.
    pub(crate) has_lineages: bool,
}

impl SourceReader {
    pub(super) fn new(reader: &Reader, source: PartitionId, has_lineages: bool) -> Self {
        let reader = if has_lineages { reader.with_lineages() } else { reader.clone() };
        Self { reader, source, has_lineages }
    }

    /// Returns the first offset from which the source can be read without a loss. Retention has
    /// removed the records before it.
    pub(crate) fn start(&self) -> Offset {
        self.reader.views.removed_end(self.source)
    }

    /// Returns the offset up to which the source can be read, which is before any open transaction.
    pub(crate) fn end(&self) -> Offset {
        self.reader.views.stable_end(self.source)
    }

    pub(crate) fn position(&self, offset: Offset) -> RecordPosition {
        RecordPosition { partition: self.source, offset }
    }

    /// Returns the unreadable offsets that start at `from`, if an operator has accepted their loss.
    pub(crate) fn accepted_loss(&self, from: Offset) -> Option<LostOffsets> {
        let to = self.reader.log.after_accepted(self.source, from);
        (to > from).then_some(LostOffsets { from, to })
    }

    /// Reads up to `bytes_max` bytes of the source from offset `from` on. Returns at least one
    /// batch, if there is one.
    pub(super) async fn read(
        &self,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        Ok(self.reader.read(self.source, from, bytes_max).await?)
    }

    /// Reads the batch of the record at `position`, which may be in any partition. Returns a later
    /// batch if compaction has removed the record, and `None` if retention or the deletion of its
    /// topic has.
    pub(crate) async fn batch_at(
        &self,
        position: RecordPosition,
    ) -> Result<Option<StoredBatch>, Error> {
        match self.reader.read(position.partition, position.offset, 1).await {
            Ok(batches) => Ok(batches.into_iter().next()),
            Err(StateError::OffsetOutOfRange { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

/// If reading a source at offset `from` failed because of corruption, returns the reason to report
/// and the unreadable offsets.
pub(crate) fn corruption(error: &Error, from: Offset) -> Option<(String, LostOffsets)> {
    let Error::State(StateError::CorruptRange(range)) = error else { return None };
    let why = format!("corrupt: {range}; {ADVICE}: the lane continues after it");
    Some((why, LostOffsets { from, to: range.to }))
}

/// If reading the dead letter of the redriven record at `offset` failed because of corruption,
/// returns the reason to report and that one offset.
pub(crate) fn dead_letter_corruption(
    error: &Error,
    offset: Offset,
) -> Option<(String, LostOffsets)> {
    let Error::State(error) = error else { return None };
    let why = format!("corrupt: the dead letter of offset {offset}: {}", error.corrupt()?);
    Some((why, LostOffsets { from: offset, to: offset.next() }))
}

/// Whether `position` is within the offsets of the batch that has this `envelope` in this
/// `partition`.
pub(crate) fn covers(
    partition: PartitionId,
    envelope: &Envelope,
    position: RecordPosition,
) -> bool {
    let offsets = envelope.base_offset..envelope.end_offset();
    partition == position.partition && offsets.contains(&position.offset)
}

/// Decodes the records of a batch, each with its offset.
pub(crate) fn decode(stored: &StoredBatch) -> Result<Vec<(Offset, Record)>, Error> {
    let base = stored.envelope.base_offset;
    let records = stored.batch.decompressed();
    let records = records.map_err(|error| StateError::Unreadable { base, error })?;
    Ok(records
        .to_records()
        .map(|(delta, record)| (RecordBatch::offset_at(base, delta), record))
        .collect())
}
