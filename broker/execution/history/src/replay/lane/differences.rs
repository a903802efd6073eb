//! Compares the replayed outcome of a record or timer, the *subject*, with its earlier outcome.
//!
//! The earlier outcome is that of a *baseline* version if the replay has one. Otherwise it is the
//! *effective* outcome: the one that the lane recorded, or that the latest repair gave it. A
//! difference is counted, and may be stored as an *example* for the user. In a repair, it also
//! becomes an *amendment*, which replaces the effective outcome and lists the corrections of its
//! outputs.
//!
//! A *new timer* is one that the replayed version fires although the lane did not. A *pinned* call
//! is an unsafe HTTP call that may have had an effect.

use bytes::Bytes;
use logmill_model::{CorrectionCause, FailureReason, Offset, PartitionId, RecordSource, TopicName};
use logmill_state::internal::{RecordPosition, RecordWrite, ReplaysRecord};
use logmill_wire::{
    Decision, DifferenceKind, ReplayDifference, ReplayOutcome, ReplayTimer, ReplayVerdict,
    SkipReason,
};

use super::{LaneReplay, Outcomes, examples};
use crate::replay::Result;
use crate::replay::amendments::{Amendment, AmendmentKey, OutputsDiff};
use crate::replay::compare::{
    EffectiveOutcome, InsertionResult, Outcome, RecordedDetails, ReplayedOutcome, compare, count,
    count_difference,
};
use crate::replay::destinations::CausePlacement;
use crate::replay::downstream::is_correctable;
use crate::replay::events::{Action, Attempt, input_of};
use crate::replay::history::takes_effect;
use crate::replay::last_values::OutputStatus;
use crate::replay::output_changes::{Cause, CorrectedOutputs, OutputCorrection, correct};
use crate::replay::outputs::RecordedOutput;
use crate::replay::place::LanePlace;

/// The record or timer whose outcomes are compared.
pub(super) enum Subject<'a> {
    /// The last attempt at a record, or at a timer that the lane has fired.
    Attempt(&'a Attempt),
    /// A timer that the lane has not fired, and that therefore has no offset.
    NewTimer(ReplayTimer),
    /// A record that one correction has added and a later one has retracted: its position and its
    /// record key.
    RetractedAddition(RecordPosition, Option<Bytes>),
}

/// The effective outcome of a subject, and the key under which a repair would store an amendment to
/// it.
#[derive(Clone, Copy)]
pub(super) struct AmendmentTarget<'a> {
    pub(super) key: AmendmentKey,
    pub(super) effective: &'a EffectiveOutcome,
}

/// The earlier outcome that a replayed outcome is compared with.
#[derive(Clone, Copy)]
enum Before<'a> {
    Effective(AmendmentTarget<'a>),
    /// The outcome in the baseline version, or `None` if that version has not fired the timer.
    Baseline(Option<&'a ReplayedOutcome>),
}

impl Subject<'_> {
    fn attempt(&self) -> Option<&Attempt> {
        match self {
            Self::Attempt(attempt) => Some(attempt),
            Self::NewTimer(_) | Self::RetractedAddition(..) => None,
        }
    }

    fn recorded(&self) -> Option<&RecordedDetails> {
        self.attempt()?.recorded.as_ref()
    }

    /// Returns the position of the subject's record, or `None` for a new timer.
    fn position(&self) -> Option<RecordPosition> {
        match self {
            Self::Attempt(attempt) => Some(attempt.position),
            Self::RetractedAddition(position, _) => Some(*position),
            Self::NewTimer(_) => None,
        }
    }

    pub(super) fn offset(&self) -> Option<Offset> {
        Some(self.position()?.offset)
    }

    /// Converts a decision about the subject into the verdict that the user sees. Without a
    /// decision, a timer is "not fired" and a record is "absent".
    fn verdict(&self, decision: Option<Decision>) -> ReplayVerdict {
        match decision {
            Some(decision) => decision.into(),
            None if self.is_timer() => ReplayVerdict::NOT_FIRED,
            None => ReplayVerdict::ABSENT,
        }
    }

    /// Returns the place in the lane's history at which a replayed outcome takes effect, or `None`
    /// if that is the subject's last recorded attempt.
    fn place_of(&self, replayed: &ReplayedOutcome) -> Option<LanePlace> {
        let place = replayed.place.lane;
        let is_at_recorded_place = self.recorded().is_some_and(|recorded| recorded.place == place);
        if is_at_recorded_place { None } else { Some(place) }
    }

    pub(super) fn key(&self) -> Option<&[u8]> {
        match self {
            Self::Attempt(attempt) => attempt.key(),
            Self::NewTimer(timer) => Some(&timer.key),
            Self::RetractedAddition(_, key) => key.as_deref(),
        }
    }

    /// Returns the number of recorded attempts that failed before a successful retry. A replay
    /// counts these as they were, instead of repeating them.
    fn kept_retries(&self) -> u64 {
        match self.attempt().zip(self.recorded()) {
            Some((attempt, recorded)) if takes_effect(recorded.decision) => {
                u64::from(attempt.number.saturating_sub(1))
            }
            _ => 0,
        }
    }

    fn is_timer(&self) -> bool {
        match self {
            Self::Attempt(attempt) => attempt.timer.is_some(),
            Self::NewTimer(_) => true,
            Self::RetractedAddition(..) => false,
        }
    }

    fn to_timer(&self) -> Option<ReplayTimer> {
        match self {
            Self::Attempt(attempt) => attempt.timer.as_deref().map(ReplayTimer::from),
            Self::NewTimer(timer) => Some(timer.clone()),
            Self::RetractedAddition(..) => None,
        }
    }
}

impl Before<'_> {
    fn outcome(self) -> Outcome {
        match self {
            Self::Effective(target) => target.effective.outcome,
            Self::Baseline(baseline) => baseline.map_or(Outcome::NOT_FIRED, Outcome::from),
        }
    }
}

impl LaneReplay<'_> {
    /// Counts a subject's replayed outcome, and compares it with the baseline's outcome if there is
    /// a baseline, and otherwise with the effective outcome in `target`.
    pub(super) fn compare(
        &mut self,
        subject: &Subject<'_>,
        target: Option<AmendmentTarget<'_>>,
        outcomes: &Outcomes,
    ) -> Result<()> {
        let replayed = outcomes.replayed.as_ref();
        if let Some(replayed) = replayed {
            let retries = replayed.failures.len() - usize::from(replayed.dead_letter.is_some());
            count(
                &mut self.progress.counts,
                replayed.decision,
                retries as u64 + subject.kept_retries(),
            );
        }

        let before = match (&self.baseline, &outcomes.baseline) {
            (None, _) => target.map(Before::Effective),
            // The baseline does not read this record's topic.
            (Some(_), None) if !subject.is_timer() && replayed.is_some() => None,
            (Some(_), baseline) => Some(Before::Baseline(baseline.as_ref())),
        };
        let Some(before) = before else {
            self.progress.counts.not_compared += 1;
            return Ok(());
        };

        if let (Some(findings), Some(replayed)) = (&mut self.findings, replayed) {
            findings.summary.remaining.late_records += u64::from(replayed.is_late);
            if findings.has_last_values() {
                let is_unchanged = compare(&before.outcome(), &replayed.into()).is_none();
                findings.add_last_values(replayed, is_unchanged.then_some(OutputStatus::Kept))?;
            }
        }
        self.report_if_different(subject, before, replayed)
    }

    /// In a repair, checks a subject's replayed HTTP calls against those that the lane has sent. A
    /// call that would have to be made or undone in the past is a conflict, which rejects the
    /// repair. A pinned call that has merely changed is listed in the preview.
    pub(super) fn check_calls(
        &mut self,
        subject: &Subject<'_>,
        target: Option<AmendmentTarget<'_>>,
        replayed: Option<&ReplayedOutcome>,
    ) {
        if !self.job.is_repair() {
            return;
        }
        let Some(target) = target else { return };
        let had_pinned_call = subject.recorded().is_some_and(|recorded| recorded.has_pinned_call);
        let took_effect = target.effective.outcome.decision.is_some_and(takes_effect);
        let final_failure = replayed.and_then(ReplayedOutcome::final_failure);

        let insertion = replayed.and_then(|replayed| replayed.insertion.as_deref());
        let was_inserted = matches!(insertion, Some(InsertionResult::Kept { .. }));

        // A state that forgot a real call could repeat it.
        let conflict = match final_failure {
            Some(failure) if failure.reason == FailureReason::UnrecordedCall => {
                Some(failure.detail.clone())
            }
            Some(failure) if had_pinned_call && took_effect => {
                Some(format!("has sent an unsafe call, but fails now ({failure})"))
            }
            None if had_pinned_call && replayed.is_none() && subject.is_timer() => {
                Some("has sent an unsafe call, but no longer fires then".to_owned())
            }
            None if had_pinned_call && replayed.is_none() => {
                Some("has sent an unsafe call, but a correction retracts it".to_owned())
            }
            None if had_pinned_call && was_inserted => {
                Some("has sent an unsafe call, but no longer does in its right place".to_owned())
            }
            _ => None,
        };
        let changed = replayed.and_then(|replayed| replayed.changed_call.as_ref());
        if conflict.is_none() && changed.is_none() {
            return;
        }

        let cause = self.cause(subject);
        let inserted_ts = replayed.map(|replayed| replayed.place.lane.time);
        let handled_ts = target.key.commit_time().or(inserted_ts).unwrap_or_default();
        let findings = self.findings.as_mut().expect("the replay of a repair has findings");
        if let Some(conflict) = conflict {
            findings.call_conflicts.add(format!("{cause} {conflict}"), handled_ts);
        } else if let Some(changed) = changed {
            findings.summary.add_changed_call(format!("{cause}: {changed}"));
        }
    }

    /// In a repair, reports a conflict for a skipped timer that the version does not have, but
    /// whose unsafe call has been or may yet be sent. The version could set the same timer for
    /// another time, which would repeat the call with a new idempotency key.
    pub(super) fn check_absent_timer(&mut self, attempt: &Attempt) {
        let (Action::Skip(reason), Some(recorded)) = (&attempt.action, &attempt.recorded) else {
            return;
        };
        let may_call = !self.job.settings().http().hosts.is_empty();
        let conflict = if recorded.has_pinned_call {
            "has sent an unsafe call, but no longer fires then"
        } else if *reason == SkipReason::Unsettled && may_call {
            "may yet make a call, but no longer fires then; wait for its outcome"
        } else {
            return;
        };

        let cause = self.cause(&Subject::Attempt(attempt));
        if let Some(findings) = &mut self.findings {
            findings.call_conflicts.add(format!("{cause} {conflict}"), recorded.commit.append_ts);
        }
    }

    /// Returns the description by which corrections and messages name a subject.
    fn cause(&self, subject: &Subject<'_>) -> CorrectionCause {
        let (topic, partition) = self.source_of(subject);
        CorrectionCause {
            topic: topic.to_string(),
            partition: partition.index,
            offset: subject.offset(),
            key: subject.key().map(Bytes::copy_from_slice),
            timer: subject.to_timer().map(|timer| (timer.name, timer.at)),
        }
    }

    /// Compares a subject's replayed outcome with the earlier one. Counts a difference, stores it
    /// as an example if there is room, and in a repair amends the outcome. `replayed` is `None` if
    /// the version has no outcome for the subject.
    fn report_if_different(
        &mut self,
        subject: &Subject<'_>,
        before: Before<'_>,
        replayed: Option<&ReplayedOutcome>,
    ) -> Result<()> {
        let old = before.outcome();
        let new = replayed.map_or(Outcome::NOT_FIRED, Outcome::from);
        let Some(outputs_change) = compare(&old, &new) else {
            return match (before, replayed) {
                (Before::Effective(target), Some(replayed)) => {
                    self.amend_if_misplaced(subject, target, replayed)
                }
                _ => Ok(()),
            };
        };
        if let Some(replayed) = replayed
            && self.differs_only_in_erased(subject, before, replayed)?
        {
            if self.has_later_stage() {
                self.count_uncorrected();
            }
            return Ok(());
        }

        let old_verdict = subject.verdict(old.decision);
        let new_verdict = subject.verdict(new.decision);

        let (topic, partition) = self.source_of(subject);
        let counts = &mut self.progress.counts;
        let example_number =
            subject.offset().unwrap_or(Offset(ReplaysRecord::NEW_TIMERS.0 + counts.differences));
        let record = subject.offset().map(|offset| RecordSource {
            topic: topic.to_string(),
            partition: partition.index,
            offset,
        });
        count_difference(counts, old_verdict, new_verdict, outputs_change, record);

        let kind = DifferenceKind::new(old.decision, new.decision, outputs_change);
        let is_example = self.job.examples.admit(kind);
        if !is_example && !self.job.is_repair() {
            return Ok(());
        }
        let old_outputs = match before {
            Before::Effective(target) => self.read_effective_outputs(subject, target.effective)?,
            Before::Baseline(_) => Vec::new(),
        };

        if is_example {
            let shown_before = match before {
                Before::Effective(_) => examples::from_recorded(old, &old_outputs),
                Before::Baseline(baseline) => examples::from_replayed(baseline),
            };
            let mut example =
                self.to_example(subject, shown_before, examples::from_replayed(replayed));
            example.before.verdict = old_verdict;
            example.after.verdict = new_verdict;
            self.keep_example(partition, example_number, example);
        }
        if let Before::Effective(target) = before
            && self.job.is_repair()
        {
            self.amend(subject, target, old_outputs, replayed)?;
        }
        Ok(())
    }

    /// In a repair, amends an outcome although its outputs have the recorded hash. That is
    /// necessary if the outputs now belong at another place in their topic, or if a correction has
    /// changed the create time that they inherit from the subject's record.
    fn amend_if_misplaced(
        &mut self,
        subject: &Subject<'_>,
        target: AmendmentTarget<'_>,
        replayed: &ReplayedOutcome,
    ) -> Result<()> {
        if replayed.outputs.is_empty() || !self.job.is_repair() {
            return Ok(());
        }
        let is_corrected = subject.recorded().is_none_or(|recorded| recorded.is_corrected);
        if !is_corrected && subject.place_of(replayed) == target.effective.place {
            return Ok(());
        }
        let old_outputs = self.read_effective_outputs(subject, target.effective)?;
        self.amend(subject, target, old_outputs, Some(replayed))
    }

    /// Returns the topic and partition of a subject's record. For a timer, that is the lane's
    /// timers partition.
    fn source_of(&self, subject: &Subject<'_>) -> (TopicName, PartitionId) {
        let partition = subject.position().map_or(self.id.source, |position| position.partition);
        let consumer = &self.runner.consumer;
        let input = input_of(consumer, partition).unwrap_or_default();
        (consumer.inputs[input].topic.clone(), partition)
    }

    /// Returns the outputs of a subject's effective outcome: those that the latest repair gave it,
    /// or else those that the lane wrote. Omits those with erased keys.
    pub(super) fn read_effective_outputs(
        &mut self,
        subject: &Subject<'_>,
        effective: &EffectiveOutcome,
    ) -> Result<Vec<RecordedOutput>> {
        if effective.outcome.outputs == 0 {
            return Ok(Vec::new());
        }
        let outputs = match (&effective.corrected, subject.recorded()) {
            (Some(corrected), _) => corrected.clone(),
            (None, Some(recorded)) => self.outputs.outputs(&recorded.commit, recorded.index)?,
            (None, None) => Vec::new(),
        };
        Ok(self.without_erased(outputs))
    }

    /// Whether a subject's outcomes have the same decision, and differ only in outputs that are
    /// left out because their keys are erased.
    fn differs_only_in_erased(
        &mut self,
        subject: &Subject<'_>,
        before: Before<'_>,
        replayed: &ReplayedOutcome,
    ) -> Result<bool> {
        let old = before.outcome();
        if self.job.erased.ahead(self.passed).is_empty() || old.decision != Some(replayed.decision)
        {
            return Ok(false);
        }

        let old_outputs = match before {
            Before::Effective(target) => self.read_effective_outputs(subject, target.effective)?,
            Before::Baseline(baseline) => {
                let outputs = baseline.into_iter().flat_map(|baseline| &baseline.outputs);
                outputs.cloned().map(RecordedOutput::from).collect()
            }
        };
        let has_erased = old_outputs.len() < old.outputs as usize
            || replayed.outputs.len() < replayed.output_count as usize;
        Ok(has_erased && OutputsDiff::new(old_outputs, &replayed.outputs).is_empty())
    }

    fn to_example(
        &self,
        subject: &Subject<'_>,
        mut before: ReplayOutcome,
        mut after: ReplayOutcome,
    ) -> ReplayDifference {
        examples::hide_equal_times(&mut before.outputs, &mut after.outputs);
        let (topic, partition) = self.source_of(subject);
        ReplayDifference {
            topic,
            partition: partition.index,
            offset: subject.offset(),
            timer: subject.to_timer(),
            on_current_state: false,
            before,
            after,
        }
    }

    /// Adds an example of a difference to the next commit. The replay's [limit on
    /// examples](crate::replay::job::ExampleBudget::admit) must have allowed it. `partition` and
    /// `number` identify it within the replay.
    pub(super) fn keep_example(
        &mut self,
        partition: PartitionId,
        number: Offset,
        example: ReplayDifference,
    ) {
        self.job.examples.charge(&example);
        let example = Some(Box::new(example));
        self.pending.records.push(ReplaysRecord::Difference(
            self.job.id,
            partition,
            number,
            example,
        ));
    }

    /// Builds the amendment that replaces a subject's effective outcome with the `replayed` one,
    /// and adds it to those that the repair will log. `old_outputs` are the outputs of the
    /// effective outcome. Does nothing if neither the outcome nor any output changes.
    fn amend(
        &mut self,
        subject: &Subject<'_>,
        target: AmendmentTarget<'_>,
        old_outputs: Vec<RecordedOutput>,
        replayed: Option<&ReplayedOutcome>,
    ) -> Result<()> {
        let AmendmentTarget { key, effective } = target;
        let (_, partition) = self.source_of(subject);
        let cause = self.cause(subject);
        let outcome = replayed.map_or(Outcome::NOT_FIRED, Outcome::from);

        let topics = &self.job.record.outputs;
        let new_outputs = replayed.map_or(&[][..], |replayed| &replayed.outputs);
        let (new_correctable, new_others): (Vec<_>, Vec<_>) =
            new_outputs.iter().partition(|write| is_correctable(topics, write));
        let (old_correctable, old_others) =
            old_outputs.into_iter().partition(|output| output.is_correctable(topics));
        let old = CorrectedOutputs {
            current: old_correctable,
            retracted: self.without_erased(effective.retracted.clone()),
        };
        let (outputs, corrections) =
            self.correct_outputs(subject, key, old, &new_correctable, replayed)?;
        if corrections.is_empty() && compare(&effective.outcome, &outcome).is_none() {
            return Ok(());
        }
        let others = OutputsDiff::new(old_others, new_others);

        let were_requests_sent = replayed.is_some_and(|replayed| replayed.were_requests_sent);
        let cursor = self.job.db.views.cursor(self.job.lane(partition));
        let was_processed_again = match (cursor, key.commit_time()) {
            (Some(cursor), Some(time)) => cursor.record.is_reset_since(time, subject.offset()),
            _ => false,
        };
        let delayed = others.added.iter().filter(|write| write.deliver_at.is_some());
        let schedule_ids = delayed.map(|_| self.job.db.schedule_ids.next()).collect();

        let amendment = Amendment {
            key,
            cause,
            partition,
            new_timer: match subject {
                Subject::NewTimer(timer) => Some(timer.clone()),
                Subject::Attempt(_) | Subject::RetractedAddition(..) => None,
            },
            replaced: effective.outcome.decision,
            outcome,
            had_requests: effective.had_requests || were_requests_sent,
            was_processed_again,
            is_edited: subject.attempt().is_some_and(|attempt| attempt.is_edited),
            place: replayed.and_then(|replayed| subject.place_of(replayed)),
            outputs,
            corrections,
            others,
            schedule_ids,
            dead_letter: replayed.and_then(|replayed| replayed.dead_letter.clone()),
        };
        let open_dead_letter = subject.recorded().and_then(|recorded| recorded.open_dead_letter);
        let last_failure = replayed.and_then(ReplayedOutcome::last_failure);
        let findings = self.findings.as_mut().expect("the replay of a repair has findings");
        findings.add(amendment, open_dead_letter, last_failure)
    }

    /// Derives the corrections that turn a subject's `old` outputs into the `new` ones. Returns the
    /// resulting outputs, and the corrections. `key` is the key of the subject's amendment.
    fn correct_outputs(
        &mut self,
        subject: &Subject<'_>,
        key: AmendmentKey,
        old: CorrectedOutputs,
        new: &[&RecordWrite],
        replayed: Option<&ReplayedOutcome>,
    ) -> Result<(CorrectedOutputs, Vec<OutputCorrection>)> {
        let place = replayed.map(|replayed| replayed.place).unwrap_or_default();
        let cause = Cause {
            repair: self.job.id.0,
            identity: key.identity(self.id),
            place: place.lane,
            has_moved: replayed.is_some_and(|replayed| subject.place_of(replayed).is_some()),
        };
        let findings = self.findings.as_ref().expect("the replay of a repair has findings");
        let mut placement = CausePlacement {
            job: self.job,
            destinations: &findings.shared.destinations,
            counts: &mut self.written,
            place,
            partition_seed: subject.offset().unwrap_or_default().0,
        };
        correct(&cause, old, new, &mut placement)
    }
}
