//! The attribute `Policy` of an SNS topic, which is an access policy in the IAM policy language.
//!
//! All tokens belong to the broker's only account, of which every account ID is an alias, and their
//! grants control access. So a statement that allows actions to an account needs no enforcement,
//! and no other kind can be enforced.

use logmill_sqs::{ACCOUNT, allows_only_accounts};
use serde_json::{Value, json};

use crate::Error;
use crate::arn::TopicArn;

/// The actions of the default policy, which are also those that `AddPermission` can name.
const ACTIONS: [&str; 8] = [
    "GetTopicAttributes",
    "SetTopicAttributes",
    "AddPermission",
    "RemovePermission",
    "DeleteTopic",
    "Subscribe",
    "ListSubscriptionsByTopic",
    "Publish",
];
/// The maximum length of the `Label` of `AddPermission`, which becomes the ID of a statement, in
/// bytes.
const LABEL_BYTES_MAX: usize = 100;

/// Returns the JSON of the policy that AWS gives a new topic.
pub(crate) fn default_policy(topic: &TopicArn) -> String {
    let statement = json!({
        "Sid": "__default_statement_ID",
        "Effect": "Allow",
        "Principal": {"AWS": "*"},
        "Action": ACTIONS.map(|action| format!("SNS:{action}")),
        "Resource": topic.to_string(),
        "Condition": {"StringEquals": {"AWS:SourceOwner": ACCOUNT}},
    });
    json!({"Version": "2008-10-17", "Id": "__default_policy_ID", "Statement": [statement]})
        .to_string()
}

/// Rejects a policy that does more than allow actions to accounts.
pub(crate) fn check(policy: &str) -> Result<(), Error> {
    if allows_only_accounts(policy) {
        return Ok(());
    }
    let reason = "it may only allow actions to accounts; grant rights with `logmill token create`";
    Err(Error::parameter("Policy", reason))
}

/// Returns `policy` with a new statement that allows `actions` on `topic` to `accounts`, as
/// `AddPermission` does. `label` becomes the statement's ID, and must be new.
pub(crate) fn with_permission(
    policy: &str,
    topic: &TopicArn,
    label: &str,
    accounts: &[String],
    actions: &[String],
) -> Result<String, Error> {
    if !(1..=LABEL_BYTES_MAX).contains(&label.len()) {
        return Err(Error::parameter("Label", format!("must have 1 to {LABEL_BYTES_MAX} bytes")));
    }
    if actions.is_empty() || actions.iter().any(|action| !ACTIONS.contains(&action.as_str())) {
        return Err(Error::parameter("ActionName", format!("use {}", ACTIONS.join(", "))));
    }

    let statement = json!({
        "Sid": label,
        "Effect": "Allow",
        "Principal": {"AWS": one_or_list(accounts.iter().map(|account| root(account)).collect())},
        "Action": one_or_list(actions.iter().map(|action| format!("SNS:{action}")).collect()),
        "Resource": topic.to_string(),
    });
    change(policy, |statements| {
        if statements.iter().any(|other| other["Sid"] == label) {
            return Err(Error::parameter("Label", format!("statement {label} already exists")));
        }
        statements.push(statement);
        Ok(())
    })
}

/// Returns `policy` without the statement whose ID is `label`, if it has one.
pub(crate) fn without_permission(policy: &str, label: &str) -> Result<String, Error> {
    change(policy, |statements| {
        statements.retain(|statement| statement["Sid"] != label);
        Ok(())
    })
}

/// Applies `edit` to the list of statements in the JSON `policy`, and returns the resulting JSON.
fn change(
    policy: &str,
    edit: impl FnOnce(&mut Vec<Value>) -> Result<(), Error>,
) -> Result<String, Error> {
    let mut policy: serde_json::Map<String, Value> =
        serde_json::from_str(policy).map_err(|error| Error::json("Policy", &error))?;
    let mut statements = match policy.remove("Statement") {
        Some(Value::Array(statements)) => statements,
        Some(single) => vec![single],
        None => Vec::new(),
    };
    edit(&mut statements)?;
    policy.insert("Statement".to_owned(), Value::Array(statements));
    Ok(Value::Object(policy).to_string())
}

/// Returns the ARN of an account's root user, by which a policy names the whole account.
fn root(account: &str) -> String {
    format!("arn:aws:iam::{account}:root")
}

/// Converts `values` to a JSON string if there is exactly one, and to an array otherwise, as AWS
/// writes policies.
fn one_or_list(mut values: Vec<String>) -> Value {
    if values.len() == 1 { values.remove(0).into() } else { values.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_accounts_get_permissions() {
        let topic = TopicArn::new("r", "t").unwrap();
        let default = default_policy(&topic);
        let add = |policy: &str, account: &str| {
            with_permission(policy, &topic, "a", &[account.to_owned()], &["Publish".to_owned()])
        };
        let own = add(&default, ACCOUNT).unwrap();
        check(&own).unwrap();
        assert!(add(&own, ACCOUNT).is_err());
        check(&add(&default, "123456789012").unwrap()).unwrap();
        check(&default.replace(ACCOUNT, "123456789012")).unwrap();
        assert!(check(&add(&default, "*").unwrap()).is_err());
        assert!(check(&own.replace(":root", ":role/a")).is_err());
        let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
        assert_eq!(parse(&without_permission(&own, "a").unwrap()), parse(&default));
    }
}
