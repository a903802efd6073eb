//! Words the errors of CEL for the person who reads a dead letter.

use cel::common::ast::Expr;
use cel::{ExecutionError, IdedExpr};
use itertools::Itertools as _;

use super::logic::Cause;

/// Returns the fields that the failed part of an expression reads, and what is wrong with them,
/// such as `value.amount: wrong type: > does not apply to string and int`.
pub(super) fn explain(Cause { error, node }: &Cause<'_>) -> String {
    let problem = match error {
        ExecutionError::NoSuchOverload(overload) => {
            let types = overload.argument_types();
            match (overload.function(), types) {
                ("_._", [holder, _]) => format!("wrong type: {holder} has no fields"),
                (function, _) => format!(
                    "wrong type: {} does not apply to {}",
                    function.replace(['_', '@'], ""),
                    types.join(" and ")
                ),
            }
        }
        ExecutionError::UnexpectedType { got, want } => {
            format!("wrong type: expected {want}, got {got}")
        }
        ExecutionError::UnsupportedKeyType(_) => "wrong type for the key of a map".to_owned(),
        ExecutionError::FunctionError { function, message } => format!("{function}: {message}"),
        other => other.to_string(),
    };

    let mut fields = Vec::new();
    collect_fields(node, &mut fields);
    if fields.is_empty() {
        return problem;
    }
    format!("{}: {problem}", fields.iter().unique().join(", "))
}

/// Adds the paths of the variables and fields that `node` reads to `fields`.
fn collect_fields(node: &IdedExpr, fields: &mut Vec<String>) {
    match &node.expr {
        Expr::Ident(name) if !name.starts_with('@') => fields.push(name.clone()),
        Expr::Select(select) => {
            collect_fields(&select.operand, fields);
            if let Some(path) = fields.last_mut() {
                let is_item = matches!(select.operand.expr, Expr::Call(_));
                path.push_str(if is_item { "[]." } else { "." });
                path.push_str(&select.field);
            }
        }
        Expr::Call(call) => {
            for operand in call.target.as_deref().into_iter().chain(&call.args) {
                collect_fields(operand, fields);
            }
        }
        _ => {}
    }
}
