//! The outcomes that a replay compares, and their comparison. Does no IO.
//!
//! One side is the [`ReplayedOutcome`] of the replayed version. The other is the
//! [`EffectiveOutcome`] that the record has today, or the replayed outcome of a baseline version.
//! Both are reduced to an [`Outcome`], in which a hash stands for the outputs, so that an unchanged
//! record needs no read of its old outputs.
//!
//! A *decision* is the result of one attempt, such as done or dead-lettered. An *inserted attempt*
//! is one that the lane never made, at an added, moved or late record. A failed record is
//! *withheld* if it stays a dead letter although the replayed version succeeds, because its success
//! would need an action in the past. A *pinned* call is an unsafe HTTP call that may have had an
//! effect.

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

/// The comparable summary of an outcome: its decision, and the number and hash of its outputs. A
/// dead letter does not count as an output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Outcome {
    /// The decision of the last attempt. `None` for a timer that has not fired, or a record that is
    /// absent.
    pub(crate) decision: Option<Decision>,
    /// The number of outputs.
    pub(crate) outputs: u32,
    /// The hash of all outputs, or `None` if there are none or it is not known.
    pub(crate) hash: Option<u32>,
}

serialize_as_array!(Outcome [decision, outputs, hash]);

/// The outcome that a record or timer has today: the one that the lane recorded, or the one that
/// the latest repair gave it. The default value stands for a timer that has not fired.
#[derive(Default)]
pub(super) struct EffectiveOutcome {
    pub(super) outcome: Outcome,
    /// Whether the record has ever had HTTP requests, including ones that a repair has retracted.
    pub(super) had_requests: bool,
    /// The outputs, if a repair has changed the outcome. If `None`, they must be read from their
    /// topics.
    pub(super) corrected: Option<Vec<RecordedOutput>>,
    /// The outputs that repairs have retracted.
    pub(super) retracted: Vec<RecordedOutput>,
    /// The place in the lane's history at which the outcome takes effect. `None` if that is the
    /// last recorded attempt.
    pub(super) place: Option<LanePlace>,
}

/// The result of an inserted attempt.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum InsertionResult {
    /// The attempt has taken effect. `is_newly_admitted` is set if the record is late, and no
    /// earlier repair has admitted it.
    Kept { is_newly_admitted: bool },
    /// The attempt was discarded because of `cause`, so the record keeps any recorded attempts.
    /// `unanswered_host` is the receiver of a safe HTTP call that the replay was not allowed to
    /// send, if that is why the attempt failed.
    Discarded { cause: String, unanswered_host: Option<String> },
}

/// An attempt in which a replayed version has failed.
#[derive(Debug)]
pub(super) struct AttemptFailure {
    pub(super) failure: Failure,
    /// The retry delay that the module requested, in milliseconds. `None` if it requested none, or
    /// if no retry follows.
    pub(super) retry_after_ms: Option<u64>,
}

serialize_as_array!(AttemptFailure [failure, retry_after_ms]);

/// An HTTP call that a module has made in a module test.
#[derive(Debug)]
pub(super) struct SentCall {
    /// The number of the attempt that made the call, from 1.
    pub(super) attempt: u32,
    pub(super) call: HttpCall,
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
    /// The outputs, followed by the HTTP requests. Left empty if they equal the recorded ones and
    /// are not written anywhere.
    pub(super) outputs: Vec<RecordWrite>,
    /// Whether the outcome belongs to a timer that had already sent its HTTP requests before a
    /// repair postponed it.
    pub(super) were_requests_sent: bool,
    /// The dead letter to write, if the last attempt has failed and no retry follows.
    pub(super) dead_letter: Option<Box<RecordWrite>>,
    /// The failed attempts, in order.
    pub(super) failures: Vec<AttemptFailure>,
    /// The module's reason for dropping the record.
    pub(super) drop_reason: Option<String>,
    /// Why the record is withheld, if it is. The outcome then has no effect.
    pub(super) withhold_reason: Option<WithholdReason>,
    /// The value of the version's own timer, if this is the outcome of a timer that has failed or
    /// is withheld.
    pub(super) timer_value: Option<Bytes>,
    /// Describes a pinned HTTP call that has got its recorded response although the version makes it differently.
    pub(super) changed_call: Option<String>,
    /// The HTTP calls that the attempts have made. Filled only in a module test.
    #[serde(skip)]
    pub(super) sent_calls: Vec<SentCall>,
    /// Whether the record was behind the watermark.
    pub(super) is_late: bool,
    /// A number that orders the outcomes of a lane by when they took effect. That can differ from
    /// the order in which they are reported: a record that now succeeds in its first attempt is
    /// reported only at its last recorded attempt. `None` if the outcome took effect before the
    /// replay's start.
    pub(super) sequence: Option<u64>,
    /// The point of the lane's history at which the outcome has taken effect.
    pub(super) place: EffectPlace,
    /// The result of the record's inserted attempt, if it has had one.
    pub(super) insertion: Option<Box<InsertionResult>>,
    /// The host of a safe HTTP call that has made the attempt fail, because the call has no
    /// recorded response and the replay may not send it.
    pub(super) unanswered_host: Option<String>,
}

impl ReplayedOutcome {
    /// Creates an outcome without outputs or failures.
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

    /// Returns the failure of the latest failed attempt, even if a later attempt has succeeded.
    pub(super) fn last_failure(&self) -> Option<&Failure> {
        self.failures.last().map(|attempt| &attempt.failure)
    }

    /// Returns the failure that has made the record a dead letter, or `None` if it is not one.
    pub(super) fn final_failure(&self) -> Option<&Failure> {
        if self.dead_letter.is_some() { self.last_failure() } else { None }
    }

    /// Explains in one line why the record has had no effect. Returns `None` unless it has become a
    /// dead letter, or is withheld.
    pub(super) fn cause_of_failure(&self) -> Option<String> {
        if let Some(withhold_reason) = self.withhold_reason {
            return Some(withhold_reason.explanation().to_owned());
        }
        let failure = self.final_failure()?;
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

/// Returns the first line of a failure's details, truncated to 200 characters. The other lines are
/// a stack trace, which differs among versions.
pub(super) fn headline(detail: &str) -> String {
    const CHARS_MAX: usize = 200;
    detail.lines().next().unwrap_or_default().chars().take(CHARS_MAX).collect()
}

/// Compares two outcomes of a record. Returns `None` if they are equal, and otherwise how their
/// outputs differ. That is [`OutputsChange::Same`] if only the decision differs.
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
    if is_same { None } else { Some(outputs) }
}

/// Adds a handled record to a replay's counts, with its final decision and the number of `retries`
/// before that.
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

/// Adds a record whose outcome differs to a replay's counts. `record` is its position, which may
/// serve as the example of its kind of change, or `None` for a timer without one.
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

/// The details of an attempt that the lane has made, and the outcome that its record has after all
/// repairs.
pub(super) struct RecordedDetails {
    pub(super) commit: Arc<RecordedCommit>,
    /// The index of the attempt among those of its commit.
    pub(super) index: usize,
    /// The decision that the lane recorded, regardless of later repairs.
    pub(super) decision: Decision,
    pub(super) is_redriven: bool,
    /// The results that the module got for the idempotency keys that it claimed.
    pub(super) claims: Vec<RecordedClaim>,
    /// Whether this run of the handler continued an attempt that had waited for an HTTP call.
    pub(super) is_resumed: bool,
    /// Whether the retry period of the record had ended before this attempt.
    pub(super) is_overdue: bool,
    /// Whether the record had a pinned HTTP call after this attempt.
    pub(super) has_pinned_call: bool,
    /// Whether a correction has replaced, moved or retracted the record.
    pub(super) is_corrected: bool,
    pub(super) place: LanePlace,
    pub(super) effective: EffectiveOutcome,
    /// The position of the record's dead letter, if that is neither redriven nor purged.
    pub(super) open_dead_letter: Option<RecordPosition>,
}

/// Returns the due time, key and name of a timer, by which the timers of two versions are matched.
/// A lane fires due timers in this order.
pub(super) fn timer_identity(timer: &Timer) -> (Timestamp, &[u8], &str) {
    (timer.at, &timer.key[..], timer.entry.name.as_str())
}

/// Returns a hash that identifies a timer among those that fire in one event.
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
