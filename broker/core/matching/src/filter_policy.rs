//! Filter policies: JSON conditions on a record's attributes or on its JSON value. Any binding can
//! have one. Their language is that of Amazon SNS, as its developer guide specifies it under
//! "Message filtering".
//!
//! A policy is a tree of conjunctions and disjunctions. Each leaf has a dotted path and rules, and
//! holds if a rule accepts one of the values at that path. Message attributes are treated as a flat
//! object.
//!
//! The size of a policy is measured in *combinations*, as in AWS. A leaf has the number of its
//! rules times its nesting depth. A conjunction has the product of those of its parts, and a
//! disjunction (`$or`) has their sum.

mod rule;

use cel::common::types::{CelList, CelMap, CelMapKey};
use cel::common::value::Val;
use logmill_model::{FilterPolicyScope, SubscriberProtocol};
use serde_json::{Map, Value};

use super::{MatchInput, TooCostly, Undecidable};
use rule::{OPERATORS, Rule, Scalar};

/// The maximum size of a policy's text, in bytes.
const BYTES_MAX: usize = 256 << 10;
/// The maximum number of top-level keys that must match together.
const KEYS_MAX: usize = 5;
/// The maximum number of combinations of a policy.
const COMBINATIONS_MAX: usize = 150;
/// The maximum size of a dotted path, in bytes. AWS has no such limit, but here each leaf stores
/// its whole path.
const PATH_BYTES_MAX: usize = 1024;
/// The number of steps that a policy may take for any record. A step visits a JSON value, or
/// applies a rule to one.
const STEPS_MAX: usize = 1 << 20;
/// The steps that a policy may take per byte of a record's value, if that allows more than
/// [`STEPS_MAX`]. Only a value that is larger than any message of SNS reaches that.
const STEPS_PER_BYTE: usize = 4;
/// Examining a text takes one more step for each this many bytes.
const STEP_BYTES: usize = 64;

/// Why a filter policy is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidFilterPolicy(String);

fn invalid<T>(reason: impl Into<String>) -> Result<T, InvalidFilterPolicy> {
    Err(InvalidFilterPolicy(reason.into()))
}

/// Checks the JSON text of a filter policy, as the deployment of a binding does.
///
/// # Errors
/// If the policy is malformed, exceeds a limit, or has nested keys although its scope is the
/// message attributes.
pub fn check_filter_policy(
    text: &str,
    scope: FilterPolicyScope,
) -> Result<(), InvalidFilterPolicy> {
    FilterPolicy::new(text, scope).map(drop)
}

/// A compiled filter policy.
#[derive(Debug)]
pub(super) struct FilterPolicy {
    scope: FilterPolicyScope,
    /// The policy's tree; `None` for the empty policy, which matches every record.
    root: Option<Node>,
}

impl FilterPolicy {
    /// Compiles a policy, or returns why it is invalid.
    pub(super) fn new(text: &str, scope: FilterPolicyScope) -> Result<Self, InvalidFilterPolicy> {
        if text.len() > BYTES_MAX {
            return invalid(format!("must be at most {BYTES_MAX} bytes, got {}", text.len()));
        }
        // The parser rejects more than 128 levels, which bounds all recursion over a policy.
        let fields = match serde_json::from_str::<Value>(text) {
            Ok(Value::Object(fields)) => fields,
            Ok(_) => return invalid("must be a JSON object"),
            Err(error) => return invalid(format!("failed to parse JSON. {error}")),
        };

        if fields.is_empty() {
            return Ok(Self { scope, root: None });
        }
        let keys = count_keys(&fields);
        if keys > KEYS_MAX {
            return invalid(format!("must have at most {KEYS_MAX} keys, got {keys}"));
        }
        let (root, _combinations) = Level { scope, prefix: "", depth: 1 }.object(&fields)?;
        Ok(Self { scope, root: Some(root) })
    }

    /// Whether the policy accepts a record. Fails if that needs too many steps.
    ///
    /// A body that is not a JSON object, or the lack of any attribute, fails even
    /// `"exists": false`. The body is the message that a subscriber with `protocol` gets, or the
    /// record's value for `None`.
    pub(super) fn matches(
        &self,
        input: &MatchInput<'_>,
        protocol: Option<SubscriberProtocol>,
    ) -> Result<bool, Undecidable> {
        let Some(root) = &self.root else { return Ok(true) };
        let document = match self.scope {
            FilterPolicyScope::MessageAttributes => input.attributes(),
            FilterPolicyScope::MessageBody => {
                input.body(protocol).map_err(|TooCostly| Undecidable::FilterPolicy)?
            }
        };
        if document.downcast_ref::<CelMap<'_>>().is_none() {
            return Ok(false);
        }
        let value_bytes = input.record.value.map_or(0, <[u8]>::len);
        root.matches(document, &mut Budget(STEPS_MAX.max(STEPS_PER_BYTE * value_bytes)))
    }
}

/// Returns the branches of the policy member `key` if that is a disjunction. `$or` is one only if
/// its value is an array of at least two objects, and none of those has a key that is an operator,
/// such as `prefix`. Otherwise it is an ordinary key.
fn branches<'a>(key: &str, value: &'a Value) -> Option<Vec<&'a Map<String, Value>>> {
    let items = value.as_array().filter(|items| key == "$or" && items.len() > 1)?;
    let objects = items.iter().map(Value::as_object).collect::<Option<Vec<_>>>()?;
    let mut keys = objects.iter().flat_map(|fields| fields.keys());
    let has_operator = keys.any(|key| OPERATORS.contains(&key.as_str()));
    (!has_operator).then_some(objects)
}

/// Counts the keys of a policy object that must match together. An `$or` counts as the keys of its
/// largest branch.
fn count_keys(fields: &Map<String, Value>) -> usize {
    let counts = fields.iter().map(|(key, value)| {
        branches(key, value).and_then(|all| all.into_iter().map(count_keys).max()).unwrap_or(1)
    });
    counts.sum()
}

/// A nesting level of the policy that is being compiled. Its methods return a compiled node and its
/// number of combinations.
#[derive(Clone, Copy)]
struct Level<'a> {
    scope: FilterPolicyScope,
    /// The keys of the enclosing objects, each followed by a dot.
    prefix: &'a str,
    /// The nesting depth, which is 1 at the top level.
    depth: usize,
}

impl Level<'_> {
    /// Compiles an object, all of whose members must match.
    fn object(self, fields: &Map<String, Value>) -> Result<(Node, usize), InvalidFilterPolicy> {
        if fields.is_empty() {
            return invalid("empty objects are not allowed");
        }
        let mut nodes = Vec::new();
        let mut product = 1;
        for (key, value) in fields {
            let (node, combinations) = match branches(key, value) {
                Some(branches) => self.alternatives(&branches)?,
                None => self.field(key, value)?,
            };
            product = within_limit(product * combinations)?;
            nodes.push(node);
        }
        Ok((Node::All(nodes), product))
    }

    /// Compiles the `branches` of an `$or`, one of which must match.
    fn alternatives(
        self,
        branches: &[&Map<String, Value>],
    ) -> Result<(Node, usize), InvalidFilterPolicy> {
        let mut nodes = Vec::new();
        let mut sum = 0;
        for fields in branches {
            let (node, combinations) = self.object(fields)?;
            sum = within_limit(sum + combinations)?;
            nodes.push(node);
        }
        Ok((Node::Any(nodes), sum))
    }

    /// Compiles the member `key` of an object, whose `value` is either a nested object or an array
    /// of rules.
    fn field(self, key: &str, value: &Value) -> Result<(Node, usize), InvalidFilterPolicy> {
        let path = [self.prefix, key].concat();
        if path.len() > PATH_BYTES_MAX {
            return invalid(format!(
                "a key and its parents must be at most {PATH_BYTES_MAX} bytes"
            ));
        }
        match value {
            Value::Object(_) if self.scope == FilterPolicyScope::MessageAttributes => {
                invalid(format!("{path:?} has nested keys, which need the scope MessageBody"))
            }
            Value::Object(fields) => {
                let prefix = format!("{path}.");
                Level { scope: self.scope, prefix: &prefix, depth: self.depth + 1 }.object(fields)
            }
            Value::Array(items) if items.is_empty() => {
                invalid(format!("{path:?} must not be an empty array"))
            }
            Value::Array(items) => {
                let combinations = within_limit(items.len() * self.depth)?;
                match Rule::merged(items) {
                    Ok(rules) => Ok((Node::Leaf { path, rules }, combinations)),
                    Err(reason) => invalid(format!("{path:?}: {reason}")),
                }
            }
            _ => invalid(format!("{path:?} must be an object or an array")),
        }
    }
}

/// Returns `combinations`, or an error if that exceeds [`COMBINATIONS_MAX`].
fn within_limit(combinations: usize) -> Result<usize, InvalidFilterPolicy> {
    if combinations > COMBINATIONS_MAX {
        return invalid(format!("must have at most {COMBINATIONS_MAX} combinations of values"));
    }
    Ok(combinations)
}

/// A node in the tree of a compiled policy.
#[derive(Debug)]
enum Node {
    All(Vec<Self>),
    Any(Vec<Self>),
    /// Holds if any of the `rules` accepts the values at the dotted `path`.
    Leaf {
        path: String,
        rules: Vec<Rule>,
    },
}

impl Node {
    /// Whether `document` satisfies the node. Fails once `budget` is used up.
    fn matches(&self, document: &dyn Val, budget: &mut Budget) -> Result<bool, Undecidable> {
        match self {
            Self::All(nodes) => {
                for node in nodes {
                    if !node.matches(document, budget)? {
                        return Ok(false);
                    }
                }
                Ok(true)
            }
            Self::Any(nodes) => {
                for node in nodes {
                    if node.matches(document, budget)? {
                        return Ok(true);
                    }
                }
                Ok(false)
            }
            Self::Leaf { path, rules } => {
                let mut values = Vec::new();
                collect(document, Some(path.as_str()), &mut values, budget)?;
                // The steps are charged before any rule runs, so the result does not depend on the
                // order of a map's entries.
                let steps: usize = values.iter().map(|value| steps_for(value.text_bytes())).sum();
                budget.spend(steps * rules.len())?;
                Ok(rules.iter().any(|rule| rule.matches(&values)))
            }
        }
    }
}

/// Adds to `found` the scalars at `path` within `value`. `path` is what remains of a dotted path,
/// and `None` once all of it has matched.
///
/// An array stands for each of its elements, and a key with dots matches several parts of the path.
/// The nesting limit of the JSON parser bounds the recursion.
fn collect<'a>(
    value: &'a dyn Val,
    path: Option<&str>,
    found: &mut Vec<Scalar<'a>>,
    budget: &mut Budget,
) -> Result<(), Undecidable> {
    budget.spend(1)?;
    if let Some(list) = value.downcast_ref::<CelList<'_>>() {
        return list.inner().iter().try_for_each(|item| collect(&**item, path, found, budget));
    }
    match (value.downcast_ref::<CelMap<'_>>(), path) {
        (None, None) => found.push(Scalar::new(value)),
        (Some(map), Some(path)) => {
            for (key, child) in map.inner() {
                let CelMapKey::String(key) = key else { continue };
                budget.spend(steps_for(key.inner().len()))?;
                let Some(rest) = path.strip_prefix(key.inner()) else { continue };
                if rest.is_empty() || rest.starts_with('.') {
                    collect(&**child, rest.strip_prefix('.'), found, budget)?;
                }
            }
        }
        _ => {}
    }
    Ok(())
}

/// Returns the steps that examining a value takes, given the size of its text.
fn steps_for(text_bytes: usize) -> usize {
    1 + text_bytes / STEP_BYTES
}

/// The steps that a policy may still take for one record.
struct Budget(usize);

impl Budget {
    fn spend(&mut self, steps: usize) -> Result<(), Undecidable> {
        self.0 = self.0.checked_sub(steps).ok_or(Undecidable::FilterPolicy)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
