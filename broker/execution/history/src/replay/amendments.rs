//! The changes that a repair makes to recorded outcomes.
//!
//! Decisions are never rewritten. Instead, a repair logs an *amendment* in `_repairs` for each outcome that differs. Its
//! corrections are derived from the amendments, and later replays compare with the amended outcomes, so that repeating a
//! repair finds no difference.

use itertools::Itertools as _;
use logmill_model::{
    CorrectionCause, PartitionId, ScheduleId, Timer, Timestamp, serialize_as_array,
};
use logmill_runtime::modules::outputs::OutputsHash;
use logmill_state::internal::RecordWrite;
use logmill_wire::{Decision, ReplayTimer};
use serde::{Deserialize, Serialize};

use super::claims::ClaimOwner;
use super::compare::{EffectiveOutcome, Outcome, timer_hash};
use super::findings::ConflictKey;
use super::history::RecordedCommit;
use super::outputs::RecordedOutput;

/// Identifies an outcome within a lane's history. Keys sort by the time of their commits.
///
/// The parts are the commit's time, its [hash](RecordedCommit::hash), the kind of outcome, the index of an attempt in the
/// commit, and the hash of a new timer. A key has no commit number or offset, since a restore or a split changes those.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct AmendmentKey([u64; 5]);

impl AmendmentKey {
    const ATTEMPT: u64 = 0;
    const NEW_TIMER: u64 = 1;

    /// The key of the attempt with this index in a commit.
    pub(super) fn for_attempt(commit: &RecordedCommit, index: usize) -> Self {
        Self([commit.decisions.time.0, commit.hash, Self::ATTEMPT, index as u64, 0])
    }

    /// The key of a timer that the lane has not fired, and that fires before the attempt with this index.
    pub(super) fn for_new_timer(commit: &RecordedCommit, index: usize, timer: &Timer) -> Self {
        let [time, hash, kind] = Self::new_timers_prefix(commit);
        Self([time, hash, kind, index as u64, timer_hash(timer)])
    }

    /// The first parts of the keys of all new timers in a commit.
    pub(super) fn new_timers_prefix(commit: &RecordedCommit) -> [u64; 3] {
        [commit.decisions.time.0, commit.hash, Self::NEW_TIMER]
    }

    /// The time that the module saw in the commit.
    pub(super) fn commit_time(&self) -> Timestamp {
        Timestamp(self.0[0])
    }

    /// The key for a [`SpillMap`](super::spill::SpillMap).
    pub(super) fn parts(&self) -> &[u64] {
        &self.0
    }
}

/// An item in a repair's pages of amendments. A [`PartitionId`] is the source of a lane.
#[derive(Serialize, Deserialize)]
pub(super) enum RepairEntry {
    /// An outcome that the repair has changed.
    Outcome(PartitionId, Box<Amendment>),
    /// The hash of an idempotency key that the repair has claimed, in any lane.
    Claim(u64, ClaimOwner),
    /// An HTTP request with the header that makes the sender turn it into a dead letter.
    Request(Box<RecordWrite>),
    /// A retracted request that may have arrived: its key, and a description.
    MayHaveArrived(ConflictKey, String),
}

/// The new outcome of a record or timer.
pub(super) struct Amendment {
    pub key: AmendmentKey,
    /// The record or timer, as its corrections name it.
    pub cause: CorrectionCause,
    /// The partition of the record or timer.
    pub partition: PartitionId,
    /// Set for a timer that the lane has not fired.
    pub new_timer: Option<ReplayTimer>,
    /// The previous decision; `None` for a timer that had not fired.
    pub replaced: Option<Decision>,
    pub outcome: Outcome,
    /// Whether it had HTTP requests before.
    pub had_requests: bool,
    /// Whether a reset has made the lane process it again, so that it may have had its added effects since.
    pub was_processed_again: bool,
    /// Whether the module got the value of an edited dead letter.
    pub is_edited: bool,
    /// The previous outputs that the new outcome lacks.
    pub retracted: Vec<RecordedOutput>,
    /// The previous outputs that the new outcome has too.
    pub kept: Vec<RecordedOutput>,
    /// The outputs that only the new outcome has.
    pub added: Vec<RecordWrite>,
    /// The IDs that the delayed outputs in `added` get if they are scheduled, in the same order.
    pub schedule_ids: Vec<ScheduleId>,
    /// Set if the new outcome is a dead letter.
    pub dead_letter: Option<Box<RecordWrite>>,
}

serialize_as_array!(Amendment [
    key, cause, partition, new_timer, replaced, outcome, had_requests, was_processed_again, is_edited, retracted, kept, added,
    schedule_ids, dead_letter
]);

impl From<Amendment> for EffectiveOutcome {
    fn from(amendment: Amendment) -> Self {
        let Amendment { outcome, had_requests, kept, added, schedule_ids, .. } = amendment;
        let had_requests = had_requests || added.iter().any(RecordWrite::is_request);

        let mut schedule_ids = schedule_ids.into_iter();
        let mut outputs = kept;
        for write in added {
            let schedule_id = write.deliver_at.and_then(|_| schedule_ids.next());
            outputs.push(RecordedOutput { schedule_id, ..write.into() });
        }
        Self { outcome, had_requests, corrected: Some(outputs) }
    }
}

/// An output that a repair has added, as a later replay sees it.
impl From<RecordWrite> for RecordedOutput {
    fn from(write: RecordWrite) -> Self {
        Self {
            destination: write.topic.to_string(),
            hash: output_hash(&write),
            record: Some(write.record),
            deliver_at: write.deliver_at,
            is_duplicate: false,
            schedule_id: None,
        }
    }
}

/// The hash by which decisions identify one output.
pub(super) fn output_hash(write: &RecordWrite) -> u32 {
    OutputsHash::default().add(write)
}

/// How the outputs of a record or timer change.
#[derive(Default)]
pub(super) struct OutputsDiff {
    pub(super) kept: Vec<RecordedOutput>,
    pub(super) retracted: Vec<RecordedOutput>,
    pub(super) added: Vec<RecordWrite>,
}

impl OutputsDiff {
    /// Compares outputs as multisets of their hashes, so their order does not matter. An old output that a dedupe window
    /// has dropped is never retracted, since no reader has seen it.
    pub(super) fn new(old: Vec<RecordedOutput>, new: &[RecordWrite]) -> Self {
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
            retracted: diff.retracted,
            kept: diff.kept,
            added: diff.added,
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
