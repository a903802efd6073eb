//! Keeps erased keys out of what the replay of a lane reports and writes.
//! [`ErasedHistory`](crate::replay::erased::ErasedHistory) has the rules.

use logmill_state::internal::RecordWrite;

use super::differences::{AmendmentTarget, Subject};
use super::{LaneReplay, Outcomes};
use crate::replay::Result;
use crate::replay::amendments::OutputsDiff;
use crate::replay::compare::{Outcome, ReplayedOutcome, compare};
use crate::replay::downstream::is_last_value;
use crate::replay::history::{is_dead_letter, takes_effect};
use crate::replay::last_values::OutputStatus;
use crate::replay::outputs::RecordedOutput;

impl LaneReplay<'_> {
    /// Whether the records and timers with this key are erased, at the step that is being reported.
    pub(super) fn is_erased(&self, key: Option<&[u8]>) -> bool {
        self.job.erased.erases_cause(key, self.passed)
    }

    /// Removes the outputs with erased keys from the outcomes of a step. Their counts and hashes stay,
    /// since they are compared with the recorded ones.
    pub(super) fn remove_erased_outputs(&self, outcomes: &mut Outcomes) {
        if self.job.erased.ahead(self.passed).is_empty() {
            return;
        }
        let is_erased = |write: &RecordWrite| {
            let is_last_value = is_last_value(&self.job.record.outputs, write);
            let key = write.record.key.as_deref();
            self.job.erased.erases_output(write.topic.as_str(), key, is_last_value, self.passed)
        };
        for outcome in [&mut outcomes.replayed, &mut outcomes.baseline].into_iter().flatten() {
            outcome.outputs.retain(|write| !is_erased(write));
        }
    }

    /// Returns those of a subject's earlier `outputs` that do not have an erased key.
    pub(super) fn without_erased(&self, mut outputs: Vec<RecordedOutput>) -> Vec<RecordedOutput> {
        outputs.retain(|output| {
            let key = output.record.as_ref().and_then(|record| record.key.as_deref());
            let is_last_value = output.is_last_value(&self.job.record.outputs);
            !self.job.erased.erases_output(&output.destination, key, is_last_value, self.passed)
        });
        outputs
    }

    /// Handles the outcome of an erased record or timer, in place of reporting it.
    ///
    /// The last values that it writes under other keys are repaired as usual. Its other outputs under
    /// other keys are not, because a correction would name the erased record as its cause. If those
    /// change, or the outputs that a later stage has read, the record is only counted, and the repair ends as incomplete.
    pub(super) fn report_erased(
        &mut self,
        subject: &Subject<'_>,
        target: Option<AmendmentTarget<'_>>,
        replayed: Option<&ReplayedOutcome>,
    ) -> Result<()> {
        let (Some(findings), Some(target)) = (&self.findings, target) else { return Ok(()) };
        let old = target.effective.outcome;
        let new = replayed.map_or(Outcome::NOT_FIRED, Outcome::from);
        let is_unchanged = compare(&old, &new).is_none();
        if let Some(replayed) = replayed {
            findings.add_last_values(replayed, is_unchanged.then_some(OutputStatus::Kept))?;
        }
        if is_unchanged {
            return Ok(());
        }

        let topics = &self.job.record.outputs;
        let has_other_key = |key: Option<&[u8]>| key != subject.key();
        let mut old_outputs = self.read_effective_outputs(subject, target.effective)?;
        old_outputs.retain(|output| {
            let key = output.record.as_ref().and_then(|record| record.key.as_deref());
            !output.is_request() && !output.is_last_value(topics) && has_other_key(key)
        });
        let new_outputs =
            replayed.into_iter().flat_map(|replayed| &replayed.outputs).filter(|write| {
                !write.is_request()
                    && !is_last_value(topics, write)
                    && has_other_key(write.record.key.as_deref())
            });
        let changes_other_keys = !OutputsDiff::new(old_outputs, new_outputs).is_empty();
        let changes_later_stage = old.outputs + new.outputs > 0 && self.has_later_stage();

        // The state that belongs to no key may now lack an effect of the record.
        let fails_now =
            old.decision.is_some_and(takes_effect) && new.decision.is_some_and(is_dead_letter);
        let changes_state =
            fails_now && self.job.store.lane(self.id.source).has_plain_keys().unwrap_or(true);

        if changes_other_keys || changes_later_stage || changes_state {
            self.count_uncorrected();
        }
        Ok(())
    }

    /// Whether a later stage reads the deployment's outputs. It may have derived results under other
    /// keys from an erased output, and never learns that this was wrong.
    pub(super) fn has_later_stage(&self) -> bool {
        self.job.record.outputs.downstream.iter().any(|reader| reader.kind.is_stage())
    }

    /// Counts a record whose wrong results a repair may leave, because of an erasure.
    pub(super) fn count_uncorrected(&mut self) {
        if let Some(findings) = &mut self.findings {
            findings.summary.remaining.erased_records += 1;
        }
    }
}
