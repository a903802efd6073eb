//! Reports the records and timers that are still dead letters after a repair, and brings those dead
//! letters up to date.
//!
//! Such a record either fails in the repaired version too, or is *withheld*: the version succeeds,
//! but that success would need an action in the past. The new dead letters are written by the
//! *swap*, the step that applies the repair.

use bytes::Bytes;
use logmill_model::{DeadLetter, FailureReason, Record};
use logmill_state::internal::{RecordPosition, RecordWrite, SwapStep};
use logmill_wire::{SkipReason, StillFailing};

use super::LaneReplay;
use crate::replay::Result;
use crate::replay::compare::{ReplayedOutcome, headline};
use crate::replay::downstream::WithholdReason;
use crate::replay::events::Attempt;
use crate::replay::history::is_dead_letter;

/// The changes that a repair makes to an open dead letter.
#[derive(Default)]
struct DeadLetterUpdate {
    /// The reason for which the record is a dead letter now, and the details. `None` keeps the
    /// existing ones.
    cause: Option<(FailureReason, String)>,
    /// The value that the replayed version has given the timer. `None` for a record.
    value: Option<Bytes>,
}

impl LaneReplay<'_> {
    /// Counts a withheld record or timer as skipped. A repair also lists it in its summary, and
    /// updates its dead letter.
    pub(super) fn report_withheld(
        &mut self,
        attempt: &Attempt,
        withhold_reason: WithholdReason,
        outcome: &ReplayedOutcome,
    ) -> Result<()> {
        self.progress.counts.skipped += 1;
        let Some(findings) = &mut self.findings else { return Ok(()) };
        findings.list_skipped(attempt.position, SkipReason::Withheld);

        let mut update = DeadLetterUpdate { value: outcome.timer_value.clone(), cause: None };
        let remaining = &mut findings.summary.remaining;
        match withhold_reason {
            WithholdReason::MakesRequest => remaining.withheld_for_requests += 1,
            WithholdReason::HasReaders => remaining.withheld_for_readers += 1,
            WithholdReason::ProbableDuplicate => {
                remaining.probable_duplicates += 1;
                let detail =
                    "another record has taken effect with its idempotency key, outside the window";
                update.cause = Some((FailureReason::ProbableDuplicate, detail.to_owned()));
            }
        }
        self.update_dead_letter(attempt, update)
    }

    /// In a repair, handles a dead letter on which the replayed version fails too: lists it in the
    /// summary, and updates it with the current cause.
    pub(super) fn report_if_still_failing(
        &mut self,
        attempt: &Attempt,
        outcome: &ReplayedOutcome,
    ) -> Result<()> {
        let effective =
            attempt.recorded.as_ref().and_then(|recorded| recorded.effective.outcome.decision);
        let (Some(findings), Some(failure)) = (&mut self.findings, outcome.last_failure()) else {
            return Ok(());
        };
        if !is_dead_letter(outcome.decision) || !effective.is_some_and(is_dead_letter) {
            return Ok(());
        }

        let RecordPosition { partition, offset } = attempt.position;
        let topic = self.job.db.views.catalog().display_topic(partition.topic);
        findings.summary.add_still_failing(StillFailing {
            cause: format!("{}: {}", failure.reason, headline(&failure.detail)),
            records: 1,
            example: format!("{topic}/{}@{offset}", partition.index),
        });
        let cause = Some((failure.reason, failure.detail.clone()));
        self.update_dead_letter(
            attempt,
            DeadLetterUpdate { cause, value: outcome.timer_value.clone() },
        )
    }

    /// Adds a step to the swap that replaces the open dead letter of an attempt's record, unless
    /// that dead letter is up to date.
    fn update_dead_letter(&mut self, attempt: &Attempt, update: DeadLetterUpdate) -> Result<()> {
        let job = self.job;
        let Some(position) =
            attempt.recorded.as_ref().and_then(|recorded| recorded.open_dead_letter)
        else {
            return Ok(());
        };
        // After a split, this shard has only a copy of the dead letter, which is never redriven.
        if job.db.views.catalog().forwarded_to(position.partition).is_some() {
            return Ok(());
        }

        let Some(stored) = self.dead_letter_reader.record(position)? else { return Ok(()) };
        let dead_letter = stored.record.to_record();
        let is_corrected = attempt.recorded.as_ref().is_some_and(|recorded| recorded.is_corrected);
        let corrected = match &attempt.stored {
            Some(corrected) if is_corrected => {
                with_content(&dead_letter, corrected.record.to_record())
            }
            _ => dead_letter.clone(),
        };
        let updated = update.apply(&corrected, job.record.version.number).unwrap_or(corrected);
        if updated == dead_letter {
            return Ok(());
        }
        let Some(findings) = &mut self.findings else { return Ok(()) };

        // A changed error text does not count as a difference, so it alone causes no repair. It is
        // still updated if the repair is applied.
        let is_duplicate = |record| {
            DeadLetter::from_record(record).is_some_and(|failure| failure.is_probable_duplicate())
        };
        if DeadLetter::original(&updated) != DeadLetter::original(&dead_letter)
            || is_duplicate(&updated) != is_duplicate(&dead_letter)
        {
            findings.summary.counts.dead_letters_updated += 1;
        }

        let Some(topic) = job.db.views.catalog().topic_name(position.partition.topic).cloned()
        else {
            return Ok(());
        };
        let write = RecordWrite::new(topic, updated, stored.envelope.hops);
        findings.swap.push(&SwapStep::ReplaceLetter(position, write))
    }
}

/// Returns a dead letter with its record replaced by the corrected `content`. Unlike an operator's
/// change, that does not count as an edit.
fn with_content(dead_letter: &Record, mut content: Record) -> Record {
    content
        .headers
        .extend(dead_letter.headers.iter().filter(|header| header.is_reserved()).cloned());
    content
}

impl DeadLetterUpdate {
    /// Returns the updated dead letter, or `None` if nothing changes. `version` is the repair's
    /// version. A new cause is added to the dead letter's history. A new value does not count as an
    /// edit, and does not replace an operator's edit.
    fn apply(self, dead_letter: &Record, version: u32) -> Option<Record> {
        let latest = DeadLetter::from_record(dead_letter)?.latest();
        let mut updated = dead_letter.clone();
        if let Some(value) = self.value
            && latest.edited_from.is_none()
        {
            updated.value = Some(value);
        }

        if let Some((reason, detail)) = self.cause {
            let source = latest.source.clone();
            let current =
                DeadLetter::new(reason, &detail, source, &latest.deployment, version, None);
            if current.reason != latest.reason
                || headline(&current.detail) != headline(&latest.detail)
            {
                // The time of the last failure decides whether a reset has superseded the dead
                // letter, so it stays.
                let DeadLetter { attempts, last_failed_ts, .. } = latest;
                updated = DeadLetter { attempts, last_failed_ts, ..current }.attach_to(&updated);
            }
        }
        (updated != *dead_letter).then_some(updated)
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{Offset, RecordSource, Timestamp};

    use super::*;

    fn dead_letter() -> Record {
        let source = RecordSource { topic: "in".into(), partition: 0, offset: Offset(7) };
        let record = Record { value: Some("old".into()), ..Record::default() };
        DeadLetter::new(FailureReason::Trap, "no currency\n  at line 3", source, "m", 1, None)
            .attach_to(&record)
    }

    fn failing(detail: &str) -> DeadLetterUpdate {
        DeadLetterUpdate { cause: Some((FailureReason::Trap, detail.to_owned())), value: None }
    }

    #[test]
    fn a_dead_letter_gets_a_new_cause_once() {
        assert_eq!(failing("no currency\n  at line 4").apply(&dead_letter(), 2), None);

        let updated = failing("no amount").apply(&dead_letter(), 2).unwrap();
        assert_eq!(DeadLetter::from_record(&updated).unwrap().latest().detail, "no amount");
        assert_eq!(failing("no amount").apply(&updated, 2), None);
    }

    #[test]
    fn a_corrected_value_is_no_edit_and_yields_to_one() {
        let corrected =
            || DeadLetterUpdate { value: Some("new".into()), ..DeadLetterUpdate::default() };
        let updated = corrected().apply(&dead_letter(), 2).unwrap();
        assert_eq!(updated, Record { value: Some("new".into()), ..dead_letter() });

        let edited = DeadLetter::edited(&dead_letter(), "edited".into(), Offset(0), Timestamp(1));
        assert_eq!(corrected().apply(&edited, 2), None);
    }
}
