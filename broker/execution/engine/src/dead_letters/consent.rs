//! Keeps a plain redrive from acting on the dead letters that a repair has left for a decision. Does no IO.

use std::collections::BTreeSet;

use logmill_model::{DeadLetter, FailureReason};
use logmill_wire::RepairImpact;

/// Checks that a dead letter may be redriven by a user who has `selected` a reason and has `accepted` some impacts.
///
/// # Errors
///
/// Why it is skipped, and how to redrive it.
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
