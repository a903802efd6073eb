//! Amendments: the changes that a repair makes to recorded outcomes.
//!
//! The outcomes that a lane has recorded, its *decisions*, are never rewritten. Instead, a repair
//! logs an *amendment* in the internal topic `_repairs` for each outcome that differs. Its
//! corrections are derived from the amendments, and later replays compare with the amended
//! outcomes, so that repeating a repair finds no difference.
//!
//! A *new timer* is one that fires in the replay, but that the lane did not fire. An *inserted
//! attempt* is one that the lane never made, at an added, moved or late record. An output is
//! *retracted* if the previous outcome had it and the new one does not. A *last value* is a keyed
//! output to a compacted topic. A lane is identified by its source partition.

use itertools::Itertools as _;
use logmill_model::{
    CallResponse, CorrectionCause, LaneId, PartitionId, Place, ScheduleId, Timer, Timestamp,
    serialize_as_array,
};
use logmill_runtime::modules::outputs::OutputsHash;
use logmill_state::internal::{RecordPosition, RecordWrite};
use logmill_wire::{Decision, ReplayTimer};
use serde::{Deserialize, Serialize};

use super::claims::Claimant;
use super::compare::{EffectiveOutcome, Outcome, timer_hash};
use super::findings::ConflictKey;
use super::hash::hash_numbers;
use super::history::RecordedCommit;
use super::output_changes::{CorrectedOutputs, OutputCorrection};
use super::outputs::RecordedOutput;
use super::place::LanePlace;
use super::refetch::CallKey;

/// Identifies an outcome within a lane's history. A key has no commit number and no offset in
/// `_decisions`, since a restore or a split changes those.
///
/// | Part | In a recorded commit | For an inserted attempt |
/// |---|---|---|
/// | 0 | The commit's time, by which keys sort | [`INSERTED`](Self::INSERTED) |
/// | 1 | The commit's [hash](RecordedCommit::hash) | A hash of the record's partition, and of when the lane began to read it or was last reset |
/// | 2 | Whether it is an attempt or a new timer | Whether it is an attempt or a new timer |
/// | 3 | The index of the attempt in the commit | The record's offset, or the ID of an added record |
/// | 4 | The hash of a new timer, or 0 | The hash of a new timer, or 0 |
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct AmendmentKey([u64; 5]);

impl AmendmentKey {
    /// The value of a key's part 2 if the outcome belongs to an attempt, and not to a new timer.
    const ATTEMPT: u64 = 0;
    /// The value of a key's part 2 if the outcome belongs to a new timer.
    const NEW_TIMER: u64 = 1;
    /// The first part of all keys that belong to an inserted attempt, in place of a commit's time.
    pub(super) const INSERTED: u64 = u64::MAX;

    /// Returns the key of the attempt with this index in a commit.
    pub(super) fn for_attempt(commit: &RecordedCommit, index: usize) -> Self {
        Self([commit.decisions.time.0, commit.hash, Self::ATTEMPT, index as u64, 0])
    }

    /// Returns the key of a new timer that fires before the attempt with this index in a commit.
    pub(super) fn for_new_timer(commit: &RecordedCommit, index: usize, timer: &Timer) -> Self {
        let [time, hash, kind] = Self::new_timers_prefix(commit);
        Self([time, hash, kind, index as u64, timer_hash(timer)])
    }

    /// Returns the key of an inserted attempt at a record. `pass_ts` is when the lane began to read
    /// the record's partition, or was last reset.
    pub(super) fn for_addition(record: RecordPosition, pass_ts: Timestamp) -> Self {
        let pass = [record.partition.topic.0, record.partition.index.into(), pass_ts.0];
        Self([Self::INSERTED, hash_numbers(pass), Self::ATTEMPT, record.offset.0, 0])
    }

    /// Returns the key of a new timer that fires before the inserted attempt whose key is `self`.
    pub(super) fn for_new_timer_before(self, timer: &Timer) -> Self {
        let [inserted, pass, _, id, _] = self.0;
        Self([inserted, pass, Self::NEW_TIMER, id, timer_hash(timer)])
    }

    /// Hashes the key together with its lane, which identifies the outcome among those of all lanes
    /// and deployments.
    pub(super) fn identity(&self, lane: LaneId) -> u64 {
        let LaneId { deployment, source } = lane;
        hash_numbers([deployment.0, source.topic.0, source.index.into(), hash_numbers(self.0)])
    }

    /// Returns the prefix that the keys of all new timers in a commit share.
    pub(super) fn new_timers_prefix(commit: &RecordedCommit) -> [u64; 3] {
        [commit.decisions.time.0, commit.hash, Self::NEW_TIMER]
    }

    /// Returns the time that the module saw in the key's commit, or `None` if the key belongs to an
    /// inserted attempt.
    pub(super) fn commit_time(&self) -> Option<Timestamp> {
        (self.0[0] != Self::INSERTED).then_some(Timestamp(self.0[0]))
    }

    /// Returns the key's five numbers, under which a [`SpillMap`](crate::spill::SpillMap) stores
    /// the amendment.
    pub(super) fn parts(&self) -> &[u64] {
        &self.0
    }
}

/// A value that a repair logs in `_repairs`, to publish it afterward or for later replays to read.
#[derive(Serialize, Deserialize)]
pub(super) enum RepairEntry {
    /// An outcome that the repair has changed, with the source partition of its lane.
    Outcome(PartitionId, Box<Amendment>),
    /// An idempotency key that the repair has claimed in any lane: the hash of the key, and the
    /// record that has claimed it.
    Claim(u64, Claimant),
    /// An HTTP request that must not be sent without an operator's decision. It has a header that
    /// makes the broker turn it into a dead letter.
    Request(Box<RecordWrite>),
    /// A retracted HTTP request that may have reached its receiver: the hashes that identify its
    /// record, and a description for the operator.
    MayHaveArrived(ConflictKey, String),
    /// A late record that the repair has admitted, with the source partition of its lane. Later
    /// replays admit it too.
    Admitted(PartitionId, RecordPosition),
    /// The response to a safe HTTP call that the repair has sent, which later replays reuse.
    Response(CallKey, Box<CallResponse>),
    /// An obsolete claim that the repair has freed: the hash of the key, and the record that had it.
    Freed(u64, Claimant),
}

/// The new outcome of a record or timer.
pub(super) struct Amendment {
    pub key: AmendmentKey,
    /// The record or timer, as its corrections name it.
    pub cause: CorrectionCause,
    /// The partition of the record or timer.
    pub partition: PartitionId,
    /// The key, name and time of the timer, if the outcome belongs to a new timer.
    pub new_timer: Option<ReplayTimer>,
    /// The decision that the amendment replaces. `None` if there was none, as for a timer that had
    /// not fired.
    pub replaced: Option<Decision>,
    pub outcome: Outcome,
    /// Whether the record or timer made HTTP requests before this amendment.
    pub had_requests: bool,
    /// Whether a reset has since made the lane process the record again. The effects that the
    /// amendment adds may then have happened already.
    pub was_processed_again: bool,
    /// Whether the module got the value of an edited dead letter.
    pub is_edited: bool,
    /// The point of the lane's history at which the outcome takes effect. `None` if that is the
    /// record's last recorded attempt.
    pub place: Option<LanePlace>,
    /// The outputs that the record or timer has in the corrected views of its topics after this
    /// amendment.
    pub outputs: CorrectedOutputs,
    /// The corrections that turn the previous outputs into [`outputs`](Self::outputs).
    pub corrections: Vec<OutputCorrection>,
    /// The changes to the outputs that have no place in a corrected view: HTTP requests, delayed
    /// outputs and last values.
    pub others: OutputsDiff,
    /// One reserved ID for each delayed output that the amendment adds, in the order of
    /// `others.added`. The output gets that ID if the repair schedules it for delivery.
    pub schedule_ids: Vec<ScheduleId>,
    /// The dead letter to write, if the new outcome is a failure.
    pub dead_letter: Option<Box<RecordWrite>>,
}

serialize_as_array!(Amendment [
    key, cause, partition, new_timer, replaced, outcome, had_requests, was_processed_again, is_edited, place, outputs, corrections, others,
    schedule_ids, dead_letter
]);

impl Amendment {
    /// Whether the amendment belongs to a timer that neither the lane nor an earlier repair has
    /// fired.
    pub(super) fn is_of_new_timer(&self) -> bool {
        self.new_timer.is_some() && self.replaced.is_none()
    }
}

impl From<Amendment> for EffectiveOutcome {
    fn from(amendment: Amendment) -> Self {
        let Amendment { outcome, had_requests, place, outputs, others, schedule_ids, .. } =
            amendment;
        let OutputsDiff { kept, added, .. } = others;
        let had_requests = had_requests || added.iter().any(RecordWrite::is_request);

        let mut schedule_ids = schedule_ids.into_iter();
        let CorrectedOutputs { current: mut outputs, retracted } = outputs;
        outputs.extend(kept);
        for write in added {
            let schedule_id = write.deliver_at.and_then(|_| schedule_ids.next());
            outputs.push(RecordedOutput { schedule_id, ..write.into() });
        }
        Self { outcome, had_requests, corrected: Some(outputs), retracted, place }
    }
}

/// Converts an output that a repair has added into the form in which a later replay compares with
/// it.
impl From<RecordWrite> for RecordedOutput {
    fn from(write: RecordWrite) -> Self {
        Self {
            destination: write.topic.to_string(),
            hash: output_hash(&write),
            record: Some(write.record),
            deliver_at: write.deliver_at,
            is_duplicate: false,
            schedule_id: None,
            partition: 0,
            id: None,
            appended_ts: None,
            place: Place::Original,
            time: Timestamp::ZERO,
            hops: write.hops,
        }
    }
}

/// Returns the hash under which a lane's decisions record an output.
pub(super) fn output_hash(write: &RecordWrite) -> u32 {
    OutputsHash::default().add(write)
}

/// How the requests, delayed outputs and last values of a record or timer change.
#[derive(Default)]
pub(super) struct OutputsDiff {
    /// The previous outputs that the new outcome has too.
    pub(super) kept: Vec<RecordedOutput>,
    /// The previous outputs that the new outcome lacks.
    pub(super) retracted: Vec<RecordedOutput>,
    /// The outputs that only the new outcome has.
    pub(super) added: Vec<RecordWrite>,
}

serialize_as_array!(OutputsDiff [kept, retracted, added]);

impl OutputsDiff {
    /// Whether no output is retracted or added.
    pub(super) fn is_empty(&self) -> bool {
        self.retracted.is_empty() && self.added.is_empty()
    }

    /// Compares outputs as multisets of their hashes, so their order does not matter. An old output that a dedupe window
    /// has dropped is never retracted, since no reader has seen it.
    pub(super) fn new<'a>(
        old: Vec<RecordedOutput>,
        new: impl IntoIterator<Item = &'a RecordWrite>,
    ) -> Self {
        let mut unmatched = old.iter().counts_by(|output| output.hash);
        let mut take_unmatched = |hash: u32| match unmatched.get_mut(&hash) {
            Some(count) if *count > 0 => {
                *count -= 1;
                true
            }
            _ => false,
        };

        let mut diff = Self::default();
        for write in new {
            if !take_unmatched(output_hash(write)) {
                diff.added.push(write.clone());
            }
        }
        // The counts that remain are the old outputs that no new one has matched.
        for output in old {
            if take_unmatched(output.hash) && !output.is_duplicate {
                diff.retracted.push(output);
            } else {
                diff.kept.push(output);
            }
        }
        diff
    }
}

#[cfg(test)]
pub(super) mod tests {
    use logmill_model::{Offset, Record, TopicId};

    use super::*;

    /// An output to the topic `out`.
    pub(in crate::replay) fn output(value: &'static str) -> RecordWrite {
        let record = Record { value: Some(value.into()), ..Record::default() };
        RecordWrite::new("out".parse().unwrap(), record, 1)
    }

    /// The amendment of a record with the key `ada`, whose outputs change from `old` to `new`.
    fn amendment(replaced: Decision, old: &[RecordWrite], new: &[RecordWrite]) -> Amendment {
        let diff = OutputsDiff::new(old.iter().cloned().map(RecordedOutput::from).collect(), new);
        let key = Some("ada".into());
        let offset = Some(Offset(7));
        Amendment {
            key: AmendmentKey::default(),
            cause: CorrectionCause { topic: "in".into(), partition: 0, offset, key, timer: None },
            partition: PartitionId::new(TopicId(32), 0),
            new_timer: None,
            replaced: Some(replaced),
            outcome: Outcome {
                decision: Some(Decision::Done),
                outputs: new.len() as u32,
                hash: None,
            },
            had_requests: false,
            was_processed_again: false,
            is_edited: false,
            place: None,
            outputs: CorrectedOutputs::default(),
            corrections: Vec::new(),
            others: diff,
            schedule_ids: Vec::new(),
            dead_letter: None,
        }
    }

    #[test]
    fn outputs_are_compared_as_multisets() {
        for (old, new, kept_retracted_added) in [
            (&["a", "b"][..], &["b", "a"][..], (2, 0, 0)),
            (&["a", "b"], &["a", "c"], (1, 1, 1)),
            (&["a", "a", "a"], &["a"], (1, 2, 0)),
            (&["a"], &["a", "a"], (1, 0, 1)),
        ] {
            let recorded = old.iter().map(|value| output(value).into()).collect();
            let replayed: Vec<_> = new.iter().map(|value| output(value)).collect();
            let diff = OutputsDiff::new(recorded, &replayed);
            let counts = (diff.kept.len(), diff.retracted.len(), diff.added.len());
            assert_eq!(counts, kept_retracted_added, "{old:?} becomes {new:?}");
        }
    }

    #[test]
    fn an_output_that_a_dedupe_window_has_dropped_is_not_retracted() {
        let dropped = RecordedOutput { is_duplicate: true, ..output("a").into() };
        assert!(OutputsDiff::new(vec![dropped], &[]).retracted.is_empty());
    }

    #[test]
    fn repeating_a_repair_changes_no_output() {
        let fixed = [output("a"), output("c")];
        let first = amendment(Decision::Done, &[output("a"), output("b")], &fixed);
        let second = OutputsDiff::new(EffectiveOutcome::from(first).corrected.unwrap(), &fixed);
        assert!(second.retracted.is_empty() && second.added.is_empty());
    }
}
