//! Conditions that select records for a binding or subscription.

use serde::{Deserialize, Serialize};

use crate::DeploymentName;

/// Conditions on a record. All must hold; without any, every record matches.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RecordConditions {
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
