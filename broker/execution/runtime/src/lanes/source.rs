//! Reads a lane's records: from its source partition, or from their dead letters if they were
//! redriven.

use logmill_log::StoredBatch;
use logmill_model::{Envelope, Offset, PartitionId, Record, RecordBatch};
use logmill_state::corrupt::ADVICE;
use logmill_state::database::Reader;
use logmill_state::internal::RecordPosition;
use logmill_wire::LostOffsets;

use crate::{Error, StateError};

pub(crate) struct SourceReader {
    reader: Reader,
    source: PartitionId,
}

impl SourceReader {
    pub(super) fn new(reader: Reader, source: PartitionId) -> Self {
        Self { reader, source }
    }

    /// The first offset from which the source can be read without a loss.
    pub(crate) fn start(&self) -> Offset {
        self.reader.views.removed_end(self.source)
    }

    pub(crate) fn end(&self) -> Offset {
        self.reader.views.stable_end(self.source)
    }

    pub(crate) fn position(&self, offset: Offset) -> RecordPosition {
        RecordPosition { partition: self.source, offset }
    }

    /// The unreadable offsets that start at `from`, if an operator has accepted their loss.
    pub(crate) fn accepted_loss(&self, from: Offset) -> Option<LostOffsets> {
        let to = self.reader.log.after_accepted(self.source, from);
        (to > from).then_some(LostOffsets { from, to })
    }

    /// Reads the source from an offset. Returns at least one batch, if there is one.
    pub(super) async fn read(
        &self,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        Ok(self.reader.read(self.source, from, bytes_max).await?)
    }

    /// Reads the batch of a record, or a later one if the record no longer exists. Returns `None`
    /// if retention or topic deletion removed it.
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

/// Why a lane is halted and which offsets are unreadable, if reading the record at `from` failed
/// because of corruption.
pub(crate) fn corruption(
    error: &Error,
    from: Offset,
    is_redriven: bool,
) -> Option<(String, LostOffsets)> {
    let Error::State(error) = error else { return None };
    if is_redriven {
        let why = format!("corrupt: the dead letter of offset {from}: {}", error.corrupt()?);
        return Some((why, LostOffsets { from, to: from.next() }));
    }
    let StateError::CorruptRange(range) = error else { return None };
    let why = format!("corrupt: {range}; {ADVICE}: the lane continues after it");
    Some((why, LostOffsets { from, to: range.to }))
}

/// Whether a position is within the offsets of a batch.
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
