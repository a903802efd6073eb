//! `_replays`: replays, their progress on each lane, and their differences.
//!
//! A replay commits its progress together with its outputs. Each commit is conditional on the
//! revision of the previous one, so outputs are never duplicated.

use logmill_model::{
    DeploymentId, DeploymentName, Error, ModuleLimits, Offset, PartitionId, Record, ShardId,
    Timestamp, TopicId, is_default, serialize_as_array,
};
use logmill_wire::{
    ReplayBaseline, ReplayCounts, ReplayDifference, ReplayId, ReplayMode, ReplayRemoval,
    ReplayState,
};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use super::{Kind, VersionRecord, key_parts};
use crate::RevisionKey;

const REPLAY: Kind = Kind(24, "replay");
const PROGRESS: Kind = Kind(25, "replay progress");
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
    /// Whether records that are done or dropped are reprocessed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub again: bool,
    /// Whether records without an open dead letter are skipped even if the replay is not live.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
    /// The version that handles the records.
    pub version: ReplayedVersion,
    /// The version that it is compared with, if it is not compared with recorded outcomes.
    pub baseline: Option<ReplayedVersion>,
    /// The range to replay in each partition.
    pub ranges: Vec<ReplayRange>,
    /// The parts of the requested period that retention had removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<ReplayRemoval>,
    /// Set if it follows the recorded attempts. Otherwise each range is replayed in offset order.
    pub order: Option<RecordedOrder>,
    /// When it was started.
    pub created_ts: Timestamp,
    /// Its status.
    pub state: ReplayState,
    /// Why it failed.
    pub reason: Option<String>,
    /// When it ended.
    pub ended_ts: Option<Timestamp>,
}

impl ReplayRecord {
    /// The first input of each lane, under which its progress is stored.
    pub fn lanes(&self) -> Vec<PartitionId> {
        match &self.order {
            Some(order) => order.lanes.iter().map(|lane| lane.source).collect(),
            None => self.ranges.iter().map(|range| range.source).collect(),
        }
    }
}

/// The history that a replay follows, as of its start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedOrder {
    /// The end of the deployment's `_decisions`.
    pub decisions_end: Offset,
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
}

serialize_as_array!(ReplayLane [source, selects_timers, inputs]);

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

/// How far a lane was replayed in recorded order. Everything before it is counted and written.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplayPosition {
    /// The next recorded attempt: the offset of its commit in `_decisions`, and its index there.
    pub attempt: (Offset, u64),
    /// The number of timers without a recorded outcome.
    pub new_timers: u64,
    /// The progress in each source.
    pub inputs: Vec<InputPosition>,
}

/// How far a source was replayed in recorded order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InputPosition {
    /// The partition.
    pub source: PartitionId,
    /// The offset after the highest one that was counted.
    pub next: Offset,
    /// The same for the records without a recorded outcome, which are replayed in offset order.
    pub unrecorded: Offset,
}

serialize_as_array!(InputPosition [source, next, unrecorded]);

/// A replay's progress on a lane.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplayProgressRecord {
    /// How often it was committed, from 1.
    pub revision: u64,
    /// In offset order, the first offset that is still to be handled.
    pub next: Offset,
    /// The position in recorded order.
    #[serde(default, skip_serializing_if = "is_default")]
    pub position: ReplayPosition,
    /// Whether the module has set state or claimed keys, which are only in memory: a restart
    /// reprocesses the records before `next` and discards their outputs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_state: bool,
    /// Counts of the records before `next`.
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
            Self::Progress(id, partition, progress) => {
                PROGRESS.record(progress_key(*id, *partition), progress.as_ref())
            }
            Self::Difference(id, PartitionId { topic, index }, offset, difference) => {
                let key = format!("difference/{id}/{}/{index}/{offset}", topic.0);
                DIFFERENCE.record(key, difference.as_ref())
            }
        }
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
            ReplayProgressRecord { revision: 1, next: Offset(7), counts, ..Default::default() };
        let (key, value) =
            round_trip(&ReplaysRecord::Progress(ReplayId(5), SOURCE, Some(progress)));
        assert_eq!(key, "progress/5/17/2");
        assert_eq!(ReplaysRecord::revision_key(ReplayId(5), SOURCE).key, key);
        assert_eq!(
            value.unwrap(),
            &b"\x19\x01\xa3\x68revision\x01\x64next\x07\x66counts\xa6\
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
