//! The analysis: the first of a replay's two passes over a deployment's *decisions*, the attempts
//! and outcomes that each commit of a lane records.
//!
//! **Problem.** How an attempt is replayed depends on what happened later. For example, a failed
//! attempt is skipped if its dead letter was purged afterward.
//!
//! **Approach.** The analysis reads ahead, without calling a module, and finds for each lane:
//!
//! - The *span* ([`AttemptSpan`]): the lane's attempts from the first to the last one in the
//!   replay's range.
//! - The [`FailureHistory`] of each record that became a dead letter.
//! - The [late records](late) that the replay admits.
//! - The *amendments* of earlier repairs, which replace recorded outcomes.
//!
//! **Invariant.** An attempt is replayed only after the analysis has passed it. A repair advances
//! the analysis in *rounds* while the lanes keep running, and starts over if a later round changes
//! the fate of a record that it has already replayed.
//!
//! A lane's *plan* has the offsets to replay. A lane *begins by time* if the replay may *insert*
//! attempts that the lane never made, at added, moved or late records; its span then opens at a
//! time instead of an offset. A *restart point* is a place within an earlier repair from which a
//! replay can start. A *swap* is the step in which a repair replaced the state.
//!
//! A plan has one *input* for each partition that the lane reads. The *grace* is how far a stream
//! module's watermark stays behind the event times that it has seen.

mod failures;
mod late;
mod settings;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::iter::once;
use std::ops::Range;
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_model::{
    CallResponse, Clocks, Correction, Csn, DeadLetter, EventTime, FailureReason, Offset,
    PartitionId, StreamSpec, Timestamp,
};
use logmill_state::database::Reader;
use logmill_state::internal::{
    RecordPosition, RecordedAttempt, ReplayInput, ReplayLane, ReplayRange,
};
use logmill_state::views::dead_letters::DeadLetterIndex;
use logmill_wire::Decision;

use super::Result;
use super::amendments::{Amendment, AmendmentKey, RepairEntry};
use super::calls::RecordedHistories;
use super::history::{HistoryReader, RecordedCommit, StoredRecord, is_dead_letter, takes_effect};
use super::inputs::{CorrectedInputs, CorrectionLookup, CorrectionScope};
use super::job::Job;
use super::pages::read_page;
use super::place::LanePlace;
use super::plan::has_state;
use super::refetch::{Refetch, Responses, call_key};
use super::version::Version;
use crate::Error;
use crate::corrected::InsertionKey;
use crate::spill::{SpillMap, key_of};
use failures::AttemptSeries;
use late::LateRecords;

pub(super) use failures::{FailureHistory, LatestDeadLetter};
pub(super) use late::LateRecord;

/// The position of an attempt in a lane's history. Later attempts compare greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AttemptPoint {
    pub(super) csn: Csn,
    /// The index of the attempt in its commit.
    pub(super) index: usize,
}

/// The results of analyzing all lanes of a deployment, up to one commit.
pub(super) struct Analysis {
    /// The analysis of each lane, by the lane's source partition. For a stream module, that is its
    /// timers partition.
    pub(super) lanes: BTreeMap<PartitionId, LaneAnalysis>,
    pub(super) inputs: Arc<CorrectedInputs>,
    /// Whether the analysis has yet to complete its first round. Only that round looks for late
    /// records and prepares inserted attempts, since a later round cannot insert anything into
    /// history that is already replayed.
    is_first_round: bool,
    /// Whether any lane has made a commit within its span with another version than the replayed
    /// one.
    has_other_versions: bool,
    /// The versions other than the replayed one that have made attempts within a span.
    pub(super) replaced_versions: BTreeSet<u32>,
    /// The first commit that the analysis has read, of any lane.
    first_commit: Option<Csn>,
    /// The last commit that was analyzed.
    pub(super) end: Csn,
    /// The number of redrives of records and timers that have reached a final outcome in the
    /// commits analyzed so far.
    pub(super) redrives: u64,
    /// Descriptions of the HTTP requests that earlier repairs have retracted and that may have
    /// reached their receiver. Their [key](super::findings::ConflictKey) consists of hashes of the
    /// key and the position of the record or timer that made the request.
    pub(super) arrived_requests: SpillMap<String>,
    /// Whether this is a repair that covers the deployment's whole history: no lane has made an
    /// attempt before its span.
    pub(super) is_from_beginning: bool,
    /// In a repair, the error for the latest commit that the repair cannot cover, because the lane
    /// then lacked one of the active version's tables or had another event time setting. `None` if
    /// there is no such commit.
    settings_conflict: Option<Error>,
    history: HistoryReader,
    /// The cache of HTTP responses of each replayed version. The analysis adds the recorded
    /// responses that inserted attempts will need.
    responses: Vec<Arc<Responses>>,
    /// The partitions that may have dead letters of the deployment, each with the next offset to read there. That is
    /// `None` before the first read.
    dead_letter_partitions: BTreeMap<PartitionId, Option<Offset>>,
    /// The status of all dead letters when the analysis began.
    initial_statuses: DeadLetterIndex,
}

/// The results of analyzing one lane.
pub(super) struct LaneAnalysis {
    pub(super) plan: ReplayLane,
    pub(super) inputs: Arc<CorrectedInputs>,
    pub(super) late: LateRecords,
    /// Looks up whether a correction has changed a record of the lane's sources.
    corrections: CorrectionLookup,
    /// The lane's recorded HTTP calls. `None` until the analysis reaches a moved or late record
    /// that has made calls.
    call_histories: Option<RecordedHistories>,
    /// The position in the lane's history after the last attempt that was analyzed.
    place: LanePlace,
    /// The clocks of a stream module's lane when the analysis began. `None` for other modules.
    initial_clocks: Option<InitialClocks>,
    /// The parked records that a reset has removed from the lane without a final outcome. Filled
    /// only for a lane that begins by time.
    abandoned: HashSet<RecordPosition>,
    /// The attempts to replay. `None` if the lane has made no attempt in the planned ranges.
    pub(super) span: Option<AttemptSpan>,
    /// For each input of the plan, the lowest offset in its range that had an attempt.
    pub(super) lowest: Vec<Option<Offset>>,
    /// For each partition, the offset after the highest one that had an attempt.
    pub(super) reached: BTreeMap<PartitionId, Offset>,
    /// The number of offsets in the planned ranges whose outcome is yet to be found.
    missing_outcomes: u64,
    /// The records that await a retry at the end of the analysis, each with the commit of its first attempt.
    pub(super) parked: HashMap<RecordPosition, Csn>,
    /// For each parked record that has made HTTP calls, the commit of its last call.
    last_calls: HashMap<RecordPosition, Csn>,
    /// The failure histories of each record, oldest first. A history covers the attempts that made
    /// the record a dead letter, and its redrives. A record has several if resets have made the
    /// lane process it again.
    failures: SpillMap<Vec<FailureHistory>>,
    /// The amendments of earlier repairs, by [`Amendment::key`]. The replay removes those of timers once it has compared them.
    pub(super) amendments: SpillMap<Amendment>,
    /// For each record that has succeeded in a retry, the range of commits from its first attempt
    /// to the successful one.
    successful_retries: SpillMap<Vec<Range<Csn>>>,
    /// The offsets that earlier repairs have covered.
    repaired: Vec<ReplayRange>,
    /// Whether the span has opened at the plan's restart point.
    is_at_restart_point: bool,
}

/// The clocks that the cursor of a stream module's lane had when the analysis began.
#[derive(Clone, Copy)]
struct InitialClocks {
    clocks: Clocks,
    /// When a reset last cleared the lane's state and clocks. Zero if none has.
    history_ts: Timestamp,
}

/// A lane's span: its attempts from the first to the last one in any of the planned ranges.
/// Attempts at other records may lie between them, and are replayed too if they can change state.
pub(super) struct AttemptSpan {
    /// The first attempt.
    pub(super) start: AttemptPoint,
    /// The exclusive end. Its index is `usize::MAX` if the span extends to the end of the analyzed
    /// history.
    pub(super) end: AttemptPoint,
    /// The offset of the span's first commit in `_decisions`.
    pub(super) decisions_offset: Offset,
    /// The append time of the span's first commit.
    pub(super) start_ts: Timestamp,
    /// The replay begins with the state that the lane had before this commit, which was made at
    /// this time. It is the span's first commit, unless an earlier repair swapped the state between
    /// the requested start and that commit.
    pub(super) state_before: (Csn, Timestamp),
    /// Whether the lane had any state before the commit `state_before`.
    pub(super) had_state: bool,
    /// The position in the lane's history before the span's first commit.
    pub(super) place: LanePlace,
    /// The clocks of a stream module's lane before the span's first commit. `None` for other
    /// modules.
    pub(super) clocks: Option<Clocks>,
    /// A commit of the shard that precedes all attempts of the span. Zero unless the lane begins by
    /// time.
    pub(super) previous_commit: Csn,
    /// For each source partition, the offset of the first record whose first attempt is in the
    /// span.
    first_attempted: BTreeMap<PartitionId, Offset>,
}

impl AttemptSpan {
    /// Creates an empty span that starts at the attempt with this index in a commit. `place` is the
    /// lane's position before that commit.
    fn new(commit: &RecordedCommit, index: usize, place: LanePlace) -> Self {
        let point = AttemptPoint { csn: commit.csn, index };
        Self {
            start: point,
            end: point,
            decisions_offset: commit.offset,
            start_ts: commit.append_ts,
            state_before: (commit.csn, commit.append_ts),
            had_state: commit.decisions.had_state,
            place,
            clocks: commit.decisions.stream.as_ref().map(|stream| stream.start),
            previous_commit: Csn::ZERO,
            first_attempted: BTreeMap::new(),
        }
    }

    /// Returns the offset of the first record of a source partition whose first attempt is in the
    /// span.
    pub(super) fn first_attempted(&self, source: PartitionId) -> Option<Offset> {
        self.first_attempted.get(&source).copied()
    }
}

impl Analysis {
    /// Creates an analysis that has read the earlier repairs, but no decisions yet.
    ///
    /// Also returns the compiled versions: the replayed one, followed by the one that it is
    /// compared with, if any. Each has been given the idempotency keys that the earlier repairs
    /// have claimed, and the HTTP responses that those repairs have fetched.
    pub(super) fn new(job: &Job, corrections: CorrectionScope) -> Result<(Self, Vec<Version>)> {
        let Job { db, record, .. } = job;
        let since = record.order.since;
        let inputs = Arc::new(CorrectedInputs::load(job, corrections)?);

        // A later stage is first replayed without its new corrections, to check that its version
        // alone changes nothing. That check must not send any HTTP call.
        let is_check = record.options.is_later_stage && corrections == CorrectionScope::Applied;
        let refetch =
            if record.options.refetch && !is_check { Refetch::Allowed } else { Refetch::Forbidden };
        let mut versions = Vec::new();
        for version in once(&record.version).chain(&record.baseline) {
            versions.push(Version::new(job, version, &inputs, refetch)?);
        }
        let may_call = !job.settings().http().hosts.is_empty();
        if job.is_repair() && !is_check && may_call {
            versions[0].responses.load_uncommitted(job)?;
        }

        let mut lanes = BTreeMap::new();
        for plan in &record.order.lanes {
            lanes.insert(plan.source, LaneAnalysis::new(job, plan, &inputs));
        }

        // An edit appends a dead letter without a decision, so it can be in any partition of the topic.
        let catalog = db.views.catalog();
        let dead_letter_topic =
            catalog.settings(&record.name).and_then(|settings| catalog.topic(settings.dlq()?));
        let partitions = dead_letter_topic.iter().flat_map(|topic| topic.local_partitions());

        let history = HistoryReader::since(job, since)?;
        let analysis = Self {
            lanes,
            inputs,
            is_first_round: true,
            has_other_versions: false,
            replaced_versions: BTreeSet::new(),
            first_commit: None,
            end: Csn::ZERO,
            redrives: 0,
            arrived_requests: SpillMap::new(db),
            is_from_beginning: job.is_repair() && !may_have_attempts_before(job, since)?,
            settings_conflict: None,
            history,
            responses: versions.iter().map(|version| Arc::clone(&version.responses)).collect(),
            dead_letter_partitions: partitions.map(|partition| (partition, None)).collect(),
            initial_statuses: DeadLetterIndex::clone(&db.views.dead_letters()),
        };
        analysis.read_earlier_repairs(job, &versions)?;
        Ok((analysis, versions))
    }

    /// Continues the analysis up to and including the commit `end`. Fails if history is missing, or
    /// if a repair's range has a commit with conflicting settings.
    pub(super) fn advance(&mut self, job: &Job, end: Csn) -> Result<()> {
        self.end = end;
        // A repair must see every redrive. Other replays with an end position stop at their last outcome.
        let reads_all = job.record.order.is_open_ended || job.is_repair();
        while (reads_all || self.lanes.values().any(|lane| lane.missing_outcomes > 0))
            && let Some(commit) = self.history.next_commit(None, |envelope| envelope.csn <= end)?
        {
            job.check_running()?;
            self.add_commit(job, &commit)?;
        }

        if let Some(conflict) = self.settings_conflict.take() {
            return Err(conflict);
        }
        for lane in self.lanes.values().filter(|lane| !lane.is_at_restart_point) {
            if let Some(point) = &lane.plan.restart {
                let why =
                    "retention has removed the outcomes at the restart point of an earlier repair";
                return Err(Error::history_gone(why, point.time.plus_ms(1)));
            }
        }

        if std::mem::take(&mut self.is_first_round) {
            let previous_commit = self.first_commit.map_or(end, |first| Csn(first.0 - 1));
            for lane in self.lanes.values_mut().filter(|lane| lane.plan.begins_at.is_some()) {
                if reads_all {
                    lane.begin_without_commit(job, end, self.history.next_offset());
                }
                lane.prepare_insertions(job, previous_commit)?;
            }
        }
        if reads_all {
            for span in self.lanes.values_mut().filter_map(|lane| lane.span.as_mut()) {
                span.end = AttemptPoint { csn: end, index: usize::MAX };
            }
        }
        if self.lanes.values().any(|lane| !lane.failures.is_empty()) {
            self.read_dead_letters(job)?;
        }
        Ok(())
    }

    /// Analyzes the next commit of any lane, and adds its attempts to that lane's analysis.
    fn add_commit(&mut self, job: &Job, commit: &RecordedCommit) -> Result<()> {
        self.first_commit.get_or_insert(commit.csn);
        let Some(lane) = self.lanes.get_mut(&commit.decisions.source) else {
            // This lane has no record in the range.
            self.is_from_beginning &= commit.append_ts >= job.record.created_ts
                || commit.decisions.attempts().next().is_none();
            return Ok(());
        };

        lane.place = lane.place.advanced_to(commit.append_ts);
        lane.begin_at_restart_point(commit);
        lane.begin_by_time(commit);
        if self.is_first_round {
            lane.find_late_records(job, commit, &mut self.history)?;
            lane.keep_responses(job, commit, &self.responses)?;
        }

        let mut has_attempt_in_span = false;
        let mut attempts = 0;
        for (index, attempt) in commit.decisions.attempts().enumerate() {
            attempts += 1;
            lane.add_attempt(commit, index, &attempt)?;
            has_attempt_in_span |= lane.span.is_some();
            self.is_from_beginning &=
                lane.span.is_some() || commit.append_ts >= job.record.created_ts;
            if attempt.is_redriven && !attempt.decision.runs_again() {
                self.redrives += 1;
            }
            // The deployment may have had another dead-letter topic at that time.
            if is_dead_letter(attempt.decision) {
                for (written, _) in attempt.outputs {
                    let partition = commit.decisions.written[*written as usize];
                    self.dead_letter_partitions.entry(partition).or_default();
                }
            }
        }

        lane.place.attempts += attempts;
        self.has_other_versions |=
            lane.span.is_some() && commit.decisions.version != job.record.version.number;
        if has_attempt_in_span && commit.decisions.version != job.record.version.number {
            self.replaced_versions.insert(commit.decisions.version);
        }

        if has_attempt_in_span
            && job.is_repair()
            && let Some(why) = settings_conflict(job, commit)
        {
            self.settings_conflict =
                Some(Error::StartTooEarly { why, earliest: commit.append_ts.plus_ms(1) });
        }
        Ok(())
    }

    /// Finds the latest dead letter of each failed record. Decisions do not suffice, since an edit makes none.
    fn read_dead_letters(&mut self, job: &Job) -> Result<()> {
        let catalog = job.db.views.catalog();
        for (&partition, next) in &mut self.dead_letter_partitions {
            let mut offset = match *next {
                Some(next) => next,
                // A split has moved the partition to another shard, and left only a copy of its earlier records.
                None if catalog.forwarded_to(partition).is_some() => Offset::ZERO,
                None => job.block_on(job.db.log.offset_at(partition, job.record.order.since))?,
            };
            while let Some((found, stored)) =
                self.history.first_from(RecordPosition { partition, offset })?
                && stored.envelope.csn <= self.end
            {
                job.check_running()?;
                offset = found.next();
                if let Some(provenance) = DeadLetter::from_record(&stored.record.to_record())
                    && let Some((lane, record)) = failed_record(job, &catalog, &provenance)
                    && let Some(lane) = self.lanes.get(&lane)
                {
                    let position = RecordPosition { partition, offset: found };
                    let dead_letter = LatestDeadLetter {
                        position,
                        csn: stored.envelope.csn,
                        status: self.initial_statuses.status(position),
                        is_edited: provenance.edited_from.is_some(),
                    };
                    let key = key_of(record);
                    lane.failures
                        .update(&key, |all| failures::add_dead_letter(all, dead_letter))?;
                }
            }
            *next = Some(offset);
            self.history.shrink();
        }
        Ok(())
    }

    /// Whether any lane has made a commit within its span with another version than the replayed
    /// one.
    pub(super) fn has_other_versions(&self) -> bool {
        self.has_other_versions
    }

    /// Whether a dead letter was redriven, edited or purged since the analysis began.
    pub(super) fn has_dead_letter_changes(&self, reader: &Reader) -> bool {
        let current = reader.views.dead_letters();
        self.dead_letter_partitions.keys().any(|&partition| {
            let start = reader.log.start_offset(partition);
            let end = Offset(u64::MAX);
            current.count_not_open(partition, start, end)
                != self.initial_statuses.count_not_open(partition, start, end)
        })
    }

    /// Loads the amendments, claims and HTTP responses of the earlier repairs that can affect this
    /// replay, into the lanes and the `versions`.
    fn read_earlier_repairs(&self, job: &Job, versions: &[Version]) -> Result<()> {
        let oldest_claim = job.record.order.since.minus_ms(versions[0].claims.window_ms);
        // A retracted request conflicts with the later ones of its key, however old it is.
        let needs_all =
            job.is_repair() && job.db.views.requests_lane(job.record.deployment).is_some();
        for (_, repair) in job.db.views.replays().repairs_of(job.record.deployment) {
            if repair.applied_ts < oldest_claim && !needs_all {
                continue;
            }
            let mut next = repair.amendments.start;
            while next < repair.amendments.end {
                for entry in read_page(job, &mut next)? {
                    self.add_repair_entry(entry, versions)?;
                }
            }
        }
        Ok(())
    }

    /// Passes one value that an earlier repair has logged to the lane or the versions that need it.
    fn add_repair_entry(&self, entry: RepairEntry, versions: &[Version]) -> Result<()> {
        match entry {
            RepairEntry::Outcome(lane, mut amendment) => {
                if let Some(lane) = self.lanes.get(&lane) {
                    // Retracted outputs are no part of the amended outcome, and may be large.
                    amendment.others.retracted.clear();
                    amendment.corrections.clear();
                    lane.amendments.insert(amendment.key.parts(), &amendment)?;
                }
            }
            RepairEntry::Claim(hash, claimant) => {
                for version in versions {
                    version.claims.add_earlier(hash, claimant)?;
                }
            }
            RepairEntry::Freed(hash, claimant) => {
                for version in versions {
                    version.claims.add_released(hash, claimant)?;
                }
            }
            RepairEntry::MayHaveArrived(conflict_key, request) => {
                self.arrived_requests.insert(&conflict_key, &request)?;
            }
            RepairEntry::Admitted(lane, record) => {
                if let Some(lane) = self.lanes.get(&lane) {
                    lane.late.add_earlier(record)?;
                }
            }
            RepairEntry::Response(key, response) => {
                for version in versions {
                    version.responses.add_committed(key, CallResponse::clone(&response))?;
                }
            }
            RepairEntry::Request(_) => {}
        }
        Ok(())
    }
}

/// Whether the lanes have made an attempt before `time`, or retention has removed the decisions
/// that would show it. An earlier commit alone proves nothing, since a lane copies its tables
/// before its first record.
fn may_have_attempts_before(job: &Job, time: Timestamp) -> Result<bool> {
    let Some(partition) = PartitionId::decisions_of(job.record.deployment) else {
        return Ok(false);
    };
    if job.db.log.start_offset(partition) > Offset::ZERO {
        return Ok(true);
    }
    let mut history = HistoryReader::from_start(job);
    while let Some(commit) = history.next_commit(None, |envelope| envelope.append_ts < time)? {
        job.check_running()?;
        if commit.decisions.attempts().next().is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Explains why a repair cannot cover a commit, given the settings with which the lane made it.
/// Returns `None` if it can.
fn settings_conflict(job: &Job, commit: &RecordedCommit) -> Option<String> {
    let active = &job.record.version;
    if commit.decisions.version == active.number {
        return None;
    }
    settings::conflict(active.version.settings.stream()?, &recorded_stream_settings(job, commit)?)
}

/// Returns the stream settings with which a lane made a commit, or `None` if it is not a stream
/// module's.
fn recorded_stream_settings(job: &Job, commit: &RecordedCommit) -> Option<StreamSpec> {
    let catalog = job.db.views.catalog();
    if let Some(version) = catalog.version(&job.record.name, commit.decisions.version) {
        return version.settings.stream().cloned();
    }

    // The version was removed. The commit names its tables, and the oldest stored version is closest to the rest.
    let (_, oldest) = catalog.stored_versions(&job.record.name).next()?;
    let tables =
        commit.decisions.stream.as_ref()?.tables.iter().map(|(name, _)| name.clone()).collect();
    Some(StreamSpec { tables, ..oldest.settings.stream()?.clone() })
}

/// Finds the record that a dead letter stands for, and returns the source partition of its lane and
/// its position. Returns `None` if another deployment wrote the dead letter, or if the record's
/// topic was deleted since.
fn failed_record(
    job: &Job,
    catalog: &Catalog,
    provenance: &DeadLetter,
) -> Option<(PartitionId, RecordPosition)> {
    let DeadLetter { source, source_topic_id, deployment, .. } = provenance;
    if deployment != job.record.name.as_str() {
        return None;
    }
    let topic = catalog.topic(&source.topic.parse().ok()?)?;
    if *source_topic_id != Some(topic.identity()) {
        return None;
    }

    let partition = PartitionId::new(topic.id, source.partition);
    let mut lane = partition;
    if let Some(stream) = job.settings().stream()
        && let Some(timers) = catalog.topic(&stream.timers)
    {
        lane = PartitionId::new(timers.id, stream.lane_of(partition.index));
    }
    Some((lane, RecordPosition { partition, offset: source.offset }))
}

impl LaneAnalysis {
    fn new(job: &Job, plan: &ReplayLane, inputs: &Arc<CorrectedInputs>) -> Self {
        let db = &job.db;
        let stream = job.settings().stream();
        let grace_ms = stream.map_or(0, |stream| stream.grace_ms);
        let cursor = if stream.is_some() { db.views.cursor(job.lane(plan.source)) } else { None };
        let initial_clocks = cursor.map(|cursor| {
            let clocks = cursor.record.stream.as_ref().map(|progress| progress.clocks);
            InitialClocks {
                clocks: clocks.unwrap_or_default(),
                history_ts: cursor.record.history_ts(),
            }
        });

        let replays = db.views.replays();
        let repaired =
            replays.repairs_of(job.record.deployment).flat_map(|(_, repair)| &repair.ranges);
        let is_input =
            |range: &&ReplayRange| plan.inputs.iter().any(|input| input.source == range.source);

        Self {
            plan: plan.clone(),
            inputs: Arc::clone(inputs),
            late: LateRecords::new(db, grace_ms, job.record.options.admit_late),
            corrections: CorrectionLookup::new(Arc::clone(inputs)),
            call_histories: None,
            place: LanePlace::default(),
            initial_clocks,
            abandoned: HashSet::new(),
            span: None,
            lowest: vec![None; plan.inputs.len()],
            reached: BTreeMap::new(),
            missing_outcomes: plan
                .inputs
                .iter()
                .map(|input| input.from.distance_to(input.to))
                .sum(),
            parked: HashMap::new(),
            last_calls: HashMap::new(),
            failures: SpillMap::new(db),
            amendments: SpillMap::new(db),
            successful_retries: SpillMap::new(db),
            repaired: repaired.filter(is_input).copied().collect(),
            is_at_restart_point: false,
        }
    }

    /// Opens the span with a commit if it is the commit at the plan's restart point. That commit
    /// may have only retries of earlier records, which would not open the span by themselves.
    fn begin_at_restart_point(&mut self, commit: &RecordedCommit) {
        let Some(point) = &self.plan.restart else { return };
        if self.span.is_none() && point.commit_hash == commit.hash {
            self.span = Some(AttemptSpan::new(commit, 0, self.place));
            self.is_at_restart_point = true;
        }
    }

    /// Opens the span with a commit if it is the lane's first commit at or after the plan's start
    /// time.
    fn begin_by_time(&mut self, commit: &RecordedCommit) {
        let has_begun = self.plan.begins_at.is_some_and(|time| commit.append_ts >= time);
        if has_begun && self.span.is_none() && self.plan.restart.is_none() {
            self.span = Some(AttemptSpan::new(commit, 0, self.place));
        }
    }

    /// Opens an empty span for a lane that has made no commit between the plan's start time and the
    /// commit `end`. Corrections may still add records to such a lane.
    fn begin_without_commit(&mut self, job: &Job, end: Csn, decisions_offset: Offset) {
        let has_insertions = |input: &ReplayInput| {
            self.inputs.partition(input.source).is_some_and(|input| input.index.has_insertions())
        };
        let needs_span = job.is_repair() || self.plan.inputs.iter().any(has_insertions);
        if self.span.is_some() || !needs_span {
            return;
        }

        if let Some(InitialClocks { clocks, history_ts }) = self.initial_clocks {
            self.late.begin_without_commit(history_ts, clocks.watermark);
        }
        let start = AttemptPoint { csn: end.next(), index: 0 };
        let start_ts = job.db.clock.now();
        self.span = Some(AttemptSpan {
            start,
            end: start,
            decisions_offset,
            start_ts,
            state_before: (start.csn, start_ts),
            had_state: has_state(&*job.db.log, job.record.deployment, job.settings()),
            place: self.place,
            clocks: self.initial_clocks.map(|initial| initial.clocks),
            previous_commit: Csn::ZERO,
            first_attempted: BTreeMap::new(),
        });
    }

    /// Prepares a lane that begins by time for inserted attempts, once the first round has analyzed
    /// it. Finds the state that it must start from, the parked records that a reset has abandoned,
    /// and the added records that are late.
    fn prepare_insertions(&mut self, job: &Job, previous_commit: Csn) -> Result<()> {
        let Some(span) = &mut self.span else { return Ok(()) };
        self.call_histories = None;
        span.previous_commit = previous_commit;
        if self.plan.restart.is_none()
            && let Some(swap) = first_swap_before(job, &self.plan, span)?
        {
            span.state_before = span.state_before.min(swap);
            span.had_state = true;
        }

        for &record in self.parked.keys() {
            let cursor = job.db.views.cursor(job.lane(record.partition));
            let has_left_lane = cursor.is_none_or(|cursor| {
                cursor.record.resets > 0 && cursor.parked_records.get(record.offset).is_none()
            });
            if has_left_lane {
                self.abandoned.insert(record);
            }
        }
        self.admit_late_additions(job)
    }

    /// Admits the records that corrections have added as if they were late, provided that
    /// `--admit-late` is set or an earlier repair has admitted them. Each is then inserted before
    /// the watermark passes its event time, if that comes before its place in the topic.
    fn admit_late_additions(&mut self, job: &Job) -> Result<()> {
        let (Some(event_time), Some(begins_at)) = (event_time_of(job), self.plan.begins_at) else {
            return Ok(());
        };
        if !self.late.admits_any_regardless_of_grace() {
            return Ok(());
        }

        let inputs = Arc::clone(&self.inputs);
        for partition in Vec::from_iter(self.plan.inputs.iter().map(|input| input.source)) {
            let Some(input) = inputs.partition(partition) else { continue };
            for insertion in input.index.insertions() {
                let (key, record) = insertion?;
                let position = RecordPosition { partition, offset: record.id };
                if Correction::is_added_id(record.id)
                    && record.time >= begins_at
                    && self.would_have_read(partition, key, record.time)
                    && self.late.admits_regardless_of_grace(position)?
                    && let Some(content) = record.content()
                    && let Ok(Some(event_ts)) = event_time.extract(&content)
                {
                    self.late.admit(position, event_ts)?;
                }
            }
        }
        Ok(())
    }

    /// Passes the event times and watermarks of a commit within the span to [`LateRecords`], which
    /// decides which of its records the replay admits.
    fn find_late_records(
        &mut self,
        job: &Job,
        commit: &RecordedCommit,
        history: &mut HistoryReader,
    ) -> Result<()> {
        let (Some(event_time), Some(stream)) = (event_time_of(job), &commit.decisions.stream)
        else {
            return Ok(());
        };
        if self.span.is_none() || self.plan.begins_at.is_none() {
            return Ok(());
        }

        let grace_ms =
            recorded_stream_settings(job, commit).map_or(u64::MAX, |recorded| recorded.grace_ms);
        self.late.begin_commit(
            &job.db,
            commit.decisions.history_ts,
            stream.start.watermark,
            grace_ms,
        );

        for attempt in commit.decisions.attempts() {
            let watermark = attempt.clocks.unwrap_or_default().watermark;
            self.late.note_watermark(watermark, grace_ms);
            if commit.is_timer(&attempt) || !is_first_attempt(&attempt) {
                continue;
            }
            let corrected = self.corrections.get(attempt.position)?;
            if corrected.is_none() && !self.late.needs_event_time(attempt.position, watermark)? {
                continue;
            }

            let time_of =
                |stored: Option<StoredRecord>| event_time.extract(&stored?.record).ok()?;
            let mut event_ts = time_of(history.record(attempt.position)?);
            if let Some(corrected) = corrected {
                let recorded_ts = event_ts;
                event_ts = time_of(StoredRecord::from_corrected(&corrected));
                // The watermark of an earlier stage does not depend on the records that it writes.
                if let Some(recorded_ts) = recorded_ts
                    && event_ts < Some(recorded_ts)
                    && *event_time != EventTime::Upstream
                {
                    self.late.note_wrong_event_time(recorded_ts, grace_ms);
                }
            }
            if let Some(event_ts) = event_ts {
                self.late.add_record(attempt.position, event_ts, watermark)?;
            }
        }
        self.late.note_watermark(stream.swept.unwrap_or(stream.settled).watermark, grace_ms);
        Ok(())
    }

    /// Copies the recorded responses to the safe HTTP calls of a commit's moved and late records
    /// into the response cache of each version. The inserted attempts at these records precede the
    /// recorded ones, and must not send the same calls again.
    fn keep_responses(
        &mut self,
        job: &Job,
        commit: &RecordedCommit,
        versions: &[Arc<Responses>],
    ) -> Result<()> {
        if commit.decisions.calls.is_empty() || self.span.is_none() || self.plan.begins_at.is_none()
        {
            return Ok(());
        }

        for attempt in commit.decisions.attempts() {
            let record = attempt.position;
            if attempt.calls.is_none() || attempt.decision.runs_again() {
                continue;
            }
            let corrected = self.corrections.get(record)?;
            let has_moved = corrected.is_some_and(|corrected| corrected.insertion().is_some());
            if !has_moved && !self.late.is_admitted(record)? {
                continue;
            }

            let histories = match &mut self.call_histories {
                Some(histories) => histories,
                None => self.call_histories.insert(RecordedHistories::before(job, commit)?),
            };
            histories.advance(job, commit)?;
            for (call, response) in histories.safe_responses(record)? {
                for responses in versions {
                    responses.add_committed(call_key(None, record, &call), response.clone())?;
                }
            }
        }
        Ok(())
    }

    /// Whether the lane would have read an added or moved record that has the sort key `key` and
    /// the append time `time` in the corrected view of a source partition. It would not have read
    /// one that precedes the offset at which it began.
    pub(super) fn would_have_read(
        &self,
        source: PartitionId,
        key: InsertionKey,
        time: Timestamp,
    ) -> bool {
        let Some(input) = self.inputs.partition(source) else { return false };
        let start = input.progress.start;
        key.before() > start
            || start == Offset::ZERO
            || (key.before() == start && time >= input.progress.reads_since)
    }

    /// Whether a reset has removed a record from the lane while the record awaited a retry.
    pub(super) fn is_abandoned(&self, record: RecordPosition) -> bool {
        self.abandoned.contains(&record)
    }

    /// Returns the latest failure history of a record, or `None` if it has none.
    pub(super) fn last_failure(&self, record: RecordPosition) -> Result<Option<FailureHistory>> {
        Ok(self.failures.get(&key_of(record))?.and_then(|mut histories| histories.pop()))
    }

    /// Analyzes the attempt with this index in a commit: extends the span, and updates the parked
    /// records and failure histories. Attempts must be added in their recorded order.
    fn add_attempt(
        &mut self,
        commit: &RecordedCommit,
        index: usize,
        attempt: &RecordedAttempt<'_>,
    ) -> Result<()> {
        let RecordPosition { partition, offset } = attempt.position;
        let reached = self.reached.entry(partition).or_default();
        let may_have_earlier_attempt = offset < *reached;
        *reached = offset.next().max(*reached);
        let reached = *reached;

        if !attempt.is_redriven {
            self.extend_span(commit, index, attempt, reached);
        }

        if self.plan.begins_at.is_some()
            && is_first_attempt(attempt)
            && let Some(span) = &mut self.span
        {
            span.first_attempted.entry(partition).or_insert(offset);
        }

        let mut first_attempt = commit.csn;
        let mut is_retry = false;
        if may_have_earlier_attempt
            && let Some(parked_since) = self.parked.remove(&attempt.position)
        {
            if is_first_after_reset(attempt) {
                let abandoned = FailureHistory::abandoned(parked_since, Csn(commit.csn.0 - 1));
                let key = key_of(attempt.position);
                self.failures.update(&key, |histories| histories.push(abandoned))?;
            } else {
                first_attempt = parked_since;
                is_retry = true;
            }
        }

        if attempt.decision == Decision::Waiting {
            self.last_calls.insert(attempt.position, commit.csn);
        }
        if attempt.decision.runs_again() {
            self.parked.insert(attempt.position, first_attempt);
            return Ok(());
        }
        if is_retry && takes_effect(attempt.decision) {
            let failed = first_attempt..commit.csn.next();
            let key = key_of(attempt.position);
            self.successful_retries.update(&key, |retries| retries.push(failed))?;
        }

        let amendment = self.amendments.get(AmendmentKey::for_attempt(commit, index).parts())?;
        let last_call = self.last_calls.remove(&attempt.position);
        let series = AttemptSeries {
            first_attempt,
            last_attempt: commit.csn,
            decision: attempt.decision,
            is_redriven: attempt.is_redriven,
            last_call: last_call.filter(|csn| *csn >= first_attempt),
            amendment: amendment.as_ref(),
        };
        // Processing a record again supersedes its earlier failures. One that has expired was not processed.
        let supersedes = may_have_earlier_attempt && attempt.decision != Decision::Expired;
        if series.involves_dead_letter() || supersedes {
            let key = key_of(attempt.position);
            self.failures.update(&key, |all| failures::add_series(all, &series))?;
        }
        Ok(())
    }

    /// Extends the span to include an attempt if its record is in a planned range. `reached` is the
    /// offset after the highest attempted one in the record's partition.
    fn extend_span(
        &mut self,
        commit: &RecordedCommit,
        index: usize,
        attempt: &RecordedAttempt<'_>,
        reached: Offset,
    ) {
        let RecordPosition { partition, offset } = attempt.position;
        let has_record = |input: &ReplayInput| {
            input.source == partition && (input.from..input.to).contains(&offset)
        };
        let Some(input) = self.plan.inputs.iter().position(has_record) else { return };

        let span = self.span.get_or_insert_with(|| AttemptSpan::new(commit, index, self.place));
        span.end = AttemptPoint { csn: commit.csn, index: index + 1 };

        let lowest = self.lowest[input].get_or_insert(offset);
        *lowest = offset.min(*lowest);

        if !attempt.decision.runs_again() {
            self.missing_outcomes = self.missing_outcomes.saturating_sub(1);
        }
        // A reset repeats outcomes, so their number alone does not prove that the range is complete.
        if reached < self.plan.inputs[input].to {
            self.missing_outcomes = self.missing_outcomes.max(1);
        }
    }

    /// Whether a record's failed attempt in the commit `csn` was followed by a successful retry.
    pub(super) fn is_retried_successfully(&self, record: RecordPosition, csn: Csn) -> Result<bool> {
        let retries = self.successful_retries.get(&key_of(record))?.unwrap_or_default();
        Ok(retries.iter().any(|commits| commits.contains(&csn)))
    }

    /// Whether an earlier repair has covered a record.
    pub(super) fn was_repaired(
        &self,
        RecordPosition { partition, offset }: RecordPosition,
    ) -> bool {
        self.repaired
            .iter()
            .any(|range| range.source == partition && (range.from..range.to).contains(&offset))
    }

    /// Returns the failure history that includes a record's attempt in the commit `csn`, if any.
    pub(super) fn failure_at(
        &self,
        record: RecordPosition,
        csn: Csn,
    ) -> Result<Option<FailureHistory>> {
        let histories = self.failures.get(&key_of(record))?.unwrap_or_default();
        Ok(histories.into_iter().find(|history| history.includes(csn)))
    }
}

/// Whether an attempt at a parked record shows that a reset has ended its retries. A retry has a higher number, but
/// a redrive, an expiry or the run after an HTTP call can be numbered 1 too.
fn is_first_after_reset(attempt: &RecordedAttempt<'_>) -> bool {
    is_first_attempt(attempt) && attempt.decision.reason() != Some(FailureReason::Expired)
}

/// Whether an attempt is the module's first run at its record: no retry, no redrive, and no
/// continuation after an HTTP call.
fn is_first_attempt(attempt: &RecordedAttempt<'_>) -> bool {
    attempt.attempt == 1 && !attempt.is_redriven && !attempt.is_resumed()
}

/// Returns the setting that tells the replayed version where a record's event time is, or `None` if
/// the version uses no event time.
fn event_time_of(job: &Job) -> Option<&EventTime> {
    let stream = job.settings().stream()?;
    if stream.event_time.is_none() { None } else { Some(&stream.event_time) }
}

/// Finds the earliest repair that swapped a lane's state between the plan's start time and the
/// span's first commit. Returns the first commit of that swap, and the repair's time.
///
/// The replay repeats the attempts that this repair has inserted, so it needs the state from before
/// the swap.
fn first_swap_before(
    job: &Job,
    plan: &ReplayLane,
    span: &AttemptSpan,
) -> Result<Option<(Csn, Timestamp)>> {
    let db = &job.db;
    let period = plan.begins_at.unwrap_or(span.start_ts)..=span.start_ts;
    let replays = db.views.replays();
    let swap = replays.repairs_of(job.record.deployment).find(|(_, repair)| {
        period.contains(&repair.applied_ts)
            && repair.starts.iter().any(|(lane, _)| *lane == plan.source)
    });
    let (Some((_, repair)), Some(state)) = (swap, PartitionId::state_of(job.record.deployment))
    else {
        return Ok(None);
    };

    let offset = job.block_on(db.log.offset_at(state, repair.applied_ts))?;
    if offset >= db.log.end_offset(state) {
        return Ok(None);
    }
    let first = job.block_on(db.reader.read(state, offset, 1))?;
    Ok(first.first().map(|first| (first.envelope.csn, repair.applied_ts)))
}
