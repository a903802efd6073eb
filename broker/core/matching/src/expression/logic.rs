//! Evaluates the logical operators and the loops of an expression, and leaves the rest to CEL.
//!
//! CEL has one kind of error, and of several it keeps an arbitrary one. That would let a missing
//! field, which is no match, hide a field of the wrong type, which might have matched. So each part
//! of an expression is evaluated to the range of results that it could have.

use cel::common::ast::{CallExpr, ComprehensionExpr, Expr, LiteralValue, operators};
use cel::common::types::CelBool;
use cel::{Context, ExecutionError, IdedExpr, Value};

use super::cost;

/// The name of the type of null in CEL's errors.
const NULL_TYPE: &str = "null_type";

/// A result of a condition. In this order, `&&` is the minimum of its operands, and `||` the maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Truth {
    False,
    /// The condition needs a field that is missing or null. So does its negation.
    Absent,
    True,
}

/// The range of results that a condition could have for a record.
#[derive(Debug)]
pub(super) struct Possible<'e> {
    pub(super) least: Truth,
    pub(super) most: Truth,
    /// Why the result is not simply true or false; `None` if it is.
    pub(super) cause: Option<Box<Cause<'e>>>,
}

/// An error of CEL, with the part of the expression that has raised it.
#[derive(Debug)]
pub(super) struct Cause<'e> {
    pub(super) error: ExecutionError,
    pub(super) node: &'e IdedExpr,
}

impl Truth {
    fn negated(self) -> Self {
        match self {
            Self::False => Self::True,
            Self::Absent => Self::Absent,
            Self::True => Self::False,
        }
    }
}

impl From<bool> for Possible<'_> {
    fn from(is_true: bool) -> Self {
        let truth = if is_true { Truth::True } else { Truth::False };
        Self { least: truth, most: truth, cause: None }
    }
}

impl<'e> Possible<'e> {
    /// Returns the results of a `node` whose evaluation has failed with `error`.
    fn failed(node: &'e IdedExpr, error: ExecutionError) -> Self {
        let (least, most) = if is_absence(&error) {
            (Truth::Absent, Truth::Absent)
        } else {
            (Truth::False, Truth::True)
        };
        Self { least, most, cause: Some(Box::new(Cause { error, node })) }
    }

    fn is(&self, truth: Truth) -> bool {
        self.least == truth && self.most == truth
    }

    fn is_open(&self) -> bool {
        self.least != self.most
    }

    /// Returns every result, with the cause of these.
    fn widened(self) -> Self {
        Self { least: Truth::False, most: Truth::True, ..self }
    }

    /// Applies `&&` if `deciding` is false, and `||` if it is true.
    fn combined(self, other: Self, deciding: Truth) -> Self {
        let pick = if deciding == Truth::True { Truth::max } else { Truth::min };
        let (least, most) = (pick(self.least, other.least), pick(self.most, other.most));
        let cause = if least == most && least != Truth::Absent {
            None
        } else if other.is_open() && !self.is_open() {
            other.cause
        } else {
            self.cause.or(other.cause)
        };
        Self { least, most, cause }
    }
}

/// Returns whether an evaluation has failed only because a field is missing or null.
fn is_absence(error: &ExecutionError) -> bool {
    match error {
        ExecutionError::NoSuchKey(_)
        | ExecutionError::IndexOutOfBounds(_)
        | ExecutionError::UnsupportedKeyType(Value::Null) => true,
        ExecutionError::NoSuchOverload(overload) => {
            overload.argument_types().iter().any(|name| name == NULL_TYPE)
        }
        ExecutionError::UnexpectedType { got, .. } => got == NULL_TYPE,
        _ => false,
    }
}

/// Evaluates the condition `node`.
pub(super) fn evaluate<'e>(node: &'e IdedExpr, context: &Context<'_, '_>) -> Possible<'e> {
    let call = match &node.expr {
        Expr::Call(call) => call,
        Expr::Comprehension(each) => return evaluate_loop(node, each, context),
        _ => return evaluate_test(node, context),
    };
    match (call.func_name.as_str(), &call.args[..]) {
        (operators::LOGICAL_NOT, [operand]) => {
            let Possible { least, most, cause } = evaluate(operand, context);
            Possible { least: most.negated(), most: least.negated(), cause }
        }
        (operators::CONDITIONAL, [condition, then, otherwise]) => {
            let condition = evaluate(condition, context);
            match condition.least {
                _ if condition.is_open() => condition.widened(),
                Truth::True => evaluate(then, context),
                Truth::False => evaluate(otherwise, context),
                Truth::Absent => condition,
            }
        }
        (_, [left, right]) if let Some(deciding) = deciding_operand(call) => {
            let left = evaluate(left, context);
            if left.is(deciding) { left } else { left.combined(evaluate(right, context), deciding) }
        }
        _ => evaluate_test(node, context),
    }
}

/// For `&&` and `||`, returns the operand that makes the other one irrelevant.
fn deciding_operand(call: &CallExpr) -> Option<Truth> {
    match call.func_name.as_str() {
        operators::LOGICAL_AND => Some(Truth::False),
        operators::LOGICAL_OR => Some(Truth::True),
        _ => None,
    }
}

/// Evaluates a loop. Its step is `RESULT && BODY` for `all`, `RESULT || BODY` for `exists`, and
/// `BODY ? RESULT + 1 : RESULT` for `exists_one`.
fn evaluate_loop<'e>(
    node: &'e IdedExpr,
    each: &'e ComprehensionExpr,
    context: &Context<'_, '_>,
) -> Possible<'e> {
    let Expr::Call(step) = &each.loop_step.expr else { return evaluate_test(node, context) };
    let ([_, body] | [body, _, _]) = &step.args[..] else { return evaluate_test(node, context) };
    let range = match Value::resolve_val(&each.iter_range, context) {
        Ok(range) => range,
        Err(error) => return Possible::failed(&each.iter_range, error),
    };
    let Some(iterable) = range.as_iterable() else {
        let error = unexpected_type(range.get_type().name(), "a list or a map");
        return Possible::failed(&each.iter_range, error);
    };

    let deciding = deciding_operand(step);
    let mut result = Possible::from(deciding == Some(Truth::False));
    let mut matches = 0_usize;
    let mut scope = context.new_inner_scope();
    let mut items = iterable.iter();
    while let Some(item) = items.next() {
        cost::yield_if_due();
        scope.add_variable_as_val(&each.iter_var, item.clone_as_boxed());
        let found = evaluate(body, &scope);
        match deciding {
            Some(deciding) if found.is(deciding) => return found,
            Some(deciding) => result = result.combined(found, deciding),
            None if found.is(Truth::Absent) => return found,
            None if found.is_open() => result = found.widened(),
            None => matches += usize::from(found.is(Truth::True)),
        }
    }
    if deciding.is_some() || result.is_open() { result } else { Possible::from(matches == 1) }
}

/// Evaluates a condition that is neither a logical operator nor a loop, such as a comparison.
fn evaluate_test<'e>(node: &'e IdedExpr, context: &Context<'_, '_>) -> Possible<'e> {
    let error = match Value::resolve_val(node, context) {
        Ok(value) => match value.downcast_ref::<CelBool>() {
            Some(is_true) => return Possible::from(*is_true.inner()),
            None => unexpected_type(value.get_type().name(), "bool"),
        },
        Err(error) => error,
    };
    if matches!(error, ExecutionError::UndeclaredReference(_))
        && let Some(is_true) = compare_unparsed_with_null(node)
    {
        return Possible::from(is_true);
    }
    if is_absence(&error)
        && let Some(open) = open_operand(node, context)
    {
        return open.widened();
    }
    Possible::failed(node, error)
}

/// Returns the result of `value == null` or `value != null` for a value that could not be parsed,
/// and so is not null. Returns `None` for any other `node`.
fn compare_unparsed_with_null(node: &IdedExpr) -> Option<bool> {
    let Expr::Call(CallExpr { func_name, args, .. }) = &node.expr else { return None };
    let is_comparison = matches!(func_name.as_str(), operators::EQUALS | operators::NOT_EQUALS)
        && args.iter().any(|operand| matches!(operand.expr, Expr::Ident(_)))
        && args.iter().any(|operand| matches!(operand.expr, Expr::Literal(LiteralValue::Null)));
    is_comparison.then(|| func_name == operators::NOT_EQUALS)
}

/// Finds a condition among the operands of `node`, as in `(a || b) == true`, that has several
/// possible results. CEL has evaluated it, and may have kept only the error for a missing field.
fn open_operand<'e>(node: &'e IdedExpr, context: &Context<'_, '_>) -> Option<Possible<'e>> {
    let Expr::Call(call) = &node.expr else { return None };
    call.target.as_deref().into_iter().chain(&call.args).find_map(|operand| {
        let is_logical = match &operand.expr {
            Expr::Call(call) => deciding_operand(call).is_some(),
            other => matches!(other, Expr::Comprehension(_)),
        };
        if is_logical {
            Some(evaluate(operand, context)).filter(Possible::is_open)
        } else {
            open_operand(operand, context)
        }
    })
}

fn unexpected_type(got: &str, want: &str) -> ExecutionError {
    ExecutionError::UnexpectedType { got: got.to_owned(), want: want.to_owned() }
}
