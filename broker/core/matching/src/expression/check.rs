//! Restricts parsed CEL expressions to bounded time and little memory.
//!
//! No value may be larger than the record or constant that it comes from. So lists contain only
//! constants, `+` adds only numbers, and `map` and `filter` are unavailable. Without loops, an
//! expression then reads the record at most once per node of its syntax tree.
//!
//! Loops, such as `exists`, are rewritten: their operands are wrapped in calls that count their
//! [cost].
//!
//! The cost is measured in *steps*, of which each evaluation has a limited number.

use cel::IdedExpr;
use cel::common::ast::{CallExpr, ComprehensionExpr, Expr, LiteralValue, SourceInfo, operators};

use super::cost;
use super::sets::Sets;
use crate::limits::EXPRESSION_DEPTH_MAX;
use crate::number;

/// The variables that describe a record.
const NAMES: [&str; 5] = ["key", "headers", "fields", "value", "topic"];
/// The named functions that an expression may call.
const FUNCTIONS: [&str; 10] = [
    "size",
    "contains",
    "startsWith",
    "endsWith",
    "string",
    "bytes",
    "int",
    "uint",
    "double",
    "bool",
];
/// The operators and functions whose result is never a Boolean, and which so cannot be the
/// outermost one of an expression.
const NEVER_BOOLEAN: [&str; 12] = [
    operators::ADD,
    operators::SUBSTRACT,
    operators::MULTIPLY,
    operators::DIVIDE,
    operators::MODULO,
    operators::NEGATE,
    "size",
    "string",
    "bytes",
    "int",
    "uint",
    "double",
];

/// Why an expression is not allowed.
pub(super) struct Invalid {
    /// The ID of the offending node of the syntax tree.
    pub(super) id: u64,
    pub(super) why: String,
}

/// What the evaluation of an expression needs.
#[derive(Debug, Default)]
pub(super) struct Summary {
    /// Whether the expression reads the variable `value`, for which the record must be parsed as
    /// JSON.
    pub(super) uses_value: bool,
    pub(super) has_loops: bool,
    /// The number of nodes in the expression's syntax tree. A long constant counts as several
    /// nodes.
    pub(super) nodes: u32,
}

/// Validates a parsed `expression`, and rewrites it so that its loops count their cost. Returns its
/// summary, and the sets that have replaced its constant lists.
pub(super) fn check(
    expression: &mut IdedExpr,
    positions: &SourceInfo,
) -> Result<(Summary, Sets), Invalid> {
    let is_boolean = match &expression.expr {
        Expr::Literal(literal) => matches!(literal, LiteralValue::Boolean(_)),
        Expr::Call(call) => !NEVER_BOOLEAN.contains(&call.func_name.as_str()),
        Expr::Ident(name) => name == "value",
        Expr::List(_) | Expr::Map(_) => false,
        _ => true,
    };
    if !is_boolean {
        let why = "the result must be true or false; use a comparison".to_owned();
        return Err(Invalid { id: expression.id, why });
    }

    let mut check = Check {
        positions,
        summary: Summary::default(),
        sets: Sets::default(),
        variables: Vec::new(),
    };
    check.visit(expression, 0)?;
    Ok((check.summary, check.sets))
}

/// The state of one pass over a syntax tree, which validates and rewrites it.
struct Check<'a> {
    positions: &'a SourceInfo,
    summary: Summary,
    sets: Sets,
    /// The variables of the enclosing loops.
    variables: Vec<String>,
}

impl Check<'_> {
    /// Validates and rewrites `node` and its children. `depth` is the number of its ancestors.
    fn visit(&mut self, node: &mut IdedExpr, depth: usize) -> Result<(), Invalid> {
        let id = node.id;
        let depth = depth + 1;
        let invalid = |why: &str| Err(Invalid { id, why: why.to_owned() });
        if depth > EXPRESSION_DEPTH_MAX {
            return invalid("expression is nested too deeply");
        }

        self.summary.nodes += 1;
        match &mut node.expr {
            Expr::Literal(literal) => {
                let text = self.positions.offset_for(id).and_then(|(first, last)| {
                    self.positions.source.get(first as usize..=last as usize)
                });
                self.summary.nodes += (text.map_or(0, str::len) / cost::ELEMENT_BYTES) as u32;
                number::canonicalize(literal, text);
                Ok(())
            }
            Expr::Ident(name) => self.check_name(id, name),
            Expr::Select(select) => self.visit(&mut select.operand, depth),
            Expr::Call(call) => self.visit_call(id, call, depth),
            Expr::Comprehension(each) => self.visit_loop(id, each, depth),
            Expr::List(list) => {
                if !list.elements.iter().all(|element| matches!(element.expr, Expr::Literal(_))) {
                    return invalid("a list must contain only constants");
                }
                list.elements.iter_mut().try_for_each(|element| self.visit(element, 0))
            }
            Expr::Map(_) | Expr::Struct(_) | Expr::Unspecified => {
                invalid("expressions cannot create maps")
            }
        }
    }

    /// Checks that the identifier `name` in the node `id` is a variable of the record, of a loop,
    /// or of CEL itself.
    fn check_name(&mut self, id: u64, name: &str) -> Result<(), Invalid> {
        if name.starts_with('@') || self.variables.iter().any(|variable| variable == name) {
            return Ok(());
        }
        self.summary.uses_value |= name == "value";
        if NAMES.contains(&name) {
            return Ok(());
        }
        let why = format!("unknown name {name}; expected one of {}", NAMES.join(", "));
        Err(Invalid { id, why })
    }

    /// Validates a call of a function or operator, and replaces arithmetic and `in` with this
    /// crate's own functions.
    fn visit_call(&mut self, id: u64, call: &mut CallExpr, depth: usize) -> Result<(), Invalid> {
        let name = call.func_name.as_str();
        if name.starts_with(char::is_alphabetic) && !FUNCTIONS.contains(&name) {
            let why = format!("unknown function {name}; expected one of {}", FUNCTIONS.join(", "));
            return Err(Invalid { id, why });
        }

        if matches!(name, "int" | "uint")
            && let [IdedExpr { expr: Expr::Call(argument), .. }] = &mut call.args[..]
            && argument.func_name == operators::DIVIDE
        {
            number::QUOTIENT.clone_into(&mut argument.func_name);
        }

        // CEL cannot negate an unsigned integer, so `-x` becomes `0 - x`.
        let is_negation = name == operators::NEGATE;
        if is_negation {
            let expr = Expr::Literal(LiteralValue::Int(0_i64.into()));
            call.args.insert(0, IdedExpr { id, expr });
        }
        let operator = if is_negation { operators::SUBSTRACT } else { name };
        if let Some(function) = number::replacement(operator) {
            call.func_name = function.to_owned();
        }
        let mut parts = call.target.as_deref_mut().into_iter().chain(&mut call.args);
        parts.try_for_each(|part| self.visit(part, depth))?;

        let is_in_loop = !self.variables.is_empty();
        if is_in_loop
            && call.func_name == operators::IN
            && let [_, container] = &mut call.args[..]
            && let Some(constants) = self.sets.replace_list(container)
        {
            // The constants of a set are never evaluated.
            self.summary.nodes -= constants;
            cost::IS_IN_SET.clone_into(&mut call.func_name);
        }
        if is_in_loop {
            charge_operands(call);
        }
        if call.func_name == operators::IN && (is_in_loop || !call.args.iter().any(is_constant)) {
            cost::IS_MEMBER.clone_into(&mut call.func_name);
        }
        Ok(())
    }

    /// Validates a loop, and rewrites it so that it spends the steps for all its iterations before
    /// it starts.
    fn visit_loop(
        &mut self,
        id: u64,
        each: &mut ComprehensionExpr,
        depth: usize,
    ) -> Result<(), Invalid> {
        if let Expr::List(_) = each.accu_init.expr {
            let why = "map and filter are not available; use exists, all or exists_one".to_owned();
            return Err(Invalid { id, why });
        }

        self.visit(&mut each.iter_range, depth)?;
        self.variables.push(each.iter_var.clone());
        let nodes_before = self.summary.nodes;
        self.visit(&mut each.loop_cond, depth)?;
        self.visit(&mut each.loop_step, depth)?;
        self.variables.pop();

        let body_nodes = i64::from(self.summary.nodes - nodes_before);
        let body_nodes = IdedExpr { id, expr: Expr::Literal(LiteralValue::Int(body_nodes.into())) };
        wrap(&mut each.iter_range, cost::ITERATE, Some(body_nodes));
        // Scanning a Boolean costs nothing, but the call gives each iteration a chance to yield.
        wrap(&mut each.loop_cond, cost::SCAN, None);
        self.summary.has_loops = true;
        Ok(())
    }
}

/// For a `call` within a loop, wraps each operand whose size determines the call's work, so that
/// evaluating the operand spends the corresponding steps.
fn charge_operands(call: &mut CallExpr) {
    use operators::{EQUALS, GREATER, GREATER_EQUALS, IN, INDEX, LESS, LESS_EQUALS, NOT_EQUALS};

    let charge = |operand: &mut IdedExpr, function| {
        if !is_constant(operand) {
            wrap(operand, function, None);
        }
    };
    match (call.func_name.as_str(), &mut call.args[..]) {
        // A test for equality copies at most its right operand, and the loop has paid for its
        // constants.
        (EQUALS | NOT_EQUALS, [_, right]) if is_constant(right) => {}
        // CEL copies operands of different types into an error, so even a comparison with a number
        // may take as long as its larger operand.
        (EQUALS | NOT_EQUALS | LESS | LESS_EQUALS | GREATER | GREATER_EQUALS, [left, right]) => {
            charge(left, cost::COMPARE);
            charge(right, cost::COMPARE);
        }
        (IN, [item, container]) => {
            charge(item, cost::COMPARE);
            charge(container, cost::SEARCH);
        }
        (cost::IS_IN_SET, [item, _]) => charge(item, cost::COMPARE),
        (INDEX, [_, key]) => wrap(key, cost::LOOK_UP, None),
        (name, arguments) if FUNCTIONS.contains(&name) => {
            for operand in call.target.as_deref_mut().into_iter().chain(arguments) {
                charge(operand, cost::SCAN);
            }
        }
        _ => {}
    }
}

pub(super) fn is_constant(operand: &IdedExpr) -> bool {
    matches!(operand.expr, Expr::Literal(_) | Expr::List(_))
}

/// Replaces `node` by `function(node)` or `function(node, second)`.
pub(super) fn wrap(node: &mut IdedExpr, function: &str, second: Option<IdedExpr>) {
    let id = node.id;
    let args = [std::mem::take(node)].into_iter().chain(second).collect();
    let call = CallExpr { func_name: function.to_owned(), target: None, args };
    *node = IdedExpr { id, expr: Expr::Call(call) };
}
