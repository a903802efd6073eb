//! Keeps an expression from comparing the parts of a value that were too deep to parse.
//!
//! [`repair`](crate::repair) replaces those parts with empty lists, so that an expression can read
//! the other fields. Its paths are too short to reach such a list. But a comparison of two fields
//! looks at all that they contain, and would find different ones equal.

use cel::common::ast::{Expr, operators};
use cel::common::types::{self, CelList, CelMap};
use cel::common::value::Val;
use cel::{Env, ExecutionError, IdedExpr};

use super::check::{is_constant, wrap};
use super::cost;

/// The CEL function that returns its operand, and fails if parts of that may have been replaced.
const WHOLE: &str = "@whole";
/// The most levels that a compared field of a repaired value may have. A field with a replaced part
/// has more, since the path to it is shorter than the other half of the parser's limit.
const LEVELS_MAX: usize = 63;

/// Adds this module's function to the CEL environment.
pub(super) fn declare_function(env: &mut Env) {
    env.add_overload(WHOLE, WHOLE, vec![types::DYN_TYPE], |mut operands| {
        let operand = operands.swap_remove(0);
        if levels(operand.as_ref()) > LEVELS_MAX {
            return Err(ExecutionError::function_error("comparison", "nested too deeply"));
        }
        Ok(operand)
    })
    .expect("it is declared once");
}

/// Rewrites the checked tree `node` for repaired values: each comparison of two fields fails if one
/// of them is nested too deeply.
pub(super) fn guard_comparisons(node: &mut IdedExpr) {
    match &mut node.expr {
        Expr::Select(select) => guard_comparisons(&mut select.operand),
        Expr::Comprehension(each) => {
            guard_comparisons(&mut each.iter_range);
            guard_comparisons(&mut each.loop_step);
        }
        Expr::Call(call) => {
            let operands = call.target.as_deref_mut().into_iter().chain(&mut call.args);
            operands.for_each(guard_comparisons);
            let compared = match call.func_name.as_str() {
                _ if call.args.iter().any(is_constant) => 0,
                operators::EQUALS | operators::NOT_EQUALS => 2,
                cost::IS_MEMBER => 1,
                _ => 0,
            };
            for operand in call.args.iter_mut().take(compared) {
                wrap(operand, WHOLE, None);
            }
        }
        _ => {}
    }
}

/// Returns how deeply the lists and maps in `value` are nested.
fn levels(value: &(dyn Val + '_)) -> usize {
    if let Some(list) = value.downcast_ref::<CelList<'_>>() {
        1 + list.inner().iter().map(|item| levels(&**item)).max().unwrap_or(0)
    } else if let Some(map) = value.downcast_ref::<CelMap<'_>>() {
        1 + map.inner().values().map(|member| levels(&**member)).max().unwrap_or(0)
    } else {
        0
    }
}
