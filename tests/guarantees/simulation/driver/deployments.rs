//! Operations on deployments.

use logmill_model::{
    Backoff, DeadLetterRoute, DeploymentName, DeploymentPatch, FilterPolicyScope, ModuleLimits,
    Order, OutputGrant, Owner, RecordConditions, RecordSelection, RouteTarget, StartPosition,
    Unrouted, Update, World,
};
use logmill_service::{ErrorCode, Fault, ops};
use logmill_wire::{
    Change, CreateWebhook, DeployRequest, LaneState, Mode, ReplayRequest, ResetRequest,
};

use super::apply::{Comparison, Via};
use super::topics::anchor;
use super::{Driver, module};
use crate::broker::receiver::host;
use crate::feature::Feature;
use crate::model::deployments::Deployment;
use crate::model::modules::Replay;
use crate::model::owner;
use crate::model::queues::lease_ms;
use crate::model::topics::Position;
use crate::operation::{
    BACKOFF_MS, CLAIM_MS, CONDITION, EXPIRES_MS, FILTER_POLICY, Kind, Layout, Lifetime,
    QUEUE_TTL_MS, STATE_KEYS, Spec, Target, VIA_HEADER,
};
use crate::violation::{Checked, ensure};

/// The tight state limit. Each key has an overhead of 128 bytes.
const STATE_BYTES: u64 = 150 * STATE_KEYS as u64;

pub(super) fn parsed(name: &str) -> DeploymentName {
    name.parse().unwrap()
}

/// Returns the dead-letter topic of the bindings whose sources have this `place`. It stays empty,
/// since their [`CONDITION`] can always be decided.
pub(super) fn binding_dlq(place: crate::operation::Place) -> logmill_model::TopicName {
    format!("{}.dlq", anchor(place)).parse().unwrap()
}

fn patch(spec: Spec, layout: Layout, has_start: bool) -> DeploymentPatch {
    let out = OutputGrant {
        alias: (spec.kind != Kind::Binding).then(|| "out".to_owned()),
        topic: layout.topic_name(spec.to),
    };
    let out = (!matches!(spec.kind, Kind::Queue | Kind::Webhook)).then(|| vec![out]);
    if !spec.kind.has_lanes() {
        return DeploymentPatch {
            on: Some(vec![layout.topic_name(spec.on)]),
            unrouted: Some(if spec.alternate {
                Unrouted::Alternate(layout.topic_name(spec.dlq))
            } else {
                Unrouted::Keep
            }),
            out,
            ..DeploymentPatch::default()
        };
    }
    // A queue would route the expired record of the anchor.
    let from = if spec.routes { StartPosition::Latest } else { StartPosition::Earliest };
    let otherwise = if spec.kind == Kind::Queue { Order::None } else { Order::Partition };
    DeploymentPatch {
        on: Some(vec![layout.topic_name(spec.on), anchor(layout.topics[spec.on])]),
        out,
        from: has_start.then_some(from),
        max_attempts: Some(spec.attempts),
        backoff: Some(Backoff::Fixed(BACKOFF_MS)),
        order: Some(if spec.by_key { Order::Key } else { otherwise }),
        dlq: (!spec.routes).then(|| layout.topic_name(spec.dlq)),
        ..DeploymentPatch::default()
    }
}

/// All that a webhook's specification can have. Its dead-letter topic has the default name.
fn webhook(name: &str, spec: Spec, layout: Layout, owner: Option<Owner>) -> Box<CreateWebhook> {
    let DeploymentPatch { on, max_attempts, backoff, order, .. } = patch(spec, layout, false);
    Box::new(CreateWebhook {
        name: parsed(name),
        on: on.unwrap(),
        url: format!("https://{}/", host(name)),
        filter: None,
        expression: None,
        allow_private: false,
        from: Some(StartPosition::Latest),
        max_attempts,
        backoff,
        order,
        rate: None,
        concurrency: None,
        timeout_ms: None,
        headers: Vec::new(),
        paused: false,
        shard_offset: None,
        owner,
    })
}

/// The config of `tests/guests/simulated`.
fn config(name: &str, spec: Spec, revision: u32) -> Vec<(String, String)> {
    let entries = [
        (true, "tag", format!("{name}.{revision}")),
        (spec.http, "url", format!("https://{}/", host(name))),
        (spec.state, "state", String::new()),
        (spec.claims, "claims", String::new()),
        (revision % 2 == 1, "fixed", String::new()),
    ];
    entries
        .into_iter()
        .filter(|entry| entry.0)
        .map(|(_, key, value)| (key.to_owned(), value))
        .collect()
}

impl Driver {
    /// The settings of a deployment, if it exists.
    pub(super) fn spec(&self, name: &str) -> Option<Spec> {
        self.model.deployments.get(name).map(|deployment| deployment.spec)
    }

    pub(super) fn deployment(&mut self, name: &str) -> &mut Deployment {
        self.model.deployments.get_mut(name).unwrap()
    }

    /// The request that deploys a revision.
    async fn request(
        &self,
        name: &str,
        spec: Spec,
        revision: u32,
        via: Via,
    ) -> Result<DeployRequest, Fault> {
        let complete = via == Via::Apply;
        let mut patch = patch(spec, self.model.layout, revision == 0 || complete);
        let expression = (spec.selects && revision.is_multiple_of(2)).then(|| CONDITION.to_owned());
        let request = match spec.kind {
            Kind::Queue => {
                patch.selection = Some(RecordSelection { expression, filter: None });
                let route = DeadLetterRoute::new(RouteTarget::Topic(
                    self.model.layout.topic_name(spec.dlq),
                ));
                patch.route = spec.routes.then(|| Update::Set(route.into()));
                patch.ttl_ms = spec.ttl.then_some(Update::Set(QUEUE_TTL_MS));
                patch.auto_delete = Some(spec.lifetime == Some(Lifetime::AutoDelete));
                patch.expires_ms =
                    (spec.lifetime == Some(Lifetime::Expires)).then_some(Update::Set(EXPIRES_MS));
                DeployRequest::queue(parsed(name), Some(lease_ms(revision)), patch)
            }
            Kind::Binding => {
                patch.dlq = spec.selects.then(|| binding_dlq(self.model.layout.topics[spec.on]));
                // The literal key selects the same records as the pattern without wildcards.
                let key = (revision % 4 == 1).then(|| "a".to_owned());
                let pattern = if revision % 2 == 1 { "a" } else { "#" };
                let pattern = key.is_none().then(|| pattern.to_owned());
                let mut conditions =
                    RecordConditions { key, pattern, expression, ..Default::default() };
                if spec.filters && revision.is_multiple_of(2) {
                    conditions.filter_policy = Some(FILTER_POLICY.to_owned());
                    conditions.filter_policy_scope = FilterPolicyScope::MessageBody;
                }
                if spec.sets_header {
                    conditions.set_headers = vec![(VIA_HEADER.to_owned(), name.to_owned())];
                }
                DeployRequest::binding(parsed(name), conditions, patch)
            }
            Kind::Webhook => unreachable!("a webhook has its own operations"),
            Kind::Consumer | Kind::Router => {
                let digest = self.broker.upload(module::upload(spec.kind)).await?;
                patch.config = Some(config(name, spec, revision));
                // The deadline is real time, and the machine may be busy.
                patch.deadline_ms = Some(60_000);
                patch.memory_bytes = Some(4 << 20);
                patch.idempotency_keys =
                    spec.claims.then_some(logmill_model::IdempotencyKeys::Shared);
                patch.idempotency_window_ms = spec.claims.then_some(CLAIM_MS);
                patch.idempotency_scope = spec.claims.then_some(self.model.layout.scope);
                patch.allow_http = spec.http.then(|| vec![host(name)]);
                let world =
                    Some(if spec.kind == Kind::Router { World::Router } else { World::Consumer });
                DeployRequest { world, patch, ..DeployRequest::new(parsed(name), digest) }
            }
        };
        let mode = if complete { Mode::default() } else { Mode::Force };
        Ok(DeployRequest { complete, mode, owner: owner(complete), ..request })
    }

    /// Deploys a revision, and returns its version.
    async fn install(&self, name: &str, spec: Spec, revision: u32, via: Via) -> Result<u32, Fault> {
        let request = ops::ModuleDeploy(Box::new(self.request(name, spec, revision, via).await?));
        let deploy = async {
            match via {
                Via::Command => Ok(self.broker.call(request).await?.version),
                Via::Apply => self.apply_version(request.into()).await,
            }
        };
        let is_probed = spec.kind == Kind::Binding && !self.model.may_block(spec.on);
        tokio::select! {
        deployed = deploy => deployed,
        fault = self.probe(spec.on), if is_probed => Err(fault),
        }
    }

    async fn apply_version(&self, change: Change) -> Result<u32, Fault> {
        Ok(self.apply(change).await?.deployed.unwrap().version)
    }

    /// Produces without records until that is rejected, which a new binding must never cause.
    async fn probe(&self, topic: usize) -> Fault {
        loop {
            let append = async {
                self.broker
                    .caller
                    .writer(&self.model.layout.topic_name(topic))?
                    .append(Vec::new().into())
                    .await?
                    .await
            };
            if let Err(fault) = append.await {
                return fault;
            }
            tokio::task::yield_now().await;
        }
    }

    async fn create_webhook(&self, name: &str, spec: Spec, via: Via) -> Result<u32, Fault> {
        let default = parsed(name).dead_letter_topic();
        let request = webhook(name, spec, self.model.layout, owner(via == Via::Apply));
        match via {
            Via::Command => drop(self.broker.call(ops::WebhookCreate(request)).await?),
            Via::Apply => drop(self.apply(Change::WebhookDefine(request)).await?),
        }
        let version = self.set_webhook_dlq(name, spec).await;
        if version.is_err() {
            self.broker
                .call(ops::ModuleDelete {
                    name: parsed(name),
                    owner: None,
                    discards_messages: false,
                })
                .await?;
        }
        self.broker.call(ops::TopicDelete { topic: default, owner: None }).await?;
        version
    }

    async fn set_webhook_dlq(&self, name: &str, spec: Spec) -> Result<u32, Fault> {
        let patch = DeploymentPatch {
            dlq: Some(self.model.layout.topic_name(spec.dlq)),
            ..DeploymentPatch::default()
        };
        let request = DeployRequest {
            world: Some(World::Webhook),
            patch,
            ..DeployRequest::queue(parsed(name), None, DeploymentPatch::default())
        };
        Ok(self.broker.call(ops::ModuleDeploy(Box::new(request))).await?.version)
    }

    /// Checks the plan of a revision.
    async fn plan_revision(
        &mut self,
        name: &str,
        spec: Spec,
        revision: u32,
        expected: Comparison,
    ) -> Checked {
        let is_owned = self.model.deployments.get(name).is_some_and(|known| known.is_owned);
        if spec.kind == Kind::Webhook {
            let layout = self.model.layout;
            let request = |owner| Change::WebhookDefine(webhook(name, spec, layout, owner));
            return self.plan(request, is_owned, expected).await;
        }
        let deploy = self.request(name, spec, revision, Via::Apply).await?;
        let request =
            |owner| ops::ModuleDeploy(Box::new(DeployRequest { owner, ..deploy.clone() })).into();
        self.plan(request, is_owned, expected).await
    }

    pub(super) async fn create(&mut self, name: &str, spec: Spec, via: Via) -> Checked {
        if self.spec(name).is_some() || !self.model.can_follow(spec) {
            return Ok(());
        }
        let is_misplaced = self.model.is_misplaced(spec) || self.model.lacks_records(spec);
        let bypasses_window = self.model.would_bypass_window(Some(spec), None);
        let may_be_rejected =
            bypasses_window || self.model.would_feed_router(&Deployment::new(spec, 0));
        if spec.kind == Kind::Webhook {
            // Its dead-letter topic has the default name at first, and no record fails until it is set.
            self.create_topic(parsed(name).dead_letter_topic(), self.place(spec.on)).await?;
        }
        if via == Via::Apply && !is_misplaced && !may_be_rejected {
            self.plan_revision(name, spec, 0, Comparison::Missing).await?;
        }
        let version = match spec.kind {
            Kind::Webhook => self.create_webhook(name, spec, via).await,
            _ => self.install(name, spec, 0, via).await,
        };
        if is_misplaced {
            ensure!(
                version.as_ref().is_err_and(|fault| fault.code == ErrorCode::DeploymentRejected),
                "what cannot keep its guarantees on its topics is rejected",
                "{name}: {version:?}"
            );
            return Ok(());
        }
        let mut deployment = match version {
            Err(fault) if may_be_rejected && fault.code == ErrorCode::DeploymentRejected => {
                return Ok(());
            }
            version => {
                Deployment { is_owned: via == Via::Apply, ..Deployment::new(spec, version?) }
            }
        };
        deployment.used_ms = self.model.now_ms;
        let source = &self.model.topics[spec.on];
        if matches!(spec.kind, Kind::Consumer | Kind::Queue) && !spec.routes {
            for (partition, records) in (0..).zip(&source.partitions) {
                let start = Position { topic: spec.on, partition, offset: records.start };
                deployment.seek(source, start, self.model.now_ms);
            }
        }
        self.model.deployments.insert(name.to_owned(), deployment);
        Ok(())
    }

    pub(super) async fn deploy(&mut self, name: &str, via: Via) -> Checked {
        let Some(spec) = self.spec(name) else { return Ok(()) };
        if via == Via::Apply {
            self.mark(spec.on, Feature::Apply);
            return match spec.kind {
                Kind::Webhook => self.replace_webhook(name, spec).await,
                _ => self.apply_revision(name, spec).await,
            };
        }
        self.drop_source(name).await?;
        let revision = self.deployment(name).revision + 1;
        let version = if spec.kind == Kind::Webhook {
            let rotate = serde_json::json!({ "name": name });
            let rotate: ops::WebhookRotate = serde_json::from_value(rotate).unwrap();
            self.broker.call(rotate).await?.version
        } else {
            self.install(name, spec, revision, via).await?
        };
        let deployment = self.deployment(name);
        deployment.activate(version, revision);
        // A new version of a module resumes it.
        deployment.is_paused &= !matches!(spec.kind, Kind::Consumer | Kind::Router);
        self.mark(spec.on, Feature::Deploy);
        Ok(())
    }

    /// Applies the active revision again, and then the next one. Snapshots show that a pause stays.
    async fn apply_revision(&mut self, name: &str, spec: Spec) -> Checked {
        let Deployment { revision, version, has_state_limit, .. } = *self.deployment(name);
        if has_state_limit {
            self.plan_revision(name, spec, revision, Comparison::Changed).await?;
        } else {
            self.plan_revision(name, spec, revision, Comparison::Unchanged).await?;
            let again = self.install(name, spec, revision, Via::Apply).await?;
            ensure!(again == version, "an unchanged specification creates no version", "{name}");
        }
        let revision = revision + 1;
        self.plan_revision(name, spec, revision, Comparison::Changed).await?;
        let version = self.install(name, spec, revision, Via::Apply).await?;
        let deployment = self.deployment(name);
        deployment.activate(version, revision);
        deployment.has_state_limit = false;
        self.plan_revision(name, spec, revision, Comparison::Unchanged).await?;
        self.mark(spec.on, Feature::Deploy);
        Ok(())
    }

    /// Replaces a webhook twice. It is paused meanwhile, because that gives it the default dead-letter
    /// topic, which the model does not follow.
    async fn replace_webhook(&mut self, name: &str, spec: Spec) -> Checked {
        let Deployment { revision, is_paused, .. } = *self.deployment(name);
        self.pause(name).await?;
        let (default, place) = (parsed(name).dead_letter_topic(), self.place(spec.on));
        self.create_topic(default.clone(), place).await?;
        let replace = Change::WebhookDefine(webhook(name, spec, self.model.layout, owner(true)));
        self.plan_revision(name, spec, revision, Comparison::Changed).await?;
        let version = self.apply_version(replace.clone()).await?;
        self.plan_revision(name, spec, revision, Comparison::Unchanged).await?;
        let again = self.apply_version(replace).await?;
        ensure!(again == version, "an unchanged specification creates no version", "{name}");
        let version = self.set_webhook_dlq(name, spec).await?;
        self.deployment(name).activate(version, revision);
        self.broker.call(ops::TopicDelete { topic: default, owner: None }).await?;
        self.settle().await?;
        if is_paused { Ok(()) } else { self.resume(name).await }
    }

    /// Tries to deploy a module without a source that has state. Later snapshots show that it stays.
    async fn drop_source(&mut self, name: &str) -> Checked {
        if self.model.deployments[name].lanes.values().all(|lane| lane.state.is_empty()) {
            return Ok(());
        }
        let place = self.place(self.model.deployments[name].spec.on);
        let digest = self.broker.upload(module::upload(Kind::Consumer)).await?;
        let mut request = DeployRequest::new(parsed(name), digest);
        request.patch.on = Some(vec![anchor(place)]);
        let deployed = self.broker.call(ops::ModuleDeploy(Box::new(request))).await;
        ensure!(
            deployed.as_ref().is_err_and(|fault| fault.code == ErrorCode::ConfirmationRequired),
            "deleting module state needs confirmation",
            "{name}: {deployed:?}"
        );
        Ok(())
    }

    pub(super) async fn rollback(&mut self, name: &str) -> Checked {
        let Some(spec) = self.spec(name).filter(|spec| spec.kind != Kind::Webhook) else {
            return Ok(());
        };
        let deployment = self.deployment(name);
        let before = deployment.versions.range(..deployment.version).next_back();
        let Some((&version, &revision)) = before else { return Ok(()) };
        self.broker
            .call(ops::ModuleRollback { name: parsed(name), to: Some(version), mode: Mode::Force })
            .await?;
        let deployment = self.deployment(name);
        deployment.activate(version, revision);
        deployment.is_paused = false;
        self.mark(spec.on, Feature::Rollback);
        Ok(())
    }

    pub(super) async fn pause(&mut self, name: &str) -> Checked {
        let Some(spec) = self.spec(name) else { return Ok(()) };
        self.broker.call(ops::ModulePause { name: parsed(name) }).await?;
        self.deployment(name).is_paused = true;
        self.mark(spec.on, Feature::Pause);
        Ok(())
    }

    pub(super) async fn resume(&mut self, name: &str) -> Checked {
        if self.spec(name).is_some() {
            let skip_lost = self.is_lost(name).await?;
            self.broker
                .call(ops::ModuleResume { name: parsed(name), skip_lost, owner: None })
                .await?;
            self.deployment(name).is_paused = false;
        }
        Ok(())
    }

    pub(super) async fn is_lost(&self, name: &str) -> Checked<bool> {
        let described = self.broker.call(ops::ModuleDescribe { name: parsed(name) }).await?;
        Ok(described.lanes.iter().any(|lane| lane.state == LaneState::Lost))
    }

    pub(super) async fn delete(&mut self, name: &str) -> Checked {
        let Some(spec) = self.spec(name) else { return Ok(()) };
        self.broker
            .call(ops::ModuleDelete { name: parsed(name), owner: None, discards_messages: false })
            .await?;
        self.sessions.remove(name);
        self.model.deployments.remove(name);
        self.model.forget_requests(name);
        self.mark(spec.on, Feature::Recreate);
        Ok(())
    }

    pub(super) async fn seek(&mut self, name: &str, target: Target) -> Checked {
        let Some(spec) = self.spec(name).filter(|spec| spec.kind.has_lanes()) else {
            return Ok(());
        };
        let now_ms = self.model.now_ms;
        let (to, since_ms) = match target {
            Target::Earliest => (StartPosition::Earliest, 0),
            Target::Latest => (StartPosition::Latest, u64::MAX),
            Target::Ago(ms) => (StartPosition::Ago(ms), now_ms - ms),
        };
        let request = ResetRequest {
            name: parsed(name),
            to,
            topic: Some(self.model.layout.topic_name(spec.on)),
            partition: None,
            forget_claims: None,
            forget_state: Some(false),
            mode: Mode::Force,
        };
        let source = self.model.topics[spec.on].clone();
        for moved in self.broker.call(ops::ModuleReset(request)).await? {
            let records = &source.partitions[moved.partition as usize];
            let mut existing = records.existing(0);
            let is_right = existing
                .all(|(offset, stored)| (offset >= moved.to.0) == (stored.append_ms >= since_ms));
            ensure!(
                is_right || source.may_remove(),
                "a seek finds its position",
                "{target:?}: {moved:?}"
            );
            let to = Position { topic: spec.on, partition: moved.partition, offset: moved.to.0 };
            self.deployment(name).seek(&source, to, now_ms);
        }
        self.deployment(name).is_reproducible = false;
        self.mark(spec.on, Feature::Seek);
        Ok(())
    }

    pub(super) async fn limit_state(&mut self, name: &str, tight: bool) -> Checked {
        if self.spec(name).is_some_and(|spec| spec.kind == Kind::Consumer) {
            let default = ModuleLimits::default().max_state_bytes;
            let limits = ops::ModuleLimits {
                name: parsed(name),
                memory_bytes: None,
                deadline_ms: None,
                max_state_bytes: Some(if tight { STATE_BYTES } else { default }),
                mode: Mode::Force,
            };
            self.broker.call(limits).await?;
            let deployment = self.deployment(name);
            deployment.has_state_limit = tight;
            deployment.is_reproducible = false;
        }
        Ok(())
    }

    pub(super) async fn replay(&mut self, name: &str) -> Checked {
        let Some(spec) = self.spec(name).filter(|spec| spec.kind == Kind::Consumer) else {
            return Ok(());
        };
        let deployment = &self.model.deployments[name];
        if deployment.has_state_limit {
            return Ok(());
        }
        let request = ReplayRequest {
            topic: Some(self.model.layout.topic_name(spec.on)),
            ..ReplayRequest::new(parsed(name), StartPosition::Earliest)
        };
        let may_lack_history = self.model.topics[spec.on].may_remove();
        let id = match self.broker.call(ops::ReplayStart(request)).await {
            // A start within the range of an earlier repair moves back to that repair's start. The broker rejects the
            // replay if retention has removed the records there.
            Err(fault) if may_lack_history && fault.text.contains("earliest possible start") => {
                return Ok(());
            }
            started => started?.replay,
        };
        self.model.replay = Some(Replay { id, name: name.to_owned() });
        Ok(())
    }
}
