//! Compares a deployment with its previous version, and lists the changed settings for the client.
//! Settings are compared as text, by name; topics, tokens and cron entries use the same helpers.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::internal::{DeploymentRecord, VersionRecord};
use logmill_model::{
    DeliverySpec, DeploymentKind, DeploymentSpec, DesiredState, HttpGrants, HttpLimits,
    ModuleDigest, ModuleLimits, SealedSecret, WebhookSettings,
};
use logmill_wire::SettingChange;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

/// The parts of a deployment that a deploy compares.
#[derive(Clone, Copy)]
pub(crate) struct Content<'a> {
    /// The digest of the module, or `None` for a deployment without one.
    pub(crate) digest: Option<ModuleDigest>,
    pub(crate) settings: &'a DeploymentSpec,
    pub(crate) limits: ModuleLimits,
}

/// The comparison of a deploy with the version that is active before it.
#[derive(Debug, PartialEq)]
pub struct Previous {
    /// The number of the version that is active before the deploy.
    pub(crate) version: u32,
    /// Whether the module, the settings and the limits are the same, so that no new version is
    /// created.
    pub(crate) is_same: bool,
    /// The changed settings, including `state` if the deploy pauses or resumes the deployment.
    pub(crate) changed: Vec<SettingChange>,
}

impl Previous {
    /// Compares the active `version` of a deployment with the content `after` a deploy. Also
    /// returns whether the deployment then runs or is paused, which is not always the `requested`
    /// state.
    pub(crate) fn compare(
        record: &DeploymentRecord,
        version: &VersionRecord,
        after: Content<'_>,
        requested: DesiredState,
    ) -> (Self, DesiredState) {
        let before =
            Content { digest: version.digest, settings: &version.settings, limits: record.limits };
        let mut changed = changes(&by_name(before), &by_name(after));
        let is_same = changed.is_empty();

        // Only a new version of a module resumes a paused deployment.
        let state = match (&record.state, requested) {
            (DesiredState::Running, requested) => requested,
            (paused, _) if is_same || !record.world.has_module() => paused.clone(),
            (_, requested) => requested,
        };
        if state_name(&record.state) != state_name(&state) {
            let before = state_name(&record.state);
            let after = state_name(&state);
            changed.push(SettingChange {
                setting: "state".to_owned(),
                before: Some(before.to_owned()),
                after: Some(after.to_owned()),
            });
        }
        (Self { version: record.active_version, is_same, changed }, state)
    }
}

fn state_name(state: &DesiredState) -> &'static str {
    match state {
        DesiredState::Running => "running",
        DesiredState::Paused { .. } | DesiredState::Resetting => "paused",
    }
}

/// Returns the settings of a deployment as text, by their JSON names. Annotations and the entries
/// of `config` are listed one by one.
pub(crate) fn by_name(content: Content<'_>) -> BTreeMap<String, String> {
    let Content { digest, settings, limits } = content;
    let mut named = BTreeMap::new();
    named.extend(digest.map(|digest| ("digest".to_owned(), digest.to_string())));

    let mut flat = settings.clone();
    match &mut flat.kind {
        // The order of the header conditions has no effect.
        DeploymentKind::Binding { conditions, .. } => conditions.headers.sort(),
        // The keys and headers are listed separately below.
        DeploymentKind::Webhook { target, .. } => {
            *target = WebhookSettings {
                keys: Vec::new(),
                headers: Vec::new(),
                secret_headers: Vec::new(),
                ..target.clone()
            }
        }
        _ => {}
    }
    let stream = serde_json::to_value(settings.stream());
    for part in [serde_json::to_value(flat), serde_json::to_value(limits), stream] {
        let Value::Object(part) = part.expect("map keys are strings") else { continue };
        named.extend(part.into_iter().map(|(name, value)| match value {
            Value::String(text) => (name, text),
            other => (name, other.to_string()),
        }));
    }

    // Replace the JSON form of some settings with a more readable one.
    if let Some(delivery) = settings.delivery() {
        let attempts = DeliverySpec::format_count(delivery.max_attempts);
        named.insert("max_attempts".to_owned(), attempts);
    }
    if !settings.http().is_empty() {
        named.remove("http");
        let HttpGrants { hosts, allow_private, secrets, repeat, .. } = settings.http();
        let secrets = secrets.iter().map(|(name, source)| format!("{name}={source}"));
        named.insert("allow_http".to_owned(), hosts.join(", "));
        named.insert("allow_private".to_owned(), allow_private.to_string());
        named.insert("secrets".to_owned(), join_sorted(secrets));
        let rules = repeat.iter().map(|(host, rule)| format!("{host}={rule}"));
        named.extend((!repeat.is_empty()).then(|| ("http_repeat".to_owned(), join_sorted(rules))));
    }
    if let Some(consumer) = settings.consumer() {
        let HttpLimits { rate, concurrency, timeout_ms } = consumer.http_limits;
        named.extend(present([
            ("idempotency_keys", settings.idempotency_keys().map(|keys| keys.to_string())),
            ("http_rate", rate.map(|rate| rate.to_string())),
            ("http_concurrency", concurrency.map(|concurrency| concurrency.to_string())),
            ("http_timeout_ms", timeout_ms.map(|ms| ms.to_string())),
        ]));
    }
    if let Some(webhook) = settings.webhook() {
        named.extend(webhook_by_name(webhook));
    }

    for nested in ["annotations", "config", "http_limits", "stream", "timers"] {
        named.remove(nested);
    }
    for derived in ["needs_idempotency_keys", "unprefixed_source"] {
        named.remove(derived);
    }
    let annotations = settings.annotations.iter();
    named.extend(annotations.map(|(name, value)| (format!("annotations.{name}"), value.clone())));
    let config = settings.config.iter();
    named.extend(config.map(|(name, value)| (format!("config.{name}"), value.clone())));
    named
}

/// Returns the headers and signing secrets of a webhook as text, by name. Each secret is
/// represented by a hash of its encrypted form.
fn webhook_by_name(webhook: &WebhookSettings) -> Vec<(String, String)> {
    let WebhookSettings { keys, headers, secret_headers, .. } = webhook;
    let hash = |secret: &SealedSecret| hex::encode(&Sha256::digest(&secret.sealed)[..4]);
    let keys = keys.iter().map(|key| hash(&key.secret));
    let plain = headers.iter().map(|(name, value)| (format!("header.{name}"), value.clone()));
    let secret = secret_headers.iter().map(|header| {
        let value = header.value.as_ref().map(hash).unwrap_or_default();
        (format!("secret_header.{}", header.name), value)
    });
    let keys = ("secret".to_owned(), keys.collect::<Vec<_>>().join(", "));
    plain.chain(secret).chain([keys]).collect()
}

/// Formats a list whose order has no effect: sorted, without duplicates, and separated by commas.
pub(crate) fn join_sorted(items: impl Iterator<Item = String>) -> String {
    Vec::from_iter(items.collect::<BTreeSet<_>>()).join(", ")
}

/// Collects the settings that have a value into a map by name.
pub(crate) fn present<const N: usize>(
    settings: [(&str, Option<String>); N],
) -> BTreeMap<String, String> {
    settings.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
}

/// Returns the settings that were added, removed or changed, in the order of their names.
pub(crate) fn changes(
    before: &BTreeMap<String, String>,
    after: &BTreeMap<String, String>,
) -> Vec<SettingChange> {
    let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let changed = names.into_iter().filter(|name| before.get(*name) != after.get(*name));
    changed
        .map(|name| SettingChange {
            setting: name.clone(),
            before: before.get(name).cloned(),
            after: after.get(name).cloned(),
        })
        .collect()
}
