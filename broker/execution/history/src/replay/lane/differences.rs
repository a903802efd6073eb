//! Compares the replayed outcome of a record or timer with its earlier one. A difference is counted, may be kept as an
//! example, and in a repair becomes an amendment.

use bytes::Bytes;
use logmill_model::{CorrectionCause, FailureReason, Offset, PartitionId, RecordSource, TopicName};
use logmill_state::internal::ReplaysRecord;
use logmill_wire::{DifferenceKind, ReplayDifference, ReplayOutcome, ReplayTimer, SkipReason};

use super::{LaneReplay, Outcomes, examples};
use crate::replay::Result;
use crate::replay::amendments::{Amendment, AmendmentKey, OutputsDiff};
use crate::replay::compare::{
    EffectiveOutcome, OriginalAttempt, Outcome, ReplayedOutcome, compare, count, count_difference,
};
use crate::replay::events::{Action, Attempt, input_of};
use crate::replay::history::takes_effect;
use crate::replay::last_values::Presence;
use crate::replay::outputs::RecordedOutput;

/// The record or timer whose outcomes are compared.
pub(super) enum Subject<'a> {
    /// The last attempt at a record, or at a timer that the lane has fired.
    Attempt(&'a Attempt),
    /// A timer that the lane has not fired, and that therefore has no offset.
    NewTimer(ReplayTimer),
}

/// The outcome that a subject has today, and the key under which a repair would amend it.
#[derive(Clone, Copy)]
pub(super) struct Current<'a> {
    pub(super) key: AmendmentKey,
    pub(super) effective: &'a EffectiveOutcome,
}

/// What a replayed outcome is compared with.
#[derive(Clone, Copy)]
enum Before<'a> {
    Current(Current<'a>),
    /// The outcome in the baseline version; `None` if that has not fired the timer.
    Baseline(Option<&'a ReplayedOutcome>),
}

impl Subject<'_> {
    fn attempt(&self) -> Option<&Attempt> {
        match self {
            Self::Attempt(attempt) => Some(attempt),
            Self::NewTimer(_) => None,
        }
    }

    fn original(&self) -> Option<&OriginalAttempt> {
        self.attempt()?.recorded.as_ref()
    }

    pub(super) fn offset(&self) -> Option<Offset> {
        Some(self.attempt()?.position.offset)
    }

    fn key(&self) -> Option<&[u8]> {
        match self {
            Self::Attempt(attempt) => attempt.key(),
            Self::NewTimer(timer) => Some(&timer.key),
        }
    }

    /// The failed attempts before a successful retry. A replay keeps these as they were, instead of repeating them.
    fn kept_retries(&self) -> u64 {
        match self.attempt().zip(self.original()) {
            Some((attempt, original)) if takes_effect(original.decision) => {
                u64::from(attempt.number.saturating_sub(1))
            }
            _ => 0,
        }
    }

    fn is_timer(&self) -> bool {
        self.attempt().is_none_or(|attempt| attempt.timer.is_some())
    }

    fn to_timer(&self) -> Option<ReplayTimer> {
        match self {
            Self::Attempt(attempt) => attempt.timer.as_deref().map(ReplayTimer::from),
            Self::NewTimer(timer) => Some(timer.clone()),
        }
    }
}

impl Before<'_> {
    fn outcome(self) -> Outcome {
        match self {
            Self::Current(current) => current.effective.outcome,
            Self::Baseline(baseline) => baseline.map_or(Outcome::NOT_FIRED, Outcome::from),
        }
    }
}

impl LaneReplay<'_> {
    /// Counts a replayed outcome, and compares it with the baseline's if there is a baseline, and else with the
    /// `current` one.
    pub(super) fn compare(
        &mut self,
        subject: &Subject<'_>,
        current: Option<Current<'_>>,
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
            (None, _) => current.map(Before::Current),
            // The baseline does not read this record's topic.
            (Some(_), None) if !subject.is_timer() => None,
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
                findings.add_last_values(replayed, is_unchanged.then_some(Presence::Kept))?;
            }
        }
        self.report_if_different(subject, before, replayed)
    }

    /// In a repair, notes an outcome whose HTTP calls differ from those that the lane has sent.
    pub(super) fn check_calls(
        &mut self,
        subject: &Subject<'_>,
        current: Option<Current<'_>>,
        replayed: Option<&ReplayedOutcome>,
    ) {
        if !self.job.is_repair() {
            return;
        }
        let Some(current) = current else { return };
        let had_pinned_call = subject.original().is_some_and(|original| original.has_pinned_call);
        let took_effect = current.effective.outcome.decision.is_some_and(takes_effect);
        let final_failure = replayed
            .filter(|replayed| replayed.dead_letter.is_some())
            .and_then(|replayed| replayed.failures.last());

        // A state that forgot a real call could repeat it.
        let conflict = match final_failure {
            Some((failure, _)) if failure.reason == FailureReason::UnrecordedCall => {
                Some(failure.detail.clone())
            }
            Some((failure, _)) if had_pinned_call && took_effect => {
                Some(format!("has sent an unsafe call, but fails now ({failure})"))
            }
            None if had_pinned_call && replayed.is_none() => {
                Some("has sent an unsafe call, but no longer fires then".to_owned())
            }
            _ => None,
        };
        let changed = replayed.and_then(|replayed| replayed.changed_call.as_ref());
        if conflict.is_none() && changed.is_none() {
            return;
        }

        let cause = self.cause(subject);
        let findings = self.findings.as_mut().expect("the replay of a repair has findings");
        if let Some(conflict) = conflict {
            findings.call_conflicts.add(format!("{cause} {conflict}"), current.key.commit_time());
        } else if let Some(changed) = changed {
            findings.summary.add_changed_call(format!("{cause}: {changed}"));
        }
    }

    /// In a repair, notes a skipped timer that the version does not have, but whose unsafe call has been or may yet be sent. The
    /// version could set the same timer for another time, and that one would repeat the call with a new idempotency key.
    pub(super) fn check_absent_timer(&mut self, attempt: &Attempt) {
        let (Action::Skip(reason), Some(original)) = (&attempt.action, &attempt.recorded) else {
            return;
        };
        let may_call = !self.job.record.version.version.settings.http().hosts.is_empty();
        let conflict = if original.has_pinned_call {
            "has sent an unsafe call, but no longer fires then"
        } else if *reason == SkipReason::Unsettled && may_call {
            "may yet make a call, but no longer fires then; wait for its outcome"
        } else {
            return;
        };

        let cause = self.cause(&Subject::Attempt(attempt));
        if let Some(findings) = &mut self.findings {
            findings.call_conflicts.add(format!("{cause} {conflict}"), original.commit.append_ts);
        }
    }

    /// Names a subject in corrections and messages.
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

    fn report_if_different(
        &mut self,
        subject: &Subject<'_>,
        before: Before<'_>,
        replayed: Option<&ReplayedOutcome>,
    ) -> Result<()> {
        let old = before.outcome();
        let new = replayed.map_or(Outcome::NOT_FIRED, Outcome::from);
        let Some(outputs_change) = compare(&old, &new) else { return Ok(()) };

        let (topic, partition) = self.source_of(subject);
        let counts = &mut self.progress.counts;
        let example_number =
            subject.offset().unwrap_or(Offset(ReplaysRecord::NEW_TIMERS.0 + counts.differences));
        let record = subject.offset().map(|offset| RecordSource {
            topic: topic.to_string(),
            partition: partition.index,
            offset,
        });
        count_difference(counts, old.decision, new.decision, outputs_change, record);

        let kind = DifferenceKind::new(old.decision, new.decision, outputs_change);
        let is_example = self.job.examples.admit(kind);
        if !is_example && !self.job.is_repair() {
            return Ok(());
        }
        let old_outputs = match before {
            Before::Current(current) => self.read_current_outputs(subject, current.effective)?,
            Before::Baseline(_) => Vec::new(),
        };

        if is_example {
            let shown_before = match before {
                Before::Current(_) => examples::from_recorded(old, &old_outputs),
                Before::Baseline(baseline) => examples::from_replayed(baseline),
            };
            let example = self.to_example(subject, shown_before, examples::from_replayed(replayed));
            self.keep_example(partition, example_number, example);
        }
        if let Before::Current(current) = before
            && self.job.is_repair()
        {
            self.amend(subject, current, old_outputs, replayed)?;
        }
        Ok(())
    }

    /// The topic and partition of a record, or the lane's timers partition for a timer.
    fn source_of(&self, subject: &Subject<'_>) -> (TopicName, PartitionId) {
        let partition =
            subject.attempt().map_or(self.id.source, |attempt| attempt.position.partition);
        let consumer = &self.runner.consumer;
        let input = input_of(consumer, partition).unwrap_or_default();
        (consumer.inputs[input].topic.clone(), partition)
    }

    /// The outputs that a subject has today: those of the last repair that has changed it, or else the lane's.
    fn read_current_outputs(
        &mut self,
        subject: &Subject<'_>,
        effective: &EffectiveOutcome,
    ) -> Result<Vec<RecordedOutput>> {
        if effective.outcome.outputs == 0 {
            return Ok(Vec::new());
        }
        match (&effective.corrected, subject.original()) {
            (Some(corrected), _) => Ok(corrected.clone()),
            (None, Some(original)) => self.outputs.outputs(&original.commit, original.index),
            (None, None) => Ok(Vec::new()),
        }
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

    /// Adds an [admitted](crate::replay::job::ExampleBudget::admit) example to the next commit. The partition and the
    /// number identify it within the replay.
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

    /// Adds the amendment that replaces a subject's `current` outcome, which has `old_outputs`, to the findings.
    fn amend(
        &mut self,
        subject: &Subject<'_>,
        current: Current<'_>,
        old_outputs: Vec<RecordedOutput>,
        replayed: Option<&ReplayedOutcome>,
    ) -> Result<()> {
        let Current { key, effective } = current;
        let (_, partition) = self.source_of(subject);
        let cause = self.cause(subject);
        let new_outputs = replayed.map_or(&[][..], |replayed| &replayed.outputs);
        let OutputsDiff { kept, retracted, added } = OutputsDiff::new(old_outputs, new_outputs);

        let were_requests_sent = replayed.is_some_and(|replayed| replayed.were_requests_sent);
        let cursor = self.job.db.views.cursor(self.job.lane(partition));
        let was_processed_again = cursor.is_some_and(|cursor| {
            cursor.record.is_reset_since(key.commit_time(), subject.offset())
        });
        let delayed = added.iter().filter(|write| write.deliver_at.is_some());
        let schedule_ids = delayed.map(|_| self.job.db.schedule_ids.next()).collect();

        let amendment = Amendment {
            key,
            cause,
            partition,
            new_timer: match subject {
                Subject::NewTimer(timer) => Some(timer.clone()),
                Subject::Attempt(_) => None,
            },
            replaced: effective.outcome.decision,
            outcome: replayed.map_or(Outcome::NOT_FIRED, Outcome::from),
            had_requests: effective.had_requests || were_requests_sent,
            was_processed_again,
            is_edited: subject.attempt().is_some_and(|attempt| attempt.is_edited),
            retracted,
            kept,
            added,
            schedule_ids,
            dead_letter: replayed.and_then(|replayed| replayed.dead_letter.clone()),
        };
        let open_letter = subject.original().and_then(|original| original.open_letter);
        let last_failure = replayed.and_then(|replayed| replayed.failures.last());
        let findings = self.findings.as_mut().expect("the replay of a repair has findings");
        findings.add(amendment, open_letter, last_failure.map(|(failure, _)| failure))
    }
}
