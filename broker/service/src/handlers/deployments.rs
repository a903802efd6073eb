//! The operations on deployments: modules, queues, webhooks and bindings.
//!
//! The *parameters* of an operation are listed in its audit entry, and must not include values that
//! may be secret. A *lane* is the work of one deployment on one partition, and a *shard* is a log
//! with one owning broker.

use std::time::Duration;

use bytes::Bytes;
use logmill_engine::{StateError, WaitReason};
use logmill_model::internal::ResourceName;
use logmill_model::{DeploymentPatch, ModuleDescription, RecordConditions, RecordSelection, Right};
use logmill_wire::limits::{LOG_LINES_MAX, LOG_WAIT_MS_MAX};
use logmill_wire::{
    AlterWebhook, Change, CreateWebhook, DeployRequest, Deployed, Mode, WebhookHeader, ops,
};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{Result, list, parameters, report_all};
use crate::context::Context;
use crate::handlers::confirmed_parameter;
use crate::operation::{Cost, Handler, Scope};
use crate::permission::Permission;

/// The operation that compiles and stores a module. The module has no effect until it is deployed.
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
        let _permit = permit.map_err(|_| StateError::ShuttingDown)?;
        cx.engine().components().upload(self.component).await
    }
}

impl Handler for ops::ModuleDeploy {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.0.name)
    }

    fn detail(&self) -> String {
        let DeployRequest { world, digest, patch, paused, mode, .. } = &*self.0;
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
        let flags = json!({"paused": paused.then_some(true), "confirmed": confirmed_parameter(mode), "complete": self.0.complete.then_some(true)});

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
        deploy(cx, self.into()).await
    }
}

impl Handler for ops::ModuleDownload {
    const SCOPE: Scope = Scope::Controller;
    const COST: Cost = Cost::Slow;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().components().download(&self.name, self.digest, self.offset).await
    }
}

fn selection_parameters(selection: &RecordSelection) -> Value {
    json!({"filter": selection.filter, "where": selection.expression.is_some()})
}

/// The audit parameters of a binding's conditions. Their values are omitted, since they are parts
/// of the records that the conditions select.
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
        list(cx, |cx| async move {
            let mut deployments = report_all(&cx).await;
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
        let format = |reason: &WaitReason| cx.redactor().format_wait_reason(reason);
        cx.engine().reports().report(&self.name, &format).await
    }
}

impl Handler for ops::ModulePause {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.change(self, Mode::Force).await.map(drop)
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
        // Each shard skips the lost records of its own lanes, once the controller shard has resumed
        // the deployment.
        if !self.skip_lost || cx.engine().require_controller().is_ok() {
            cx.change(Self { skip_lost: false, ..self.clone() }, Mode::Force).await?;
        }
        if !self.skip_lost {
            return Ok(None);
        }
        cx.engine().cursors().skip_lost(&self.name).await.map(Some)
    }
}

impl Handler for ops::ModuleVersions {
    fn permission(&self) -> Permission<'_> {
        Permission::History(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().reports().versions(&self.name)
    }
}

impl Handler for ops::ModuleDiff {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::History(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().reports().compare_versions(&self.name, self.from, self.to)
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
        deploy(cx, self.into()).await
    }
}

impl Handler for ops::ModuleLimits {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.name)
    }

    fn detail(&self) -> String {
        let limits = Self { mode: Mode::default(), ..self.clone() };
        parameters([json!(limits), json!({"confirmed": confirmed_parameter(&self.mode)})])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let name = self.name.clone();
        cx.change(self, Mode::default()).await?;
        cx.engine().reports().limits(&name)
    }
}

impl Handler for ops::ModuleReset {
    fn permission(&self) -> Permission<'_> {
        Permission::DeadLetters(&self.0.name)
    }

    fn detail(&self) -> String {
        parameters([json!(logmill_wire::ResetRequest { mode: Mode::default(), ..self.0.clone() })])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().cursors().reset(self.0).await
    }
}

impl Handler for ops::ModuleAdvance {
    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.name)
    }

    fn detail(&self) -> String {
        parameters([json!({"to": self.to.to_rfc3339()})])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().cursors().advance_watermark(self).await
    }
}

impl Handler for ops::ModuleDelete {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.change(self, Mode::Force).await.map(drop)
    }
}

impl Handler for ops::ModuleLogs {
    fn permission(&self) -> Permission<'_> {
        Permission::History(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let max = self.max.min(LOG_LINES_MAX) as usize;
        let lines = cx.engine().reports().module_log(&self.name, self.after, max, false).await?;
        if !lines.is_empty() || self.wait_ms == 0 || max == 0 {
            return Ok(lines);
        }

        let wait = Duration::from_millis(self.wait_ms.min(LOG_WAIT_MS_MAX));
        let reports = cx.engine().reports();
        let waiting = timeout(wait, reports.module_log(&self.name, self.after, max, true));
        let waited = cx.shard.unless_stopping(waiting).await;
        // The deployment may have moved to other topics in the meantime.
        self.permission().check(cx.principal(), cx.engine())?;
        match waited {
            Ok(Ok(lines)) => lines,
            Ok(Err(_elapsed)) => Ok(Vec::new()),
            Err(_stopping) => Err(StateError::ShuttingDown.into()),
        }
    }
}

impl Handler for ops::WebhookCreate {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.0.name)
    }

    fn detail(&self) -> String {
        webhook_detail(&self.0)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        Ok(*cx.change(self, Mode::default()).await?.secret.expect("it makes a secret"))
    }
}

/// The audit parameters of a new webhook. Its URL is omitted, since it may hold credentials.
pub(super) fn webhook_detail(webhook: &CreateWebhook) -> String {
    let CreateWebhook { on, filter, expression, allow_private, .. } = webhook;
    let CreateWebhook { from, max_attempts, backoff, order, .. } = webhook;
    parameters([
        json!({"allow_private": allow_private, "filter": filter, "where": expression.is_some()}),
        json!({"on": on, "from": from, "max_attempts": max_attempts, "backoff": backoff, "order": order}),
        json!({"rate": webhook.rate, "concurrency": webhook.concurrency, "timeout_ms": webhook.timeout_ms}),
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
            json!({"confirmed": confirmed_parameter(&self.0.mode)}),
            selection.as_ref().map_or(Value::Null, selection_parameters),
            json!({"max_attempts": max_attempts, "backoff": backoff}),
            json!({"rate": self.0.rate, "concurrency": self.0.concurrency, "timeout_ms": self.0.timeout_ms}),
            header_parameters(&self.0.headers),
        ])
    }

    fn resolved_detail(deployed: &Self::Response) -> Option<String> {
        ops::ModuleDeploy::resolved_detail(deployed)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        deploy(cx, self.into()).await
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
        Ok(*cx.change(self, Mode::Force).await?.secret.expect("it makes a secret"))
    }
}

/// The audit parameters for the headers that a webhook request sets or removes. Their values are
/// omitted, since they may be credentials.
fn header_parameters(headers: &[WebhookHeader]) -> Value {
    let names = |is_set: bool| {
        let changed = headers.iter().filter(|header| header.value.is_some() == is_set);
        let names: Vec<_> = changed.map(|header| header.name.as_str()).collect();
        (!names.is_empty()).then_some(names)
    };
    json!({"headers": names(true), "removed_headers": names(false)})
}

/// Runs a change that activates a version of a deployment, waits until all its shards have applied
/// it, and reports the deployment's lanes in all of them.
async fn deploy(cx: &Context, change: Change) -> Result<Deployed> {
    let mut deployed =
        *cx.change(change, Mode::default()).await?.deployed.expect("it activates a version");
    let name = ResourceName::Deployment(deployed.name.clone());
    cx.wait_for_replicas(cx.affected_shards(Some(&name))).await?;
    cx.add_remote_lanes(&mut deployed).await;
    Ok(deployed)
}
