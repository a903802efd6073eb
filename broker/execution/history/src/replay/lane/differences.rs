//! Compares the replayed outcome of a record or timer with its original one, and keeps the first
//! differences.

use std::sync::atomic::Ordering;

use itertools::Itertools as _;
use logmill_model::{
    Header, Offset, PartitionId, Record, RecordSource, Timer, Timestamp, TopicId, TopicName,
};
use logmill_runtime::modules::outputs::OutputsHash;
use logmill_state::delivery::RecordWrite;
use logmill_state::internal::{RecordPosition, ReplaysRecord, StoredOutput};
use logmill_wire::{
    Decision, ReplayDifference, ReplayOutcome, ReplayOutput, ReplayTimer, ReplayVerdict,
};

use super::LaneReplay;
use crate::Error;
use crate::limits::{
    REPLAY_DIFFERENCES_BYTES_MAX, REPLAY_DIFFERENCES_MAX, REPLAY_OUTPUTS_BYTES_MAX,
};
use crate::replay::compare::{Outcome, compare, count, count_difference};
use crate::replay::recorded::RecordedOutcome;
use crate::replay::runner::Handled;
use crate::trace::find_in_commit;

/// A record or timer that is compared.
pub(super) struct Subject {
    /// The key of its difference.
    position: RecordPosition,
    timer: Option<ReplayTimer>,
}

/// The outcome that a replayed one is compared with.
#[derive(Clone, Copy)]
pub(super) enum Before<'a> {
    Recorded(RecordedOutcome),
    Baseline(&'a Handled),
    /// There was no such timer.
    NotFired,
    Unknown,
}

impl Subject {
    pub(super) fn stored(position: RecordPosition, timer: Option<&Timer>) -> Self {
        Self { position, timer: timer.map(ReplayTimer::from) }
    }

    /// A timer without an offset, by its number among those of the lane.
    pub(super) fn new_timer(partition: PartitionId, number: u64, timer: &Timer) -> Self {
        let offset = Offset(ReplaysRecord::NEW_TIMERS.0 + number);
        Self::stored(RecordPosition { partition, offset }, Some(timer))
    }

    pub(super) fn is_timer(&self) -> bool {
        self.timer.is_some()
    }

    /// A number that spreads its outputs without a key over partitions.
    pub(super) fn offset(&self) -> Offset {
        self.position.offset
    }
}

impl LaneReplay<'_> {
    /// Counts an outcome and compares it. `handled` is `None` for a timer that has not fired.
    pub(super) fn compare(
        &mut self,
        Subject { position, timer }: Subject,
        handled: Option<&Handled>,
        before: Before<'_>,
    ) -> Result<(), Error> {
        if let Some(handled) = handled {
            let retries = handled.failures.len() - usize::from(handled.dead_letter.is_some());
            count(&mut self.counts, handled.decision, retries as u64);
        }
        let after = handled.map_or(Outcome::NOT_FIRED, Outcome::from);
        let (old, old_ts) = match before {
            Before::Recorded(recorded) => (Outcome::from(recorded), Some(recorded.time)),
            Before::Baseline(baseline) => (Outcome::from(baseline), Some(baseline.call_ts)),
            Before::NotFired => (Outcome::NOT_FIRED, None),
            Before::Unknown => {
                self.counts.not_compared += 1;
                return Ok(());
            }
        };
        let Some(outputs) = compare(&old, &after) else { return Ok(()) };
        // A live replay runs at the current time: an equal delay ends later, and a due time may have passed.
        if let Some((handled, time)) = handled.zip(old_ts).filter(|_| self.is_live()) {
            let mut hashes = [true, false].into_iter().map(|moves| hash_at(handled, time, moves));
            if hashes.any(|hash| compare(&old, &Outcome { hash, ..after }).is_none()) {
                return Ok(());
            }
        }
        let input = self.runner.input_of(position.partition).unwrap_or_default();
        let topic = self.runner.consumer.inputs[input].topic.clone();
        let partition = position.partition.index;
        let offset = Some(position.offset).filter(|offset| *offset < ReplaysRecord::NEW_TIMERS);
        let record =
            offset.map(|offset| RecordSource { topic: topic.to_string(), partition, offset });
        count_difference(&mut self.counts, old.decision, after.decision, outputs, record);
        if !self.admit_difference() {
            return Ok(());
        }
        let mut before = match before {
            Before::Recorded(first) => self.recorded_outcome(position, &first)?,
            Before::Baseline(baseline) => shown(Some(baseline)),
            Before::NotFired | Before::Unknown => shown(None),
        };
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
        self.keep_difference(position, difference);
        Ok(())
    }

    /// Counts a difference against the limits of the replay, and returns whether it is to be kept.
    pub(super) fn admit_difference(&mut self) -> bool {
        self.uncommitted_differences += 1;
        self.job.differences.fetch_add(1, Ordering::Relaxed) < REPLAY_DIFFERENCES_MAX
            && self.job.difference_bytes.load(Ordering::Relaxed) < REPLAY_DIFFERENCES_BYTES_MAX
    }

    /// Adds an admitted difference to the next commit, with `position` as its key.
    pub(super) fn keep_difference(
        &mut self,
        position: RecordPosition,
        difference: ReplayDifference,
    ) {
        self.job.difference_bytes.fetch_add(difference.bytes(), Ordering::Relaxed);
        self.uncommitted_difference_bytes += difference.bytes();
        let id = self.job.id;
        let RecordPosition { partition: source, offset } = position;
        let difference = ReplaysRecord::Difference(id, source, offset, Some(Box::new(difference)));
        self.unsent.differences.push(difference);
    }

    /// Returns a record's first outcome, with the outputs that still exist.
    fn recorded_outcome(
        &self,
        position: RecordPosition,
        first: &RecordedOutcome,
    ) -> Result<ReplayOutcome, Error> {
        let mut writes = Vec::new();
        let mut lost = 0_usize;
        let mut forwarded = 0_usize;
        let catalog = self.job.db.views.catalog();
        if first.outputs > 0 && first.decision == Decision::Done {
            for (topic, partition, written) in self.job.wait(self.outputs_of(position, first.at))? {
                let record = match written {
                    Some(offset) => self.job.wait(self.job.db.record_at(partition, offset))?,
                    None => None,
                };
                match record {
                    Some((_, record)) => writes.push(with_time(topic, &record)),
                    None if catalog.forwarded_to(partition).is_some() => forwarded += 1,
                    None => lost += 1,
                }
            }
        }
        let causes = [
            (lost, "were removed, or were duplicates"),
            (forwarded, "were forwarded to other shards"),
        ];
        let missing = causes
            .into_iter()
            .filter(|(number, _)| *number > 0)
            .map(|(number, cause)| format!("{number} of its outputs {cause}"))
            .reduce(|first, second| format!("{first}; {second}"));
        let verdict = first.decision.into();
        let detail = None;
        Ok(limited(ReplayOutcome { verdict, detail, outputs: writes, missing }))
    }

    /// Returns the locations at which a decision wrote a record's outputs.
    pub(super) async fn outputs_of(
        &self,
        position: RecordPosition,
        decision: Offset,
    ) -> Result<Vec<(TopicName, PartitionId, Option<Offset>)>, Error> {
        let db = &self.job.db;
        let Some(((csn, ts), record)) = self.job.decision_at(decision).await? else {
            return Ok(Vec::new());
        };
        let is_final = |decision: &Decision| !matches!(decision, Decision::Retried(_));
        let found =
            record.outcomes_at(position).into_iter().find(|found| is_final(&found.decision));
        let mut locations = Vec::new();
        for (partition, place) in found.map(|found| found.outputs).unwrap_or_default() {
            let topic = match partition.topic {
                TopicId::REQUESTS => Some(TopicName::requests()),
                id => db.views.catalog().topic_name(id).cloned(),
            };
            // A forwarding queue does not keep its records.
            let is_kept = db.views.catalog().forwarded_to(partition).is_none();
            if let Some(topic) = topic {
                let stored = match record.stored(partition, place) {
                    StoredOutput::At(place) if is_kept => {
                        find_in_commit(db, partition, csn, ts, place).await?
                    }
                    StoredOutput::At(_) | StoredOutput::DuplicateOf(..) => None,
                };
                locations.push((topic, partition, stored));
            }
        }
        Ok(locations)
    }
}

/// The hash that the outputs would have if they were created at `time`: with the same delays if their due
/// time `moves`, and else with the same due times.
fn hash_at(handled: &Handled, time: Timestamp, moves: bool) -> Option<u32> {
    let mut hash = OutputsHash::default();
    for write in &handled.outputs {
        let moved = |due| time.plus_ms(handled.call_ts.ms_until(due));
        let due = write.deliver_at.map(|due| if moves { moved(due) } else { due });
        hash.add(&RecordWrite { deliver_at: due.filter(|due| *due > time), ..write.clone() });
    }
    hash.take()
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

pub(super) fn shown(handled: Option<&Handled>) -> ReplayOutcome {
    let Some(handled) = handled else {
        let verdict = ReplayVerdict::NOT_FIRED;
        return ReplayOutcome { verdict, detail: None, outputs: Vec::new(), missing: None };
    };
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

#[cfg(test)]
mod tests {
    use super::*;

    fn delayed(now: u64, due: Option<u64>) -> Handled {
        let record = Record::default();
        let deliver_at = due.map(Timestamp);
        let write =
            RecordWrite { deliver_at, ..RecordWrite::new("out".parse().unwrap(), record, 1) };
        Handled { outputs: vec![write], call_ts: Timestamp(now), ..Handled::new(Decision::Done) }
    }

    #[test]
    fn a_later_output_is_compared_by_its_delay_or_its_due_time_even_if_that_has_passed() {
        let then = |due| Outcome::from(&delayed(10, due)).hash;
        let later = |due, moves| hash_at(&delayed(100, Some(due)), Timestamp(10), moves);
        assert_eq!(later(110, true), then(Some(20)));
        assert_eq!(later(20, false), then(Some(20)));
        assert_eq!(later(5, false), then(None));
        assert_ne!(later(21, false), then(Some(20)));
    }
}
