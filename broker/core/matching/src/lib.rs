//! Decides which records match the conditions of a binding, and where bindings copy them.
//!
//! A condition is a literal key, a wildcard pattern, headers, an [`Expression`] or a filter policy.
//! [`bindings`] indexes the conditions by key. **This crate performs no IO.**

#![forbid(unsafe_code)]

pub mod bindings;
pub mod constant_headers;
mod expression;
mod failures;
mod filter_policy;
mod input;
mod key_index;
mod key_pattern;
pub mod limits;
mod number;
mod repair;
pub mod shared_map;

use logmill_model::{RecordConditions, SubscriberProtocol, TopicName};

pub use expression::cost::yield_with;
pub use expression::{Expression, InvalidExpression, TooCostly, Undecidable};
pub use failures::FailureCounter;
use filter_policy::FilterPolicy;
pub use filter_policy::{InvalidFilterPolicy, check_filter_policy};
pub use input::{MatchInput, subscriber_message_bytes};
use key_pattern::{KeyPattern, WORDS_MAX};

/// The maximum number of headers that a binding may match on.
const HEADERS_MAX: usize = 64;
/// The maximum size of the literal key that a binding matches, in bytes.
const KEY_BYTES_MAX: usize = 1024;

/// Why the conditions or topics of a binding are invalid.
#[derive(Debug, thiserror::Error)]
pub enum InvalidBinding {
    #[error("must match on at most {HEADERS_MAX} headers, got {0}")]
    TooManyHeaders(usize),
    #[error("matching any header requires at least one header")]
    NoHeaders,
    #[error("key must have at most {KEY_BYTES_MAX} bytes, got {0}")]
    LongKey(usize),
    #[error(transparent)]
    ConstantHeaders(#[from] constant_headers::InvalidHeaders),
    #[error("pattern must have at most {WORDS_MAX} words")]
    TooManyWords,
    #[error("* and # must be whole words, as in a.*.b, got {0:?}")]
    PartialWildcard(String),
    #[error("invalid expression: {0}")]
    Expression(#[from] InvalidExpression),
    #[error("invalid filter policy: {0}")]
    FilterPolicy(#[from] InvalidFilterPolicy),
    #[error("a binding must have at least one destination topic")]
    NoDestination,
    #[error("{0} is both a source and a destination")]
    Loop(TopicName),
    #[error("{0} is a source or a destination, so it cannot be the dead-letter topic")]
    DeadLetterTopic(TopicName),
}

/// The compiled conditions of a binding. A record matches if all that are present hold.
#[derive(Debug)]
pub(crate) struct Matcher {
    /// The literal key that a record must have. The empty one also matches a record without a key.
    key: Option<String>,
    pattern: Option<KeyPattern>,
    /// The names and values of the headers that a record must have.
    headers: Vec<(String, String)>,
    /// Whether one of `headers` is enough, instead of all.
    any: bool,
    expression: Option<Expression>,
    policy: Option<FilterPolicy>,
    /// For a binding that serves one subscriber of a fan-out topic, the protocol of that
    /// subscriber. It selects the message body that the filter policy applies to.
    protocol: Option<SubscriberProtocol>,
}

impl Matcher {
    /// Compiles conditions, or returns why they are invalid.
    pub(crate) fn new(conditions: &RecordConditions) -> Result<Self, InvalidBinding> {
        let RecordConditions {
            key,
            pattern,
            headers,
            any,
            expression,
            filter_policy,
            filter_policy_scope,
            set_headers: _,
        } = conditions;
        if let Some(key) = key.as_ref().filter(|key| key.len() > KEY_BYTES_MAX) {
            return Err(InvalidBinding::LongKey(key.len()));
        }
        if headers.len() > HEADERS_MAX {
            return Err(InvalidBinding::TooManyHeaders(headers.len()));
        }
        if *any && headers.is_empty() {
            return Err(InvalidBinding::NoHeaders);
        }

        let pattern = pattern.as_deref().map(KeyPattern::new).transpose()?;
        let expression = expression.as_deref().map(Expression::new).transpose()?;
        let policy = filter_policy
            .as_deref()
            .map(|text| FilterPolicy::new(text, *filter_policy_scope))
            .transpose()?;
        Ok(Self {
            key: key.clone(),
            pattern,
            headers: headers.clone(),
            any: *any,
            expression,
            policy,
            protocol: None,
        })
    }

    /// Whether all conditions hold for a record of `topic`. Fails if one cannot be decided,
    /// unless another excludes the record.
    pub(crate) fn matches(&self, topic: &str, input: &MatchInput<'_>) -> Result<bool, Undecidable> {
        let has_key = input.routing_keys().any(|key| {
            self.key.as_ref().is_none_or(|wanted| wanted.as_bytes() == key.unwrap_or_default())
                && self.pattern.as_ref().is_none_or(|pattern| pattern.matches(key))
        });
        if !has_key || !self.has_headers(input) {
            return Ok(false);
        }

        let by_policy = match &self.policy {
            Some(policy) => policy.matches(input, self.protocol),
            None => Ok(true),
        };
        if by_policy == Ok(false) {
            return Ok(false);
        }
        // A policy that is over budget is no failure if the expression excludes the record.
        match &self.expression {
            Some(expression) if !expression.matches(topic, input)? => Ok(false),
            _ => by_policy,
        }
    }

    /// Whether a record meets the condition on headers.
    fn has_headers(&self, input: &MatchInput<'_>) -> bool {
        let has = |(name, value): &(String, String)| {
            let mut headers = input.record.headers();
            headers.any(|(other_name, other_value)| {
                other_name == name && other_value == value.as_bytes()
            })
        };
        if self.any { self.headers.iter().any(has) } else { self.headers.iter().all(has) }
    }
}

#[cfg(test)]
mod tests;
