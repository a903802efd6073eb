//! The stored and JSON form of a [`DeploymentSpec`]: one flat map, in which the settings that do not
//! apply to the deployment's kind have their defaults.

use serde::{Deserialize, Serialize};

use crate::{
    Backoff, ConsumerSpec, DeliverySpec, DeploymentKind, DeploymentName, DeploymentSpec,
    FailureAction, HttpGrants, Idempotency, InapplicableSetting, Order, OutputGrant,
    RecordConditions, RecordSelection, StartPosition, StreamSpec, TopicName, Unrouted,
    WebhookSettings, World,
};

#[derive(Serialize, Deserialize)]
pub(super) struct StoredSpec {
    world: World,
    on: Vec<TopicName>,
    out: Vec<OutputGrant>,
    config: Vec<(String, String)>,
    from: StartPosition,
    max_attempts: u32,
    backoff: Backoff,
    order: Order,
    max_parked: u32,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    on_failure: FailureAction,
    dlq: TopicName,
    idempotency: Idempotency,
    idempotency_window_ms: u64,
    unrouted: Unrouted,
    #[serde(default, skip_serializing_if = "HttpGrants::is_empty")]
    http: HttpGrants,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    built_in: Option<BuiltIn>,
    /// The selection of a queue. That of a webhook is in `built_in`.
    #[serde(default, rename = "where", skip_serializing_if = "Option::is_none")]
    expression: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    filter: Option<DeploymentName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    state_history_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stream: Option<Box<StreamSpec>>,
}

/// The settings of a deployment without a module, as they are stored and sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BuiltIn {
    /// Those of a queue.
    Queue {
        /// The default lease duration, in milliseconds.
        lease_ms: u64,
    },
    /// Those of a binding.
    Binding(RecordConditions),
    /// Those of a webhook.
    Webhook(Box<WebhookSettings>),
}

impl From<DeploymentSpec> for StoredSpec {
    fn from(mut spec: DeploymentSpec) -> Self {
        let RecordSelection { expression, filter } =
            spec.queue_selection_mut().map(std::mem::take).unwrap_or_default();
        let unused = || DeliverySpec::new(spec.placeholder_dlq.clone());
        let DeliverySpec { from, max_attempts, backoff, order, max_parked, on_failure, dlq } =
            spec.delivery().cloned().unwrap_or_else(unused);
        let consumer = spec.consumer();
        Self {
            world: spec.world(),
            from,
            max_attempts,
            backoff,
            order,
            max_parked,
            on_failure,
            dlq,
            idempotency: consumer.map(|consumer| consumer.idempotency.clone()).unwrap_or_default(),
            idempotency_window_ms: consumer
                .map_or(Idempotency::WINDOW_MS, |consumer| consumer.idempotency_window_ms),
            unrouted: spec.unrouted().cloned().unwrap_or_default(),
            http: spec.http().clone(),
            state_history_ms: consumer.and_then(|consumer| consumer.state_history_ms),
            stream: consumer.and_then(|consumer| consumer.stream.clone()),
            built_in: match spec.kind {
                DeploymentKind::Queue { lease_ms, .. } => Some(BuiltIn::Queue { lease_ms }),
                DeploymentKind::Webhook { target, .. } => Some(BuiltIn::Webhook(target.into())),
                DeploymentKind::Binding { conditions, .. } => Some(BuiltIn::Binding(conditions)),
                DeploymentKind::Consumer(_)
                | DeploymentKind::Router { .. }
                | DeploymentKind::Filter => None,
            },
            expression,
            filter,
            on: spec.on,
            out: spec.out,
            config: spec.config,
        }
    }
}

impl TryFrom<StoredSpec> for DeploymentSpec {
    type Error = InapplicableSetting;

    fn try_from(stored: StoredSpec) -> Result<Self, InapplicableSetting> {
        let StoredSpec { from, max_attempts, backoff, order, max_parked, on_failure, dlq, .. } =
            stored;
        let StoredSpec { idempotency, idempotency_window_ms, http, unrouted, .. } = stored;
        let placeholder_dlq = dlq.clone();
        let delivery =
            DeliverySpec { from, max_attempts, backoff, order, max_parked, on_failure, dlq };
        let kind = match (stored.world, stored.built_in) {
            (World::Consumer, None) => DeploymentKind::Consumer(ConsumerSpec {
                delivery,
                idempotency,
                idempotency_window_ms,
                http,
                state_history_ms: stored.state_history_ms,
                stream: stored.stream,
            }),
            (World::Router, None) => DeploymentKind::Router { unrouted },
            (World::Filter, None) => DeploymentKind::Filter,
            (World::Queue, Some(BuiltIn::Queue { lease_ms })) => {
                let selection =
                    RecordSelection { expression: stored.expression, filter: stored.filter };
                DeploymentKind::Queue { delivery, lease_ms, selection }
            }
            (World::Webhook, Some(BuiltIn::Webhook(target))) => {
                DeploymentKind::Webhook { delivery, target: *target }
            }
            (World::Binding, Some(BuiltIn::Binding(conditions))) => {
                DeploymentKind::Binding { conditions, unrouted }
            }
            (world, _) => return Err(InapplicableSetting::BuiltIn(world)),
        };
        Ok(Self { on: stored.on, out: stored.out, config: stored.config, kind, placeholder_dlq })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn defaults(world: World) -> DeploymentSpec {
        DeploymentSpec::new(&"d".parse().unwrap(), world)
    }

    #[test]
    fn every_kind_round_trips() {
        for world in World::ALL {
            let stored = serde_json::to_value(defaults(world)).unwrap();
            let read: DeploymentSpec = serde_json::from_value(stored.clone()).unwrap();
            assert_eq!(read, defaults(world));
            assert_eq!(serde_json::to_value(read).unwrap(), stored);
        }
    }

    #[test]
    fn settings_of_other_kinds_are_stored_with_their_defaults() {
        let mut consumer = serde_json::to_value(defaults(World::Consumer)).unwrap();
        assert_eq!((&consumer["dlq"], &consumer["unrouted"]), (&json!("d.dlq"), &json!("keep")));
        consumer["world"] = json!("filter");
        assert_eq!(serde_json::to_value(defaults(World::Filter)).unwrap(), consumer);
    }

    #[test]
    fn built_in_settings_of_another_kind_are_rejected() {
        let mut stored = serde_json::to_value(defaults(World::Queue)).unwrap();
        stored["world"] = json!("webhook");
        assert!(serde_json::from_value::<DeploymentSpec>(stored).is_err());
    }
}
