//! Tracks which settings come from a project file, so that removing one from the file removes it from the
//! deployment while settings from flags stay. This is the three-way merge of `kubectl apply`. Pure.

use std::collections::BTreeSet;

use logmill_model::{DeploymentSettings, ModuleLimits};
use logmill_wire::DeployRequest;

/// The settings that belong to the project file after a request. A removed setting stays in the
/// set, since a rollback can restore its value.
pub(crate) fn after(before: &BTreeSet<String>, request: &DeployRequest) -> BTreeSet<String> {
    let set = request.setting_names();
    let mut declared = before - &set;
    if !request.config_set.is_empty() {
        declared.remove("config");
    }
    declared.extend(request.declared.iter().flat_map(|file| file & &set));
    declared
}

/// Resets these settings to their defaults.
pub(crate) fn reset(
    names: &BTreeSet<String>,
    settings: &mut DeploymentSettings,
    limits: &mut ModuleLimits,
    defaults: impl Fn() -> DeploymentSettings,
) {
    for name in names {
        match name.as_str() {
            "on" => settings.on = defaults().on,
            "out" => settings.out = defaults().out,
            "config" => settings.config = defaults().config,
            "max_attempts" => settings.max_attempts = defaults().max_attempts,
            "backoff" => settings.backoff = defaults().backoff,
            "order" => settings.order = defaults().order,
            "max_parked" => settings.max_parked = defaults().max_parked,
            "dlq" => settings.dlq = defaults().dlq,
            "idempotency" => settings.idempotency = defaults().idempotency,
            "idempotency_window_ms" => {
                settings.idempotency_window_ms = defaults().idempotency_window_ms
            }
            "unrouted" => settings.unrouted = defaults().unrouted,
            "allow_http" => settings.http.hosts = defaults().http.hosts,
            "allow_private" => settings.http.allow_private = defaults().http.allow_private,
            "secrets" => settings.http.secrets = defaults().http.secrets,
            "memory_bytes" => limits.memory_bytes = ModuleLimits::default().memory_bytes,
            "deadline_ms" => limits.deadline_ms = ModuleLimits::default().deadline_ms,
            "max_state_bytes" => limits.max_state_bytes = ModuleLimits::default().max_state_bytes,
            _ => tracing::warn!(name, "cannot reset an unknown setting"),
        }
    }
}
