//! Shows the plan of `logmill plan` and `logmill apply`, as text or JSON.
//!
//! A *step* of the plan creates, changes or deletes one resource. The broker reports *settings* by
//! its own names and in raw units, such as `lease_ms = 30000`. This file converts them to the
//! *keys* and units of `logmill.toml`, such as `lease = 30s`, and hides values that may hold
//! credentials.

use itertools::Itertools as _;
use logmill_build::format_size;
use logmill_model::{OutputGrant, Unrouted, counted, format_duration};
use logmill_wire::{DeploymentStatus, SettingChange};
use serde_json::{Value, json};

use super::resources::Kind;
use super::steps::{Action, Changes, Step};
use crate::commands::replay;
use crate::{Output, Result};

/// Prints the steps and their summary as text, and flushes the output. Prints nothing with
/// `-o json`.
pub(super) fn show_plan(output: &mut Output, changes: &Changes<'_>) -> Result<()> {
    if output.is_json() {
        return Ok(());
    }
    for step in &changes.steps {
        let (sign, verb) = sign_and_verb(step.action());
        output.text(format_args!("{sign} {verb} {} {}", step.kind, step.name))?;
        if let Some(keys) = new_keys(step)
            && !keys.is_empty()
        {
            let keys = keys.iter().map(|(key, value)| format!("{key} = {value}")).join(", ");
            output.text(format_args!("    {keys}"))?;
        }
        for SettingChange { setting, before, after } in changed_keys(step) {
            let [before, after] =
                [before, after].map(|value| value.unwrap_or_else(|| "(none)".to_owned()));
            output.text(format_args!("    {setting}: {before} → {after}"))?;
        }
        for consequence in step.consequences() {
            output.text(format_args!("    ! destructive: this will {consequence}"))?;
        }
        if let Some(replayed) = &step.replay {
            output.indented(|output| replay::show(output, replayed, replay::EXAMPLES_SHOWN))?;
        }
    }

    let [create, change, delete] = counts(changes);
    let unchanged = changes.unchanged;
    let destructive = match destructive(changes) {
        0 => String::new(),
        count => format!("; {}", counted(count as u64, "destructive step")),
    };
    let summary = if changes.steps.is_empty() {
        format!("No changes: {} up to date.", counted(unchanged as u64, "resource"))
    } else {
        format!(
            "\nPlan: {create} to create, {change} to change, {delete} to delete, {unchanged} unchanged{destructive}."
        )
    };
    output.lines(summary)?;
    output.flush()
}

/// Returns the summary line that `logmill apply` prints at its end.
pub(super) fn applied(changes: &Changes<'_>) -> String {
    let [create, change, delete] = counts(changes);
    format!("Applied: {create} created, {change} changed, {delete} deleted.")
}

pub(super) fn step_json(step: &Step<'_>) -> Value {
    let replay = step.replay.as_ref().map(|found| {
        json!({
            "replay": found.replay,
            "records": found.counts.records,
            "differences": found.counts.differences,
        })
    });
    json!({
        "action": sign_and_verb(step.action()).1,
        "kind": step.kind.to_string(),
        "name": step.name,
        "changed": changed_keys(step),
        "destructive": step.consequences(),
        "replay": replay,
        "settings": new_keys(step).map(Value::from_iter),
    })
}

pub(super) fn summary_json(changes: &Changes<'_>) -> Value {
    let [create, change, delete] = counts(changes);
    let undeclared = changes.undeclared.iter();
    let undeclared: Vec<_> =
        undeclared.map(|(kind, name)| json!({"kind": kind.to_string(), "name": name})).collect();
    json!({
        "create": create,
        "change": change,
        "delete": delete,
        "unchanged": changes.unchanged,
        "destructive": destructive(changes),
        "undeclared": undeclared,
    })
}

fn sign_and_verb(action: Action) -> (char, &'static str) {
    match action {
        Action::Create => ('+', "create"),
        Action::Change => ('~', "change"),
        Action::Delete => ('-', "delete"),
    }
}

/// Returns the numbers of steps that create, change and delete a resource.
fn counts(changes: &Changes<'_>) -> [usize; 3] {
    [Action::Create, Action::Change, Action::Delete]
        .map(|action| changes.steps.iter().filter(|step| step.action() == action).count())
}

/// Returns the number of steps that need confirmation.
fn destructive(changes: &Changes<'_>) -> usize {
    changes.steps.iter().filter(|step| !step.consequences().is_empty()).count()
}

/// Returns the keys and values that the file declares for the resource that a step creates, without
/// credentials. Returns `None` for any other step.
fn new_keys(step: &Step<'_>) -> Option<Vec<(String, Value)>> {
    if step.plan.exists {
        return None;
    }
    let mut keys = step.resource?.keys.clone();
    if step.kind == Kind::Webhook {
        for (key, value) in &mut keys {
            mask(key, value);
        }
    }
    Some(keys)
}

/// Returns the settings that a step changes, in the keys and units of the project file. Resuming a
/// deployment counts as one.
pub(super) fn changed_keys(step: &Step<'_>) -> Vec<SettingChange> {
    let resume = step.resume.as_ref().map(|resume| {
        let (key, before, after) = match resume.from {
            DeploymentStatus::Failed => ("state", "failed", "running"),
            _ => ("paused", "true", "false"),
        };
        SettingChange {
            setting: key.into(),
            before: Some(before.into()),
            after: Some(after.into()),
        }
    });
    step.plan.changed.iter().map(|change| to_key(step.kind, change)).chain(resume).collect()
}

/// Converts a changed setting from the broker's name and values to the key and values of the
/// project file.
///
/// A setting `NAME_ms` is a duration with the key `NAME`, and `NAME_bytes` is a size. Only the
/// settings whose key or value differs in another way are listed.
fn to_key(kind: Kind, change: &SettingChange) -> SettingChange {
    let SettingChange { setting, before, after } = change;
    let is_alternate = |value: &Option<String>| value.as_deref().and_then(alternate).is_some();
    // `format` converts a value. Where it returns `None`, the value is shown as it is.
    let (key, format): (&str, fn(&str) -> Option<String>) = match setting.as_str() {
        "max_message_bytes" => ("max_message_size", size),
        "max_record_bytes" => ("max_record_size", size),
        "memory_bytes" => ("memory", size),
        "max_state_bytes" => ("max_state", size),
        "bytes_per_second" => ("max_bytes_per_second", size),
        "module_memory_bytes" => ("max_module_memory", size),
        "deployments" => ("max_deployments", |_| None),
        "digest" => ("component", |digest| digest.get(..12).map(str::to_owned)),
        "state" => ("paused", |state| Some((state == "paused").to_string())),
        "out" => ("out", outputs),
        "unrouted" if is_alternate(before) || is_alternate(after) => ("alternate", |policy| {
            Some(alternate(policy).unwrap_or_else(|| format!("(unrouted = {policy})")))
        }),
        "topic" => ("out", |_| None),
        "expression" => ("schedule", |_| None),
        // A name with a dot, such as `config.wait_ms`, was chosen by the user and implies no unit.
        name if name.contains('.') => (name, |_| None),
        name => match name.strip_suffix("_ms") {
            Some(key) => (key, duration),
            None if name.ends_with("_bytes") => (name, size),
            None => (name, |_| None),
        },
    };

    // How the file writes a setting that the broker reports as absent.
    let unset = match key {
        "retention_time" | "retention_bytes" | "ttl" => Some("unlimited"),
        "dedupe_window" | "webhook_secret" | "webhook_key" => Some("off"),
        "idempotency_scope" => Some("topic"),
        "any" | "allow_private" => Some("false"),
        "filter_policy_scope" => Some("MessageAttributes"),
        "event_time" => Some("none"),
        "grace" => Some("0s"),
        "timeout" | "http_timeout" => Some("30s"),
        "idle" => Some("never"),
        "misplaced_keys" => Some("halt"),
        _ => None,
    };

    let header = key.strip_prefix("header.").or_else(|| key.strip_prefix("secret_header."));
    let setting = header.map_or_else(|| key.to_owned(), |name| format!("headers.{name}"));
    let [before, mut after] = [before, after].map(|value| match value {
        Some(_) if key.starts_with("secret_header.") => Some("(secret)".to_owned()),
        Some(value) => {
            let hidden = masked(&setting, value).filter(|_| kind == Kind::Webhook);
            Some(hidden.or_else(|| format(value)).unwrap_or_else(|| value.clone()))
        }
        None => unset.map(str::to_owned),
    });

    // Values that are hidden would otherwise look unchanged.
    if kind == Kind::Webhook && after.is_some() {
        match key.split_once('.') {
            Some(("secret_header", _)) => after = Some("(new secret)".to_owned()),
            Some(("header", _)) => after = Some("(new value)".to_owned()),
            None if key == "url" && before == after => {
                after = Some("(new path or query)".to_owned())
            }
            _ => {}
        }
    }
    SettingChange { setting, before, after }
}

/// Hides the parts of `value` that may be credentials. `key` is its key in the declaration of a
/// webhook.
fn mask(key: &str, value: &mut Value) {
    match value {
        Value::Object(table) => {
            for (name, value) in table {
                mask(&format!("{key}.{name}"), value);
            }
        }
        Value::Array(list) => list.iter_mut().for_each(|value| mask(key, value)),
        Value::String(text) => {
            if let Some(hidden) = masked(key, text) {
                *text = hidden;
            }
        }
        _ => {}
    }
}

/// Returns the text to show for a webhook's key that may hold credentials: nothing of a header, and
/// only the scheme, host and port of the URL. Returns `None` for other keys, whose values may be
/// shown.
fn masked(key: &str, value: &str) -> Option<String> {
    match (key, value.split_once("://")) {
        ("url", Some((scheme, rest))) => {
            let authority = rest.split(['/', '\\', '?', '#']).next().unwrap_or_default();
            Some(format!("{scheme}://{}/…", authority.rsplit('@').next().unwrap_or_default()))
        }
        _ => (key == "url" || key.starts_with("headers")).then(|| "…".to_owned()),
    }
}

fn duration(ms: &str) -> Option<String> {
    ms.parse().ok().map(format_duration)
}

fn size(bytes: &str) -> Option<String> {
    bytes.parse().ok().map(format_size)
}

/// Converts a deployment's outputs from the broker's JSON to the file's list of `ALIAS=TOPIC` or
/// `TOPIC`.
fn outputs(json: &str) -> Option<String> {
    let grants: Vec<OutputGrant> = serde_json::from_str(json).ok()?;
    let names = grants.into_iter().map(|OutputGrant { alias, topic }| match alias {
        Some(alias) => format!("{alias}={topic}"),
        None => topic.to_string(),
    });
    Some(Value::from_iter(names).to_string())
}

/// Parses the JSON of an [`Unrouted`] policy, which says what happens to records that match no
/// binding or route. Returns the alternate topic that receives them, if it names one.
fn alternate(json: &str) -> Option<String> {
    serde_json::from_str::<Unrouted>(json).ok()?.alternate().map(ToString::to_string)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_has_the_key_and_the_units_of_the_file() {
        let outputs = r#"[{"topic":"a"},{"alias":"x","topic":"b"}]"#;
        for (setting, before, after, expected) in [
            ("retention_time_ms", None, Some("604800000"), "retention_time unlimited 7d"),
            ("memory_bytes", Some("67108864"), Some("1000001"), "memory 64MiB 1000001"),
            ("http_timeout_ms", Some("30000"), Some("60000"), "http_timeout 30s 1m"),
            ("retention_bytes", None, Some("1024"), "retention_bytes unlimited 1KiB"),
            ("config.wait_ms", Some("1000"), None, "config.wait_ms 1000 -"),
            ("state", Some("running"), Some("paused"), "paused false true"),
            ("out", Some("[]"), Some(outputs), r#"out [] ["a","x=b"]"#),
            (
                "unrouted",
                Some("keep"),
                Some(r#"{"alternate":"a"}"#),
                "alternate (unrouted = keep) a",
            ),
            ("header.x", None, Some("1"), "headers.x - 1"),
            ("secret_header.x", Some("ab"), Some("cd"), "headers.x (secret) (new secret)"),
        ] {
            let [before, after] = [before, after].map(|value| value.map(str::to_owned));
            let kind = if setting.starts_with("secret_") { Kind::Webhook } else { Kind::Module };
            let key = to_key(kind, &SettingChange { setting: setting.into(), before, after });
            let [before, after] =
                [&key.before, &key.after].map(|value| value.as_deref().unwrap_or("-"));
            assert_eq!(format!("{} {before} {after}", key.setting), expected);
        }
    }
}
