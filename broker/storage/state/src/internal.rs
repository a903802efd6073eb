//! The records of the broker's internal topics.
//!
//! All metadata of the broker is stored as records of these topics, in the same log as the users'
//! records. Each record has a *type*, which determines the form of its key. Its value begins with
//! two bytes, the type and a version, followed by a CBOR map (RFC 8949) with the struct's field
//! names. The structs that every commit of a lane writes have
//! [field numbers](logmill_model::serialize_as_numbered_fields) instead of names, to save space. A
//! record without a value is a *tombstone*, and deletes its key.
//!
//! | type | struct | topic | key |
//! |---:|---|---|---|
//! | 1 | [`TopicRecord`] | `_catalog` | `topic/NAME` |
//! | 2 | [`DeploymentRecord`] | `_catalog` | `deployment/NAME` |
//! | 3 | [`VersionRecord`] | `_catalog` | `version/NAME/NUMBER` |
//! | 4 | [`CursorRecord`] | `_cursors` | deployment u64, topic u64, partition u32, big-endian |
//! | 5 | [`StartRecord`] | `_segments` | `start/TOPIC ID/PARTITION` |
//! | 6 | [`SegmentRecord`] | `_segments` | `segment/FILE` |
//! | 7 | [`RemovedRecord`] | `_segments` | `removed` |
//! | 8 | [`AcceptedRecord`] | `_segments` | `accepted/POSITION/FILE` |
//! | 9 | [`ProducerRecord`] | `_producers` | `producer/ID` |
//! | 10 | [`SequencesRecord`] | `_producers` | `sequences/ID/TOPIC ID/PARTITION` |
//! | 11 | [`CheckpointRecord`] | `_producers` | `checkpoint` |
//! | 12 | [`ParkedRecord`] | `_cursors` | as of a cursor, its `resets` u32, and the offset u64 |
//! | 13 | [`TimeRecord`] | `_segments` | `time/CSN` |
//! | 14 | [`SplitRecord`] | `_segments` | `split` |
//! | 15 | [`CallHistory`] | `_state`, as the value of a [`StateRecord`] | see [`StateKey`] |
//! | 16 | [`CallPart`] | the same | the same |
//! | 17 | [`PassRecord`] | `_segments` | `pass` |
//! | 20 | [`KeyPage`] | `_claims`, `_keys` | none |
//! | 21 | [`StateRecord`] | `_state` | topic u64, partition u32, big-endian, and a [`StateKey`] |
//! | 22 | [`DeadLettersRecord`] | `_letters` | topic u64, partition u32, block u64, big-endian |
//! | 23 | [`DecisionsRecord`] | `_decisions` | the lane: topic u64, partition u32, big-endian |
//! | 24 | [`ReplayRecord`] | `_replays` | `replay/ID` |
//! | 25 | [`ReplayProgressRecord`] | `_replays` | `progress/ID/TOPIC ID/PARTITION` |
//! | 26 | [`ReplayDifference`](logmill_wire::ReplayDifference) | `_replays` | `difference/ID/TOPIC ID/PARTITION/OFFSET` |
//! | 27 | [`CommittedRecord`] | `_groups` | `offset/TOPIC ID/PARTITION/GROUP` |
//! | 28 | [`TokenRecord`] | `_tokens` | `token/NAME` |
//! | 29 | [`RepairRecord`] | `_replays` | `repair/ID` |
//! | 30 | [`REPAIR_PAGE`] | `_repairs` | empty in the last record of a page, and otherwise none |
//! | 32 | [`LeasePart`] | `_cursors` | as of a parked record at its start, and the lease's id u64 |
//! | 33 | [`ReaderRecord`] | `_groups` | `reader/TOPIC ID/GROUP` |
//! | 34 | [`GenerationRecord`] | `_groups` | `generation/GROUP` |
//! | 35 | [`MemberRecord`] | `_groups` | `member/LENGTH OF ID/ID/GROUP` |
//! | 36 | [`DiscardsRecord`] | `_discards` | topic u64, partition u32, first offset u64, big-endian |
//! | 38 | The layout that a stream module has declared for a name | `_state`, as the value of a [`StateRecord`] | see [`StateKey`] |
//! | 39 | The size of a lane's declared layouts | the same | the same |
//! | 40 | [`ScheduleRecord`] | `_schedules` | `schedule/`, and the id as 16 bytes |
//! | 41 | [`SchedulesRecord::Delivered`] | `_schedules` | the same |
//! | 42 | [`SchedulesRecord::Places`] | `_schedules` | `places/`, in snapshots only |
//! | 43 | [`CronRecord`] | `_schedules` | `cron/NAME` |
//! | 44 | [`AuditRecord`] | `_audit` | none |
//! | 50 | [`TransactionRecord`] | `__transaction_state` | `transaction/ID` |
//! | 51 | [`ParticipantRecord`] | `__transaction_state` | `participant/PRODUCER` |
//! | 52 | [`TransactionsRecord::Open`] | `__transaction_state` | `open/PRODUCER/TOPIC ID/PARTITION` |
//! | 53 | [`TransactionsRecord::Aborted`] | `__transaction_state` | `aborted/PRODUCER/TOPIC ID/PARTITION/OFFSET` |
//! | 60 | The header of a [`CopyPlan`] | `_copies` | none |
//! | 61 | [`DeferredBatch`] | `_copies` | none |
//! | 62 | [`ErasureRecord`] | `_erasures` | `erasure/ID` |
//! | 63 | [`ErasuresRecord::Cutoff`] | `_erasures` | `cutoff/ID` |
//! | 64 | [`ErasuresRecord::ErasedUntil`] | `_erasures` | `history/DEPLOYMENT ID` |
//! | 65 | A [`TopicRecord`] whose limit [lacks a choice](logmill_model::TopicPolicy::lacks_choice) | `_catalog` | `topic/NAME` |
//!
//! Records of `_requests` are those of [`HttpOutput`](logmill_model::HttpOutput), which have no type.
//!
//! Idempotency keys and records of `_state` are numerous, so they have layouts of their own instead of
//! CBOR. Those of `_letters` are bitmaps.

mod audit;
mod calls;
mod copies;
mod cursor;
mod dead_letters;
mod decisions;
mod delay;
mod discards;
mod erasures;
mod groups;
mod keys;
mod producers;
mod record_write;
pub(crate) mod repairs;
mod replays;
mod schedules;
mod state;
mod transactions;

use bytes::{Buf, BufMut};
use logmill_model::{PartitionId, TopicId};

pub use logmill_model::internal::*;

pub use audit::AuditRecord;
pub use calls::{
    CallHistory, CallKey, CallPart, CallStage, CallStart, CallState, StoredCall, StoredInput,
    StoredRows,
};
pub use copies::{CopyPlan, CopyRun, DeferredBatch, Originals};
pub use cursor::{
    Arrival, CorrectionsProgress, CursorRecord, CursorsRecord, EndedLeases, FailedAttempts,
    HistoryStart, Lease, LeasePart, LeasedRecord, Lessee, OpenSet, Outage, ParkedCalls,
    ParkedRecord, Pass, RecordPosition, RequestedRetries, Requeued, StreamProgress,
    WatermarkAdvance,
};
pub use dead_letters::{DeadLettersRecord, StatusBlock};
pub use decisions::{
    AttemptCalls, AttemptOutcome, DecisionRange, DecisionsRecord, DuplicateOutput, RecordedAttempt,
    RecordedCalls, RecordedClaim, RecordedDeadLetter, StoredOutput, StreamDecisions,
};
pub use delay::Delay;
pub use discards::DiscardsRecord;
pub use erasures::{ErasedKeys, ErasureRecord, ErasuresRecord};
pub use groups::{
    ClassicMemberRecord, CommittedRecord, GenerationRecord, GroupsRecord, MemberRecord,
    NativeMemberRecord, ReaderRecord,
};
pub use keys::{KeyPage, StoredKey};
pub use producers::{CheckpointRecord, ProducerRecord, ProducersRecord, SequencesRecord};
pub use record_write::RecordWrite;
pub use repairs::{REPAIR_PAGE, SwapStep};
pub use replays::{
    RecordedOrder, RepairHold, RepairPhase, RepairRecord, ReplayInput, ReplayLane, ReplayOptions,
    ReplayOutputs, ReplayPeriod, ReplayPosition, ReplayProgressRecord, ReplayRange, ReplayRecord,
    ReplayedVersion, ReplaysRecord, RestartPoint,
};
pub use schedules::{CronRecord, ScheduleLocation, ScheduleRecord, SchedulesRecord};
pub use state::{DueTime, StateKey, StateRecord, StoredEntry};
pub use transactions::{
    ParticipantRecord, PendingOffset, TransactionRecord, TransactionResult, TransactionState,
    TransactionsRecord,
};

/// The size of an encoded partition ID in a key or value: 8 bytes of topic ID and 4 of index.
const PARTITION_BYTES: usize = 12;

/// Returns the source partition, which identifies the lane, from the key of a record of
/// `_decisions` or `_state`. Returns `None` if the key is too short.
pub fn lane_of_key(key: &[u8]) -> Option<PartitionId> {
    key.get(..PARTITION_BYTES).map(|mut bytes| get_partition(&mut bytes))
}

/// Appends a partition ID to `bytes`, in big-endian order.
fn put_partition(bytes: &mut Vec<u8>, partition: PartitionId) {
    bytes.put_u64(partition.topic.0);
    bytes.put_u32(partition.index);
}

/// Reads a partition ID from the next [`PARTITION_BYTES`] of `bytes`. Panics if there are fewer.
fn get_partition(bytes: &mut &[u8]) -> PartitionId {
    PartitionId::new(TopicId(bytes.get_u64()), bytes.get_u32())
}
