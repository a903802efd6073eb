//! Chooses which of a replay's example differences the text output shows.
//!
//! The *samples* are the first few examples of each kind of difference. They are always shown, so
//! that a frequent kind does not hide a rare one.

use logmill_wire::{KeptExamples, ReplayDifference};

/// Returns the examples to show, in their original order: all samples, and further examples while
/// the total is below `wanted`.
pub(super) fn choose(examples: &[ReplayDifference], wanted: usize) -> Vec<&ReplayDifference> {
    let mut seen = KeptExamples::default();
    let mut are_samples = Vec::new();
    for example in examples {
        are_samples.push(seen.lacks_samples_of(example.into()));
        seen.add(example);
    }

    let sample_count = are_samples.iter().filter(|is_sample| **is_sample).count();
    let mut others_left = wanted.saturating_sub(sample_count);
    let mut chosen = Vec::new();
    for (example, is_sample) in examples.iter().zip(are_samples) {
        if is_sample {
            chosen.push(example);
        } else if others_left > 0 {
            others_left -= 1;
            chosen.push(example);
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use logmill_model::Offset;
    use logmill_wire::{Decision, ReplayOutcome};

    use super::*;

    fn example(offset: u64, after: Decision) -> ReplayDifference {
        let outcome = |decision: Decision| ReplayOutcome {
            verdict: decision.into(),
            detail: None,
            outputs: Vec::new(),
            missing: None,
        };
        ReplayDifference {
            topic: "in".parse().unwrap(),
            partition: 0,
            offset: Some(Offset(offset)),
            timer: None,
            on_current_state: false,
            before: outcome(Decision::Done),
            after: outcome(after),
        }
    }

    #[test]
    fn a_frequent_kind_does_not_hide_a_rare_one() {
        let frequent = (0..50).map(|offset| example(offset, Decision::Dropped));
        let rare = (50..55).map(|offset| example(offset, Decision::Duplicate));
        let examples: Vec<_> = frequent.chain(rare).collect();
        let offsets = |wanted| -> Vec<u64> {
            choose(&examples, wanted).iter().map(|shown| shown.offset.unwrap().0).collect()
        };

        assert_eq!(offsets(2), [0, 1, 2, 50, 51, 52]);
        assert_eq!(offsets(8), [0, 1, 2, 3, 4, 50, 51, 52]);
        assert_eq!(offsets(usize::MAX).len(), 55);
    }
}
