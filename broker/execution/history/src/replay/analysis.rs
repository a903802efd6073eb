//! The first of a replay's two passes over a deployment's decisions.
//!
//! How an attempt is replayed depends on what happened later. For example, a failed attempt is skipped if its dead letter
//! was purged afterward. So the analysis reads ahead, without calling a module, and finds for each lane:
//!
//! - The [`Window`]: the attempts from the first to the last one in the replay's range.
//! - The [`FailureHistory`] of each record that became a dead letter.
//! - The amendments of earlier repairs, which replace recorded outcomes.

mod failures;
mod settings;

use std::collections::{BTreeMap, HashMap};
use std::iter::once;
use std::ops::Range;

use logmill_catalog::Catalog;
use logmill_model::{Csn, DeadLetter, FailureReason, Offset, PartitionId, StreamSpec, Timestamp};
use logmill_state::database::Database;
use logmill_state::internal::{
    RecordPosition, RecordedAttempt, ReplayInput, ReplayLane, ReplayRange,
};
use logmill_state::views::dead_letters::DeadLetterIndex;
use logmill_wire::Decision;

use super::Result;
use super::amendments::{Amendment, AmendmentKey, RepairEntry};
use super::history::{HistoryReader, RecordedCommit, is_dead_letter, takes_effect};
use super::job::Job;
use super::pages::read_page;
use super::spill::{SpillMap, key_of};
use super::version::Version;
use crate::Error;
use failures::Settlement;

pub(super) use failures::{FailureHistory, LatestDeadLetter};

/// The place of an attempt in a lane's history. Later attempts compare greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AttemptPoint {
    pub(super) csn: Csn,
    /// The index of the attempt in its commit.
    pub(super) index: usize,
}

/// What a replay knows about all lanes of its deployment, up to one commit.
pub(super) struct Analysis {
    /// By the lane's source, which is the timers partition for a stream module.
    pub(super) lanes: BTreeMap<PartitionId, LaneAnalysis>,
    /// The last commit that was analyzed.
    pub(super) end: Csn,
    /// The number of redriven records and timers that have had a final outcome up to `end`.
    pub(super) redrives: u64,
    /// By [conflict key](super::findings::ConflictKey), the requests that earlier repairs have retracted and that may
    /// have arrived, as text.
    pub(super) arrived_requests: SpillMap<String>,
    /// In a repair, whether the lanes have made no attempt before their windows.
    pub(super) is_from_beginning: bool,
    /// In a repair, the error for the last commit that was made without a setting of the active version.
    settings_conflict: Option<Error>,
    history: HistoryReader,
    /// The partitions that may have dead letters of the deployment, each with the next offset to read there. That is
    /// `None` before the first read.
    dead_letter_partitions: BTreeMap<PartitionId, Option<Offset>>,
    /// The status of all dead letters when the analysis began.
    initial_statuses: DeadLetterIndex,
}

/// What a replay knows about one lane.
pub(super) struct LaneAnalysis {
    pub(super) plan: ReplayLane,
    /// `None` if the lane has made no attempt in the planned ranges.
    pub(super) window: Option<Window>,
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
    /// By record, oldest first. A record has several if resets have made the lane process it again.
    failures: SpillMap<Vec<FailureHistory>>,
    /// The amendments of earlier repairs, by [`Amendment::key`]. The replay removes those of timers once it has compared them.
    pub(super) amendments: SpillMap<Amendment>,
    /// By record, the commits with failed attempts that a retry has followed up with success.
    successful_retries: SpillMap<Vec<Range<Csn>>>,
    /// The offsets that earlier repairs have covered.
    repaired: Vec<ReplayRange>,
    /// Whether the window begins at the plan's restart point.
    is_at_restart_point: bool,
}

/// A lane's attempts from the first to the last one in any of the planned ranges. Attempts at other records may lie
/// between them, and are replayed too if they can change state.
pub(super) struct Window {
    pub(super) start: AttemptPoint,
    /// Exclusive.
    pub(super) end: AttemptPoint,
    /// The offset of the first commit in `_decisions`.
    pub(super) decisions_offset: Offset,
    /// The time of the first commit.
    pub(super) start_ts: Timestamp,
    /// Whether the lane had state before the first commit.
    pub(super) had_state: bool,
}

impl Window {
    /// An empty window before the attempt with this index in a commit.
    fn new(commit: &RecordedCommit, index: usize) -> Self {
        let point = AttemptPoint { csn: commit.csn, index };
        Self {
            start: point,
            end: point,
            decisions_offset: commit.offset,
            start_ts: commit.append_ts,
            had_state: commit.decisions.had_state,
        }
    }
}

impl Analysis {
    /// Reads the earlier repairs, but no decision yet. Also returns the replayed version and then any baseline, which
    /// know the idempotency keys that those repairs have claimed.
    pub(super) fn new(job: &Job) -> Result<(Self, Vec<Version>)> {
        let Job { db, record, .. } = job;
        let since = record.order.since;
        let mut versions = Vec::new();
        for version in once(&record.version).chain(&record.baseline) {
            versions.push(Version::new(job, version, since)?);
        }

        let mut lanes = BTreeMap::new();
        for plan in &record.order.lanes {
            lanes.insert(plan.source, LaneAnalysis::new(job, plan));
        }

        // An edit appends a dead letter without a decision, so it can be in any partition of the topic.
        let catalog = db.views.catalog();
        let dead_letter_topic =
            catalog.settings(&record.name).and_then(|settings| catalog.topic(settings.dlq()?));
        let partitions = dead_letter_topic.iter().flat_map(|topic| topic.local_partitions());

        let history = HistoryReader::since(job, since)?;
        let analysis = Self {
            lanes,
            end: Csn::ZERO,
            redrives: 0,
            arrived_requests: SpillMap::new(db),
            is_from_beginning: job.is_repair() && !may_have_attempts_before(job, since)?,
            settings_conflict: None,
            history,
            dead_letter_partitions: partitions.map(|partition| (partition, None)).collect(),
            initial_statuses: DeadLetterIndex::clone(&db.views.dead_letters()),
        };
        analysis.read_earlier_repairs(job, &versions)?;
        Ok((analysis, versions))
    }

    /// Continues the analysis up to the commit `end`.
    pub(super) fn advance(&mut self, job: &Job, end: Csn) -> Result<()> {
        self.end = end;
        // A repair must see every redrive. Other replays with an end position stop at their last outcome.
        let reads_all = job.record.order.is_open_ended || job.is_repair();
        while (reads_all || self.lanes.values().any(|lane| lane.missing_outcomes > 0))
            && let Some(commit) = self.history.next_commit(None, |envelope| envelope.csn <= end)?
        {
            job.check()?;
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

        if reads_all {
            for window in self.lanes.values_mut().filter_map(|lane| lane.window.as_mut()) {
                window.end = AttemptPoint { csn: end, index: usize::MAX };
            }
        }
        if self.lanes.values().any(|lane| !lane.failures.is_empty()) {
            self.read_dead_letters(job)?;
        }
        Ok(())
    }

    fn add_commit(&mut self, job: &Job, commit: &RecordedCommit) -> Result<()> {
        let Some(lane) = self.lanes.get_mut(&commit.decisions.source) else {
            // This lane has no record in the range.
            self.is_from_beginning &= commit.append_ts >= job.record.created_ts
                || commit.decisions.attempts().next().is_none();
            return Ok(());
        };
        lane.begin_at_restart_point(commit);

        let mut has_attempt_in_window = false;
        for (index, attempt) in commit.decisions.attempts().enumerate() {
            lane.add_attempt(commit, index, &attempt)?;
            has_attempt_in_window |= lane.window.is_some();
            self.is_from_beginning &=
                lane.window.is_some() || commit.append_ts >= job.record.created_ts;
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

        if has_attempt_in_window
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
                None => job.wait(job.db.log.offset_at(partition, job.record.order.since))?,
            };
            while let Some((found, stored)) =
                self.history.first_from(RecordPosition { partition, offset })?
                && stored.envelope.csn <= self.end
            {
                job.check()?;
                offset = found.next();
                if let Some(provenance) = DeadLetter::from_record(&stored.record.to_record())
                    && let Some((lane, record)) = failed_record(job, &catalog, &provenance)
                    && let Some(lane) = self.lanes.get(&lane)
                {
                    let position = RecordPosition { partition, offset: found };
                    let letter = LatestDeadLetter {
                        position,
                        csn: stored.envelope.csn,
                        status: self.initial_statuses.status(position),
                        is_edited: provenance.edited_from.is_some(),
                    };
                    let key = key_of(record);
                    lane.failures.update(&key, |all| failures::add_dead_letter(all, letter))?;
                }
            }
            *next = Some(offset);
            self.history.shrink();
        }
        Ok(())
    }

    /// Whether a dead letter was redriven, edited or purged since the analysis began.
    pub(super) fn has_new_marks(&self, db: &Database) -> bool {
        let current = db.views.dead_letters();
        self.dead_letter_partitions.keys().any(|&partition| {
            let start = db.log.start_offset(partition);
            let end = Offset(u64::MAX);
            current.marked(partition, start, end)
                != self.initial_statuses.marked(partition, start, end)
        })
    }

    /// Gives the lanes the amendments of the repairs that can affect their attempts, and the versions their claims.
    fn read_earlier_repairs(&self, job: &Job, versions: &[Version]) -> Result<()> {
        let oldest_claim = job.record.order.since.minus_ms(versions[0].owners.window_ms);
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

    fn add_repair_entry(&self, entry: RepairEntry, versions: &[Version]) -> Result<()> {
        match entry {
            RepairEntry::Outcome(lane, mut amendment) => {
                if let Some(lane) = self.lanes.get(&lane) {
                    // Retracted outputs are no part of the amended outcome, and may be large.
                    amendment.retracted.clear();
                    lane.amendments.insert(amendment.key.parts(), &amendment)?;
                }
            }
            RepairEntry::Claim(hash, owner) => {
                for version in versions {
                    version.owners.add_earlier(hash, owner)?;
                }
            }
            RepairEntry::MayHaveArrived(conflict_key, request) => {
                self.arrived_requests.insert(&conflict_key, &request)?;
            }
            RepairEntry::Request(_) => {}
        }
        Ok(())
    }
}

/// Whether the lanes have made an attempt before a time, or their decisions no longer show that. Earlier commits alone prove
/// nothing, since a lane copies its tables before its first record.
fn may_have_attempts_before(job: &Job, time: Timestamp) -> Result<bool> {
    let Some(partition) = PartitionId::decisions_of(job.record.deployment) else {
        return Ok(false);
    };
    if job.db.log.start_offset(partition) > Offset::ZERO {
        return Ok(true);
    }
    let mut history = HistoryReader::new(job, Offset::ZERO, Offset::ZERO);
    while let Some(commit) = history.next_commit(None, |envelope| envelope.append_ts < time)? {
        job.check()?;
        if commit.decisions.attempts().next().is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Why a repair cannot cover a commit, given the settings with which the lane made it. `None` if it can.
fn settings_conflict(job: &Job, commit: &RecordedCommit) -> Option<String> {
    let active = &job.record.version;
    if commit.decisions.version == active.number {
        return None;
    }
    let active = active.version.settings.stream()?;
    let catalog = job.db.views.catalog();
    if let Some(version) = catalog.version(&job.record.name, commit.decisions.version) {
        return settings::conflict(active, version.settings.stream()?);
    }

    // The version was removed. The commit names its tables, and the oldest stored version is closest to the rest.
    let (_, oldest) = catalog.stored_versions(&job.record.name).next()?;
    let tables =
        commit.decisions.stream.as_ref()?.tables.iter().map(|(name, _)| name.clone()).collect();
    settings::conflict(active, &StreamSpec { tables, ..oldest.settings.stream()?.clone() })
}

/// The lane and the position of the record that a dead letter stands for. `None` if another deployment wrote the dead
/// letter, or if the record's topic was deleted since.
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
    if let Some(stream) = job.record.version.version.settings.stream()
        && let Some(timers) = catalog.topic(&stream.timers)
    {
        lane = PartitionId::new(timers.id, stream.lane_of(partition.index));
    }
    Some((lane, RecordPosition { partition, offset: source.offset }))
}

impl LaneAnalysis {
    fn new(job: &Job, plan: &ReplayLane) -> Self {
        let db = &job.db;
        let replays = db.views.replays();
        let repaired =
            replays.repairs_of(job.record.deployment).flat_map(|(_, repair)| &repair.ranges);
        let is_input =
            |range: &&ReplayRange| plan.inputs.iter().any(|input| input.source == range.source);
        Self {
            plan: plan.clone(),
            window: None,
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

    /// Opens the window with a commit if that is the one at the plan's restart point. It may have only retries of earlier
    /// records, which would not open it.
    fn begin_at_restart_point(&mut self, commit: &RecordedCommit) {
        let Some(point) = &self.plan.restart else { return };
        if self.window.is_none() && point.commit_hash == commit.hash {
            self.window = Some(Window::new(commit, 0));
            self.is_at_restart_point = true;
        }
    }

    /// Accounts for the attempt with this index in a commit. Attempts must be added in their recorded order.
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
            self.extend_window(commit, index, attempt, reached);
        }

        let mut first_attempt = commit.csn;
        let mut is_retry = false;
        if may_have_earlier_attempt
            && let Some(parked_since) = self.parked.remove(&attempt.position)
        {
            if is_first_after_reset(attempt) {
                let abandoned = FailureHistory::abandoned(parked_since, Csn(commit.csn.0 - 1));
                self.failures.update(&key_of(attempt.position), |all| all.push(abandoned))?;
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
            self.successful_retries.update(&key_of(attempt.position), |all| all.push(failed))?;
        }

        let amendment = self.amendments.get(AmendmentKey::for_attempt(commit, index).parts())?;
        let settlement = Settlement {
            first_attempt,
            last_attempt: commit.csn,
            decision: attempt.decision,
            is_redriven: attempt.is_redriven,
            last_call: self
                .last_calls
                .remove(&attempt.position)
                .filter(|csn| *csn >= first_attempt),
            amendment: amendment.as_ref(),
        };
        // Processing a record again supersedes its earlier failures. One that has expired was not processed.
        let supersedes = may_have_earlier_attempt && attempt.decision != Decision::Expired;
        if settlement.involves_dead_letter() || supersedes {
            let key = key_of(attempt.position);
            self.failures.update(&key, |all| failures::add_settlement(all, &settlement))?;
        }
        Ok(())
    }

    /// Extends the window to an attempt if its record is in a planned range. `reached` is the offset after the highest
    /// attempted one in the record's partition.
    fn extend_window(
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

        let window = self.window.get_or_insert_with(|| Window::new(commit, index));
        window.end = AttemptPoint { csn: commit.csn, index: index + 1 };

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

    /// Whether a retry has succeeded after a record's failed attempt in the commit `csn`.
    pub(super) fn is_retried_successfully(&self, record: RecordPosition, csn: Csn) -> Result<bool> {
        let all = self.successful_retries.get(&key_of(record))?.unwrap_or_default();
        Ok(all.iter().any(|commits| commits.contains(&csn)))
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

    /// The failure history that includes a record's attempt in the commit `csn`, if any.
    pub(super) fn failure_at(
        &self,
        record: RecordPosition,
        csn: Csn,
    ) -> Result<Option<FailureHistory>> {
        let all = self.failures.get(&key_of(record))?.unwrap_or_default();
        Ok(all.into_iter().find(|history| history.includes(csn)))
    }
}

/// Whether an attempt at a parked record shows that a reset has ended its retries. A retry has a higher number, but
/// a redrive, an expiry or the run after an HTTP call can be numbered 1 too.
fn is_first_after_reset(attempt: &RecordedAttempt<'_>) -> bool {
    attempt.attempt == 1
        && !attempt.is_redriven
        && !attempt.is_resumed()
        && attempt.decision.reason() != Some(FailureReason::Expired)
}
