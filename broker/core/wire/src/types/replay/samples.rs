//! Chooses the differences that a replay keeps as examples. A *difference* is a record or timer
//! whose outcome in the replay differs from its earlier one.
//!
//! A replay may find millions of differences of one kind before the first of another. So it keeps
//! the first differences up to a limit, and beyond that limit still a few *samples* of each kind.
//! The samples are bounded, because both the number of kinds and the size of one example are.

use super::{
    OutputsChange, ReplayCounts, ReplayDescription, ReplayDifference, ReplayOutcome, ReplayVerdict,
};
use crate::Decision;

/// The way in which an outcome differs. Differences of one kind probably have the same cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DifferenceKind {
    before: ReplayVerdict,
    after: ReplayVerdict,
    outputs: OutputsChange,
    /// Whether the difference comes from trying a version that is not deployed on the deployment's
    /// current state, and not from replaying history.
    on_current_state: bool,
}

impl DifferenceKind {
    /// Creates the kind for a replayed record or timer from its earlier and its new outcome. An
    /// outcome is `None` for a timer that has not fired.
    pub fn new(before: Option<Decision>, after: Option<Decision>, outputs: OutputsChange) -> Self {
        Self {
            before: before.map_or(ReplayVerdict::NOT_FIRED, ReplayVerdict::from),
            after: after.map_or(ReplayVerdict::NOT_FIRED, ReplayVerdict::from),
            outputs,
            on_current_state: false,
        }
    }
}

impl From<&ReplayDifference> for DifferenceKind {
    fn from(difference: &ReplayDifference) -> Self {
        let ReplayDifference { before, after, on_current_state, .. } = difference;
        let outputs = match (has_outputs(before), has_outputs(after)) {
            (false, false) => OutputsChange::Same,
            (false, true) => OutputsChange::New,
            (true, false) => OutputsChange::Vanished,
            // Only the verdict `done` has outputs, so the verdicts are equal, and the outputs must differ.
            (true, true) => OutputsChange::Changed,
        };
        Self {
            before: before.verdict,
            after: after.verdict,
            outputs,
            on_current_state: *on_current_state,
        }
    }
}

/// Whether an outcome has outputs, including any that its example omits.
fn has_outputs(outcome: &ReplayOutcome) -> bool {
    !outcome.outputs.is_empty() || outcome.missing.is_some()
}

/// Counts the examples that are kept, and decides whether there is room for another.
#[derive(Debug, Default)]
pub struct KeptExamples {
    count: usize,
    bytes: usize,
    /// The number of examples of each kind, for at most [`ReplayCounts::CHANGES_MAX`] kinds.
    kinds: Vec<(DifferenceKind, usize)>,
}

impl KeptExamples {
    /// The number of examples of each kind that are kept even beyond the overall limits.
    pub const SAMPLES_PER_KIND: usize = 3;

    /// Whether another example of this kind may be kept.
    pub fn has_room_for(&self, kind: DifferenceKind) -> bool {
        let is_within_limits = self.count < ReplayDescription::EXAMPLES_MAX
            && self.bytes < ReplayDescription::EXAMPLES_BYTES_MAX;
        is_within_limits || self.lacks_samples_of(kind)
    }

    /// Whether another example of this kind is needed as a sample: the kind has fewer than
    /// [`SAMPLES_PER_KIND`](Self::SAMPLES_PER_KIND), and is or can still be tracked.
    pub fn lacks_samples_of(&self, kind: DifferenceKind) -> bool {
        match self.kinds.iter().find(|(known, _)| *known == kind) {
            Some((_, count)) => *count < Self::SAMPLES_PER_KIND,
            None => self.kinds.len() < ReplayCounts::CHANGES_MAX,
        }
    }

    /// Counts an example whose size is not known yet. [`add_bytes`](Self::add_bytes) adds that later.
    pub fn add_kind(&mut self, kind: DifferenceKind) {
        self.count += 1;
        if let Some((_, count)) = self.kinds.iter_mut().find(|(known, _)| *known == kind) {
            *count += 1;
        } else if self.kinds.len() < ReplayCounts::CHANGES_MAX {
            self.kinds.push((kind, 1));
        }
    }

    /// Adds the size of an example that is already counted.
    pub fn add_bytes(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Counts an example and its size.
    pub fn add(&mut self, example: &ReplayDifference) {
        self.add_kind(example.into());
        self.add_bytes(example.bytes());
    }

    /// Removes the examples that exceed the limits, after those of several shards were merged.
    pub(super) fn trim(examples: &mut Vec<ReplayDifference>) {
        let mut kept = Self::default();
        examples.retain(|example| {
            let has_room = kept.has_room_for(example.into());
            if has_room {
                kept.add(example);
            }
            has_room
        });
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{FailureReason, Offset};

    use super::*;
    use crate::ReplayOutput;

    const FAILED: Decision = Decision::DeadLettered(FailureReason::Trap);

    /// A record that had no output with the decision `before`, and now is done with an output of this size.
    fn example(before: Decision, bytes: usize) -> ReplayDifference {
        let outcome = |decision: Decision, outputs| ReplayOutcome {
            verdict: decision.into(),
            detail: None,
            outputs,
            missing: None,
        };
        let value = Some(vec![b'x'; bytes].into());
        let output =
            ReplayOutput { topic: "out".parse().unwrap(), key: None, value, headers: Vec::new() };
        ReplayDifference {
            topic: "in".parse().unwrap(),
            partition: 0,
            offset: Some(Offset(0)),
            timer: None,
            on_current_state: false,
            before: outcome(before, Vec::new()),
            after: outcome(Decision::Done, vec![output]),
        }
    }

    #[test]
    fn a_rare_kind_keeps_its_samples_beyond_either_limit() {
        for (bytes, frequent_kept) in [(1, ReplayDescription::EXAMPLES_MAX), (32 << 10, 128)] {
            let mut examples = vec![example(Decision::Dropped, bytes); 1500];
            examples.extend(vec![example(FAILED, bytes); 10]);
            KeptExamples::trim(&mut examples);

            let rare = examples.iter().filter(|kept| kept.before.verdict == FAILED.into()).count();
            assert_eq!(rare, KeptExamples::SAMPLES_PER_KIND);
            assert_eq!(examples.len() - rare, frequent_kept);
        }
    }

    #[test]
    fn an_example_has_the_kind_of_its_difference_even_without_its_outputs() {
        let kind = DifferenceKind::new(Some(FAILED), Some(Decision::Done), OutputsChange::New);
        let mut example = example(FAILED, 1);
        assert_eq!(DifferenceKind::from(&example), kind);

        example.after.outputs.clear();
        example.after.missing = Some("too large".to_owned());
        assert_eq!(DifferenceKind::from(&example), kind);
    }
}
