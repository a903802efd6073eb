//! Removes from errors and reports what a client may not see.
//!
//! A request can reach topics and deployments without naming them: its records are routed to other
//! topics, and other tenants use its topics. Errors must not reveal those names. Neither must a
//! *wait reason*, which explains why a deployment makes no progress.
//!
//! The broker's status names all resources, but omits the settings and messages of those that the
//! client may not manage.
//!
//! Only administrators see the paths of files and the URLs of buckets; see [`Error::redacted`].

use logmill_engine::{
    BlockedBy, CatalogError, Engine, Error, Principal, RuntimeError, StateError, WaitReason,
};
use logmill_model::{
    DeadLetterRoute, DeploymentKind, DeploymentName, DeploymentSpec, FailureReason, HttpGrants,
    OnFailure, RecordConditions, Right, WebhookSettings,
};
use logmill_wire::{
    BrokerStatus, DeploymentDescription, DeploymentStatus, LaneDescription, LaneState,
};

use crate::permission::Permission;

/// The placeholder for a message that may quote a record, a setting or the response of a webhook's
/// receiver.
const HIDDEN: &str = "the details require the deploy right";
/// The error text for records that are routed to a full topic which the client may not see.
const HIDDEN_TOPIC_FULL: &str = "topic full: the records are routed to a topic that is full; ask an administrator to raise its limit";
/// The error text, after the topic's name, for a topic that a deployment uses which the client may not see.
const HIDDEN_USER: &str = "is in use by a deployment that this token cannot access; ask an administrator to delete or redeploy it first";
/// The error text for a stopped router or binding that the client may not see.
const HIDDEN_ROUTER_NOT_READY: &str = "router not ready: a router or binding that this token cannot access is not running; try again later, or ask an administrator";

/// Decides what one principal may see of the resources in one shard.
pub(crate) struct Redactor<'a> {
    principal: &'a Principal,
    engine: &'a Engine,
}

impl<'a> Redactor<'a> {
    pub(crate) fn new(principal: &'a Principal, engine: &'a Engine) -> Self {
        Self { principal, engine }
    }

    fn allows(&self, permission: Permission<'_>) -> bool {
        permission.check(self.principal, self.engine).is_ok()
    }

    /// Removes from the broker's status whatever the right to monitor does not cover, unless the
    /// principal could get it with another request. Names, states and counts remain.
    pub(crate) fn redact_status(&self, status: &mut BrokerStatus) {
        let principal = self.principal;
        if principal.is_administrator() {
            return;
        }

        // Only administrators may list tokens, and see paths.
        status.unreadable_access_keys.clear();
        if let Some(failure) = status.backups.as_mut().and_then(|backups| backups.failure.as_mut())
        {
            "the reason requires an administrator's token".clone_into(failure);
        }
        for corruption in &mut status.corrupt {
            "a file of the log".clone_into(&mut corruption.file);
        }
        for failed in status.deletion.iter_mut().filter_map(|shard| shard.failed.as_mut()) {
            "the reason requires an administrator's token".clone_into(&mut failed.reason);
        }
        for topic in status.topics.iter_mut().filter(|topic| !principal.sees(&topic.name)) {
            topic.labels.0.clear();
            topic.gateway = None;
            topic.exchange = None;
        }

        for deployment in &mut status.deployments {
            // The name may belong to another deployment by now.
            let topics = deployment.settings.sources_and_outputs();
            let may_manage = principal.require(Right::Deploy, topics).is_ok()
                && self.allows(Permission::Deployment(&deployment.name));
            if !may_manage {
                redact_settings(&mut deployment.settings);
                redact_messages(deployment);
            }
        }

        status.history_holds.retain(|hold| self.allows(Permission::Replay(hold.replay)));
        for waiting in &mut status.waiting_replays {
            if !self.allows(Permission::Replay(waiting.replay)) {
                HIDDEN.clone_into(&mut waiting.reason);
            }
        }
    }

    /// Whether an error for this principal must not name a deployment. The topics of a deleted
    /// deployment are unknown, so they cannot make it visible.
    pub(crate) fn hides(&self, name: &DeploymentName) -> bool {
        !self.engine.reports().is_visible(self.principal, name)
    }

    /// The text of a wait reason, or a generic one if it names a deployment or topic that the
    /// principal may not see.
    pub(crate) fn format_wait_reason(&self, reason: &WaitReason) -> String {
        let is_hidden = match reason.blocked_by() {
            Some(BlockedBy::Binding(binding)) => self.hides(binding),
            Some(BlockedBy::Topic(topic)) => !self.principal.sees(topic),
            Some(BlockedBy::Writer(writer)) if self.hides(writer) => {
                return "a deployment that writes a source, and that this token cannot access; ask an administrator".to_owned();
            }
            Some(BlockedBy::Writer(_)) | None => false,
        };
        if is_hidden {
            let text = "its records are routed to a binding or topic that accepts none now, and that this token cannot access; ask an administrator";
            return text.to_owned();
        }
        self.format_locations(reason)
    }

    /// The text of a wait reason, with paths and URLs only for an administrator.
    pub(crate) fn format_locations(&self, reason: &WaitReason) -> String {
        if self.principal.is_administrator() { reason.to_string() } else { reason.redacted() }
    }

    /// Returns the message that must replace an error's own, or `None` if the error names no topic
    /// or deployment that the principal may not see.
    ///
    /// Every variant is listed, so that a new one needs a decision. The ones without a replacement
    /// name only what the request names, or what it was authorized for.
    pub(crate) fn redacted_text(&self, error: &Error) -> Option<String> {
        match error {
            Error::Catalog(error) => self.redacted_catalog_text(error),
            Error::State(error) => self.redacted_state_text(error),
            Error::Runtime(error) => self.redacted_runtime_text(error),
            Error::History(_)
            | Error::InvalidParameter(_)
            | Error::NoCluster
            | Error::ShardRejected { .. }
            | Error::NotReplicated(_)
            | Error::Member(_)
            | Error::AmbiguousOffset { .. }
            | Error::UnknownGroup(_)
            | Error::GroupInUse(_)
            | Error::NotProcessed { .. }
            | Error::RecordFailed { .. }
            | Error::TooManyWaiters(_)
            | Error::Unprocessed(_)
            | Error::UnknownErasure(_)
            | Error::TooManyErasures(_)
            | Error::PassBlocked(_)
            | Error::NoWatermark(_)
            | Error::ResetRejected { .. }
            | Error::QueueRejected(_)
            | Error::LettersRejected(_)
            | Error::TooCostly { .. }
            | Error::Wasm(_)
            | Error::Fault(_) => None,
        }
    }

    fn redacted_catalog_text(&self, error: &CatalogError) -> Option<String> {
        match error {
            CatalogError::TopicInUse { topic, deployment } => {
                self.hides(deployment).then(|| format!("topic {topic} {HIDDEN_USER}"))
            }
            CatalogError::UnknownTopic(_)
            | CatalogError::TopicExists(_)
            | CatalogError::TimersTopic(_)
            | CatalogError::CorrectionsTopic(_)
            | CatalogError::UnknownDeployment(_)
            | CatalogError::UnknownModule(_)
            | CatalogError::DeploymentRejected(_)
            | CatalogError::NotAQueue { .. }
            | CatalogError::QueueLocked(_)
            | CatalogError::FilterNotReady { .. }
            | CatalogError::FilterUnusable { .. }
            | CatalogError::Forbidden { .. }
            | CatalogError::QuotaExceeded { .. }
            | CatalogError::ConfirmationRequired(_)
            | CatalogError::QueueNotEmpty(_)
            | CatalogError::StartOutOfRange { .. }
            | CatalogError::InvalidChange(_)
            | CatalogError::BadExpression(_)
            | CatalogError::Invalid(_)
            | CatalogError::OutdatedLookup
            | CatalogError::Conflict
            | CatalogError::NoFact(_) => None,
        }
    }

    fn redacted_state_text(&self, error: &StateError) -> Option<String> {
        match error {
            StateError::TopicFull { topic, .. } | StateError::QueueFull { topic, .. } => {
                (!self.principal.sees(topic)).then(|| HIDDEN_TOPIC_FULL.to_owned())
            }
            StateError::Catalog(_)
            | StateError::NoStore
            | StateError::OtherShard { .. }
            | StateError::ShardUnavailable { .. }
            | StateError::NoController
            | StateError::UnknownPartition { .. }
            | StateError::Invalid(_)
            | StateError::OffsetOutOfRange { .. }
            | StateError::ReadInterrupted
            | StateError::OutputsPending
            | StateError::CorrectionsPending(_)
            | StateError::StateNotReady(_)
            | StateError::DeliveryMemory
            | StateError::Backup(_)
            | StateError::Unreadable { .. }
            | StateError::Rejected(_)
            | StateError::DiskFull
            | StateError::CorruptRange(_)
            | StateError::StateUnavailable(_)
            | StateError::Held
            | StateError::Corrupt(_)
            | StateError::Quarantined(_)
            | StateError::Unknown
            | StateError::Panicked(_)
            | StateError::ShuttingDown
            | StateError::UnreadableState { .. }
            | StateError::Log(_)
            | StateError::Io { .. }
            | StateError::Secret(_)
            | StateError::DamagedModule(_)
            | StateError::StateCompacted(_) => None,
        }
    }

    fn redacted_runtime_text(&self, error: &RuntimeError) -> Option<String> {
        match error {
            RuntimeError::RouterNotReady { deployment, .. } => {
                self.hides(deployment).then(|| HIDDEN_ROUTER_NOT_READY.to_owned())
            }
            RuntimeError::RouterRejected { deployment, index, reason, detail } => {
                // Routers run only on the producer's topic, so a module's own error is meant for it.
                let is_from_module = reason.as_str() == FailureReason::Error.as_str();
                let detail = if is_from_module {
                    detail.as_str()
                } else {
                    "ask an administrator for details"
                };
                self.hides(deployment).then(|| {
                    format!("a router or binding rejected record {index}: {reason}: {detail}")
                })
            }
            RuntimeError::Catalog(_)
            | RuntimeError::State(_)
            | RuntimeError::ModuleRejected(_)
            | RuntimeError::ConsumerConflict(_)
            | RuntimeError::FilterFailed { .. } => None,
        }
    }
}

/// Removes the settings of a deployment that may hold credentials or values of records.
fn redact_settings(settings: &mut DeploymentSpec) {
    settings.config.clear();
    settings.annotations.clear();
    match &mut settings.kind {
        DeploymentKind::Consumer(consumer) => consumer.http = HttpGrants::default(),
        DeploymentKind::Queue(queue) => {
            hide(queue.selection.expression.as_mut());
            queue.policy = None;
            queue.lifetime.owner_connection = None;
            if let OnFailure::Route { route } = &mut queue.delivery.on_failure {
                **route = DeadLetterRoute::new(route.target.clone());
            }
        }
        DeploymentKind::Webhook { target, .. } => *target = WebhookSettings::default(),
        DeploymentKind::Binding { conditions, subscription, .. } => {
            *conditions = RecordConditions::default();
            *subscription = None;
        }
        DeploymentKind::Router { .. } | DeploymentKind::Filter => {}
    }
}

/// Replaces the messages in a deployment's description that may quote a module, an expression or a
/// webhook's receiver. No message is removed, so that the description still shows the same
/// problems.
fn redact_messages(deployment: &mut DeploymentDescription) {
    if deployment.state == DeploymentStatus::Failed {
        hide(deployment.reason.as_mut());
    }
    for lane in &mut deployment.lanes {
        let is_damaged = matches!(lane.state, LaneState::Lost | LaneState::Corrupt);
        if !is_damaged && lane.waiting.as_deref() != Some(LaneDescription::NO_WORKER) {
            hide(lane.waiting.as_mut());
        }
    }
    if let Some(requests) = &mut deployment.requests {
        hide(requests.reason.as_mut());
        hide(requests.throttled.as_mut());
        if let Some(oldest) = &mut requests.calls.oldest {
            "a hidden host".clone_into(&mut oldest.host);
            oldest.name.clear();
            hide(oldest.last_error.as_mut());
        }
    }
    hide(deployment.expression_failures.as_mut().map(|failures| &mut failures.last_error));
}

fn hide(text: Option<&mut String>) {
    if let Some(text) = text {
        HIDDEN.clone_into(text);
    }
}
