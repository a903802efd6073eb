//! Keeps a plain redrive from acting on dead letters that need the user's explicit consent, because
//! sending them again may repeat an effect. Does no IO.
//!
//! A *repair* replays a module's history with corrected code, and makes dead letters of the HTTP
//! requests that it withholds. A *pinned call* is an HTTP call of a handler that may have had an
//! effect.

use std::collections::BTreeSet;

use logmill_model::{ChangedCalls, DeadLetter, FailureReason};
use logmill_wire::RepairImpact;

/// Checks that a dead letter may be redriven by a user who has `selected` dead letters by a failure
/// reason, and has `accepted` some risks.
///
/// # Errors
///
/// A message that says why the dead letter is skipped, and how to redrive it.
pub(super) fn check(
    letter: &DeadLetter,
    selected: Option<FailureReason>,
    accepted: &BTreeSet<RepairImpact>,
) -> Result<(), String> {
    let require = |impact: RepairImpact, risk: &str| {
        if accepted.contains(&impact) {
            return Ok(());
        }
        Err(format!("{risk}; to redrive it anyway, pass --accept {impact}"))
    };

    match letter.reason.parse() {
        Ok(FailureReason::Retracted) => {
            return Err("a repair has retracted this request, so it is never sent again; reconcile it with its receiver, and purge it".to_owned());
        }
        Ok(reason @ (FailureReason::Unsent | FailureReason::Conflicting))
            if selected != Some(reason) =>
        {
            return Err(format!(
                "a repair has withheld this request; `logmill dlq redrive --reason {reason}` sends it"
            ));
        }
        Ok(FailureReason::Conflicting) => {
            let risk = "a wrong request with the same record key may have succeeded";
            require(RepairImpact::ConflictingRequests, risk)?;
        }
        _ => {}
    }

    if letter.is_probable_duplicate() {
        let risk = "a repair has found that this record may have had its effects already";
        require(RepairImpact::ProbableDuplicates, risk)?;
    }
    Ok(())
}

/// Whether a redrive can repeat the pinned calls of a dead letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PinnedCalls {
    /// Each has its response, or would be recognized by its host. Or there are none.
    Repeatable,
    /// One may have arrived, and its host may not recognize it.
    Uncertain,
    /// Their history no longer exists.
    Lost,
}

/// Checks that a redrive does not repeat a dead letter's pinned calls without the user's consent.
///
/// `choice` is how the user wants to treat calls that cannot be matched with their history. It is
/// allowed only if the handler has failed to repeat a pinned call (the reason `call-changed`), or
/// if the `calls` are lost.
///
/// # Errors
///
/// A message that says why the dead letter is skipped, and how to redrive it.
pub(super) fn check_calls(
    letter: &DeadLetter,
    calls: PinnedCalls,
    choice: Option<ChangedCalls>,
    accepted: &BTreeSet<RepairImpact>,
) -> Result<(), String> {
    if calls == PinnedCalls::Uncertain && !accepted.contains(&RepairImpact::RepeatedCalls) {
        return Err(format!(
            "one of its calls may have arrived, and its host would not recognize it again, so a redrive may repeat an effect such as a charge; check with the receiver, and purge it or pass --accept {}",
            RepairImpact::RepeatedCalls
        ));
    }
    let are_calls_lost = calls == PinnedCalls::Lost;
    if are_calls_lost && choice != Some(ChangedCalls::Forget) {
        return Err(format!(
            "its calls may have had effects, but a reset or a change of sources has deleted their responses; reconcile it with their receiver and purge it, or send them again with --calls forget --accept {}",
            RepairImpact::RepeatedCalls
        ));
    }
    let Some(choice) = choice else { return Ok(()) };
    if !are_calls_lost && letter.clone().latest().reason != FailureReason::CallChanged.as_str() {
        return Err("its calls have not changed; redrive it without --calls".to_owned());
    }
    if choice == ChangedCalls::Forget && !accepted.contains(&RepairImpact::RepeatedCalls) {
        return Err(format!(
            "forgetting its calls may repeat their effects, such as a charge; to redrive it anyway, pass --accept {}",
            RepairImpact::RepeatedCalls
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use logmill_model::FailureReason::{Conflicting, ProbableDuplicate, Retracted, Trap, Unsent};
    use logmill_model::{Offset, Record, RecordSource};

    use super::*;

    /// A dead letter that has failed for these reasons, in this order.
    fn letter(reasons: &[FailureReason]) -> DeadLetter {
        let source = RecordSource { topic: "t".into(), partition: 0, offset: Offset(0) };
        let mut record = Record::default();
        for reason in reasons {
            record = DeadLetter::new(*reason, "", source.clone(), "m", 1, None).attach_to(&record);
        }
        DeadLetter::from_record(&record).unwrap()
    }

    #[test]
    fn only_a_changed_or_lost_call_takes_a_choice_and_forgetting_it_needs_consent() {
        let none = BTreeSet::new();
        let all = BTreeSet::from(RepairImpact::ALL);
        let changed = letter(&[Trap, FailureReason::CallChanged]);
        let trapped = letter(&[Trap]);
        let [keep, forget] = [ChangedCalls::Keep, ChangedCalls::Forget].map(Some);
        for (letter, are_calls_lost, choice, accepted, is_allowed) in [
            (&changed, false, None, &none, true),
            (&changed, false, keep, &none, true),
            (&changed, false, forget, &none, false),
            (&changed, false, forget, &all, true),
            (&trapped, false, forget, &all, false),
            (&trapped, true, None, &all, false),
            (&changed, true, keep, &all, false),
            (&trapped, true, forget, &none, false),
            (&trapped, true, forget, &all, true),
        ] {
            let calls = if are_calls_lost { PinnedCalls::Lost } else { PinnedCalls::Repeatable };
            let result = check_calls(letter, calls, choice, accepted);
            assert_eq!(result.is_ok(), is_allowed, "{are_calls_lost} {choice:?}: {result:?}");
        }
    }

    #[test]
    fn what_a_repair_has_left_needs_its_reason_or_its_impact() {
        let none = BTreeSet::new();
        let all = BTreeSet::from(RepairImpact::ALL);
        for (reasons, selected, accepted, is_allowed) in [
            (&[Trap][..], None, &none, true),
            (&[Unsent], None, &all, false),
            (&[Unsent], Some(Unsent), &none, true),
            (&[Conflicting], None, &all, false),
            (&[Conflicting], Some(Conflicting), &none, false),
            (&[Conflicting], Some(Conflicting), &all, true),
            (&[Retracted], Some(Retracted), &all, false),
            (&[Trap, ProbableDuplicate], Some(Trap), &none, false),
            (&[Trap, ProbableDuplicate, Trap], None, &none, false),
            (&[Trap, ProbableDuplicate], None, &all, true),
        ] {
            let result = check(&letter(reasons), selected, accepted);
            assert_eq!(result.is_ok(), is_allowed, "{reasons:?}, {selected:?}, {accepted:?}");
        }
    }
}
