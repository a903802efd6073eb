//! A repair: a replay of the active version whose result is applied.
//!
//! A repair must replace the state of lanes that keep changing it, and replaying days of history takes too long to stop
//! them meanwhile. So it works like the live migration of a virtual machine, in *rounds*. Each round replays what the
//! lanes have committed since the previous one, and only the final round stops them. That replays few records, but also
//! logs a step for each key and HTTP request that differs.
//!
//! | Phase | Lanes | Work |
//! |---|---|---|
//! | 1. Preview | Run | Replays the history, and stores a summary of the differences |
//! | 2. Confirmation | Run | Waits for the user |
//! | 3. Catch-up | Run | Makes further rounds, and logs their [amendments](super::amendments) |
//! | 4. Commit | Stopped | Makes the final round, logs the changes of [`state`], claims, dead letters, [`requests`] and [last values](super::last_values), commits everything with one record, and applies the [swap](logmill_runtime::lanes::deployment_store::swap) |
//! | 5. Publication | Run | Writes the corrections and the withheld requests |
//!
//! **Nothing has an effect before the record of phase 4, and the repair cannot fail after it.** Until then, it computes
//! its result again after a restart, or if a lane or an operator changes something that the result depends on.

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
use logmill_wire::{RepairChoices, RepairCounts, RepairSummary, ReplayState};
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
use super::{Result, rejected};
use crate::limits::{
    REPAIR_CALLS_WAIT, REPAIR_CONFIRM_WAIT, REPAIR_LAST_ROUND_RECORDS, REPAIR_ROUNDS_MAX,
    REPAIR_STALL_MAX,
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
    /// For the whole computation. This is the fallback if running lanes have repeatedly outdated the result.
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
    shared: Arc<SharedFindings>,
    requests: RequestIndex,
    /// The [`RepairEntry`]s of the final round that belong to no lane.
    entries: Pages,
    /// The [`SwapStep`]s that belong to no lane.
    swap: Pages,
    summary: RepairSummary,
    /// See [`RepairSummary::start_for_late`].
    start_for_late: Option<Timestamp>,
}

/// Where the pages of a repair begin in `_repairs`.
#[derive(Clone, Copy)]
struct FirstPages {
    /// The contents of its restart points, which are the first of all.
    restart_contents: Offset,
    restart_points: Offset,
    amendments: Offset,
}

/// The properties of the deployment whose change outdates a result.
#[derive(PartialEq, Eq)]
struct Assumptions {
    /// Each partition that has a cursor, with the cursor's generation. A reset starts a new generation.
    inputs: Vec<(PartitionId, u32)>,
    has_state: bool,
}

/// Keeps the deployment's lanes stopped, and its definition unchanged, until it is dropped.
struct StoppedLanes<'a> {
    job: &'a Job,
    _deployment_lock: Box<dyn Send + 'a>,
}

impl Drop for StoppedLanes<'_> {
    fn drop(&mut self) {
        let Job { supervisor, record, are_lanes_stopped, .. } = self.job;
        are_lanes_stopped.store(false, Relaxed);
        if !supervisor.stopping.is_canceled() {
            self.job.wait(supervisor.activate(&record.name));
        }
    }
}

/// Continues a repair from its durable phase to the end.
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
    job.wait(job.store.recover(&job.db))?;
    match committed() {
        Some(repair) => publish::publish(job, repair),
        None => Ok(()),
    }
}

fn await_confirmation(job: &Job) -> Result<RepairChoices> {
    let deadline = Instant::now() + REPAIR_CONFIRM_WAIT;
    loop {
        // Keeps a confirmation from being acknowledged while the repair gives up.
        let control = job.wait_unless_stopped(job.control.lock())?;
        if let Some(choices) = job.current_record().choices.clone() {
            return Ok(choices);
        }
        if Instant::now() > deadline {
            job.wait(job.records.update(job.id, |record| record.state = ReplayState::Previewed))?;
            return Err(rejected("it was not confirmed within an hour"));
        }
        drop(control);

        check_version_is_active(job)?;
        job.sleep_until(Instant::now() + POLL_INTERVAL)?;
    }
}

/// Catches up with the lanes and commits. Computes the result from the beginning unless it was `previewed`.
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

/// Stops the lanes, if possible at a moment when no record or timer whose content the repair changes waits for an HTTP call. The
/// lane would finish that one with its old content, and leave the repair incomplete.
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
    let _deployment_lock = Box::new(job.wait_unless_stopped(job.supervisor.control.lock(name))?);
    let stopped = StoppedLanes { job, _deployment_lock };
    job.are_lanes_stopped.store(true, Relaxed);
    job.wait(job.supervisor.stop_lanes(name));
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
    /// Reads the current basis. Fails if the repair can no longer be applied at all.
    fn read(job: &Job) -> Result<Self> {
        let Job { db, record, .. } = job;
        check_version_is_active(job)?;
        downstream::check_unchanged(db, &record.version.version.settings, &record.outputs)?;

        let mut inputs = Vec::new();
        for (lane, cursor) in db.views.lanes_of(record.deployment) {
            if let Some(why) = db.quarantine.lane(lane).or_else(|| db.quarantine.dead_letters()) {
                return Err(StateError::Quarantined(why.to_owned()).into());
            }
            inputs.push((lane.source, cursor.record.generation));
        }
        let has_state = has_state(db, record.deployment, &record.version.version.settings);
        Ok(Self { inputs, has_state })
    }
}

impl<'a> Repair<'a> {
    /// Makes the first round, which replays the whole range.
    fn compute(job: &'a Job) -> Result<Self> {
        // With an end, it would miss the later corrections, but count them as applied.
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
        }
        repair.make_first_round()?;
        Ok(repair)
    }

    /// Rejects the repair of a later stage whose active version differs on the input that it has had so far. Nobody has asked to
    /// apply that version to the past: Tuesday's change of a price would silently apply to Monday.
    fn check_unchanged_without_corrections(job: &'a Job) -> Result<()> {
        let mut check = Self::analyze(job, CorrectionScope::Applied)?;
        let differs = match check.make_first_round() {
            Ok(()) => check.has_differences(),
            // Its calls differ.
            Err(Error::StartTooEarly { .. }) => true,
            Err(_) if !check.summary.unanswered_calls.is_empty() => true,
            Err(error) => return Err(error),
        };
        if !differs {
            return Ok(());
        }
        discard_progress(job)?;
        job.wait(job.records.update(job.id, |record| record.repair = None))?;
        Err(inputs::needs_repair_by_name(
            job,
            "its active version has other results than the earlier ones even without the corrections",
        ))
    }

    /// Analyzes the whole range.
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
        };
        repair.analyze_new_commits()?;
        repair.start_for_late = inputs::start_for_late(job, &repair.analysis)?;
        Ok(repair)
    }

    fn make_first_round(&mut self) -> Result<()> {
        let job = self.job;
        discard_progress(job)?;
        self.version.claims.find_live_corrected()?;

        // A lane without a window has no attempt in the range. The active version makes all its later attempts, so
        // these need no repair either, and the set of lanes never changes.
        let selection = if self.assumptions.has_state { Selection::All } else { Selection::Ranges };
        for lane in self.analysis.lanes.values().filter(|lane| lane.span.is_some()) {
            self.lanes.push(LaneRepair::new(job, lane, &self.version, selection, &self.shared)?);
        }
        self.replay_lanes(Round::Intermediate)
    }

    /// Replays the commits since the previous round.
    ///
    /// # Errors
    ///
    /// [`Error::Outdated`] if the [`Assumptions`] has changed, or a dead letter was redriven, edited or purged meanwhile. The
    /// latter changes how its earlier attempts are replayed, and those are already part of the result.
    fn next_round(&mut self, round: Round) -> Result<()> {
        let redrives_before = self.analysis.redrives;
        self.analyze_new_commits()?;
        if self.analysis.has_dead_letter_changes(&self.job.db)
            || self.analysis.redrives > redrives_before
        {
            return Err(Error::Outdated);
        }
        self.replay_lanes(round)
    }

    /// Extends the analysis to the commits that are durable now, and checks that the basis still holds.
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

        self.summary =
            RepairSummary { start_for_late: self.start_for_late, ..RepairSummary::default() };
        for lane in &mut self.lanes {
            self.summary.add(std::mem::take(&mut lane.summary));
        }
        // An unanswered call is a conflict too, but one that the user can resolve without a later start.
        self.check_calls_are_answered()?;
        // A version cannot have renamed its own state. Only wrong input has made it touch those names.
        if !self.analysis.has_other_versions() {
            self.summary.unread_state.clear();
        }
        CallConflicts::check(self.lanes.iter_mut().map(|lane| &lane.findings().call_conflicts))?;
        self.summary.counts.calls_refetched = self.version.responses.used_count();
        inputs::summarize(self.job, &self.analysis, &mut self.summary);
        self.compare_last_values(round)?;
        self.decide_requests(round)?;
        self.list_affected_stages();
        self.version.claims.check_watched_keys()?;
        let (remaining, claims) = (&mut self.summary.remaining, &self.version.claims);
        remaining.false_duplicates = claims.false_duplicates()?;
        remaining.obsolete_claims = claims.count_obsolete(self.job.db.entry_time())?;
        remaining.blocked_by_obsolete_claims = claims.count_blocked_by_obsolete()?;
        self.version.claims.for_each_invalidated(|_| {
            self.summary.counts.claims += 1;
            Ok(())
        })?;
        self.version.claims.for_each_new(|_, _| {
            self.summary.counts.claims += 1;
            Ok(())
        })
    }

    /// Rejects a repair that would have to send safe calls, but may not. Its description then lists them.
    fn check_calls_are_answered(&self) -> Result<()> {
        if self.summary.unanswered_calls.is_empty() {
            return Ok(());
        }
        let unanswered_calls = self.summary.unanswered_calls.clone();
        let summary = RepairSummary { unanswered_calls, ..RepairSummary::default() };
        self.job
            .wait(self.job.records.update(self.job.id, |record| record.repair = Some(summary)))?;
        Err(rejected(format!(
            "it makes safe calls that are new or have changed (about {}); pass --refetch to send them, and get today's answers",
            self.summary.unanswered_calls_text()
        )))
    }

    fn compare_last_values(&mut self, round: Round) -> Result<()> {
        let coverage =
            Coverage { end: self.analysis.end, is_from_beginning: self.analysis.is_from_beginning };
        let swap = (round == Round::Final).then_some(&mut self.swap);
        self.shared.last_values.lock().compare(self.job, coverage, &mut self.summary, swap)
    }

    fn decide_requests(&mut self, round: Round) -> Result<()> {
        let steps = (round == Round::Final)
            .then_some(RequestSteps { entries: &mut self.entries, swap: &mut self.swap });
        let changes = Vec::from_iter(self.lanes.iter_mut().map(|lane| &lane.findings().requests));
        self.requests.decide(
            self.job,
            &changes,
            &self.analysis.arrived_requests,
            &mut self.summary,
            steps,
        )
    }

    /// The output topics in which this repair has found differences.
    fn corrected_topics(&mut self) -> BTreeSet<TopicName> {
        let mut topics = self.summary.rewritten_topics.clone();
        for lane in &mut self.lanes {
            topics.extend(lane.findings().corrected_topics.iter().cloned());
        }
        topics
    }

    fn topics_with_delays(&mut self) -> BTreeSet<TopicName> {
        self.lanes.iter_mut().flat_map(|lane| lane.findings().topics_with_delays.clone()).collect()
    }

    /// Adds the readers of corrected outputs to the summary, and the sources that have been corrected. Those of earlier
    /// repairs count too, since repeating a repair does not put their readers right.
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
                // The other sources are read with their corrections.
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

    /// The number of records and timers that all rounds have replayed.
    fn replayed_records(&self) -> u64 {
        self.lanes.iter().map(|lane| lane.replay.progress.counts.records).sum()
    }

    /// Whether applying the repair would change any outcome, state, claim or dead letter, or would skip a correction.
    fn has_differences(&self) -> bool {
        self.summary.counts != RepairCounts::default()
            || self.summary.start_for_corrections.is_some()
            || self.lanes.iter().any(|lane| lane.replay.progress.counts.differences > 0)
    }

    /// Stores the summary, and makes the repair await its confirmation if there is anything to apply.
    fn store_preview(&self) -> Result<()> {
        let job = self.job;
        let state = if self.has_differences() { ReplayState::Ready } else { ReplayState::Running };
        job.wait(job.records.update(job.id, |record| {
            record.state = state;
            record.repair = Some(self.summary.clone());
        }))
    }

    /// Ends a repair that has no differences: notes in the cursors that the corrections of the sources change nothing.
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
            job.wait(job.store.apply_corrections(&job.db, source, progress))?;
        }
        Ok(())
    }

    /// Makes rounds while the lanes run, until little remains for the final one.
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

    /// The offset in `_repairs` that the deployment's next page gets.
    fn next_page(&self) -> Offset {
        self.job.db.repair_pages.end_offset(self.job.record.deployment)
    }

    /// Logs the restart points of the first round, while the lanes run.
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
            let lacks_corrections = |name: &&TopicName| {
                catalog.topic(name).is_some() && catalog.corrections_of(name).is_none()
            };
            if let Some(topic) =
                findings.summary.topics_with_corrections.iter().find(lacks_corrections)
            {
                return Err(rejected(format!(
                    "it needs the topic {topic}.corrections; run `logmill topic create {topic}.corrections`, and start it again"
                )));
            }
            findings.entries.write(self.job)?;
        }
        self.version.responses.unlogged.lock().write(self.job)
    }

    /// Commits the result of the final round, and swaps it in.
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

        self.job.wait(store.swaps.commit(db, &records))?;
        Ok(self.job.wait(store.recover(db))?)
    }

    /// Logs what only the final round knows: the last amendments, and then the swap. Returns the swap's first page.
    fn log_remaining_pages(&mut self) -> Result<Offset> {
        let job = self.job;

        // A released key may be among the new claims, so it comes first.
        let claims = &self.version.claims;
        claims.for_each_invalidated(|key| self.swap.push(&SwapStep::Release(key)))?;

        // Later replays need every new claim. The lanes need only the claims that are still within the window.
        let window_start = job.db.clock.now().minus_ms(claims.window_ms);
        claims.for_each_new(|key, (record, time)| {
            let hash = Fingerprint::from_key(&key).hash();
            self.entries.push(&RepairEntry::Claim(hash, (record, time)))?;
            if time > window_start {
                self.swap.push(&SwapStep::Claim(key, record, time))?;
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

    /// The time from which each lane was replayed.
    fn starts(&self) -> Vec<(PartitionId, Timestamp)> {
        let mut starts = Vec::new();
        for lane in self.lanes.iter().map(|lane| &self.analysis.lanes[&lane.replay.id.source]) {
            let first_commit = lane.span.as_ref().map(|span| span.start_ts);
            let start = lane.plan.begins_at.into_iter().chain(first_commit).min();
            starts.extend(start.map(|start| (lane.plan.source, start)));
        }
        starts
    }

    /// The offsets that the repair covers, in each partition in which its lanes have attempts.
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

/// Deletes the progress and examples of an earlier computation. A repair cannot resume one, since its result was
/// only in memory and temporary files.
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

/// The offsets that a repair covers in the partition `source`, whose attempts end before the offset `reached`.
///
/// If no record of the partition was in the planned range, the result starts at the highest possible offset. This
/// partition then never keeps a later replay from counting as one that starts before the repair.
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
