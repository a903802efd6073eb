//! Limits the work of an expression's loops by counting steps, so that its result depends only on
//! the record, and never on the load of the machine.
//!
//! An *element* is a JSON value at any depth, or 64 bytes of text. A *node* is one of the
//! expression's syntax tree. The budget admits two passes of the whole expression over each element
//! of the record's value. So a single pass fits at any size, while loops that multiply each other
//! do not.
//!
//! `check.rs` wraps operands in the CEL functions of this module. Each spends steps, and returns
//! its operand unchanged. A loop pays for all its iterations before it starts.
//!
//! A long expression may still take seconds for a large record, so the functions also *yield*:
//! they let other work [take the CPU core](yield_with).

use std::cell::Cell;

use cel::common::types::{
    self, CelBool, CelBytes, CelDouble, CelInt, CelList, CelMap, CelMapKey, CelString,
};
use cel::common::value::{CowVal, Val};
use cel::{Env, ExecutionError};

use super::TooCostly;
use crate::number::{Function, Number};

/// The steps that it costs to evaluate one node of an expression, or to copy one element. Comparing
/// an element costs one step.
const NODE_STEPS: u64 = 8;
/// The bytes of text that count as one element.
pub(super) const ELEMENT_BYTES: usize = 64;
/// The number of node evaluations that any expression may make for any record, which is about 10 ms
/// of work.
const NODES_MIN: u64 = 100_000;
/// The cap on the node evaluations that two passes over a record may add to [`NODES_MIN`]. It
/// matters only for long expressions.
const NODES_MAX: u64 = 1 << 26;
/// For a very large record, the cap on the node evaluations of two passes is this number times the
/// record's elements, if that exceeds [`NODES_MAX`].
const NODES_PER_ELEMENT_MAX: u64 = 32;

/// The number of calls of this module's CEL functions between two yields.
const CALLS_PER_YIELD: u32 = 64;
/// The number of elements of a value beyond which its evaluation never yields, because a paused
/// evaluation keeps its parsed value in memory. Every record of the default maximum size has fewer.
const YIELDING_ELEMENTS_MAX: u64 = 1 << 20;

// The following constants name CEL functions. No expression can contain these names, since they
// start with `@`.

/// Pays for a loop over its first operand. The second is the number of nodes in the loop's body.
pub(super) const ITERATE: &str = "@iterate";
/// Pays for one operand of a comparison. CEL copies the whole operand if the two types differ.
pub(super) const COMPARE: &str = "@compare";
/// Pays for searching a list. A lookup in a map is free.
pub(super) const SEARCH: &str = "@search";
/// Pays for scanning a text. Other values are free.
pub(super) const SCAN: &str = "@scan";
/// Pays for using a value as a key or an index.
pub(super) const LOOK_UP: &str = "@look_up";
/// Replaces the operator `in` with [`is_member`], which takes linear time. It spends no steps
/// itself.
pub(super) const IS_MEMBER: &str = "@is_member";
/// Replaces the operator `in` if its list has become a [set](super::sets), and spends nothing.
pub(super) const IS_IN_SET: &str = "@is_in_set";

thread_local! {
    /// The steps that the running evaluation has left; `None` once it has exceeded them. CEL passes
    /// no context to a function.
    static REMAINING: Cell<Option<u64>> = const { Cell::new(None) };
    /// The function that lets other work run on this thread's core.
    static YIELD: Cell<fn()> = const { Cell::new(|| ()) };
    /// Whether the value of the running evaluation is small enough to yield.
    static MAY_YIELD: Cell<bool> = const { Cell::new(false) };
    /// The calls of this module's CEL functions since the last yield.
    static CALLS: Cell<u32> = const { Cell::new(0) };
}

/// Makes the loops of expressions on this thread call `yield_now` every few dozen iterations.
pub fn yield_with(yield_now: fn()) {
    YIELD.set(yield_now);
}

/// Counts one call, and yields after every [`CALLS_PER_YIELD`] of them, if the evaluation may.
pub(super) fn yield_if_due() {
    CALLS.set((CALLS.get() + 1) % CALLS_PER_YIELD);
    if CALLS.get() == 0 && MAY_YIELD.get() {
        YIELD.get()();
    }
}

/// Calls `evaluate` with the budget of steps for an expression of `nodes` nodes on a value of
/// `elements` [elements](count_elements). Fails if it has exceeded that budget.
pub(super) fn limit<T>(
    nodes: u64,
    elements: u64,
    evaluate: impl FnOnce() -> T,
) -> Result<T, TooCostly> {
    let two_passes = (2 * nodes * elements).min(NODES_MAX.max(NODES_PER_ELEMENT_MAX * elements));
    REMAINING.set(Some((NODES_MIN + two_passes) * NODE_STEPS));
    MAY_YIELD.set(elements <= YIELDING_ELEMENTS_MAX);
    let result = evaluate();
    match REMAINING.take() {
        Some(_) => Ok(result),
        None => Err(TooCostly),
    }
}

/// Adds this module's functions to the CEL environment.
pub(super) fn declare_functions(env: &mut Env) {
    let functions: [(&str, usize, Function); 7] = [
        (ITERATE, 2, |operands| {
            let nodes = operands[1]
                .downcast_ref::<CelInt>()
                .map_or(0, |nodes| nodes.inner().unsigned_abs());
            // CEL copies each item into the loop's variable.
            spend(operands, |range| {
                (count_items(range) * nodes + count_elements(range)) * NODE_STEPS
            })
        }),
        (COMPARE, 1, |operands| spend(operands, steps_to_copy)),
        (SEARCH, 1, |operands| {
            spend(operands, |container| match container.downcast_ref::<CelMap<'_>>() {
                Some(_) => 0,
                None => count_elements(container),
            })
        }),
        (SCAN, 1, |operands| spend(operands, text_elements)),
        (LOOK_UP, 1, |operands| {
            // CEL's own error for an index that is not an integer contains a copy of the list.
            let double = operands[0].downcast_ref::<CelDouble>().map(|double| *double.inner());
            if double.is_some_and(|double| !matches!(Number::from(double), Number::Int(_))) {
                return Err(ExecutionError::function_error("index", "not an integer"));
            }
            spend(operands, steps_to_copy)
        }),
        (IS_MEMBER, 2, |operands| {
            let is_member = is_member(operands[0].as_ref(), operands[1].as_ref())?;
            Ok(CowVal::owned(CelBool::from(is_member)))
        }),
        (IS_IN_SET, 2, |operands| {
            // The lookup fails for a value that cannot be a map's key, such as null. No set
            // contains one.
            let is_member = is_member(operands[0].as_ref(), operands[1].as_ref()).unwrap_or(false);
            Ok(CowVal::owned(CelBool::from(is_member)))
        }),
    ];
    for (name, arity, function) in functions {
        let operands = (0..arity).map(|_| types::DYN_TYPE).collect();
        env.add_overload(name, name, operands, function).expect("each name is declared once");
    }
}

/// Evaluates `item in container` in linear time. CEL itself would copy the item once for each
/// number in a list.
fn is_member(item: &(dyn Val + '_), container: &(dyn Val + '_)) -> Result<bool, ExecutionError> {
    if let Some(list) = container.downcast_ref::<CelList<'_>>() {
        let size = count_elements(item);
        let mut same_size = list.inner().iter().filter(|other| count_elements(&***other) == size);
        return Ok(same_size.any(|other| other.equals(item)));
    }
    match container.as_container() {
        Some(map) => map.contains(item),
        None => Err(ExecutionError::UnexpectedType {
            got: container.get_type().name().to_owned(),
            want: "a list or a map".to_owned(),
        }),
    }
}

/// Deducts from the budget the `steps` that the first of the `operands` costs, and returns that
/// operand. Fails if the budget is used up.
fn spend<'b, 'v>(
    mut operands: Vec<CowVal<'b, 'v>>,
    steps: impl FnOnce(&(dyn Val + 'v)) -> u64,
) -> Result<CowVal<'b, 'v>, ExecutionError> {
    yield_if_due();
    let operand = operands.swap_remove(0);
    let remaining = REMAINING.get().and_then(|left| left.checked_sub(steps(operand.as_ref())));
    REMAINING.set(remaining);
    match remaining {
        Some(_) => Ok(operand),
        // `limit` replaces this error, also if the expression has ignored it.
        None => Err(ExecutionError::MissingArgumentOrTarget),
    }
}

/// Returns the size of a value in elements: itself, its items and members at any depth, and one
/// more for each [`ELEMENT_BYTES`] of their texts.
pub(super) fn count_elements(value: &(dyn Val + '_)) -> u64 {
    let mut count = 1 + text_elements(value);
    if let Some(list) = value.downcast_ref::<CelList<'_>>() {
        for item in list.inner() {
            count += count_elements(&**item);
        }
    } else if let Some(map) = value.downcast_ref::<CelMap<'_>>() {
        for (name, member) in map.inner() {
            count += text_elements(CelMapKey::inner(name)) + count_elements(&**member);
        }
    }
    count
}

/// Returns the steps that copying `value` costs. Lists and maps allocate for each element, so their
/// elements cost more than those of a text.
fn steps_to_copy(value: &(dyn Val + '_)) -> u64 {
    let steps_per_element = if count_items(value) > 0 { NODE_STEPS } else { 1 };
    count_elements(value) * steps_per_element
}

/// Returns the number of iterations of a loop over `range`, which is 0 unless that is a list or a
/// map.
fn count_items(range: &(dyn Val + '_)) -> u64 {
    let items = range.downcast_ref::<CelList<'_>>().map(|list| list.inner().len());
    let members = range.downcast_ref::<CelMap<'_>>().map(|map| map.inner().len());
    items.or(members).unwrap_or(0) as u64
}

/// Returns the elements that the length of a string or byte string counts as, and 0 for any other
/// value.
fn text_elements(value: &(dyn Val + '_)) -> u64 {
    let string = value.downcast_ref::<CelString<'_>>().map(|string| string.inner().len());
    let bytes = value.downcast_ref::<CelBytes<'_>>().map(|bytes| bytes.inner().len());
    (string.or(bytes).unwrap_or(0) / ELEMENT_BYTES) as u64
}
