//! `logmill module versions`, `diff` and `limits`.

use itertools::Itertools as _;
use logmill_model::{DeploymentName, LimitsChange, format_duration};
use logmill_wire::{Mode, SettingChange, VersionDescription};

use super::deploy::format_value;
use crate::commands::deployment::describe::lane_figure;
use crate::confirm::ConfirmFlag;
use crate::output::row;
use crate::quantity::{format_bytes, format_time};
use crate::{Result, Session};

/// Prints the versions of a deployment, newest first.
pub(super) async fn list(session: &mut Session, name: DeploymentName) -> Result<()> {
    let admin = session.admin().await?;
    let versions = admin.versions(name.clone()).await?;
    let world = admin.deployment(name).await?.world;
    let head = ["version", "", "deployed", "records", "digest", "changed", "note"];
    session.output.list(&versions, &head, |description| {
        let VersionDescription { version, created_ts, records, digest, note, .. } = description;
        let active = if description.active { "active" } else { "" };
        let digest =
            digest.map_or_else(|| "-".to_owned(), |digest| format!("{:.12}", digest.to_string()));
        let changed = description.changed.iter().map(|change| &change.setting).join(", ");
        let note = note.as_deref().unwrap_or_default();
        let records = lane_figure(world, records);
        row![version, active, format_time(*created_ts), records, digest, changed, note]
    })
}

/// Prints the settings that differ between the versions `from` and `to` of a deployment.
pub(super) async fn diff(
    session: &mut Session,
    name: DeploymentName,
    from: u32,
    to: u32,
) -> Result<()> {
    let changes = session.admin().await?.compare_versions(name.clone(), from, to).await?;
    for change in &changes {
        let SettingChange { setting, before, after } = change;
        let before = format_value(before.as_deref());
        let after = format_value(after.as_deref());
        session.output.show(change, format_args!("{setting}: {before} -> {after}"))?;
    }
    if changes.is_empty() {
        session.output.text(format_args!("versions {from} and {to} of {name} are the same"))?;
    }
    session.output.text(format_args!(
        "limits are not versioned; `logmill module limits {name}` shows the current ones"
    ))
}

/// Applies `change` to a deployment's limits unless it is empty, and prints the resulting limits.
pub(super) async fn limits(
    session: &mut Session,
    name: DeploymentName,
    change: LimitsChange,
    confirm: ConfirmFlag,
) -> Result<()> {
    let admin = session.admin().await?;
    if change != LimitsChange::default() {
        let LimitsChange { memory_bytes, deadline_ms, max_state_bytes } = change;
        let request = logmill_wire::ops::ModuleLimits {
            name: name.clone(),
            memory_bytes,
            deadline_ms,
            max_state_bytes,
            mode: Mode::default(),
        };
        confirm.apply(&admin, &[request.into()]).await?;
    }

    // An empty change only reads the limits.
    let limits = admin.set_limits(name.clone(), LimitsChange::default(), Mode::default()).await?;
    let memory = format_bytes(limits.memory_bytes);
    let deadline = format_duration(limits.deadline_ms);
    let state = format_bytes(limits.max_state_bytes);
    let text = format!("{name}: memory {memory}, deadline {deadline}, max state {state}");
    session.output.show(&limits, text)
}
