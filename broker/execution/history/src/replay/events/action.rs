//! Decides whether a replay repeats a recorded attempt, based on what happened to its record later.
//! Does no IO.
//!
//! The rules keep a record from taking effect twice, or against an operator's decision.

use logmill_model::{Csn, FailureReason};
use logmill_wasm::Failure;
use logmill_wire::{Decision, SkipReason};

/// The way in which a replay handles a recorded attempt.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::replay) enum Action {
    /// The module is called.
    Call,
    /// The attempt fails without invoking the module, as it did in the lane.
    Fail(Box<Failure>),
    /// The module is not called for this attempt. Either a later attempt at the same record calls
    /// it, or the record is outside the replayed ranges.
    Defer,
    /// The module is not called, and the record is reported as skipped.
    Skip(SkipReason),
    /// The module is not called, because a correction has retracted the record. It then has no outcome.
    Retract,
}

/// The facts about a recorded attempt, and about the later fate of its record, that decide its
/// [`Action`].
#[derive(Clone, Copy)]
pub(super) struct AttemptFacts {
    /// The commit of the attempt.
    pub(super) csn: Csn,
    pub(super) decision: Decision,
    /// Whether the record, or a dead letter that replaces it, can still be read.
    pub(super) is_retained: bool,
    /// Whether a correction has retracted the record.
    pub(super) is_retracted: bool,
    /// The commit of the record's first attempt, if this attempt has no final outcome and the
    /// record is still parked today.
    pub(super) parked_since: Option<Csn>,
    /// The reason to skip the record, if it was purged, was processed again after a reset, or
    /// awaits a redrive.
    pub(super) skip_reason: Option<SkipReason>,
    /// The commit in which the record's last redrive began, if an operator had edited its dead
    /// letter and that redrive has neither failed nor dropped the record.
    pub(super) edited_redrive: Option<Csn>,
    /// Whether the attempt failed, and a later retry succeeded.
    pub(super) is_retried_successfully: bool,
    /// The commit in which the record last made an HTTP call, if the record has become a dead
    /// letter.
    pub(super) last_call: Option<Csn>,
}

impl Action {
    /// Chooses the action for an attempt. Never returns [`Action::Fail`], which is set afterward
    /// for a record that the lane rejected because its key belongs to another partition.
    pub(super) fn choose(facts: AttemptFacts) -> Self {
        let runs_again = facts.decision.runs_again();
        if runs_again && facts.parked_since.is_some_and(|since| since <= facts.csn) {
            // The lane will try again. If the replay succeeded too, the record would take effect twice.
            return Self::Skip(SkipReason::Unsettled);
        }
        if let Some(reason) = facts.skip_reason {
            return Self::Skip(reason);
        }
        if facts.decision.reason() == Some(FailureReason::Expired) {
            return Self::Skip(SkipReason::Expired);
        }
        if facts.is_retracted {
            return Self::Retract;
        }
        if !facts.is_retained {
            return Self::Skip(SkipReason::Removed);
        }

        // The record has had its effect, and readers have seen it. Succeeding earlier would only move that effect.
        let precedes_edited_redrive = facts.edited_redrive.is_some_and(|start| facts.csn < start);
        if precedes_edited_redrive || facts.is_retried_successfully {
            return Self::Defer;
        }
        // Only the attempts after the last call have all the record's responses, and show which
        // calls may have had an effect.
        let precedes_call = facts.last_call.is_some_and(|last| facts.csn <= last);
        if facts.decision == Decision::Waiting || precedes_call {
            return Self::Defer;
        }
        Self::Call
    }
}

#[cfg(test)]
mod tests {
    use super::Action::{Call, Defer, Skip};
    use super::*;

    const DONE: AttemptFacts = AttemptFacts {
        csn: Csn(10),
        decision: Decision::Done,
        is_retained: true,
        is_retracted: false,
        parked_since: None,
        skip_reason: None,
        edited_redrive: None,
        is_retried_successfully: false,
        last_call: None,
    };
    const RETRIED: AttemptFacts =
        AttemptFacts { decision: Decision::Retried(FailureReason::Trap), ..DONE };
    const DEAD: AttemptFacts =
        AttemptFacts { decision: Decision::DeadLettered(FailureReason::Trap), ..DONE };

    #[test]
    fn an_attempt_is_repeated_unless_its_record_could_take_effect_twice_or_against_an_operator() {
        let purged = Some(SkipReason::Purged);
        let expired_to_dead_letter = Decision::DeadLettered(FailureReason::Expired);
        let cases = [
            ("done", DONE, Call),
            ("retried, and failed for good", RETRIED, Call),
            ("a dead letter", DEAD, Call),
            (
                "still parked",
                AttemptFacts { parked_since: Some(Csn(10)), ..RETRIED },
                Skip(SkipReason::Unsettled),
            ),
            (
                "parked only after a reset",
                AttemptFacts { parked_since: Some(Csn(11)), ..RETRIED },
                Call,
            ),
            ("purged", AttemptFacts { skip_reason: purged, ..DEAD }, Skip(SkipReason::Purged)),
            (
                "purged and removed",
                AttemptFacts { skip_reason: purged, is_retained: false, ..DEAD },
                Skip(SkipReason::Purged),
            ),
            (
                "expired",
                AttemptFacts { decision: expired_to_dead_letter, ..DONE },
                Skip(SkipReason::Expired),
            ),
            ("removed", AttemptFacts { is_retained: false, ..DONE }, Skip(SkipReason::Removed)),
            ("waiting for a call", AttemptFacts { decision: Decision::Waiting, ..DONE }, Defer),
            ("before the last call", AttemptFacts { last_call: Some(Csn(11)), ..DEAD }, Defer),
            ("after the last call", AttemptFacts { last_call: Some(Csn(9)), ..DEAD }, Call),
            ("before an edit", AttemptFacts { edited_redrive: Some(Csn(11)), ..DEAD }, Defer),
            (
                "the redrive of an edit",
                AttemptFacts { edited_redrive: Some(Csn(10)), ..DONE },
                Call,
            ),
            (
                "a retry has succeeded",
                AttemptFacts { is_retried_successfully: true, ..RETRIED },
                Defer,
            ),
        ];
        for (case, facts, expected) in cases {
            assert_eq!(Action::choose(facts), expected, "{case}");
        }
    }
}
