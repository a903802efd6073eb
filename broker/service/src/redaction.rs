//! Removes the topics and deployments that a caller may not see from errors. A request reaches them
//! without naming them: its records are routed to other topics, and other tenants use its topics.
//!
//! The status names all of them, but omits the settings and messages of those that the caller may not manage.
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

/// Replaces a text that may quote a record, a setting or the response of a receiver.
const HIDDEN: &str = "the details require the deploy right";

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

    /// Removes from a status what the right to monitor does not cover, unless the caller could get it with
    /// another request. Names, states and counts remain.
    pub(crate) fn redact_status(&self, status: &mut BrokerStatus) {
        let principal = self.principal;
        if principal.is_administrator() {
            return;
        }
        // Only administrators may list tokens, and see paths.
        status.unreadable_access_keys.clear();
        for corruption in &mut status.corrupt {
            "a file of the log".clone_into(&mut corruption.file);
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

    /// Whether an error must not name a deployment. The topics of a deleted one are unknown.
    pub(crate) fn hides(&self, name: &DeploymentName) -> bool {
        !self.engine.reports().is_visible(self.principal, name)
    }

    /// The text of a wait reason, or a replacement if it names a deployment or topic hidden from the caller.
    pub(crate) fn format_wait_reason(&self, reason: &WaitReason) -> String {
        let is_hidden = match reason.blocked_by() {
            Some(BlockedBy::Binding(binding)) => self.hides(binding),
            Some(BlockedBy::Topic(topic)) => !self.principal.sees(topic),
            Some(BlockedBy::Writer(writer)) if self.hides(writer) => {
                return "a deployment that writes a source, and that this token cannot access; ask an administrator".to_owned();
            }
            Some(BlockedBy::Writer(_)) | None => false,
        };
        match is_hidden {
            true => "its records are routed to a binding or topic that accepts none now, and that this token cannot access; ask an administrator".to_owned(),
            false => self.format_locations(reason),
        }
    }

    /// The text of a wait reason, with paths and URLs only for an administrator.
    pub(crate) fn format_locations(&self, reason: &WaitReason) -> String {
        if self.principal.is_administrator() { reason.to_string() } else { reason.redacted() }
    }

    /// The message that replaces that of an error; None if it names no hidden topic or deployment.
    pub(crate) fn redacted_text(&self, error: &Error) -> Option<String> {
        match error {
            Error::State(StateError::TopicFull { topic, .. } | StateError::QueueFull { topic, .. }) => (!self.principal.sees(topic)).then(|| {
                "topic full: the records are routed to a topic that is full; ask an administrator to raise its limit".to_owned()
            }),
            Error::Catalog(CatalogError::TopicInUse { topic, deployment }) => self.hides(deployment).then(|| {
                format!("topic {topic} is in use by a deployment that this token cannot access; ask an administrator to delete or redeploy it first")
            }),
            Error::Runtime(RuntimeError::RouterNotReady { deployment, .. }) => self.hides(deployment).then(|| {
                "router not ready: a router or binding that this token cannot access is not running; try again later, or ask an administrator".to_owned()
            }),
            Error::Runtime(RuntimeError::RouterRejected { deployment, index, reason, detail }) => {
                // Routers run only on the producer's topic, so a module's own error is meant for it.
                let is_from_module = reason.as_str() == FailureReason::Error.as_str();
                let detail = if is_from_module { detail.as_str() } else { "ask an administrator for details" };
                self.hides(deployment).then(|| {
                    format!("a router or binding rejected record {index}: {reason}: {detail}")
                })
            }
            // These name only what the request names, or what it was authorized for.
Error::Catalog(CatalogError::UnknownTopic(_) | CatalogError::TopicExists(_) | CatalogError::TimersTopic(_) | CatalogError::CorrectionsTopic(_) | CatalogError::UnknownDeployment(_) | CatalogError::UnknownModule(_) | CatalogError::DeploymentRejected(_) | CatalogError::NotAQueue { .. } | CatalogError::QueueLocked(_) | CatalogError::FilterNotReady { .. } | CatalogError::FilterUnusable { .. } | CatalogError::Forbidden { .. } | CatalogError::QuotaExceeded { .. } | CatalogError::ConfirmationRequired(_) | CatalogError::QueueNotEmpty(_) | CatalogError::StartOutOfRange { .. } | CatalogError::InvalidChange(_) | CatalogError::BadExpression(_) | CatalogError::Invalid(_) | CatalogError::OutdatedLookup | CatalogError::Conflict | CatalogError::NoFact(_)) | Error::State(StateError::Catalog(_) | StateError::NoStore | StateError::OtherShard { .. } | StateError::ShardUnavailable { .. } | StateError::NoController | StateError::UnknownPartition { .. } | StateError::Invalid(_) | StateError::OffsetOutOfRange { .. } | StateError::ReadInterrupted | StateError::OutputsPending | StateError::CorrectionsPending(_) | StateError::StateNotReady(_) | StateError::DeliveryMemory | StateError::Backup(_) | StateError::Unreadable { .. } | StateError::Rejected(_) | StateError::DiskFull | StateError::CorruptRange(_) | StateError::StateUnavailable(_) | StateError::Corrupt(_) | StateError::Quarantined(_) | StateError::Unknown | StateError::Panicked(_) | StateError::ShuttingDown | StateError::UnreadableState { .. } | StateError::Log(_) | StateError::Io { .. } | StateError::Secret(_) | StateError::DamagedModule(_) | StateError::StateCompacted(_)) | Error::Runtime(RuntimeError::Catalog(_) | RuntimeError::State(_) | RuntimeError::ModuleRejected(_) | RuntimeError::ConsumerConflict(_) | RuntimeError::FilterFailed { .. }) | Error::History(_) | Error::InvalidParameter(_) | Error::NoCluster | Error::ShardRejected { .. } | Error::NotReplicated(_) | Error::Member(_) | Error::AmbiguousOffset { .. } | Error::UnknownGroup(_) | Error::GroupInUse(_) | Error::NotProcessed { .. } | Error::RecordFailed { .. } | Error::TooManyWaiters(_) | Error::NoWatermark(_) | Error::ResetRejected { .. } | Error::QueueRejected(_) | Error::LettersRejected(_) | Error::TooCostly { .. } | Error::Wasm(_) | Error::Fault(_) => None,
        }
    }
}

/// Removes the settings that may hold credentials or values of records.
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

/// Replaces the messages that may quote a module, an expression or a receiver. Each remains present, so that
/// the deployment has the same problems.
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
