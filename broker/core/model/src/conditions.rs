//! Conditions that select records for a binding, a queue, a webhook or a subscription.
//!
//! A *binding* copies the records of its source topics that meet its conditions to other topics.
//! Expressions are written in CEL, the Common Expression Language.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{DeploymentName, is_default};

/// A binding's conditions on a record, and the headers that it sets on the copies of matching
/// records. All conditions must hold. Without any condition, every record matches.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RecordConditions {
    /// The exact key that a record must have, at most 1,024 bytes. The empty string also matches a
    /// record without a key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// A pattern for the dot-separated words of the key: `*` matches one word, `#` any number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pattern: Option<String>,
    /// Headers that the record must have, with these values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<(String, String)>,
    /// Whether one of the `headers` is enough, instead of all of them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub any: bool,
    /// A CEL expression that must be true for the record.
    #[serde(default, rename = "where", skip_serializing_if = "Option::is_none")]
    pub expression: Option<String>,
    /// A filter policy of Amazon SNS that must accept the record: JSON of at most 256 KiB, kept as written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter_policy: Option<String>,
    /// Whether the SNS policy in `filter_policy` applies to a record's headers or to its value. As
    /// in SNS, it may be set before there is a policy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub filter_policy_scope: FilterPolicyScope,
    /// The headers that are set on each copy, replacing those with the same names. There may be at
    /// most 16, with 4,096 bytes in total. The names must be distinct, and must not be ones that
    /// the broker interprets (such as `ttl`) or reserves (`dlq-*`, `logmill-*`).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub set_headers: Vec<(String, String)>,
}

impl RecordConditions {
    /// Returns whether the conditions match every record, whatever it contains.
    pub fn matches_all(&self) -> bool {
        self.key.is_none()
            && self.pattern.as_deref().is_none_or(|pattern| pattern == "#")
            && self.headers.is_empty()
            && self.expression.is_none()
            && self.filter_policy.is_none()
    }
}

/// Summarizes the conditions in one line for users, such as `key eu.#; header region=eu`.
impl fmt::Display for RecordConditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            key,
            pattern,
            headers,
            any,
            expression,
            filter_policy,
            filter_policy_scope,
            set_headers,
        } = self;
        let mut parts = Vec::new();
        if let Some(key) = key {
            parts.push(format!("key is {key:?}"));
        }
        if let Some(pattern) = pattern {
            parts.push(format!("key {pattern}"));
        }
        if !headers.is_empty() {
            let pairs: Vec<_> =
                headers.iter().map(|(name, value)| format!("{name}={value}")).collect();
            parts.push(format!("header {}", pairs.join(if *any { " or " } else { " and " })));
        }
        if let Some(expression) = expression {
            parts.push(expression.clone());
        }
        if let Some(policy) = filter_policy {
            let one_line: String = policy.lines().map(str::trim).collect();
            parts.push(format!("{filter_policy_scope} matches {one_line}"));
        }
        if parts.is_empty() {
            parts.push("all records".to_owned());
        }

        for (name, value) in set_headers {
            parts.push(format!("sets {name}={value}"));
        }
        f.write_str(&parts.join("; "))
    }
}

crate::named_enum! {
    /// The part of a record that an SNS filter policy applies to. The names are the same as in
    /// Amazon SNS.
    #[derive(Default)]
    FilterPolicyScope as "filter policy scope" {
        /// The policy applies to the record's headers, with the data types that they have as
        /// message attributes.
        #[default]
        MessageAttributes = "MessageAttributes",
        /// The policy applies to the record's value, which must be a JSON object.
        MessageBody = "MessageBody",
    }
}

/// Selects the records that a queue or webhook delivers; the other records are dropped. The default
/// selects all records.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecordSelection {
    /// A CEL expression that must be true for a record to be delivered.
    #[serde(default, rename = "where", skip_serializing_if = "Option::is_none")]
    pub expression: Option<String>,
    /// The name of a deployed filter module, which is called for the records that pass the
    /// expression.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<DeploymentName>,
}

impl RecordSelection {
    /// Returns whether the selection has neither an expression nor a filter.
    pub fn selects_all(&self) -> bool {
        self.expression.is_none() && self.filter.is_none()
    }
}

/// Selects the records that a subscriber receives.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum RecordFilter {
    /// The deployed filter module with this name selects the records.
    Deployment(DeploymentName),
    /// The subscriber receives the records for which a CEL expression is true.
    Expression {
        /// The source text of the CEL expression.
        #[serde(rename = "where")]
        expression: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_policy_has_golden_bytes() {
        let conditions = RecordConditions {
            filter_policy: Some("{ }".to_owned()),
            filter_policy_scope: FilterPolicyScope::MessageBody,
            ..Default::default()
        };
        let bytes = b"\xa2\x6dfilter_policy\x63{ }\x73filter_policy_scope\x6bMessageBody";
        assert_eq!(minicbor_serde::to_vec(&conditions).unwrap(), bytes);
        assert_eq!(minicbor_serde::from_slice::<RecordConditions>(bytes).unwrap(), conditions);
    }

    #[test]
    fn a_literal_key_and_constant_headers_have_golden_bytes() {
        let set_headers = vec![("n".to_owned(), "v".to_owned())];
        let new = RecordConditions { key: Some(String::new()), set_headers, ..Default::default() };
        for (conditions, bytes) in [
            (RecordConditions::default(), &b"\xa0"[..]),
            (new, &b"\xa2\x63key\x60\x6bset_headers\x81\x82\x61n\x61v"[..]),
        ] {
            assert_eq!(minicbor_serde::to_vec(&conditions).unwrap(), bytes);
            assert_eq!(minicbor_serde::from_slice::<RecordConditions>(bytes).unwrap(), conditions);
        }
    }
}
