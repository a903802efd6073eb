//! Compares the replayed outcome of a record or timer with its current one, and keeps the first differences.

use bytes::Bytes;
use itertools::Itertools as _;
use logmill_model::{
    CorrectionCause, Header, HttpOutput, Offset, PartitionId, Record, RecordSource, Timestamp,
    TopicName,
};
use logmill_state::internal::ReplaysRecord;
use logmill_wire::{ReplayDifference, ReplayOutcome, ReplayOutput, ReplayTimer, ReplayVerdict};

use super::LaneReplay;
use crate::limits::REPLAY_OUTPUTS_BYTES_MAX;
use crate::replay::Result;
use crate::replay::amendments::{Amendment, AmendmentKey, difference};
use crate::replay::compare::{
    EffectiveOutcome, Outcome, ReplayedOutcome, compare, count, count_difference,
};
use crate::replay::events::{Attempt, input_of};
use crate::replay::outputs::RecordedOutput;

/// A record or timer that is compared.
pub(super) struct Subject<'a> {
    /// One of these is set.
    pub(super) attempt: Option<&'a Attempt>,
    pub(super) new_timer: Option<ReplayTimer>,
    /// Set if it is within a commit of the lane.
    pub(super) known: Option<(AmendmentKey, &'a EffectiveOutcome)>,
}

impl LaneReplay<'_> {
    /// Counts an outcome, and compares it with that of the baseline if there is one, and else with the current one. An
    /// outcome is `None` for a timer that has not fired.
    pub(super) fn compare(
        &mut self,
        subject: Subject<'_>,
        handled: Option<&ReplayedOutcome>,
        baseline: Option<&ReplayedOutcome>,
    ) -> Result<()> {
        let Subject { attempt, new_timer, known } = subject;
        let counts = &mut self.progress.counts;
        if let Some(handled) = handled {
            let retries = handled.failures.len() - usize::from(handled.dead_letter.is_some());
            count(counts, handled.decision, retries as u64);
        }
        let record_key =
            || attempt.and_then(Attempt::key).or_else(|| Some(&new_timer.as_ref()?.key));
        let known = known.filter(|_| self.baseline.is_none());
        let [new, of_baseline] =
            [handled, baseline].map(|one| one.map_or(Outcome::NOT_FIRED, Outcome::from));
        let is_timer = attempt.is_none_or(|attempt| attempt.timer.is_some());
        if known.is_none() && baseline.is_none() && !(is_timer && self.baseline.is_some()) {
            counts.not_compared += 1;
            return Ok(());
        }
        let old = known.map_or(of_baseline, |(_, effective)| effective.outcome);
        if let Some((findings, (_, effective))) = self.findings.as_ref().zip(known)
            && effective.had_outputs
            && old.outputs == 0
        {
            findings.add_retraction(record_key())?;
        }
        let Some(outputs) = compare(&old, &new) else { return Ok(()) };
        let source = attempt.map_or(self.id.source, |attempt| attempt.position.partition);
        let (partition, offset) = (source.index, attempt.map(|attempt| attempt.position.offset));
        let consumer = &self.runner.consumer;
        let topic = consumer.inputs[input_of(consumer, source).unwrap_or_default()].topic.clone();
        let timer = new_timer.clone().or_else(|| attempt?.timer.as_deref().map(ReplayTimer::from));
        let cause = CorrectionCause {
            topic: topic.to_string(),
            partition,
            offset,
            key: record_key().map(Bytes::copy_from_slice),
            timer: timer.as_ref().map(|timer| (timer.name.clone(), timer.at)),
        };
        let number = offset.unwrap_or(Offset(ReplaysRecord::NEW_TIMERS.0 + counts.differences));
        let record =
            offset.map(|offset| RecordSource { topic: topic.to_string(), partition, offset });
        count_difference(counts, old.decision, new.decision, outputs, record);
        let is_kept = self.job.examples.admit();
        let recorded = attempt.and_then(|attempt| attempt.recorded.as_ref());
        let old_outputs = match (known.map(|(_, effective)| &effective.corrected), recorded) {
            _ if old.outputs == 0 || !(is_kept || self.findings.is_some()) => Vec::new(),
            (Some(None), Some(recorded)) => {
                self.outputs.outputs(&recorded.commit, recorded.index)?
            }
            (corrected, _) => corrected.cloned().flatten().unwrap_or_default(),
        };
        if is_kept {
            let mut before =
                known.map_or_else(|| shown(baseline), |_| shown_old(old, &old_outputs));
            let mut after = shown(handled);
            keep_changed_times(&mut before.outputs, &mut after.outputs);
            let difference = ReplayDifference {
                topic,
                partition,
                offset,
                timer,
                on_current_state: false,
                before,
                after,
            };
            self.keep_difference(source, number, difference);
        }
        let Some((findings, (key, effective))) = self.findings.as_mut().zip(known) else {
            return Ok(());
        };
        let ([kept, retracted], added) =
            difference(old_outputs, handled.map_or(&[], |handled| &handled.outputs));
        let were_sent = handled.is_some_and(|handled| handled.were_requests_sent);
        let cursor = self.job.db.views.cursor(self.job.lane(source));
        let is_repeated =
            cursor.is_some_and(|cursor| cursor.record.is_reset_since(Timestamp(key[0]), offset));
        let amendment = Amendment {
            key,
            cause,
            partition: source,
            new_timer,
            replaced: old.decision,
            outcome: new,
            is_first_effect: !effective.had_outputs && !were_sent && !is_repeated,
            had_requests: effective.had_requests || were_sent,
            is_edited: attempt.is_some_and(|attempt| attempt.is_edited),
            retracted,
            kept,
            added,
            dead_letter: handled.and_then(|handled| handled.dead_letter.clone()),
        };
        let failure = handled.and_then(|handled| Some(&handled.failures.last()?.0));
        findings.add(amendment, recorded.and_then(|recorded| recorded.open_letter), failure)
    }

    /// Adds an admitted difference to the next commit, with a partition and a number as its key.
    pub(super) fn keep_difference(
        &mut self,
        source: PartitionId,
        number: Offset,
        difference: ReplayDifference,
    ) {
        self.job.examples.charge(&difference);
        let difference = Some(Box::new(difference));
        self.pending.records.push(ReplaysRecord::Difference(
            self.job.id,
            source,
            number,
            difference,
        ));
    }
}

fn shown_old(outcome: Outcome, outputs: &[RecordedOutput]) -> ReplayOutcome {
    let shown = Vec::from_iter(outputs.iter().filter_map(|output| {
        let topic = if output.destination == HttpOutput::TOPIC {
            TopicName::requests()
        } else {
            output.destination.parse().ok()?
        };
        Some(with_time(topic, output.record.as_ref()?))
    }));
    let lost = outputs.len() - shown.len();
    let missing =
        (lost > 0).then(|| format!("{lost} of its outputs were removed, or were duplicates"));
    let verdict = outcome.decision.map_or(ReplayVerdict::NOT_FIRED, ReplayVerdict::from);
    limited(ReplayOutcome { verdict, detail: None, outputs: shown, missing })
}

/// An output whose last header is its create time, as a module would set it.
fn with_time(topic: TopicName, record: &Record) -> ReplayOutput {
    let mut output = ReplayOutput::new(topic, record);
    output.headers.push(Header::new(Header::CREATE_TIME, record.create_ts.0.to_string()));
    output
}

/// Removes the header of [`with_time`], except from the pairs of records that differ in it.
fn keep_changed_times(before: &mut [ReplayOutput], after: &mut [ReplayOutput]) {
    for pair in before.iter_mut().zip_longest(after) {
        let is_changed = pair.as_ref().both().is_some_and(|(old, new)| {
            new.topic != TopicName::requests() && old.headers.last() != new.headers.last()
        });
        if !is_changed {
            pair.map_any(|old| old.headers.pop(), |new| new.headers.pop());
        }
    }
}

pub(super) fn shown(handled: Option<&ReplayedOutcome>) -> ReplayOutcome {
    let Some(handled) = handled else { return shown_old(Outcome::NOT_FIRED, &[]) };
    let outputs = handled.outputs.iter().map(|write| with_time(write.topic.clone(), &write.record));
    let detail = handled.failures.last().map(|(failure, _)| failure.detail.clone());
    let verdict = handled.decision.into();
    let outputs = outputs.collect();
    limited(ReplayOutcome { verdict, detail, outputs, missing: None })
}

/// Drops the outputs that exceed the size limit.
fn limited(outcome: ReplayOutcome) -> ReplayOutcome {
    let mut bytes = 0;
    let all = outcome.outputs.len();
    let fits = |output: &ReplayOutput| {
        bytes += output.bytes();
        bytes <= REPLAY_OUTPUTS_BYTES_MAX
    };
    let outputs: Vec<_> = outcome.outputs.into_iter().take_while(fits).collect();
    let omitted = all - outputs.len();
    let too_large =
        (omitted > 0).then(|| format!("{omitted} of its outputs are too large to keep"));
    ReplayOutcome { outputs, missing: outcome.missing.or(too_large), ..outcome }
}
