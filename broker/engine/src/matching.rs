//! Decides which records match, and where bindings send them. Pure.

pub(crate) mod bindings;
mod expression;
mod failures;
mod input;
mod key_pattern;
mod number;

use logmill_model::RecordConditions;

pub(crate) use expression::{Expression, TooSlow};
pub(crate) use failures::FailureCounter;
pub(crate) use input::MatchInput;
use key_pattern::KeyPattern;

/// Headers that a binding may name.
const HEADERS_MAX: usize = 64;

/// Compiled conditions.
#[derive(Debug)]
pub(crate) struct Matcher {
    pattern: Option<KeyPattern>,
    headers: Vec<(String, String)>,
    /// Whether one of the headers is enough.
    any: bool,
    expression: Option<Expression>,
}

impl Matcher {
    /// Compiles conditions, or returns why they are invalid.
    pub(crate) fn new(conditions: &RecordConditions) -> Result<Self, String> {
        let RecordConditions { pattern, headers, any, expression } = conditions;
        if headers.len() > HEADERS_MAX {
            return Err(format!(
                "must match on at most {HEADERS_MAX} headers, got {}",
                headers.len()
            ));
        }
        if *any && headers.is_empty() {
            return Err("matching any header requires at least one header".to_owned());
        }
        let pattern = pattern.as_deref().map(KeyPattern::new).transpose()?;
        let expression = expression.as_deref().map(Expression::new).transpose();
        let expression = expression.map_err(|why| format!("invalid expression: {why}"))?;
        Ok(Self { pattern, headers: headers.clone(), any: *any, expression })
    }

    /// Whether all conditions hold for a record of this topic.
    pub(crate) fn matches(&self, topic: &str, input: &MatchInput<'_>) -> Result<bool, TooSlow> {
        let key = input.record.key;
        if self.pattern.as_ref().is_some_and(|pattern| !pattern.matches(key))
            || !self.has_headers(input)
        {
            return Ok(false);
        }
        self.expression.as_ref().map_or(Ok(true), |expression| expression.matches(topic, input))
    }

    fn has_headers(&self, input: &MatchInput<'_>) -> bool {
        let has = |(name, value): &(String, String)| {
            let mut headers = input.record.headers();
            headers.any(|(other_name, other_value)| {
                other_name == name && other_value == value.as_bytes()
            })
        };
        match self.any {
            true => self.headers.iter().any(has),
            false => self.headers.iter().all(has),
        }
    }
}

#[cfg(test)]
mod tests;
