//! Compares a record's replayed outcome with its original one, and keeps the first differences.

use std::sync::atomic::Ordering;

use logmill_model::{Offset, PartitionId, RecordSource, Timestamp, TopicId, TopicName};
use logmill_state::delivery::RecordWrite;
use logmill_state::internal::{ReplaysRecord, StoredOutput};
use logmill_wire::{Decision, ReplayDifference, ReplayOutcome, ReplayOutput};

use super::LaneReplay;
use crate::Error;
use crate::limits::{
    REPLAY_DIFFERENCES_BYTES_MAX, REPLAY_DIFFERENCES_MAX, REPLAY_OUTPUTS_BYTES_MAX,
};
use crate::modules::outputs::OutputsHash;
use crate::replay::compare::{Outcome, compare, count, count_difference};
use crate::replay::recorded::RecordedOutcome;
use crate::replay::runner::Handled;
use crate::trace::find_in_commit;

impl LaneReplay<'_> {
    pub(super) fn compare(
        &mut self,
        offset: Offset,
        handled: &Handled,
        first: Option<RecordedOutcome>,
        baseline: Option<Handled>,
    ) -> Result<(), Error> {
        let retries = handled.failures.len() - usize::from(handled.dead_letter.is_some());
        count(&mut self.counts, handled.decision, retries as u64);
        let after = outcome(handled);
        let before = match (&baseline, first) {
            (Some(baseline), _) => outcome(baseline),
            (None, Some(RecordedOutcome { decision, outputs, hash, .. })) => {
                Outcome { decision, outputs, hash }
            }
            (None, None) => {
                self.counts.not_compared += 1;
                return Ok(());
            }
        };
        let Some(outputs) = compare(&before, &after) else { return Ok(()) };
        // A live replay runs at the current time, so an equal delay ends later than it did.
        let before_ts = match &baseline {
            Some(baseline) => baseline.outputs.first().map(|write| write.record.create_ts),
            None => first.and_then(|first| first.time),
        };
        let is_same_at =
            |time| compare(&before, &Outcome { hash: hash_at(handled, time), ..after }).is_none();
        if self.is_live() && before_ts.is_some_and(is_same_at) {
            return Ok(());
        }
        let topic = &self.source.topic;
        let partition = self.range.source.index;
        let record = RecordSource { topic: topic.to_string(), partition, offset };
        count_difference(&mut self.counts, before.decision, after.decision, outputs, record);
        self.uncommitted_differences += 1;
        let is_full = self.job.differences.fetch_add(1, Ordering::Relaxed)
            >= REPLAY_DIFFERENCES_MAX
            || self.job.difference_bytes.load(Ordering::Relaxed) >= REPLAY_DIFFERENCES_BYTES_MAX;
        if is_full {
            return Ok(());
        }
        let before = match (baseline, first) {
            (Some(baseline), _) => shown(&baseline),
            (None, Some(first)) => self.recorded_outcome(offset, &first)?,
            (None, None) => return Ok(()),
        };
        let topic = topic.clone();
        let after = shown(handled);
        let difference = ReplayDifference { topic, partition, offset, before, after };
        self.job.difference_bytes.fetch_add(difference.bytes(), Ordering::Relaxed);
        self.uncommitted_difference_bytes += difference.bytes();
        let id = self.job.id;
        let source = self.range.source;
        let difference = ReplaysRecord::Difference(id, source, offset, Some(Box::new(difference)));
        self.unsent.differences.push(difference);
        Ok(())
    }

    /// Returns a record's first outcome, with the outputs that still exist.
    fn recorded_outcome(
        &self,
        offset: Offset,
        first: &RecordedOutcome,
    ) -> Result<ReplayOutcome, Error> {
        let mut writes = Vec::new();
        let mut lost = 0_usize;
        if first.outputs > 0 && first.decision == Decision::Done {
            for (topic, partition, written) in self.job.wait(self.outputs_of(offset, first.at))? {
                let record = match written {
                    Some(offset) => self.job.wait(self.job.db.record_at(partition, offset))?,
                    None => None,
                };
                match record {
                    Some((_, record)) => writes.push(ReplayOutput::new(topic, &record)),
                    None => lost += 1,
                }
            }
        }
        let missing =
            (lost > 0).then(|| format!("{lost} of its outputs were removed, or were duplicates"));
        let verdict = first.decision.into();
        let detail = None;
        Ok(limited(ReplayOutcome { verdict, detail, outputs: writes, missing }))
    }

    /// Returns the locations at which a decision wrote a record's outputs.
    pub(super) async fn outputs_of(
        &self,
        offset: Offset,
        decision: Offset,
    ) -> Result<Vec<(TopicName, PartitionId, Option<Offset>)>, Error> {
        let db = &self.job.db;
        let Some(((csn, ts), record)) = self.job.decision_at(decision).await? else {
            return Ok(Vec::new());
        };
        let is_final = |decision: &Decision| !matches!(decision, Decision::Retried(_));
        let found = record.outcomes_at(offset).into_iter().find(|found| is_final(&found.decision));
        let mut locations = Vec::new();
        for (partition, place) in found.map(|found| found.outputs).unwrap_or_default() {
            let topic = match partition.topic {
                TopicId::REQUESTS => Some(TopicName::requests()),
                id => db.views.catalog().topic_name(id).cloned(),
            };
            if let Some(topic) = topic {
                let stored = match record.stored(partition, place) {
                    StoredOutput::At(place) => {
                        find_in_commit(db, partition, csn, ts, place).await?
                    }
                    StoredOutput::DuplicateOf(..) => None,
                };
                locations.push((topic, partition, stored));
            }
        }
        Ok(locations)
    }
}

fn outcome(handled: &Handled) -> Outcome {
    let mut hash = OutputsHash::default();
    handled.outputs.iter().for_each(|write| hash.add(write));
    let outputs = u32::try_from(handled.outputs.len()).unwrap_or(u32::MAX);
    Outcome { decision: handled.decision, outputs, hash: hash.take() }
}

/// The hash that the outputs would have if they were created at `time`, with the same delays.
fn hash_at(handled: &Handled, time: Timestamp) -> Option<u32> {
    let mut hash = OutputsHash::default();
    for write in &handled.outputs {
        let delay_ms = write.deliver_at.map(|due| due.0.saturating_sub(write.record.create_ts.0));
        let deliver_at = delay_ms.map(|delay_ms| Timestamp(time.0.saturating_add(delay_ms)));
        hash.add(&RecordWrite { deliver_at, ..write.clone() });
    }
    hash.take()
}

fn shown(handled: &Handled) -> ReplayOutcome {
    let outputs =
        handled.outputs.iter().map(|write| ReplayOutput::new(write.topic.clone(), &write.record));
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
