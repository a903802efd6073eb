//! Reports the records and timers that are still dead letters after a repair, and brings those dead letters up to date.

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

/// What a repair knows about a record or timer that its open dead letter may not show.
#[derive(Default)]
struct DeadLetterUpdate {
    /// The reason for which it is a dead letter now, and the details.
    cause: Option<(FailureReason, String)>,
    /// The value that the replayed version has given its timer.
    value: Option<Bytes>,
}

impl LaneReplay<'_> {
    /// Accounts for a failure that stands, although the replayed version has succeeded.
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

    /// In a repair, lists a dead letter with its current cause if the replayed version fails on it too.
    pub(super) fn report_if_still_failing(
        &mut self,
        attempt: &Attempt,
        outcome: &ReplayedOutcome,
    ) -> Result<()> {
        let effective =
            attempt.recorded.as_ref().and_then(|recorded| recorded.effective.outcome.decision);
        let (Some(findings), Some((failure, _))) = (&mut self.findings, outcome.failures.last())
        else {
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

    /// Makes the swap replace the open dead letter of an attempt, unless that is up to date.
    fn update_dead_letter(&mut self, attempt: &Attempt, update: DeadLetterUpdate) -> Result<()> {
        let job = self.job;
        let Some(position) =
            attempt.recorded.as_ref().and_then(|recorded| recorded.open_dead_letter)
        else {
            return Ok(());
        };
        // After a split, this shard has only a copy, which nobody redrives.
        if job.db.views.catalog().forwarded_to(position.partition).is_some() {
            return Ok(());
        }
        let Some(stored) = self.dead_letter_reader.record(position)? else { return Ok(()) };
        let dead_letter = stored.record.to_record();
        let is_corrected = attempt.recorded.as_ref().is_some_and(|recorded| recorded.is_corrected);
        let corrected = match attempt.stored.as_ref().filter(|_| is_corrected) {
            Some(corrected) => with_content(&dead_letter, corrected.record.to_record()),
            None => dead_letter.clone(),
        };
        let updated = update.apply(&corrected, job.record.version.number).unwrap_or(corrected);
        if updated == dead_letter {
            return Ok(());
        }
        let Some(findings) = &mut self.findings else { return Ok(()) };

        // Another text alone is no reason to repair. The swap brings it along if there is one.
        let is_duplicate = |dead_letter| {
            DeadLetter::from_record(dead_letter).is_some_and(|it| it.is_probable_duplicate())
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

/// The dead letter with the corrected content of its record. That does not count as an edit.
fn with_content(dead_letter: &Record, mut content: Record) -> Record {
    content
        .headers
        .extend(dead_letter.headers.iter().filter(|header| header.is_reserved()).cloned());
    content
}

impl DeadLetterUpdate {
    /// The dead letter that replaces `dead_letter` after a repair with this version; `None` if nothing changes. A new cause is
    /// added to its history. A new value does not count as an edit, and does not replace one.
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
                // Its time decides whether a reset has superseded it, so that stays.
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
