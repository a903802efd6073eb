//! Shortens a failing list of operations, by delta debugging.

use crate::operation::{Input, Operation, Policy, Spec, StreamOperation};

/// Returns a list that still `fails`, and from which no operation can be removed.
pub(crate) fn shrink(
    mut operations: Vec<Operation>,
    mut fails: impl FnMut(&[Operation]) -> bool,
) -> Vec<Operation> {
    let mut chunk = operations.len().div_ceil(2).max(1);
    loop {
        let before = operations.clone();
        let mut end = operations.len();
        while end > 0 {
            let start = end.saturating_sub(chunk);
            let candidate = [&operations[..start], &operations[end..]].concat();
            if fails(&candidate) {
                operations = candidate;
            }
            end = start;
        }
        if chunk == 1 {
            for at in 0..operations.len() {
                while let Some(simpler) = simplifications(&operations[at])
                    .into_iter()
                    .map(|simpler| [&operations[..at], &[simpler], &operations[at + 1..]].concat())
                    .find(|candidate| fails(candidate))
                {
                    operations = simpler;
                }
            }
            if operations == before {
                return operations;
            }
        }
        chunk = chunk.div_ceil(2);
    }
}

/// The operations that differ from this one by one record or setting less.
fn simplifications(operation: &Operation) -> Vec<Operation> {
    let mut simpler: Vec<Operation> = match operation.clone() {
        Operation::Produce { topic, records } => {
            let mut lists = Vec::new();
            for (at, record) in records.iter().enumerate() {
                let replaced = |by: &[Input]| [&records[..at], by, &records[at + 1..]].concat();
                lists.extend((records.len() > 1).then(|| replaced(&[])));
                lists.push(replaced(&[Input { idempotency_key: None, ..record.clone() }]));
                lists.push(replaced(&[Input { ttl: false, ..record.clone() }]));
                lists.push(replaced(&[Input { data: false, ..record.clone() }]));
            }
            lists.into_iter().map(|records| Operation::Produce { topic, records }).collect()
        }
        Operation::Alter { topic, policy } => [
            Policy { dedupe: false, ..policy },
            Policy { ttl: false, ..policy },
            Policy { dead_letter_expired: false, ..policy },
            Policy { retention: false, waits: false, ..policy },
            Policy { compact: false, ..policy },
            Policy { processed: false, ..policy },
        ]
        .map(|policy| Operation::Alter { topic, policy })
        .into(),
        Operation::Create { name, spec } => [
            Spec { by_key: false, ..spec },
            Spec { state: false, ..spec },
            Spec { claims: false, ..spec },
            Spec { http: false, ..spec },
            Spec { selects: false, ..spec },
            Spec { filters: false, ..spec },
            Spec { alternate: false, ..spec },
            Spec { sets_header: false, ..spec },
            Spec { lifetime: None, ..spec },
            Spec { routes: false, ..spec },
            Spec { ttl: false, ..spec },
        ]
        .map(|spec| Operation::Create { name: name.clone(), spec })
        .into(),
        Operation::Stream(StreamOperation::Produce { side, records }) if records.len() > 1 => {
            let without = |at: usize| [&records[..at], &records[at + 1..]].concat();
            let produce = |records| Operation::Stream(StreamOperation::Produce { side, records });
            (0..records.len()).map(without).map(produce).collect()
        }
        Operation::Apply(inner) => {
            let simpler = simplifications(&inner).into_iter().map(Box::new).map(Operation::Apply);
            [*inner].into_iter().chain(simpler).collect()
        }
        _ => Vec::new(),
    };
    simpler.retain(|other| other != operation);
    simpler
}

#[test]
fn only_the_operations_that_matter_remain() {
    let advance = |ms| Operation::Advance { ms };
    let fails = |list: &[Operation]| list.contains(&advance(3)) && list.contains(&advance(17));
    assert_eq!(shrink((0..40).map(advance).collect(), fails), [advance(3), advance(17)]);
}
