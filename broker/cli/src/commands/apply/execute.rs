//! Applies the confirmed steps of `logmill apply`, and prints their results.
//!
//! A *step* creates, changes or deletes one resource. An *impact* is a destructive effect that the
//! request must accept, and a *component* is a module's `.wasm` file.

use std::time::Duration;

use anyhow::{Context as _, bail};
use logmill_client::Admin;
use logmill_model::DeploymentName;
use logmill_wire::{Change, ChangeReport, Deployed, DeploymentStatus, ErrorCode, Mode};
use serde_json::json;

use super::report;
use super::resources::Kind;
use super::steps::{Action, Step, changes, locate};
use crate::commands::module::deploy::summary_with_arrow;
use crate::commands::token::format_secrets;
use crate::{Output, Result};

/// How long to wait for an applied deployment to start.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// The interval between two checks of whether a deployment has started.
const START_INTERVAL: Duration = Duration::from_millis(50);

/// Applies the steps, accepting the impacts that their plan has shown, and prints the results.
/// Waits until the changed modules and webhooks have started. A step for the client's own token
/// must be last.
pub(super) async fn run(output: &mut Output, admin: &Admin, steps: &[Step<'_>]) -> Result<()> {
    // Upload again, because the broker removes an unused component after a while, which a prompt
    // may outlast.
    upload(admin, steps).await?;

    // The broker disconnects the clients of a changed token, which would lose the secrets that the
    // other steps return. So the client's own token changes in a separate request.
    let (others, own) = steps.split_at(steps.partition_point(|step| !is_own_token(admin, step)));
    if !others.is_empty() {
        for (step, report) in others.iter().zip(send(admin, others).await?) {
            show(output, step, report)?;
        }
        output.flush()?;
    }

    for step in others {
        let starts = step.resume.is_some() || matches!(step.kind, Kind::Module | Kind::Webhook);
        if !starts {
            continue;
        }
        let Some(resource) = step.resource else { continue };
        let started = Box::pin(wait_until_started(admin, step.name.parse()?)).await;
        started.with_context(|| format!("{resource} was applied"))?;
    }

    if let [step] = own {
        let changed = Box::pin(change_own_token(admin, step)).await;
        changed.with_context(|| format!("stopped at the last step, token {}", step.name))?;
        show(output, step, ChangeReport::default())?;
    }
    output.flush()
}

/// Uploads the component of each step whose module differs from the deployed one.
pub(super) async fn upload(admin: &Admin, steps: &[Step<'_>]) -> Result<()> {
    for step in steps {
        if step.has_new_component
            && let Some(resource) = step.resource
        {
            resource.upload(admin).await?;
        }
    }
    Ok(())
}

/// Applies the steps in one request, and returns a report for each, in order.
async fn send(admin: &Admin, steps: &[Step<'_>]) -> Result<Vec<ChangeReport>> {
    let mode = Mode::accepting(steps.iter().flat_map(|step| &step.plan.impacts));
    admin.apply(changes(steps), mode).await.map_err(|error| locate(steps, error))
}

/// Applies a step that changes the client's own token. The broker may then close the connection
/// before it responds, so an unknown outcome is resolved by listing the tokens.
async fn change_own_token(admin: &Admin, step: &Step<'_>) -> Result<()> {
    let Err(error) = send(admin, std::slice::from_ref(step)).await else { return Ok(()) };
    if !matches!(error.downcast_ref(), Some(logmill_client::Error::OutcomeUnknown { .. })) {
        return Err(error);
    }
    match took_effect(admin, step).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(error),
        Err(check) => bail!("{error:#}; checking the result failed too: {check:#}"),
    }
}

/// Prints the result of an applied step, including any secret that it has created.
fn show(output: &mut Output, step: &Step<'_>, report: ChangeReport) -> Result<()> {
    let Step { kind, name, .. } = step;
    let verb = match step.action() {
        Action::Create => "created",
        Action::Change => "changed",
        Action::Delete => "deleted",
    };
    let mut text = format!("{verb} {kind} {name}");
    let mut object = report::step_json(step);

    if let Some(deployed) = report.deployed
        && *kind != Kind::Webhook
        && !step.plan.is_unchanged()
    {
        object["version"] = json!(deployed.version);
        if *kind == Kind::Module {
            let changed = report::changed_keys(step);
            text = summary_with_arrow(&Deployed { changed, ..*deployed }, "deployed", "→");
        } else {
            text.extend(deployed.created.iter().map(|new| format!("\n  created topic {new}")));
        }
    }
    if let Some(created) = report.secret {
        let secret = String::from_utf8_lossy(created.secret.expose());
        object["secret"] = json!(secret);
        text.push_str(&format!(
            "\n  {secret}\n  this signing secret is not shown again; `logmill webhook rotate {name}` creates a new one"
        ));
    }
    if let Some(created) = report.token {
        text.extend(format_secrets(&created).lines().map(|line| format!("\n  {line}")));
        if !created.token.is_empty() {
            text.push_str(&format!(
                "\n  this secret is not shown again; for a new one, run `logmill token revoke {name}` and apply again"
            ));
        }
        object["token"] = json!(created.token);
        object["access_key"] = json!(created.access_key);
        object["secret_key"] = json!(created.secret_key);
    }
    output.show_lines(&object, &text)
}

/// Whether a step concerns the token that this client uses.
pub(super) fn is_own_token(admin: &Admin, step: &Step<'_>) -> bool {
    step.kind == Kind::Token && admin.token_name().is_some_and(|own| own.as_str() == step.name)
}

/// Whether a step that changes or revokes the client's own token has taken effect. This lists the
/// tokens instead of planning again, because the client may have lost the right to plan.
async fn took_effect(admin: &Admin, step: &Step<'_>) -> Result<bool> {
    let tokens = match admin.tokens().await {
        Err(error)
            if step.resource.is_none() && error.code() == Some(ErrorCode::Unauthenticated) =>
        {
            return Ok(true);
        }
        tokens => tokens?,
    };
    let found = tokens.iter().find(|token| token.name.as_str() == step.name);
    Ok(match (&step.change, found) {
        // Only the broker knows the grants that `read_state` stands for.
        (Change::TokenDefine(declared), Some(found)) if declared.read_state.is_empty() => {
            found.rights == declared.rights && found.aws == declared.aws
        }
        (Change::TokenRevoke(_), None) => true,
        _ => false,
    })
}

/// Waits until a deployment runs or is paused. Fails if the deployment fails, or after
/// [`START_TIMEOUT`].
async fn wait_until_started(admin: &Admin, name: DeploymentName) -> Result<()> {
    let deadline = tokio::time::Instant::now() + START_TIMEOUT;
    while tokio::time::Instant::now() < deadline {
        let deployment = admin.deployment(name.clone()).await?;
        match deployment.state {
            DeploymentStatus::Running | DeploymentStatus::Paused => return Ok(()),
            DeploymentStatus::Failed => {
                bail!("it failed to start: {}", deployment.reason.unwrap_or_default())
            }
            DeploymentStatus::Compiling | DeploymentStatus::Unlisted => {
                tokio::time::sleep(START_INTERVAL).await
            }
        }
    }
    bail!("it did not start within {} s", START_TIMEOUT.as_secs())
}
