//! A repair: a replay of the active version whose result is applied to the deployment.
//!
//! **Problem.** A repair must replace the state of lanes that keep changing it. Replaying days of
//! history takes too long to stop the lanes meanwhile.
//!
//! **Approach.** A repair works like the live migration of a virtual machine. It repeatedly catches
//! up with the running lanes, and stops them only for the last few records.
//!
//! | Phase | Lanes | Work |
//! |---|---|---|
//! | 1. Preview | Run | Replays the history, and stores a summary of the differences |
//! | 2. Confirmation | Run | Waits for the user |
//! | 3. Catch-up | Run | Makes further rounds, and logs their [amendments](super::amendments) |
//! | 4. Commit | Stopped | Makes the final round, logs the changes of [`state`], claims, dead letters, [`requests`] and [last values](super::last_values), commits everything with one record, and applies the [swap](logmill_runtime::lanes::deployment_store::swap) |
//! | 5. Publication | Run | Writes the corrections and the withheld requests |
//!
//! **Invariant.** Nothing has an effect before the record of phase 4, and the repair cannot fail
//! after it. Until then, the repair computes its result again after a restart, or if a lane or an
//! operator changes something that the result depends on. Such a result is *outdated*.
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | decision | The outcome of one attempt, as the lane recorded it in `_decisions` |
//! | amendment | A repair's replacement for a recorded outcome |
//! | effective outcome | The latest amendment of a record or timer, or else its decision |
//! | span | The attempts of one lane that are replayed, from the first to the last |
//! | round | One pass that replays what the lanes have committed since the previous pass. Only the *final round* stops the lanes |
//! | findings | The amendments and counts that the rounds have collected |
//! | page | An array of amendments or other changes in the internal topic `_repairs`. It has no effect until the repair is committed |
//! | swap | The steps that apply a committed repair before the lanes resume: they replace state, claims and dead letters |
//! | restart point | A stored difference between the repaired and the recorded state, from which a later replay can start |
//! | last value | The latest record of a key in a compacted output topic |
//! | retracted | Of an output or HTTP request: made by the lane, but not by the repaired version |
//! | withheld | Of a record or HTTP request: not allowed to take effect, because that would need an action in the past |
//! | inserted attempt | An attempt that the lane never made, at an added, moved or late record |
//! | claimant | The record that took effect with an idempotency key |
//! | later stage | A deployment that is repaired only to apply the corrections of its sources |

mod inputs;
mod lane;
mod publish;
mod requests;
mod state;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use logmill_model::{Offset, PartitionId, Timestamp, TopicName};
use logmill_runtime::rules::OnFailure;
use logmill_state::fingerprints::Fingerprint;
use logmill_state::internal::{
    RepairPhase, RepairRecord, ReplayInput, ReplayRange, ReplayRecord, ReplaysRecord, SwapStep,
};
use logmill_wire::{RepairChoices, RepairCounts, RepairSummary, ReplayState, VersionStart};
use parking_lot::Mutex;

use super::amendments::RepairEntry;
use super::analysis::Analysis;
use super::calls::CallConflicts;
use super::downstream;
use super::events::Selection;
use super::findings::SharedFindings;
use super::inputs::CorrectionScope;
use super::job::{Job, POLL_INTERVAL};
use super::last_values::{Coverage, LastValues};
use super::pages::Pages;
use super::pending_commit::PendingCommit;
use super::plan::has_state;
use super::version::Version;
use super::{Result, rejected, version_start};
use crate::limits::{
    REPAIR_CALLS_WAIT, REPAIR_CONFIRM_WAIT, REPAIR_LAST_ROUND_RECORDS, REPAIR_RESTARTS_MAX,
    REPAIR_ROUNDS_MAX, REPAIR_STALL_MAX,
};
use crate::{Error, StateError};
use lane::{LaneRepair, Round, RoundContext};
use requests::{RequestIndex, RequestSteps};
use state::LiveStateLoader;

/// When a confirmed repair stops the deployment's lanes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StopLanes {
    /// Only for the final round.
    ForFinalRound,
    /// For all work after the confirmation. This is the fallback if running lanes have repeatedly
    /// outdated the result.
    OnConfirmation,
}

/// The uncommitted result of a repair, as of its latest round.
struct Repair<'a> {
    job: &'a Job,
    assumptions: Assumptions,
    analysis: Analysis,
    /// The active version, which is the only one that a repair runs.
    version: Version,
    /// The lanes that have attempts in the repair's range.
    lanes: Vec<LaneRepair<'a>>,
    /// The findings that all lanes contribute to.
    shared: Arc<SharedFindings>,
    requests: RequestIndex,
    /// The [`RepairEntry`]s that the final round produces for the deployment as a whole: new claims
    /// and withheld requests.
    entries: Pages,
    /// The [`SwapStep`]s for the deployment as a whole. Each lane has further steps in its
    /// findings.
    swap: Pages,
    summary: RepairSummary,
    /// The start from which a repair would also admit the late records that belong before this
    /// repair's start. `None` if there are none, or if the retained history is too short.
    start_for_late: Option<Timestamp>,
    /// The start of a possibly faulty version that has also handled records before the range.
    before_range: Option<VersionStart>,
    /// The number of records that were replayed as duplicates of a claim that was freed afterward.
    blocked_by_freed: u64,
}

/// The offsets in `_repairs` at which the sections of a repair's pages begin.
#[derive(Clone, Copy)]
struct FirstPages {
    /// The first page with the contents of restart points, which is the repair's first page.
    restart_contents: Offset,
    /// The first page of the list of restart points.
    restart_points: Offset,
    amendments: Offset,
}

/// The properties of the deployment that a repair's result depends on. If they change, the result
/// is outdated.
#[derive(PartialEq, Eq)]
struct Assumptions {
    /// The partitions that have a cursor, each with the cursor's generation. A reset starts a new generation.
    inputs: Vec<(PartitionId, u32)>,
    /// Whether the deployment is a stream module, or has ever set state.
    has_state: bool,
}

/// A guard that keeps the deployment's lanes stopped and its definition locked. Dropping it
/// restarts the lanes.
struct StoppedLanes<'a> {
    job: &'a Job,
    _deployment_lock: Box<dyn Send + 'a>,
}

impl Drop for StoppedLanes<'_> {
    fn drop(&mut self) {
        let Job { supervisor, record, are_lanes_stopped, .. } = self.job;
        are_lanes_stopped.store(false, Relaxed);
        if !supervisor.stopping.is_canceled() {
            self.job.block_on(supervisor.activate(&record.name));
        }
    }
}

/// Runs a repair to its end, beginning with the phase that its durable records show.
pub(super) fn run(job: &Job, stop: StopLanes) -> Result<()> {
    let committed = || job.db.views.replays().repair(job.id);
    if job.record.state == ReplayState::Paused {
        job.sleep_until(Instant::now() + REPAIR_STALL_MAX)?;
        return Err(rejected("it was paused for a day, and has changed nothing"));
    }

    if committed().is_none() {
        // After a restart, the stored summary may already await its confirmation, or have it.
        let mut previewed = None;
        if job.current_record().state == ReplayState::Running {
            let repair = Repair::compute(job)?;
            repair.store_preview()?;
            if !repair.has_differences() {
                return repair.store_progress();
            }
            previewed = Some(repair);
        }
        let choices = await_confirmation(job)?;
        apply(job, previewed, &choices, stop)?;
    }

    // Completes a swap that a restart has interrupted.
    job.block_on(job.store.recover(&job.db))?;
    match committed() {
        Some(repair) => publish::publish(job, repair),
        None => Ok(()),
    }
}

/// Blocks until the user confirms the repair, and returns the impacts that the user has accepted.
/// Fails if that takes longer than [`REPAIR_CONFIRM_WAIT`], or if another version becomes active.
fn await_confirmation(job: &Job) -> Result<RepairChoices> {
    let deadline = Instant::now() + REPAIR_CONFIRM_WAIT;
    loop {
        // Keeps a confirmation from being acknowledged while the repair gives up.
        let control = job.block_on_unless_stopped(job.control.lock())?;
        if let Some(choices) = job.current_record().choices.clone() {
            return Ok(choices);
        }
        if Instant::now() > deadline {
            job.block_on(
                job.records.update(job.id, |record| record.state = ReplayState::Previewed),
            )?;
            return Err(rejected("it was not confirmed within an hour"));
        }
        drop(control);

        check_version_is_active(job)?;
        job.sleep_until(Instant::now() + POLL_INTERVAL)?;
    }
}

/// Catches up with the lanes, stops them and commits the repair. `previewed` is the result of the
/// preview. It is `None` if a restart has lost it, and is then computed again.
fn apply(
    job: &Job,
    previewed: Option<Repair<'_>>,
    choices: &RepairChoices,
    stop: StopLanes,
) -> Result<()> {
    job.make_urgent();
    let already_stopped = match stop {
        StopLanes::OnConfirmation => Some(stop_lanes(job)?),
        StopLanes::ForFinalRound => None,
    };
    let mut repair = match previewed {
        Some(repair) => repair,
        None => Repair::compute(job)?,
    };

    let first_pages = repair.log_restart_points()?;
    repair.catch_up(choices)?;

    let _stopped = match already_stopped {
        Some(stopped) => stopped,
        None => stop_lanes_between_calls(&mut repair, choices)?,
    };
    repair.next_round(Round::Final)?;
    repair.log_amendments(choices)?;
    repair.commit(first_pages)
}

/// Stops the lanes, preferably while no record or timer whose content the repair changes is waiting
/// for an HTTP response.
///
/// The lane would finish such a record with its old content, which leaves the repair incomplete.
/// After [`REPAIR_CALLS_WAIT`], the lanes are stopped regardless.
fn stop_lanes_between_calls<'a>(
    repair: &mut Repair<'a>,
    choices: &RepairChoices,
) -> Result<StoppedLanes<'a>> {
    let job = repair.job;
    let deadline = Instant::now() + REPAIR_CALLS_WAIT;
    let may_call = !job.settings().http().hosts.is_empty();
    let is_waiting = |repair: &Repair<'_>| {
        repair.summary.remaining.awaiting_retry > 0 && job.store.calls.has_any()
    };

    while may_call && Instant::now() < deadline {
        if !is_waiting(repair) {
            let stopped = stop_lanes(job)?;
            // A call may have begun before the lanes stopped. If so, dropping the guard restarts
            // them.
            repair.next_round(Round::Intermediate)?;
            if !is_waiting(repair) {
                return Ok(stopped);
            }
        }
        job.sleep_until(Instant::now() + POLL_INTERVAL)?;
        repair.catch_up(choices)?;
    }
    stop_lanes(job)
}

fn stop_lanes(job: &Job) -> Result<StoppedLanes<'_>> {
    let name = &job.record.name;
    let _deployment_lock =
        Box::new(job.block_on_unless_stopped(job.supervisor.control.lock(name))?);
    let stopped = StoppedLanes { job, _deployment_lock };
    job.are_lanes_stopped.store(true, Relaxed);
    job.block_on(job.supervisor.stop_lanes(name));
    Ok(stopped)
}

fn check_version_is_active(job: &Job) -> Result<()> {
    let active = job.db.views.catalog().existing(&job.record.name)?.active_version;
    if active != job.record.version.number {
        return Err(rejected("the active version was changed during the repair; start it again"));
    }
    Ok(())
}

impl Assumptions {
    /// Reads the current values from the deployment. Fails if the repair cannot be applied: another
    /// version is active, the readers or the compaction of an output topic have changed, or
    /// corruption may have lost a lane's cursor or the statuses of dead letters.
    fn read(job: &Job) -> Result<Self> {
        let Job { db, record, .. } = job;
        check_version_is_active(job)?;
        downstream::check_unchanged(&db.views, &record.version.version.settings, &record.outputs)?;

        let mut inputs = Vec::new();
        for (lane, cursor) in db.views.lanes_of(record.deployment) {
            let quarantine = db.quarantine.lane(lane).or_else(|| db.quarantine.dead_letters());
            if let Some(why) = quarantine {
                return Err(StateError::Quarantined(why.to_owned()).into());
            }
            inputs.push((lane.source, cursor.record.generation));
        }
        let has_state = has_state(&*db.log, record.deployment, job.settings());
        Ok(Self { inputs, has_state })
    }
}

impl<'a> Repair<'a> {
    /// Analyzes the whole range, checks that the repair is allowed, and makes the first round.
    fn compute(job: &'a Job) -> Result<Self> {
        // A repair with an end position would skip the corrections after it, but count them as
        // applied. So it reads only those that are applied already.
        let is_open_ended = job.record.order.is_open_ended;
        let corrections =
            if is_open_ended { CorrectionScope::All } else { CorrectionScope::Applied };
        let mut repair = Self::analyze(job, corrections)?;
        inputs::check(job, &repair.analysis)?;

        if job.record.options.is_later_stage {
            if repair.analysis.has_other_versions() {
                Self::check_unchanged_without_corrections(job)?;
            } else {
                inputs::check_no_addition_precedes_version(job, &repair.analysis)?;
            }
        } else {
            let replaced = repair.analysis.replaced_versions.clone();
            repair.before_range =
                job.block_on(version_start::before_range(&job.db, &job.record, replaced))?;
        }

        repair.make_first_round()?;
        for _ in 0..REPAIR_RESTARTS_MAX {
            if repair.blocked_by_freed == 0 {
                break;
            }
            repair = repair.restart_without_freed_claims(corrections)?;
        }
        Ok(repair)
    }

    /// Makes the first round again, in which the claims that this one has freed never count.
    fn restart_without_freed_claims(self, corrections: CorrectionScope) -> Result<Self> {
        let (job, before_range) = (self.job, self.before_range);
        let previous = Arc::clone(&self.version.claims);
        drop(self);

        let mut repair = Self::analyze(job, corrections)?;
        inputs::check(job, &repair.analysis)?;
        repair.before_range = before_range;
        repair.version.claims.obsolete.inherit(&previous.obsolete)?;
        repair.make_first_round()?;
        Ok(repair)
    }

    /// Rejects the repair of a later stage if its active version changes outcomes even without the
    /// new corrections. The user has not asked to apply that version to the past: Tuesday's price
    /// change would silently apply to Monday.
    fn check_unchanged_without_corrections(job: &'a Job) -> Result<()> {
        let mut check = Self::analyze(job, CorrectionScope::Applied)?;
        let differs = match check.make_first_round() {
            Ok(()) => check.has_differences(),
            // The version makes other HTTP calls than the recorded ones.
            Err(Error::StartTooEarly { .. }) => true,
            Err(_) if !check.summary.unanswered_calls.is_empty() => true,
            Err(error) => return Err(error),
        };
        if !differs {
            return Ok(());
        }

        discard_progress(job)?;
        job.block_on(job.records.update(job.id, |record| record.repair = None))?;
        Err(inputs::needs_repair_by_name(
            job,
            "its active version has other results than the earlier ones even without the corrections",
        ))
    }

    /// Creates a repair that has analyzed the whole range, but has not replayed anything yet.
    fn analyze(job: &'a Job, corrections: CorrectionScope) -> Result<Self> {
        let assumptions = Assumptions::read(job)?;
        let (analysis, mut versions) = Analysis::new(job, corrections)?;
        let version = versions.swap_remove(0);
        let db = &job.db;
        let mut repair = Self {
            job,
            assumptions,
            analysis,
            version,
            lanes: Vec::new(),
            shared: Arc::new(SharedFindings {
                last_values: Mutex::new(LastValues::new(db)),
                destinations: Mutex::default(),
            }),
            requests: RequestIndex::new(db),
            entries: Pages::new(db),
            swap: Pages::new(db),
            summary: RepairSummary::default(),
            start_for_late: None,
            before_range: None,
            blocked_by_freed: 0,
        };
        repair.analyze_new_commits()?;
        repair.start_for_late = inputs::start_for_late(job, &repair.analysis)?;
        Ok(repair)
    }

    /// Replays the whole range in each lane that has attempts in it.
    fn make_first_round(&mut self) -> Result<()> {
        let job = self.job;
        discard_progress(job)?;
        self.version.claims.find_live_corrected()?;

        // A lane without a span has no attempt in the range. The active version makes all its later
        // attempts, so these need no repair either, and the set of lanes never changes.
        let selection = if self.assumptions.has_state { Selection::All } else { Selection::Ranges };
        for lane in self.analysis.lanes.values().filter(|lane| lane.span.is_some()) {
            self.lanes.push(LaneRepair::new(job, lane, &self.version, selection, &self.shared)?);
        }
        self.replay_lanes(Round::Intermediate)
    }

    /// Replays the commits that the lanes have made since the previous round.
    ///
    /// # Errors
    ///
    /// [`Error::Outdated`] if a cursor was reset, added or removed, or if the module has set its
    /// first state. Also if a dead letter was redriven, edited or purged meanwhile. That changes
    /// how the record's earlier attempts are replayed, and those are already part of the result.
    /// So does a claim that this round frees after it has made a record a duplicate.
    fn next_round(&mut self, round: Round) -> Result<()> {
        let redrives_before = self.analysis.redrives;
        self.analyze_new_commits()?;
        if self.analysis.has_dead_letter_changes(&self.job.db.reader)
            || self.analysis.redrives > redrives_before
        {
            return Err(Error::Outdated);
        }
        let blocked_before = self.blocked_by_freed;
        self.replay_lanes(round)?;
        if self.blocked_by_freed > blocked_before { Err(Error::Outdated) } else { Ok(()) }
    }

    /// Reads ahead through the decisions that have become durable, to find out what became of each
    /// record. Fails with [`Error::Outdated`] if a cursor was reset, added or removed, or if the
    /// module has set its first state.
    fn analyze_new_commits(&mut self) -> Result<()> {
        let job = self.job;
        let end = job.db.log.durable_csn();
        job.in_parallel(&mut [&mut self.analysis], |analysis| analysis.advance(job, end))?;
        if Assumptions::read(job)? != self.assumptions {
            return Err(Error::Outdated);
        }
        Ok(())
    }

    /// Replays all lanes up to the end of the analysis, and updates the summary.
    fn replay_lanes(&mut self, round: Round) -> Result<()> {
        let context = RoundContext {
            job: self.job,
            round,
            end: self.analysis.end,
            has_state: self.assumptions.has_state,
            live_state: LiveStateLoader::default(),
        };
        let analyses = &self.analysis.lanes;
        self.job.in_parallel(&mut self.lanes, |lane| {
            lane.run_round(&context, &analyses[&lane.replay.id.source])
        })?;
        self.summarize_round(round)
    }

    /// Rebuilds the summary from the lanes' results, and decides about the effects that span lanes:
    /// last values, HTTP requests and claims. The final round also adds their steps to the swap.
    fn summarize_round(&mut self, round: Round) -> Result<()> {
        self.summary = RepairSummary {
            start_for_late: self.start_for_late,
            before_range: self.before_range,
            ..RepairSummary::default()
        };
        for lane in &mut self.lanes {
            self.summary.add(std::mem::take(&mut lane.summary));
        }

        // A safe call without a response is also a call conflict. It is reported first, because the
        // user can resolve it with `--refetch` instead of a later start.
        self.check_calls_are_answered()?;
        // A version cannot have renamed its own state. If it leaves names untouched now, only wrong
        // input made it touch them before.
        if !self.analysis.has_other_versions() {
            self.summary.unread_state.clear();
        }
        CallConflicts::check(self.lanes.iter_mut().map(|lane| &lane.findings().call_conflicts))?;

        self.summary.counts.calls_refetched = self.version.responses.used_count();
        inputs::summarize(self.job, &self.analysis, &mut self.summary);
        self.compare_last_values(round)?;
        self.decide_requests(round)?;
        self.list_affected_stages();
        self.summarize_claims()
    }

    /// Counts the claims that the repair adds, releases or leaves wrong. Fails with
    /// [`Error::Outdated`] if a lane has meanwhile claimed a key that the result depends on.
    fn summarize_claims(&mut self) -> Result<()> {
        let claims = &self.version.claims;
        claims.check_watched_keys()?;

        let RepairSummary { counts, remaining, .. } = &mut self.summary;
        remaining.false_duplicates = claims.false_duplicates()?;
        remaining.obsolete_claims = claims.obsolete.count_kept(self.job.db.entry_time())?;
        let blocked = claims.obsolete.count_blocked()?;
        remaining.blocked_by_obsolete_claims = blocked.by_kept + blocked.by_freed;
        self.blocked_by_freed = blocked.by_freed;

        claims.for_each_invalidated(|_| {
            counts.claims += 1;
            Ok(())
        })?;
        claims.for_each_new(|_, _| {
            counts.claims += 1;
            Ok(())
        })
    }

    /// Rejects the repair if its version makes safe HTTP calls that have no recorded response, and
    /// the user has not passed `--refetch`. Stores the number of those calls by host, so that the
    /// repair's description lists them.
    fn check_calls_are_answered(&self) -> Result<()> {
        if self.summary.unanswered_calls.is_empty() {
            return Ok(());
        }

        let unanswered_calls = self.summary.unanswered_calls.clone();
        let summary = RepairSummary { unanswered_calls, ..RepairSummary::default() };
        self.job.block_on(
            self.job.records.update(self.job.id, |record| record.repair = Some(summary)),
        )?;
        Err(rejected(format!(
            "it makes safe calls that are new or have changed (about {}); pass --refetch to send them, and get today's answers",
            self.summary.unanswered_calls_text()
        )))
    }

    /// Counts the keys of compacted outputs whose last value differs. The final round also adds
    /// their new values to the swap.
    fn compare_last_values(&mut self, round: Round) -> Result<()> {
        let coverage =
            Coverage { end: self.analysis.end, is_from_beginning: self.analysis.is_from_beginning };
        let swap = (round == Round::Final).then_some(&mut self.swap);
        self.shared.last_values.lock().compare(self.job, coverage, &mut self.summary, swap)
    }

    /// Decides what happens to the retracted and the added HTTP requests, and frees the claims
    /// that depend on that. Only the final round logs these decisions.
    fn decide_requests(&mut self, round: Round) -> Result<()> {
        let steps = (round == Round::Final)
            .then_some(RequestSteps { entries: &mut self.entries, swap: &mut self.swap });
        let changes = Vec::from_iter(self.lanes.iter_mut().map(|lane| &lane.findings().requests));
        let withdrawn = self.requests.decide(
            self.job,
            &changes,
            &self.analysis.arrived_requests,
            &mut self.summary,
            steps,
        )?;
        self.version.claims.obsolete.apply_withdrawals(&withdrawn)
    }

    /// Returns the output topics in which this repair has found differences.
    fn corrected_topics(&mut self) -> BTreeSet<TopicName> {
        let mut topics = self.summary.rewritten_topics.clone();
        for lane in &mut self.lanes {
            topics.extend(lane.findings().corrected_topics.iter().cloned());
        }
        topics
    }

    /// Returns the output topics in which this repair retracts delayed records that may still be
    /// pending.
    fn topics_with_delays(&mut self) -> BTreeSet<TopicName> {
        self.lanes.iter_mut().flat_map(|lane| lane.findings().topics_with_delays.clone()).collect()
    }

    /// Adds the affected parts of the pipeline to the summary: the corrected output topics, their
    /// readers, and the inputs whose corrections this repair cannot apply.
    ///
    /// Topics that earlier repairs have corrected within the range count too, since repeating a
    /// repair does not fix their readers.
    fn list_affected_stages(&mut self) {
        let record = &self.job.record;
        let settings = &record.version.version.settings;
        let mut corrected = self.corrected_topics();

        let replays = self.job.db.views.replays();
        for (_, repair) in
            replays.repairs().filter(|(_, repair)| repair.applied_ts >= record.order.since)
        {
            if repair.deployment == record.deployment {
                corrected.extend(repair.corrected_topics.iter().cloned());
            } else {
                // Only tables and compacted sources are listed. All other sources are read with
                // their corrections.
                let rewritten =
                    settings.on.iter().filter(|source| repair.rewritten_topics.contains(*source));
                let inputs = rewritten.chain(settings.tables());
                let corrected_inputs =
                    inputs.filter(|topic| repair.corrected_topics.contains(*topic));
                self.summary.corrected_sources.extend(corrected_inputs.cloned());
            }
        }

        let readers =
            record.outputs.downstream.iter().filter(|reader| corrected.contains(&reader.topic));
        self.summary.readers = readers.cloned().collect();
        self.summary.corrected_topics = corrected;
    }

    /// Returns the number of records and timers that all rounds so far have replayed.
    fn replayed_records(&self) -> u64 {
        self.lanes.iter().map(|lane| lane.replay.progress.counts.records).sum()
    }

    /// Whether applying the repair would change any outcome, state, claim or dead letter, or would
    /// skip corrections of its sources because they precede its start.
    fn has_differences(&self) -> bool {
        self.summary.counts != RepairCounts::default()
            || self.summary.start_for_corrections.is_some()
            || self.lanes.iter().any(|lane| lane.replay.progress.counts.differences > 0)
    }

    /// Stores the summary, and makes the repair await its confirmation if there is anything to apply.
    fn store_preview(&self) -> Result<()> {
        let job = self.job;
        let state = if self.has_differences() { ReplayState::Ready } else { ReplayState::Running };
        job.block_on(job.records.update(job.id, |record| {
            record.state = state;
            record.repair = Some(self.summary.clone());
        }))
    }

    /// Finishes a repair that has found no differences. It only records in the cursors that the
    /// sources' corrections are applied, so that the deployment is no longer stale.
    fn store_progress(&self) -> Result<()> {
        let job = self.job;
        let changed = inputs::new_progress(job, &self.analysis, &self.summary);
        if changed.is_empty() {
            return Ok(());
        }

        let _stopped = stop_lanes(job)?;
        if Assumptions::read(job)? != self.assumptions {
            return Err(Error::Outdated);
        }
        for (source, progress) in changed {
            job.block_on(job.store.apply_corrections(&job.db, source, progress))?;
        }
        Ok(())
    }

    /// Makes rounds while the lanes keep running, until little work remains for the final round, or
    /// [`REPAIR_ROUNDS_MAX`] is reached.
    fn catch_up(&mut self, choices: &RepairChoices) -> Result<()> {
        for _ in 0..REPAIR_ROUNDS_MAX {
            let records_before = self.replayed_records();
            self.next_round(Round::Intermediate)?;
            let first_page = self.next_page();
            self.log_amendments(choices)?;

            // The next round has to replay what the lanes have committed during this one, so this one must have been
            // short, both in replaying and in logging. A lane with any amendment logs at least one page.
            let has_few_records =
                self.replayed_records() - records_before <= REPAIR_LAST_ROUND_RECORDS;
            let has_few_pages = first_page.distance_to(self.next_page()) <= self.lanes.len() as u64;
            if has_few_records && has_few_pages {
                break;
            }
        }
        Ok(())
    }

    /// Returns the offset in `_repairs` at which the deployment's next page will be logged.
    fn next_page(&self) -> Offset {
        self.job.db.repair_pages.end_offset(self.job.record.deployment)
    }

    /// Logs the restart points of the first round while the lanes keep running: first their
    /// contents, and then their list.
    fn log_restart_points(&mut self) -> Result<FirstPages> {
        let restart_contents = self.next_page();
        let mut list = Pages::new(&self.job.db);
        for lane in &mut self.lanes {
            lane.log_restart_points(self.job, &mut list)?;
        }
        let restart_points = self.next_page();
        list.write(self.job)?;
        Ok(FirstPages { restart_contents, restart_points, amendments: self.next_page() })
    }

    /// Logs the amendments that were found since the last call. Fails if the result now has an impact that the user
    /// has not accepted.
    fn log_amendments(&mut self, choices: &RepairChoices) -> Result<()> {
        self.summary.check_accepted(choices).map_err(rejected)?;
        let catalog = self.job.db.views.catalog();

        for lane in &mut self.lanes {
            let findings = lane.findings();
            for topic in &findings.summary.topics_with_corrections {
                if catalog.topic(topic).is_some() && catalog.corrections_of(topic).is_none() {
                    return Err(rejected(format!(
                        "it needs the topic {topic}.corrections; run `logmill topic create {topic}.corrections`, and start it again"
                    )));
                }
            }
            findings.entries.write(self.job)?;
        }
        self.version.responses.unlogged.lock().write(self.job)
    }

    /// Logs the last pages, commits the repair with one record in `_replays`, and applies the swap.
    /// The lanes must be stopped.
    fn commit(mut self, first: FirstPages) -> Result<()> {
        let Job { db, id, record, store, .. } = self.job;
        let swap_start = self.log_remaining_pages()?;
        let end = self.next_page();

        let mut replay = Box::new(ReplayRecord::clone(&self.job.current_record()));
        replay.repair = Some(self.summary.clone());
        let mut records = vec![ReplaysRecord::Replay(*id, Some(replay))];

        let has_changes = first.amendments < end;
        if has_changes {
            let repair = RepairRecord {
                deployment: record.deployment,
                ranges: self.covered_ranges(),
                starts: self.starts(),
                begins_by_time: record.order.lanes.iter().any(|lane| lane.begins_at.is_some()),
                applied_ts: db.entry_time(),
                swapped_ts: None,
                corrected_topics: self.corrected_topics(),
                rewritten_topics: self.summary.rewritten_topics.clone(),
                topics_with_delays: self.topics_with_delays(),
                first_page: first.restart_contents,
                restart_points: first.restart_points..first.amendments,
                amendments: first.amendments..swap_start,
                swap: swap_start..end,
                phase: RepairPhase::Swapping,
            };
            records.push(ReplaysRecord::Repair(*id, Some(repair)));
        }

        self.job.block_on(store.swaps.commit(db, &records))?;
        Ok(self.job.block_on(store.recover(db))?)
    }

    /// Logs the pages that only the final round can produce: the new claims and withheld requests,
    /// and then the swap. Returns the offset of the swap's first page.
    fn log_remaining_pages(&mut self) -> Result<Offset> {
        let job = self.job;

        // A released key may be claimed again for another record, so the releases come first.
        let claims = &self.version.claims;
        claims.for_each_invalidated(|key| self.swap.push(&SwapStep::Release(key)))?;
        claims.obsolete.for_each_freed(|hash, claimant| {
            self.entries.push(&RepairEntry::Freed(hash, claimant))
        })?;

        // Later replays need every new claim. The lanes need only the claims that are still within the window.
        let window_start = job.db.clock.now().minus_ms(claims.window_ms);
        claims.for_each_new(|key, claimant| {
            let fingerprint = Fingerprint::from_key(&key);
            self.entries.push(&RepairEntry::Claim(fingerprint.hash(), claimant))?;
            if claimant.time > window_start {
                self.swap.push(&SwapStep::Claim(fingerprint, claimant.record, claimant.time))?;
            }
            Ok(())
        })?;
        self.entries.write(job)?;

        for (source, progress) in inputs::new_progress(job, &self.analysis, &self.summary) {
            self.swap.push(&SwapStep::Corrections(source, progress))?;
        }

        let swap_start = self.next_page();
        for lane in &mut self.lanes {
            lane.findings().swap.write(job)?;
        }
        self.swap.write(job)?;
        Ok(swap_start)
    }

    /// Returns the source partition of each lane, with the time from which the lane was replayed.
    fn starts(&self) -> Vec<(PartitionId, Timestamp)> {
        let mut starts = Vec::new();
        for lane in self.lanes.iter().map(|lane| &self.analysis.lanes[&lane.replay.id.source]) {
            let first_commit = lane.span.as_ref().map(|span| span.start_ts);
            let start = lane.plan.begins_at.into_iter().chain(first_commit).min();
            starts.extend(start.map(|start| (lane.plan.source, start)));
        }
        starts
    }

    /// Returns the offsets that the repair covers, for each partition in which its lanes have made
    /// attempts.
    fn covered_ranges(&self) -> Vec<ReplayRange> {
        let is_open_ended = self.job.record.order.is_open_ended;
        let mut ranges = Vec::new();
        for lane in &self.lanes {
            let analysis = &self.analysis.lanes[&lane.replay.id.source];
            for (&source, &reached) in &analysis.reached {
                ranges.push(covered_range(&analysis.plan.inputs, source, reached, is_open_ended));
            }
        }
        ranges
    }
}

/// Deletes the stored progress and example differences of this repair from before it started over.
/// A repair cannot resume from that progress, since its result was only in memory and temporary
/// files.
fn discard_progress(job: &Job) -> Result<()> {
    let mut tombstones = PendingCommit::default();
    if let Some((_, replay)) = job.db.views.replays().get(job.id) {
        tombstones.records.extend(replay.restart(job.id));
    }
    if !tombstones.records.is_empty() {
        tombstones.commit(job, None, OnFailure::Reject)?;
    }
    job.load_example_counts();
    Ok(())
}

/// Returns the offsets that a repair covers in the partition `source`, whose attempts end before
/// the offset `reached`.
///
/// If no record of the partition was in the planned range, the result starts at the highest
/// possible offset. Any start of a later replay then counts as preceding the repair in this
/// partition.
fn covered_range(
    planned: &[ReplayInput],
    source: PartitionId,
    reached: Offset,
    is_open_ended: bool,
) -> ReplayRange {
    match planned.iter().find(|input| input.source == source && input.from < input.to) {
        Some(input) if is_open_ended => ReplayRange { source, from: input.from, to: reached },
        Some(input) => input.range(),
        None => ReplayRange { source, from: Offset(u64::MAX), to: reached },
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use logmill_model::TopicId;

    use super::*;

    #[test]
    fn a_repair_without_an_end_covers_what_the_lanes_handled_while_it_ran() {
        let source = PartitionId::new(TopicId(32), 0);
        for (planned, is_open_ended, expected) in [
            (10..20, true, 10..25),
            (10..20, false, 10..20),
            (20..20, true, Range { start: u64::MAX, end: 25 }),
        ] {
            let from = Offset(planned.start);
            let input = ReplayInput { source, from, to: Offset(planned.end), cursor: None };
            let covered = covered_range(&[input], source, Offset(25), is_open_ended);
            assert_eq!(covered.from.0..covered.to.0, expected, "{planned:?}");
        }
    }
}
