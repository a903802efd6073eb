//! The changes that a commit writes to `_cursors`: the cursor, parked records and leases.

use logmill_model::{LaneId, Offset};

use super::{Change, Delivery};
use crate::Precondition;
use crate::internal::{CursorRecord, CursorsRecord, LeasePart, LeasedRecord, ParkedRecord};
use crate::limits::OPEN_CHANGES_MAX;
use crate::views::cursors::revision_precondition;

#[derive(Debug)]
pub struct DeliveryChanges {
    /// The cursor after the previous commit, which is this commit's precondition.
    pub before: CursorRecord,
    pub after: CursorRecord,
    /// `None`: the record has its outcome.
    parked: Vec<(Offset, Option<ParkedRecord>)>,
    /// Each with its remaining records.
    leases: Vec<(LeasePart, Vec<(Offset, LeasedRecord)>)>,
}

impl DeliveryChanges {
    pub fn records(&self, lane: LaneId) -> impl Iterator<Item = CursorsRecord> + '_ {
        let set = self.after.open_set(lane);
        let parked = self.parked.iter();
        let parked =
            parked.map(move |(at, record)| CursorsRecord::Parked(set, *at, record.clone()));
        let leases = self.leases.iter();
        let leases = leases.map(move |(part, all)| CursorsRecord::Leased(set, *part, all.clone()));
        let cursor = CursorsRecord::Cursor(lane, Some(self.after.clone()));
        [cursor].into_iter().chain(parked).chain(leases)
    }

    /// The records that it parks.
    pub fn parked(&self) -> impl Iterator<Item = Offset> + '_ {
        self.parked.iter().filter(|(_, record)| record.is_some()).map(|(offset, _)| *offset)
    }

    pub fn precondition(&self, lane: LaneId) -> Precondition {
        revision_precondition(lane, Some(&self.before))
    }
}

impl Delivery {
    /// Whether there is anything to commit.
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

    /// The changes since the last call.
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
