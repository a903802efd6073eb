//! Conditions that select records for a binding or subscription.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{DeploymentName, is_default};

/// A binding's conditions on a record, and the headers that it sets on the copies of those that match.
/// All conditions must hold; without any, every record matches.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RecordConditions {
    /// The exact key, at most 1,024 bytes. The empty one also matches a record without a key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// A pattern for the dot-separated words of the key: `*` matches one word, `#` any number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pattern: Option<String>,
    /// Headers that the record must have, with these values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<(String, String)>,
    /// Whether one matching header is enough.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub any: bool,
    /// A CEL expression that must be true.
    #[serde(default, rename = "where", skip_serializing_if = "Option::is_none")]
    pub expression: Option<String>,
    /// A filter policy of Amazon SNS that must accept the record: JSON of at most 256 KiB, kept as written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter_policy: Option<String>,
    /// What the filter policy applies to. As in SNS, it may be set before there is a policy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub filter_policy_scope: FilterPolicyScope,
    /// Headers that replace those with the same names in each copy: at most 16, with 4,096 bytes in
    /// total. The names must differ, and must not be those of control or reserved headers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub set_headers: Vec<(String, String)>,
}

/// A summary for people.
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
        let headers: Vec<_> =
            headers.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let all = [
            key.as_ref().map(|key| format!("key is {key:?}")),
            pattern.as_ref().map(|pattern| format!("key {pattern}")),
            (!headers.is_empty()).then(|| {
                let headers = headers.join(if *any { " or " } else { " and " });
                format!("header {headers}")
            }),
            expression.clone(),
            filter_policy.as_ref().map(|policy| {
                let policy: String = policy.lines().map(str::trim).collect();
                format!("{filter_policy_scope} matches {policy}")
            }),
        ];
        let all: Vec<String> = all.into_iter().flatten().collect();
        let text = if all.is_empty() { "all records".to_owned() } else { all.join("; ") };
        f.write_str(&text)?;
        set_headers.iter().try_for_each(|(name, value)| write!(f, "; sets {name}={value}"))
    }
}

crate::named_enum! {
    /// The part of a record that a filter policy applies to. The names are those of Amazon SNS.
    #[derive(Default)]
    FilterPolicyScope as "filter policy scope" {
        /// The headers, with the data types that they have as message attributes.
        #[default]
        MessageAttributes = "MessageAttributes",
        /// The value, which must be a JSON object.
        MessageBody = "MessageBody",
    }
}

/// Selects the records that a queue or webhook delivers. It drops the others. The default selects all.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecordSelection {
    /// A CEL expression that must be true.
    #[serde(default, rename = "where", skip_serializing_if = "Option::is_none")]
    pub expression: Option<String>,
    /// A filter deployment, which is called for the records that pass the expression.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<DeploymentName>,
}

impl RecordSelection {
    /// Whether it has no condition.
    pub fn selects_all(&self) -> bool {
        self.expression.is_none() && self.filter.is_none()
    }
}

/// Selects the records of a subscription.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum RecordFilter {
    /// A filter deployment.
    Deployment(DeploymentName),
    /// A CEL expression that must be true.
    Expression {
        /// The expression.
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
