//! Access policies. Tokens decide who may do what, so a policy is accepted only if it asks for nothing else.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

/// The condition keys that name where a request comes from within AWS.
const SOURCE_KEYS: [&str; 3] = ["aws:SourceArn", "aws:SourceAccount", "aws:SourceOwner"];
const OPERATORS: [&str; 4] = ["ArnEquals", "ArnLike", "StringEquals", "StringLike"];

/// A statement of a policy.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct Statement {
    #[serde(rename = "Sid", default)]
    _label: Value,
    #[serde(rename = "Resource", default)]
    _resource: Value,
    effect: String,
    principal: Value,
    action: Value,
    #[serde(default)]
    condition: BTreeMap<String, BTreeMap<String, Value>>,
}

impl Statement {
    /// Parses the statements of a policy. None if it is malformed, denies anything, or has a condition on
    /// anything but the source of a request.
    #[must_use]
    pub fn parse_all(policy: &str) -> Option<Vec<Self>> {
        let policy: Value = serde_json::from_str(policy).ok()?;
        let statements = items(policy.get("Statement")?).iter();
        let parsed = statements.map(|json| Self::deserialize(json).ok().filter(Self::only_allows));
        parsed.collect()
    }

    fn only_allows(&self) -> bool {
        let is_source =
            |key: &String| SOURCE_KEYS.iter().any(|known| known.eq_ignore_ascii_case(key));
        self.effect == "Allow"
            && self.condition.iter().all(|(operator, keys)| {
                OPERATORS.contains(&operator.as_str()) && keys.keys().all(is_source)
            })
    }

    /// Whether it names principals, and `is_accepted` holds for each, whatever its kind.
    pub fn has_only_principals(&self, is_accepted: impl Fn(&str) -> bool) -> bool {
        let principals: Vec<&Value> = match &self.principal {
            Value::Object(kinds) => kinds.values().flat_map(items).collect(),
            all => vec![all],
        };
        !principals.is_empty()
            && principals.iter().all(|principal| principal.as_str().is_some_and(&is_accepted))
    }

    /// Whether it has a condition on this key, and `is_accepted` holds for each of its values.
    pub fn requires(&self, key: &str, is_accepted: impl Fn(&str) -> bool) -> bool {
        self.condition.values().flatten().any(|(name, values)| {
            name.eq_ignore_ascii_case(key)
                && items(values).iter().all(|value| value.as_str().is_some_and(&is_accepted))
        })
    }

    fn lets_sns_send(&self) -> bool {
        let is_from_topic =
            self.requires("aws:SourceArn", |arn| arn.split(':').nth(2) == Some("sns"));
        let sends = |action: &str| {
            ["sqs:SendMessage", "sqs:*"].iter().any(|known| known.eq_ignore_ascii_case(action))
        };
        self.has_only_principals(|name| {
            name == "sns.amazonaws.com" || (name == "*" && is_from_topic)
        }) && items(&self.action).iter().filter_map(Value::as_str).any(sends)
    }
}

/// Whether a queue's policy only lets SNS send to it.
pub(crate) fn only_allows_sns(policy: &str) -> bool {
    Statement::parse_all(policy).is_some_and(|all| all.iter().all(Statement::lets_sns_send))
}

/// A policy may have one value in place of a list.
fn items(value: &Value) -> &[Value] {
    value.as_array().map_or_else(|| std::slice::from_ref(value), Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_queue_policy_may_only_let_sns_send() {
        let topic = json!({"ArnEquals": {"aws:SourceArn": "arn:aws:sns:r:1:t"}});
        let service = json!({"Service": "sns.amazonaws.com"});
        for (effect, principal, condition, is_accepted) in [
            ("Allow", service.clone(), topic.clone(), true),
            ("Allow", json!({"AWS": "*"}), topic.clone(), true),
            ("Allow", json!("*"), json!({}), false),
            ("Allow", json!({"AWS": "123456789012"}), topic.clone(), false),
            ("Allow", service.clone(), json!({"IpAddress": {"aws:SourceIp": "::1"}}), false),
            ("Deny", service, topic, false),
        ] {
            let statement = json!({"Effect": effect, "Principal": principal, "Action": "sqs:SendMessage", "Condition": condition});
            let policy = json!({"Statement": [statement]}).to_string();
            assert_eq!(only_allows_sns(&policy), is_accepted, "{policy}");
        }
        assert!(!only_allows_sns("{}"));
    }
}
