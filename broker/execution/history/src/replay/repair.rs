//! A repair: a replay of the active version whose result is applied.
//!
//! A repair must replace the state of lanes that keep changing it, and replaying days of history takes too long to stop
//! them meanwhile. So it works like the live migration of a virtual machine, in *rounds*. Each round replays what the
//! lanes have committed since the previous one, and only the final, short round stops them.
//!
//! | Phase | Lanes | Work |
//! |---|---|---|
//! | 1. Preview | Run | Replays the history, and stores a summary of the differences |
//! | 2. Confirmation | Run | Waits for the user |
//! | 3. Catch-up | Run | Makes further rounds, and logs their [amendments](super::amendments) |
//! | 4. Commit | Stopped | Makes the final round, logs the changes of [`state`], claims and dead letters, commits everything with one record, and applies the [swap](logmill_runtime::lanes::deployment_store::swap) |
//! | 5. Publication | Run | Writes the corrections |
//!
//! **Nothing has an effect before the record of phase 4, and the repair cannot fail after it.** Until then, it computes
//! its result again after a restart, or if a lane or an operator changes something that the result depends on.

mod publish;
mod state;

use std::ops::Range;
use std::time::Instant;

use logmill_model::{Csn, Offset, PartitionId, Timer};
use logmill_runtime::rules::OnFailure;
use logmill_state::fingerprints::Fingerprint;
use logmill_state::internal::{
    RecordPosition, RepairPhase, RepairRecord, ReplayInput, ReplayPeriod, ReplayRange,
    ReplayRecord, ReplaysRecord, SwapStep,
};
use logmill_state::store::scratch_state;
use logmill_state::views::cursors::LaneCursor;
use logmill_wire::{RepairChoices, RepairCounts, RepairSummary, ReplayState};

use super::amendments::RepairEntry;
use super::analysis::{Analysis, LaneAnalysis};
use super::events::Selection;
use super::findings::Findings;
use super::job::{Job, POLL_INTERVAL};
use super::lane::LaneReplay;
use super::pages::Pages;
use super::pending_commit::PendingCommit;
use super::plan::has_state;
use super::version::Version;
use super::{Result, rejected};
use crate::limits::{REPAIR_CONFIRM_WAIT, REPAIR_LAST_ROUND_RECORDS, REPAIR_ROUNDS_MAX};
use crate::{Error, StateError};
use state::{LiveStateLoader, StateComparison};

/// When a confirmed repair stops the deployment's lanes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StopLanes {
    /// Only for the final round, which is short.
    ForFinalRound,
    /// For the whole computation. This is the fallback if running lanes have repeatedly outdated the result.
    OnConfirmation,
}

/// The kind of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Round {
    /// Another round follows, so the differences of state are only counted and remembered.
    Intermediate,
    /// The lanes are stopped, and the differences of state become the steps of the swap.
    Final,
}

/// The uncommitted result of a repair, as of its latest round.
struct Repair<'a> {
    job: &'a Job,
    basis: Basis,
    analysis: Analysis,
    /// The active version, which is the only one that a repair runs.
    version: Version,
    /// The lanes that have attempts in the repair's range.
    lanes: Vec<LaneRepair<'a>>,
    summary: RepairSummary,
}

/// One lane's part of a [`Repair`].
struct LaneRepair<'a> {
    replay: LaneReplay<'a>,
    /// `None` before the first round.
    comparison: Option<StateComparison>,
    /// The lane's differences as of the latest round, until they are added to the repair's summary.
    summary: RepairSummary,
    /// The IDs of the retractions that keep first effects of this lane from being emitted.
    blocking_retractions: Pages,
}

/// The properties of the deployment whose change outdates a result.
#[derive(PartialEq, Eq)]
struct Basis {
    /// Each partition that has a cursor, with the cursor's generation. A reset starts a new generation.
    inputs: Vec<(PartitionId, u32)>,
    has_state: bool,
}

/// Keeps the deployment's lanes stopped, and its definition unchanged, until it is dropped.
struct StoppedLanes<'a, Lock> {
    job: &'a Job,
    _deployment_lock: Lock,
}

impl<Lock> Drop for StoppedLanes<'_, Lock> {
    fn drop(&mut self) {
        let Job { supervisor, record, .. } = self.job;
        if !supervisor.stopping.is_canceled() {
            self.job.wait(supervisor.activate(&record.name));
        }
    }
}

/// Continues a repair from its durable phase to the end.
pub(super) fn run(job: &Job, stop: StopLanes) -> Result<()> {
    let committed = || job.db.views.replays().repair(job.id);
    if committed().is_none() {
        // After a restart, the stored summary may already await its confirmation, or have it.
        let mut previewed = None;
        if job.current_record().state == ReplayState::Running {
            let repair = Repair::compute(job)?;
            repair.store_preview()?;
            if !repair.has_differences() {
                return Ok(());
            }
            previewed = Some(repair);
        }
        let choices = await_confirmation(job)?;
        apply(job, previewed, choices, stop)?;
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
        if let Some(choices) = job.current_record().choices {
            return Ok(choices);
        }
        if Instant::now() > deadline {
            let failure = rejected("it was not confirmed within an hour");
            job.wait(job.records.end(job.id, Some(&failure)))?;
            return Err(failure);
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
    choices: RepairChoices,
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

    let first_page = repair.next_page();
    repair.catch_up(choices)?;

    let _stopped = match already_stopped {
        Some(stopped) => stopped,
        None => stop_lanes(job)?,
    };
    repair.next_round(Round::Final)?;
    repair.log_amendments(choices)?;
    repair.commit(first_page)
}

fn stop_lanes(job: &Job) -> Result<StoppedLanes<'_, impl Sized>> {
    let name = &job.record.name;
    let _deployment_lock = job.wait_unless_stopped(job.supervisor.control.lock(name))?;
    let stopped = StoppedLanes { job, _deployment_lock };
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

/// The error of a repair that has an end position, although its module has state.
pub(super) fn end_with_state_error() -> Error {
    rejected(
        "--to combines with --apply only for a module without state, because later records depend on the state",
    )
}

impl Basis {
    /// Reads the current basis. Fails if the repair can no longer be applied at all.
    fn read(job: &Job) -> Result<Self> {
        let Job { db, record, .. } = job;
        check_version_is_active(job)?;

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
        discard_progress(job)?;
        let basis = Basis::read(job)?;
        let (analysis, mut versions) = Analysis::new(job)?;
        let version = versions.swap_remove(0);
        let summary = RepairSummary::default();
        let mut repair = Self { job, basis, analysis, version, lanes: Vec::new(), summary };
        repair.analyze_new_commits()?;

        // A lane without a window has no attempt in the range. The active version makes all its later attempts, so
        // these need no repair either, and the set of lanes never changes.
        let selection = if repair.basis.has_state { Selection::All } else { Selection::Ranges };
        for lane in repair.analysis.lanes.values().filter(|lane| lane.window.is_some()) {
            let versions = std::slice::from_ref(&repair.version);
            repair.lanes.push(LaneRepair {
                replay: LaneReplay::new(job, lane, versions, selection)?,
                comparison: None,
                summary: RepairSummary::default(),
                blocking_retractions: Pages::new(&job.db),
            });
        }

        repair.replay_lanes(Round::Intermediate)?;
        Ok(repair)
    }

    /// Replays the commits since the previous round.
    ///
    /// # Errors
    ///
    /// [`Error::Outdated`] if the [`Basis`] has changed, or a dead letter was redriven, edited or purged meanwhile. The
    /// latter changes how its earlier attempts are replayed, and those are already part of the result.
    fn next_round(&mut self, round: Round) -> Result<()> {
        let redrives_before = self.analysis.redrives;
        self.analyze_new_commits()?;
        if self.analysis.has_new_marks(&self.job.db) || self.analysis.redrives > redrives_before {
            return Err(Error::Outdated);
        }
        self.replay_lanes(round)
    }

    /// Extends the analysis to the commits that are durable now, and checks that the basis still holds.
    fn analyze_new_commits(&mut self) -> Result<()> {
        let job = self.job;
        let end = job.db.log.durable_csn();
        job.in_parallel(&mut [&mut self.analysis], |analysis| analysis.advance(job, end))?;
        if Basis::read(job)? != self.basis {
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
            has_state: self.basis.has_state,
            live_state: LiveStateLoader::default(),
        };
        let analyses = &self.analysis.lanes;
        self.job.in_parallel(&mut self.lanes, |lane| {
            lane.run_round(&context, &analyses[&lane.replay.id.source])
        })?;

        self.summary = RepairSummary::default();
        for lane in &mut self.lanes {
            self.summary.add(std::mem::take(&mut lane.summary));
        }
        self.version.owners.each_new(|_, _| {
            self.summary.counts.claims += 1;
            Ok(())
        })
    }

    /// The number of records and timers that all rounds have replayed.
    fn replayed_records(&self) -> u64 {
        self.lanes.iter().map(|lane| lane.replay.progress.counts.records).sum()
    }

    /// Whether applying the repair would change any outcome, state, claim or dead letter.
    fn has_differences(&self) -> bool {
        self.summary.counts != RepairCounts::default()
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

    /// Makes rounds while the lanes run, until little remains for the final one.
    fn catch_up(&mut self, choices: RepairChoices) -> Result<()> {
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
        self.job.db.pages_end(self.job.record.deployment)
    }

    /// Logs the amendments that were found since the last call. Fails if the result now needs a choice that the user
    /// has not made.
    fn log_amendments(&mut self, choices: RepairChoices) -> Result<()> {
        if let Some(why) = self.summary.objection(choices) {
            return Err(rejected(why));
        }
        for lane in &mut self.lanes {
            lane.findings().entries.write(self.job)?;
        }
        Ok(())
    }

    /// Commits the result of the final round, and swaps it in. Its amendments begin at `first_page`.
    fn commit(mut self, first_page: Offset) -> Result<()> {
        let Job { db, id, record, store, .. } = self.job;
        let (amendments, swap) = self.log_remaining_pages(first_page)?;

        let mut replay = Box::new(ReplayRecord::clone(&self.job.current_record()));
        replay.repair = Some(std::mem::take(&mut self.summary));
        let mut records = vec![ReplaysRecord::Replay(*id, Some(replay))];
        let has_changes = first_page < swap.end;
        if has_changes {
            let repair = RepairRecord {
                deployment: record.deployment,
                ranges: self.covered_ranges(),
                applied_ts: db.entry_time(),
                swapped_ts: None,
                amendments,
                swap,
                phase: RepairPhase::Swapping,
            };
            records.push(ReplaysRecord::Repair(*id, Some(repair)));
        }

        self.job.wait(store.swaps.commit(db, &records))?;
        Ok(self.job.wait(store.recover(db))?)
    }

    /// Logs what only the final round knows, and returns the pages of the amendments and of the swap. The pages between
    /// the two hold the blocking retractions.
    fn log_remaining_pages(
        &mut self,
        first_page: Offset,
    ) -> Result<(Range<Offset>, Range<Offset>)> {
        let job = self.job;

        // Later replays need every new claim. The lanes need only the claims that are still within the window.
        let mut claim_entries = Pages::new(&job.db);
        let mut claim_steps = Pages::new(&job.db);
        let owners = &self.version.owners;
        let window_start = job.db.clock.now().minus_ms(owners.window_ms);
        owners.each_new(|key, (record, time)| {
            let hash = Fingerprint::from_key(&key).hash();
            claim_entries.push(&RepairEntry::Claim(hash, (record, time)))?;
            if time > window_start {
                claim_steps.push(&SwapStep::Claim(key, record, time))?;
            }
            Ok(())
        })?;
        claim_entries.write(job)?;
        let amendments = first_page..self.next_page();

        for lane in &mut self.lanes {
            lane.blocking_retractions.write(job)?;
        }

        let swap_start = self.next_page();
        for lane in &mut self.lanes {
            lane.findings().swap.write(job)?;
        }
        claim_steps.write(job)?;
        Ok((amendments, swap_start..self.next_page()))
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

/// What all lanes share in one round.
struct RoundContext<'a> {
    job: &'a Job,
    round: Round,
    /// The last commit that the round covers.
    end: Csn,
    /// See [`has_state`].
    has_state: bool,
    live_state: LiveStateLoader,
}

impl LaneRepair<'_> {
    fn findings(&mut self) -> &mut Findings {
        self.replay.findings.as_mut().expect("the replay of a repair has findings")
    }

    /// Replays the lane's new commits, and compares the resulting state with the live one.
    fn run_round(&mut self, context: &RoundContext<'_>, analysis: &LaneAnalysis) -> Result<()> {
        let job = context.job;
        let previous = self.comparison.take();
        if previous.is_none()
            && let Some(window) = &analysis.window
        {
            self.replay.enter(window)?;
        }
        let lane = self.replay.id;
        let mut comparison =
            StateComparison::advance(job, previous, lane, context.end, &context.live_state)?;

        self.replay.play(analysis, ReplayPeriod::Recorded)?;
        self.follow_cursor(context)?;
        self.replay.complete()?;
        if context.has_state || self.replay.runner.state().has_changed {
            self.check_state_is_complete(job)?;
        }

        let findings = self.replay.findings.as_mut().expect("the replay of a repair has findings");
        self.blocking_retractions = Pages::new(&job.db);
        self.summary =
            findings.summarize(&job.db.views.catalog(), &mut self.blocking_retractions)?;
        let swap = match context.round {
            Round::Intermediate => None,
            Round::Final => Some(&mut findings.swap),
        };
        comparison.compare(job, lane, &mut self.replay.runner, &mut self.summary, swap)?;
        self.comparison = Some(comparison);
        Ok(())
    }

    /// Applies the changes of state that the lane's cursor shows, but none of its decisions do.
    fn follow_cursor(&mut self, context: &RoundContext<'_>) -> Result<()> {
        let db = &context.job.db;
        let Some(cursor) = db.views.cursor(self.replay.id) else {
            return Err(rejected("a source was removed during the repair"));
        };

        let replayed_history = self.replay.events.epoch.map(|epoch| epoch.history_ts);
        if replayed_history.is_some_and(|history_ts| history_ts != cursor.record.history_ts()) {
            // A reset has forgotten the state since the lane's last commit.
            self.replay.runner.restart_with(scratch_state(db));
        }
        if context.round == Round::Final && self.replay.runner.consumer.stream.is_some() {
            self.remove_unattempted_timers(&cursor)?;
        }
        Ok(())
    }

    /// A crash may have parked a timer without an attempt. The lane will run it from its record, so it must leave the
    /// repaired state too, or it would fire twice.
    fn remove_unattempted_timers(&mut self, cursor: &LaneCursor) -> Result<()> {
        for (offset, parked) in cursor.parked_records.range(..) {
            if parked.failed.is_some() || parked.place.is_some() {
                continue;
            }
            let position = RecordPosition { partition: self.replay.id.source, offset };
            if let Some(stored) = self.replay.events.history.record(position)?
                && let Ok(timer) = Timer::try_from(&stored.record.to_record())
            {
                self.replay.runner.state().remove_timer(&timer)?;
            }
        }
        Ok(())
    }

    /// Fails unless the repaired state has the effects of all records up to now. Otherwise the swap would lose some.
    fn check_state_is_complete(&mut self, job: &Job) -> Result<()> {
        if let Some((RecordPosition { partition, offset }, time)) = self.findings().omitted {
            let topic = job.db.views.catalog().display_topic(partition.topic);
            let why = format!(
                "the record at {topic}/{} offset {offset} was removed, or may not be read",
                partition.index
            );
            return Err(Error::history_gone(why, time.plus_ms(1)));
        }
        if !job.record.order.is_open_ended {
            return Err(end_with_state_error());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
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
