//! The internal topic `_replays`: replays, their progress on each lane, their differences, and the
//! repairs that were applied.
//!
//! A *replay* runs a version of a module over past records, on a private copy of its state. It
//! follows the order of attempts that the lanes recorded in `_decisions`, and reports each
//! *difference* from the original outcomes. In a cluster, a *spread* replay has one *part* in each
//! shard that runs the deployment.
//!
//! A *repair* is a replay whose result is applied. It stages that result as *pages* in `_repairs`:
//! its *amendments*, which are the changed outcomes, and its *swap*, which changes the live state.
//! One record here commits them. The repair then writes the changed outputs as *corrections*.
//!
//! A replay commits its progress together with its outputs. Each commit is conditional on the
//! revision of the previous one, so outputs are never duplicated.
//!
//! A repair also stores *restart points*: copies of a lane's corrected state, at which a later
//! replay can start. A *candidate* is a version that was uploaded for a replay, and is not
//! deployed.

use std::collections::BTreeSet;
use std::ops::Range;

use logmill_model::{
    DeploymentId, DeploymentName, Error, ModuleLimits, Offset, PartitionId, Record, RecordBatch,
    ShardId, Timestamp, TopicId, TopicName, serialize_as_array,
};
use logmill_wire::{
    Downstream, RepairChoices, RepairSummary, ReplayBaseline, ReplayCounts, ReplayDifference,
    ReplayId, ReplayMode, ReplayRemoval, ReplayState,
};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use super::{Kind, VersionRecord, key_parts};
use crate::{Append, RevisionKey};

const REPLAY: Kind = Kind(24, "replay");
const PROGRESS: Kind = Kind(25, "replay progress");
const REPAIR: Kind = Kind(29, "repair");
const DIFFERENCE: Kind = Kind(26, "replay difference");

/// The definition and the status of a replay. It has all that is needed to resume the replay after
/// a restart.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayRecord {
    /// The ID of the deployment that is replayed. A later deployment of the same name has another
    /// ID.
    pub deployment: DeploymentId,
    /// The name of the deployment that is replayed.
    pub name: DeploymentName,
    /// The use of the replay's outputs, such as discarding them or applying them as a repair.
    pub mode: ReplayMode,
    /// The baseline that the replay's outcomes are compared with.
    pub compare: ReplayBaseline,
    /// The maximum number of records to replay per second; `None` for no limit.
    pub rate: Option<u64>,
    /// For a spread replay, the number of parts among which its maximum rate is divided equally.
    pub rate_shares: Option<u64>,
    /// The shards that each run a part of this replay, under the same ID. Empty unless the replay
    /// is spread.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shards: Vec<ShardId>,
    /// The version of the module that handles the records.
    pub version: ReplayedVersion,
    /// The second version that the replay runs, as the baseline for the outcomes of the replayed
    /// one; `None` unless the replay compares two versions.
    pub baseline: Option<ReplayedVersion>,
    /// The offsets to replay in each source partition.
    pub ranges: Vec<ReplayRange>,
    /// The parts of the requested period that cannot be replayed, because retention had removed
    /// them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<ReplayRemoval>,
    /// The recorded history of the lanes that the replay follows.
    pub order: RecordedOrder,
    /// The deployment's output topics, as far as they were known when the replay was started.
    pub outputs: ReplayOutputs,
    /// How the replay treats late records, HTTP calls, and the corrections of upstream modules.
    pub options: ReplayOptions,
    /// The history that retention must keep for this replay. It is set only for a repair.
    pub hold: Option<RepairHold>,
    /// If the requested start was within the range of an earlier repair, and had to be moved back:
    /// the ID of that repair.
    pub moved_by: Option<ReplayId>,
    /// The earliest time from which a replay is possible. It is set if this one has failed because
    /// the history it needs is gone.
    pub earliest_start: Option<Timestamp>,
    /// A summary of the changes that a repair makes, once they are known.
    pub repair: Option<RepairSummary>,
    /// The choices with which an operator has confirmed a repair; `None` before the confirmation.
    pub choices: Option<RepairChoices>,
    /// When the replay was started.
    pub created_ts: Timestamp,
    /// Whether the replay is running, waiting, or has ended, and how.
    pub state: ReplayState,
    /// The reason why the replay failed, if it did.
    pub reason: Option<String>,
    /// When the replay ended; `None` until then.
    pub ended_ts: Option<Timestamp>,
    /// Whether stored examples were removed, because they had expired or keys were erased.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub are_examples_removed: bool,
    /// Whether the principal that started the replay had the right `admin` on all inputs of the
    /// deployment. If not, the replay must not continue on records that are erased meanwhile.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_read_erased: bool,
}

/// The options of a replay, copied from the fields of the same names in its
/// [`ReplayRequest`](logmill_wire::ReplayRequest).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplayOptions {
    /// Whether all late records are handled at the point where they would have been on time.
    pub admit_late: bool,
    /// Whether a repair sends the safe (read-only) HTTP calls for which no result was recorded.
    pub refetch: bool,
    /// Whether this is the repair of a downstream module in a pipeline, which only applies the
    /// corrections that upstream repairs have written for its sources.
    pub is_later_stage: bool,
}

/// The properties of a deployment's output topics that determine what a repair does with their
/// records.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplayOutputs {
    /// The known readers of the output topics.
    pub downstream: BTreeSet<Downstream>,
    /// The output topics that are compacted. A repair writes new last values to them instead of
    /// corrections.
    pub compacted: BTreeSet<TopicName>,
    /// Whether the operator has accepted that failed records are repaired even though a reader,
    /// such as a queue, will miss their outputs.
    pub may_be_missed: bool,
}

/// The history that retention and compaction must keep for a repair, until it is committed or has
/// ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairHold {
    /// No record, decision or change of state from this time on may be removed.
    pub since: Timestamp,
    /// The time from which `_state` had every change of the module's state when the hold began.
    pub state_known_since: Timestamp,
}

/// The record that commits a repair, which from then on cannot fail. It is kept as long as the
/// repair's pages in `_repairs`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairRecord {
    /// The deployment that was repaired.
    pub deployment: DeploymentId,
    /// The offsets that the repair covers, including those of timers. Within them, `_state` has the
    /// state of the faulty version, so a later replay can start there only at a [`RestartPoint`].
    pub ranges: Vec<ReplayRange>,
    /// The source partition of each lane that the repair covers, with the time from which it has
    /// replayed that lane.
    pub starts: Vec<(PartitionId, Timestamp)>,
    /// Whether the repair may have inserted attempts between the recorded ones. A later replay must
    /// then also begin with each lane's state [at a time](ReplayLane::begins_at), instead of at its
    /// first recorded attempt.
    pub begins_by_time: bool,
    /// When the repair was committed.
    pub applied_ts: Timestamp,
    /// When the repair's swap was completely applied; `None` until then.
    pub swapped_ts: Option<Timestamp>,
    /// The output topics in which the repair has found wrong or missing records.
    pub corrected_topics: BTreeSet<TopicName>,
    /// The compacted output topics in which the repair has found wrong or missing records, and to
    /// which it has written new last values.
    pub rewritten_topics: BTreeSet<TopicName>,
    /// The output topics for which the repair retracts delayed records. No delayed record is
    /// delivered to these topics until the repair is complete, and has canceled the retracted ones.
    pub topics_with_delays: BTreeSet<TopicName>,
    /// The offset of the repair's first page in `_repairs`. The pages from here up to
    /// `restart_points` have the contents of its restart points.
    pub first_page: Offset,
    /// The offsets in `_repairs` of the pages that list the repair's [`RestartPoint`]s.
    pub restart_points: Range<Offset>,
    /// The offsets in `_repairs` of the pages with the repair's amendments: its changes of recorded
    /// outcomes.
    pub amendments: Range<Offset>,
    /// The offsets in `_repairs` of the pages with the repair's [`SwapStep`](super::SwapStep)s.
    pub swap: Range<Offset>,
    /// How far the committed repair has been applied.
    pub phase: RepairPhase,
}

/// A point within the range of a repair at which a later replay of one lane can start, because the
/// repair has stored its corrected state there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartPoint {
    /// The source partition that identifies the lane.
    pub lane: PartitionId,
    /// The append time of the lane's first commit after the point.
    pub time: Timestamp,
    /// The hash of the decisions of the lane's first commit after the point. Unlike that commit's
    /// number, it survives restoring a backup and splitting a shard.
    pub commit_hash: u64,
    /// For each input partition of the lane, the first offset that had had no attempt at the point.
    pub next: Vec<(PartitionId, Offset)>,
    /// The offsets in `_repairs` of the pages that describe how the repaired lane differs from the
    /// recorded one at the point.
    pub pages: Range<Offset>,
}

/// How far a committed repair has been applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepairPhase {
    /// The repair's swap is not completely applied yet. The deployment's lanes may not run until it
    /// is.
    Swapping,
    /// The repair is writing its corrections. It continues with the page of amendments at this
    /// offset of `_repairs`, after skipping this number of its items.
    Publishing(Offset, usize),
    /// The repair is completely applied.
    Complete,
}

/// The extent of the recorded history that a replay follows, as determined when the replay was
/// started.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RecordedOrder {
    /// The end offset of the deployment's partition of `_decisions` when the replay was started.
    pub decisions_end: Offset,
    /// A time that no attempt in the replay precedes.
    pub since: Timestamp,
    /// Whether the replay was requested without an end position, so that it includes the timers
    /// that fired after the last record.
    pub is_open_ended: bool,
    /// The lanes that are replayed.
    pub lanes: Vec<ReplayLane>,
    /// The topics that have been removed from the deployment's sources. They are listed last among
    /// the sources of the replayed version, and only their recorded attempts are repeated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_sources: Vec<TopicId>,
}

/// The part of a replay that repeats the attempts of one lane, in their recorded order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplayLane {
    /// The source partition that identifies the lane; for a stream module, its timers partition.
    pub source: PartitionId,
    /// Whether the outcomes of the lane's timers are compared, and their outputs written.
    pub selects_timers: bool,
    /// The offsets to replay in each input partition of the lane. Among them, only the records in
    /// [`ReplayRecord::ranges`], which the operator has requested, are compared and have their
    /// outputs written.
    pub inputs: Vec<ReplayInput>,
    /// The point at which the lane's replay starts, if that is within the range of an earlier
    /// repair.
    pub restart: Option<RestartPoint>,
    /// Set if the replay may insert attempts between the recorded ones. It then begins with the
    /// lane's state at this time, even if no record follows. If `None`, it begins with the first
    /// recorded attempt at a record of `inputs`.
    pub begins_at: Option<Timestamp>,
}

serialize_as_array!(ReplayLane [source, selects_timers, inputs, restart, begins_at]);

/// The offsets of one input partition of a lane that are replayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplayInput {
    pub source: PartitionId,
    /// The first offset to replay.
    pub from: Offset,
    /// The offset after the last one to replay.
    pub to: Offset,
    /// The first offset that the live lane had yet to settle when the replay was started; `None` if
    /// the lane does not read this partition.
    pub cursor: Option<Offset>,
}

serialize_as_array!(ReplayInput [source, from, to, cursor]);

impl ReplayInput {
    /// Returns the partition and offsets of this input.
    pub fn range(&self) -> ReplayRange {
        ReplayRange { source: self.source, from: self.from, to: self.to }
    }
}

/// The version of a deployment that a replay runs. It is a copy, since the deployment may remove
/// the version during the replay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayedVersion {
    /// The version's number. A candidate has the number that the next deployed version would get.
    pub number: u32,
    /// Whether the version is a candidate: one that was uploaded for the replay, and is not
    /// deployed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_candidate: bool,
    /// The resource limits of the module's instances.
    pub limits: ModuleLimits,
    /// The version's module and settings.
    pub version: VersionRecord,
}

/// The offsets of one partition that are replayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayRange {
    pub source: PartitionId,
    /// The first offset to replay.
    pub from: Offset,
    /// The offset after the last one to replay.
    pub to: Offset,
}

/// The position of an outcome in the replay of a lane. Positions grow as the replay proceeds, and
/// are the same when it is repeated after a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct ReplayPosition {
    /// The part of the lane's history that the outcome belongs to.
    pub period: ReplayPeriod,
    /// The time of the lane's original commit or, outside the recorded period, the time of the
    /// record.
    pub time: Timestamp,
    /// The number of the event, such as an attempt, among those of the lane at the same time, from
    /// 1.
    pub event: u64,
    /// The number of the outcome within its event, from 0.
    pub outcome: u64,
}

serialize_as_array!(ReplayPosition [period, time, event, outcome]);

/// The parts of a lane's history, in the order in which a replay passes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub enum ReplayPeriod {
    /// The records before the offset at which the lane began to read.
    #[default]
    Earlier,
    /// The records that the lane has handled, in the order of its commits.
    Recorded,
    /// The records that the lane has not settled yet.
    Later,
}

/// A replay's stored progress on one lane.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplayProgressRecord {
    /// Starts at 1, and grows with each commit of this record.
    pub revision: u64,
    /// The position of the last outcome that is counted, and whose outputs are written.
    pub position: ReplayPosition,
    /// For each source partition, the offset after the highest one that is counted.
    pub next: Vec<(PartitionId, Offset)>,
    /// Whether the lane is replayed to its end.
    pub is_complete: bool,
    /// Whether the module has set state or claimed keys, which a replay keeps only in memory. If
    /// so, a restart reprocesses the records up to `position`, and discards their outputs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_state: bool,
    /// The counts of the outcomes that the replay has committed so far.
    pub counts: ReplayCounts,
}

/// A record of the internal topic `_replays`. In each variant, a value of `None` deletes the key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplaysRecord {
    /// The definition and status of a replay.
    Replay(ReplayId, Option<Box<ReplayRecord>>),
    /// A replay's progress on the lane with this source partition.
    Progress(ReplayId, PartitionId, Option<ReplayProgressRecord>),
    /// The difference that a replay has found for the record or timer at this partition and offset.
    Difference(ReplayId, PartitionId, Offset, Option<Box<ReplayDifference>>),
    /// The record that commits a repair. It is kept even after its replay is deleted.
    Repair(ReplayId, Option<RepairRecord>),
}

impl ReplaysRecord {
    /// The first of the artificial offsets, in a timers partition, under which the differences of
    /// new timers are stored. Such timers have no real offset, since they never fired in the live
    /// lane.
    pub const NEW_TIMERS: Offset = Offset(1 << 63);
    /// The first of the artificial offsets, in a lane's first input, under which the failures of a
    /// candidate version on the lane's current state are stored.
    pub const STATE_FAILURES: Offset = Offset(3 << 62);

    /// Encodes this value as a record to append to `_replays`.
    pub fn encode(&self) -> Record {
        match self {
            Self::Replay(id, replay) => REPLAY.record(format!("replay/{id}"), replay.as_ref()),
            Self::Repair(id, repair) => REPAIR.record(format!("repair/{id}"), repair.as_ref()),
            Self::Progress(id, partition, progress) => {
                PROGRESS.record(progress_key(*id, *partition), progress.as_ref())
            }
            Self::Difference(id, PartitionId { topic, index }, offset, difference) => {
                let key = format!("difference/{id}/{}/{index}/{offset}", topic.0);
                DIFFERENCE.record(key, difference.as_ref())
            }
        }
    }

    /// Encodes these records as appends to `_replays`.
    ///
    /// # Errors
    /// If a record does not fit a batch.
    pub fn appends(records: &[Self]) -> Result<Vec<Append>, Error> {
        let batches = RecordBatch::pack(records.iter().map(Self::encode))?;
        Ok(batches.into_iter().map(|batch| Append::new(PartitionId::REPLAYS, batch)).collect())
    }

    /// Decodes a record of `_replays`.
    ///
    /// # Errors
    /// [`Error::Layout`] if the key or the value is malformed.
    pub fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, Error> {
        let parts = key_parts(key, 5);
        let (kind, numbers) = parts.split_first().unwrap_or((&"", &[]));
        let numbers: Result<Vec<u64>, _> = numbers.iter().map(|part| part.parse()).collect();
        let numbers = numbers.map_err(|error| REPLAY.bad(error))?;
        let partition = |topic, index| match u32::try_from(index) {
            Ok(index) => Ok(PartitionId::new(TopicId(topic), index)),
            Err(error) => Err(REPLAY.bad(error)),
        };
        Ok(match (*kind, &numbers[..]) {
            ("replay", [id]) => Self::Replay(ReplayId(*id), REPLAY.decode(value)?),
            ("repair", [id]) => Self::Repair(ReplayId(*id), REPAIR.decode(value)?),
            ("progress", [id, topic, index]) => {
                Self::Progress(ReplayId(*id), partition(*topic, *index)?, PROGRESS.decode(value)?)
            }
            ("difference", [id, topic, index, offset]) => {
                let partition = partition(*topic, *index)?;
                let difference = DIFFERENCE.decode(value)?;
                Self::Difference(ReplayId(*id), partition, Offset(*offset), difference)
            }
            _ => return Err(REPLAY.bad("unknown key")),
        })
    }

    /// Returns the key of a replay's progress on a partition, for commits that depend on its
    /// revision.
    pub fn revision_key(id: ReplayId, partition: PartitionId) -> RevisionKey {
        RevisionKey { topic: TopicId::REPLAYS, key: progress_key(id, partition).into() }
    }
}

fn progress_key(id: ReplayId, PartitionId { topic, index }: PartitionId) -> String {
    format!("progress/{id}/{}/{index}", topic.0)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use logmill_model::Header;
    use logmill_wire::{Decision, ReplayOutcome, ReplayOutput, ReplayVerdict};

    use super::*;

    const SOURCE: PartitionId = PartitionId::new(TopicId(17), 2);

    fn round_trip(record: &ReplaysRecord) -> (Bytes, Option<Bytes>) {
        let encoded = record.encode();
        let read = ReplaysRecord::decode(encoded.key.as_deref(), encoded.value.as_deref());
        assert_eq!(read.as_ref(), Ok(record));
        (encoded.key.unwrap(), encoded.value)
    }

    #[test]
    fn a_removal_has_golden_bytes() {
        let topic = "t".to_owned();
        let removal =
            ReplayRemoval { topic, partition: 2, start: Offset(7), last_ts: Timestamp(5) };
        assert_eq!(
            &REPLAY.encode(&removal)[..],
            b"\x18\x01\xa4\x65topic\x61t\x69partition\x02\x65start\x07\x67last_ts\x05"
        );
    }

    #[test]
    fn progress_has_golden_bytes() {
        let counts = ReplayCounts { records: 3, ..ReplayCounts::default() };
        let progress =
            ReplayProgressRecord { revision: 1, is_complete: true, counts, ..Default::default() };
        let (key, value) =
            round_trip(&ReplaysRecord::Progress(ReplayId(5), SOURCE, Some(progress)));
        assert_eq!(key, "progress/5/17/2");
        assert_eq!(ReplaysRecord::revision_key(ReplayId(5), SOURCE).key, key);
        assert_eq!(
            value.unwrap(),
            &b"\x19\x01\xa5\x68revision\x01\x68position\x84\x67Earlier\x00\x00\x00\x64next\x80\
               \x6bis_complete\xf5\x66counts\xa6\
               \x67records\x03\x67skipped\x00\x6cnot_compared\x00\x6bdifferences\x00\
               \x68verdicts\xa5\x64done\x00\x65retry\x00\x6bdead_letter\x00\x64drop\x00\
               \x69duplicate\x00\x67changes\x80"[..]
        );
    }

    #[test]
    fn a_difference_keeps_the_bytes_of_its_outputs() {
        let output = ReplayOutput {
            topic: "out".parse().unwrap(),
            key: None,
            value: Some(Bytes::from_static(b"\xff\x00")),
            headers: vec![Header::new("h", "v")],
        };
        let outcome = |decision: Decision, outputs| ReplayOutcome {
            verdict: ReplayVerdict::from(decision),
            detail: None,
            outputs,
            missing: None,
        };
        let difference = ReplayDifference {
            on_current_state: false,
            topic: "in".parse().unwrap(),
            partition: 2,
            offset: Some(Offset(9)),
            timer: None,
            before: outcome(Decision::TooManyHops, vec![]),
            after: outcome(Decision::Done, vec![output]),
        };
        let record =
            ReplaysRecord::Difference(ReplayId(5), SOURCE, Offset(9), Some(Box::new(difference)));
        assert_eq!(round_trip(&record).0, "difference/5/17/2/9");
    }

    #[test]
    fn a_record_with_another_key_or_layout_is_rejected() {
        for (key, value) in [
            ("", None),
            ("replay", None),
            ("replay/x", None),
            ("replay/1/2", None),
            ("progress/1/2", None),
            ("progress/1/2/4294967296", None),
            ("difference/1/2/3", None),
            ("replay/1", Some(&b"\x19\x01\xa0"[..])),
        ] {
            assert!(ReplaysRecord::decode(Some(key.as_bytes()), value).is_err(), "{key}");
        }
    }
}
