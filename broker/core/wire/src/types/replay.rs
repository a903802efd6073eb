//! Replay requests, progress and results. Field names are those of the CLI's JSON.

mod output;
mod pairing;
mod pipeline;
mod repair;
mod samples;
mod text;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use derive_more::Display;
use logmill_model::{
    DeploymentName, Error, FailureReason, Offset, RecordSource, ShardId, StartPosition, TimeDomain,
    Timer, Timestamp, TopicName, is_default, named_enum,
};
use serde::{Deserialize, Serialize};
use serde_with::{DeserializeFromStr, SerializeDisplay, skip_serializing_none};

use crate::{Decision, DeployRequest, TracedVerdict};

pub use output::ReplayOutput;
pub use pairing::OutputPair;
pub use pipeline::{PipelineStage, StageInput, StageObstacle};
pub use repair::{
    Downstream, ReaderKind, RepairChoices, RepairCounts, RepairImpact, RepairRemainder,
    RepairSummary, SkipReason, SkippedRecords, StateDifference, StillFailing,
};
pub use samples::{DifferenceKind, KeptExamples};

/// The id of a replay. Never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[derive(Display)]
#[serde(transparent)]
pub struct ReplayId(pub u64);

impl FromStr for ReplayId {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

named_enum! {
    /// Where a replay writes the module's outputs.
    #[derive(Default)]
    ReplayMode as "mode" {
        /// Reports what would change, and writes nothing.
        #[default]
        DryRun = "dry-run",
        /// Writes to separate shadow topics.
        Shadow = "shadow",
        /// Once it is confirmed, replaces the deployment's state and writes corrections.
        Repair = "repair",
    }
}

/// The baseline that a replay's outcomes are compared with.
///
/// Text: `recorded`, or the number of a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, SerializeDisplay, DeserializeFromStr)]
#[derive(Display)]
pub enum ReplayBaseline {
    /// The outcome that each record has, after any redrive or repair.
    #[default]
    #[display("recorded")]
    Recorded,
    /// The outcomes of another version of the deployment on the same records.
    Version(u32),
}

impl FromStr for ReplayBaseline {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        if text == "recorded" {
            return Ok(Self::Recorded);
        }
        let version = text.parse().map(Self::Version);
        version.map_err(|_| Error::ReplayBaseline(text.to_owned()))
    }
}

/// A request to start a replay.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplayRequest {
    /// The deployment.
    pub name: DeploymentName,
    /// The first record.
    pub from: StartPosition,
    /// The record after the last one; None for all that exist.
    pub to: Option<StartPosition>,
    /// Only records of this topic; None for all sources.
    pub topic: Option<TopicName>,
    /// Only records of partitions with this number; None for all.
    pub partition: Option<u32>,
    /// The version that handles the records; None for the active one.
    pub version: Option<u32>,
    /// A candidate version to replay with, without deploying it. Conflicts with `version`.
    pub deploy: Option<Box<DeployRequest>>,
    /// Where the outputs go.
    #[serde(default)]
    pub mode: ReplayMode,
    /// The baseline for comparing outcomes.
    #[serde(default)]
    pub compare: ReplayBaseline,
    /// Maximum number of records per second; None for no limit.
    pub rate: Option<u64>,
    /// The impacts that a repair accepts from its start. Only [`RepairImpact::MissedOutputs`] is accepted here, since it
    /// changes the result. The confirmation accepts the others.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub accept: BTreeSet<RepairImpact>,
    /// Whether each late record is handled where it would have been on time. Without it, only those are that the version's
    /// grace covers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub admit_late: bool,
    /// Whether a repair sends the safe HTTP calls that are new or have changed. They get today's answers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub refetch: bool,
    /// Whether a repair only brings the deployment up to date with the corrections of its sources. It then starts at the
    /// earliest one that the deployment lacks, and fails if the active version differs without them too. If the deployment's
    /// last repair was incomplete, it also repeats the part of that one since `from`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_later_stage: bool,
    /// With `part_of`, the [readers](ReplayDescription::downstream) that the first part has found. Only its shard knows
    /// the consumer groups.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub downstream: BTreeSet<Downstream>,
    /// The replay that this is a part of. Only brokers set it, for a deployment that is spread over shards.
    pub part_of: Option<ReplayId>,
}

impl ReplayRequest {
    /// A dry run of the active version on all records from this position on.
    pub fn new(name: DeploymentName, from: StartPosition) -> Self {
        Self {
            name,
            from,
            to: None,
            topic: None,
            partition: None,
            version: None,
            deploy: None,
            mode: ReplayMode::default(),
            compare: ReplayBaseline::default(),
            rate: None,
            accept: BTreeSet::new(),
            admit_late: false,
            refetch: false,
            is_later_stage: false,
            downstream: BTreeSet::new(),
            part_of: None,
        }
    }
}

named_enum! {
    /// The status of a replay.
    ReplayState {
        /// It handles records.
        Running = "running",
        /// Halted until it is resumed.
        Paused = "paused",
        /// A repair has found differences, and awaits confirmation.
        Ready = "ready",
        /// A repair is confirmed. It continues after a restart, and cannot be paused or canceled.
        Applying = "applying",
        /// It has handled all records. A repair is applied, or has found no difference.
        Done = "done",
        /// A repair has done what it can, but [something remains](RepairSummary::incomplete_reasons) for the user.
        Incomplete = "incomplete",
        /// A repair has shown its preview, and was not confirmed. It has changed nothing.
        Previewed = "previewed",
        /// An operator canceled it.
        Canceled = "canceled",
        /// It could not continue; the description has the reason.
        Failed = "failed",
    }
}

impl ReplayState {
    /// Whether the broker is working on it. Its reason is then what it waits for.
    pub fn is_working(self) -> bool {
        matches!(self, Self::Running | Self::Applying)
    }

    /// Whether it will handle no more records.
    pub fn has_ended(self) -> bool {
        self.has_finished() || matches!(self, Self::Previewed | Self::Canceled | Self::Failed)
    }

    /// Whether it has handled all records and, if it is a repair, has applied any differences.
    pub fn has_finished(self) -> bool {
        matches!(self, Self::Done | Self::Incomplete)
    }
}

/// A replay and its results so far.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayDescription {
    /// Its id.
    pub replay: ReplayId,
    /// The deployment.
    pub name: DeploymentName,
    /// Where the outputs go.
    pub mode: ReplayMode,
    /// The version that handles the records.
    pub version: u32,
    /// Whether that version is a candidate that is not deployed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_candidate: bool,
    /// The baseline for comparing outcomes.
    pub compare: ReplayBaseline,
    /// Its status.
    pub state: ReplayState,
    /// Why it failed, or what it waits for.
    pub reason: Option<String>,
    /// When it was started.
    pub created_ts: Timestamp,
    /// How long it has run, in milliseconds.
    pub elapsed_ms: u64,
    /// The range and progress of each partition.
    pub partitions: Vec<ReplayPartition>,
    /// The parts of the requested period that retention had removed when it was started.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<ReplayRemoval>,
    /// An earlier repair within which it was to start. It starts with that repair instead, or after it for a candidate.
    pub moved_by: Option<ReplayId>,
    /// If it has failed because history is gone, the earliest time from which it can start.
    pub earliest_start: Option<Timestamp>,
    /// The changes of a repair, once they are known. Its lists are empty unless examples were requested.
    pub repair: Option<RepairSummary>,
    /// The choices with which a repair was confirmed.
    pub choices: Option<RepairChoices>,
    /// The known readers of the deployment's outputs when the replay was started.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub downstream: BTreeSet<Downstream>,
    /// The topics that a shadow replay writes to, or those with the corrections of a repair.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub topics: Vec<TopicName>,
    /// The shards of a spread replay whose parts this description lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_shards: Vec<ShardId>,
    /// Counts of all partitions.
    #[serde(flatten)]
    pub counts: ReplayCounts,
    /// Records whose outcome differs, if they were requested: the first 1000, and a few of each further kind.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub examples: Vec<ReplayDifference>,
}

impl ReplayDescription {
    /// The number of examples after which only samples of rare kinds are added. See [`KeptExamples`].
    pub const EXAMPLES_MAX: usize = 1000;
    /// The bytes of their outputs after which only such samples are added.
    pub const EXAMPLES_BYTES_MAX: usize = 4 << 20;

    /// Adds another shard's part of a spread replay. It ends with its last part, and is done only if all are.
    pub fn merge(&mut self, part: Self) {
        let rank = |replay: &Self| {
            let state = match replay.state {
                ReplayState::Done => 0,
                ReplayState::Incomplete => 1,
                ReplayState::Ready => 2,
                ReplayState::Previewed => 3,
                ReplayState::Canceled => 4,
                ReplayState::Failed => 5,
                ReplayState::Applying => 6,
                ReplayState::Paused => 7,
                ReplayState::Running => 8,
            };
            (state, replay.reason.is_some(), replay.earliest_start)
        };
        if rank(&part) > rank(self) {
            (self.state, self.reason) = (part.state, part.reason);
        }
        self.created_ts = self.created_ts.min(part.created_ts);
        self.elapsed_ms = self.elapsed_ms.max(part.elapsed_ms);
        self.missing_shards.retain(|shard| part.missing_shards.contains(shard));
        self.counts.add(&part.counts);
        self.moved_by = self.moved_by.or(part.moved_by);
        self.earliest_start = self.earliest_start.max(part.earliest_start);
        self.choices = self.choices.take().or(part.choices);
        if let Some(repair) = part.repair {
            self.repair.get_or_insert_default().add(repair);
        }
        self.partitions.extend(part.partitions);
        self.partitions.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
        self.removed.extend(part.removed);
        self.removed.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
        self.examples.extend(part.examples);
        self.examples.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
        KeptExamples::trim(&mut self.examples);
    }

    /// Concludes the merge of the parts that all shards have reported. Returns `None` for the remains of a
    /// replay that the shard of its first part no longer keeps. Any other missing part was never started.
    #[must_use]
    pub fn finish_merge(mut self) -> Option<Self> {
        if self.state.has_ended() && self.missing_shards.contains(&ShardId::CONTROLLER) {
            return None;
        }
        if (self.state.has_finished() || self.state == ReplayState::Ready)
            && let Some(shard) = self.missing_shards.first()
        {
            self.reason = Some(format!("its part in shard {shard} was not started"));
            self.state = ReplayState::Failed;
        }
        Some(self)
    }

    /// Checks that it can be confirmed with these choices. A confirmation may be repeated.
    ///
    /// # Errors
    ///
    /// The reason why it cannot, as a message for the user.
    pub fn check_confirmation(&self, choices: &RepairChoices) -> Result<(), String> {
        let awaits_confirmation = self.state == ReplayState::Ready || self.state.has_finished();
        match (&self.choices, &self.repair) {
            (Some(earlier), _) if earlier == choices => Ok(()),
            (Some(_), _) => Err("it was confirmed with other choices".to_owned()),
            (None, Some(summary)) if awaits_confirmation => summary.check_accepted(choices),
            (None, _) => {
                Err(format!("replay {} is {}, and awaits no confirmation", self.replay, self.state))
            }
        }
    }

    /// Whether it has handled nothing, although the requested period had records, or earlier records have
    /// left state to try a candidate on.
    #[must_use]
    pub fn is_all_removed(&self) -> bool {
        self.counts.records == 0
            && (!self.removed.is_empty() || self.counts.state_trials == Some(0))
    }

    /// The number of offsets replayed so far, and their total.
    #[must_use]
    pub fn progress(&self) -> (u64, u64) {
        let done = self.partitions.iter().map(|range| range.from.distance_to(range.next));
        let all = self.partitions.iter().map(|range| range.from.distance_to(range.to));
        (done.sum(), all.sum())
    }
}

/// A replay's range and progress on one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayPartition {
    /// The topic, or its id if it was deleted.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// The first offset.
    pub from: Offset,
    /// The offset after the last.
    pub to: Offset,
    /// The first offset that is still to be handled.
    pub next: Offset,
}

/// The beginning of a replay's period, which retention has removed from one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{topic}/{partition}: retention removed the records up to {} (before offset {start}); they are not replayed", last_ts.to_rfc3339())]
pub struct ReplayRemoval {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// The first offset that was not removed.
    pub start: Offset,
    /// The append time of the last removed record.
    pub last_ts: Timestamp,
}

/// Counts of records that were replayed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplayCounts {
    /// Records and timers that were handled.
    pub records: u64,
    /// Records and timers that were skipped for a [`SkipReason`].
    pub skipped: u64,
    /// Records whose outcome could not be compared, because none is recorded.
    pub not_compared: u64,
    /// Records that the lane handled between the replayed ones, but that the replayed version did not get:
    /// they no longer exist, or it may not read their topic. Its state lacks their changes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub omitted: u64,
    /// Records whose outcome differs.
    pub differences: u64,
    /// Of these, the sampled records and timers that only a candidate fails on the deployment's current
    /// state. They are in no other count.
    #[serde(default, skip_serializing_if = "is_default")]
    pub state_failures: u64,
    /// The records and timers that a candidate was tried with on the current state; None without such state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_trials: Option<u64>,
    /// The outcomes.
    pub verdicts: ReplayVerdicts,
    /// The differences, grouped by kind of change. At most [`ReplayCounts::CHANGES_MAX`].
    pub changes: Vec<ReplayChange>,
}

/// Counts of outcomes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplayVerdicts {
    /// Records that were handled.
    pub done: u64,
    /// Failed attempts that were retried.
    pub retry: u64,
    /// Records that became dead letters.
    pub dead_letter: u64,
    /// Records that were dropped.
    pub drop: u64,
    /// Records whose idempotency key was claimed by others.
    pub duplicate: u64,
}

/// Records whose outcome has changed in the same way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayChange {
    /// The outcome that they had.
    pub before: ReplayVerdict,
    /// The outcome that they have now.
    pub after: ReplayVerdict,
    /// How their outputs changed.
    pub outputs: OutputsChange,
    /// Their number.
    pub records: u64,
    /// One of them; None if that is a timer without an offset.
    pub example: Option<RecordSource>,
}

/// An outcome without its outputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayVerdict {
    /// The outcome; None for a timer that has not fired, and for an absent record.
    pub verdict: Option<TracedVerdict>,
    /// Whether it is of a record that only one side has, because a correction adds or retracts it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_absent: bool,
    /// Why it became a dead letter, or was dropped without a call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<FailureReason>,
}

impl ReplayVerdict {
    /// The outcome of a timer in the version that does not have it.
    pub const NOT_FIRED: Self = Self { verdict: None, is_absent: false, reason: None };
    /// The outcome of a record before a correction has added it, or after one has retracted it.
    pub const ABSENT: Self = Self { verdict: None, is_absent: true, reason: None };
}

impl From<Decision> for ReplayVerdict {
    fn from(decision: Decision) -> Self {
        Self { verdict: Some(decision.into()), is_absent: false, reason: decision.reason() }
    }
}

impl fmt::Display for ReplayVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.verdict {
            Some(verdict) => verdict.as_str(),
            None if self.is_absent => "absent",
            None => "not fired",
        })?;
        self.reason.map_or(Ok(()), |reason| write!(f, " ({reason})"))
    }
}

named_enum! {
    /// How the outputs of a record differ.
    OutputsChange {
        /// They are the same.
        Same = "same",
        /// The outputs differ.
        Changed = "changed",
        /// It had none, and now has some.
        New = "new",
        /// It had some, and now has none.
        Vanished = "vanished",
    }
}

impl ReplayCounts {
    /// Maximum number of kinds of changes that are listed.
    pub const CHANGES_MAX: usize = 100;

    /// Adds the counts of another partition.
    pub fn add(&mut self, other: &Self) {
        self.records += other.records;
        self.skipped += other.skipped;
        self.not_compared += other.not_compared;
        self.omitted += other.omitted;
        self.differences += other.differences;
        self.state_failures += other.state_failures;
        if let Some(trials) = other.state_trials {
            *self.state_trials.get_or_insert(0) += trials;
        }
        self.verdicts.done += other.verdicts.done;
        self.verdicts.retry += other.verdicts.retry;
        self.verdicts.dead_letter += other.verdicts.dead_letter;
        self.verdicts.drop += other.verdicts.drop;
        self.verdicts.duplicate += other.verdicts.duplicate;
        other.changes.iter().for_each(|change| self.add_change(change.clone()));
    }

    /// Adds a change to those of the same kind.
    pub fn add_change(&mut self, change: ReplayChange) {
        let kind = |other: &ReplayChange| (other.before, other.after, other.outputs);
        if let Some(same) = self.changes.iter_mut().find(|other| kind(other) == kind(&change)) {
            same.records += change.records;
        } else if self.changes.len() < Self::CHANGES_MAX {
            self.changes.push(change);
        }
    }
}

/// A record or timer whose outcome differs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayDifference {
    /// The topic.
    pub topic: TopicName,
    /// The partition.
    pub partition: u32,
    /// The offset; None for a timer that the deployment has not fired.
    pub offset: Option<Offset>,
    /// Set for a timer. The topic is then the deployment's timers topic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timer: Option<ReplayTimer>,
    /// Whether both outcomes are those of one attempt on the deployment's current state.
    #[serde(default, skip_serializing_if = "is_default")]
    pub on_current_state: bool,
    /// The outcome that it had.
    pub before: ReplayOutcome,
    /// The outcome that it has now.
    pub after: ReplayOutcome,
}

/// The key, name and time by which the timers of two versions are matched.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("timer {name:?} of key {:?} at {} ({clock} time)", String::from_utf8_lossy(key), at.to_rfc3339())]
pub struct ReplayTimer {
    /// The record key that it belongs to.
    pub key: Bytes,
    /// The name of its entry.
    pub name: String,
    /// The clock of its due time.
    pub clock: TimeDomain,
    /// Its due time.
    pub at: Timestamp,
}

impl From<&Timer> for ReplayTimer {
    fn from(timer: &Timer) -> Self {
        // A copy does not keep the batch of the timer's record in memory.
        let key = Bytes::copy_from_slice(&timer.key);
        Self { key, name: timer.entry.name.clone(), clock: timer.domain, at: timer.at }
    }
}

impl ReplayDifference {
    /// Names the record or timer: `TOPIC/PARTITION@OFFSET`, followed by the timer if it is one.
    pub fn subject(&self) -> String {
        let offset = self.offset.map(|offset| format!("@{offset}")).unwrap_or_default();
        let timer = self.timer.as_ref().map(|timer| format!(", {timer}")).unwrap_or_default();
        let state = if self.on_current_state { ", on the current state" } else { "" };
        format!("{}/{}{offset}{timer}{state}", self.topic, self.partition)
    }

    /// The size of its outputs, in bytes.
    pub fn bytes(&self) -> usize {
        let outputs = self.before.outputs.iter().chain(&self.after.outputs);
        outputs.map(ReplayOutput::bytes).sum()
    }
}

/// An outcome with its outputs.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayOutcome {
    /// The outcome.
    #[serde(flatten)]
    pub verdict: ReplayVerdict,
    /// Details of the last failed attempt, if known. That is an earlier attempt unless the verdict is
    /// `retry` or `dead-letter`.
    pub detail: Option<String>,
    /// The records that it wrote.
    pub outputs: Vec<ReplayOutput>,
    /// Why `outputs` is incomplete, if it is.
    pub missing: Option<String>,
}

impl fmt::Display for ReplayOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = self.verdict;
        let has_failed =
            matches!(verdict.verdict, Some(TracedVerdict::Retry | TracedVerdict::DeadLetter));
        match &self.detail {
            Some(detail) if has_failed => write!(f, "{verdict}: {detail}"),
            Some(detail) => write!(f, "{verdict}, after an earlier attempt failed: {detail}"),
            None => write!(f, "{verdict}"),
        }
    }
}
