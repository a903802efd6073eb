//! `_replays`: replays, their progress on each lane, their differences, and the repairs that were applied.
//!
//! A replay commits its progress together with its outputs. Each commit is conditional on the
//! revision of the previous one, so outputs are never duplicated.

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

/// A replay.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayRecord {
    /// The deployment. A later one of the same name has another id.
    pub deployment: DeploymentId,
    /// Its name.
    pub name: DeploymentName,
    /// Where the outputs go.
    pub mode: ReplayMode,
    /// The baseline for comparing outcomes.
    pub compare: ReplayBaseline,
    /// Maximum number of records per second.
    pub rate: Option<u64>,
    /// The number of parts that share the rate equally, if it is spread.
    pub rate_shares: Option<u64>,
    /// The shards that each have a part with this ID; empty unless the deployment is spread.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shards: Vec<ShardId>,
    /// The version that handles the records.
    pub version: ReplayedVersion,
    /// The version that it is compared with, if it is not compared with recorded outcomes.
    pub baseline: Option<ReplayedVersion>,
    /// The range to replay in each partition.
    pub ranges: Vec<ReplayRange>,
    /// The parts of the requested period that retention had removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<ReplayRemoval>,
    /// The history that it follows.
    pub order: RecordedOrder,
    /// What was known about the deployment's outputs when it was started.
    pub outputs: ReplayOutputs,
    /// What it does with late records, HTTP calls and earlier stages.
    pub options: ReplayOptions,
    /// Set for a repair.
    pub hold: Option<RepairHold>,
    /// The earlier repair that has moved its start.
    pub moved_by: Option<ReplayId>,
    /// The earliest possible start, if it has failed because history is gone.
    pub earliest_start: Option<Timestamp>,
    /// The changes of a repair, once they are known.
    pub repair: Option<RepairSummary>,
    /// Set once a repair is confirmed.
    pub choices: Option<RepairChoices>,
    /// When it was started.
    pub created_ts: Timestamp,
    /// Its status.
    pub state: ReplayState,
    /// Why it failed.
    pub reason: Option<String>,
    /// When it ended.
    pub ended_ts: Option<Timestamp>,
}

/// The options of a [`ReplayRequest`](logmill_wire::ReplayRequest) that have the same names there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplayOptions {
    /// Whether all late records are inserted where they would have been on time.
    pub admit_late: bool,
    /// Whether a repair sends the safe calls that have no recorded result.
    pub refetch: bool,
    /// Whether a repair may only apply the corrections of its sources.
    pub is_later_stage: bool,
}

/// The properties of a deployment's output topics that decide what a repair does with their records.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplayOutputs {
    /// Their known readers.
    pub downstream: BTreeSet<Downstream>,
    /// The compacted ones, which get new last values instead of corrections.
    pub compacted: BTreeSet<TopicName>,
    /// Whether failed records are repaired even if a reader misses their outputs.
    pub may_be_missed: bool,
}

/// The history that a repair keeps from retention and compaction until it is committed or has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairHold {
    /// No record, decision or change of state from this time on is removed.
    pub since: Timestamp,
    /// The time from which `_state` had every change when the hold began.
    pub state_known_since: Timestamp,
}

/// A repair that is committed: from here on it cannot fail. It is kept as long as its pages in `_repairs`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairRecord {
    /// The deployment.
    pub deployment: DeploymentId,
    /// The offsets that it covers, including those of timers. The logged state within them is that of the faulty
    /// version, so a replay can start there only at a [`RestartPoint`].
    pub ranges: Vec<ReplayRange>,
    /// For each lane that it covers, the time from which it has replayed that lane.
    pub starts: Vec<(PartitionId, Timestamp)>,
    /// Whether it may have inserted attempts, so that later replays must [begin by time](ReplayLane::begins_at) too.
    pub begins_by_time: bool,
    /// When it was committed.
    pub applied_ts: Timestamp,
    /// When its swap ended.
    pub swapped_ts: Option<Timestamp>,
    /// The output topics in which it has found wrong or missing records.
    pub corrected_topics: BTreeSet<TopicName>,
    /// Those of them that were compacted, and have got new last values.
    pub rewritten_topics: BTreeSet<TopicName>,
    /// The output topics with delayed records that it retracts. No delayed record is delivered to them until the repair
    /// is complete, and has canceled those.
    pub topics_with_delays: BTreeSet<TopicName>,
    /// Its first page. The pages from here to `restart_points` have the contents of those points.
    pub first_page: Offset,
    /// The pages that list its [`RestartPoint`]s.
    pub restart_points: Range<Offset>,
    /// The pages with its changes of recorded outcomes.
    pub amendments: Range<Offset>,
    /// The pages with its [`SwapStep`](super::SwapStep)s.
    pub swap: Range<Offset>,
    /// What remains to be done.
    pub phase: RepairPhase,
}

/// A place within the range of a repair at which a later replay of one lane can start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartPoint {
    /// The source of the lane.
    pub lane: PartitionId,
    /// The append time of the lane's first commit after the point.
    pub time: Timestamp,
    /// The hash of that commit's decisions. Unlike its number, this survives a restore and a split.
    pub commit_hash: u64,
    /// For each input of the lane, the first offset that had had no attempt.
    pub next: Vec<(PartitionId, Offset)>,
    /// The pages of `_repairs` that say how the repaired lane differs from the recorded one at the point.
    pub pages: Range<Offset>,
}

/// The progress of a committed repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepairPhase {
    /// Its swap must be applied before the lanes run.
    Swapping,
    /// The corrections of this page of amendments are next, except for the first few.
    Publishing(Offset, usize),
    /// Nothing remains.
    Complete,
}

/// The history that a replay follows, as of its start.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RecordedOrder {
    /// The end of the deployment's `_decisions`.
    pub decisions_end: Offset,
    /// No attempt in the replay is older than this.
    pub since: Timestamp,
    /// Whether the replay has no end position, so that it includes the timers after the last record.
    pub is_open_ended: bool,
    /// The lanes that are replayed.
    pub lanes: Vec<ReplayLane>,
    /// The topics that were removed from the deployment's sources, and are the last sources of the replayed
    /// version. Only their recorded attempts are repeated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_sources: Vec<TopicId>,
}

/// A lane that is replayed in recorded order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplayLane {
    /// Its source; for a stream module, its timers partition.
    pub source: PartitionId,
    /// Whether its timers are compared and written.
    pub selects_timers: bool,
    /// The ranges of its inputs. Only those in [`ReplayRecord::ranges`] are compared and written.
    pub inputs: Vec<ReplayInput>,
    /// Set if it starts within an earlier repair.
    pub restart: Option<RestartPoint>,
    /// Set if the replay may insert attempts between the recorded ones. It then begins with the lane's state at this time,
    /// even if no record follows. Otherwise it begins with the first attempt at a record of `inputs`.
    pub begins_at: Option<Timestamp>,
}

serialize_as_array!(ReplayLane [source, selects_timers, inputs, restart, begins_at]);

/// The offsets of a lane's input that are replayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplayInput {
    /// The partition.
    pub source: PartitionId,
    /// The first offset.
    pub from: Offset,
    /// The offset after the last.
    pub to: Offset,
    /// The first offset that the lane had yet to settle; None if it does not read the partition.
    pub cursor: Option<Offset>,
}

serialize_as_array!(ReplayInput [source, from, to, cursor]);

impl ReplayInput {
    /// Its partition and offsets.
    pub fn range(&self) -> ReplayRange {
        ReplayRange { source: self.source, from: self.from, to: self.to }
    }
}

/// A copy of the version that a replay uses, since the deployment may remove it meanwhile.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayedVersion {
    /// Its number; that of the next one if it was not deployed.
    pub number: u32,
    /// Whether it is a candidate that was not deployed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_candidate: bool,
    /// The limits of its instances.
    pub limits: ModuleLimits,
    /// The module and its settings.
    pub version: VersionRecord,
}

/// The offsets of a partition that are replayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayRange {
    /// The partition.
    pub source: PartitionId,
    /// The first offset.
    pub from: Offset,
    /// The offset after the last.
    pub to: Offset,
}

/// The place of an outcome in the replay of a lane. It is the same after a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct ReplayPosition {
    /// The part of the history.
    pub period: ReplayPeriod,
    /// The time of the lane's commit, or outside the recorded period that of the record.
    pub time: Timestamp,
    /// The number of the event at that time, from 1.
    pub event: u64,
    /// The number of the outcome in that event, from 0.
    pub outcome: u64,
}

serialize_as_array!(ReplayPosition [period, time, event, outcome]);

/// The parts of a lane's history, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub enum ReplayPeriod {
    /// The records from before the lane began.
    #[default]
    Earlier,
    /// The lane's commits.
    Recorded,
    /// The records that the lane has not settled.
    Later,
}

/// A replay's progress on a lane.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplayProgressRecord {
    /// How often it was committed, from 1.
    pub revision: u64,
    /// The last outcome that is counted and written.
    pub position: ReplayPosition,
    /// For each source, the offset after the highest one that is counted.
    pub next: Vec<(PartitionId, Offset)>,
    /// Whether the lane is replayed to the end.
    pub is_complete: bool,
    /// Whether the module has set state or claimed keys, which are only in memory: a restart
    /// reprocesses the records up to `position` and discards their outputs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_state: bool,
    /// Counts of the records up to `position`.
    pub counts: ReplayCounts,
}

/// A record of `_replays`; None means that the key was deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplaysRecord {
    /// A replay; None once it is deleted.
    Replay(ReplayId, Option<Box<ReplayRecord>>),
    /// A replay's progress on a lane.
    Progress(ReplayId, PartitionId, Option<ReplayProgressRecord>),
    /// A record or timer whose outcome differs.
    Difference(ReplayId, PartitionId, Offset, Option<Box<ReplayDifference>>),
    /// A repair that is committed. It outlives its replay.
    Repair(ReplayId, Option<RepairRecord>),
}

impl ReplaysRecord {
    /// The differences of timers without an offset are numbered from here, in their timers partition.
    pub const NEW_TIMERS: Offset = Offset(1 << 63);
    /// The failures of a candidate on the current state are numbered from here, in their lane's first input.
    pub const STATE_FAILURES: Offset = Offset(3 << 62);

    /// Encodes the record to append.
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

    /// The appends that write these records.
    ///
    /// # Errors
    ///
    /// If one does not fit a batch.
    pub fn appends(records: &[Self]) -> Result<Vec<Append>, Error> {
        let batches = RecordBatch::pack(records.iter().map(Self::encode))?;
        Ok(batches.into_iter().map(|batch| Append::new(PartitionId::REPLAYS, batch)).collect())
    }

    /// Decodes a record of `_replays`.
    ///
    /// # Errors
    /// [`Error::Layout`].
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

    /// The key of the progress on a partition, for commits that are conditional on it.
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
