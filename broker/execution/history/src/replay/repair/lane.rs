//! One lane's part of a repair: replays its commits round by round, and compares the resulting state with the live one.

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
use crate::replay::findings::{Findings, SharedFindings};
use crate::replay::history::HistoryReader;
use crate::replay::job::Job;
use crate::replay::lane::LaneReplay;
use crate::replay::pages::Pages;
use crate::replay::plan::end_with_state_error;
use crate::replay::restart::RestartEntry;
use crate::replay::runner::{NameSampler, UntouchedNames};
use crate::replay::version::Version;
use crate::replay::{Result, rejected};

/// The commits whose changes are read at a time to sample the names of state.
const SAMPLED_COMMITS: usize = 1024;

/// The kind of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Round {
    /// Another round follows, so the differences of state are only counted and remembered.
    Intermediate,
    /// The lanes are stopped, and the differences of state become the steps of the swap.
    Final,
}

/// What all lanes share in one round.
pub(super) struct RoundContext<'a> {
    pub(super) job: &'a Job,
    pub(super) round: Round,
    /// The last commit that the round covers.
    pub(super) end: Csn,
    /// See [`has_state`](crate::replay::plan::has_state).
    pub(super) has_state: bool,
    pub(super) live_state: LiveStateLoader,
}

/// One lane's part of a repair.
pub(super) struct LaneRepair<'a> {
    pub(super) replay: LaneReplay<'a>,
    /// `None` before the first comparison.
    comparison: Option<StateComparison>,
    /// The lane's differences as of the latest round, until they are added to the repair's summary.
    pub(super) summary: RepairSummary,
    /// The restart points that are not logged yet, each with its [`RestartEntry`]s.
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
        self.summary = self.findings().summarize(&job.db)?;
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

    /// Replays the whole range, and finds the state that it starts with but never touches.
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

    /// Samples the names of the current state that the lane has set in some commits, whose changes begin at an offset of
    /// `_state`.
    fn sample_updated_names(
        &mut self,
        job: &Job,
        state_offset: Offset,
        commits: RangeInclusive<Csn>,
    ) -> Result<UntouchedNames> {
        // A swap also sets the keys of records before this range.
        let replays = job.db.views.replays();
        let repairs = replays.repairs_of(job.record.deployment).map(|(_, repair)| repair);
        let swaps =
            Vec::from_iter(repairs.map(|repair| {
                repair.applied_ts..=repair.swapped_ts.unwrap_or(Timestamp(u64::MAX))
            }));

        let start = self.replay.runner.state().flush()?;
        let mut sampler = NameSampler::new(&start)?;
        let mut history = HistoryReader::new(job, Offset::ZERO, state_offset);
        // Reading in steps allows it to stop early.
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
                let mut set = changes.iter().filter(|(_, value)| value.is_some());
                set.try_for_each(|(key, _)| sampler.add(key))
            })?;
        }
        Ok(sampler.samples)
    }

    /// Replays the commits that are analyzed, and makes the restart points among them.
    fn replay_commits(&mut self, job: &Job, analysis: &LaneAnalysis) -> Result<()> {
        loop {
            self.replay.replay_period(analysis, ReplayPeriod::Recorded)?;
            let Some(place) = self.replay.events.pass_restart_point() else { return Ok(()) };
            self.add_restart_point(job, place)?;
        }
    }

    /// Stores how the repaired lane differs from the recorded one at a place up to which it has been replayed.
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
        comparison.compare(job, lane, runner, &mut RepairSummary::default(), |page| {
            entries.push(&RestartEntry::State(page))
        })?;
        for attempts in runner.unfinished() {
            entries.push(&RestartEntry::Unfinished(Box::new(attempts?)))?;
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

    /// Logs the contents of the restart points so far, and adds the points to `list`.
    pub(super) fn log_restart_points(&mut self, job: &Job, list: &mut Pages) -> Result<()> {
        let next_page = || job.db.repair_pages.end_offset(job.record.deployment);
        for (point, mut entries) in self.restart_points.drain(..) {
            let start = next_page();
            entries.write(job)?;
            list.push(&RestartPoint { pages: start..next_page(), ..point })?;
        }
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
            self.replay.runner.replace_state(scratch_state(db));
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
