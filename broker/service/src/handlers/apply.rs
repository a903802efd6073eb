//! Applies requests with any number of changes to the catalog of topics and deployments.
//!
//! Each change, or *command*, is authorized and audited like the single operation with the same
//! effect. The *controller* shard commits the changes, and the other *shards*, each a log with one
//! owning broker, then apply those that affect them.

use std::collections::BTreeSet;
use std::num::NonZeroU16;

use futures_util::future::{BoxFuture, join_all};
use logmill_engine::{
    ApplyError, CatalogError, Command, Error, INLINE_COMMANDS_MAX, Outcome, QueueDeclaration,
};
use logmill_model::internal::ResourceName;
use logmill_model::limits::SHARDS_MAX;
use logmill_model::{Right, Timestamp};
use logmill_task::{Canceled, offload_if};
use logmill_wire::{
    Change, ChangeReport, Deployed, Effect, ErrorCode, Fault, Mode, Operation as _, ops,
};
use serde_json::json;

use crate::audit::removal_detail;
use crate::caller::attempts::ChangeError;
use crate::context::Context;
use crate::handlers::broker::new_token;
use crate::handlers::deployments::{condition_parameters, webhook_detail};
use crate::handlers::parameters;
use crate::handlers::schedules::cron_detail;
use crate::handlers::topics::label_names;
use crate::operation::{Cost, Handler, Scope, after_change, run_to_end};
use crate::permission::Permission;

impl Handler for ops::CatalogApply {
    const SCOPE: Scope = Scope::Controller;
    const COST: Cost = Cost::Large;

    fn permission(&self) -> Permission<'_> {
        Permission::Authenticated
    }

    async fn run(self, cx: &Context) -> Result<Self::Response, Error> {
        let mut shards = None;
        if let Some(count) = self.shards {
            if !(1..=SHARDS_MAX).contains(&count) || self.mode != Mode::DryRun {
                return Err(Error::InvalidParameter(format!(
                    "shards needs a dry run, and must be between 1 and {SHARDS_MAX}"
                )));
            }
            shards = NonZeroU16::new(count);
        }

        let commands = self.changes.into_iter().map(Command::Change).collect();
        let applied = cx.apply(commands, self.mode, shards).await;
        let outcomes = applied.map_err(|error| Error::Fault(Box::new(error.into())))?;
        Ok(outcomes.into_iter().map(|outcome| outcome.report).collect())
    }
}

impl Context {
    /// Runs one command for an operation that is already authorized, and has its own audit entry.
    pub(super) async fn change(
        &self,
        command: impl Into<Command>,
        mode: Mode,
    ) -> Result<ChangeReport, Error> {
        let outcome = self.engine().executor().apply_one(self.principal(), command, mode).await?;
        self.audit_removal(&outcome.removal);
        Ok(outcome.report)
    }

    /// Adds to the response of a deploy where the deployment starts in the partitions of other
    /// shards. A failure is only logged, since the deploy has succeeded.
    pub(super) async fn add_remote_lanes(&self, deployed: &mut Deployed) {
        if let Err(error) = self.engine().reports().add_replica_starts(deployed).await {
            tracing::warn!(%error, deployment = %deployed.name, "the response to a deploy lacks the lanes of a shard");
        }
    }

    /// Authorizes, audits and runs commands in the controller shard, and waits until the shards
    /// that they affect have applied them. A fault has the index of the rejected command.
    ///
    /// In a dry run, `shards` checks the commands as if the cluster had that many shards.
    pub(crate) fn apply(
        &self,
        commands: Vec<Command>,
        mode: Mode,
        shards: Option<NonZeroU16>,
    ) -> BoxFuture<'static, Result<Vec<Outcome>, ChangeError>> {
        let cx = self.clone();
        let is_large = commands.len() > INLINE_COMMANDS_MAX;
        let applying = Box::pin(async move {
            let is_dry_run = mode == Mode::DryRun;
            let mut audits = Vec::new();
            let mut subjects = Vec::new();
            // A precondition comes last, and is no operation.
            let changes = commands.iter().filter(|command| !matches!(command, Command::Expect(_)));
            for (index, command) in (0..).zip(changes) {
                let (name, permission, detail) = cx.describe(command);
                let effect = if is_dry_run { Effect::Read } else { Effect::Admin };
                cx.identity()
                    .authorize(&cx.shard, name, effect, &permission)
                    .map_err(|fault| fault.at_record(Some(index)))?;
                let mut audit = cx.identity().audit(&cx.shard, name, permission.to_string());
                audit.prepend_detail(&detail);
                audits.push(audit);
                if !is_dry_run && cx.service().is_clustered() {
                    subjects.extend(permission.subject());
                }
            }

            // These are audited only if they are denied.
            if is_dry_run || is_renewal(&commands) {
                let result = cx.execute(commands, mode, shards, &subjects).await;
                if let Err(ChangeError::Failed(Fault {
                    code: code @ ErrorCode::Forbidden,
                    index: Some(index),
                    ..
                })) = result
                {
                    audits.swap_remove(index as usize).deny(code);
                }
                return result;
            }

            for audit in &audits {
                audit.begin().await?;
            }
            let result = cx.execute(commands, mode, None, &subjects).await;
            for (audit, outcome) in audits.iter_mut().zip(result.iter().flatten()) {
                audit.prepend_detail(&removal_detail(&outcome.removal));
                audit.prepend_detail(&outcome_detail(outcome));
            }
            let code = result.as_ref().err().map(ChangeError::code);
            join_all(Vec::from_iter(audits.into_iter().map(|audit| audit.finish(code)))).await;
            result
        });
        // A disconnect must not separate a change from its audit entry.
        run_to_end(Box::pin(async move {
            offload_if(is_large, applying).await.map_err(|Canceled| Fault::shutting_down())?
        }))
    }

    /// Runs authorized commands. Generates the secrets of new tokens first, and adds them to the
    /// outcomes. Waits for the shards that are affected by a change of the topics and deployments
    /// in `subjects`.
    async fn execute(
        &self,
        mut commands: Vec<Command>,
        mode: Mode,
        shards: Option<NonZeroU16>,
        subjects: &[ResourceName],
    ) -> Result<Vec<Outcome>, ChangeError> {
        let is_dry_run = mode == Mode::DryRun;
        let mut secrets = Vec::new();
        for (index, command) in (0_u32..).zip(&mut commands) {
            if let Command::Change(Change::TokenDefine(token)) = command
                && !self.engine().tokens().exists(&token.name)
            {
                let (creation, secret) = new_token(*token.clone())
                    .await
                    .map_err(|error| self.fault(error).at_record(Some(index)))?;
                *command = creation;
                secrets.push((index as usize, Box::new(secret)));
            }
        }

        let affected = || {
            BTreeSet::from_iter(
                subjects.iter().flat_map(|subject| self.affected_shards(Some(subject))),
            )
        };
        let before = affected();
        let executor = self.engine().executor();
        let applied = match shards {
            Some(shards) => executor.check_in_cluster(self.principal(), commands, shards).await,
            None => executor.apply(self.principal(), commands, mode).await,
        };
        let mut outcomes = applied.map_err(|ApplyError { index, error, is_partial }| {
            if matches!(*error, Error::Catalog(CatalogError::OutdatedLookup)) {
                return ChangeError::Conflict;
            }
            let fault = self.fault(*error).at_record(index.and_then(|index| index.try_into().ok()));
            if is_partial {
                ChangeError::Failed(after_change(fault, "only some of the changes were made"))
            } else {
                ChangeError::Failed(fault)
            }
        })?;

        if !is_dry_run {
            if let Err(error) = self.wait_for_replicas(&before | &affected()).await {
                let fault = Fault::from(error);
                let has_webhook_secret =
                    outcomes.iter().any(|outcome| outcome.report.secret.is_some());
                if secrets.is_empty() && !has_webhook_secret {
                    return Err(fault.into());
                }
                let advice = "the new secrets are lost, so revoke and recreate the new tokens, and rotate the new webhooks";
                return Err(after_change(fault, advice).into());
            }
            for (index, secret) in secrets {
                outcomes[index].report.token = Some(secret);
            }
            for outcome in &mut outcomes {
                if let Some(deployed) = &mut outcome.report.deployed {
                    self.add_remote_lanes(deployed).await;
                }
            }
        }
        Ok(outcomes)
    }

    /// Returns the name of the operation that a command counts as, the permission that it needs,
    /// and its parameters for the audit log.
    pub(crate) fn describe<'a>(
        &self,
        command: &'a Command,
    ) -> (&'static str, Permission<'a>, String) {
        let on = |topic| Permission::Topic(Right::Deploy, topic);
        let queue = |name| Permission::LocalQueue(Right::Deploy, name);
        match command {
            Command::Change(change) => self.describe_change(change),
            Command::DeployWithTopics(deploy, _) => like(deploy),
            Command::DeclareTopic(new) => ("topic.declare", on(&new.topic), new.detail()),
            Command::WidenAlternate(topic) => {
                ("topic.declare", on(topic), parameters([json!({"widens_alternate": true})]))
            }
            Command::RemoveTopic { topic, if_unused } => {
                ("topic.remove", on(topic), parameters([json!({"if_unused": if_unused})]))
            }
            Command::DrainTopic(topic) => (
                ops::TopicDelete::NAME,
                Permission::Topic(Right::Admin, topic),
                parameters([json!({"once_unused": true})]),
            ),
            Command::SetTopicExpiry(expiry) => (
                ops::TopicAlter::NAME,
                Permission::Topic(Right::Admin, &expiry.topic),
                format!(
                    "expires={}",
                    expiry.at.map_or_else(|| "never".to_owned(), Timestamp::to_rfc3339)
                ),
            ),
            Command::DeclareQueue(declaration, _) => {
                let QueueDeclaration { name, patch, is_exclusive, policy } = &**declaration;
                let expires_ms: Option<u64> = patch.expires_ms.and_then(Option::from);
                let lifetime = json!({"exclusive": is_exclusive, "auto_delete": patch.auto_delete == Some(true), "expires_ms": expires_ms});
                (
                    "queue.declare",
                    queue(name),
                    parameters([
                        lifetime,
                        json!({"dlq": patch.dlq, "max_attempts": patch.max_attempts}),
                        json!(policy),
                    ]),
                )
            }
            Command::RetainForQueue { topic, time_ms, .. } => (
                ops::TopicAlter::NAME,
                Permission::Topic(Right::Admin, topic),
                parameters([json!({"retention_time_ms": time_ms})]),
            ),
            Command::RemoveQueue(name, only, _) => (
                "queue.remove",
                queue(name),
                parameters([json!({"if_unused": only.unused, "if_empty": only.empty})]),
            ),
            Command::Bind(binding, ends, _) | Command::Rebind(binding, ends, _) => {
                let declared = Vec::from_iter(ends.declared.keys());
                let replace = matches!(command, Command::Rebind(..)).then_some(true);
                let detail = parameters([
                    json!({"binding": binding.name, "to": binding.destination, "replace": replace}),
                    json!({"declares": (!declared.is_empty()).then_some(&declared)}),
                    condition_parameters(&binding.conditions),
                ]);
                ("binding.declare", Permission::Bind(&binding.source), detail)
            }
            Command::Unbind(name, _) => {
                ("binding.remove", Permission::Unbind(name), parameters([json!({"binding": name})]))
            }
            // No client sends these.
            Command::Expect(_)
            | Command::CreateToken(_)
            | Command::Maintain(..)
            | Command::Reencrypt(_)
            | Command::EndExpiredTopic(..) => {
                (ops::CatalogApply::NAME, Permission::Administrator, String::new())
            }
        }
    }

    /// Like [`describe`](Self::describe), for a change of the native protocol. A change that
    /// defines a resource counts as creating or altering it, depending on whether it exists.
    fn describe_change<'a>(&self, change: &'a Change) -> (&'static str, Permission<'a>, String) {
        let engine = self.engine();
        match change {
            Change::TopicCreate(operation) => like(&**operation),
            Change::TopicAlter(operation) => like(&**operation),
            Change::TopicWebhook(operation) => like(&**operation),
            Change::TopicDelete(operation) => like(&**operation),
            Change::ModuleDeploy(operation) => like(&**operation),
            Change::ModuleRollback(operation) | Change::ModuleSwitch(operation) => {
                like(&**operation)
            }
            Change::ModuleLimits(operation) => like(&**operation),
            Change::ModulePause(operation) => like(&**operation),
            Change::ModuleResume(operation) => like(&**operation),
            Change::ModuleDelete(operation) => like(&**operation),
            Change::WebhookCreate(operation) => like(&**operation),
            Change::WebhookAlter(operation) => like(&**operation),
            Change::WebhookRotate(operation) => like(&**operation),
            Change::CronCreate(operation) => like(&**operation),
            Change::CronDelete(operation) => like(&**operation),
            Change::TokenAlter(operation) => like(&**operation),
            Change::TokenRevoke(operation) => like(&**operation),

            Change::TopicDefine(spec) => {
                let name = if engine.topics().id(&spec.topic).is_ok() {
                    "topic.alter"
                } else {
                    "topic.create"
                };
                let webhook = spec.webhook.as_ref().map(|(scheme, _)| scheme.as_str());
                let detail = parameters([
                    json!({"partitions": spec.partitions, "owner": spec.owner, "webhook": webhook}),
                    json!({"webhook_key": spec.webhook_key}),
                    json!(spec.placement),
                    json!(spec.policy),
                    json!(spec.kafka_settings),
                    json!(spec.exchange),
                    json!({"labels": label_names(&spec.labels.set)}),
                ]);
                (name, Permission::Topic(Right::Admin, &spec.topic), detail)
            }
            Change::WebhookDefine(webhook) => {
                let name = if engine.reports().topics_of(&webhook.name).is_empty() {
                    "webhook.create"
                } else {
                    "webhook.replace"
                };
                (name, Permission::Deployment(&webhook.name), webhook_detail(webhook))
            }
            Change::CronDefine(entry) => {
                let exists = engine.schedules().topic_of_cron(&entry.name).is_some();
                let name = if exists { "cron.replace" } else { "cron.create" };
                (name, Permission::Topic(Right::Deploy, &entry.topic), cron_detail(entry))
            }
            Change::TokenDefine(token) => {
                let name = if engine.tokens().exists(&token.name) {
                    "token.alter"
                } else {
                    "token.create"
                };
                (name, token.permission(), token.detail())
            }
        }
    }
}

/// The name, permission and audit parameters of a command that is the same as a single operation.
fn like<O: Handler>(operation: &O) -> (&'static str, Permission<'_>, String) {
    (O::NAME, operation.permission(), operation.detail())
}

/// The parameters for a command's audit entry that are known only from its outcome.
fn outcome_detail(outcome: &Outcome) -> String {
    let Outcome { report, ready, .. } = outcome;
    parameters([
        json!({"version": report.deployed.as_ref().map(|deployed| deployed.version)}),
        json!({"records": (*ready > 0).then_some(ready), "confirmed": (!report.impacts.is_empty()).then_some(true)}),
    ])
}

/// Whether the commands only postpone the expiry of a topic. Such a renewal is audited only if it
/// is denied: applications renew an expiry with every write, which would push all other entries out
/// of the audit log.
fn is_renewal(commands: &[Command]) -> bool {
    matches!(commands, [Command::SetTopicExpiry(expiry)] if expiry.is_renewal())
}
