//! Reads the records of a run: the parked ones that are due, and new ones.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow::{Break, Continue};

use logmill_log::StoredBatch;
use logmill_model::Offset;
use logmill_state::internal::RecordPosition;
use logmill_wire::LostOffsets;

use super::source::{corruption, covers};
use super::{Flow, Interrupt, Lane};
use crate::Error;
use crate::limits::READ_BYTES_MAX;

/// The records of a run.
#[derive(Default)]
pub(super) struct Batches {
    pub(super) due: Vec<DueBatch>,
    /// Parked records that are due and no longer exist.
    pub(super) missing: Vec<Offset>,
    pub(super) new: Vec<StoredBatch>,
}

/// A batch with parked records that are due.
pub(super) struct DueBatch {
    pub(super) stored: StoredBatch,
    /// Maps offsets in the batch's partition to source offsets. They differ for dead letters.
    pub(super) records: BTreeMap<Offset, Offset>,
}

impl Batches {
    /// Returns the number of records, capped at `max`.
    pub(super) fn records(&self, max: u64) -> u64 {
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
    pub(super) async fn read(&mut self, due: BTreeSet<Offset>) -> Flow<Batches> {
        let mut batches = self.read_due(due).await?;
        // A single-record run prefers the due record.
        let is_enough = self.records_max == 1 && batches.has_due();
        // Settling due records may make room.
        if !is_enough && (self.driver.delivery.has_room() || batches.has_due()) {
            batches.new = self.read_at(self.driver.delivery.cursor().next, READ_BYTES_MAX).await?;
        }
        Continue(batches)
    }

    pub(super) async fn read_due(&mut self, due: BTreeSet<Offset>) -> Flow<Batches> {
        let mut batches = Batches::default();
        let mut bytes = 0;
        for offset in due {
            let dead_letter = self.driver.dead_letter_of(offset);
            let position = dead_letter.unwrap_or_else(|| self.driver.source.position(offset));
            if let Some(due) = batches
                .due
                .iter_mut()
                .find(|due| covers(due.stored.partition, &due.stored.envelope, position))
            {
                due.records.insert(position.offset, offset);
                continue;
            }
            if bytes >= READ_BYTES_MAX {
                break;
            }
            let read = match dead_letter {
                Some(position) => self.read_dead_letter(position, offset).await?,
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
        Continue(batches)
    }

    async fn read_dead_letter(
        &mut self,
        position: RecordPosition,
        source: Offset,
    ) -> Flow<Option<StoredBatch>> {
        match self.driver.source.batch_at(position).await {
            Ok(batch) => Continue(batch),
            Err(error) => Break(interrupt(&error, source, true)),
        }
    }

    pub(super) async fn read_at(
        &mut self,
        from: Offset,
        bytes_max: usize,
    ) -> Flow<Vec<StoredBatch>> {
        match self.driver.source.read(from, bytes_max).await {
            Ok(batches) => Continue(batches),
            // The next step finds the lane lost.
            Err(Error::OffsetOutOfRange { .. }) => Break(Interrupt::Restart),
            Err(error) => Break(interrupt(&error, from, false)),
        }
    }

    /// Returns the lane's next unreadable offsets, if an operator has accepted their loss.
    pub(super) fn accepted_loss(&self, due: &BTreeSet<Offset>) -> Option<LostOffsets> {
        let driver = &self.driver;
        let due = due.iter().copied().filter(|offset| driver.dead_letter_of(*offset).is_none());
        let mut offsets = [driver.delivery.cursor().next].into_iter().chain(due);
        offsets.find_map(|from| driver.source.accepted_loss(from))
    }
}

fn interrupt(error: &Error, from: Offset, is_redriven: bool) -> Interrupt {
    match corruption(error, from, is_redriven) {
        Some((why, lost)) => Interrupt::Corrupt(why, lost),
        None => Interrupt::Wait(error.to_string().into()),
    }
}
