//! Reads the recorded history of handled records: their outcomes and their attempt times.

use std::collections::HashMap;
use std::ops::Range;

use logmill_model::{Csn, Envelope, LaneId, Offset, PartitionId, Timestamp};
use logmill_runtime::limits::READ_BYTES_MAX;
use logmill_state::database::Database;
use logmill_state::internal::{DecisionRange, DecisionsRecord, RecordedAttempt};
use logmill_wire::Decision;

use super::history::RecordedCommit;
use crate::Error;
use crate::limits::REPLAY_LOOK_AHEAD_BYTES;

/// The outcomes of adjacent records of a lane.
#[derive(Debug, Default)]
pub(super) struct Recorded {
    from: Offset,
    records: Vec<RecordedRecord>,
    /// The times of failed attempts that were retried, by record.
    retries: HashMap<Offset, Vec<Timestamp>>,
    /// The dead letters of each record that has some: the offsets of their decisions in `_decisions`.
    dead_letters: HashMap<Offset, Vec<Offset>>,
    /// Number of records without an outcome.
    missing: usize,
    /// The commit of the first decision and its first offset. The state within a commit is unknown.
    pub(super) first_commit: Option<(Csn, Timestamp, Offset)>,
}

#[derive(Debug, Clone, Copy, Default)]
struct RecordedRecord {
    first: Option<RecordedOutcome>,
    /// Whether any attempt, including after a redrive, settled the record.
    is_settled: bool,
}

/// A record's first outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordedOutcome {
    pub(super) decision: Decision,
    /// The number of outputs.
    pub(super) outputs: u32,
    /// Their hash; None if it is not known.
    pub(super) hash: Option<u32>,
    /// The time that the module was given.
    pub(super) time: Timestamp,
    /// The offset of the decision in `_decisions`.
    pub(super) at: Offset,
}

impl RecordedOutcome {
    pub(super) fn new(commit: &RecordedCommit, attempt: &RecordedAttempt<'_>) -> Self {
        let RecordedAttempt { decision, hash, .. } = *attempt;
        // A dead letter is not an output.
        let outputs = attempt.outputs.iter().filter(|_| decision == Decision::Done);
        let outputs = outputs.map(|(_, count)| count).sum();
        Self { decision, outputs, hash, time: commit.decisions.time, at: commit.offset }
    }
}

impl Recorded {
    pub(super) fn new(range: &Range<Offset>) -> Self {
        let missing = usize::try_from(range.start.distance_to(range.end)).unwrap_or(0);
        let records = vec![RecordedRecord::default(); missing];
        Self { from: range.start, records, missing, ..Self::default() }
    }

    /// Reads the decisions for these records. With `to_end`, also reads later ones, since a record
    /// may have been redriven.
    pub(super) async fn read(
        db: &Database,
        lane: LaneId,
        range: &Range<Offset>,
        to_end: bool,
    ) -> Result<Self, Error> {
        let mut recorded = Self::new(range);
        let Some(decisions) = PartitionId::decisions_of(lane.deployment) else {
            return Ok(recorded);
        };
        let first = db.read(lane.source, range.start, 1).await?;
        let Some(first) = first.first() else { return Ok(recorded) };
        // No decision is older than its record.
        let mut next = db.log.offset_at(decisions, first.envelope.append_ts).await?;
        let end = db.log.end_offset(decisions);
        let mut unused = 0;
        while next < end && (to_end || (recorded.missing > 0 && unused < REPLAY_LOOK_AHEAD_BYTES)) {
            let batches = db.read(decisions, next, READ_BYTES_MAX).await?;
            let Some(last) = batches.last() else { break };
            next = last.envelope.end_offset();
            for stored in &batches {
                let Some(records) = stored.batch.plain() else { continue };
                let Envelope { base_offset, csn, append_ts, .. } = stored.envelope;
                for (offset, record) in (base_offset.0..).map(Offset).zip(&records) {
                    let decisions = DecisionsRecord::decode(record.value)?;
                    let is_used = decisions.source == lane.source
                        && recorded.add(&RecordedCommit { offset, csn, append_ts, decisions });
                    unused = if is_used { 0 } else { unused + stored.bytes() };
                }
            }
        }
        Ok(recorded)
    }

    /// Adds the decisions of one commit; returns whether any of them is about these records.
    fn add(&mut self, commit: &RecordedCommit) -> bool {
        let RecordedCommit { offset: at, csn, append_ts, decisions } = commit;
        let mut is_used = false;
        for attempt in decisions.attempts() {
            let offset = attempt.position.offset;
            let Some(record) = index(self.from, offset).and_then(|i| self.records.get_mut(i))
            else {
                continue;
            };
            is_used = true;
            self.first_commit
                .get_or_insert_with(|| (*csn, *append_ts, run_start(decisions, self.from)));
            match attempt.decision {
                Decision::Done | Decision::Dropped | Decision::Duplicate => {
                    record.is_settled = true
                }
                Decision::DeadLettered(_) => self.dead_letters.entry(offset).or_default().push(*at),
                _ => {}
            }
            if record.first.is_some() || decisions.replay.is_some() || attempt.is_redriven {
                continue;
            }
            if let Decision::Retried(_) = attempt.decision {
                self.retries.entry(offset).or_default().push(decisions.time);
            } else {
                record.first = Some(RecordedOutcome::new(commit, &attempt));
                self.missing -= 1;
            }
        }
        is_used
    }

    fn get(&self, offset: Offset) -> RecordedRecord {
        let record = index(self.from, offset).and_then(|i| self.records.get(i));
        record.copied().unwrap_or_default()
    }

    /// The first outcome of a record; None if it has none, or if that is no longer known.
    pub(super) fn first(&self, offset: Offset) -> Option<RecordedOutcome> {
        self.get(offset).first
    }

    /// Whether a record is done, dropped or a duplicate by now.
    pub(super) fn is_settled(&self, offset: Offset) -> bool {
        self.get(offset).is_settled
    }

    /// The decisions that made the dead letters of a record.
    pub(super) fn dead_letters(&self, offset: Offset) -> &[Offset] {
        self.dead_letters.get(&offset).map_or(&[], |offsets| offsets)
    }

    /// The time that the module was given in an attempt, numbered from 1.
    pub(super) fn time(&self, offset: Offset, attempt: u32) -> Option<Timestamp> {
        let retries = self.retries.get(&offset).map_or(&[][..], |times| times);
        let last = || self.first(offset).map(|first| first.time);
        let at = usize::try_from(attempt).ok()?.checked_sub(1)?;
        retries.get(at).copied().or_else(|| last().filter(|_| at == retries.len()))
    }
}

/// The first of the records just before `from` that were decided in the same commit.
fn run_start(decisions: &DecisionsRecord, mut from: Offset) -> Offset {
    let before = |from: Offset| {
        let is_before = |range: &&DecisionRange| {
            range.from < from && range.from.0.saturating_add(range.count.into()) >= from.0
        };
        decisions.ranges.iter().find(is_before).map(|range| range.from)
    };
    while let Some(earlier) = before(from) {
        from = earlier;
    }
    from
}

fn index(from: Offset, offset: Offset) -> Option<usize> {
    usize::try_from(offset.0.checked_sub(from.0)?).ok()
}

#[cfg(test)]
mod tests {
    use logmill_model::{FailureReason, TopicId};

    use super::*;

    const SOURCE: PartitionId = PartitionId::new(TopicId(16), 0);
    const OUT: PartitionId = PartitionId::new(TopicId(17), 0);

    fn record(time: u64, decisions: &[(u64, Decision, Option<u32>)]) -> DecisionsRecord {
        let mut record = DecisionsRecord::new(SOURCE, 1, Timestamp(time));
        for (offset, decision, hash) in decisions {
            record.push(Offset(*offset), 1, *decision, hash.map(|_| OUT).as_slice(), *hash);
        }
        record
    }

    #[test]
    fn the_first_outcome_counts_with_the_times_of_all_its_attempts() {
        let mut recorded = Recorded::new(&(Offset(10)..Offset(14)));
        let retried = Decision::Retried(FailureReason::Error);
        let dead = Decision::DeadLettered(FailureReason::Error);
        let done = Decision::Done;
        let add = |recorded: &mut Recorded, at, decisions| {
            let append_ts = Timestamp(at);
            recorded.add(&RecordedCommit { offset: Offset(at), csn: Csn(at), append_ts, decisions })
        };
        assert!(!add(&mut recorded, 1, record(1, &[(9, done, None)])));
        assert!(add(&mut recorded, 2, record(2, &[(9, done, Some(1)), (10, done, Some(2))])));
        assert!(add(&mut recorded, 3, record(3, &[(11, retried, None), (12, dead, None)])));
        assert!(add(&mut recorded, 4, record(4, &[(11, done, Some(7))])));
        let redriven =
            DecisionsRecord { redriven: vec![Offset(12)], ..record(5, &[(12, done, None)]) };
        assert!(add(&mut recorded, 5, redriven));
        assert_eq!(
            (recorded.missing, recorded.first_commit),
            (1, Some((Csn(2), Timestamp(2), Offset(9))))
        );
        let first =
            |offset| recorded.first(Offset(offset)).map(|outcome| (outcome.decision, outcome.hash));
        assert_eq!(first(10), Some((done, Some(2))));
        assert_eq!(first(11), Some((done, Some(7))));
        assert_eq!((first(12), first(13)), (Some((dead, None)), None));
        assert!(recorded.is_settled(Offset(12)) && !recorded.is_settled(Offset(13)));
        assert_eq!(recorded.dead_letters(Offset(12)), [Offset(3)]);
        let times = [1, 2, 3].map(|attempt| recorded.time(Offset(11), attempt));
        assert_eq!(times, [Some(Timestamp(3)), Some(Timestamp(4)), None]);
    }
}
