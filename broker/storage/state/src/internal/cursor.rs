//! `_cursors`: the cursor of each lane, and its parked records.
//!
//! Records before the cursor have their outcome, except parked ones: those that await a retry, or
//! an earlier record with the same key. Each is an internal record of its own, so a commit writes
//! only what changed. A redriven dead letter is parked again at its original offset, and read from
//! the dead-letter topic.
//!
//! Other records without an outcome are *leased* to a worker outside the broker, until a deadline.
//! All records of one lease are stored in one internal record.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use logmill_model::{
    Clocks, Counts, DeploymentId, Due, Error, LaneId, Offset, PartitionId, Record, TimeDomain,
    Timestamp, TopicId, is_default, serialize_as_array,
};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use super::{Delay, Kind, PARTITION_BYTES, get_partition, put_partition};
use crate::RevisionKey;

const CURSOR: Kind = Kind(4, "cursor");
const PARKED: Kind = Kind(12, "parked record");
const LEASE: Kind = Kind(32, "lease");
const LANE_BYTES: usize = 8 + PARTITION_BYTES;
const PARKED_KEY_BYTES: usize = LANE_BYTES + 8;
/// A lease's key ends with a zero, which distinguishes it from that of a parked record.
const LEASE_KEY_BYTES: usize = LANE_BYTES + 9;

/// A lane's cursor. Committed together with the outcome that moves it.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CursorRecord {
    /// How often an operator reset the cursor, from 1.
    pub generation: u32,
    /// How often it was committed, from 1.
    pub revision: u64,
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
    /// In the mark of another shard's forwarding queue: how long its records were in transit.
    pub delays: Option<Box<[Delay]>>,
}

impl CursorRecord {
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HistoryStart {
    /// The end of the deployment's partition of `_decisions`.
    pub decisions: Offset,
    /// The time, which identifies it in the decisions that follow.
    pub time: Timestamp,
}

/// The state of a stream module's lane besides its entries and cursors. Each commit of the lane has it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StreamProgress {
    /// The lane's clocks.
    pub clocks: Clocks,
    /// No later output has an earlier event time, unless its cause was late.
    pub output_watermark: Timestamp,
    /// The time of the lane's first run since its creation or reset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_ts: Option<Timestamp>,
    /// An operator's request that has yet to take effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advance: Option<WatermarkAdvance>,
    /// The number of records and timers that the lane has parked.
    #[serde(default, skip_serializing_if = "is_default")]
    pub arrivals: u64,
    /// The next offset to copy of each partition of the lane's tables, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<(PartitionId, Offset)>,
    /// The [`Partitioner`](logmill_model::Partitioner)s that the deployment's keys have ruled out, as
    /// a bit for each index.
    #[serde(default, skip_serializing_if = "is_default")]
    pub excluded_partitioners: u8,
    /// The number of records whose event time was too far ahead of their append time to move a watermark.
    #[serde(default, skip_serializing_if = "is_default")]
    pub future_records: u64,
}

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
    /// Its size in the batch, in bytes.
    pub bytes: u32,
    /// Its failed attempts. None if it only waits for an earlier record with its key.
    pub failed: Option<Box<FailedAttempts>>,
    /// How often the process crashed while the record was handled in isolation.
    #[serde(default, skip_serializing_if = "is_default")]
    pub crashes: u32,
    /// Where to read the record if not from its source: the dead letter of a redriven record.
    pub place: Option<Box<RecordPosition>>,
    /// Its leases that ended without an outcome, since it was last fetched or redriven.
    pub ended_leases: Option<Box<EndedLeases>>,
    /// Set in the lanes of stream modules, except before the first attempt after a redrive.
    pub arrival: Option<Box<Arrival>>,
    /// Set from when it is moved to the back of its queue until its next lease.
    pub requeued: Option<Box<Requeued>>,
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedLeases {
    /// The ID of the first.
    pub first: u64,
    /// The ID of the latest.
    pub last: u64,
}

impl ParkedRecord {
    /// Creates a record without attempts, from the hash of its key and its size.
    pub fn new(key: u64, bytes: u32) -> Self {
        Self {
            key,
            bytes,
            failed: None,
            crashes: 0,
            place: None,
            ended_leases: None,
            arrival: None,
            requeued: None,
        }
    }

    /// Whether it has any state besides its key and size.
    fn has_history(&self) -> bool {
        self.failed.is_some()
            || self.crashes > 0
            || self.place.is_some()
            || self.ended_leases.is_some()
    }
}

/// The unsettled records that were leased to a worker together. Never empty.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Lease(pub Vec<LeasedRecord>);

impl Lease {
    /// The ID of the session that holds it, if any.
    pub fn session(&self) -> Option<u64> {
        self.0.first()?.lessee.as_ref()?.session
    }
}

/// A record that is leased to a worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeasedRecord {
    /// Its offset in the source.
    pub offset: Offset,
    /// When its lease expires.
    pub until: Timestamp,
    /// Its delivery state, as for a parked record.
    pub record: ParkedRecord,
    /// The same for all records of a lease. None for the broker's own sender.
    pub lessee: Option<Arc<Lessee>>,
}

/// The worker that holds a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lessee {
    /// The name that the worker gave, or else its protocol and address.
    pub worker: String,
    /// When it leased the records. Extending the lease does not change this.
    pub since: Timestamp,
    /// The ID of the session with which the lease ends, if it has no timeout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<u64>,
}

impl Lessee {
    /// The deadline of a session's leases: the last millisecond of the year 9999.
    pub const NO_DEADLINE: Timestamp = Timestamp(253_402_300_799_999);
}

/// The layout of a [`Lease`]: most records have the same deadline and no history.
#[derive(Serialize, Deserialize)]
struct LeaseLayout {
    until: Timestamp,
    from: Offset,
    /// Distance from `from`, hash of the key, size.
    records: Vec<(u64, u64, u32)>,
    /// The other records: distance, deadline, record.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    others: Vec<(u64, Timestamp, ParkedRecord)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lessee: Option<Lessee>,
}

impl LeaseLayout {
    fn new(Lease(records): &Lease) -> Self {
        let until = records.first().map_or(Timestamp::ZERO, |leased| leased.until);
        let from = records.iter().map(|leased| leased.offset).min().unwrap_or(Offset::ZERO);
        let lessee = records.first().and_then(|leased| leased.lessee.as_deref()).cloned();
        let mut layout = Self { until, from, records: Vec::new(), others: Vec::new(), lessee };
        for LeasedRecord { offset, until, record, .. } in records {
            let distance = from.distance_to(*offset);
            if *until == layout.until && !record.has_history() {
                layout.records.push((distance, record.key, record.bytes));
            } else {
                layout.others.push((distance, *until, record.clone()));
            }
        }
        layout
    }

    fn into_lease(self) -> Lease {
        let Self { until, from, records, others, lessee } = self;
        let lessee = lessee.map(Arc::new);
        let offset = |distance| Offset(from.0.saturating_add(distance));
        let plain = records.into_iter().map(|(distance, key, bytes)| {
            let record = ParkedRecord::new(key, bytes);
            LeasedRecord { offset: offset(distance), until, record, lessee: lessee.clone() }
        });
        let others = others.into_iter().map(|(distance, until, record)| LeasedRecord {
            offset: offset(distance),
            until,
            record,
            lessee: lessee.clone(),
        });
        let mut records: Vec<LeasedRecord> = plain.chain(others).collect();
        records.sort_unstable_by_key(|leased| leased.offset);
        Lease(records)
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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

/// A record of `_cursors`; None means that the key was deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CursorsRecord {
    /// A lane's cursor; None if the lane was removed.
    Cursor(LaneId, Option<CursorRecord>),
    /// A parked record; None once it has an outcome.
    Parked(LaneId, Offset, Option<ParkedRecord>),
    /// A lease by its id; None once all its records are settled.
    Leased(LaneId, u64, Option<Lease>),
}

impl CursorsRecord {
    /// Encodes the record to append.
    pub fn encode(&self) -> Record {
        match self {
            Self::Cursor(lane, cursor) => CURSOR.record(encode_lane(*lane), cursor.as_ref()),
            Self::Parked(lane, offset, parked) => {
                let mut key = encode_lane(*lane);
                key.put_u64(offset.0);
                PARKED.record(key, parked.as_ref())
            }
            Self::Leased(lane, id, lease) => {
                let mut key = encode_lane(*lane);
                key.put_u64(*id);
                key.put_u8(0);
                LEASE.record(key, lease.as_ref().map(LeaseLayout::new).as_ref())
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
        let number = key.get_u64();
        let is_lease = !key.is_empty();
        if is_lease {
            let lease = LEASE.decode::<LeaseLayout>(value)?;
            return Ok(Self::Leased(lane, number, lease.map(LeaseLayout::into_lease)));
        }
        Ok(Self::Parked(lane, Offset(number), PARKED.decode(value)?))
    }

    /// The key of a lane's cursor, for commits that are conditional on it.
    pub fn key_of(lane: LaneId) -> RevisionKey {
        RevisionKey { topic: TopicId::CURSORS, key: encode_lane(lane).into() }
    }

    /// The lane that the record belongs to.
    pub fn lane(&self) -> LaneId {
        match self {
            Self::Cursor(lane, _) | Self::Parked(lane, ..) | Self::Leased(lane, ..) => *lane,
        }
    }
}

fn encode_lane(lane: LaneId) -> Vec<u8> {
    let mut key = Vec::with_capacity(LEASE_KEY_BYTES);
    key.put_u64(lane.deployment.0);
    put_partition(&mut key, lane.source);
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lane() -> LaneId {
        LaneId { deployment: DeploymentId(1), source: PartitionId::new(TopicId(0x0203), 4) }
    }

    fn decoded(record: &Record) -> Result<CursorsRecord, Error> {
        CursorsRecord::decode(record.key.as_deref(), record.value.as_deref())
    }

    #[test]
    fn a_cursor_has_golden_bytes() {
        let next = Offset(3);
        let counts = Counts::default();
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
            next,
            counts,
        };
        let cursor = CursorsRecord::Cursor(lane(), Some(cursor));
        let record = cursor.encode();
        assert_eq!(
            record.key.as_deref(),
            Some(&[0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 2, 3, 0, 0, 0, 4][..])
        );
        assert_eq!(
            record.value.as_deref().unwrap(),
            &b"\x04\x01\xa4\x6ageneration\x01\x68revision\x02\x64next\x03\x66counts\xaa\
               \x64done\x00\x67outputs\x00\x67retried\x00\x6ddead_lettered\x00\x67dropped\x00\
               \x6aduplicates\x00\x66errors\x00\x67trapped\x00\x69timed_out\x00\x64lost\x00"[..]
        );
        assert_eq!(decoded(&record), Ok(cursor));
        let ended = CursorsRecord::Cursor(lane(), None);
        assert_eq!(decoded(&ended.encode()), Ok(ended));
    }

    #[test]
    fn the_lessee_of_a_session_has_golden_bytes() {
        let lessee = Lessee { worker: "w".to_owned(), since: Timestamp(9), session: Some(7) };
        assert_eq!(
            &LEASE.encode(&lessee)[..],
            &b"\x20\x01\xa3\x66worker\x61w\x65since\x09\x67session\x07"[..]
        );
    }

    #[test]
    fn a_parked_record_has_golden_bytes() {
        let failed = FailedAttempts {
            attempts: 2,
            first_failed_ts: Timestamp(5),
            last_failed_ts: Timestamp(6),
            retry_at: Timestamp(7),
        };
        let parked = ParkedRecord { failed: Some(Box::new(failed)), ..ParkedRecord::new(8, 9) };
        let parked = CursorsRecord::Parked(lane(), Offset(0x0506), Some(parked));
        let record = parked.encode();
        assert_eq!(record.key.as_deref().unwrap()[LANE_BYTES..], [0, 0, 0, 0, 0, 0, 5, 6]);
        assert_eq!(
            record.value.as_deref().unwrap(),
            &b"\x0c\x01\xa3\x63key\x08\x65bytes\x09\x66failed\xa4\x68attempts\x02\
               \x6ffirst_failed_ts\x05\x6elast_failed_ts\x06\x68retry_at\x07"[..]
        );
        assert_eq!(decoded(&record), Ok(parked));
        let settled = CursorsRecord::Parked(lane(), Offset(7), None);
        assert_eq!(decoded(&settled.encode()), Ok(settled));
    }

    #[test]
    fn a_parked_redriven_record_has_golden_bytes() {
        let partition = PartitionId::new(TopicId(20), 3);
        let place = Some(Box::new(RecordPosition { partition, offset: Offset(21) }));
        let parked = ParkedRecord { place, ..ParkedRecord::new(8, 9) };
        let parked = CursorsRecord::Parked(lane(), Offset(7), Some(parked));
        let record = parked.encode();
        assert_eq!(
            record.value.as_deref().unwrap(),
            &b"\x0c\x01\xa3\x63key\x08\x65bytes\x09\x65place\xa2\
               \x69partition\xa2\x65topic\x14\x65index\x03\x66offset\x15"[..]
        );
        assert_eq!(decoded(&record), Ok(parked));
    }

    #[test]
    fn the_ended_leases_of_a_parked_record_have_golden_bytes() {
        let ended_leases = Some(Box::new(EndedLeases { first: 1, last: 2 }));
        let parked = ParkedRecord { ended_leases, ..ParkedRecord::new(8, 9) };
        let parked = CursorsRecord::Parked(lane(), Offset(7), Some(parked));
        let record = parked.encode();
        assert_eq!(
            record.value.as_deref().unwrap(),
            &b"\x0c\x01\xa3\x63key\x08\x65bytes\x09\x6cended_leases\xa2\x65first\x01\x64last\x02"[..]
        );
        assert_eq!(decoded(&record), Ok(parked));
    }

    #[test]
    fn a_requeued_record_has_golden_bytes() {
        let requeued = Some(Box::new(Requeued { end: Offset(10), sequence: 2 }));
        let parked = ParkedRecord { requeued, ..ParkedRecord::new(8, 9) };
        let parked = CursorsRecord::Parked(lane(), Offset(7), Some(parked));
        let record = parked.encode();
        assert_eq!(
            record.value.as_deref().unwrap(),
            &b"\x0c\x01\xa3\x63key\x08\x65bytes\x09\x68requeued\xa2\x63end\x0a\x68sequence\x02"[..]
        );
        assert_eq!(decoded(&record), Ok(parked));
    }

    #[test]
    fn a_lease_has_golden_bytes() {
        let leased = |offset, until, record| LeasedRecord {
            offset: Offset(offset),
            until: Timestamp(until),
            record,
            lessee: None,
        };
        let redriven = ParkedRecord { crashes: 1, ..ParkedRecord::new(4, 5) };
        let lease = vec![
            leased(7, 9, ParkedRecord::new(1, 2)),
            leased(8, 10, ParkedRecord::new(3, 4)),
            leased(9, 9, redriven),
        ];
        let lease = CursorsRecord::Leased(lane(), 0x0506, Some(Lease(lease)));
        let record = lease.encode();
        assert_eq!(record.key.as_deref().unwrap()[LANE_BYTES..], [0, 0, 0, 0, 0, 0, 5, 6, 0]);
        assert_eq!(
            record.value.as_deref().unwrap(),
            &b"\x20\x01\xa4\x65until\x09\x64from\x07\x67records\x81\x83\x00\x01\x02\
               \x66others\x82\x83\x01\x0a\xa2\x63key\x03\x65bytes\x04\
               \x83\x02\x09\xa3\x63key\x04\x65bytes\x05\x67crashes\x01"[..]
        );
        assert_eq!(decoded(&record), Ok(lease));
        let settled = CursorsRecord::Leased(lane(), 7, None);
        assert_eq!(decoded(&settled.encode()), Ok(settled));
    }

    #[test]
    fn keys_of_other_lengths_are_rejected() {
        for length in [0, 19, 21, 27, 30] {
            let read = CursorsRecord::decode(Some(&vec![0; length]), None);
            assert!(matches!(read, Err(Error::Layout { .. })), "{length}");
        }
    }
}
