//! `_cursors`: the cursor of each lane, and its parked records.
//!
//! Records before the cursor have their outcome, except parked ones: those that await a retry, or
//! an earlier record with the same key. Each is an internal record of its own, so a commit writes
//! only what changed. A redriven dead letter is parked again at its original offset, and read from
//! the dead-letter topic.
//!
//! Other records without an outcome are *leased* to a worker outside the broker, until a deadline.
//! The records of a lease are stored in [parts](LeasePart).
//!
//! Parked and leased records belong to an [`OpenSet`]. A reset begins a new one, so it discards any number of them
//! in one small commit.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use logmill_model::{
    ChangedCalls, Clocks, Counts, DeploymentId, Due, Error, LaneId, Offset, PartitionId, Record,
    TimeDomain, Timestamp, TopicId, is_default, serialize_as_array, serialize_as_numbered_fields,
};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use super::{Delay, Kind, PARTITION_BYTES, get_partition, put_partition};
use crate::RevisionKey;

const CURSOR: Kind = Kind(4, "cursor");
const PARKED: Kind = Kind(12, "parked record");
const LEASE: Kind = Kind(32, "lease");
const LANE_BYTES: usize = 8 + PARTITION_BYTES;
const PARKED_KEY_BYTES: usize = LANE_BYTES + 4 + 8;
const LEASE_KEY_BYTES: usize = PARKED_KEY_BYTES + 8;
/// The offsets that one part of a lease spans.
const PART_OFFSETS: u64 = 32;

/// A lane's cursor. Committed together with the outcome that moves it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CursorRecord {
    /// How often an operator reset the cursor, from 1.
    pub generation: u32,
    /// How often it was committed, from 1.
    pub revision: u64,
    /// How often its parked and leased records were discarded.
    pub resets: u32,
    /// The first offset that the lane has not fetched. Earlier records have their outcome, except
    /// parked ones.
    pub next: Offset,
    /// Counts of the records before `next`.
    pub counts: Counts,
    /// When an operator last reset it. Part of the idempotency keys of HTTP requests: unlike the
    /// generation, it does not recur after a restore.
    pub reset_ts: Option<Timestamp>,
    /// When a queue or webhook last skipped records that retention had removed.
    pub removed_ts: Option<Timestamp>,
    /// In a source of a stream module: the partition's highest event time, or with `upstream` the
    /// watermark of its writers as of `next`.
    pub event_ts: Option<Timestamp>,
    /// In the timers partition of a stream module's lane: the progress of the whole lane.
    pub stream: Option<Box<StreamProgress>>,
    /// Set if earlier decisions about the partition did not contribute to the module's state.
    pub history_start: Option<Box<HistoryStart>>,
    /// The unfetched records that an operator last skipped because retention had removed them.
    pub last_lost: Option<Box<Range<Offset>>>,
    /// Its passes since backward resets, oldest first. The last one is the current one.
    pub passes: Option<Box<[Pass]>>,
    /// In the receive cursor of another shard's forwarding queue: how long its records were in transit.
    pub delays: Option<Box<[Delay]>>,
    /// In a source of a consumer: how far repairs have applied the partition's corrections. `None` stands for the default.
    pub corrections: Option<Box<CorrectionsProgress>>,
}

serialize_as_numbered_fields!(CursorRecord {
    required { 0: generation, 1: revision }
    optional {
        2: next,
        3: counts as StoredCounts,
        4: resets,
        5: reset_ts,
        6: removed_ts,
        7: event_ts,
        8: stream,
        9: history_start,
        10: last_lost,
        11: passes,
        12: delays,
        13: corrections,
    }
});

/// The stored form of [`Counts`]: a list without its trailing zeros. The counts that are most often zero come last.
#[derive(Serialize, Deserialize)]
struct StoredCounts(Vec<u64>);

impl StoredCounts {
    /// The counts, in their stored order.
    fn fields(counts: &mut Counts) -> [&mut u64; 13] {
        let Counts {
            done,
            outputs,
            duplicates,
            dropped,
            calls,
            retried,
            errors,
            dead_lettered,
            failed_calls,
            expired,
            timed_out,
            trapped,
            lost,
        } = counts;
        [
            done,
            outputs,
            duplicates,
            dropped,
            calls,
            retried,
            errors,
            dead_lettered,
            failed_calls,
            expired,
            timed_out,
            trapped,
            lost,
        ]
    }
}

impl From<Counts> for StoredCounts {
    fn from(mut counts: Counts) -> Self {
        let mut list = Self::fields(&mut counts).map(|count| *count).to_vec();
        while list.last() == Some(&0) {
            list.pop();
        }
        Self(list)
    }
}

impl From<StoredCounts> for Counts {
    fn from(StoredCounts(list): StoredCounts) -> Self {
        let mut counts = Self::default();
        for (field, count) in StoredCounts::fields(&mut counts).into_iter().zip(list) {
            *field = count;
        }
        counts
    }
}

/// How far the repairs of a consumer have applied the corrections of one source partition. A lane reads the log as it was
/// written, so only a repair gives it the corrections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CorrectionsProgress {
    /// The first offset in the partition of `TOPIC.corrections` that no repair has read.
    pub applied: Offset,
    /// Set if the lane lacks some of those corrections all the same, to the time from which a repair must give them to it. Either
    /// its last repair has withheld records, or a reset has made it read uncorrected ones again.
    pub lacks_since: Option<Timestamp>,
    /// The start of the lane's last repair, if that was incomplete. Repeating the command repeats that repair, and so lists
    /// what remains again.
    pub incomplete_since: Option<Timestamp>,
    /// The offset at which the lane began to read, or to which it was last reset backward.
    pub start: Offset,
    /// When that happened. Zero for a lane that began at offset 0.
    pub start_ts: Timestamp,
    /// Of the records that a repair adds just before `start`, the lane would have read those from this time on.
    pub reads_since: Timestamp,
    /// Whether it was a reset.
    pub is_start_of_reset: bool,
}

serialize_as_numbered_fields!(CorrectionsProgress {
    required { 0: applied }
    optional {
        1: lacks_since,
        2: incomplete_since,
        3: start,
        4: start_ts,
        5: reads_since,
        6: is_start_of_reset,
    }
});

impl CorrectionsProgress {
    /// Whether the lane has read records without their corrections, which end at this offset.
    pub fn is_stale(&self, corrections_end: Offset) -> bool {
        self.applied < corrections_end || self.lacks_since.is_some()
    }

    /// The progress after a backward reset to the offset `start`.
    #[must_use]
    pub fn after_reset(self, start: Offset, now: Timestamp) -> Self {
        let mut after =
            Self { start, start_ts: now, reads_since: now, is_start_of_reset: true, ..self };
        if self.applied > Offset::ZERO {
            after.lacks_since.get_or_insert(now);
        }
        after
    }
}

impl CursorRecord {
    /// How far repairs have applied the corrections of its partition.
    pub fn corrections_progress(&self) -> CorrectionsProgress {
        self.corrections.as_deref().copied().unwrap_or_default()
    }

    /// The set of its parked and leased records.
    pub fn open_set(&self, lane: LaneId) -> OpenSet {
        OpenSet { lane, resets: self.resets }
    }

    /// The [time](HistoryStart::time) of the start of its history; zero for that of the deployment.
    pub fn history_ts(&self) -> Timestamp {
        self.history_start.as_ref().map_or(Timestamp::ZERO, |start| start.time)
    }

    /// Whether a reset after `time` has made the lane pass an offset again; without one, whether there was any reset.
    pub fn is_reset_since(&self, time: Timestamp, offset: Option<Offset>) -> bool {
        let mut later = self.passes.iter().flatten().filter(|pass| pass.reset_ts > time);
        later.any(|pass| offset.is_none_or(|offset| pass.offsets.contains(&offset)))
    }
}

/// A lane's repeated pass over records, from one backward reset to the next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pass {
    /// The [`CursorRecord::reset_ts`] of its reset, or a time just before the cursor was created.
    pub reset_ts: Timestamp,
    /// The records that it has passed again, or for the current pass, that it is to pass again.
    pub offsets: Range<Offset>,
    /// Contains the records that it has skipped, such as removed, expired or unselected ones.
    pub skipped_span: Range<Offset>,
    /// Their number. If it is not the length of the span, any record in the span may have been handled.
    pub skipped: u64,
}

serialize_as_array!(Pass [reset_ts, offsets, skipped_span, skipped]);

/// The point at which a lane was last without state: its creation, or a reset that deleted the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HistoryStart {
    /// The end of the deployment's partition of `_decisions`.
    pub decisions: Offset,
    /// The time, which identifies it in the decisions that follow.
    pub time: Timestamp,
}

serialize_as_array!(HistoryStart [decisions, time]);

/// The state of a stream module's lane besides its entries and cursors. Each commit of the lane has it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StreamProgress {
    /// The lane's clocks.
    pub clocks: Clocks,
    /// No later output has an earlier event time, unless its cause was late.
    pub output_watermark: Timestamp,
    /// The time of the lane's first run since its creation or reset.
    pub started_ts: Option<Timestamp>,
    /// An operator's request that has yet to take effect.
    pub advance: Option<WatermarkAdvance>,
    /// The number of records and timers that the lane has parked.
    pub arrivals: u64,
    /// The next offset to copy of each partition of the lane's tables, in order.
    pub tables: Vec<(PartitionId, Offset)>,
    /// The [`Partitioner`](logmill_model::Partitioner)s that the deployment's keys have ruled out, as
    /// a bit for each index.
    pub excluded_partitioners: u8,
    /// The number of records whose event time was too far ahead of their append time to move a watermark.
    pub future_records: u64,
    /// The number of records that were behind the watermark when they arrived, whatever their outcome.
    pub late_records: u64,
}

serialize_as_numbered_fields!(StreamProgress {
    required { 0: clocks }
    optional {
        1: output_watermark,
        2: started_ts,
        3: advance,
        4: arrivals,
        5: tables,
        6: excluded_partitioners,
        7: future_records,
        8: late_records,
    }
});

/// A request to advance a lane's watermark. It is due like a processing-time timer, so it overtakes no earlier record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatermarkAdvance {
    /// The new watermark.
    pub to: Timestamp,
    /// The time of the request.
    pub requested_ts: Timestamp,
}

impl WatermarkAdvance {
    /// Whether a lane with these clocks has read the records from before the request.
    pub fn is_due(self, clocks: Clocks) -> bool {
        clocks.get(TimeDomain::Processing) > self.requested_ts
    }
}

impl StreamProgress {
    /// The next offset to copy of a table's partition.
    pub fn table_position(&self, partition: PartitionId) -> Offset {
        let found = self.tables.binary_search_by_key(&partition, |(known, _)| *known);
        found.map_or(Offset::ZERO, |index| self.tables[index].1)
    }

    /// Sets the next offset to copy of a table's partition.
    pub fn set_table_position(&mut self, partition: PartitionId, next: Offset) {
        match self.tables.binary_search_by_key(&partition, |(known, _)| *known) {
            Ok(index) => self.tables[index].1 = next,
            Err(index) => self.tables.insert(index, (partition, next)),
        }
    }
}

/// When a record or timer was parked in a stream module's lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Arrival {
    /// Orders the parked records of a key across the lane's partitions, from 1; 0 if it was redriven.
    pub sequence: u64,
    /// The clocks that each of its attempts sees.
    pub clocks: Clocks,
    /// The due time of a timer.
    pub timer: Option<Due>,
}

serialize_as_array!(Arrival [sequence, clocks, timer]);

impl Arrival {
    /// The clocks by which the lane has finished everything, as far as this record is concerned.
    pub fn settled(&self) -> Clocks {
        self.timer.map_or(self.clocks, |due| self.clocks.held_at(due.domain, due.at))
    }
}

/// A record before a lane's cursor without an outcome.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParkedRecord {
    /// Hash of its key; 0 if unknown.
    pub key: u64,
    /// Its failed attempts. None if it only waits for an earlier record with its key.
    pub failed: Option<Box<FailedAttempts>>,
    /// How often the process crashed while the record was handled in isolation.
    #[serde(default, skip_serializing_if = "is_default")]
    pub crashes: u32,
    /// Its priority, in a queue that has priorities. Higher ones are delivered first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub priority: u8,
    /// Where to read the record if not from its source: the dead letter of a redriven record.
    pub place: Option<Box<RecordPosition>>,
    /// Its leases that ended without an outcome, since it was last fetched or redriven.
    pub ended_leases: Option<Box<EndedLeases>>,
    /// Set in the lanes of stream modules, except before the first attempt after a redrive.
    pub arrival: Option<Box<Arrival>>,
    /// Set from when it is moved to the back of its queue until its next lease.
    pub requeued: Option<Box<Requeued>>,
    /// Set from its first HTTP call on. The record is then read from its [call history](super::CallHistory), and is the first
    /// of its key.
    pub calls: Option<ParkedCalls>,
    /// The operator's choice in the redrive that has parked it, until its first run.
    pub changed_calls: Option<ChangedCalls>,
}

/// The state of a parked record that has made HTTP calls. A *ticket* numbers the calls that a record has sent, from 1. It
/// tells the result of one call from the result of an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ParkedCalls {
    /// It awaits the result of the call with this ticket, and is not due.
    Awaiting(u32),
    /// That result has arrived, so the record is due. Results are only in memory until a run has used them, so this state is
    /// stored as `Awaiting`.
    Answered(u32),
    /// Its attempt has failed, and it awaits the next one.
    Retrying,
}

/// The position of a record that was moved to the back of its queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requeued {
    /// The end of the source at that time. The new records before this offset precede it.
    pub end: Offset,
    /// Orders the lane's requeued records, from 1.
    pub sequence: u64,
}

/// The IDs of a record's first and latest ended lease. A lane's lease IDs grow, so a lease from
/// before a reset, a redrive or a restore is outside this range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndedLeases {
    /// The ID of the first.
    pub first: u64,
    /// The ID of the latest.
    pub last: u64,
}

serialize_as_array!(EndedLeases [first, last]);

impl AsRef<Self> for ParkedRecord {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl ParkedRecord {
    /// Creates a record without attempts, from the hash of its key.
    pub fn new(key: u64) -> Self {
        Self {
            key,
            failed: None,
            crashes: 0,
            priority: 0,
            place: None,
            ended_leases: None,
            arrival: None,
            requeued: None,
            calls: None,
            changed_calls: None,
        }
    }

    /// Whether it is read from its source, rather than from its dead letter or its call history.
    pub fn is_in_source(&self) -> bool {
        self.place.is_none() && self.calls.is_none()
    }

    /// Whether its attempt has made a call, and has not run with the result yet.
    pub fn is_calling(&self) -> bool {
        matches!(self.calls, Some(ParkedCalls::Awaiting(_) | ParkedCalls::Answered(_)))
    }

    /// The record as a commit stores it.
    pub fn to_stored(&self) -> Self {
        match self.calls {
            Some(ParkedCalls::Answered(ticket)) => {
                Self { calls: Some(ParkedCalls::Awaiting(ticket)), ..self.clone() }
            }
            _ => self.clone(),
        }
    }

    /// The number of its next attempt, from 1. While it is leased, that is the current one.
    pub fn next_attempt(&self) -> u32 {
        self.failed.as_ref().map_or(0, |failed| failed.attempts).saturating_add(1)
    }

    /// The position of its dead letter, if it was redriven.
    pub fn dead_letter(&self) -> Option<RecordPosition> {
        self.place.as_deref().copied()
    }

    /// Whether it has any state besides its key.
    fn has_history(&self) -> bool {
        self.failed.is_some()
            || self.crashes > 0
            || self.priority > 0
            || self.place.is_some()
            || self.ended_leases.is_some()
    }
}

/// Identifies the parked and leased records of a lane between two resets. Those of a set that no cursor has are
/// *orphans*, which are deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpenSet {
    /// The lane.
    pub lane: LaneId,
    /// See [`CursorRecord::resets`].
    pub resets: u32,
}

/// The terms on which a worker holds a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// The same for the records that the worker received together.
    pub id: u64,
    /// When it was granted. Extending it does not change this.
    pub since: Timestamp,
    /// When it expires.
    pub until: Timestamp,
    /// None for the broker's own leases.
    pub lessee: Option<Arc<Lessee>>,
}

impl Lease {
    /// A lease that the broker holds itself.
    pub fn own(id: u64, until: Timestamp) -> Self {
        Self { id, since: Timestamp::ZERO, until, lessee: None }
    }

    /// Whether it lasts until it is settled: it has neither a deadline nor a session.
    pub fn is_unlimited(&self) -> bool {
        self.until == Lessee::NO_DEADLINE && self.session().is_none()
    }

    /// The ID of the session that holds it, if any.
    pub fn session(&self) -> Option<u64> {
        self.lessee.as_ref()?.session
    }
}

/// A record that is leased to a worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeasedRecord {
    /// Its lease.
    pub lease: Lease,
    /// Its delivery state, as for a parked record.
    pub record: ParkedRecord,
}

impl AsRef<ParkedRecord> for LeasedRecord {
    fn as_ref(&self) -> &ParkedRecord {
        &self.record
    }
}

/// The worker that holds a lease.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lessee {
    /// The ID of the session with which the lease ends, if it has no timeout.
    pub session: Option<u64>,
    /// The name that the worker gave, or else its protocol and address.
    pub worker: String,
}

serialize_as_array!(Lessee [session, worker]);

impl Lessee {
    /// The deadline of unlimited leases, such as those of a session: the last millisecond of the year 9999.
    pub const NO_DEADLINE: Timestamp = Timestamp(253_402_300_799_999);
}

/// The unsettled records of one lease within 32 offsets. They are stored together: a batch is leased with few
/// internal records, and an ack rewrites little.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeasePart {
    /// The first offset that it spans.
    pub start: Offset,
    /// The ID of the lease.
    pub id: u64,
}

impl LeasePart {
    /// The part of a lease that has this offset.
    pub fn new(id: u64, offset: Offset) -> Self {
        Self { start: Offset(offset.0 - offset.0 % PART_OFFSETS), id }
    }

    /// The offsets that it spans.
    pub fn offsets(self) -> Range<Offset> {
        self.start..self.offset(PART_OFFSETS)
    }

    fn offset(self, distance: u64) -> Offset {
        Offset(self.start.0.saturating_add(distance))
    }
}

/// The layout of a [`LeasePart`]: most records have the same deadline and no history.
struct LeaseLayout {
    since: Timestamp,
    until: Timestamp,
    lessee: Option<Lessee>,
    /// Distance from the start of the part, hash of the key.
    plain: Vec<(u64, u64)>,
    /// The other records: distance, deadline, record.
    others: Vec<(u64, Timestamp, ParkedRecord)>,
}

serialize_as_array!(LeaseLayout [since, until, lessee, plain, others]);

impl LeaseLayout {
    /// `None` if there are no records.
    fn new(part: LeasePart, records: &[(Offset, LeasedRecord)]) -> Option<Self> {
        let Lease { since, until, ref lessee, .. } = records.first()?.1.lease;
        let lessee = lessee.as_deref().cloned();
        let mut layout = Self { since, until, lessee, plain: Vec::new(), others: Vec::new() };
        for (offset, LeasedRecord { lease, record }) in records {
            let distance = part.start.distance_to(*offset);
            if lease.until == until && !record.has_history() {
                layout.plain.push((distance, record.key));
            } else {
                layout.others.push((distance, lease.until, record.clone()));
            }
        }
        Some(layout)
    }

    fn into_records(self, part: LeasePart) -> Vec<(Offset, LeasedRecord)> {
        let Self { since, until, lessee, plain, others } = self;
        let lessee = lessee.map(Arc::new);
        let plain = plain.into_iter().map(|(at, key)| (at, until, ParkedRecord::new(key)));
        let all = plain.chain(others).map(|(distance, until, record)| {
            let lease = Lease { id: part.id, since, until, lessee: lessee.clone() };
            (part.offset(distance), LeasedRecord { lease, record })
        });
        let mut records: Vec<_> = all.collect();
        records.sort_unstable_by_key(|(offset, _)| *offset);
        records
    }
}

/// The position of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RecordPosition {
    /// The partition.
    pub partition: PartitionId,
    /// The offset.
    pub offset: Offset,
}

/// The failed attempts at a record that will be retried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedAttempts {
    /// Number of attempts, at least 1.
    pub attempts: u32,
    /// When the first one failed.
    pub first_failed_ts: Timestamp,
    /// When the last one failed.
    pub last_failed_ts: Timestamp,
    /// When the next attempt is due.
    pub retry_at: Timestamp,
}

serialize_as_array!(FailedAttempts [attempts, first_failed_ts, last_failed_ts, retry_at]);

/// A record of `_cursors`; None means that the key was deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CursorsRecord {
    /// A lane's cursor; None if the lane was removed.
    Cursor(LaneId, Option<CursorRecord>),
    /// A parked record; None once it has an outcome.
    Parked(OpenSet, Offset, Option<ParkedRecord>),
    /// A part of a lease with its records, in order; none once all are settled.
    Leased(OpenSet, LeasePart, Vec<(Offset, LeasedRecord)>),
}

impl CursorsRecord {
    /// Encodes the record to append.
    pub fn encode(&self) -> Record {
        match self {
            Self::Cursor(lane, cursor) => CURSOR.record(encode_lane(*lane), cursor.as_ref()),
            Self::Parked(set, offset, parked) => {
                PARKED.record(encode_offset(*set, *offset), parked.as_ref())
            }
            Self::Leased(set, part, records) => {
                let mut key = encode_offset(*set, part.start);
                key.put_u64(part.id);
                LEASE.record(key, LeaseLayout::new(*part, records).as_ref())
            }
        }
    }

    /// Decodes a record of `_cursors`.
    ///
    /// # Errors
    /// [`Error::Layout`].
    pub fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, Error> {
        let mut key = key.unwrap_or_default();
        if ![LANE_BYTES, PARKED_KEY_BYTES, LEASE_KEY_BYTES].contains(&key.len()) {
            let what = format!("invalid key length {}", key.len());
            return Err(Error::Layout { noun: "cursor record", what });
        }
        let deployment = DeploymentId(key.get_u64());
        let lane = LaneId { deployment, source: get_partition(&mut key) };
        if key.is_empty() {
            return Ok(Self::Cursor(lane, CURSOR.decode(value)?));
        }
        let set = OpenSet { lane, resets: key.get_u32() };
        let offset = Offset(key.get_u64());
        if key.is_empty() {
            return Ok(Self::Parked(set, offset, PARKED.decode(value)?));
        }
        let part = LeasePart { start: offset, id: key.get_u64() };
        let records = LEASE.decode::<LeaseLayout>(value)?.map(|layout| layout.into_records(part));
        Ok(Self::Leased(set, part, records.unwrap_or_default()))
    }

    /// The key of a lane's cursor, for commits that are conditional on it.
    pub fn key_of(lane: LaneId) -> RevisionKey {
        RevisionKey { topic: TopicId::CURSORS, key: encode_lane(lane).into() }
    }

    /// The lane that the record belongs to.
    pub fn lane(&self) -> LaneId {
        match self {
            Self::Cursor(lane, _) => *lane,
            Self::Parked(set, ..) | Self::Leased(set, ..) => set.lane,
        }
    }
}

fn encode_lane(lane: LaneId) -> Vec<u8> {
    let mut key = Vec::with_capacity(LEASE_KEY_BYTES);
    key.put_u64(lane.deployment.0);
    put_partition(&mut key, lane.source);
    key
}

fn encode_offset(set: OpenSet, offset: Offset) -> Vec<u8> {
    let mut key = encode_lane(set.lane);
    key.put_u32(set.resets);
    key.put_u64(offset.0);
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lane() -> LaneId {
        LaneId { deployment: DeploymentId(1), source: PartitionId::new(TopicId(0x0203), 4) }
    }

    fn set() -> OpenSet {
        OpenSet { lane: lane(), resets: 3 }
    }

    fn decoded(record: &Record) -> Result<CursorsRecord, Error> {
        CursorsRecord::decode(record.key.as_deref(), record.value.as_deref())
    }

    #[test]
    fn a_cursor_has_golden_bytes() {
        let next = Offset(3);
        let counts = Counts { done: 3, duplicates: 1, ..Counts::default() };
        let cursor = CursorRecord {
            reset_ts: None,
            removed_ts: None,
            event_ts: None,
            stream: None,
            history_start: None,
            last_lost: None,
            passes: None,
            delays: None,
            generation: 1,
            revision: 2,
            resets: 0,
            next,
            counts,
            corrections: None,
        };
        let cursor = CursorsRecord::Cursor(lane(), Some(cursor));
        let record = cursor.encode();
        assert_eq!(
            record.key.as_deref(),
            Some(&[0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 2, 3, 0, 0, 0, 4][..])
        );
        assert_eq!(
            record.value.as_deref().unwrap(),
            &b"\x04\x01\xa4\x00\x01\x01\x02\x02\x03\x03\x83\x03\x00\x01"[..]
        );
        assert_eq!(decoded(&record), Ok(cursor));
        let ended = CursorsRecord::Cursor(lane(), None);
        assert_eq!(decoded(&ended.encode()), Ok(ended));
    }

    #[test]
    fn a_parked_record_has_golden_bytes() {
        let failed = FailedAttempts {
            attempts: 2,
            first_failed_ts: Timestamp(5),
            last_failed_ts: Timestamp(6),
            retry_at: Timestamp(7),
        };
        let parked = ParkedRecord { failed: Some(Box::new(failed)), ..ParkedRecord::new(8) };
        let parked = CursorsRecord::Parked(set(), Offset(0x0506), Some(parked));
        let record = parked.encode();
        assert_eq!(
            record.key.as_deref().unwrap()[LANE_BYTES..],
            [0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 5, 6]
        );
        assert_eq!(
            record.value.as_deref().unwrap(),
            &b"\x0c\x01\xa2\x63key\x08\x66failed\x84\x02\x05\x06\x07"[..]
        );
        assert_eq!(decoded(&record), Ok(parked));
        let settled = CursorsRecord::Parked(set(), Offset(7), None);
        assert_eq!(decoded(&settled.encode()), Ok(settled));
    }

    #[test]
    fn a_parked_redriven_record_has_golden_bytes() {
        let partition = PartitionId::new(TopicId(20), 3);
        let place = Some(Box::new(RecordPosition { partition, offset: Offset(21) }));
        let parked = ParkedRecord { place, ..ParkedRecord::new(8) };
        let parked = CursorsRecord::Parked(set(), Offset(7), Some(parked));
        let record = parked.encode();
        assert_eq!(
            record.value.as_deref().unwrap(),
            &b"\x0c\x01\xa2\x63key\x08\x65place\xa2\
               \x69partition\x82\x14\x03\x66offset\x15"[..]
        );
        assert_eq!(decoded(&record), Ok(parked));
    }

    #[test]
    fn the_ended_leases_of_a_parked_record_have_golden_bytes() {
        let ended_leases = Some(Box::new(EndedLeases { first: 1, last: 2 }));
        let parked = ParkedRecord { ended_leases, ..ParkedRecord::new(8) };
        let parked = CursorsRecord::Parked(set(), Offset(7), Some(parked));
        let record = parked.encode();
        assert_eq!(
            record.value.as_deref().unwrap(),
            &b"\x0c\x01\xa2\x63key\x08\x6cended_leases\x82\x01\x02"[..]
        );
        assert_eq!(decoded(&record), Ok(parked));
    }

    #[test]
    fn a_requeued_record_has_golden_bytes() {
        let requeued = Some(Box::new(Requeued { end: Offset(10), sequence: 2 }));
        let parked = ParkedRecord { requeued, ..ParkedRecord::new(8) };
        let parked = CursorsRecord::Parked(set(), Offset(7), Some(parked));
        let record = parked.encode();
        assert_eq!(
            record.value.as_deref().unwrap(),
            &b"\x0c\x01\xa2\x63key\x08\x68requeued\xa2\x63end\x0a\x68sequence\x02"[..]
        );
        assert_eq!(decoded(&record), Ok(parked));
    }

    #[test]
    fn a_lease_has_golden_bytes() {
        let lessee = Arc::new(Lessee { session: Some(7), worker: "w".to_owned() });
        let leased = |offset, until, record| {
            let lessee = Some(Arc::clone(&lessee));
            let lease = Lease { id: 0x0506, since: Timestamp(8), until: Timestamp(until), lessee };
            (Offset(offset), LeasedRecord { lease, record })
        };
        let records = vec![
            leased(33, 9, ParkedRecord::new(1)),
            leased(34, 10, ParkedRecord::new(3)),
            leased(35, 9, ParkedRecord { crashes: 1, ..ParkedRecord::new(4) }),
        ];
        let part = LeasePart::new(0x0506, Offset(33));
        let lease = CursorsRecord::Leased(set(), part, records);
        let record = lease.encode();
        assert_eq!(
            record.key.as_deref().unwrap()[LANE_BYTES..],
            [0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 32, 0, 0, 0, 0, 0, 0, 5, 6]
        );
        assert_eq!(
            record.value.as_deref().unwrap(),
            &b"\x20\x01\x85\x08\x09\x82\x07\x61w\x81\x82\x01\x01\
               \x82\x83\x02\x0a\xa1\x63key\x03\x83\x03\x09\xa2\x63key\x04\x67crashes\x01"[..]
        );
        assert_eq!(decoded(&record), Ok(lease));
        let settled = CursorsRecord::Leased(set(), part, Vec::new());
        assert_eq!(decoded(&settled.encode()), Ok(settled));
    }

    #[test]
    fn keys_of_other_lengths_are_rejected() {
        for length in [0, 19, 21, 31, 33, 41] {
            let read = CursorsRecord::decode(Some(&vec![0; length]), None);
            assert!(matches!(read, Err(Error::Layout { .. })), "{length}");
        }
    }
}
