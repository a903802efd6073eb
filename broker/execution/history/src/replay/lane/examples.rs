//! Converts outcomes into the form in which a replay stores and shows its *examples*: the first
//! differences that it finds, each with the old and the new outcome. Does no IO.

use logmill_model::{Header, HttpOutput, Record, TopicName};
use logmill_wire::{OutputPair, ReplayOutcome, ReplayOutput, ReplayVerdict};

use crate::limits::REPLAY_OUTPUTS_BYTES_MAX;
use crate::replay::compare::{Outcome, ReplayedOutcome};
use crate::replay::outputs::RecordedOutput;

/// Describes an outcome that the lane or an earlier repair has recorded, with the outputs that can
/// still be read.
pub(super) fn from_recorded(outcome: Outcome, recorded: &[RecordedOutput]) -> ReplayOutcome {
    let outputs: Vec<_> = recorded.iter().filter_map(readable_output).collect();
    let lost = recorded.len() - outputs.len();
    let missing =
        (lost > 0).then(|| format!("{lost} of its outputs were removed, or were duplicates"));
    let verdict = outcome.decision.map_or(ReplayVerdict::NOT_FIRED, ReplayVerdict::from);
    limit_size(ReplayOutcome { verdict, detail: None, outputs, missing })
}

/// Describes the outcome of a replayed version. `None` stands for a timer that the version has not
/// fired.
pub(in crate::replay) fn from_replayed(replayed: Option<&ReplayedOutcome>) -> ReplayOutcome {
    let Some(replayed) = replayed else { return from_recorded(Outcome::NOT_FIRED, &[]) };
    let outputs =
        replayed.outputs.iter().map(|write| with_time(write.topic.clone(), &write.record));
    limit_size(ReplayOutcome {
        verdict: replayed.decision.into(),
        detail: replayed.last_failure().map(|failure| failure.detail.clone()),
        outputs: outputs.collect(),
        missing: None,
    })
}

/// Converts a recorded output, or returns `None` if its record or its topic no longer exists.
fn readable_output(output: &RecordedOutput) -> Option<ReplayOutput> {
    let topic = if output.destination == HttpOutput::TOPIC {
        TopicName::requests()
    } else {
        output.destination.parse().ok()?
    };
    Some(with_time(topic, output.record.as_ref()?))
}

/// Converts an output, and appends its create time as the last header, so that a difference in that
/// time is shown.
fn with_time(topic: TopicName, record: &Record) -> ReplayOutput {
    let mut output = ReplayOutput::new(topic, record);
    output.headers.push(Header::new("create-time", record.create_ts.0.to_string()));
    output
}

/// Removes the `create-time` header that [`with_time`] has appended, except from the pairs of old
/// and new outputs whose create times differ.
pub(in crate::replay) fn hide_equal_times(before: &mut [ReplayOutput], after: &mut [ReplayOutput]) {
    for pair in OutputPair::find_all(before, after) {
        match pair {
            OutputPair::Both(old, new) => {
                let is_request = after[new].topic == TopicName::requests();
                if is_request || before[old].headers.last() == after[new].headers.last() {
                    before[old].headers.pop();
                    after[new].headers.pop();
                }
            }
            OutputPair::Removed(old) => {
                before[old].headers.pop();
            }
            OutputPair::Added(new) => {
                after[new].headers.pop();
            }
        }
    }
}

/// Drops the outputs that exceed [`REPLAY_OUTPUTS_BYTES_MAX`], and explains that in the outcome's
/// `missing` text.
fn limit_size(mut outcome: ReplayOutcome) -> ReplayOutcome {
    let mut bytes = 0;
    let first_excess = outcome.outputs.iter().position(|output| {
        bytes += output.bytes();
        bytes > REPLAY_OUTPUTS_BYTES_MAX
    });
    if let Some(kept) = first_excess {
        let dropped = outcome.outputs.len() - kept;
        outcome.outputs.truncate(kept);
        outcome
            .missing
            .get_or_insert_with(|| format!("{dropped} of its outputs are too large to keep"));
    }
    outcome
}

#[cfg(test)]
mod tests {
    use logmill_model::Timestamp;
    use logmill_wire::Decision;

    use super::*;

    const DONE: Outcome = Outcome { decision: Some(Decision::Done), outputs: 0, hash: None };

    fn recorded(value_bytes: usize, create_ms: u64) -> RecordedOutput {
        let value = Some(vec![b'x'; value_bytes].into());
        let record = Record { value, create_ts: Timestamp(create_ms), ..Record::default() };
        logmill_state::internal::RecordWrite::new("out".parse().unwrap(), record, 1).into()
    }

    #[test]
    fn an_example_says_why_it_lacks_outputs() {
        let removed = RecordedOutput { record: None, ..recorded(1, 0) };
        let large = || recorded(REPLAY_OUTPUTS_BYTES_MAX * 2 / 3, 0);
        for (outputs, missing) in [
            (vec![recorded(1, 0), removed], "1 of its outputs were removed, or were duplicates"),
            (vec![large(), large(), recorded(1, 0)], "2 of its outputs are too large to keep"),
        ] {
            let example = from_recorded(DONE, &outputs);
            assert_eq!((example.outputs.len(), example.missing.as_deref()), (1, Some(missing)));
        }
    }

    #[test]
    fn the_create_time_is_shown_only_where_it_differs() {
        let mut before = from_recorded(DONE, &[recorded(1, 5), recorded(1, 6)]).outputs;
        let mut after =
            from_recorded(DONE, &[recorded(1, 5), recorded(1, 7), recorded(1, 8)]).outputs;
        hide_equal_times(&mut before, &mut after);
        let header_counts = |outputs: &[ReplayOutput]| -> Vec<_> {
            outputs.iter().map(|output| output.headers.len()).collect()
        };
        assert_eq!(header_counts(&before), [0, 1]);
        assert_eq!(header_counts(&after), [0, 1, 0]);
    }
}
