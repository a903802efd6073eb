//! The outcomes that a replay compares, and their comparison. Does no IO.
//!
//! One side is the [`ReplayedOutcome`] of the replayed version. The other is the [`EffectiveOutcome`] that the record has
//! today, or the replayed outcome of a baseline version. Both are reduced to an [`Outcome`], in which a hash stands for the
//! outputs, so that an unchanged record needs no read of its old outputs.

use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{HttpCall, RecordSource, Timer, Timestamp, serialize_as_array};
use logmill_runtime::lanes::stream::fingerprint;
use logmill_state::internal::{RecordPosition, RecordWrite, RecordedAttempt, RecordedClaim};
use logmill_wasm::Failure;
use logmill_wire::{
    Decision, OutputsChange, ReplayChange, ReplayCounts, ReplayVerdict, ReplayVerdicts,
};
use serde::{Deserialize, Serialize};

use super::downstream::WithholdReason;
use super::history::RecordedCommit;
use super::outputs::RecordedOutput;
use super::place::{EffectPlace, LanePlace};

/// A record's outcome, with a digest of its outputs. A dead letter is not an output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Outcome {
    /// None for a timer that has not fired.
    pub(crate) decision: Option<Decision>,
    /// The number of outputs.
    pub(crate) outputs: u32,
    /// Their hash; None if it is not known.
    pub(crate) hash: Option<u32>,
}

serialize_as_array!(Outcome [decision, outputs, hash]);

/// The outcome that a record or timer has today: the lane's, or the one of the last repair that has changed it. The
/// default value stands for a timer that has not fired.
#[derive(Default)]
pub(super) struct EffectiveOutcome {
    pub(super) outcome: Outcome,
    /// Whether the record has ever had HTTP requests, including ones that a repair has retracted.
    pub(super) had_requests: bool,
    /// Its outputs, if a repair has changed the outcome. Otherwise they are read from their destinations.
    pub(super) corrected: Option<Vec<RecordedOutput>>,
    /// The outputs that repairs have retracted.
    pub(super) retracted: Vec<RecordedOutput>,
    /// Where it takes effect, unless that is the last recorded attempt.
    pub(super) place: Option<LanePlace>,
}

/// What has become of the inserted attempt at a late or moved record.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum InsertionResult {
    /// It has taken effect. The flag is set if the record is late, and no earlier repair has admitted it.
    Kept { is_newly_admitted: bool },
    /// It was discarded for this cause, so the record keeps its recorded attempts.
    Discarded { cause: String, unanswered_host: Option<String> },
}

/// The outcome of a replayed version's attempts at a record or timer.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ReplayedOutcome {
    /// The decision of the last attempt.
    pub(super) decision: Decision,
    /// The number of outputs and HTTP requests.
    pub(super) output_count: u32,
    /// The hash of all outputs and requests; `None` if there are none.
    pub(super) outputs_hash: Option<u32>,
    /// The outputs, followed by the requests. Left empty if they equal the recorded ones and are not written anywhere.
    pub(super) outputs: Vec<RecordWrite>,
    /// Whether these are the requests of a timer that had sent them before a repair armed it again.
    pub(super) were_requests_sent: bool,
    /// Set if the last attempt has failed for good.
    pub(super) dead_letter: Option<Box<RecordWrite>>,
    /// The failed attempts in order, each with the retry delay that the module requested, in milliseconds.
    pub(super) failures: Vec<(Failure, Option<u64>)>,
    /// The module's reason for dropping the record.
    pub(super) drop_reason: Option<String>,
    /// Set if the version has succeeded, but the recorded failure stands. The outcome then has had no effect.
    #[serde(rename = "standing")]
    pub(super) withhold_reason: Option<WithholdReason>,
    /// The value of the version's own timer, if the outcome is a failure of one.
    pub(super) timer_value: Option<Bytes>,
    /// Describes a pinned HTTP call that has got its recorded response although the version makes it differently.
    pub(super) changed_call: Option<String>,
    /// In a module test, the HTTP calls that were sent, each with the number of its attempt.
    #[serde(skip)]
    pub(super) sent_calls: Vec<(u32, HttpCall)>,
    /// Whether the record was behind the watermark.
    pub(super) is_late: bool,
    /// Orders the outcomes of a lane by when they took effect. They are reported in another order, since a record that
    /// succeeds in its first attempt is reported at its last one. `None` if it took effect before the replay's start.
    pub(super) sequence: Option<u64>,
    /// Where it has taken effect.
    pub(super) place: EffectPlace,
    /// Set for a late or moved record.
    pub(super) insertion: Option<Box<InsertionResult>>,
    /// The receiver of a safe call that has failed the attempt, because the replay may not send it.
    pub(super) unanswered_host: Option<String>,
}

impl ReplayedOutcome {
    /// An outcome without outputs or failures.
    pub(super) fn new(decision: Decision) -> Self {
        Self {
            decision,
            output_count: 0,
            outputs_hash: None,
            outputs: Vec::new(),
            were_requests_sent: false,
            dead_letter: None,
            failures: Vec::new(),
            drop_reason: None,
            withhold_reason: None,
            timer_value: None,
            changed_call: None,
            sent_calls: Vec::new(),
            is_late: false,
            sequence: None,
            place: EffectPlace::default(),
            insertion: None,
            unanswered_host: None,
        }
    }

    /// Why the attempt has had no effect, in a line; `None` unless it has failed for good, or its failure stands.
    pub(super) fn cause_of_failure(&self) -> Option<String> {
        if let Some(withhold_reason) = self.withhold_reason {
            return Some(withhold_reason.explanation().to_owned());
        }
        let (failure, _) = self.failures.last().filter(|_| self.dead_letter.is_some())?;
        Some(format!("{}: {}", failure.reason, headline(&failure.detail)))
    }

    /// Whether no retry follows.
    pub(super) fn is_final(&self) -> bool {
        !self.decision.runs_again()
    }
}

impl From<&ReplayedOutcome> for Outcome {
    fn from(replayed: &ReplayedOutcome) -> Self {
        Self {
            decision: Some(replayed.decision),
            outputs: replayed.output_count,
            hash: replayed.outputs_hash,
        }
    }
}

impl Outcome {
    /// The outcome of a timer in a version that does not have it.
    pub(crate) const NOT_FIRED: Self = Self { decision: None, outputs: 0, hash: None };
}

impl From<&RecordedAttempt<'_>> for Outcome {
    fn from(&RecordedAttempt { decision, outputs, hash, .. }: &RecordedAttempt<'_>) -> Self {
        let written = outputs.iter().map(|(_, count)| count).sum();
        // The only record that a failed attempt writes is its dead letter.
        let outputs = if decision == Decision::Done { written } else { 0 };
        Self { decision: Some(decision), outputs, hash }
    }
}

/// The start of the first line of a failure's details. The other lines are a stack trace, which differs among versions.
pub(super) fn headline(detail: &str) -> String {
    const CHARS_MAX: usize = 200;
    detail.lines().next().unwrap_or_default().chars().take(CHARS_MAX).collect()
}

/// Returns how two outcomes of a record differ, or `None` if they are equal.
pub(crate) fn compare(before: &Outcome, after: &Outcome) -> Option<OutputsChange> {
    let outputs = match (before.outputs, after.outputs) {
        (0, 0) => OutputsChange::Same,
        (0, _) => OutputsChange::New,
        (_, 0) => OutputsChange::Vanished,
        (before, after) if before != after => OutputsChange::Changed,
        _ => match before.hash.zip(after.hash) {
            Some((before, after)) if before != after => OutputsChange::Changed,
            _ => OutputsChange::Same,
        },
    };
    let is_same = before.decision == after.decision && outputs == OutputsChange::Same;
    (!is_same).then_some(outputs)
}

/// Counts a record that was handled, and the attempts that failed before.
pub(crate) fn count(counts: &mut ReplayCounts, decision: Decision, retries: u64) {
    counts.records += 1;
    let ReplayVerdicts { done, retry, dead_letter, drop, duplicate } = &mut counts.verdicts;
    *retry += retries;
    match decision {
        Decision::Done => *done += 1,
        Decision::Dropped | Decision::TooManyHops | Decision::Expired => *drop += 1,
        Decision::Duplicate => *duplicate += 1,
        Decision::DeadLettered(_) => *dead_letter += 1,
        Decision::Retried(_) => *retry += 1,
        Decision::Waiting => {}
    }
}

/// Counts a record whose outcome differs.
pub(super) fn count_difference(
    counts: &mut ReplayCounts,
    before: ReplayVerdict,
    after: ReplayVerdict,
    outputs: OutputsChange,
    record: Option<RecordSource>,
) {
    counts.differences += 1;
    counts.add_change(ReplayChange { before, after, outputs, records: 1, example: record });
}

/// An attempt as the lane made it, and as any repair has amended it since.
pub(super) struct RecordedDetails {
    pub(super) commit: Arc<RecordedCommit>,
    /// The index of the attempt in that commit.
    pub(super) index: usize,
    /// The lane's decision, whatever a repair has made of it.
    pub(super) decision: Decision,
    pub(super) is_redriven: bool,
    /// The results that the module got for the idempotency keys that it claimed.
    pub(super) claims: Vec<RecordedClaim>,
    /// Whether it continued an attempt that had waited for an HTTP call.
    pub(super) is_resumed: bool,
    /// Whether the record had a pinned HTTP call after it.
    pub(super) has_pinned_call: bool,
    /// Whether a correction has replaced, moved or retracted the record.
    pub(super) is_corrected: bool,
    pub(super) place: LanePlace,
    pub(super) effective: EffectiveOutcome,
    /// The position of the record's dead letter, if that is neither redriven nor purged.
    pub(super) open_dead_letter: Option<RecordPosition>,
}

/// The fields by which the timers of two versions are matched. A lane fires due timers in this order.
pub(super) fn timer_identity(timer: &Timer) -> (Timestamp, &[u8], &str) {
    (timer.at, &timer.key[..], timer.entry.name.as_str())
}

/// Identifies a timer among those that fire in one event.
pub(super) fn timer_hash(timer: &Timer) -> u64 {
    fingerprint(timer) ^ u64::from(timer.depth)
}

#[cfg(test)]
mod tests {
    use logmill_model::FailureReason::{Error, Rejected, Trap};
    use logmill_model::Offset;

    use super::*;

    fn outcome(decision: Decision, outputs: u32, hash: u32) -> Outcome {
        Outcome { decision: Some(decision), outputs, hash: Some(hash) }
    }

    #[test]
    fn outcomes_differ_by_verdict_reason_and_outputs() {
        use Decision::{DeadLettered, Done, Dropped};
        use OutputsChange::{Changed, New, Same, Vanished};
        for (before, after, expected) in [
            (outcome(Done, 1, 7), outcome(Done, 1, 7), None),
            (outcome(Done, 1, 7), Outcome::NOT_FIRED, Some(Vanished)),
            (Outcome::NOT_FIRED, outcome(Done, 0, 0), Some(Same)),
            (outcome(Done, 1, 7), outcome(Done, 1, 8), Some(Changed)),
            (outcome(Done, 1, 7), outcome(Done, 2, 7), Some(Changed)),
            (outcome(Done, 0, 0), outcome(Done, 2, 7), Some(New)),
            (outcome(Done, 2, 7), outcome(Done, 0, 0), Some(Vanished)),
            (outcome(Done, 0, 0), outcome(Dropped, 0, 0), Some(Same)),
            (outcome(DeadLettered(Trap), 0, 0), outcome(DeadLettered(Trap), 0, 0), None),
            (outcome(DeadLettered(Trap), 0, 0), outcome(DeadLettered(Error), 0, 0), Some(Same)),
            (outcome(DeadLettered(Rejected), 0, 0), outcome(Done, 1, 7), Some(New)),
        ] {
            assert_eq!(compare(&before, &after), expected, "{before:?} {after:?}");
        }
        let unknown = Outcome { hash: None, ..outcome(Done, 1, 7) };
        assert_eq!(compare(&unknown, &outcome(Done, 1, 7)), None);
        assert_eq!(compare(&unknown, &outcome(Done, 2, 7)), Some(Changed));
    }

    #[test]
    fn differences_are_grouped_by_change_with_their_first_example() {
        let mut counts = ReplayCounts::default();
        let record = |offset| Some(RecordSource { topic: "in".into(), partition: 0, offset });
        let fixed = (Decision::DeadLettered(Trap).into(), Decision::Done.into());
        for offset in [3, 5, 7].map(Offset) {
            count(&mut counts, Decision::Done, 1);
            count_difference(&mut counts, fixed.0, fixed.1, OutputsChange::New, record(offset));
        }
        count(&mut counts, Decision::Dropped, 0);
        count_difference(
            &mut counts,
            Decision::Done.into(),
            Decision::Dropped.into(),
            OutputsChange::Vanished,
            record(Offset(8)),
        );
        let verdicts = ReplayVerdicts { done: 3, retry: 3, drop: 1, ..ReplayVerdicts::default() };
        assert_eq!((counts.records, counts.differences, counts.verdicts), (4, 4, verdicts));
        let changes: Vec<_> = counts
            .changes
            .iter()
            .map(|change| (change.records, change.example.as_ref().unwrap().offset.0))
            .collect();
        assert_eq!(changes, [(3, 3), (1, 8)]);
        let mut both = counts.clone();
        both.add(&counts);
        assert_eq!((both.records, both.changes.len(), both.changes[0].records), (8, 2, 6));
    }
}
