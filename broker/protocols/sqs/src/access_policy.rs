//! Parses the access policies of SQS queues and SNS topics, which use the [IAM policy
//! language](https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_grammar.html).
//!
//! Tokens control access, so only two kinds of statements are accepted. One allows actions to an
//! account, and needs no enforcement, because every account ID is an alias of the broker's only
//! account. The other allows SNS topics to send to a queue, and the engine enforces it by topic
//! name.

use std::collections::BTreeMap;

use logmill_model::{QueuePolicy, UnsupportedPolicy, matches_wildcards};
use serde::Deserialize;
use serde_json::Value;

/// The error for any queue policy that the broker cannot enforce.
const UNSUPPORTED: UnsupportedPolicy = UnsupportedPolicy(
    "policies are not supported, except those that only allow SNS topics to send to this queue, or allow actions to its account; grant rights with `logmill token create`",
);
/// The condition key for the ARN of the SNS topic that sends a message.
const SOURCE_ARN: &str = "aws:SourceArn";
/// The condition keys for the account that a request comes from. The broker has one account, so
/// conditions on them always hold.
const ACCOUNT_KEYS: [&str; 2] = ["aws:SourceAccount", "aws:SourceOwner"];
/// The number of digits in an AWS account ID.
const ACCOUNT_DIGITS: usize = 12;
/// The service principal as which SNS sends to queues.
const SNS_PRINCIPAL: &str = "sns.amazonaws.com";

/// The JSON form of a policy statement. Most fields may be either one value or a list.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct StatementJson {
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

/// An `Allow` statement whose conditions are only on the source of a request.
struct Statement {
    /// The accounts, ARNs or services that the statement applies to, or `*`. Never empty.
    principals: Vec<String>,
    actions: Vec<String>,
    /// The ARN patterns in the statement's `Resource`; `None` if it has none, and so covers any
    /// queue.
    resources: Option<Vec<String>>,
    /// The values of the statement's condition on `aws:SourceArn`, if it has one.
    source_arns: Option<Vec<String>>,
    /// Whether the statement has a condition on one of the [`ACCOUNT_KEYS`].
    has_account_condition: bool,
}

impl Statement {
    /// Parses one statement of a policy. Returns `None` if it is malformed or not supported.
    fn parse(json: &Value) -> Option<Self> {
        let json = StatementJson::deserialize(json).ok()?;
        let principals = match &json.principal {
            Value::Object(kinds) => {
                kinds.values().map(strings).collect::<Option<Vec<_>>>()?.concat()
            }
            principal => strings(principal)?,
        };
        if json.effect != "Allow" || principals.is_empty() {
            return None;
        }

        let mut statement = Self {
            principals,
            actions: strings(&json.action)?,
            resources: if json.resource.is_null() { None } else { Some(strings(&json.resource)?) },
            source_arns: None,
            has_account_condition: false,
        };
        for (operator, keys) in &json.condition {
            for (key, values) in keys {
                statement.add_condition(operator, key, strings(values)?)?;
            }
        }
        Some(statement)
    }

    /// Adds the condition that compares `key` with `values` by `operator`. Returns `None` if it is
    /// not supported.
    fn add_condition(&mut self, operator: &str, key: &str, values: Vec<String>) -> Option<()> {
        // A message from SNS has exactly one value for each source key, so these qualifiers have no
        // effect.
        let operator =
            operator.trim_start_matches("ForAnyValue:").trim_start_matches("ForAllValues:");
        match operator.trim_end_matches("IfExists") {
            "ArnEquals" | "ArnLike" | "StringLike" => {}
            // For this operator, `*` is an ordinary character.
            "StringEquals" if !values.iter().any(|value| value.contains('*')) => {}
            _ => return None,
        }

        if key.eq_ignore_ascii_case(SOURCE_ARN) {
            // Two conditions would both have to hold, which a list of patterns cannot express.
            if self.source_arns.is_some() {
                return None;
            }
            self.source_arns = Some(values);
            return Some(());
        }

        self.has_account_condition = true;
        let is_supported = ACCOUNT_KEYS.iter().any(|known| known.eq_ignore_ascii_case(key))
            && !values.is_empty()
            && values.iter().all(|value| is_account_pattern(value));
        is_supported.then_some(())
    }

    /// Whether each principal of the statement is an account, or is limited to accounts by a
    /// condition.
    fn allows_only_accounts(&self) -> bool {
        self.principals.iter().all(|principal| {
            is_account_principal(principal) || (principal == "*" && self.has_account_condition)
        })
    }

    /// Returns the name patterns of the SNS topics that the statement allows to send to `queue`, or
    /// `None` if the statement is not supported in the policy of that queue.
    fn sns_topics(&self, queue: &str) -> Option<Vec<&str>> {
        if !self.covers_queue(queue)? {
            return Some(Vec::new());
        }
        // SNS sends as a service, so a statement for an account allows no topic.
        if self.principals.iter().all(|principal| is_account_principal(principal)) {
            return self.source_arns.is_none().then(Vec::new);
        }

        let has_condition = self.source_arns.is_some() || self.has_account_condition;
        let is_sns =
            |principal: &String| principal == SNS_PRINCIPAL || (principal == "*" && has_condition);
        let is_send =
            |action: &String| matches_wildcards(&action.to_ascii_lowercase(), "sqs:sendmessage");
        if !self.principals.iter().all(is_sns) || !self.actions.iter().any(is_send) {
            return None;
        }
        match &self.source_arns {
            Some(arns) => arns.iter().map(|arn| name_pattern(arn, "sns")).collect(),
            None => Some(vec!["*"]),
        }
    }

    /// Whether the statement's `Resource` includes `queue`. `None` if that is unknown, because a
    /// resource is not a supported ARN of queues.
    fn covers_queue(&self, queue: &str) -> Option<bool> {
        let Some(resources) = &self.resources else { return Some(true) };
        let mut is_known = !resources.is_empty();
        for resource in resources {
            // Some clients use the ID that AWS gives a queue's policy as the resource.
            match name_pattern(resource.trim_end_matches("/SQSDefaultPolicy"), "sqs") {
                Some(name) if matches_wildcards(name, queue) => return Some(true),
                Some(_) => {}
                None => is_known = false,
            }
        }
        is_known.then_some(false)
    }
}

/// Parses all statements of a JSON policy. Returns `None` if the policy is malformed, or has a
/// statement that is not supported.
fn parse_statements(policy: &str) -> Option<Vec<Statement>> {
    let policy: Value = serde_json::from_str(policy).ok()?;
    items(policy.get("Statement")?).iter().map(Statement::parse).collect()
}

/// Whether a JSON policy is well-formed, and does nothing but allow actions to accounts.
#[must_use]
pub fn allows_only_accounts(policy: &str) -> bool {
    parse_statements(policy).is_some_and(|all| all.iter().all(Statement::allows_only_accounts))
}

/// Parses the JSON `Policy` attribute of the queue named `queue`, and returns the SNS topics that
/// may send to it.
///
/// # Errors
/// [`UnsupportedPolicy`] unless each statement allows SNS topics or accounts, or is for other
/// queues.
pub fn parse_queue_policy(policy: &str, queue: &str) -> Result<QueuePolicy, UnsupportedPolicy> {
    let statements = parse_statements(policy).ok_or(UNSUPPORTED)?;
    let mut topic_patterns = Vec::new();
    for statement in &statements {
        let allowed = statement.sns_topics(queue).ok_or(UNSUPPORTED)?;
        topic_patterns.extend(allowed.into_iter().map(str::to_owned));
    }
    Ok(QueuePolicy { topic_patterns })
}

/// Returns the resource name in the ARN pattern `arn`, which may contain `*`. `None` unless the
/// pattern is supported and covers `service`. Its region and account are ignored, because all of
/// them have the same topics and queues.
fn name_pattern<'a>(arn: &'a str, service: &str) -> Option<&'a str> {
    let mut parts: Vec<&str> = arn.split(':').collect();
    // A final wildcard also matches the omitted parts, as in `arn:aws:sns:*`.
    if parts.len() < 6 && arn.ends_with('*') {
        parts.resize(6, "*");
    }
    let [prefix, _partition, service_pattern, _region, account, name] = parts[..] else {
        return None;
    };
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.*".contains(&byte);
    let is_supported = matches_wildcards(prefix, "arn")
        && matches_wildcards(service_pattern, service)
        && is_account_pattern(account)
        && !name.is_empty()
        && name.bytes().all(is_name_byte);
    is_supported.then_some(name)
}

/// Whether a text is an account ID, which may be shortened or contain `*`.
fn is_account_pattern(text: &str) -> bool {
    text.len() <= ACCOUNT_DIGITS && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'*')
}

/// Whether a principal is an account ID, or the ARN of an account's root user.
fn is_account_principal(principal: &str) -> bool {
    let account = match principal.split(':').collect::<Vec<_>>()[..] {
        ["arn", _, "iam", "", account, "root"] => account,
        _ => principal,
    };
    account.len() == ACCOUNT_DIGITS && account.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns the elements of a JSON array, or else the value itself, since a policy may have one
/// value in place of a list.
fn items(value: &Value) -> &[Value] {
    value.as_array().map_or_else(|| std::slice::from_ref(value), Vec::as_slice)
}

/// Converts a JSON string or array of strings to a list. Returns `None` for any other value.
fn strings(value: &Value) -> Option<Vec<String>> {
    items(value).iter().map(|item| item.as_str().map(str::to_owned)).collect()
}

#[cfg(test)]
mod tests {
    use logmill_model::DeploymentName;
    use serde_json::json;

    use super::*;

    fn sns_topics(policy: &str, queue: &str) -> Option<String> {
        parse_queue_policy(policy, queue).ok().map(|policy| policy.topic_patterns.join(" "))
    }

    #[test]
    fn a_stored_policy_is_enforced_if_it_is_supported() {
        let name: DeploymentName = "q".parse().unwrap();
        let stored = |topic: &str| {
            let statement = json!({
                "Effect": "Allow",
                "Principal": "*",
                "Action": "sqs:*",
                "Condition": {"ArnLike": {"aws:SourceArn": format!("arn:aws:sns:r:1:{topic}")}},
            });
            parse_queue_policy(&json!({"Statement": statement}).to_string(), name.as_str()).ok()
        };
        let policy = stored("a*").unwrap();
        assert!(policy.allows("ab") && !policy.allows("b"));
        assert_eq!(stored("a?"), None);
    }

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
            (json!({}), "other", Some("")),
            (account("123456789012"), "q", Some("*")),
            (source("ArnEquals", json!("arn:aws:sns:r:123456789012:a")), "q", Some("a")),
            (source("ForAnyValue:ArnEquals", json!([arn("a"), arn("b")])), "q", Some("a b")),
            (source("ForAllValues:ArnLikeIfExists", json!(arn("a"))), "q", Some("a")),
            (source("ArnLike", json!("arn:aws:*:*:123456789012:a")), "q", Some("a")),
            (source("StringLike", json!("arn:aws:sns:*")), "q", Some("*")),
            (account("mine"), "q", None),
            (source("ArnLike", json!("arn:aws:sns:r:a*")), "q", None),
            (source("ArnNotEquals", json!(arn("a"))), "q", None),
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

    #[test]
    fn a_statement_for_another_queue_allows_nothing() {
        let statement = |name: &str| {
            json!({
                "Effect": "Allow",
                "Principal": {"Service": "sns.amazonaws.com"},
                "Action": "sqs:SendMessage",
                "Resource": format!("arn:aws:sqs:r:1:{name}"),
                "Condition": {"ArnEquals": {"aws:SourceArn": format!("arn:aws:sns:r:1:to-{name}")}},
            })
        };
        let shared = json!({"Statement": [statement("a"), statement("b")]}).to_string();
        assert_eq!(sns_topics(&shared, "a").as_deref(), Some("to-a"));
        assert_eq!(sns_topics(&shared, "b").as_deref(), Some("to-b"));
        assert!(!parse_queue_policy(&shared, "c").unwrap().allows("to-a"));
        assert_eq!(sns_topics(&json!({"Statement": statement("?")}).to_string(), "a"), None);
    }

    #[test]
    fn the_policies_of_common_clients_are_accepted() {
        const QUEUE: &str = "arn:aws:sqs:eu-west-1:123456789012:q";
        let topic = json!({"ArnLike": {"aws:SourceArn": "arn:aws:sns:eu-west-1:123456789012:t"}});
        let owner = json!({"StringEquals": {"AWS:SourceOwner": "123456789012"}});
        let service = json!({"Service": "sns.amazonaws.com"});
        let root = json!({"AWS": "arn:aws:iam::123456789012:root"});
        let policy_id = format!("{QUEUE}/SQSDefaultPolicy");
        for (principal, action, resource, condition, expected) in [
            // CDK, MassTransit and Terraform.
            (service, json!("sqs:SendMessage"), json!(QUEUE), topic.clone(), "t"),
            // The helpers of the SDKs for Java and .NET.
            (json!({"AWS": ["*"]}), json!(["sqs:SendMessage"]), json!([QUEUE]), topic.clone(), "t"),
            (json!("*"), json!("SQS:SendMessage"), json!(policy_id), topic, "t"),
            (json!("*"), json!("sqs:Send*"), json!("*"), owner, "*"),
            // The statement that the AWS console adds for the owner.
            (root, json!("SQS:*"), json!(QUEUE), json!({}), ""),
        ] {
            let statement = json!({
                "Sid": "",
                "Effect": "Allow",
                "Principal": principal,
                "Action": action,
                "Resource": resource,
                "Condition": condition,
            });
            let policy =
                json!({"Version": "2012-10-17", "Id": policy_id, "Statement": [statement]});
            assert_eq!(sns_topics(&policy.to_string(), "q").as_deref(), Some(expected), "{policy}");
        }
    }
}
