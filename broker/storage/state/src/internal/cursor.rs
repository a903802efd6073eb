//! The internal topic `_cursors`: the cursor of each lane, and its parked and leased records.
//!
//! A lane is one deployment on one source partition, and its *cursor* is its position there. The
//! records before the cursor have their outcome, with two exceptions:
//!
//! - A *parked* record awaits a retry, or an earlier record with the same key. Each is an internal
//!   record of its own, so a commit writes only what has changed. A dead letter that an operator
//!   *redrives* is parked again at its original offset, and read from the dead-letter topic.
//! - A *leased* record is held by a worker outside the broker, until a deadline. The records of a
//!   lease are stored in [parts](LeasePart).
//!
//! Parked and leased records belong to an [`OpenSet`]. A reset of the cursor begins a new set, so
//! it discards any number of them in one small commit.
//!
//! A *repair* reprocesses past input, and writes the outputs that have changed as *corrections* to
//! `TOPIC.corrections`.
//!
//! A stream module's lane has a cursor on each partition that it reads, including its *timers
//! partition*: its partition of the topic `NAME.timers`.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use logmill_model::{
    ChangedCalls, Clocks, Counts, DeploymentId, Due, Error, LaneId, Offset, PartitionId, Record,
    TimeDomain, Timestamp, TopicId, is_default, serialize_as_array, serialize_as_numbered_fields,
};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use super::{CallStart, Delay, Kind, PARTITION_BYTES, get_partition, put_partition};
use crate::RevisionKey;

const CURSOR: Kind = Kind(4, "cursor");
const PARKED: Kind = Kind(12, "parked record");
const LEASE: Kind = Kind(32, "lease");
/// The size of a cursor's key, which identifies its lane: the deployment ID and the source
/// partition.
const LANE_BYTES: usize = 8 + PARTITION_BYTES;
/// The size of a parked record's key: the lane, its number of resets, and the offset.
const PARKED_KEY_BYTES: usize = LANE_BYTES + 4 + 8;
/// The size of a lease part's key: as for a parked record, followed by the lease ID.
const LEASE_KEY_BYTES: usize = PARKED_KEY_BYTES + 8;
/// The number of consecutive offsets that one stored part of a lease spans.
const PART_OFFSETS: u64 = 32;

/// The stored position of a lane in its source partition. It is committed together with the
/// outcomes that move it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CursorRecord {
    /// Starts at 1, and grows each time an operator moves the cursor. It is 0 if the stored cursor
    /// is lost.
    pub generation: u32,
    /// Starts at 1, and grows with each commit of the cursor.
    pub revision: u64,
    /// How often a reset has discarded the lane's parked and leased records. It is part of their
    /// keys.
    pub resets: u32,
    /// The first offset that the lane has not fetched. Earlier records have their outcome, except
    /// parked and leased ones.
    pub next: Offset,
    /// The counters of the lane's outcomes and attempts, such as how many records were done or
    /// retried.
    pub counts: Counts,
    /// When an operator last reset the cursor, if ever. This is part of the idempotency keys of
    /// HTTP requests because, unlike the generation, it does not recur after a backup is restored.
    pub reset_ts: Option<Timestamp>,
    /// When a queue or webhook last skipped records that retention had removed, if ever.
    pub removed_ts: Option<Timestamp>,
    /// For a source of a stream module: the highest event time read from the partition. If the
    /// module follows the watermark of the deployments that write to the source instead, that
    /// watermark as of the cursor's position.
    pub event_ts: Option<Timestamp>,
    /// The progress of a stream module's whole lane. It is set only in the cursor of the lane's
    /// timers partition.
    pub stream: Option<Box<StreamProgress>>,
    /// Where the history that led to the module's current state begins. It is set if the
    /// deployment's earlier decisions about this partition did not contribute to that state.
    pub history_start: Option<Box<HistoryStart>>,
    /// The offsets that an operator last made the lane skip because retention had removed them
    /// before they were fetched.
    pub last_lost: Option<Box<Range<Offset>>>,
    /// The lane's repeated passes over records after backward resets, oldest first. The last is the
    /// current one.
    pub passes: Option<Box<[Pass]>>,
    /// How long records were in transit. It is set only in a receive cursor, which tracks the
    /// records that have arrived from another shard's forwarding queue.
    pub delays: Option<Box<[Delay]>>,
    /// For a source of a consumer: how far repairs have applied the partition's corrections. `None`
    /// stands for the default value.
    pub corrections: Option<Box<CorrectionsProgress>>,
    /// Under partition order: set from a request for a retry until the next record succeeds.
    pub outage: Option<Box<Outage>>,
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
        14: outage,
    }
});

/// The part of the retry period that the consecutive failures of a partition have used. The next
/// record that asks for a retry gets only the rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outage {
    /// How long records have been retried, in milliseconds.
    pub spent_ms: u64,
    /// When a retry was last requested.
    pub last_failed_ts: Timestamp,
}

serialize_as_array!(Outage [spent_ms, last_failed_ts]);

/// The stored form of [`Counts`]: a list without its trailing zeros. The counts that are most often zero come last.
#[derive(Serialize, Deserialize)]
struct StoredCounts(Vec<u64>);

impl StoredCounts {
    /// Returns references to all fields of `counts`, in their stored order.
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

/// How far the repairs of a consumer have applied the corrections of one source partition. A lane
/// reads its source as that was first written, so only a repair of the consumer gives it the
/// corrections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CorrectionsProgress {
    /// The first offset in the partition of `TOPIC.corrections` that no repair has read.
    pub applied: Offset,
    /// Set if the lane lacks some of the corrections that count as applied. The value is the time
    /// from which a repair must reprocess the lane's input. That happens if its last repair has
    /// withheld records, or if a reset has made it read uncorrected records again.
    pub lacks_since: Option<Timestamp>,
    /// The time from which the lane's last repair reprocessed its input, if that repair was
    /// incomplete. Running the command again repeats that repair, and so lists what remains.
    pub incomplete_since: Option<Timestamp>,
    /// The offset at which the lane began to read, or to which it was last reset backward.
    pub start: Offset,
    /// When the lane began to read, or was last reset backward; zero for a lane that was created at
    /// offset 0.
    pub start_ts: Timestamp,
    /// The time from which the lane was meant to read. If a repair of an earlier stage inserts
    /// records just before the lane's first offset, the lane would have read those from this time
    /// on.
    pub reads_since: Timestamp,
    /// Whether the lane's first offset was set by a reset, rather than by the creation of the lane.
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
    /// Whether the lane has read records without their corrections, given that the partition of
    /// those corrections ends at `corrections_end`.
    pub fn is_stale(&self, corrections_end: Offset) -> bool {
        self.applied < corrections_end || self.lacks_since.is_some()
    }

    /// Returns the progress after a backward reset to the offset `start`. The lane then reads
    /// uncorrected records again, so it lacks any corrections that were applied.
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
    /// Returns how far repairs have applied the corrections of this cursor's partition.
    pub fn corrections_progress(&self) -> CorrectionsProgress {
        self.corrections.as_deref().copied().unwrap_or_default()
    }

    /// Returns the set that the parked and leased records of this cursor belong to.
    pub fn open_set(&self, lane: LaneId) -> OpenSet {
        OpenSet { lane, resets: self.resets }
    }

    /// Returns the [time](HistoryStart::time) at which the history of the lane's state begins; zero
    /// if it begins with the deployment.
    pub fn history_ts(&self) -> Timestamp {
        self.history_start.as_ref().map_or(Timestamp::ZERO, |start| start.time)
    }

    /// Whether a reset after `time` has made the lane repeat `offset`. If `offset` is `None`,
    /// whether there was any backward reset after `time`.
    pub fn is_reset_since(&self, time: Timestamp, offset: Option<Offset>) -> bool {
        let mut later = self.passes.iter().flatten().filter(|pass| pass.reset_ts > time);
        later.any(|pass| offset.is_none_or(|offset| pass.offsets.contains(&offset)))
    }
}

/// A lane's repeated pass over records, which lasts from one backward reset of its cursor to the
/// next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pass {
    /// The [`CursorRecord::reset_ts`] of the reset that began this pass, or a time just before the
    /// cursor was created.
    pub reset_ts: Timestamp,
    /// The offsets that the lane has repeated in this pass or, in the current pass, is to repeat.
    pub offsets: Range<Offset>,
    /// The smallest range that contains all records which this pass has skipped, such as removed,
    /// expired or unselected ones.
    pub skipped_span: Range<Offset>,
    /// The number of records that this pass has skipped. If it equals the length of `skipped_span`,
    /// the pass has skipped that whole span. Otherwise it is unknown which records there were
    /// handled.
    pub skipped: u64,
}

serialize_as_array!(Pass [reset_ts, offsets, skipped_span, skipped]);

/// The point at which a lane's module state was last empty: the lane's creation, or a reset that
/// deleted the state. A replay cannot go back further.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HistoryStart {
    /// The end offset that the deployment's partition of `_decisions` had at that point.
    pub decisions: Offset,
    /// The time of that point, by which later records of `_decisions` refer to it.
    pub time: Timestamp,
}

serialize_as_array!(HistoryStart [decisions, time]);

/// The clocks and counters of a stream module's lane, apart from its module state and its cursors.
/// Each commit of the lane stores it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StreamProgress {
    /// The lane's processing time and watermark.
    pub clocks: Clocks,
    /// The watermark of the lane's outputs: no later output has an earlier event time, unless it is
    /// caused by a late record.
    pub output_watermark: Timestamp,
    /// The time of the lane's first run since its creation or reset; `None` before that run.
    pub started_ts: Option<Timestamp>,
    /// An operator's request to advance the watermark, until it has taken effect.
    pub advance: Option<WatermarkAdvance>,
    /// How many records and timers the lane has parked so far. It provides their [sequence
    /// numbers](Arrival::sequence).
    pub arrivals: u64,
    /// For each partition of the module's tables, the next offset to copy into the lane's state.
    /// Sorted by partition.
    pub tables: Vec<(PartitionId, Offset)>,
    /// The [`Partitioner`](logmill_model::Partitioner)s that the module's input cannot have been
    /// written with, judging by the partitions in which its keys were found. Has one bit for each.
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

/// An operator's request to advance a lane's watermark. It becomes due like a processing-time
/// timer, so it overtakes no record that was appended before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatermarkAdvance {
    /// The new watermark.
    pub to: Timestamp,
    /// The time of the request.
    pub requested_ts: Timestamp,
}

impl WatermarkAdvance {
    /// Whether a lane with these clocks has read all records that were appended before the request.
    pub fn is_due(self, clocks: Clocks) -> bool {
        clocks.get(TimeDomain::Processing) > self.requested_ts
    }
}

impl StreamProgress {
    /// Returns the next offset to copy from a table's partition; 0 if the lane has not copied from
    /// it yet.
    pub fn table_position(&self, partition: PartitionId) -> Offset {
        let found = self.tables.binary_search_by_key(&partition, |(known, _)| *known);
        found.map_or(Offset::ZERO, |index| self.tables[index].1)
    }

    /// Sets the next offset to copy from a table's partition.
    pub fn set_table_position(&mut self, partition: PartitionId, next: Offset) {
        match self.tables.binary_search_by_key(&partition, |(known, _)| *known) {
            Ok(index) => self.tables[index].1 = next,
            Err(index) => self.tables.insert(index, (partition, next)),
        }
    }
}

/// The moment at which a stream module's lane parked a record or timer: its order among the parked
/// ones, and the lane's clocks at the time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Arrival {
    /// Orders the parked records of a key across the lane's partitions. It starts at 1, and is 0
    /// for a redriven record.
    pub sequence: u64,
    /// The clocks that each attempt at the record sees.
    pub clocks: Clocks,
    /// When the timer was due, if a timer was parked rather than a record.
    pub timer: Option<Due>,
}

serialize_as_array!(Arrival [sequence, clocks, timer]);

impl Arrival {
    /// Returns the clocks up to which the lane may count its work as finished while this record is
    /// parked. A timer holds its clock back to its due time.
    pub fn settled(&self) -> Clocks {
        self.timer.map_or(self.clocks, |due| self.clocks.held_at(due.domain, due.at))
    }
}

/// The delivery state of a record that is before its lane's cursor, but has no outcome yet.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParkedRecord {
    /// The hash of the record's key; 0 if the key is unknown.
    pub key: u64,
    /// The record's failed attempts, and the time of the next one. `None` if it has neither failed
    /// nor been postponed, as when it only waits for an earlier record with its key.
    pub failed: Option<Box<FailedAttempts>>,
    /// How often the broker's process has crashed while this record was being handled alone.
    #[serde(default, skip_serializing_if = "is_default")]
    pub crashes: u32,
    /// The record's priority, in a queue that has priorities. Higher ones are delivered first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub priority: u8,
    /// The position of the record's dead letter, if it was redriven. It is then read from there
    /// instead of from its source.
    pub place: Option<Box<RecordPosition>>,
    /// The leases of the record that have ended without an outcome, since it was last fetched or
    /// redriven. A late ack is checked against them.
    pub ended_leases: Option<Box<EndedLeases>>,
    /// The record's order among the parked ones, and the lane's clocks when it was parked. It is
    /// set only in the lanes of stream modules, and for a redriven record only from its first
    /// attempt on.
    pub arrival: Option<Box<Arrival>>,
    /// The record's position at the back of its queue, from when it is moved there until its next
    /// lease.
    pub requeued: Option<Box<Requeued>>,
    /// The state of the record's HTTP calls, from its first call on. The record is then read from
    /// its [call history](super::CallHistory), and precedes all other parked records of its key.
    pub calls: Option<ParkedCalls>,
    /// The operator's choice of what to do if the module no longer repeats the record's HTTP calls.
    /// It is set by a redrive, until the record's next run.
    pub changed_calls: Option<ChangedCalls>,
    /// Whether an operator has consented to send calls again that their hosts may not recognize. It
    /// is set by a redrive, until the record's next run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub may_repeat_calls: bool,
    /// Whether the call that the record awaits may have begun. Without this, it may have.
    pub call_start: Option<Box<CallStart>>,
    /// When the record was redriven, if it was. It is a duplicate if its idempotency key was taken
    /// at that time.
    pub redriven_ts: Option<Timestamp>,
}

/// The state of a parked record whose handler has made HTTP calls. A *ticket* numbers the calls
/// that were sent for a record, from 1, so that the response to one call is not mistaken for that
/// to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ParkedCalls {
    /// The record awaits the response to the call with this ticket, and is not due.
    Awaiting(u32),
    /// The response to the call with this ticket has arrived, so the record is due. Responses are
    /// only in memory until a run has used them, so this state is stored as `Awaiting`.
    Answered(u32),
    /// The record's attempt has failed, and it awaits the next one.
    Retrying,
}

/// The position of a record that was moved to the back of its queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requeued {
    /// The end offset of the source partition when the record was moved. The new records before
    /// this offset are delivered first.
    pub end: Offset,
    /// Orders the lane's records that were moved to the back, from 1.
    pub sequence: u64,
}

/// The range of the IDs of a record's leases that ended without an outcome. A lane's lease IDs
/// grow, so a lease from before a reset, a redrive or a restore is outside this range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndedLeases {
    /// The ID of the record's first lease that has ended.
    pub first: u64,
    /// The ID of the record's latest lease that has ended.
    pub last: u64,
}

serialize_as_array!(EndedLeases [first, last]);

impl AsRef<Self> for ParkedRecord {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl ParkedRecord {
    /// Creates the state of a record that has had no attempt, from the hash of its key.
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
            may_repeat_calls: false,
            call_start: None,
            redriven_ts: None,
        }
    }

    /// Whether the record is read from its source partition, rather than from its dead letter or
    /// its call history.
    pub fn is_in_source(&self) -> bool {
        self.place.is_none() && self.calls.is_none()
    }

    /// Whether the record's current attempt has made an HTTP call, and its handler has not run with
    /// the response yet.
    pub fn is_calling(&self) -> bool {
        matches!(self.calls, Some(ParkedCalls::Awaiting(_) | ParkedCalls::Answered(_)))
    }

    /// Returns the record as a commit stores it: a call whose response is only in memory counts as
    /// still awaited.
    pub fn to_stored(&self) -> Self {
        match self.calls {
            Some(ParkedCalls::Answered(ticket)) => {
                Self { calls: Some(ParkedCalls::Awaiting(ticket)), ..self.clone() }
            }
            _ => self.clone(),
        }
    }

    /// Returns the number of the record's next attempt, from 1. While the record is leased, that is
    /// the current attempt.
    pub fn next_attempt(&self) -> u32 {
        self.failed.as_ref().map_or(0, |failed| failed.attempts).saturating_add(1)
    }

    /// Returns the position of the record's dead letter, if it was redriven.
    pub fn dead_letter(&self) -> Option<RecordPosition> {
        self.place.as_deref().copied()
    }

    /// Whether a leased record has any state besides its key, so that it needs the full form in a
    /// [`LeaseLayout`].
    fn has_history(&self) -> bool {
        self.failed.is_some()
            || self.crashes > 0
            || self.priority > 0
            || self.place.is_some()
            || self.ended_leases.is_some()
    }
}

/// Identifies the parked and leased records that a lane has between two resets. If no cursor refers
/// to a set, its records are *orphans*, and are deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpenSet {
    pub lane: LaneId,
    /// The value of [`CursorRecord::resets`] while this set is the lane's current one.
    pub resets: u32,
}

/// The terms on which a worker holds a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// The ID of the lease, which all records share that the worker received together.
    pub id: u64,
    /// When the lease was granted. Extending it does not change this.
    pub since: Timestamp,
    /// When the lease expires; [`Lessee::NO_DEADLINE`] if it has no timeout.
    pub until: Timestamp,
    /// The worker that holds the lease; `None` if the broker holds it itself.
    pub lessee: Option<Arc<Lessee>>,
}

impl Lease {
    /// Creates a lease that the broker holds itself, rather than a worker.
    pub fn own(id: u64, until: Timestamp) -> Self {
        Self { id, since: Timestamp::ZERO, until, lessee: None }
    }

    /// Whether the lease lasts until its record is settled, because it has neither a deadline nor a
    /// session.
    pub fn is_unlimited(&self) -> bool {
        self.until == Lessee::NO_DEADLINE && self.session().is_none()
    }

    /// Returns the ID of the session that holds the lease, if any.
    pub fn session(&self) -> Option<u64> {
        self.lessee.as_ref()?.session
    }
}

/// A record that is leased to a worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeasedRecord {
    pub lease: Lease,
    /// The record's failed attempts and other delivery state, which it keeps if it is parked again.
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
    /// The ID of the worker's session, if the lease ends with that session instead of at a timeout.
    pub session: Option<u64>,
    /// The name that the worker has given itself, or else its protocol and address.
    pub worker: String,
}

serialize_as_array!(Lessee [session, worker]);

impl Lessee {
    /// The deadline of leases that have no timeout, such as those of a session: the last
    /// millisecond of the year 9999.
    pub const NO_DEADLINE: Timestamp = Timestamp(253_402_300_799_999);
}

/// Identifies the unsettled records of one lease within an aligned block of 32 offsets. They are
/// stored as one internal record, so that leasing a batch takes few of those, and an ack rewrites
/// little.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeasePart {
    /// The first offset of the block, which is a multiple of 32.
    pub start: Offset,
    /// The ID of the lease.
    pub id: u64,
}

impl LeasePart {
    /// Returns the part of the lease `id` that contains `offset`.
    pub fn new(id: u64, offset: Offset) -> Self {
        Self { start: Offset(offset.0 - offset.0 % PART_OFFSETS), id }
    }

    /// Returns the block of offsets that this part spans.
    pub fn offsets(self) -> Range<Offset> {
        self.start..self.offset(PART_OFFSETS)
    }

    fn offset(self, distance: u64) -> Offset {
        Offset(self.start.0.saturating_add(distance))
    }
}

/// The stored form of a [`LeasePart`]. It is compact for the common case that the records have the
/// same deadline, and no state besides their keys.
struct LeaseLayout {
    since: Timestamp,
    /// The deadline of the records that are stored in the compact form.
    until: Timestamp,
    lessee: Option<Lessee>,
    /// The records in the compact form, each as its offset relative to the part's start, and the
    /// hash of its key.
    plain: Vec<(u64, u64)>,
    /// The other records, each as its offset relative to the part's start, its deadline, and its
    /// state.
    others: Vec<(u64, Timestamp, ParkedRecord)>,
}

serialize_as_array!(LeaseLayout [since, until, lessee, plain, others]);

impl LeaseLayout {
    /// Builds the stored form of a part from its records. Returns `None` if there are none, so that
    /// the part is deleted.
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

    /// Restores the leased records of `part`, in the order of their offsets.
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

/// The partition and offset of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RecordPosition {
    pub partition: PartitionId,
    pub offset: Offset,
}

/// The failed attempts at a record, and the time of its next one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedAttempts {
    /// The number of failed attempts. It is 0 if the record was only postponed, or failed before it
    /// was delivered.
    pub attempts: u32,
    /// When the first attempt failed.
    pub first_failed_ts: Timestamp,
    /// When the latest attempt failed.
    pub last_failed_ts: Timestamp,
    /// When the next attempt is due.
    pub retry_at: Timestamp,
    /// Those of the attempts that have asked for a retry. `None` if none has, or if the deployment
    /// has no retry period.
    pub requested: Option<RequestedRetries>,
}

/// The attempts at a record in which its module or worker has asked for a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestedRetries {
    /// The number of such attempts.
    pub count: u32,
    /// When the record's retry period began.
    pub since: Timestamp,
    /// Whether the period has ended by the time at which the next attempt is due.
    pub is_overdue: bool,
}

serialize_as_array!(RequestedRetries [count, since, is_overdue]);

/// The stored form is an array, which has `requested` as its fifth element only if that is set.
impl Serialize for FailedAttempts {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { attempts, first_failed_ts: first, last_failed_ts: last, retry_at, .. } = self;
        match &self.requested {
            None => (attempts, first, last, retry_at).serialize(serializer),
            Some(requested) => (attempts, first, last, retry_at, requested).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for FailedAttempts {
    fn deserialize<D: serde::Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        use serde::de::{Error as _, SeqAccess, Visitor};

        struct Elements;

        impl<'de> Visitor<'de> for Elements {
            type Value = FailedAttempts;

            fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                formatter.write_str("an array of four or five elements")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Self::Value, A::Error> {
                let missing = |index| A::Error::invalid_length(index, &Self);
                Ok(FailedAttempts {
                    attempts: array.next_element()?.ok_or_else(|| missing(0))?,
                    first_failed_ts: array.next_element()?.ok_or_else(|| missing(1))?,
                    last_failed_ts: array.next_element()?.ok_or_else(|| missing(2))?,
                    retry_at: array.next_element()?.ok_or_else(|| missing(3))?,
                    requested: array.next_element()?,
                })
            }
        }

        source.deserialize_seq(Elements)
    }
}

/// A record of the internal topic `_cursors`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CursorsRecord {
    /// Sets a lane's cursor, or deletes it if the value is `None`.
    Cursor(LaneId, Option<CursorRecord>),
    /// Sets the state of the parked record at an offset, or deletes it if the value is `None`.
    Parked(OpenSet, Offset, Option<ParkedRecord>),
    /// Sets the records of a part of a lease, in the order of their offsets. An empty list deletes
    /// the part.
    Leased(OpenSet, LeasePart, Vec<(Offset, LeasedRecord)>),
}

impl CursorsRecord {
    /// Encodes this value as a record to append to `_cursors`.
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

    /// Decodes a record of `_cursors`. The length of its key determines the variant.
    ///
    /// # Errors
    /// [`Error::Layout`] if the key or the value is malformed.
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

    /// Returns the key of a lane's cursor, for commits that depend on its revision.
    pub fn key_of(lane: LaneId) -> RevisionKey {
        RevisionKey { topic: TopicId::CURSORS, key: encode_lane(lane).into() }
    }

    /// Returns the lane that this record belongs to.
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
            outage: None,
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
            requested: None,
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
    fn the_requested_retries_of_a_parked_record_have_golden_bytes() {
        let failed = FailedAttempts {
            attempts: 2,
            first_failed_ts: Timestamp(5),
            last_failed_ts: Timestamp(6),
            retry_at: Timestamp(7),
            requested: Some(RequestedRetries { count: 1, since: Timestamp(4), is_overdue: true }),
        };
        let parked = ParkedRecord { failed: Some(Box::new(failed)), ..ParkedRecord::new(8) };
        let parked = CursorsRecord::Parked(set(), Offset(7), Some(parked));
        let record = parked.encode();
        assert_eq!(
            record.value.as_deref().unwrap(),
            &b"\x0c\x01\xa2\x63key\x08\x66failed\x85\x02\x05\x06\x07\x83\x01\x04\xf5"[..]
        );
        assert_eq!(decoded(&record), Ok(parked));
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
