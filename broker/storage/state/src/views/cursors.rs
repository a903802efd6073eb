//! The view of the internal topic `_cursors`: the cursors of all lanes, with their parked and
//! leased records.
//!
//! A lane is one deployment on one source partition, and its *cursor* is its position there. A
//! record before the cursor that has no outcome is either *parked*, until it can be retried, or
//! *leased* to a worker. A *redriven* record is a parked or leased one that is read from its dead
//! letter.
//!
//! Deleting or resetting a lane turns its parked and leased records into *orphans*, which later
//! commits delete.
//!
//! The parked and leased records that a lane has between two resets are one *set*. A lease is
//! stored in *parts*. A cursor's *revision* grows with each commit.

mod open;

use std::collections::BTreeMap;

use logmill_catalog::Catalog;
use logmill_model::{
    Counts, DeploymentId, DeploymentName, Error, LaneId, Offset, Order, PartitionId, Record,
    RecordRef, TopicId,
};
use logmill_wire::Waiting;

use super::view::{AppendPoint, Halted, LogChange, TopicLosses, View};
use crate::corrupt::ADVICE;
use crate::internal::{
    CursorRecord, CursorsRecord, FailedAttempts, OpenSet, ParkedRecord, RecordPosition,
};
use crate::{CorruptRange, Precondition, Revision, RevisionKey};

pub(crate) use open::first_in_source;
pub use open::{Leases, RecordMap};

/// The parked records of a lane, by offset.
pub type ParkedRecords = RecordMap<ParkedRecord>;

/// The durable delivery state of a lane: its cursor, and its parked and leased records. A clone
/// takes constant time, since it shares those records.
#[derive(Debug, Clone, PartialEq)]
pub struct LaneCursor {
    pub record: CursorRecord,
    /// The records before the cursor's position that have no outcome and are not leased.
    pub parked_records: ParkedRecords,
    pub leases: Leases,
}

impl LaneCursor {
    /// Creates a cursor at the offset `next`, with revision 1 and no parked or leased records.
    pub fn new(generation: u32, next: Offset) -> Self {
        let record = CursorRecord {
            generation,
            revision: 1,
            resets: 0,
            next,
            counts: Counts::default(),
            reset_ts: None,
            removed_ts: None,
            event_ts: None,
            stream: None,
            history_start: None,
            last_lost: None,
            passes: None,
            delays: None,
            outage: None,
            corrections: None,
        };
        Self { record, parked_records: ParkedRecords::default(), leases: Leases::default() }
    }

    /// Whether the lane's stored cursor was lost to damage, so that an operator must set its
    /// position.
    pub fn is_unknown(&self) -> bool {
        self.record.generation == 0
    }

    /// Returns the lowest offset that the lane still has to read from its source partition. Records
    /// that were redriven or have made HTTP calls do not count, since they are read from elsewhere.
    pub fn low_watermark(&self) -> Offset {
        first_in_source(&self.parked_records, &self.leases).unwrap_or(self.record.next)
    }

    /// Returns the source offset of a module's first record without an outcome, wherever that is read
    /// from.
    pub(crate) fn first_unsettled(&self) -> Offset {
        self.parked_records.range(..).next().map_or(self.record.next, |(offset, _)| offset)
    }

    /// Returns the positions of the dead letters that were redriven to this lane, and have no
    /// outcome yet.
    pub fn dead_letters(&self) -> impl Iterator<Item = RecordPosition> + '_ {
        self.parked_records.dead_letters().chain(self.leases.dead_letters())
    }

    /// Returns the number of parked records: those that await a retry or the result of an HTTP
    /// call, or wait behind an earlier record.
    pub fn parked(&self) -> u64 {
        self.parked_records.len() as u64
    }

    /// Returns the parked record with the lowest offset, and its failed attempts. Returns `None` if
    /// no record is parked, or if that one has neither failed nor been postponed.
    pub fn first_failed(&self) -> Option<(Offset, &FailedAttempts)> {
        let (offset, parked_record) = self.parked_records.range(..).next()?;
        Some((offset, parked_record.failed.as_deref()?))
    }

    /// Returns the number of records without an outcome: the parked and leased ones, plus
    /// `untouched`, the number of records from the cursor to the end of the partition.
    pub fn lag(&self, untouched: u64) -> u64 {
        untouched + (self.parked_records.len() + self.leases.len()) as u64
    }

    /// Describes for a trace why the record at `offset` has no outcome yet: it has not been
    /// fetched, or is parked or leased. Returns `None` if it has its outcome.
    pub fn waiting(&self, deployment: &DeploymentName, offset: Offset) -> Option<Waiting> {
        let leased = self.leases.get(offset);
        let open_record = self.parked_records.get(offset).or_else(|| Some(&leased?.record));
        if open_record.is_none() && offset < self.record.next {
            return None;
        }

        let failed = open_record.and_then(|open_record| open_record.failed.as_ref());
        let deployment = deployment.clone();
        let attempts = failed.map_or(0, |failed| failed.attempts);
        let leased_until = leased.map(|leased| leased.lease.until);
        let calling = open_record.is_some_and(|open_record| open_record.is_calling());
        let is_in_progress = leased.is_some() || calling;
        let retry_at = if is_in_progress { None } else { failed.map(|failed| failed.retry_at) };
        Some(Waiting { deployment, attempts, retry_at, leased_until, unselected: false, calling })
    }

    /// Whether the lane has fetched the record at `offset`, so that the record is settled, leased
    /// or parked.
    pub fn has_reached(&self, offset: Offset) -> bool {
        offset < self.record.next
            || self.parked_records.get(offset).is_some()
            || self.leases.get(offset).is_some()
    }
}

/// Returns the precondition that a lane's stored cursor still has the revision of `cursor` or, for
/// `None`, that the lane has no cursor.
pub fn revision_precondition(lane: LaneId, cursor: Option<&CursorRecord>) -> Precondition {
    Precondition::Revision { key: CursorsRecord::key_of(lane), revision: revision_of(cursor) }
}

fn revision_of(cursor: Option<&CursorRecord>) -> Revision {
    cursor.map_or((0, 0), |cursor| (cursor.generation, cursor.revision))
}

/// The cursors of all lanes in a shard, with their parked and leased records.
#[derive(Debug, Clone, Default)]
pub struct Cursors {
    pub by_lane: BTreeMap<LaneId, LaneCursor>,
    /// The parked and leased records of the sets that no cursor refers to. No entry is empty.
    /// During recovery, the set's cursor may still follow; afterward, an entry means that its lane
    /// was deleted or reset.
    orphans: BTreeMap<OpenSet, OpenRecords>,
}

/// The parked and the leased records of one lane.
type OpenRecords = (ParkedRecords, Leases);

impl Cursors {
    /// Applies one record of `_cursors`. Compaction keeps only the newest record of each key, so a
    /// lane's parked records may come before its cursor.
    pub fn apply(&mut self, record: CursorsRecord) {
        match record {
            CursorsRecord::Cursor(lane, record) => self.set_cursor(lane, record),
            CursorsRecord::Parked(set, offset, Some(record)) => {
                self.update(set, |parked, _| _ = parked.insert(offset, record));
            }
            CursorsRecord::Parked(set, offset, None) => {
                self.update(set, |parked, _| _ = parked.remove(offset));
            }
            CursorsRecord::Leased(set, part, records) => {
                self.update(set, |_, leases| leases.set_part(part, records));
            }
        }
    }

    /// Sets or deletes a lane's cursor. If that ends the lane's current set of parked and leased
    /// records, they become orphans. If orphans belong to the new cursor's set, it adopts them.
    fn set_cursor(&mut self, lane: LaneId, record: Option<CursorRecord>) {
        let resets = record.as_ref().map(|record| record.resets);
        if self.by_lane.get(&lane).is_some_and(|cursor| Some(cursor.record.resets) != resets)
            && let Some(LaneCursor { record, parked_records, leases }) = self.by_lane.remove(&lane)
        {
            self.add_orphans(record.open_set(lane), (parked_records, leases));
        }

        let Some(record) = record else { return };
        if let Some(cursor) = self.by_lane.get_mut(&lane) {
            cursor.record = record;
        } else {
            let open = self.orphans.remove(&record.open_set(lane));
            let (parked_records, leases) = open.unwrap_or_default();
            self.by_lane.insert(lane, LaneCursor { record, parked_records, leases });
        }
    }

    /// Calls `update` with the parked and leased records of a set, whether they belong to a cursor
    /// or are orphans.
    fn update(&mut self, set: OpenSet, update: impl FnOnce(&mut ParkedRecords, &mut Leases)) {
        match self.by_lane.get_mut(&set.lane) {
            Some(cursor) if cursor.record.resets == set.resets => {
                update(&mut cursor.parked_records, &mut cursor.leases);
            }
            _ => {
                let (mut parked, mut leases) = self.orphans.remove(&set).unwrap_or_default();
                update(&mut parked, &mut leases);
                self.add_orphans(set, (parked, leases));
            }
        }
    }

    fn add_orphans(&mut self, set: OpenSet, (parked, leases): OpenRecords) {
        if !parked.is_empty() || !leases.is_empty() {
            self.orphans.insert(set, (parked, leases));
        }
    }

    /// Gives each lane in the catalog that has no cursor a placeholder whose position is
    /// [unknown](LaneCursor::is_unknown). Recovery calls this, since a cursor may have been lost to
    /// damage.
    pub(crate) fn expect_lanes(&mut self, catalog: &Catalog) {
        for (lane, _) in lanes_in(catalog) {
            if !self.by_lane.contains_key(&lane) {
                let newest = self.orphans.keys().rfind(|set| set.lane == lane);
                let resets = newest.map_or(0, |set| set.resets);
                let unknown = LaneCursor::new(0, Offset::ZERO).record;
                self.set_cursor(lane, Some(CursorRecord { revision: 0, resets, ..unknown }));
            }
        }
    }

    /// Iterates over the tombstones that delete the orphans. Each comes with the positions of the
    /// dead letters that were redriven as those records.
    pub(crate) fn orphans(
        &self,
    ) -> impl Iterator<Item = (CursorsRecord, Vec<RecordPosition>)> + '_ {
        self.orphans.iter().flat_map(|(set, (parked_records, leases))| {
            let parked = parked_records.range(..).map(|(offset, record)| {
                (CursorsRecord::Parked(*set, offset, None), Vec::from_iter(record.dead_letter()))
            });
            let leased = leases.parts().map(|part| {
                let redriven =
                    leases.of_part(part).filter_map(|(_, leased)| leased.record.dead_letter());
                (CursorsRecord::Leased(*set, part, Vec::new()), redriven.collect())
            });
            parked.chain(leased)
        })
    }

    /// Returns the positions of all redriven dead letters that are still needed: those without an
    /// outcome, and those of orphans, which have yet to be reopened.
    pub(crate) fn dead_letters(&self) -> impl Iterator<Item = RecordPosition> + '_ {
        let orphans = self.orphans.values();
        let orphans =
            orphans.flat_map(|(parked, leases)| parked.dead_letters().chain(leases.dead_letters()));
        self.by_lane.values().flat_map(LaneCursor::dead_letters).chain(orphans)
    }

    /// Returns the cursors of all lanes of a deployment.
    pub fn lanes_of(&self, deployment: DeploymentId) -> Vec<(LaneId, LaneCursor)> {
        let first = LaneId { deployment, source: PartitionId::new(TopicId(0), 0) };
        let lanes = self.by_lane.range(first..);
        let lanes = lanes.take_while(|(lane, _)| lane.deployment == deployment);
        lanes.map(|(lane, cursor)| (*lane, cursor.clone())).collect()
    }

    /// Returns the newest record of each key, which is the content of `_cursors` after compaction.
    pub fn records(&self) -> impl Iterator<Item = CursorsRecord> + '_ {
        let lanes = self.by_lane.iter().flat_map(|(lane, cursor)| {
            let known = (!cursor.is_unknown()).then(|| cursor.record.clone());
            let record = known.map(|record| CursorsRecord::Cursor(*lane, Some(record)));
            let set = cursor.record.open_set(*lane);
            record.into_iter().chain(records_of(set, &cursor.parked_records, &cursor.leases))
        });
        let orphans = self.orphans.iter();
        let orphans = orphans.flat_map(|(set, (parked, leases))| records_of(*set, parked, leases));
        lanes.chain(orphans)
    }
}

impl View for Cursors {
    const IS_IN_SNAPSHOT: bool = true;

    type Record = CursorsRecord;

    fn decode(record: RecordRef<'_>) -> Result<CursorsRecord, Error> {
        CursorsRecord::decode(record.key, record.value)
    }

    fn fold(&mut self, _: AppendPoint, record: CursorsRecord) -> Option<LogChange> {
        self.apply(record);
        None
    }

    fn revision(record: &CursorsRecord) -> Option<(RevisionKey, Option<Revision>)> {
        let revision = match record {
            CursorsRecord::Cursor(_, cursor) => Some(revision_of(cursor.as_ref())),
            CursorsRecord::Parked(..) | CursorsRecord::Leased(..) => None,
        };
        Some((CursorsRecord::key_of(record.lane()), revision))
    }

    fn newest(&self) -> impl Iterator<Item = Record> {
        self.records().map(|record| record.encode())
    }

    /// Halts each lane whose cursor is lost, or whose newest record in `_cursors` may be lost. Also
    /// halts a lane if some of its earlier commits are lost, and with them perhaps parked records,
    /// unless it processes its partition strictly in order.
    fn halted(&self, losses: Option<&TopicLosses>, catalog: &Catalog) -> Halted {
        let Some(losses) = losses else { return Halted::Nothing };
        let mut halted = losses.maybe_outdated.clone();
        for (lane, order) in lanes_in(catalog) {
            let key = CursorsRecord::key_of(lane);
            let is_unknown = self.by_lane.get(&lane).is_none_or(LaneCursor::is_unknown);
            if is_unknown || (order != Order::Partition && losses.with_gaps.contains(&key)) {
                halted.insert(key);
            }
        }
        Halted::Owners(halted)
    }

    /// Returns tombstones for the receive cursors, which track the records that other shards
    /// forward, of topics that were deleted.
    fn expired(&self, start_of: &dyn Fn(PartitionId) -> Option<Offset>) -> Vec<Record> {
        let lanes = self.by_lane.keys().rev().take_while(|lane| lane.deployment.is_forwarder());
        let ended = lanes.filter(|lane| start_of(PartitionId::new(lane.source.topic, 0)).is_none());
        let ended = ended.take(crate::limits::EXPIRED_MAX);
        ended.map(|lane| CursorsRecord::Cursor(*lane, None).encode()).collect()
    }

    fn explain(lost: &CorruptRange) -> String {
        format!(
            "corrupt: {lost}; {ADVICE}; the lane then resumes from its last known cursor and reprocesses later records"
        )
    }
}

/// Iterates over the lanes of all deployments that consume records, each with the order that it
/// preserves.
fn lanes_in(catalog: &Catalog) -> impl Iterator<Item = (LaneId, Order)> + '_ {
    let mut lanes = Vec::new();
    for (name, deployment) in catalog.deployments() {
        let Some(spec) = catalog.settings(name) else { continue };
        let Some(delivery) = spec.delivery() else { continue };
        for lane in catalog.lanes(deployment.id, spec.inputs()) {
            lanes.push((lane, delivery.order));
        }
    }
    lanes.into_iter()
}

/// Returns the records of `_cursors` that store the parked and leased records of one set.
fn records_of<'a>(
    set: OpenSet,
    parked_records: &'a ParkedRecords,
    leases: &'a Leases,
) -> impl Iterator<Item = CursorsRecord> + 'a {
    let parked_records = parked_records.range(..).map(move |(at, parked_record)| {
        CursorsRecord::Parked(set, at, Some(parked_record.clone()))
    });
    let leases = leases.parts().map(move |part| {
        let records = leases.of_part(part).map(|(at, leased)| (at, leased.clone()));
        CursorsRecord::Leased(set, part, records.collect())
    });
    parked_records.chain(leases)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::{Lease, LeasePart, LeasedRecord};

    const LANE: LaneId =
        LaneId { deployment: DeploymentId(7), source: PartitionId::new(TopicId(33), 0) };

    const SET: OpenSet = OpenSet { lane: LANE, resets: 0 };

    fn parked_record(offset: u64) -> CursorsRecord {
        CursorsRecord::Parked(SET, Offset(offset), Some(ParkedRecord::new(1)))
    }

    fn folded(records: &[CursorsRecord]) -> Cursors {
        let mut cursors = Cursors::default();
        records.iter().for_each(|record| cursors.apply(record.clone()));
        cursors
    }

    fn with_parked_records() -> Vec<CursorsRecord> {
        let cursor = LaneCursor::new(1, Offset(10)).record;
        vec![
            CursorsRecord::Cursor(LANE, Some(cursor)),
            parked_record(3),
            parked_record(5),
            parked_record(8),
        ]
    }

    #[test]
    fn a_lane_needs_its_source_from_the_first_parked_record_on() {
        let cursors = folded(&with_parked_records());
        let lane = &cursors.by_lane[&LANE];
        assert_eq!((lane.low_watermark(), lane.lag(2)), (Offset(3), 5));
        assert_eq!(LaneCursor::new(1, Offset(10)).low_watermark(), Offset(10));
    }

    #[test]
    fn the_newest_records_restore_the_same_cursors() {
        let mut records = with_parked_records();
        records.push(CursorsRecord::Parked(SET, Offset(5), None));
        let cursors = folded(&records);
        let mut newest: Vec<_> = cursors.records().collect();
        assert_eq!(newest.len(), 3);
        assert_eq!(folded(&newest).by_lane, cursors.by_lane);
        // A cursor is written more often than parked records, so they may come before it.
        newest.reverse();
        let reversed = folded(&newest);
        assert_eq!((reversed.by_lane, reversed.orphans.len()), (cursors.by_lane, 0));
    }

    fn lease(id: u64, offsets: &[u64]) -> CursorsRecord {
        let lease = Lease::own(id, logmill_model::Timestamp(9));
        let leased = LeasedRecord { lease, record: ParkedRecord::new(1) };
        let records = offsets.iter().map(|offset| (Offset(*offset), leased.clone()));
        CursorsRecord::Leased(SET, LeasePart::new(id, Offset(0)), records.collect())
    }

    #[test]
    fn a_record_may_enter_a_lease_before_it_leaves_another() {
        let mut records = with_parked_records();
        records.extend([lease(2, &[0, 1, 2]), lease(1, &[1]), lease(2, &[0, 2])]);
        let leases: Vec<_> = folded(&records).records().skip(4).collect();
        assert_eq!(leases, [lease(2, &[0, 2]), lease(1, &[1])]);
    }

    #[test]
    fn a_reset_leaves_orphans_in_any_order_of_the_records() {
        let reset = CursorRecord { resets: 1, ..LaneCursor::new(2, Offset(10)).record };
        let later =
            CursorsRecord::Parked(reset.open_set(LANE), Offset(5), Some(ParkedRecord::new(1)));
        let mut records = with_parked_records();
        records.extend([lease(1, &[1, 2]), CursorsRecord::Cursor(LANE, Some(reset)), later]);
        let mut compacted = records[1..].to_vec();
        compacted.reverse();
        for mut cursors in [folded(&records), folded(&compacted)] {
            let tombstones: Vec<_> = cursors.orphans().map(|(record, _)| record).collect();
            assert_eq!(tombstones.len(), 4);
            tombstones.into_iter().for_each(|record| cursors.apply(record));
            let lane = &cursors.by_lane[&LANE];
            assert_eq!(
                (lane.low_watermark(), lane.lag(0), cursors.orphans.len()),
                (Offset(5), 1, 0)
            );
        }
    }

    #[test]
    fn the_parked_records_of_a_deleted_lane_can_be_deleted() {
        let ended = [CursorsRecord::Cursor(LANE, None)];
        let all: Vec<_> = with_parked_records().into_iter().chain(ended).collect();
        let ended = folded(&all);
        assert_eq!((ended.by_lane.len(), ended.orphans().count()), (0, 3));
        let newest: Vec<_> = ended.records().collect();
        assert_eq!(folded(&newest).orphans().count(), 3, "they are not forgotten");
        let cleared = ended.orphans().map(|(record, _)| record);
        let cleared: Vec<_> = all.into_iter().chain(cleared).collect();
        assert_eq!(folded(&cleared).orphans().count(), 0);
        // A new lane with the same ID has no parked records of the old one.
        let again: Vec<_> =
            cleared.into_iter().chain(with_parked_records().into_iter().take(1)).collect();
        assert!(folded(&again).by_lane[&LANE].parked_records.is_empty());
    }
}
