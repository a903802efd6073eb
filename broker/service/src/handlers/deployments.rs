//! Modules, queues, webhooks and bindings.

use std::time::Duration;

use bytes::Bytes;
use logmill_engine::{DeclaredTopics, Ending, Error, WaitReason};
use logmill_model::{
    DeploymentPatch, LimitsChange, ModuleDescription, RecordConditions, RecordSelection,
    ResourceKind, Right,
};
use logmill_wire::limits::{LOG_LINES_MAX, LOG_WAIT_MS_MAX};
use logmill_wire::{AlterWebhook, CreateWebhook, DeployRequest, WebhookHeader, ops};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{Result, list, parameters, redact_topic, report_all};
use crate::caller::{Context, Cost, Handler, Scope};
use crate::permission::{Permission, authorize_exclusive, authorize_subscription};

/// Compiles and stores a module. It has no effect until it is deployed.
#[derive(Debug, Clone)]
pub struct ModuleUpload {
    /// The WebAssembly component.
    pub component: Bytes,
}
operation!("module.upload" ModuleUpload -> ModuleDescription, Idempotent);

impl Handler for ModuleUpload {
    fn permission(&self) -> Permission<'_> {
        Permission::AnyTopic(Right::Deploy)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let permit = cx.shard.unless_stopping(cx.service().compiling.acquire()).await;
        let _permit = permit.map_err(|_| Error::ShuttingDown)?;
        cx.engine().deployments().upload_module(self.component).await
    }
}

impl Handler for ops::ModuleDeploy {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.0.name)
    }

    fn detail(&self) -> String {
        let DeployRequest { world, digest, patch, paused, confirmed, .. } = &*self.0;
        let config =
            patch.config.is_some() || self.0.config_set.len() + self.0.config_unset.len() > 0;
        // The configuration, a subscription and a webhook's URL may hold credentials.
        let mut patch = DeploymentPatch { config: None, ..patch.clone() };
        let conditions = patch.conditions.take().as_ref().map_or(Value::Null, condition_parameters);
        let target = patch.target.take().map_or(Value::Null, |target| {
            json!({"allow_private": target.allow_private, "filter": target.filter, "where": target.expression.is_some()})
        });
        let annotations = !std::mem::take(&mut patch.annotations).is_empty();
        let texts = json!({"policy": patch.policy.take().map(|_| true), "subscription": patch.subscription.take().map(|_| true)});
        let secrets =
            patch.secrets.take().map(|all| Vec::from_iter(all.into_iter().map(|(name, _)| name)));
        let selection = patch.selection.take().as_ref().map_or(Value::Null, selection_parameters);
        let grants = json!({"allow_http": patch.allow_http.take(), "allow_private": patch.allow_private.take(), "secrets": secrets});
        let flags = json!({"paused": paused.then_some(true), "confirmed": confirmed.then_some(true), "complete": self.0.complete.then_some(true)});
        // Long details are truncated, so the most sensitive parameters come first.
        let module = json!({"world": world, "digest": digest, "owner": self.0.owner});
        let config =
            json!({"config": config.then_some(true), "annotations": annotations.then_some(true)});
        parameters([
            module,
            flags,
            grants,
            conditions,
            target,
            selection,
            config,
            texts,
            json!(patch),
            json!(self.0.queue_topic),
        ])
    }

    fn resolved_detail(deployed: &Self::Response) -> Option<String> {
        Some(format!("version={}", deployed.version))
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        with_all_lanes(cx, cx.engine().deployments().deploy(cx.principal(), *self.0).await?).await
    }
}

/// A deploy on this broker that creates a missing dead-letter topic as declared, and releases a replaced one.
#[derive(Debug, Clone)]
pub struct DeployWithTopics(pub ops::ModuleDeploy, pub DeclaredTopics);
operation!("module.deploy" DeployWithTopics -> logmill_wire::Deployed, Admin);

impl Handler for DeployWithTopics {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        self.0.permission()
    }

    fn detail(&self) -> String {
        self.0.detail()
    }

    fn resolved_detail(deployed: &Self::Response) -> Option<String> {
        ops::ModuleDeploy::resolved_detail(deployed)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let Self(ops::ModuleDeploy(request), declared) = self;
        let deployments = cx.engine().deployments();
        let replaced = deployments.displayed_settings(&request.name);
        let deployed =
            Box::pin(deployments.deploy_with_topics(cx.principal(), *request, declared)).await?;
        cx.audit_removal(&deployments.release(cx.principal(), replaced).await);
        Ok(deployed)
    }
}

impl Handler for ops::ModulePlan {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.0.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().deployments().plan(cx.principal(), &self.0).await
    }
}

impl Handler for ops::ModuleDownload {
    const SCOPE: Scope = Scope::Controller;
    const COST: Cost = Cost::Slow;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().deployments().download_module(&self.name, self.digest, self.offset).await
    }
}

fn selection_parameters(selection: &RecordSelection) -> Value {
    json!({"filter": selection.filter, "where": selection.expression.is_some()})
}

/// Conditions are logged without their values, which are parts of the records that they select.
pub(super) fn condition_parameters(conditions: &RecordConditions) -> Value {
    let RecordConditions {
        key,
        pattern,
        headers,
        any,
        expression,
        filter_policy,
        filter_policy_scope,
        set_headers,
    } = conditions;
    let headers: Vec<_> = headers.iter().map(|(name, _)| name).collect();
    let scope = filter_policy.is_some().then_some(filter_policy_scope);
    let set: Option<Vec<_>> =
        (!set_headers.is_empty()).then(|| set_headers.iter().map(|(name, _)| name).collect());
    json!({"key": key.is_some().then_some(true), "pattern": pattern.is_some(), "headers": headers, "any": any, "where": expression.is_some(), "filter_policy": scope, "set_headers": set})
}

impl Handler for ops::ModuleLs {
    const COST: Cost = Cost::Large;

    fn permission(&self) -> Permission<'_> {
        Permission::Authenticated
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        list(cx, |cx| {
            let mut deployments = report_all(cx);
            deployments.retain(|deployment| cx.allows(Permission::Deployment(&deployment.name)));
            deployments
        })
        .await
    }
}

impl Handler for ops::ModuleDescribe {
    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let format = |reason: &WaitReason| cx.format_wait_reason(reason);
        cx.engine().deployments().report(&self.name, &format).await
    }
}

impl Handler for ops::ModulePause {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().deployments().pause(&self.name).await
    }
}

impl Handler for ops::ModuleResume {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.name)
    }

    fn detail(&self) -> String {
        parameters([json!(self)])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let Self { name, skip_lost, owner } = self;
        let deployments = cx.engine().deployments();
        match skip_lost {
            true => deployments.resume_skipping_lost(&name, owner).await.map(Some),
            false => deployments.resume(&name, owner).await.map(|()| None),
        }
    }
}

impl Handler for ops::ModuleVersions {
    fn permission(&self) -> Permission<'_> {
        Permission::History(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().deployments().versions(&self.name)
    }
}

impl Handler for ops::ModuleDiff {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::History(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().deployments().compare_versions(&self.name, self.from, self.to)
    }
}

impl Handler for ops::ModuleRollback {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.name)
    }

    fn detail(&self) -> String {
        parameters([json!(self)])
    }

    fn resolved_detail(deployed: &Self::Response) -> Option<String> {
        ops::ModuleDeploy::resolved_detail(deployed)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let deployed =
            cx.engine().deployments().rollback(cx.principal(), &self.name, self.to, self.confirmed);
        with_all_lanes(cx, deployed.await.map_err(|error| redact_topic(cx, &self.name, error))?)
            .await
    }
}

impl Handler for ops::ModuleLimits {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.name)
    }

    fn detail(&self) -> String {
        parameters([json!(self)])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let Self { name, memory_bytes, deadline_ms, max_state_bytes, confirmed } = self;
        let change = LimitsChange { memory_bytes, deadline_ms, max_state_bytes };
        cx.engine().deployments().set_limits(cx.principal(), &name, change, confirmed).await
    }
}

impl Handler for ops::ModuleReset {
    fn permission(&self) -> Permission<'_> {
        Permission::DeadLetters(&self.0.name)
    }

    fn detail(&self) -> String {
        parameters([json!(self)])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().deployments().reset(self.0).await
    }
}

impl Handler for ops::ResetCheck {
    fn permission(&self) -> Permission<'_> {
        Permission::DeadLetters(&self.0.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().deployments().check_reset(&self.0).await
    }
}

impl Handler for ops::ModuleDependents {
    const SCOPE: Scope = Scope::Controller;
    const COST: Cost = Cost::Large;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        authorize_exclusive(cx.principal(), cx.engine(), self.name.as_str())?;
        authorize_subscription(cx.principal(), cx.engine(), &self.name)?;
        let deployments = cx.engine().deployments();
        let mut dependents = deployments.dependents(&self.name)?;
        cx.redact_dependents(&mut dependents);
        Ok(dependents)
    }
}

impl Handler for ops::ModuleDelete {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        authorize_exclusive(cx.principal(), cx.engine(), self.name.as_str())?;
        authorize_subscription(cx.principal(), cx.engine(), &self.name)?;
        let Self { name, owner, discards_messages } = self;
        let deployments = cx.engine().deployments();
        let is_admin = cx.principal().allows_name(Right::Admin, ResourceKind::Topic, name.as_str());
        let ending =
            if discards_messages { Ending::Discarded { is_admin } } else { Ending::Deleted };
        let removal = deployments.delete_with(&name, owner.as_ref(), ending).await?;
        cx.audit_removal(&removal);
        Ok(())
    }
}

impl Handler for ops::ModuleLogs {
    fn permission(&self) -> Permission<'_> {
        Permission::History(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let max = self.max.min(LOG_LINES_MAX) as usize;
        let lines =
            cx.engine().deployments().module_log(&self.name, self.after, max, false).await?;
        if !lines.is_empty() || self.wait_ms == 0 || max == 0 {
            return Ok(lines);
        }
        let wait = Duration::from_millis(self.wait_ms.min(LOG_WAIT_MS_MAX));
        let lines = cx
            .shard
            .unless_stopping(timeout(
                wait,
                cx.engine().deployments().module_log(&self.name, self.after, max, true),
            ))
            .await;
        // The deployment may have moved to other topics in the meantime.
        self.permission().check(cx.principal(), cx.engine())?;
        lines.map_err(|_| Error::ShuttingDown)?.unwrap_or(Ok(Vec::new()))
    }
}

impl Handler for ops::WebhookCreate {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.0.name)
    }

    fn detail(&self) -> String {
        webhook_detail(&self.0, false)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.principal().require(Right::Deploy, &self.0.on)?;
        cx.engine().deployments().create_webhook(cx.principal(), *self.0).await
    }
}

impl Handler for ops::WebhookReplace {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.webhook.name)
    }

    fn detail(&self) -> String {
        webhook_detail(&self.webhook, self.confirmed)
    }

    fn resolved_detail(deployed: &Self::Response) -> Option<String> {
        ops::ModuleDeploy::resolved_detail(deployed)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine()
            .deployments()
            .replace_webhook(cx.principal(), *self.webhook, self.confirmed)
            .await
    }
}

impl Handler for ops::WebhookPlan {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.0.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.principal().require(Right::Deploy, &self.0.on)?;
        cx.engine().deployments().plan_webhook(cx.principal(), *self.0).await
    }
}

/// The URL is omitted, since it may hold credentials.
fn webhook_detail(webhook: &CreateWebhook, confirmed: bool) -> String {
    let CreateWebhook { on, filter, expression, allow_private, .. } = webhook;
    let CreateWebhook { from, max_attempts, backoff, order, .. } = webhook;
    parameters([
        json!({"confirmed": confirmed.then_some(true)}),
        json!({"allow_private": allow_private, "filter": filter, "where": expression.is_some()}),
        json!({"on": on, "from": from, "max_attempts": max_attempts, "backoff": backoff, "order": order}),
        json!({"owner": webhook.owner, "paused": webhook.paused.then_some(true)}),
        header_parameters(&webhook.headers),
    ])
}

impl Handler for ops::WebhookAlter {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.0.name)
    }

    fn detail(&self) -> String {
        let AlterWebhook { url, allow_private, selection, max_attempts, backoff, .. } = &*self.0;
        parameters([
            // The URL may hold credentials.
            json!({"url": url.is_some().then_some(true), "allow_private": allow_private.then_some(true)}),
            json!({"confirmed": self.0.confirmed.then_some(true)}),
            selection.as_ref().map_or(Value::Null, selection_parameters),
            json!({"max_attempts": max_attempts, "backoff": backoff}),
            header_parameters(&self.0.headers),
        ])
    }

    fn resolved_detail(deployed: &Self::Response) -> Option<String> {
        ops::ModuleDeploy::resolved_detail(deployed)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().deployments().alter_webhook(cx.principal(), *self.0).await
    }
}

impl Handler for ops::WebhookRotate {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.name)
    }

    fn detail(&self) -> String {
        parameters([header_parameters(&self.headers)])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().deployments().rotate_webhook(cx.principal(), self.name, self.headers).await
    }
}

/// Headers are logged without their values, which may be credentials.
fn header_parameters(headers: &[WebhookHeader]) -> Value {
    let names = |is_set: bool| {
        let changed = headers.iter().filter(|header| header.value.is_some() == is_set);
        let names: Vec<_> = changed.map(|header| header.name.as_str()).collect();
        (!names.is_empty()).then_some(names)
    };
    json!({"headers": names(true), "removed_headers": names(false)})
}

/// Adds the lanes that a spread deployment has in the other shards, once those have applied the change.
async fn with_all_lanes(
    cx: &Context,
    mut deployed: logmill_wire::Deployed,
) -> Result<logmill_wire::Deployed> {
    let name = logmill_model::internal::ResourceName::Deployment(deployed.name.clone());
    cx.wait_for_replicas(cx.affected_shards(Some(&name))).await?;
    if let Err(error) = cx.engine().deployments().add_replica_starts(&mut deployed).await {
        tracing::warn!(%error, deployment = %deployed.name, "the response to a deploy lacks the lanes of a shard");
    }
    Ok(deployed)
}
