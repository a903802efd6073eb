//! Expressions on records in the Common Expression Language (CEL), for bindings, subscriptions and
//! searches.
//!
//! Expressions are untrusted, and evaluation cannot be interrupted from outside. `check.rs`
//! therefore rejects constructs that could build large values, and `cost.rs` limits the work of
//! loops.

mod check;
pub(crate) mod cost;
mod sets;

use std::sync::{Arc, LazyLock};
use std::thread;

use cel::common::types::CelString;
use cel::common::value::CowVal;
use cel::context::VariableResolver;
use cel::{Context, Env, IdedExpr, Value};

use super::input::MatchInput;
use super::{FailureCounter, number};
use crate::limits::EXPRESSION_BYTES_MAX;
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
    Arc::new(env)
});

/// A compiled CEL expression, which is true or false for a record.
#[derive(Debug)]
pub struct Expression {
    /// The syntax tree, rewritten so that its loops count their cost.
    checked: IdedExpr,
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

/// Why an expression has no result for a record.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum NoResult {
    /// The evaluation has failed with this error, usually because the record lacks a field.
    #[error("{0}")]
    Failed(String),
    #[error("{}", TooCostly)]
    TooCostly,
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
        Ok(Self { checked: expression, summary, sets, failures: Arc::default() })
    }

    /// Evaluates the expression on a record of `topic`. An evaluation error, such as a missing
    /// field, is counted and treated as no match.
    ///
    /// # Errors
    /// [`TooCostly`] if the record needs too much work or memory.
    pub fn matches(&self, topic: &str, input: &MatchInput<'_>) -> Result<bool, TooCostly> {
        self.matches_or_report(topic, input, drop)
    }

    /// Like [`matches`](Self::matches), and also passes the text of any evaluation error to
    /// `report`.
    ///
    /// # Errors
    /// [`TooCostly`] if the record needs too much work or memory.
    pub fn matches_or_report(
        &self,
        topic: &str,
        input: &MatchInput<'_>,
        report: impl FnOnce(String),
    ) -> Result<bool, TooCostly> {
        match self.is_true(topic, input) {
            Ok(is_true) => Ok(is_true),
            Err(NoResult::TooCostly) => Err(TooCostly),
            Err(NoResult::Failed(why)) => {
                tracing::trace!(topic, why, "expression evaluation failed");
                self.failures.count(&why);
                report(why);
                Ok(false)
            }
        }
    }

    /// Evaluates the expression on a record of `topic`, without counting any failure.
    ///
    /// # Errors
    /// If the evaluation fails, does not result in a Boolean, or needs too much work or memory.
    pub fn is_true(&self, topic: &str, input: &MatchInput<'_>) -> Result<bool, NoResult> {
        let variables = Variables { topic, input, sets: &self.sets };
        let mut context = Context::with_env(Arc::clone(&ENV));
        context.set_variable_resolver(&variables);
        let evaluate = || Value::resolve(&self.checked, &context);

        let check::Summary { uses_value, has_loops, nodes } = self.summary;
        let value = if uses_value {
            Some(input.value().map_err(|TooCostly| NoResult::TooCostly)?)
        } else {
            None
        };
        let result = if has_loops {
            let elements = value.map_or(0, cost::count_elements);
            cost::limit(nodes.into(), elements, evaluate)
                .map_err(|TooCostly| NoResult::TooCostly)?
        } else {
            evaluate()
        };

        match result {
            Ok(Value::Bool(is_true)) => Ok(is_true),
            Ok(other) => {
                Err(NoResult::Failed(format!("result must be a bool, got {}", other.type_of())))
            }
            Err(_) if uses_value && input.has_invalid_value() => {
                Err(NoResult::Failed("the value is not JSON".to_owned()))
            }
            Err(error) => Err(NoResult::Failed(error.to_string())),
        }
    }
}

/// Resolves the variables of an expression, such as `key` and `value`, for one record.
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
