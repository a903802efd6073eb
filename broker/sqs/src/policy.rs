//! Access policies. Tokens decide who may do what, so a policy is accepted only if it asks for nothing else,
//! apart from which SNS topics may deliver to a queue.

use std::collections::BTreeMap;

use logmill_model::matches_wildcards;
use serde::Deserialize;
use serde_json::Value;

use crate::settings::is_own_account;

/// The condition keys that name where a request comes from within AWS.
const SOURCE_KEYS: [&str; 3] = ["aws:SourceArn", "aws:SourceAccount", "aws:SourceOwner"];
const OPERATORS: [&str; 4] = ["ArnEquals", "ArnLike", "StringEquals", "StringLike"];

/// A statement of a policy.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct Statement {
    #[serde(rename = "Sid", default)]
    _label: Value,
    #[serde(default)]
    resource: Value,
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

    /// The name patterns of the SNS topics that it lets send to a queue. None if it asks for anything else.
    fn sns_topics(&self, queue: &str) -> Option<Vec<&str>> {
        let mut topics = None;
        for (operator, keys) in &self.condition {
            for (key, values) in keys {
                let values: Vec<&str> =
                    items(values).iter().map(Value::as_str).collect::<Option<_>>()?;
                // There, `*` would be an ordinary character.
                if operator == "StringEquals" && values.iter().any(|value| value.contains('*')) {
                    return None;
                }
                if key.eq_ignore_ascii_case("aws:SourceArn") {
                    let names = values.into_iter().map(|arn| name_pattern(arn, "sns"));
                    // Two conditions would both have to hold.
                    if topics.replace(names.collect::<Option<Vec<_>>>()?).is_some() {
                        return None;
                    }
                } else if values.is_empty() || !values.into_iter().all(covers_account) {
                    return None;
                }
            }
        }
        let is_sns = |name: &str| name == "sns.amazonaws.com" || (name == "*" && topics.is_some());
        let sends = |action: &str| {
            ["sqs:SendMessage", "sqs:*"].iter().any(|known| known.eq_ignore_ascii_case(action))
        };
        let is_queue = |arn: &str| {
            arn == "*"
                || name_pattern(arn, "sqs").is_some_and(|name| matches_wildcards(name, queue))
        };
        let is_honored = self.has_only_principals(is_sns)
            && items(&self.action).iter().filter_map(Value::as_str).any(sends)
            && (self.resource.is_null()
                || items(&self.resource).iter().filter_map(Value::as_str).any(is_queue));
        is_honored.then(|| topics.unwrap_or_else(|| vec!["*"]))
    }
}

/// The SNS topics that the policy of a queue lets send to it, as the value of
/// [`QUEUE_SNS_TOPICS`](logmill_model::DeploymentSpec::QUEUE_SNS_TOPICS). None if it asks for anything else.
pub(crate) fn sns_topics(policy: &str, queue: &str) -> Option<String> {
    let statements = Statement::parse_all(policy)?;
    let mut topics = Vec::new();
    for statement in &statements {
        topics.extend(statement.sns_topics(queue)?);
    }
    Some(topics.join(" "))
}

/// The name in an ARN of this service and of the broker's account. It may contain `*`. All regions have the
/// same topics and queues.
fn name_pattern<'a>(arn: &'a str, service: &str) -> Option<&'a str> {
    let ["arn", _, found, _, account, name] = arn.split(':').collect::<Vec<_>>()[..] else {
        return None;
    };
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.*".contains(&byte);
    (found == service && covers_account(account) && !name.is_empty() && name.bytes().all(is_plain))
        .then_some(name)
}

fn covers_account(pattern: &str) -> bool {
    pattern == "*" || is_own_account(pattern)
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
        let topic = json!({"ArnEquals": {"aws:SourceArn": "arn:aws:sns:r:000000000000:t"}});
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
            assert_eq!(sns_topics(&policy, "q").is_some(), is_accepted, "{policy}");
        }
        assert_eq!(sns_topics("{}", "q"), None);
    }

    #[test]
    fn a_condition_selects_topics_or_is_rejected() {
        let arn = |name: &str| format!("arn:aws:sns:r:000000000000:{name}");
        let source = |operator: &str, arns: Value| json!({operator: {"aws:SourceArn": arns}});
        let account = |id: &str| json!({"StringEquals": {"aws:SourceAccount": id}});
        let both = json!({"ArnLike": {"aws:SourceArn": arn("a*")}, "ArnEquals": {"aws:SourceArn": arn("b")}});
        for (condition, queue, expected) in [
            (json!({}), "q", Some("*")),
            (account("000000000000"), "q", Some("*")),
            (source("ArnLike", json!([arn("a"), "arn:aws:sns:*:*:b_*"])), "q", Some("a b_*")),
            (source("StringEquals", json!(arn("a"))), "q", Some("a")),
            (json!({}), "other", None),
            (account("123456789012"), "q", None),
            (source("ArnEquals", json!("arn:aws:sns:r:123456789012:a")), "q", None),
            (source("ArnEquals", json!("arn:aws:s3:::bucket")), "q", None),
            (source("ArnLike", json!(arn("a?"))), "q", None),
            (source("StringEquals", json!(arn("a*"))), "q", None),
            (both, "q", None),
        ] {
            let statement = json!({
                "Effect": "Allow",
                "Principal": {"Service": "sns.amazonaws.com"},
                "Action": "sqs:SendMessage",
                "Resource": "arn:aws:sqs:r:000000000000:q",
                "Condition": condition,
            });
            let policy = json!({"Statement": statement}).to_string();
            assert_eq!(sns_topics(&policy, queue).as_deref(), expected, "{policy}");
        }
    }
}
