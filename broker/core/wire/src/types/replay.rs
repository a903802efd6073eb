//! Replay requests, progress and results. Field names are those of the CLI's JSON.
//!
//! A *replay* runs a deployment's module again on past records, with a private copy of its state,
//! and compares each *outcome* (a verdict such as `done`, and the outputs) with a *baseline*.
//!
//! # Terms
//!
//! - A *candidate* is a version of the module that is tried without being deployed. It is also
//!   tried on a sample of records with the deployment's current state, to find state that it cannot
//!   read.
//! - A *repair* is a replay whose result is applied once the user confirms it. It replaces the
//!   module's state, and writes *corrections* that add or retract outputs. A *later stage* is a
//!   deployment that reads those outputs.
//! - A *source* is a topic that the deployment reads, and a *lane* processes a share of its
//!   partitions. A fired *timer* is handled like a record.
//! - A *spread* deployment runs in several *shards* of a cluster's log. Its replay has one *part*
//!   in each, and the descriptions of these are merged.

mod output;
mod pairing;
mod pipeline;
mod progress;
mod repair;
mod samples;
mod text;
mod version_start;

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
pub use progress::{PipelineProgress, StageReport, StageResult, StageStatus};
pub use repair::{
    Downstream, ReaderKind, RepairChoices, RepairCounts, RepairImpact, RepairRemainder,
    RepairSummary, SkipReason, SkippedRecords, StateDifference, StillFailing,
};
pub use samples::{DifferenceKind, KeptExamples};
pub use version_start::VersionStart;

/// The ID of a replay. IDs are never reused.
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
        /// Writes the outputs to separate *shadow* topics instead of the deployment's output
        /// topics.
        Shadow = "shadow",
        /// Once the user confirms, replaces the deployment's state and writes corrections.
        Repair = "repair",
    }
}

/// The baseline that a replay's outcomes are compared with.
///
/// Its text form is `recorded`, or the number of a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, SerializeDisplay, DeserializeFromStr)]
#[derive(Display)]
pub enum ReplayBaseline {
    /// The outcome that the log has for each record, after any redrive or earlier repair.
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
#[serde(remote = "Self", deny_unknown_fields)]
pub struct ReplayRequest {
    /// The deployment to replay.
    pub name: DeploymentName,
    /// The position of the first record to replay.
    pub from: StartPosition,
    /// The position before which the replay stops. `None` replays all records that exist.
    pub to: Option<StartPosition>,
    /// The only source whose records to replay. `None` selects all.
    pub topic: Option<TopicName>,
    /// The only partition number whose records to replay. `None` selects all.
    pub partition: Option<u32>,
    /// The version that handles the records; None for the active one.
    pub version: Option<u32>,
    /// A candidate version to replay with, without deploying it. Conflicts with `version`.
    pub deploy: Option<Box<DeployRequest>>,
    /// Whether the replay only reports, writes shadow topics, or repairs the deployment.
    #[serde(default)]
    pub mode: ReplayMode,
    /// The baseline for comparing outcomes.
    #[serde(default)]
    pub compare: ReplayBaseline,
    /// Maximum number of records per second; None for no limit.
    pub rate: Option<u64>,
    /// The risks that a repair accepts from its start. Only [`RepairImpact::MissedOutputs`] belongs
    /// here, since it changes the result: failed records are then repaired although readers never
    /// get their outputs. The confirmation accepts the others.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub accept: BTreeSet<RepairImpact>,
    /// Whether to handle every late record at the point where it would have been on time. If false,
    /// this applies only to those that the replayed version's `--grace`, by which the watermark
    /// stays behind, would have let be on time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub admit_late: bool,
    /// Whether a repair sends the module's safe HTTP calls, such as `GET`, that are new or have
    /// changed. They get today's responses.
    #[serde(default, skip_serializing_if = "is_default")]
    pub refetch: bool,
    /// Whether a repair only brings the deployment up to date with the corrections of its sources.
    ///
    /// It then starts at the earliest correction that the deployment lacks, and fails if the active
    /// version's outcomes differ even without the corrections. If the deployment's last repair was
    /// incomplete, it also repeats the part of that repair since `from`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_later_stage: bool,
    /// With `part_of`, the [readers of the outputs](ReplayDescription::downstream) that the
    /// replay's first part has found. Only the shard of that part knows the consumer groups.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub downstream: BTreeSet<Downstream>,
    /// The ID of the replay that this request starts a part of. Only brokers set it, for a
    /// deployment that is spread over shards.
    pub part_of: Option<ReplayId>,
}

logmill_model::strict_fields!(ReplayRequest);

impl ReplayRequest {
    /// Creates a request for a dry run of the active version on all records from this position on.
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

logmill_model::open_enum! {
    /// The status of a replay.
    ReplayState {
        /// The replay is handling records.
        Running = "running",
        /// The replay is stopped until it is resumed.
        Paused = "paused",
        /// A repair has found differences, and awaits confirmation.
        Ready = "ready",
        /// A repair is confirmed and being applied. It continues after a restart, and cannot be
        /// paused or canceled.
        Applying = "applying",
        /// The replay has handled all records. A repair is applied, or has found no difference.
        Done = "done",
        /// A repair has done what it can, but [something remains](RepairSummary::incomplete_reasons) for the user.
        Incomplete = "incomplete",
        /// A repair has shown its preview, and was not confirmed. It has changed nothing.
        Previewed = "previewed",
        /// An operator canceled the replay.
        Canceled = "canceled",
        /// The replay could not continue; its description has the reason.
        Failed = "failed",
    }
}

impl ReplayState {
    /// Whether the broker is working on the replay. Its [`reason`](ReplayDescription::reason), if
    /// any, is then what it waits for.
    pub fn is_working(self) -> bool {
        matches!(self, Self::Running | Self::Applying)
    }

    /// Whether the replay is over, successfully or not.
    pub fn has_ended(self) -> bool {
        self.has_finished() || matches!(self, Self::Previewed | Self::Canceled | Self::Failed)
    }

    /// Whether the replay has handled all records and, if it is a repair, has applied any
    /// differences.
    pub fn has_finished(self) -> bool {
        matches!(self, Self::Done | Self::Incomplete)
    }
}

/// A replay and its results so far.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayDescription {
    /// The replay's ID.
    pub replay: ReplayId,
    /// The deployment that is replayed.
    pub name: DeploymentName,
    /// Whether the replay only reports, writes shadow topics, or repairs the deployment.
    pub mode: ReplayMode,
    /// The version that handles the records.
    pub version: u32,
    /// Whether the replayed version is a candidate that is not deployed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_candidate: bool,
    /// The baseline for comparing outcomes.
    pub compare: ReplayBaseline,
    /// The replay's status.
    pub state: ReplayState,
    /// The reason why the replay failed, or what it waits for.
    pub reason: Option<String>,
    /// When the replay was started.
    pub created_ts: Timestamp,
    /// How long the replay has run, in milliseconds.
    pub elapsed_ms: u64,
    /// The time at which the replay's range begins: that of its oldest record, or an earlier one.
    pub since: Option<Timestamp>,
    /// The [`accept`](ReplayRequest::accept) of the request that started the replay.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub accept: BTreeSet<RepairImpact>,
    /// The [`admit_late`](ReplayRequest::admit_late) of that request.
    #[serde(default, skip_serializing_if = "is_default")]
    pub admit_late: bool,
    /// The [`refetch`](ReplayRequest::refetch) of that request.
    #[serde(default, skip_serializing_if = "is_default")]
    pub refetch: bool,
    /// The [`is_later_stage`](ReplayRequest::is_later_stage) of that request.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_later_stage: bool,
    /// The range and progress of each partition.
    pub partitions: Vec<ReplayPartition>,
    /// The parts of the requested period that retention had removed when the replay was started.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<ReplayRemoval>,
    /// The earlier repair that moved this replay's start, because the requested start was within
    /// its range. The replay starts with that repair instead, or after it for a candidate.
    pub moved_by: Option<ReplayId>,
    /// If the replay has failed because history is gone, the earliest time from which a new one can
    /// start.
    pub earliest_start: Option<Timestamp>,
    /// The changes of a repair, once they are known. Its lists of examples and skipped records are
    /// empty unless examples were requested.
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
    /// The counts of records and differences, summed over all partitions.
    #[serde(flatten)]
    pub counts: ReplayCounts,
    /// Records whose outcome differs, if they were requested: the first 1000, and a few of each further kind.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub examples: Vec<ReplayDifference>,
    /// Whether earlier examples were removed, because they had expired with the state history or
    /// record keys were erased. The counts still include them.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub examples_removed: bool,
}

impl ReplayDescription {
    /// The number of differing outcomes that a replay keeps as examples. Beyond it, the replay adds
    /// only a few for each kind of difference that has too few. See [`KeptExamples`].
    pub const EXAMPLES_MAX: usize = 1000;
    /// The total size of the outputs in a replay's examples of differing outcomes, in bytes, beyond
    /// which it adds only a few for each kind of difference that has too few.
    pub const EXAMPLES_BYTES_MAX: usize = 4 << 20;

    /// Adds another shard's part of a spread replay. The merged replay ends with its last part, and
    /// is done only if all parts are.
    pub fn merge(&mut self, part: Self) {
        // The part with the highest rank determines the state and the reason.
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
                ReplayState::Running | ReplayState::Unlisted => 8,
            };
            (state, replay.reason.is_some(), replay.earliest_start)
        };
        if rank(&part) > rank(self) {
            self.state = part.state;
            self.reason = part.reason;
        }

        self.created_ts = self.created_ts.min(part.created_ts);
        self.elapsed_ms = self.elapsed_ms.max(part.elapsed_ms);
        self.since = self.since.into_iter().chain(part.since).min();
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

    /// Concludes the merge of the parts that all shards have reported.
    ///
    /// Returns `None` if the replay has ended and the shard of its first part no longer keeps it.
    /// Any other missing part was never started, so a replay that seems finished or ready has
    /// failed.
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

    /// Checks that this repair can be confirmed with these choices. A confirmation may be repeated.
    ///
    /// # Errors
    ///
    /// A message for the user if the replay awaits no confirmation, was confirmed with other
    /// choices, or has an impact that `choices` does not accept.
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

    /// Whether the replay has handled nothing because the records are gone: retention has removed
    /// those of the requested period, or the module has state but no record was left to try a
    /// candidate with.
    #[must_use]
    pub fn is_all_removed(&self) -> bool {
        self.counts.records == 0
            && (!self.removed.is_empty() || self.counts.state_trials == Some(0))
    }

    /// Returns the number of offsets replayed so far, and the total number to replay.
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
    /// The source topic, or its ID if it was deleted.
    pub topic: String,
    /// The partition's index in the topic.
    pub partition: u32,
    /// The first offset to replay.
    pub from: Offset,
    /// The offset after the last one to replay.
    pub to: Offset,
    /// The first offset that is still to be handled.
    pub next: Offset,
}

/// The beginning of a replay's period, which retention has removed from one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{topic}/{partition}: retention removed the records up to {} (before offset {start}); they are not replayed", last_ts.to_rfc3339())]
pub struct ReplayRemoval {
    /// The topic that has lost the records.
    pub topic: String,
    /// The partition that has lost the records.
    pub partition: u32,
    /// The first offset that was not removed.
    pub start: Offset,
    /// The append time of the last removed record.
    pub last_ts: Timestamp,
}

/// Counts of records that were replayed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplayCounts {
    /// The number of records and timers that were handled.
    pub records: u64,
    /// The number of records and timers that were not passed to the module for a [`SkipReason`],
    /// for example because they had expired or their dead letter was purged.
    pub skipped: u64,
    /// The number of records whose outcome could not be compared, because none is recorded.
    pub not_compared: u64,
    /// The number of records that the lane originally handled between the replayed ones, but that
    /// the replayed version did not get: they no longer exist, or it may not read their topic. The
    /// replay's state lacks their changes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub omitted: u64,
    /// The number of records whose outcome differs from the baseline.
    pub differences: u64,
    /// The number of sampled records and timers that only the candidate fails on when it is tried
    /// with the deployment's current state. They also count as `differences`, but in no other
    /// count.
    #[serde(default, skip_serializing_if = "is_default")]
    pub state_failures: u64,
    /// The number of records and timers that a candidate was tried with on the current state;
    /// `None` without such state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_trials: Option<u64>,
    /// The numbers of the replay's outcomes, by verdict.
    pub verdicts: ReplayVerdicts,
    /// The differences, grouped by kind of change. At most [`ReplayCounts::CHANGES_MAX`].
    pub changes: Vec<ReplayChange>,
}

/// The numbers of a replay's outcomes, by verdict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplayVerdicts {
    /// The number of records that the module processed successfully.
    pub done: u64,
    /// The number of failed attempts that were retried.
    pub retry: u64,
    /// The number of records that became dead letters.
    pub dead_letter: u64,
    /// The number of records that were dropped.
    pub drop: u64,
    /// The number of records that were dropped because another record had the same idempotency key.
    pub duplicate: u64,
}

/// A group of replayed records whose outcome has changed in the same way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayChange {
    /// The verdict that the records have in the baseline.
    pub before: ReplayVerdict,
    /// The verdict that the records have in the replay.
    pub after: ReplayVerdict,
    /// How the records' outputs changed.
    pub outputs: OutputsChange,
    /// The number of records with this change.
    pub records: u64,
    /// The position of one record with this change; `None` if that is a timer without an offset.
    pub example: Option<RecordSource>,
}

/// The outcome of a record or timer, without its outputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayVerdict {
    /// The kind of outcome; `None` for a timer that has not fired, and for an absent record.
    pub verdict: Option<TracedVerdict>,
    /// Whether the record does not exist on this side of the comparison, because a correction adds
    /// or retracts it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_absent: bool,
    /// The reason why the record became a dead letter, or was dropped without calling the module.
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
        if let Some(reason) = self.reason {
            write!(f, " ({reason})")?;
        }
        Ok(())
    }
}

logmill_model::open_enum! {
    /// How a record's outputs in a replay differ from those in the baseline.
    OutputsChange {
        /// The outputs are the same.
        Same = "same",
        /// The outputs differ.
        Changed = "changed",
        /// The record had no outputs, and now has some.
        New = "new",
        /// The record had outputs, and now has none.
        Vanished = "vanished",
    }
}

impl ReplayCounts {
    /// The maximum number of groups in [`changes`](Self::changes).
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
        for change in &other.changes {
            self.add_change(change.clone());
        }
    }

    /// Adds a change to the group of the same kind. A new kind is dropped once there are
    /// [`CHANGES_MAX`](Self::CHANGES_MAX) groups.
    pub fn add_change(&mut self, change: ReplayChange) {
        let kind = |other: &ReplayChange| (other.before, other.after, other.outputs);
        if let Some(same) = self.changes.iter_mut().find(|other| kind(other) == kind(&change)) {
            same.records += change.records;
        } else if self.changes.len() < Self::CHANGES_MAX {
            self.changes.push(change);
        }
    }
}

/// A record or timer whose outcome in a replay differs from the baseline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayDifference {
    /// The record's topic.
    pub topic: TopicName,
    /// The record's partition.
    pub partition: u32,
    /// The record's offset; `None` for a timer that the deployment has not fired.
    pub offset: Option<Offset>,
    /// The timer, if this is one and not a record. `topic` is then the deployment's timers topic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timer: Option<ReplayTimer>,
    /// Whether both outcomes come from a trial on the deployment's current state, and not from
    /// replaying history.
    #[serde(default, skip_serializing_if = "is_default")]
    pub on_current_state: bool,
    /// The outcome in the baseline.
    pub before: ReplayOutcome,
    /// The outcome in the replay.
    pub after: ReplayOutcome,
}

/// The key, name and time by which the timers of two versions are matched.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display(
    "timer {:?} of key {:?} at {} ({clock} time)",
    logmill_model::format_entry_name(name),
    String::from_utf8_lossy(key),
    at.to_rfc3339()
)]
pub struct ReplayTimer {
    /// The record key that the timer belongs to.
    pub key: Bytes,
    /// The name that the module has given the timer.
    pub name: String,
    /// Whether the timer's due time is in event time or processing time.
    pub clock: TimeDomain,
    /// The time at which the timer is due.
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

    /// Returns the size of the outputs of both outcomes, in bytes.
    pub fn bytes(&self) -> usize {
        let outputs = self.before.outputs.iter().chain(&self.after.outputs);
        outputs.map(ReplayOutput::bytes).sum()
    }
}

/// The outcome of a record or timer, with its outputs.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayOutcome {
    /// The kind of outcome, and the reason for a failure.
    #[serde(flatten)]
    pub verdict: ReplayVerdict,
    /// Details of the last failed attempt, if known. That is an earlier attempt unless the verdict is
    /// `retry` or `dead-letter`.
    pub detail: Option<String>,
    /// The records that the module wrote.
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
