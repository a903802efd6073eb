//! Reads the records of a run: the parked ones that are due, and new ones.

use std::collections::{BTreeMap, BTreeSet};

use logmill_log::StoredBatch;
use logmill_model::Offset;
use logmill_state::corrupt::ADVICE;
use logmill_state::internal::RecordPosition;
use logmill_wire::LostOffsets;

use super::{Lane, Next};
use crate::limits::READ_BYTES_MAX;
use crate::{CorruptRange, Error};

/// The records of a run.
#[derive(Default)]
pub(crate) struct Batches {
    pub(crate) due: Vec<DueBatch>,
    /// Parked records that are due and no longer exist.
    pub(crate) missing: Vec<Offset>,
    pub(crate) new: Vec<StoredBatch>,
}

/// A batch with parked records that are due.
pub(crate) struct DueBatch {
    pub(crate) stored: StoredBatch,
    /// Maps offsets in the batch's partition to source offsets. They differ for dead letters.
    pub(crate) records: BTreeMap<Offset, Offset>,
}

impl DueBatch {
    fn contains(&self, position: RecordPosition) -> bool {
        let RecordPosition { partition, offset } = position;
        let envelope = &self.stored.envelope;
        self.stored.partition == partition
            && (envelope.base_offset..envelope.end_offset()).contains(&offset)
    }
}

impl Batches {
    /// Returns the number of records, capped at `max`.
    pub(crate) fn records(&self, max: u64) -> u64 {
        let due: usize = self.due.iter().map(|batch| batch.records.len()).sum();
        let new: u64 = self.new.iter().map(|stored| u64::from(stored.envelope.records)).sum();
        (due as u64 + new).min(max)
    }

    fn has_due(&self) -> bool {
        !self.due.is_empty() || !self.missing.is_empty()
    }
}

impl Lane {
    /// Reads the parked records that are due, and new ones if they may be handled.
    pub(super) async fn read(&mut self, due: BTreeSet<Offset>) -> Result<Batches, Next> {
        let mut batches = self.read_due(due).await?;
        // A single-record run prefers the due record.
        let is_enough = self.records_max == 1 && batches.has_due();
        // Settling due records may make room.
        if !is_enough && (self.delivery.has_room() || batches.has_due()) {
            batches.new = self.read_at(self.delivery.cursor().next, READ_BYTES_MAX).await?;
        }
        Ok(batches)
    }

    pub(super) async fn read_due(&mut self, due: BTreeSet<Offset>) -> Result<Batches, Next> {
        let mut batches = Batches::default();
        let mut bytes = 0;
        for offset in due {
            let dead_letter =
                self.delivery.parked_record(offset).and_then(|parked| parked.place.as_deref());
            let dead_letter = dead_letter.copied();
            let in_source = RecordPosition { partition: self.id.source, offset };
            let position = dead_letter.unwrap_or(in_source);
            if let Some(batch) = batches.due.iter_mut().find(|batch| batch.contains(position)) {
                batch.records.insert(position.offset, offset);
                continue;
            }
            if bytes >= READ_BYTES_MAX {
                break;
            }
            let read = match dead_letter {
                Some(position) => self.read_dead_letter(position, offset).await?,
                // A read returns at least one batch.
                None => self.read_at(offset, 1).await?.into_iter().next(),
            };
            match read {
                Some(stored) => {
                    bytes += stored.bytes();
                    let records = BTreeMap::from([(position.offset, offset)]);
                    batches.due.push(DueBatch { stored, records });
                }
                None => batches.missing.push(offset),
            }
        }
        Ok(batches)
    }

    /// Reads a dead letter's batch. Returns `None` if retention or topic deletion removed it.
    async fn read_dead_letter(
        &mut self,
        position: RecordPosition,
        source: Offset,
    ) -> Result<Option<StoredBatch>, Next> {
        match self.db.read(position.partition, position.offset, 1).await {
            // If the record is missing, this is a later batch and the run will not find it.
            Ok(batches) => Ok(batches.into_iter().next()),
            Err(Error::OffsetOutOfRange { .. }) => Ok(None),
            Err(error) => Err(match error.corrupt() {
                Some(what) => {
                    let what = format!("corrupt: the dead letter of offset {source}: {what}");
                    Next::Corrupt(what, LostOffsets { from: source, to: source.next() })
                }
                None => Next::Wait(error.to_string()),
            }),
        }
    }

    pub(super) async fn read_at(
        &mut self,
        offset: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Next> {
        match self.db.read(self.id.source, offset, bytes_max).await {
            Ok(batches) => Ok(batches),
            Err(Error::CorruptRange(range)) => Err(corrupt(&range, offset)),
            // The next step finds the lane lost.
            Err(Error::OffsetOutOfRange { .. }) => Err(Next::Continue),
            Err(error) => Err(Next::Wait(error.to_string())),
        }
    }

    /// Returns the lane's next unreadable offsets, if an operator has accepted their loss.
    pub(super) fn accepted_loss(&self, due: &BTreeSet<Offset>) -> Option<LostOffsets> {
        let is_in_source = |offset: &&Offset| {
            self.delivery.parked_record(**offset).is_none_or(|parked| parked.place.is_none())
        };
        let due = due.iter().filter(is_in_source);
        [self.delivery.cursor().next].iter().chain(due).find_map(|&from| {
            let to = self.db.log.after_accepted(self.id.source, from);
            (to > from).then_some(LostOffsets { from, to })
        })
    }
}

fn corrupt(range: &CorruptRange, from: Offset) -> Next {
    let why = format!("corrupt: {range}; {ADVICE}: the lane continues after it");
    Next::Corrupt(why, LostOffsets { from, to: range.to })
}
