//! Conditions that select records for a binding or subscription.

use serde::{Deserialize, Serialize};

use crate::DeploymentName;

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
    /// Headers that replace those with the same names in each copy: at most 16, with 4,096 bytes in
    /// total. The names must differ, and must not be those of control or reserved headers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub set_headers: Vec<(String, String)>,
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
