//! Expressions on records in the Common Expression Language (CEL), for bindings, subscriptions and
//! searches.
//!
//! Expressions are untrusted, and evaluation cannot be interrupted from outside. `check.rs`
//! therefore rejects constructs that could build large values, and `cost.rs` limits the work of
//! loops.
//!
//! A field that is missing or null is no match. Any other failure leaves the record
//! [undecidable](Undecidable), unless the rest of the expression settles the result (`logic.rs`).

mod binary;
mod check;
pub(crate) mod cost;
mod deep;
mod explain;
mod logic;
mod sets;

use std::sync::{Arc, LazyLock, OnceLock};
use std::thread;

use cel::common::types::CelString;
use cel::common::value::CowVal;
use cel::context::VariableResolver;
use cel::{Context, Env, ExecutionError, IdedExpr};

use super::input::{MatchInput, Unparsed};
use super::{FailureCounter, number};
use crate::limits::EXPRESSION_BYTES_MAX;
use logic::{Possible, Truth};
use sets::Sets;

/// The stack size of the thread that parses an expression, in bytes. The parser is recursive, so
/// this allows 40 KiB for each byte of the longest expression.
const PARSER_STACK_BYTES: usize = EXPRESSION_BYTES_MAX * (40 << 10);

/// The CEL environment, which declares the functions that expressions may call. It does not support
/// optional values, regular expressions or times.
static ENV: LazyLock<Arc<Env>> = LazyLock::new(|| {
    let mut env = Env::stdlib().with_optional_support(false);
    number::declare_operators(&mut env);
    cost::declare_functions(&mut env);
    binary::declare_functions(&mut env);
    deep::declare_function(&mut env);
    Arc::new(env)
});

/// A compiled CEL expression, which is true or false for a record.
#[derive(Debug)]
pub struct Expression {
    /// The syntax tree, rewritten so that its loops count their cost.
    checked: IdedExpr,
    /// The syntax tree for values that could be parsed only in part. It is built on first use.
    guarded: OnceLock<IdedExpr>,
    summary: check::Summary,
    /// The hash sets that have replaced constant lists in the tree.
    sets: Sets,
    /// Counts the records for which the evaluation fails.
    failures: Arc<FailureCounter>,
}

/// Why an expression does not compile.
#[derive(Debug, thiserror::Error)]
pub enum InvalidExpression {
    #[error("must be at most {EXPRESSION_BYTES_MAX} bytes, got {0}")]
    TooLong(usize),
    #[error("failed to spawn the parser thread: {0}")]
    Spawn(std::io::Error),
    #[error("the parser panicked")]
    Panicked,
    /// The expression is malformed or uses a construct that is not allowed. The text is
    /// `LINE:COLUMN: CAUSE`.
    #[error("{0}")]
    Syntax(String),
}

/// The error for a record that takes too much to evaluate: an expression's loops need far more work
/// than a pass over it, or its value has too many JSON elements to parse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the expression took more than two passes over the record, or its JSON has too many elements for this broker's memory; avoid nested loops over large lists"
)]
pub struct TooCostly;

/// Why a condition is neither true nor false for a record. The record might have matched, so it must
/// not be skipped silently.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Undecidable {
    /// The record does not fit the expression, for example because a field has the wrong type.
    #[error("{0}")]
    Mismatch(String),
    #[error(transparent)]
    TooCostly(#[from] TooCostly),
    #[error("the filter policy needs too many steps for this record")]
    FilterPolicy,
}

impl Expression {
    /// Compiles the expression `source`.
    ///
    /// # Errors
    /// If it is too long, malformed, or uses a construct that is not allowed. The error has the
    /// position and the cause.
    pub fn new(source: &str) -> Result<Self, InvalidExpression> {
        if source.len() > EXPRESSION_BYTES_MAX {
            return Err(InvalidExpression::TooLong(source.len()));
        }
        // Parse on a dedicated thread whose stack is large enough for any input of this size.
        let parser = thread::Builder::new().stack_size(PARSER_STACK_BYTES);
        thread::scope(|scope| {
            let parsing = parser.spawn_scoped(scope, || Self::parse(source));
            let parsed = parsing.map_err(InvalidExpression::Spawn)?.join();
            parsed.unwrap_or(Err(InvalidExpression::Panicked))
        })
    }

    /// Makes the expression count its evaluation errors in `failures`, which belongs to a
    /// deployment.
    pub fn with_failure_counter(self, failures: &Arc<FailureCounter>) -> Self {
        Self { failures: Arc::clone(failures), ..self }
    }

    /// Parses and checks `source`. This needs a stack of [`PARSER_STACK_BYTES`].
    fn parse(source: &str) -> Result<Self, InvalidExpression> {
        let parsed = ENV.parser().parse_with_source_info(source);
        let (mut expression, positions) = parsed.map_err(|errors| {
            let first = errors.errors.into_iter().next();
            let Some(error) = first else { return InvalidExpression::Syntax(String::new()) };
            let is_deep = error.msg.contains("Recursion limit");
            let why = if is_deep { "expression is nested too deeply" } else { &error.msg };
            let (line, column) = error.pos;
            InvalidExpression::Syntax(format!("{line}:{column}: {why}"))
        })?;

        let (summary, sets) = check::check(&mut expression, &positions).map_err(|invalid| {
            let start = positions.offset_for(invalid.id).map_or(0, |(start, _)| start as usize);
            let before: Vec<char> = source.chars().take(start).collect();
            let line = before.iter().filter(|c| **c == '\n').count() + 1;
            let column = before.iter().rev().take_while(|c| **c != '\n').count() + 1;
            InvalidExpression::Syntax(format!("{line}:{column}: {}", invalid.why))
        })?;
        let guarded = OnceLock::new();
        Ok(Self { checked: expression, guarded, summary, sets, failures: Arc::default() })
    }

    /// Evaluates the expression on a record of `topic`. A field that is missing or null is no match.
    /// It is counted as a failure nevertheless, since its name may be misspelled.
    ///
    /// # Errors
    /// Why the expression is neither true nor false for the record. This is counted too.
    pub fn matches(&self, topic: &str, input: &MatchInput<'_>) -> Result<bool, Undecidable> {
        let undecidable = match self.evaluate(topic, input) {
            Ok(Possible { cause: None, least, .. }) => return Ok(least == Truth::True),
            Ok(Possible { cause: Some(cause), most, .. }) if most < Truth::True => {
                self.failures.count(&cause.error.to_string());
                return Ok(false);
            }
            Ok(Possible { cause: Some(cause), .. }) => match (&cause.error, input.value()) {
                (ExecutionError::UndeclaredReference(_), Err(Unparsed::NotJson)) => {
                    Undecidable::Mismatch("the value is not JSON".to_owned())
                }
                (ExecutionError::UndeclaredReference(_), Err(Unparsed::TooLarge)) => {
                    TooCostly.into()
                }
                _ => Undecidable::Mismatch(explain::explain(&cause)),
            },
            Err(TooCostly) => TooCostly.into(),
        };
        self.failures.count(&undecidable.to_string());
        Err(undecidable)
    }

    /// Returns the results that the expression could have for a record of `topic`.
    fn evaluate(&self, topic: &str, input: &MatchInput<'_>) -> Result<Possible<'_>, TooCostly> {
        let variables = Variables { topic, input, sets: &self.sets };
        let mut context = Context::with_env(Arc::clone(&ENV));
        context.set_variable_resolver(&variables);

        let check::Summary { uses_value, has_loops, nodes } = self.summary;
        let value = if uses_value { input.value().ok() } else { None };
        let is_repaired = value.is_some() && input.is_value_repaired();
        let tree = if is_repaired { self.guarded() } else { &self.checked };
        let evaluate = || logic::evaluate(tree, &context);
        if has_loops {
            cost::limit(nodes.into(), value.map_or(0, cost::count_elements), evaluate)
        } else {
            Ok(evaluate())
        }
    }

    fn guarded(&self) -> &IdedExpr {
        self.guarded.get_or_init(|| {
            let mut tree = self.checked.clone();
            deep::guard_comparisons(&mut tree);
            tree
        })
    }
}

/// Resolves the variables of an expression, such as `key` and `value`, for one record. A value that
/// cannot be parsed is undeclared, so only the parts of the expression that read it fail.
struct Variables<'a, 'r> {
    topic: &'a str,
    input: &'a MatchInput<'r>,
    sets: &'a Sets,
}

impl VariableResolver for Variables<'_, '_> {
    fn resolve<'b>(&'b self, name: &str) -> Option<CowVal<'b, 'b>> {
        match name {
            "key" => Some(CowVal::Borrowed(self.input.key())),
            "value" => self.input.value().ok().map(CowVal::Borrowed),
            "headers" => Some(CowVal::Borrowed(self.input.headers())),
            "fields" => Some(CowVal::Borrowed(self.input.fields())),
            "topic" => Some(CowVal::owned(CelString::from(self.topic))),
            _ => Some(CowVal::Borrowed(self.sets.get(name)?)),
        }
    }
}

#[cfg(test)]
mod tests;
