//! Sends the requests of confirmed steps.

use std::time::Duration;

use anyhow::{Context as _, bail};
use logmill_client::Admin;
use logmill_model::{DeploymentName, Owner};
use logmill_wire::{
    CreateWebhook, CronEntry, DeployRequest, Deployed, DeploymentStatus, ErrorCode, ops,
};
use serde_json::{Value, json};

use super::report;
use super::resources::{Desired, Kind, Request, Resource};
use super::steps::{Action, Step};
use crate::commands::module::deploy::summary_with_arrow;
use crate::commands::token::format_secrets;
use crate::{Output, Result};

/// How long a deployment may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval for polling its state.
const START_INTERVAL: Duration = Duration::from_millis(50);

/// The result of a step, in both formats.
struct Done {
    text: String,
    object: Value,
}

/// Runs the steps in order, and prints the result of each as soon as it is known.
pub(super) async fn run(
    output: &mut Output,
    admin: &Admin,
    desired: &Desired,
    steps: &[Step<'_>],
) -> Result<()> {
    for (index, step) in steps.iter().enumerate() {
        let applied = Box::pin(apply(output, admin, desired.owner.clone(), step)).await;
        applied.with_context(|| {
            let Step { kind, name, resource, .. } = step;
            let what = resource.map_or_else(|| format!("{kind} {name}"), ToString::to_string);
            format!("stopped at step {} of {}: {what}", index + 1, steps.len())
        })?;
    }
    Ok(())
}

async fn apply(
    output: &mut Output,
    admin: &Admin,
    owner: Option<Owner>,
    step: &Step<'_>,
) -> Result<()> {
    let Step { kind, name, .. } = step;
    let verb = match step.action() {
        Action::Create => "created",
        Action::Change => "changed",
        Action::Delete => "deleted",
    };
    let mut done = Done { text: format!("{verb} {kind} {name}"), object: report::step_json(step) };
    let sent = match step.resource {
        None => Box::pin(delete(admin, owner.clone(), *kind, name)).await,
        Some(_) if step.plan.is_unchanged() => Ok(()),
        Some(resource) => Box::pin(send(admin, owner.clone(), resource, step, &mut done)).await,
    };
    if let Err(error) = sent {
        // The broker disconnects the clients of a changed token, possibly before it has responded.
        let is_unknown =
            matches!(error.downcast_ref(), Some(logmill_client::Error::OutcomeUnknown { .. }));
        if !(is_unknown && is_own_token(admin, step)) {
            return Err(error);
        }
        match Box::pin(took_effect(admin, step)).await {
            Ok(true) => {}
            Ok(false) => return Err(error),
            Err(check) => bail!("{error:#}; checking the result failed too: {check:#}"),
        }
    }
    if step.resume.is_some() {
        admin.call(ops::ModuleResume { name: name.parse()?, skip_lost: false, owner }).await?;
    }
    output.show_lines(&done.object, &done.text)?;
    output.flush()?;
    if kind.is_deployment() && step.resource.is_some() {
        Box::pin(wait_until_started(admin, name.parse()?)).await?;
    }
    Ok(())
}

/// Whether a step concerns the token that this client uses.
pub(super) fn is_own_token(admin: &Admin, step: &Step<'_>) -> bool {
    step.kind == Kind::Token && admin.token_name().is_some_and(|own| own.as_str() == step.name)
}

/// Whether the client's own token is as a step leaves it. Lists the tokens, because it may have lost the
/// right to plan them.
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
    Ok(match (step.resource.map(|resource| &resource.request), found) {
        (Some(Request::Token(declared)), Some(found)) => {
            found.rights == declared.rights && found.aws == declared.aws
        }
        (None, None) => true,
        _ => false,
    })
}

/// Creates or changes a resource. Confirms only a step whose plan has shown a consequence.
async fn send(
    admin: &Admin,
    owner: Option<Owner>,
    resource: &Resource,
    step: &Step<'_>,
    done: &mut Done,
) -> Result<()> {
    let Step { name, plan, .. } = step;
    let confirmed = plan.confirmation.is_some();
    match &resource.request {
        Request::Topic(topic) => {
            Box::pin(send_topic(admin, ops::TopicPlan { owner, ..*topic.clone() }, step)).await?;
        }
        Request::Deployment(request) => {
            // The broker removes an unused component after a while, which a prompt may outlast.
            resource.upload(admin, plan).await?;
            let paused = request.paused && !step.defers_pause;
            let request = DeployRequest { owner, confirmed, paused, ..*request.clone() };
            let deployed = admin.deploy(request).await?;
            done.object["version"] = json!(deployed.version);
            if step.kind == Kind::Module {
                let changed = report::changed_keys(step);
                done.text = summary_with_arrow(&Deployed { changed, ..deployed }, "deployed", "→");
            } else {
                done.text
                    .extend(deployed.created.iter().map(|new| format!("\n  created topic {new}")));
            }
        }
        Request::Webhook(webhook) => {
            let webhook = CreateWebhook { owner, ..*webhook.clone() };
            if plan.exists {
                admin.call(ops::WebhookReplace { webhook: Box::new(webhook), confirmed }).await?;
            } else {
                let created = admin.create_webhook(webhook).await?;
                let secret = String::from_utf8_lossy(created.secret.expose());
                done.object["secret"] = json!(secret);
                done.text.push_str(&format!(
                    "\n  {secret}\n  this signing secret is not shown again; `logmill webhook rotate {name}` creates a new one"
                ));
            }
        }
        Request::Cron(entry) => {
            let entry = CronEntry { owner, ..*entry.clone() };
            match plan.exists {
                true => admin.call(ops::CronReplace(Box::new(entry))).await?,
                false => admin.create_cron(entry).await?,
            };
        }
        Request::Token(token) if plan.exists => {
            let ops::TokenCreate { name, rights, aws, .. } = *token.clone();
            admin.call(ops::TokenAlter { name, rights, remove_aws: !aws, owner }).await?;
        }
        Request::Token(token) => {
            let created = admin.call(ops::TokenCreate { owner, ..*token.clone() }).await?;
            done.text.extend(format_secrets(&created).lines().map(|line| format!("\n  {line}")));
            if !created.token.is_empty() {
                done.text.push_str(&format!(
                    "\n  this secret is not shown again; for a new one, run `logmill token revoke {name}` and apply again"
                ));
            }
            done.object["token"] = json!(created.token);
            done.object["access_key"] = json!(created.access_key);
            done.object["secret_key"] = json!(created.secret_key);
        }
    }
    Ok(())
}

/// Sets the secret last, so that a topic accepts webhooks only once it has its dedupe window.
async fn send_topic(admin: &Admin, request: ops::TopicPlan, step: &Step<'_>) -> Result<()> {
    let plan = &step.plan;
    let ops::TopicPlan {
        exchange,
        topic,
        partitions,
        policy,
        kafka_settings,
        labels,
        mut placement,
        webhook,
        owner,
    } = request;
    let confirmed = plan.confirmation.is_some();
    let is_secret = plan.changed.iter().map(|change| change.setting == "webhook_secret");
    let is_secret: Vec<_> = is_secret.collect();
    if !plan.exists {
        let (topic, owner) = (topic.clone(), owner.clone());
        placement.spread = placement.spread.or(step.needs_one_shard.then_some(false));
        admin
            .call(ops::TopicCreate {
                topic,
                partitions,
                policy,
                placement,
                owner,
                kafka_settings,
                labels: labels.set,
                exchange,
            })
            .await?;
    } else if is_secret.contains(&false) {
        let mut change = policy.as_change();
        // Any of these in a request clears the cleanup policy that a Kafka client has set.
        let cleanup = ["compact", "retention_time_ms", "retention_bytes"];
        if !plan.changed.iter().any(|each| cleanup.contains(&each.setting.as_str())) {
            change.compact = None;
            change.retention_time_ms = None;
            change.retention_bytes = None;
        }
        let change = ops::TopicAlter {
            topic: topic.clone(),
            for_queue: false,
            exchange,
            owner: owner.clone(),
            change,
            partitions: Some(partitions),
            accepts_moved_keys: confirmed,
            confirmed,
            kafka_settings,
            labels,
        };
        admin.call(change).await?;
    }
    if is_secret.contains(&true) || (!plan.exists && webhook.is_some()) {
        admin.call(ops::TopicWebhook { topic, webhook, confirmed, owner }).await?;
    }
    Ok(())
}

/// The broker checks the owner, since the resource may have been replaced after the plan.
async fn delete(admin: &Admin, owner: Option<Owner>, kind: Kind, name: &str) -> Result<()> {
    match kind {
        Kind::Topic => {
            admin.call(ops::TopicDelete { topic: name.parse()?, owner, created_ts: None }).await?
        }
        Kind::Module | Kind::Queue | Kind::Binding | Kind::Webhook => {
            admin
                .call(ops::ModuleDelete { name: name.parse()?, owner, discards_messages: false })
                .await?;
        }
        Kind::Cron => admin.call(ops::CronDelete { name: name.parse()?, owner }).await?,
        Kind::Token => admin.call(ops::TokenRevoke { name: name.parse()?, owner }).await?,
    }
    Ok(())
}

/// Waits until a deployment runs or is paused, since the next step may need it as a filter.
async fn wait_until_started(admin: &Admin, name: DeploymentName) -> Result<()> {
    let deadline = tokio::time::Instant::now() + START_TIMEOUT;
    while tokio::time::Instant::now() < deadline {
        let deployment = admin.deployment(name.clone()).await?;
        match deployment.state {
            DeploymentStatus::Running | DeploymentStatus::Paused => return Ok(()),
            DeploymentStatus::Failed => {
                bail!("it failed to start: {}", deployment.reason.unwrap_or_default())
            }
            DeploymentStatus::Compiling => tokio::time::sleep(START_INTERVAL).await,
        }
    }
    bail!("it did not start within {} s", START_TIMEOUT.as_secs())
}
