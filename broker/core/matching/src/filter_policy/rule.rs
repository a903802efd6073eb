//! The rules of a filter policy, which are the elements of its arrays: exact values such as `"eu"`,
//! and operators such as `{"prefix": "eu-"}`.

use std::collections::HashSet;
use std::net::IpAddr;
use std::ops::{Bound, RangeBounds as _};

use cel::common::types::{CelBool, CelString};
use cel::common::value::Val;
use ipnet::IpNet;
use serde_json::{Map, Value};

use super::{InvalidFilterPolicy, invalid};
use crate::number::Number;

/// The names of all operators.
pub(super) const OPERATORS: [&str; 8] = [
    "anything-but",
    "cidr",
    "equals-ignore-case",
    "exists",
    "numeric",
    "prefix",
    "suffix",
    "wildcard",
];
/// The maximum number of wildcards in one pattern.
const WILDCARDS_MAX: usize = 3;

/// A JSON value in a record that is neither an object nor an array.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Scalar<'a> {
    Null,
    Bool(bool),
    Number(f64),
    Text(&'a str),
}

impl<'a> Scalar<'a> {
    /// Converts a value of a parsed record. Anything that is not a string, Boolean or number
    /// becomes null.
    pub(super) fn new(value: &'a dyn Val) -> Self {
        if let Some(text) = value.downcast_ref::<CelString<'_>>() {
            Self::Text(text.inner())
        } else if let Some(boolean) = value.downcast_ref::<CelBool>() {
            Self::Bool(*boolean.inner())
        } else {
            Number::from_value(value).map_or(Self::Null, |number| Self::Number(number.double()))
        }
    }

    /// The length of a text in bytes, and 0 for any other scalar.
    pub(super) fn text_bytes(self) -> usize {
        if let Self::Text(text) = self { text.len() } else { 0 }
    }
}

/// A condition on all values that a record has at one path.
#[derive(Debug)]
pub(super) enum Rule {
    /// Holds if there is no value.
    Absent,
    /// Holds if one of the values passes.
    Present(Test),
}

impl Rule {
    /// Compiles the elements of a policy's array, any of which may match. For speed, all its exact
    /// strings and numbers become one rule, as do all strings that it compares without case.
    pub(super) fn merged(items: &[Value]) -> Result<Vec<Self>, InvalidFilterPolicy> {
        let mut rules = Vec::new();
        let mut texts: HashSet<String> = HashSet::new();
        let mut numbers: HashSet<u64> = HashSet::new();
        let mut caseless: HashSet<String> = HashSet::new();
        for item in items {
            match Self::new(item)? {
                Self::Present(Test::OneOf { texts: more_texts, numbers: more_numbers }) => {
                    texts.extend(more_texts);
                    numbers.extend(more_numbers);
                }
                Self::Present(Test::IgnoringCase(more)) => caseless.extend(more),
                rule => rules.push(rule),
            }
        }

        if !texts.is_empty() || !numbers.is_empty() {
            rules.push(Self::Present(Test::OneOf { texts, numbers }));
        }
        if !caseless.is_empty() {
            rules.push(Self::Present(Test::IgnoringCase(caseless)));
        }
        Ok(rules)
    }

    /// Compiles one element of a policy's array.
    fn new(rule: &Value) -> Result<Self, InvalidFilterPolicy> {
        let test = match rule {
            Value::Null => Test::Null,
            Value::Bool(boolean) => Test::Bool(*boolean),
            Value::Number(_) | Value::String(_) => Test::one_of(std::slice::from_ref(rule))?,
            Value::Array(_) => return invalid("arrays must not be nested"),
            Value::Object(fields) => match operation(fields)? {
                ("exists", Value::Bool(false)) => return Ok(Self::Absent),
                (operator, operand) => Test::new(operator, operand)?,
            },
        };
        Ok(Self::Present(test))
    }

    /// Whether the rule holds for the `values` that a record has at its path.
    pub(super) fn matches(&self, values: &[Scalar<'_>]) -> bool {
        match self {
            Self::Absent => values.is_empty(),
            Self::Present(test) => values.iter().any(|value| test.passes(*value)),
        }
    }
}

/// Returns the operator and the operand of a rule that is an object. Fails unless the object has
/// exactly one member.
fn operation(fields: &Map<String, Value>) -> Result<(&str, &Value), InvalidFilterPolicy> {
    match fields.iter().next() {
        Some((operator, operand)) if fields.len() == 1 => Ok((operator.as_str(), operand)),
        _ => invalid("an object in an array must have exactly one operator"),
    }
}

/// A condition on one value. The time to evaluate it is linear in the size of the value.
#[derive(Debug)]
pub(super) enum Test {
    Null,
    Bool(bool),
    /// Equals one of these strings or numbers. Each number is stored as its [`bits`].
    OneOf {
        texts: HashSet<String>,
        numbers: HashSet<u64>,
    },
    /// Any value except null and the empty string.
    Exists,
    /// Any value except null that fails the inner test.
    AnythingBut(Box<Self>),
    /// A number within this lower and upper bound.
    Range(Bound<f64>, Bound<f64>),
    Prefix(String),
    Suffix(String),
    /// A string whose lowercase form is one of these.
    IgnoringCase(HashSet<String>),
    /// A string that consists of these literal parts, with any text between them.
    Wildcard(Vec<String>),
    /// A string that is an IP address in this network.
    Cidr(IpNet),
}

impl Test {
    /// Compiles the rule `{operator: operand}`.
    fn new(operator: &str, operand: &Value) -> Result<Self, InvalidFilterPolicy> {
        match (operator, operand) {
            ("exists", Value::Bool(true)) => Ok(Self::Exists),
            ("exists", _) => invalid("exists takes true or false"),
            ("anything-but", _) => Ok(Self::AnythingBut(Box::new(Self::excluded(operand)?))),
            ("numeric", Value::Array(terms)) => Self::range(terms),
            ("numeric", _) => invalid("numeric takes an array"),
            ("prefix", Value::String(text)) => Ok(Self::Prefix(text.clone())),
            ("suffix", Value::String(text)) => Ok(Self::Suffix(text.clone())),
            ("equals-ignore-case", Value::String(text)) => {
                Ok(Self::IgnoringCase(HashSet::from([lowercase(text)])))
            }
            ("wildcard", Value::String(pattern)) => split_pattern(pattern).map(Self::Wildcard),
            ("cidr", Value::String(text)) => match text.parse::<IpNet>() {
                Ok(network) => Ok(Self::Cidr(network)),
                Err(_) => invalid("cidr takes a network such as 10.0.0.0/24"),
            },
            _ if OPERATORS.contains(&operator) => invalid(format!("{operator} takes a string")),
            _ => invalid(format!("unknown operator; use one of {}", OPERATORS.join(", "))),
        }
    }

    /// Compiles the operand of `anything-but` to the test that a value must fail.
    fn excluded(operand: &Value) -> Result<Self, InvalidFilterPolicy> {
        match operand {
            Value::Object(fields) => match operation(fields)? {
                (operator @ ("prefix" | "suffix" | "wildcard"), text) => Self::new(operator, text),
                _ => invalid("anything-but can be combined only with prefix, suffix or wildcard"),
            },
            Value::Array(values) if values.is_empty() => {
                invalid("anything-but must not have an empty array")
            }
            Value::Array(values) => Self::one_of(values),
            _ => Self::one_of(std::slice::from_ref(operand)),
        }
    }

    /// Compiles a test for equality with any of `values`, which must be strings or numbers.
    fn one_of(values: &[Value]) -> Result<Self, InvalidFilterPolicy> {
        let mut texts = HashSet::new();
        let mut numbers = HashSet::new();
        for value in values {
            match (value.as_str(), value.as_f64()) {
                (Some(text), _) => texts.insert(text.to_owned()),
                (_, Some(number)) => numbers.insert(bits(number)),
                _ => return invalid("anything-but takes strings and numbers"),
            };
        }
        Ok(Self::OneOf { texts, numbers })
    }

    /// Compiles the operand of `numeric`, which alternates comparison operators and numbers, such
    /// as `[">", 0, "<=", 5]`.
    fn range(terms: &[Value]) -> Result<Self, InvalidFilterPolicy> {
        use Bound::{Excluded, Included, Unbounded};

        let comparisons = terms.chunks(2).map(|pair| pair[0].as_str().zip(pair.get(1)?.as_f64()));
        let comparisons = comparisons.collect::<Option<Vec<_>>>().unwrap_or_default();
        let bound = |operator: &str, number: f64| {
            if operator.ends_with('=') { Included(number) } else { Excluded(number) }
        };
        match comparisons[..] {
            [("=", number)] => Ok(Self::Range(Included(number), Included(number))),
            [(above @ (">" | ">="), low)] => Ok(Self::Range(bound(above, low), Unbounded)),
            [(below @ ("<" | "<="), high)] => Ok(Self::Range(Unbounded, bound(below, high))),
            [(above @ (">" | ">="), low), (below @ ("<" | "<="), high)] if low < high => {
                Ok(Self::Range(bound(above, low), bound(below, high)))
            }
            _ => invalid(
                r#"numeric takes a comparison such as ["=", 1], or an ascending range such as [">", 0, "<=", 5]"#,
            ),
        }
    }

    fn passes(&self, value: Scalar<'_>) -> bool {
        match (self, value) {
            (_, Scalar::Null) => matches!(self, Self::Null),
            (Self::Exists, _) => value != Scalar::Text(""),
            (Self::AnythingBut(excluded), _) => !excluded.passes(value),
            (Self::Bool(wanted), Scalar::Bool(boolean)) => *wanted == boolean,
            (Self::OneOf { numbers, .. }, Scalar::Number(number)) => {
                numbers.contains(&bits(number))
            }
            (Self::Range(low, high), Scalar::Number(number)) => (*low, *high).contains(&number),
            (Self::OneOf { texts, .. }, Scalar::Text(text)) => texts.contains(text),
            (Self::Prefix(prefix), Scalar::Text(text)) => text.starts_with(prefix.as_str()),
            (Self::Suffix(suffix), Scalar::Text(text)) => text.ends_with(suffix.as_str()),
            (Self::IgnoringCase(wanted), Scalar::Text(text)) => wanted.contains(&lowercase(text)),
            (Self::Wildcard(parts), Scalar::Text(text)) => has_parts(text, parts),
            (Self::Cidr(network), Scalar::Text(text)) => {
                text.parse::<IpAddr>().is_ok_and(|address| network.contains(&address))
            }
            _ => false,
        }
    }
}

/// Returns the bits of `number` for use as a hash key. They are the same for positive and negative
/// zero.
fn bits(number: f64) -> u64 {
    if number == 0.0 { 0 } else { number.to_bits() }
}

fn lowercase(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    // Unlike `str::to_lowercase`, this maps a letter in the same way at any position.
    text.chars().flat_map(char::to_lowercase).collect()
}

/// Splits a wildcard pattern into the literal parts around each `*`. A backslash escapes `*` and
/// itself.
fn split_pattern(pattern: &str) -> Result<Vec<String>, InvalidFilterPolicy> {
    let mut parts = Vec::new();
    let mut part = String::new();
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        match character {
            '*' if part.is_empty() && !parts.is_empty() => {
                return invalid("wildcards must not be consecutive");
            }
            '*' => parts.push(std::mem::take(&mut part)),
            '\\' => match characters.next() {
                Some(escaped @ ('*' | '\\')) => part.push(escaped),
                _ => return invalid("a backslash in a pattern must precede * or a backslash"),
            },
            _ => part.push(character),
        }
    }
    if parts.len() > WILDCARDS_MAX {
        return invalid(format!("a pattern must have at most {WILDCARDS_MAX} wildcards"));
    }
    parts.push(part);
    Ok(parts)
}

/// Whether `text` consists of these `parts` in order, with anything between them.
fn has_parts(text: &str, parts: &[String]) -> bool {
    let [first, middle @ .., last] = parts else { return parts.iter().any(|only| only == text) };
    let inner = text.strip_prefix(first.as_str()).and_then(|rest| rest.strip_suffix(last.as_str()));
    let Some(mut rest) = inner else { return false };
    for part in middle {
        // A search first reads all of the part, however short the text is.
        if part.len() > rest.len() {
            return false;
        }
        let Some((_, after)) = rest.split_once(part.as_str()) else { return false };
        rest = after;
    }
    true
}
