//! Replays one lane: passes its events to the versions, compares their outcomes, and commits the progress.
//!
//! Each commit is conditional on the previous one, and holds the outputs of a shadow replay, which are therefore
//! written once. After a restart, a module with state gets the earlier events again, without any effect.

mod differences;
mod trial;

use std::collections::BTreeSet;
use std::iter::once;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use logmill_model::{Csn, LaneId, Offset, RecordView as _, Timer, Timestamp};
use logmill_runtime::rules::OnFailure;
use logmill_state::delivery::RecordWrite;
use logmill_state::internal::{
    RecordPosition, ReplayPeriod, ReplayPosition, ReplayProgressRecord, ReplaysRecord,
};
use logmill_state::store::{scratch_state, state_before};
use logmill_state::views::replays::revision_precondition;
use logmill_wire::{ReplayMode, ReplayTimer, SkipReason};

use super::amendments::{Findings, attempt_key, timer_key, timers_of};
use super::analysis::{LaneAnalysis, Window};
use super::compare::{EffectiveOutcome, OriginalAttempt, ReplayedOutcome};
use super::events::{Action, Attempt, Event, Events, Selection, Step};
use super::history::{HistoryReader, StoredRecord, takes_effect};
use super::job::Job;
use super::outputs::OutputReader;
use super::pending_commit::PendingCommit;
use super::runner::{Runner, timer_identity};
use super::version::Version;
use super::{Result, shadow_topic};
use crate::limits::{REPLAY_CHANGES_BYTES, REPLAY_COMMIT_EVERY, REPLAY_STEPS_MAX};
use differences::Subject;

/// A lane that is being replayed.
pub(super) struct LaneReplay<'a> {
    job: &'a Job,
    /// For a stream module, its source is the timers partition.
    pub(super) id: LaneId,
    pub(super) events: Events<'a>,
    pub(super) runner: Runner,
    /// Runs the version that the outcomes are compared with, if there is one.
    baseline: Option<Runner>,
    outputs: OutputReader,
    /// Set in a repair.
    pub(super) findings: Option<Findings>,
    pub(super) progress: ReplayProgressRecord,
    /// The changes for the next commit.
    pending: PendingCommit,
    committed: Instant,
}

impl<'a> LaneReplay<'a> {
    /// Begins at the durable progress, with empty state.
    pub(super) fn new(
        job: &'a Job,
        analysis: &LaneAnalysis,
        versions: &[Version],
        selection: Selection,
    ) -> Result<Self> {
        let source = analysis.plan.source;
        let runner = Runner::for_lane(job, &versions[0], source)?;
        Ok(Self {
            job,
            id: job.lane(source),
            events: Events::new(job, analysis, Arc::clone(&runner.consumer), selection),
            runner,
            baseline: versions
                .get(1)
                .map(|version| Runner::for_lane(job, version, source))
                .transpose()?,
            outputs: OutputReader::new(job),
            findings: job.is_repair().then(|| Findings::new(&job.db, source)),
            progress: job.progress(source).as_deref().cloned().unwrap_or_default(),
            pending: PendingCommit::default(),
            committed: Instant::now(),
        })
    }

    /// Makes a dry run or a shadow replay, in which the history ends with the commit `end`.
    pub(super) fn run(mut self, analysis: &LaneAnalysis, end: Csn) -> Result<()> {
        let job = self.job;
        if self.progress.is_complete {
            return Ok(());
        }
        if let Some(window) = &analysis.window {
            self.play(analysis, ReplayPeriod::Earlier)?;
            self.enter(window)?;
            self.play(analysis, ReplayPeriod::Recorded)?;
        } else if self.events.are_all_later() {
            self.load_state(Some((Csn(end.0 + 1), job.record.created_ts)))?;
        }
        self.play(analysis, ReplayPeriod::Later)?;
        self.try_on_current_state()?;
        self.complete()
    }

    /// Continues at the first commit of the window, with the state that the lane had before it.
    pub(super) fn enter(&mut self, window: &Window) -> Result<()> {
        let is_needed = window.had_state || self.job.has_tables();
        let state_from =
            self.load_state(is_needed.then_some((window.start.csn, window.start_ts)))?;
        self.events.history = HistoryReader::new(self.job, window.decisions_offset, state_from);
        Ok(())
    }

    /// Gives each version the state before a commit, or none. Returns the offset of that commit in `_state`.
    fn load_state(&mut self, before: Option<(Csn, Timestamp)>) -> Result<Offset> {
        let (job, id) = (self.job, self.id);
        self.runners().try_fold(Offset::ZERO, |_, runner| {
            let loaded = before
                .map(|(csn, time)| job.wait(state_before(&job.db, id, csn, time)))
                .transpose()?;
            let (state, from) = loaded.unwrap_or_else(|| (scratch_state(&job.db), Offset::ZERO));
            runner.restart_with(state);
            Ok(from)
        })
    }

    /// The runner of the replayed version, and then that of the baseline.
    fn runners(&mut self) -> impl Iterator<Item = &mut Runner> {
        once(&mut self.runner).chain(&mut self.baseline)
    }

    /// Replays the events of a period, as far as they are surveyed.
    pub(super) fn play(&mut self, analysis: &LaneAnalysis, period: ReplayPeriod) -> Result<()> {
        loop {
            let steps = Arc::new(self.read_steps(analysis, period)?);
            self.runners().for_each(|runner| runner.feed(Arc::clone(&steps)));
            if steps.is_empty() {
                return Ok(());
            }
            steps
                .iter()
                .enumerate()
                .try_for_each(|(index, step)| self.play_step(analysis, index, step))?;
        }
    }

    fn read_steps(&mut self, analysis: &LaneAnalysis, period: ReplayPeriod) -> Result<Vec<Step>> {
        let (mut steps, mut bytes, mut batches) =
            (Vec::with_capacity(REPLAY_STEPS_MAX), 0, BTreeSet::new());
        while steps.len() < REPLAY_STEPS_MAX
            && bytes < REPLAY_CHANGES_BYTES
            && let Some(step) = self.events.next(analysis, period)?
        {
            bytes += match &step.event {
                // A call before a restart that changed nothing need not be repeated.
                Event::Attempt(attempt)
                    if !attempt.continues
                        && !self.progress.has_state
                        && step.position < self.progress.position =>
                {
                    continue;
                }
                // A record keeps its whole batch in memory.
                Event::Attempt(Attempt {
                    stored: Some(StoredRecord { envelope, record }), ..
                }) => {
                    let is_new = batches.insert(envelope.crc);
                    if is_new {
                        envelope.bytes as usize
                    } else {
                        record.value().map_or(0, <[u8]>::len)
                    }
                }
                Event::Rows(rows) => rows
                    .iter()
                    .map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len))
                    .sum(),
                // The versions must not pass it before the timers of earlier repairs are looked at.
                Event::Advance { .. } if !analysis.amendments.is_empty() => REPLAY_CHANGES_BYTES,
                Event::Advance { held, .. } => held.len() * size_of::<u64>(),
                _ => 0,
            };
            steps.push(step);
        }
        Ok(steps)
    }

    /// Compares the outcomes of one event.
    fn play_step(&mut self, analysis: &LaneAnalysis, index: usize, step: &Step) -> Result<()> {
        let mut at = step.position;
        let place = match &step.event {
            Event::Attempt(Attempt { recorded: Some(recorded), .. }) => {
                Some((&recorded.commit, recorded.index))
            }
            Event::Advance { commit: Some(commit), .. } => Some((commit, usize::MAX)),
            _ => None,
        };
        while let Some(timer) = self.next_new_timer(index)? {
            let outcomes = self.take(index, Some(&timer));
            let key = place.map(|(commit, index)| timer_key(commit, index, &timer));
            let amended = key.map(|key| analysis.amendments.remove(&key)).transpose()?.flatten();
            if self.advance(&mut at, step.selects_timers) {
                let effective = amended.map(EffectiveOutcome::from).unwrap_or_default();
                let known = (at.period == ReplayPeriod::Recorded)
                    .then(|| (key.unwrap_or_default(), &effective));
                self.report(
                    Subject { attempt: None, new_timer: Some((&timer).into()), known },
                    outcomes,
                )?;
            }
        }
        match &step.event {
            Event::Attempt(attempt) => {
                let outcomes = self.take(index, None);
                if self.advance(&mut at, true) {
                    self.report_attempt(attempt, outcomes)?;
                }
            }
            // The timers that only an earlier repair has fired in this commit.
            Event::Advance { commit: Some(commit), .. } if !analysis.amendments.is_empty() => {
                for amended in analysis.amendments.values(&timers_of(commit)) {
                    let mut amended = amended?;
                    let (key, new_timer, effective) =
                        (amended.key, amended.new_timer.take(), EffectiveOutcome::from(amended));
                    analysis.amendments.remove(&key)?;
                    if let Some(ReplayTimer { key, name, at, .. }) =
                        new_timer.as_ref().filter(|_| effective.had_requests)
                    {
                        self.runner.state().mark_requests_sent(key, name, *at)?;
                    }
                    if self.advance(&mut at, step.selects_timers) {
                        let known = Some((key, &effective));
                        self.report(Subject { attempt: None, new_timer, known }, [None, None])?;
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The first of the timers that the versions fire next in a step.
    fn next_new_timer(&mut self, step: usize) -> Result<Option<Timer>> {
        let mut first = None::<Timer>;
        for runner in self.runners() {
            if let Some(timer) = runner.next_new_timer(step)?
                && first.as_ref().is_none_or(|first| timer_identity(timer) < timer_identity(first))
            {
                first = Some(timer.clone());
            }
        }
        Ok(first)
    }

    fn take(&mut self, step: usize, new_timer: Option<&Timer>) -> [Option<ReplayedOutcome>; 2] {
        [
            self.runner.take(step, new_timer),
            self.baseline.as_mut().and_then(|baseline| baseline.take(step, new_timer)),
        ]
    }

    /// Moves the progress to an outcome. Returns whether that is selected, and was not reported before a restart.
    fn advance(&mut self, at: &mut ReplayPosition, is_selected: bool) -> bool {
        let is_new = *at > self.progress.position;
        self.progress.position = self.progress.position.max(*at);
        at.outcome += 1;
        is_new && is_selected
    }

    fn report_attempt(
        &mut self,
        attempt: &Attempt,
        outcomes: [Option<ReplayedOutcome>; 2],
    ) -> Result<()> {
        let RecordPosition { partition, offset } = attempt.position;
        if let (Action::Skip(reason), None, Some(recorded)) =
            (&attempt.action, &outcomes[0], &attempt.recorded)
        {
            return self.skip(attempt, recorded, *reason);
        }
        if attempt.continues || !attempt.is_selected {
            return Ok(());
        }
        match self.progress.next.iter_mut().find(|(source, _)| *source == partition) {
            Some((_, next)) => *next = offset.next().max(*next),
            None => self.progress.next.push((partition, offset.next())),
        }
        let known = attempt
            .recorded
            .as_ref()
            .map(|then| (attempt_key(&then.commit, then.index), &then.effective));
        self.report(Subject { attempt: Some(attempt), new_timer: None, known }, outcomes)
    }

    /// Accounts for a recorded attempt that the replayed version has not got.
    fn skip(
        &mut self,
        attempt: &Attempt,
        recorded: &OriginalAttempt,
        reason: SkipReason,
    ) -> Result<()> {
        let is_removed = reason == SkipReason::Removed;
        let is_omitted =
            is_removed && recorded.effective.outcome.decision.is_some_and(takes_effect);
        // A record that awaits a retry has no last attempt.
        let is_counted = match reason {
            SkipReason::Unsettled => attempt.number <= 1 && !recorded.is_redriven,
            _ => !attempt.continues,
        };
        match &mut self.findings {
            Some(findings) => {
                findings.skip(attempt.position, recorded, reason, is_counted, is_omitted)?
            }
            None if is_removed && attempt.is_selected && !recorded.is_redriven => {
                self.job.check_retained(self.id.source, attempt.position)?
            }
            None => {}
        }
        let counts = &mut self.progress.counts;
        counts.omitted += u64::from(is_omitted);
        counts.skipped += u64::from(
            is_counted && attempt.is_selected && (!is_removed || self.findings.is_some()),
        );
        Ok(())
    }

    /// Compares and writes an outcome.
    fn report(
        &mut self,
        subject: Subject<'_>,
        outcomes: [Option<ReplayedOutcome>; 2],
    ) -> Result<()> {
        let (job, [handled, baseline]) = (self.job, outcomes);
        job.pace()?;
        let keyless = subject.attempt.map_or(0, |attempt| attempt.position.offset.0);
        self.compare(subject, handled.as_ref(), baseline.as_ref())?;
        if let Some(ReplayedOutcome { outputs, dead_letter, .. }) =
            handled.filter(|_| job.record.mode == ReplayMode::Shadow)
        {
            // Shadow outputs exist only for comparison, so none is delayed and no request is sent.
            for write in outputs
                .into_iter()
                .chain(dead_letter.map(|letter| *letter))
                .filter(|write| !write.is_request())
            {
                self.pending.push(
                    RecordWrite {
                        topic: shadow_topic(&write.topic, job.id)?,
                        deliver_at: None,
                        ..write
                    },
                    keyless,
                );
            }
        }
        let checks_clock = job.record.rate.is_some() || self.runner.is_drained();
        self.pending.end_outcome();
        if self.pending.is_full(job)
            || (checks_clock && self.committed.elapsed() >= REPLAY_COMMIT_EVERY)
        {
            self.commit()?;
        }
        Ok(())
    }

    /// Commits that all events so far are replayed, and frees what only a running lane needs.
    pub(super) fn complete(&mut self) -> Result<()> {
        let state = self.runner.state().flush()?;
        self.runner.restart_with(state);
        self.events.history.shrink();
        self.outputs = OutputReader::new(self.job);
        self.progress.is_complete = true;
        self.commit()
    }

    fn commit(&mut self) -> Result<()> {
        let (job, source) = (self.job, self.id.source);
        let has_changed = self
            .runners()
            .map(Runner::state)
            .any(|state| state.has_changed || state.store.claims.has_new);
        self.progress.has_state |= has_changed;
        let durable = job.progress(source);
        if durable.as_deref() != Some(&self.progress) {
            self.progress.revision += 1;
            self.pending.records.push(ReplaysRecord::Progress(
                job.id,
                source,
                Some(self.progress.clone()),
            ));
            let precondition = revision_precondition(job.id, source, durable.as_deref());
            std::mem::take(&mut self.pending).commit(job, Some(precondition), OnFailure::Reject)?;
        }
        self.committed = Instant::now();
        Ok(())
    }
}
