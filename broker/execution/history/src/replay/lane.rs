//! Replays one lane: passes its events to the versions, compares their outcomes, and commits the
//! progress.
//!
//! The lane's history arrives as *steps*, each an attempt or another event, in up to three
//! *periods*: before, during and after the lane's recorded commits. The recorded part that is
//! replayed is the *span*. Each version has a *runner* that calls its module. The outcomes of the
//! replayed version are compared with those of a *baseline* version if there is one. Otherwise they
//! are compared with the *effective* outcomes: the recorded ones, as the *amendments* of earlier
//! repairs have changed them. A *new timer* is one that a version fires although the lane did not,
//! and an *inserted attempt* is one at an added, moved or late record.
//!
//! **Each outcome is counted, and each shadow output is written, exactly once.** Each commit of
//! progress is conditional on the previous one, and holds the outputs of a shadow replay. The
//! private state is not durable. So after a restart, a module with state gets the earlier events
//! again, and their outcomes are discarded.
//!
//! A *shadow replay* writes its outputs to *shadow topics*, named `TOPIC.replay-ID`. A *restart
//! point* is a place at which a repair pauses to store its state, so that later replays can start
//! there. It is unrelated to a *restart*, after which a replay resumes from its committed progress.

mod dead_letters;
mod differences;
mod erased;
pub(super) mod examples;
mod trial;

use std::collections::BTreeSet;
use std::iter::once;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use logmill_model::{Csn, LaneId, Offset, RecordView as _, Timer, Timestamp};
use logmill_runtime::rules::OnFailure;
use logmill_state::internal::{
    RecordPosition, RecordWrite, ReplayPeriod, ReplayPosition, ReplayProgressRecord, ReplayRecord,
    ReplaysRecord,
};
use logmill_state::store::scratch_state;
use logmill_state::views::replays::revision_precondition;
use logmill_wire::{Decision, ReplayMode, ReplayTimer, SkipReason};

use super::amendments::AmendmentKey;
use super::analysis::{AttemptSpan, LaneAnalysis};
use super::compare::{
    EffectiveOutcome, InsertionResult, RecordedDetails, ReplayedOutcome, timer_identity,
};
use super::destinations::WrittenCounts;
use super::events::{Action, Attempt, Event, Events, Insertion, Selection, Step};
use super::findings::{Findings, OmittedRecord};
use super::history::{HistoryReader, RecordedCommit, StoredRecord, takes_effect};
use super::job::Job;
use super::outputs::OutputReader;
use super::pending_commit::PendingCommit;
use super::plan::has_state;
use super::runner::Runner;
use super::version::Version;
use super::{Result, rejected, restart, shadow_topic};
use crate::Error;
use crate::limits::{REPLAY_CHANGES_BYTES, REPLAY_COMMIT_EVERY, REPLAY_STEPS_MAX};
use differences::{AmendmentTarget, Subject};

/// The replay of one lane.
pub(super) struct LaneReplay<'a> {
    job: &'a Job,
    /// The ID of the lane. For a stream module, its source is the timers partition.
    pub(super) id: LaneId,
    pub(super) events: Events<'a>,
    /// Runs the replayed version.
    pub(super) runner: Runner,
    /// Runs the version that the outcomes are compared with, if there is one.
    baseline: Option<Runner>,
    /// Reads the old outputs of the records that differ.
    outputs: OutputReader,
    /// Counts the records that a recorded commit wrote, to find the offsets of the outputs that a
    /// repair adds.
    written: WrittenCounts,
    /// Reads the open dead letters of the records that still fail.
    dead_letter_reader: HistoryReader,
    /// The amendments and counts that a repair collects. `None` for other replays.
    pub(super) findings: Option<Findings>,
    /// The position that the lane's replay has reached, and its counts. Both include the outcomes
    /// that are not committed yet.
    pub(super) progress: ReplayProgressRecord,
    pending: PendingCommit,
    last_commit_at: Instant,
    /// The [last cutoff](Step::passed) of an erasure before the step that is being reported.
    passed: Csn,
}

/// The outcomes of one record or timer in the replayed version and in the baseline. An outcome is
/// `None` if its version did not fire the timer or did not get the record, or if there is no
/// baseline.
#[derive(Default)]
struct Outcomes {
    replayed: Option<ReplayedOutcome>,
    baseline: Option<ReplayedOutcome>,
}

impl<'a> LaneReplay<'a> {
    /// Creates the replay of a lane at its durable progress, with empty state. `versions` has the
    /// replayed version, followed by the baseline if there is one.
    pub(super) fn new(
        job: &'a Job,
        analysis: &LaneAnalysis,
        versions: &[Version],
        selection: Selection,
    ) -> Result<Self> {
        let source = analysis.plan.source;
        let runner = Runner::for_lane(job, &versions[0], source)?;
        let baseline = versions.get(1).map(|version| Runner::for_lane(job, version, source));
        Ok(Self {
            job,
            id: job.lane(source),
            events: Events::new(job, analysis, Arc::clone(&runner.consumer), selection)?,
            runner,
            baseline: baseline.transpose()?,
            outputs: OutputReader::new(job),
            written: WrittenCounts::default(),
            dead_letter_reader: HistoryReader::from_start(job),
            findings: None,
            progress: job.progress(source).as_deref().cloned().unwrap_or_default(),
            pending: PendingCommit::default(),
            last_commit_at: Instant::now(),
            passed: Csn::ZERO,
        })
    }

    /// Runs all periods of a dry run or a shadow replay. `end` is the last commit of the history
    /// that it covers.
    pub(super) fn run(mut self, analysis: &LaneAnalysis, end: Csn) -> Result<()> {
        if self.progress.is_complete {
            return Ok(());
        }
        if let Some(span) = &analysis.span {
            self.replay_period(analysis, ReplayPeriod::Earlier)?;
            self.enter_span(analysis, span)?;
            self.replay_period(analysis, ReplayPeriod::Recorded)?;
            self.report_vanished_insertions(analysis)?;
        } else if self.events.are_all_later() {
            // The lane will handle these records with the state that it has now.
            self.load_state_before(end.next(), self.job.record.created_ts)?;
        }
        self.replay_period(analysis, ReplayPeriod::Later)?;
        self.try_on_current_state()?;
        self.complete()
    }

    /// Positions the replay at the first commit of the span, with the state that the lane had
    /// before it. Returns the offset of that commit's changes in `_state`, or 0 if no state had to
    /// be read.
    pub(super) fn enter_span(
        &mut self,
        analysis: &LaneAnalysis,
        span: &AttemptSpan,
    ) -> Result<Offset> {
        let job = self.job;
        let mut state_offset = Offset::ZERO;
        // A version with tables needs the offset even if the state was empty, to find the rows of later commits.
        if span.had_state || job.has_tables() {
            let (csn, time) = span.state_before;
            state_offset = self.load_state_before(csn, time)?;
        } else {
            for runner in self.runners() {
                runner.replace_state(scratch_state(&job.db));
            }
        }

        if let Some(point) = &analysis.plan.restart {
            let mut insertions = None;
            for runner in self.runners() {
                insertions = restart::restore(job, point, runner)?;
            }
            if let Some(progress) = insertions {
                self.events.restore_insertions(analysis, progress)?;
            }
        }
        self.events.history = HistoryReader::new(job, span.decisions_offset, state_offset);
        Ok(state_offset)
    }

    /// Gives each version its own copy of the lane's state before the commit `csn`, which was made
    /// at `time`. Returns the offset of that commit's changes in `_state`.
    fn load_state_before(&mut self, csn: Csn, time: Timestamp) -> Result<Offset> {
        let Self { job, id, .. } = *self;
        let mut state_offset = Offset::ZERO;
        for runner in self.runners() {
            let (state, offset) = job.state_before(id, csn, time)?;
            runner.replace_state(state);
            state_offset = offset;
        }
        self.events.passed = csn;
        Ok(state_offset)
    }

    /// Iterates over the runner of the replayed version, and then the runner of the baseline.
    fn runners(&mut self) -> impl Iterator<Item = &mut Runner> {
        once(&mut self.runner).chain(&mut self.baseline)
    }

    /// Replays the events of a period, up to the end of the analyzed history or the next restart
    /// point.
    pub(super) fn replay_period(
        &mut self,
        analysis: &LaneAnalysis,
        period: ReplayPeriod,
    ) -> Result<()> {
        loop {
            let steps = Arc::new(self.read_steps(analysis, period)?);
            for runner in self.runners() {
                runner.feed(Arc::clone(&steps));
            }
            if steps.is_empty() {
                return Ok(());
            }
            for (index, step) in steps.iter().enumerate() {
                self.replay_step(analysis, index, step)?;
            }
        }
    }

    /// Reads as many steps as the runners may get at once. Returns an empty list at the end of the
    /// period.
    fn read_steps(&mut self, analysis: &LaneAnalysis, period: ReplayPeriod) -> Result<Vec<Step>> {
        let mut steps = Vec::with_capacity(REPLAY_STEPS_MAX);
        let mut memory = StepsMemory::default();
        while steps.len() < REPLAY_STEPS_MAX
            && memory.bytes < REPLAY_CHANGES_BYTES
            && let Some(step) = self.events.next(analysis, period)?
        {
            if self.is_unnecessary_after_restart(&step) {
                continue;
            }
            memory.add(&step.event);
            // `report_vanished_timers` may change the state, so the runners must not get ahead of it.
            let must_be_last =
                matches!(step.event, Event::Advance { .. }) && !analysis.amendments.is_empty();
            steps.push(step);
            if must_be_last {
                break;
            }
        }
        Ok(steps)
    }

    /// Whether a step can be skipped, because its outcome was reported before a restart and later
    /// steps cannot depend on it.
    fn is_unnecessary_after_restart(&self, step: &Step) -> bool {
        matches!(&step.event, Event::Attempt(attempt) if !attempt.continues)
            && !self.progress.has_state
            && step.position < self.progress.position
    }

    /// Runs the step with this index, and reports its outcomes: first those of the new timers that
    /// fire in it, and then its own.
    fn replay_step(&mut self, analysis: &LaneAnalysis, index: usize, step: &Step) -> Result<()> {
        let mut position = step.position;
        self.passed = step.passed;
        while let Some(timer) = self.next_new_timer(index)? {
            let outcomes = self.take_outcomes(index, Some(&timer));
            let key = new_timer_key(&step.event, &timer);
            // An earlier repair may have fired the same timer.
            let amendment = match &key {
                Some(key) => analysis.amendments.remove(key.parts())?,
                None => None,
            };
            if self.pass_outcome(&mut position) && step.selects_timers {
                let effective = amendment.map(EffectiveOutcome::from).unwrap_or_default();
                let target =
                    AmendmentTarget { key: key.unwrap_or_default(), effective: &effective };
                let is_recorded = position.period == ReplayPeriod::Recorded;
                let subject = Subject::NewTimer(ReplayTimer::from(&timer));
                if !self.is_erased(subject.key())
                    && let (Some(findings), Some(replayed)) =
                        (&mut self.findings, &outcomes.replayed)
                {
                    findings.add_unanswered(replayed.unanswered_host.as_deref());
                }
                self.report(&subject, is_recorded.then_some(target), outcomes)?;
            }
        }

        match &step.event {
            Event::Attempt(attempt) => {
                let outcomes = self.take_outcomes(index, None);
                if !self.pass_outcome(&mut position) {
                    return Ok(());
                }
                if !self.is_erased(attempt.key()) {
                    let is_timer_absent = self.runner.is_timer_absent(index);
                    if is_timer_absent {
                        self.check_absent_timer(attempt);
                    }
                    if is_timer_absent || self.runner.has_changed_timer(index) {
                        self.note_outdated_timer(attempt)?;
                    }
                }
                self.report_attempt(attempt, outcomes)?;
            }
            Event::Advance { commit: Some(commit), .. } if !analysis.amendments.is_empty() => {
                self.report_vanished_timers(analysis, commit, step, position)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Reports the new timers that an earlier repair fired in a commit, but that no version fires
    /// now. Their amendments are the ones that are still unmatched at the end of the commit.
    fn report_vanished_timers(
        &mut self,
        analysis: &LaneAnalysis,
        commit: &RecordedCommit,
        step: &Step,
        mut position: ReplayPosition,
    ) -> Result<()> {
        for amendment in analysis.amendments.values(&AmendmentKey::new_timers_prefix(commit)) {
            let mut amendment = amendment?;
            let key = amendment.key;
            analysis.amendments.remove(key.parts())?;
            let timer = amendment
                .new_timer
                .take()
                .ok_or_else(|| rejected("an earlier repair has logged a timer without its name"))?;
            let effective = EffectiveOutcome::from(amendment);

            if effective.had_requests {
                self.runner.state().note_requests_sent(&timer.key, &timer.name, timer.at)?;
            }
            if self.pass_outcome(&mut position) && step.selects_timers {
                let target = AmendmentTarget { key, effective: &effective };
                self.report(&Subject::NewTimer(timer), Some(target), Outcomes::default())?;
            }
        }
        Ok(())
    }

    /// Reports the outcomes that an earlier repair inserted, but that this replay does not have:
    /// added records that are retracted now, and timers that fired before an inserted attempt.
    /// Their amendments are the ones that are still unmatched after the whole history.
    pub(super) fn report_vanished_insertions(&mut self, analysis: &LaneAnalysis) -> Result<()> {
        let Some(since) = self.events.inserts_since() else { return Ok(()) };
        if !self.job.record.order.is_open_ended {
            return Ok(());
        }

        let mut position = ReplayPosition {
            period: ReplayPeriod::Recorded,
            time: Timestamp(u64::MAX),
            event: 0,
            outcome: 0,
        };
        let ReplayRecord { deployment, version, .. } = &*self.job.record;
        let has_state = has_state(&*self.job.db.log, *deployment, &version.version.settings);

        for amendment in analysis.amendments.values(&[AmendmentKey::INSERTED]) {
            let mut amendment = amendment?;
            let Some(place) = amendment.place.filter(|place| place.time >= since) else { continue };
            let subject = match (amendment.new_timer.take(), amendment.cause.offset) {
                (Some(timer), _) => Subject::NewTimer(timer),
                (None, offset) => {
                    let record = RecordPosition {
                        partition: amendment.partition,
                        offset: offset.unwrap_or_default(),
                    };
                    match analysis.inputs.get(record)? {
                        Some(corrected) if corrected.content().is_none() => {}
                        // The private state lacks the effect of this record, so a swap would lose that.
                        None if has_state
                            && amendment.outcome.decision.is_some()
                            && self.job.is_repair() =>
                        {
                            let why = "retention has removed a record that a correction had added to its input";
                            return Err(Error::history_gone(why, place.time.plus_ms(1)));
                        }
                        _ => continue,
                    }
                    Subject::RetractedAddition(record, amendment.cause.key.clone())
                }
            };

            // A repair has further rounds, and never resumes from its progress.
            if self.job.is_repair() || self.pass_outcome(&mut position) {
                self.passed = self.job.erased.passed_at(place.time);
                let key = amendment.key;
                let target = AmendmentTarget { key, effective: &EffectiveOutcome::from(amendment) };
                self.report(&subject, Some(target), Outcomes::default())?;
            }
        }
        Ok(())
    }

    /// In a repair, remembers a timer that still awaits a retry or an HTTP response in the lane, so
    /// that the repair's summary counts it. Call this if the replayed version lacks the timer or
    /// has given it another value, since the lane will finish it with its old value.
    fn note_outdated_timer(&mut self, attempt: &Attempt) -> Result<()> {
        match &mut self.findings {
            Some(findings) if attempt.action == Action::Skip(SkipReason::Unsettled) => {
                findings.add_unsettled(attempt.position)
            }
            _ => Ok(()),
        }
    }

    /// Returns the earliest of the new timers that the versions fire next in a step, or `None` if
    /// they fire no further one.
    fn next_new_timer(&mut self, step: usize) -> Result<Option<Timer>> {
        let mut first: Option<Timer> = None;
        for runner in self.runners() {
            if let Some(timer) = runner.next_new_timer(step)?
                && first.as_ref().is_none_or(|first| timer_identity(timer) < timer_identity(first))
            {
                first = Some(timer.clone());
            }
        }
        Ok(first)
    }

    /// Takes each version's outcome for a new timer in a step, or for the step's own attempt if
    /// `new_timer` is `None`.
    fn take_outcomes(&mut self, step: usize, new_timer: Option<&Timer>) -> Outcomes {
        Outcomes {
            replayed: self.runner.take(step, new_timer),
            baseline: self.baseline.as_mut().and_then(|baseline| baseline.take(step, new_timer)),
        }
    }

    /// Advances the progress to the outcome at `position`, and `position` to the step's next
    /// outcome. Returns `false` if the outcome was already reported before a restart.
    fn pass_outcome(&mut self, position: &mut ReplayPosition) -> bool {
        let is_new = *position > self.progress.position;
        self.progress.position = self.progress.position.max(*position);
        position.outcome += 1;
        is_new
    }

    /// Reports the outcomes of an attempt if it is the last one at its record or timer. A skipped
    /// attempt or a withheld record is counted instead of compared.
    fn report_attempt(&mut self, attempt: &Attempt, mut outcomes: Outcomes) -> Result<()> {
        let is_erased = self.is_erased(attempt.key());
        if let Action::Skip(reason) = attempt.action
            && outcomes.replayed.is_none()
            && let Some(recorded) = &attempt.recorded
        {
            return if is_erased { Ok(()) } else { self.report_skipped(attempt, recorded, reason) };
        }
        if attempt.continues || !attempt.is_selected {
            return Ok(());
        }

        if !is_erased && let Some(replayed) = &outcomes.replayed {
            self.report_insertion(attempt, replayed)?;
        }
        if let Some(Insertion { key, added: Some(effective), .. }) = attempt.insertion.as_deref() {
            // An added record never becomes a dead letter.
            for outcome in [&mut outcomes.replayed, &mut outcomes.baseline] {
                outcome.take_if(|outcome| outcome.cause_of_failure().is_some());
            }
            return self.report(
                &Subject::Attempt(attempt),
                Some(AmendmentTarget { key: *key, effective }),
                outcomes,
            );
        }

        let RecordPosition { partition, offset } = attempt.position;
        match self.progress.next.iter_mut().find(|(source, _)| *source == partition) {
            Some((_, next)) => *next = offset.next().max(*next),
            None => self.progress.next.push((partition, offset.next())),
        }
        if !is_erased && let Some(replayed) = &outcomes.replayed {
            if let Some(withhold_reason) = replayed.withhold_reason {
                return self.report_withheld(attempt, withhold_reason, replayed);
            }
            self.report_if_still_failing(attempt, replayed)?;
        }

        // An outcome from before a restart point has not contributed its outputs to the last values
        // of compacted topics. So the records that it wrote there must not be overwritten.
        let is_replayed =
            outcomes.replayed.as_ref().is_none_or(|replayed| replayed.sequence.is_some());
        if let (Some(findings), Some(recorded)) = (&mut self.findings, &attempt.recorded)
            && findings.has_last_values()
            && recorded.decision == Decision::Done
            && is_replayed
        {
            findings.note_replayed_success(&recorded.commit)?;
        }

        let target = attempt.recorded.as_ref().map(|recorded| AmendmentTarget {
            key: AmendmentKey::for_attempt(&recorded.commit, recorded.index),
            effective: &recorded.effective,
        });
        self.report(&Subject::Attempt(attempt), target, outcomes)
    }

    /// In a repair, counts the result of a record's inserted attempt, if it had one. Also counts
    /// any safe HTTP call that has no recorded response, and that only a repair with `--refetch`
    /// would send.
    fn report_insertion(&mut self, attempt: &Attempt, outcome: &ReplayedOutcome) -> Result<()> {
        let Some(findings) = &mut self.findings else { return Ok(()) };
        match outcome.insertion.as_deref() {
            Some(InsertionResult::Kept { is_newly_admitted: true }) => {
                findings.add_admitted(attempt.position)?
            }
            Some(InsertionResult::Discarded { cause, unanswered_host }) => {
                let is_addition = attempt.insertion.is_some();
                // A record that fails in the same way at its recorded attempt would fail anywhere.
                if is_addition || outcome.cause_of_failure().as_ref() != Some(cause) {
                    findings.add_not_inserted(
                        &self.job.db.views,
                        attempt.position,
                        is_addition,
                        cause,
                    );
                }
                findings.add_unanswered(unanswered_host.as_deref());
                return Ok(());
            }
            Some(InsertionResult::Kept { .. }) | None => {}
        }
        findings.add_unanswered(outcome.unanswered_host.as_deref());
        Ok(())
    }

    /// Counts a recorded attempt that was skipped for `reason`. A repair also lists its record, and
    /// remembers whether the state now lacks the record's effect.
    fn report_skipped(
        &mut self,
        attempt: &Attempt,
        recorded: &RecordedDetails,
        reason: SkipReason,
    ) -> Result<()> {
        let is_removed = reason == SkipReason::Removed;
        // The private state lacks whatever this record has changed in the lane.
        let is_omitted =
            is_removed && recorded.effective.outcome.decision.is_some_and(takes_effect);
        if is_omitted {
            self.progress.counts.omitted += 1;
        }
        // Each record counts once, at its last attempt. One that awaits a retry has none, and counts at its first.
        let stands_for_record = match reason {
            SkipReason::Unsettled => attempt.is_first(),
            _ => !attempt.continues,
        };
        // A dry run reports removed records as a period, not one by one.
        let is_counted = !is_removed || self.job.is_repair();
        if stands_for_record && attempt.is_selected && is_counted {
            self.progress.counts.skipped += 1;
        }

        let Some(findings) = &mut self.findings else {
            if is_removed && attempt.is_selected && !recorded.is_redriven {
                self.job.check_retained(self.id.source, attempt.position)?;
            }
            return Ok(());
        };
        if is_omitted {
            let commit_ts = recorded.commit.append_ts;
            findings.omitted = Some(OmittedRecord { position: attempt.position, commit_ts });
        }
        if stands_for_record {
            findings.list_skipped(attempt.position, reason);
            findings.summary.remaining.forgotten_failures +=
                u64::from(is_removed && recorded.is_corrected);
        }
        // The failures of live traffic need no attention: their retries run on the repaired state.
        if reason == SkipReason::Unsettled
            && recorded.commit.decisions.version != self.job.record.version.number
        {
            findings.add_unsettled(attempt.position)?;
        }
        Ok(())
    }

    /// Compares the outcomes of a record or timer, writes its shadow outputs, and commits the
    /// progress if that is due. `target` is its effective outcome, or `None` if it lies before or
    /// after the lane's commits.
    fn report(
        &mut self,
        subject: &Subject<'_>,
        target: Option<AmendmentTarget<'_>>,
        mut outcomes: Outcomes,
    ) -> Result<()> {
        let job = self.job;
        job.throttle()?;
        self.remove_erased_outputs(&mut outcomes);
        if self.is_erased(subject.key()) {
            return self.report_erased(subject, target, outcomes.replayed.as_ref());
        }

        self.check_calls(subject, target, outcomes.replayed.as_ref());
        self.compare(subject, target, &outcomes)?;
        if job.record.mode == ReplayMode::Shadow
            && let Some(replayed) = outcomes.replayed
        {
            self.write_shadow_outputs(subject, replayed)?;
        }
        self.pending.end_outcome();

        // Without a rate, the outcomes of a batch call take no time to report, so one look at the clock suffices.
        let may_be_due = job.record.rate.is_some() || self.runner.is_drained();
        let is_due = may_be_due && self.last_commit_at.elapsed() >= REPLAY_COMMIT_EVERY;
        if is_due || self.pending.is_full(job) {
            self.commit()?;
        }
        Ok(())
    }

    /// Adds an outcome's outputs and dead letter to the next commit, redirected to their shadow
    /// topics. They exist only for comparison, so delays are removed and HTTP requests are dropped.
    fn write_shadow_outputs(
        &mut self,
        subject: &Subject<'_>,
        outcome: ReplayedOutcome,
    ) -> Result<()> {
        let partition_seed = subject.offset().unwrap_or_default().0;
        let dead_letter = outcome.dead_letter.map(|dead_letter| *dead_letter);
        for write in outcome.outputs.into_iter().chain(dead_letter) {
            if !write.is_request() {
                let topic = shadow_topic(&write.topic, self.job.id)?;
                self.pending.push(RecordWrite { topic, deliver_at: None, ..write }, partition_seed);
            }
        }
        Ok(())
    }

    /// Commits the progress as complete, and frees the memory that only a running replay needs.
    pub(super) fn complete(&mut self) -> Result<()> {
        let state = self.runner.state().flush()?;
        self.runner.replace_state(state);
        self.events.shrink();
        self.dead_letter_reader.shrink();
        self.outputs = OutputReader::new(self.job);
        self.progress.is_complete = true;
        self.commit()
    }

    /// Commits the progress together with the pending shadow outputs and examples, unless the
    /// progress is unchanged.
    fn commit(&mut self) -> Result<()> {
        let job = self.job;
        let source = self.id.source;
        let mut states = self.runners().map(Runner::state);
        let has_state = states.any(|state| state.has_changed || state.store.claims.has_new);
        drop(states);
        self.progress.has_state |= has_state;

        let durable = job.progress(source);
        if durable.as_deref() != Some(&self.progress) {
            self.progress.revision += 1;
            let mut pending = std::mem::take(&mut self.pending);
            pending.records.push(ReplaysRecord::Progress(
                job.id,
                source,
                Some(self.progress.clone()),
            ));
            let precondition = revision_precondition(job.id, source, durable.as_deref());
            pending.commit(job, Some(precondition), OnFailure::Reject)?;
            job.note_progress(source, self.progress.position);
        }
        self.last_commit_at = Instant::now();
        Ok(())
    }
}

/// Returns the amendment key of a new timer that fires in an event. Returns `None` unless the event
/// is part of a recorded commit, or is an inserted attempt.
fn new_timer_key(event: &Event, timer: &Timer) -> Option<AmendmentKey> {
    const AFTER_ALL_ATTEMPTS: usize = usize::MAX;
    match event {
        Event::Attempt(Attempt { recorded: Some(recorded), .. }) => {
            Some(AmendmentKey::for_new_timer(&recorded.commit, recorded.index, timer))
        }
        Event::Attempt(Attempt { insertion: Some(insertion), .. }) => {
            Some(insertion.key.for_new_timer_before(timer))
        }
        Event::Advance { commit: Some(commit), .. } => {
            Some(AmendmentKey::for_new_timer(commit, AFTER_ALL_ATTEMPTS, timer))
        }
        _ => None,
    }
}

/// An estimate of the memory that a list of steps holds.
#[derive(Default)]
struct StepsMemory {
    bytes: usize,
    /// The checksums of the record batches whose size is already counted.
    batches: BTreeSet<u32>,
}

impl StepsMemory {
    fn add(&mut self, event: &Event) {
        match event {
            Event::Attempt(Attempt {
                stored: Some(StoredRecord { envelope, record }),
                calls,
                ..
            }) => {
                if let Some(parts) = calls.as_ref().and_then(|calls| calls.recorded_parts()) {
                    self.bytes += parts.values().map(Bytes::len).sum::<usize>();
                }
                // The first record of a batch keeps all of it in memory. The others count too, as it may be compressed.
                let is_new_batch = self.batches.insert(envelope.crc);
                let value_bytes = record.value().map_or(0, <[u8]>::len);
                let batch_bytes = if is_new_batch { envelope.bytes as usize } else { 0 };
                self.bytes += batch_bytes.max(value_bytes);
            }
            Event::Rows(rows) => {
                for (key, value) in rows {
                    self.bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
                }
            }
            Event::Advance { held, .. } => self.bytes += held.len() * size_of::<u64>(),
            Event::Attempt(_) | Event::Reset | Event::Erase(_) => {}
        }
    }
}
