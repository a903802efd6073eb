//! Collects what a [`Delivery`] has changed since its last commit, as records for the internal
//! topic `_cursors`: the cursor, parked records and leases.
//!
//! A lease is stored in *parts*, each with its records in one block of 32 offsets. A cursor's
//! *revision* grows with each commit. The *driver* is the code that uses the `Delivery`, such as a
//! lane.

use logmill_model::{LaneId, Offset};

use super::{Change, Delivery};
use crate::Precondition;
use crate::internal::{CursorRecord, CursorsRecord, LeasePart, LeasedRecord, ParkedRecord};
use crate::limits::OPEN_CHANGES_MAX;
use crate::views::cursors::revision_precondition;

/// The changes of one partition's delivery state that a commit must store.
#[derive(Debug)]
pub struct DeliveryChanges {
    /// The cursor after the previous commit. This commit requires that the stored cursor still has
    /// its revision.
    pub before: CursorRecord,
    /// The cursor that this commit stores.
    pub after: CursorRecord,
    /// The parked records that have changed, by offset; `None` for one that is no longer parked.
    parked: Vec<(Offset, Option<ParkedRecord>)>,
    /// The lease parts that have changed, each with all the records that it still has.
    leases: Vec<(LeasePart, Vec<(Offset, LeasedRecord)>)>,
}

impl DeliveryChanges {
    /// Returns the records to append to `_cursors`, with the cursor first.
    pub fn records(&self, lane: LaneId) -> impl Iterator<Item = CursorsRecord> + '_ {
        let set = self.after.open_set(lane);
        let parked = self
            .parked
            .iter()
            .map(move |(offset, record)| CursorsRecord::Parked(set, *offset, record.clone()));
        let leases = self
            .leases
            .iter()
            .map(move |(part, records)| CursorsRecord::Leased(set, *part, records.clone()));
        let cursor = CursorsRecord::Cursor(lane, Some(self.after.clone()));
        [cursor].into_iter().chain(parked).chain(leases)
    }

    /// Returns the offsets of the records that this commit parks, or updates while they stay
    /// parked.
    pub fn parked(&self) -> impl Iterator<Item = Offset> + '_ {
        self.parked.iter().filter(|(_, record)| record.is_some()).map(|(offset, _)| *offset)
    }

    /// Returns the commit's precondition: that the lane's stored cursor is still
    /// [`before`](Self::before).
    pub fn precondition(&self, lane: LaneId) -> Precondition {
        revision_precondition(lane, Some(&self.before))
    }
}

impl Delivery {
    /// Whether anything has changed since the last [`commit`](Self::commit). A change of only the
    /// cursor's counters of outcomes and attempts does not qualify.
    pub fn has_changes(&self) -> bool {
        let Self { cursor, committed, .. } = self;
        !self.changed.is_empty()
            || cursor.next != committed.next
            || cursor.event_ts != committed.event_ts
            || cursor.stream != committed.stream
    }

    /// Whether so many parked and leased records have changed that the driver must commit before it continues.
    pub fn is_commit_full(&self) -> bool {
        self.changed_records >= OPEN_CHANGES_MAX
    }

    /// Takes the changes since the last call, and advances the cursor's revision. The caller must
    /// store them in a commit.
    pub fn commit(&mut self) -> DeliveryChanges {
        self.cursor.revision += 1;
        let after = self.cursor.clone();
        let before = std::mem::replace(&mut self.committed, after.clone());
        self.granted = 0;
        self.changed_records = 0;

        let mut changes = DeliveryChanges { before, after, parked: Vec::new(), leases: Vec::new() };
        for change in std::mem::take(&mut self.changed) {
            match change {
                Change::Parked(at) => {
                    changes.parked.push((at, self.parked.get(at).map(ParkedRecord::to_stored)));
                }
                Change::Lease(part) => {
                    let records =
                        self.leases.of_part(part).map(|(at, leased)| (at, leased.clone()));
                    changes.leases.push((part, records.collect()));
                }
            }
        }
        changes
    }
}
