//! An index of the corrections of one partition, which has the latest correction of each record.
//!
//! A correction names its record by an *ID*: the offset of a record in the log, or a hash for a
//! record that a repair has added. A record that was added or moved is an *insertion*. It belongs
//! before a certain offset of the log, and an [`InsertionKey`] orders it among the other
//! insertions.

use std::ops::Range;

use bytes::Bytes;
use logmill_model::{
    Correction, CorrectionKind, EncodedRecord, Envelope, Offset, PartitionId, Place, RecordBatch,
    Timestamp, Unplaceable, serialize_as_array,
};
use logmill_state::database::{Database, Reader};
use logmill_state::views::erasures::ShowErased;
use serde::{Deserialize, Serialize};

use crate::limits::CORRECTIONS_READ_BYTES;
use crate::spill::SpillMap;
use crate::{Error, StateError};

/// The sort key of an added or moved record in the corrected view. Its parts are the offset of the
/// log before which the record is inserted, the record's time, three numbers that order the records
/// with the same offset and time ([`Place::Inserted::order`]), and the record's ID.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct InsertionKey([u64; 6]);

impl InsertionKey {
    /// Returns the lowest key that a record which is inserted directly before `offset` can have.
    pub(crate) fn first_before(offset: Offset) -> Self {
        Self([offset.0, 0, 0, 0, 0, 0])
    }

    /// Returns the offset of the log before which the record is inserted.
    pub(crate) fn before(self) -> Offset {
        Offset(self.0[0])
    }

    /// Returns the lowest key that is greater than this one.
    pub(crate) fn next(mut self) -> Self {
        self.0[5] += 1;
        self
    }
}

/// A record as its latest correction describes it: replaced, added, moved or retracted.
#[derive(Debug, Clone)]
pub(crate) struct CorrectedRecord {
    pub(crate) id: Offset,
    /// The offset of the record's latest correction in `TOPIC.corrections`.
    pub(crate) corrected_at: Offset,
    /// When the record was appended, or should have been.
    pub(crate) time: Timestamp,
    /// The record's position in the partition. Never [`Place::Unknown`].
    place: Place,
    hops: u8,
    /// The bytes of the corrected [`EncodedRecord`], or `None` if the record is retracted.
    content: Option<Bytes>,
}

serialize_as_array!(CorrectedRecord [id, corrected_at, time, place, hops, content]);

impl CorrectedRecord {
    /// Returns the corrected record, or `None` if it is retracted.
    pub(crate) fn content(&self) -> Option<EncodedRecord> {
        self.content.clone().map(EncodedRecord::from_own_bytes)
    }

    /// Returns the record's position among the insertions, or `None` unless it was added or moved.
    pub(crate) fn insertion(&self) -> Option<InsertionKey> {
        match self.place {
            Place::Inserted { before, order: [first, second, third] } if self.content.is_some() => {
                Some(InsertionKey([before.0, self.time.0, first, second, third, self.id.0]))
            }
            _ => None,
        }
    }

    /// Returns the envelope of a batch that has only this record, without the fields that describe
    /// the batch's bytes.
    pub(crate) fn envelope(&self) -> Envelope {
        Envelope { hops: self.hops, ..Envelope::without_batch(self.id, self.time) }
    }
}

/// An index of the corrections of one partition. It moves to disk when it is large, so its lookups may block.
#[derive(Default)]
pub(crate) struct CorrectionIndex {
    by_id: SpillMap<CorrectedRecord>,
    /// The IDs of the records that were added or moved, by [`InsertionKey`].
    insertions: SpillMap<Offset>,
    /// The latest time of a record whose correction does not say where in the partition it belongs,
    /// and the reason why that is unknown. The index leaves such corrections out. `None` if there
    /// are none.
    pub(crate) last_unplaceable: Option<(Timestamp, Unplaceable)>,
}

impl CorrectionIndex {
    /// Builds the index of the corrections at these offsets of a partition of `TOPIC.corrections`.
    pub(super) async fn build(
        db: &Database,
        corrections: PartitionId,
        offsets: Range<Offset>,
        shown: ShowErased,
    ) -> Result<Self, Error> {
        let reader = db.reader.showing(shown);
        let mut index = Self {
            by_id: SpillMap::new(db),
            insertions: SpillMap::new(db),
            last_unplaceable: None,
        };
        let mut unread = offsets;
        while !unread.is_empty() {
            let page = read_page(&reader, corrections, &mut unread).await?;
            let adding = logmill_task::blocking(move || {
                for (offset, correction) in page {
                    index.add(offset, correction)?;
                }
                Ok::<_, Error>(index)
            });
            index = adding.await.map_err(StateError::from)??;
        }
        Ok(index)
    }

    /// Adds the correction at an offset of `TOPIC.corrections`, which supersedes any earlier one of
    /// the same ID. Corrections must be added in offset order.
    fn add(&mut self, offset: Offset, correction: Correction) -> Result<(), Error> {
        let Correction { kind, id, time, place, hops, content, .. } = correction;
        if let Place::Unknown(why) = place {
            if self.last_unplaceable.is_none_or(|(last, _)| last < time) {
                self.last_unplaceable = Some((time, why));
            }
            if let Some(superseded) = self.get(id)?.and_then(|earlier| earlier.insertion()) {
                self.insertions.remove(&superseded.0)?;
            }
            self.by_id.remove(&[id.0])?;
            return Ok(());
        }

        if let Some(superseded) = self.get(id)?.and_then(|earlier| earlier.insertion()) {
            // IDs of added records are hashes. The chance of a collision is 1 in 10,000 among a million additions.
            if kind == CorrectionKind::Add {
                return Err(Error::Uncorrectable(format!("two added records have the ID {id}")));
            }
            self.insertions.remove(&superseded.0)?;
        }

        let content = match content {
            Some(record) if kind != CorrectionKind::Retract => {
                Some(EncodedRecord::new(&record).into_bytes())
            }
            _ => None,
        };
        let record = CorrectedRecord { id, corrected_at: offset, time, place, hops, content };
        if let Some(key) = record.insertion() {
            self.insertions.insert(&key.0, &id)?;
        }
        self.by_id.insert(&[id.0], &record)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Whether any record was added or moved.
    pub(crate) fn has_insertions(&self) -> bool {
        !self.insertions.is_empty()
    }

    /// Iterates over the records that were added or moved, in the order of the corrected view.
    pub(crate) fn insertions(
        &self,
    ) -> impl Iterator<Item = Result<(InsertionKey, CorrectedRecord), Error>> {
        self.insertions.values(&[]).map(|id| self.insertion_of(id?))
    }

    fn insertion_of(&self, id: Offset) -> Result<(InsertionKey, CorrectedRecord), Error> {
        let record = self.get(id)?.expect("an insertion has a record");
        Ok((record.insertion().expect("its record is inserted"), record))
    }

    /// Returns the corrected record with this ID, or `None` if it has no correction.
    pub(crate) fn get(&self, id: Offset) -> Result<Option<CorrectedRecord>, Error> {
        self.by_id.get(&[id.0])
    }

    /// Iterates over the corrected records whose IDs are in a range, in the order of their IDs.
    pub(crate) fn in_range(
        &self,
        ids: Range<Offset>,
    ) -> impl Iterator<Item = Result<CorrectedRecord, Error>> {
        self.by_id.range(&[ids.start.0], &[ids.end.0])
    }

    /// Returns the corrected record with the lowest ID that is at least `id`.
    pub(crate) fn first_from(&self, id: Offset) -> Result<Option<CorrectedRecord>, Error> {
        self.by_id.first_from(&[id.0])
    }

    /// Returns the first added or moved record whose key is at least `key`.
    pub(crate) fn first_insertion_from(
        &self,
        key: InsertionKey,
    ) -> Result<Option<(InsertionKey, CorrectedRecord)>, Error> {
        self.insertions.first_from(&key.0)?.map(|id| self.insertion_of(id)).transpose()
    }
}

/// Passes the corrections at these offsets of a partition of `TOPIC.corrections` to `visit`, in order.
pub(crate) async fn for_each_correction(
    reader: &Reader,
    corrections: PartitionId,
    mut offsets: Range<Offset>,
    mut visit: impl FnMut(Correction),
) -> Result<(), Error> {
    while !offsets.is_empty() {
        for (_, correction) in read_page(reader, corrections, &mut offsets).await? {
            visit(correction);
        }
    }
    Ok(())
}

/// Reads the next corrections in the offsets `unread`, and advances that range past them. Returns
/// each with its offset.
async fn read_page(
    reader: &Reader,
    corrections: PartitionId,
    unread: &mut Range<Offset>,
) -> Result<Vec<(Offset, Correction)>, Error> {
    let batches = match reader.read(corrections, unread.start, CORRECTIONS_READ_BYTES).await {
        // Retention has removed the first corrections, together with their records.
        Err(StateError::OffsetOutOfRange { start, .. }) if start > unread.start => {
            unread.start = start;
            return Ok(Vec::new());
        }
        batches => batches?,
    };

    let mut page = Vec::new();
    for stored in &batches {
        for (delta, record) in stored.batch.decompressed()?.to_records() {
            let offset = RecordBatch::offset_at(stored.envelope.base_offset, delta);
            if !unread.contains(&offset) {
                continue;
            }
            let correction = Correction::from_record(&record).ok_or_else(|| {
                Error::Uncorrectable(format!("the correction at offset {offset} is malformed"))
            })?;
            page.push((offset, correction));
        }
    }
    unread.start = batches.last().map_or(unread.end, |last| last.envelope.end_offset());
    Ok(page)
}
