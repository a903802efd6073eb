//! One lane's part of a repair: replays the lane's commits, and compares the resulting state with
//! the live state.
//!
//! A repair works in *rounds*, each of which replays the commits since the previous one. The final
//! round runs with the lanes stopped, and turns the state differences into steps of the *swap*,
//! which replaces the live state. The first round replays the lane's whole *span*: its attempts
//! from the first to the last in the range. A *restart point* stores how the repaired lane differs
//! from the recorded one before a certain commit, so that a later replay can start there.

use std::ops::RangeInclusive;
use std::sync::Arc;

use logmill_model::{Csn, Offset, Timer, Timestamp};
use logmill_state::internal::{RecordPosition, ReplayPeriod, RestartPoint, SwapStep};
use logmill_state::store::scratch_state;
use logmill_state::views::cursors::LaneCursor;
use logmill_wire::RepairSummary;

use super::inputs::parked_uncorrected;
use super::state::{LiveStateLoader, StateComparison};
use crate::Error;
use crate::replay::analysis::{AttemptSpan, LaneAnalysis};
use crate::replay::events::{RestartPlace, Selection};
use crate::replay::findings::{Findings, OmittedRecord, SharedFindings};
use crate::replay::history::HistoryReader;
use crate::replay::job::Job;
use crate::replay::lane::LaneReplay;
use crate::replay::pages::Pages;
use crate::replay::plan::end_with_state_error;
use crate::replay::restart::RestartEntry;
use crate::replay::runner::{NameSampler, UntouchedNames};
use crate::replay::version::Version;
use crate::replay::{Result, rejected};

/// The number of commits whose state changes are read at a time while the names of updated state
/// keys are [sampled](NameSampler), to detect state that the repaired version ignores.
const SAMPLED_COMMITS: usize = 1024;

/// Whether a round is the last one of its repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Round {
    /// Another round follows, so the differences of state are only counted and remembered.
    Intermediate,
    /// The lanes are stopped, and the differences of state become the steps of the swap.
    Final,
}

/// The inputs of a round that are the same for all lanes.
pub(super) struct RoundContext<'a> {
    pub(super) job: &'a Job,
    pub(super) round: Round,
    /// The last commit that the round covers.
    pub(super) end: Csn,
    /// Whether the deployment is a stream module, or has ever set state.
    pub(super) has_state: bool,
    pub(super) live_state: LiveStateLoader,
}

/// One lane's part of a repair.
pub(super) struct LaneRepair<'a> {
    pub(super) replay: LaneReplay<'a>,
    /// The comparison of the repaired with the live state, which each round continues. `None`
    /// before the first comparison.
    comparison: Option<StateComparison>,
    /// The lane's differences as of the latest round, until they are added to the repair's summary.
    pub(super) summary: RepairSummary,
    /// The restart points that are not logged yet, each with its encoded contents, which are
    /// [`RestartEntry`]s.
    restart_points: Vec<(RestartPoint, Pages)>,
}

impl<'a> LaneRepair<'a> {
    pub(super) fn new(
        job: &'a Job,
        analysis: &LaneAnalysis,
        version: &Version,
        selection: Selection,
        shared: &Arc<SharedFindings>,
    ) -> Result<Self> {
        let mut replay = LaneReplay::new(job, analysis, std::slice::from_ref(version), selection)?;
        replay.findings = Some(Findings::new(job, analysis.plan.source, Arc::clone(shared)));
        Ok(Self {
            replay,
            comparison: None,
            summary: RepairSummary::default(),
            restart_points: Vec::new(),
        })
    }

    /// Returns the amendments and counts that the lane's rounds have collected.
    pub(super) fn findings(&mut self) -> &mut Findings {
        self.replay.findings.as_mut().expect("the replay of a repair has findings")
    }

    /// Replays the lane's new commits, and compares the resulting state with the live one.
    pub(super) fn run_round(
        &mut self,
        context: &RoundContext<'_>,
        analysis: &LaneAnalysis,
    ) -> Result<()> {
        let RoundContext { job, end, .. } = *context;
        match (&self.comparison, &analysis.span) {
            (None, Some(span)) => self.replay_first_round(context, analysis, span)?,
            _ => self.replay_commits(job, analysis)?,
        }
        self.follow_cursor(context)?;
        self.replay.complete()?;
        if context.has_state || self.replay.runner.state().has_changed {
            self.check_state_is_complete(job)?;
        }

        let lane = self.replay.id;
        let load = || context.live_state.load(job, lane, end);
        let mut comparison =
            StateComparison::advance(job, self.comparison.take(), lane, end, load)?;

        for input in &analysis.plan.inputs {
            let Some(corrected) = analysis.inputs.partition(input.source) else { continue };
            for record in parked_uncorrected(job, input.source, corrected)? {
                self.findings().add_unsettled(record)?;
            }
        }

        self.summary = self.findings().summarize(&job.db.views)?;
        self.summary.remaining.awaiting_retry += self.replay.events.pending_insertions() as u64;
        let LaneReplay { runner, findings, .. } = &mut self.replay;
        comparison.compare(job, lane, runner, &mut self.summary, |page| {
            match (context.round, &mut *findings) {
                (Round::Final, Some(findings)) => {
                    findings.swap.push(&SwapStep::State(lane.source, page))
                }
                _ => Ok(()),
            }
        })?;
        self.comparison = Some(comparison);
        Ok(())
    }

    /// Replays the lane's whole span. Also reports each group of state keys, by the first word of
    /// their names, that the lane updated but the replayed version never touches. That suggests
    /// that the version has renamed them.
    fn replay_first_round(
        &mut self,
        context: &RoundContext<'_>,
        analysis: &LaneAnalysis,
        span: &AttemptSpan,
    ) -> Result<()> {
        let state_offset = self.replay.enter_span(analysis, span)?;
        let commits = span.start.csn..=context.end;
        let samples = self.sample_updated_names(context.job, state_offset, commits)?;
        self.replay.runner.state().untouched = samples;
        self.replay_commits(context.job, analysis)?;
        self.replay.report_vanished_insertions(analysis)?;

        let untouched = std::mem::take(&mut self.replay.runner.state().untouched);
        self.findings().summary.unread_state = untouched.into_keys().collect();
        Ok(())
    }

    /// Returns a sample of the names of the state keys that exist at the start of the replay, and
    /// that the lane has updated in these commits. `state_offset` is the offset of the first
    /// commit's changes in `_state`.
    fn sample_updated_names(
        &mut self,
        job: &Job,
        state_offset: Offset,
        commits: RangeInclusive<Csn>,
    ) -> Result<UntouchedNames> {
        // The swap of an earlier repair also sets the keys of records before this range, so its
        // changes are ignored.
        let replays = job.db.views.replays();
        let repairs = replays.repairs_of(job.record.deployment).map(|(_, repair)| repair);
        let swaps =
            Vec::from_iter(repairs.map(|repair| {
                repair.applied_ts..=repair.swapped_ts.unwrap_or(Timestamp(u64::MAX))
            }));

        let start = self.replay.runner.state().flush()?;
        let mut sampler = NameSampler::new(&start)?;
        let mut history = HistoryReader::new(job, Offset::ZERO, state_offset);
        // Reading a few commits at a time allows the loop to stop once the samples are complete.
        for first in (commits.start().0..=commits.end().0).step_by(SAMPLED_COMMITS) {
            let step = Csn(first)..=Csn(first + SAMPLED_COMMITS as u64 - 1).min(*commits.end());
            if sampler.is_complete() {
                break;
            }
            history.changes(self.replay.id.source, step, |time, changes| {
                job.check_running()?;
                if swaps.iter().any(|swap| swap.contains(&time)) {
                    return Ok(());
                }
                for (key, value) in &changes {
                    if value.is_some() {
                        sampler.add(key)?;
                    }
                }
                Ok(())
            })?;
        }
        Ok(sampler.samples)
    }

    /// Replays all commits that the analysis has reached, and adds a restart point wherever one is
    /// due.
    fn replay_commits(&mut self, job: &Job, analysis: &LaneAnalysis) -> Result<()> {
        loop {
            self.replay.replay_period(analysis, ReplayPeriod::Recorded)?;
            let Some(place) = self.replay.events.pass_restart_point() else { return Ok(()) };
            self.add_restart_point(job, place)?;
        }
    }

    /// Adds a restart point at the place that the replay has just reached. The point stores the
    /// state keys that differ from the recorded ones, the records with further attempts, and the
    /// progress of the inserted attempts.
    fn add_restart_point(
        &mut self,
        job: &Job,
        RestartPlace { commit, next, insertions }: RestartPlace,
    ) -> Result<()> {
        let lane = self.replay.id;
        let load = || job.state_before(lane, commit.csn, commit.append_ts);
        let previous_commit = Csn(commit.csn.0 - 1);
        let mut comparison =
            StateComparison::advance(job, self.comparison.take(), lane, previous_commit, load)?;

        let mut entries = Pages::new(&job.db);
        let runner = &mut self.replay.runner;
        comparison.compare(job, lane, runner, &mut RepairSummary::default(), |mut page| {
            // The point outlasts the removal of the keys that are erased later in the history.
            page.retain(|(key, _)| !job.erased.erases_state(key, previous_commit));
            entries.push(&RestartEntry::State(page))
        })?;
        for attempts in runner.unfinished() {
            let attempts = attempts?;
            if !attempts.is_erased {
                entries.push(&RestartEntry::Unfinished(Box::new(attempts)))?;
            }
        }
        if let Some(progress) = insertions {
            entries.push(&RestartEntry::Insertions(progress))?;
        }
        entries.close()?;
        self.comparison = Some(comparison);

        let pages = Offset::ZERO..Offset::ZERO;
        let point = RestartPoint {
            lane: lane.source,
            time: commit.append_ts,
            commit_hash: commit.hash,
            next,
            pages,
        };
        self.restart_points.push((point, entries));
        Ok(())
    }

    /// Logs the contents of the restart points that were added since the last call, and adds the
    /// points themselves to `list`.
    pub(super) fn log_restart_points(&mut self, job: &Job, list: &mut Pages) -> Result<()> {
        let next_page = || job.db.repair_pages.end_offset(job.record.deployment);
        for (point, mut entries) in self.restart_points.drain(..) {
            let start = next_page();
            entries.write(job)?;
            list.push(&RestartPoint { pages: start..next_page(), ..point })?;
        }
        Ok(())
    }

    /// Applies the state changes that only the lane's cursor shows, and none of its commits: a
    /// reset that has cleared the state, and timers that were parked without an attempt.
    fn follow_cursor(&mut self, context: &RoundContext<'_>) -> Result<()> {
        let db = &context.job.db;
        let Some(cursor) = db.views.cursor(self.replay.id) else {
            return Err(rejected("a source was removed during the repair"));
        };

        let replayed_history = self.replay.events.epoch.map(|epoch| epoch.history_ts);
        if replayed_history.is_some_and(|history_ts| history_ts != cursor.record.history_ts()) {
            // A reset has cleared the state since the lane's last commit.
            self.replay.runner.replace_state(scratch_state(db));
        }
        if context.round == Round::Final && self.replay.runner.consumer.stream.is_some() {
            self.remove_unattempted_timers(&cursor)?;
        }
        Ok(())
    }

    /// Removes the timers from the repaired state that a crash has left parked without an attempt.
    /// The lane will run such a timer from its record, so it would otherwise fire twice.
    fn remove_unattempted_timers(&mut self, cursor: &LaneCursor) -> Result<()> {
        for (offset, parked) in cursor.parked_records.range(..) {
            if parked.failed.is_some() || !parked.is_in_source() {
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

    /// Fails unless the repaired state has the effects of all records up to now. Otherwise the swap
    /// would lose some of those effects.
    fn check_state_is_complete(&mut self, job: &Job) -> Result<()> {
        if let Some(OmittedRecord { position, commit_ts }) = self.findings().omitted {
            let RecordPosition { partition, offset } = position;
            let topic = job.db.views.catalog().display_topic(partition.topic);
            let why = format!(
                "the record at {topic}/{} offset {offset} was removed, or may not be read",
                partition.index
            );
            return Err(Error::history_gone(why, commit_ts.plus_ms(1)));
        }
        if !job.record.order.is_open_ended {
            return Err(end_with_state_error());
        }
        Ok(())
    }
}
