//! Turns the constant lists that loops search into hash sets.
//!
//! CEL builds a list each time that it evaluates one, and searches it item by item. In a loop such
//! as `value.items.exists(item, item.sku in ['a', 'b', …])`, that work is multiplied by the size of
//! the record. A set is built once, when the expression is compiled, and a lookup costs the same
//! for any number of constants.

use std::collections::HashMap;

use cel::IdedExpr;
use cel::common::ast::{Expr, LiteralValue};
use cel::common::types::{CelMap, CelMapKey, CelNull};
use cel::common::value::Val;

/// The prefix of a set's variable name, which is followed by its index. No expression can contain
/// an `@`.
const NAME_PREFIX: &str = "@set";

/// The sets of one expression. CEL has no such type, so each is a map whose values are null.
#[derive(Debug, Default)]
pub(super) struct Sets(Vec<CelMap<'static>>);

impl Sets {
    /// If `node` is a list of strings, integers and booleans, which are the types of a map's keys,
    /// moves it into a set and replaces it by that set's variable. Returns the length of the list
    /// if it did.
    pub(super) fn replace_list(&mut self, node: &mut IdedExpr) -> Option<u32> {
        let Expr::List(list) = &node.expr else { return None };
        let mut members: HashMap<_, Box<dyn Val>> = HashMap::new();
        for element in &list.elements {
            members.insert(to_key(&element.expr)?, Box::new(CelNull));
        }
        let length = list.elements.len() as u32;

        node.expr = Expr::Ident(format!("{NAME_PREFIX}{}", self.0.len()));
        self.0.push(CelMap::from(members));
        Some(length)
    }

    /// Returns the set with the variable name `name`, if there is one.
    pub(super) fn get(&self, name: &str) -> Option<&CelMap<'static>> {
        let index: usize = name.strip_prefix(NAME_PREFIX)?.parse().ok()?;
        self.0.get(index)
    }
}

/// Converts a constant to a map key, or returns `None` if its type cannot be one.
fn to_key(element: &Expr) -> Option<CelMapKey<'static>> {
    match element {
        Expr::Literal(LiteralValue::Boolean(boolean)) => Some(CelMapKey::Bool(*boolean)),
        Expr::Literal(LiteralValue::Int(number)) => Some(CelMapKey::Int(*number)),
        Expr::Literal(LiteralValue::UInt(number)) => Some(CelMapKey::UInt(*number)),
        Expr::Literal(LiteralValue::String(text)) => Some(CelMapKey::String(text.clone())),
        _ => None,
    }
}
