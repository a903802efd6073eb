//! The settings of one version of a deployment, by kind, and their defaults.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    Backoff, DeadLetterRoute, DeploymentName, EventTime, ExchangeRef, FanOutSubscriber,
    FanOutSubscription, HttpGrants, HttpLimits, Idempotency, IdempotencyScope, MisplacedKeys,
    OnFailure, Order, OutputGrant, QueueLifetime, QueueSpec, Rate, RecordConditions,
    RecordSelection, StartPosition, StreamSpec, TopicName, Unrouted, WebhookSettings, World,
};

/// Texts by name that a gateway stores with a deployment, such as the tags of an SQS queue. The engine never reads them.
pub type Annotations = BTreeMap<String, String>;

/// The settings of one version of a deployment. Immutable once deployed. It is serialized as one flat map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeploymentSpec {
    /// Its kind, with the settings that only this kind has.
    #[serde(flatten)]
    pub kind: DeploymentKind,
    /// The topics it reads.
    pub on: Vec<TopicName>,
    /// The topics it may write to.
    pub out: Vec<OutputGrant>,
    /// Passed to the module's `init`. Empty without a module.
    pub config: Vec<(String, String)>,
    /// Its annotations.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub annotations: Annotations,
}

/// What a deployment does with the records of its sources.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "world", rename_all = "lowercase")]
pub enum DeploymentKind {
    /// A module returns a verdict for each record.
    Consumer(ConsumerSpec),
    /// A module routes produced records to additional topics.
    Router {
        /// The policy for records without a route.
        unrouted: Unrouted,
    },
    /// A module selects the records that a subscriber gets.
    Filter,
    /// Leases records to workers.
    Queue(QueueSpec),
    /// Sends records to a URL.
    Webhook {
        /// How records are retried and dead-lettered.
        #[serde(flatten)]
        delivery: DeliverySpec,
        /// Where they are sent, and how they are selected and signed.
        #[serde(flatten)]
        target: WebhookSettings,
        /// How fast they are sent.
        #[serde(flatten)]
        limits: HttpLimits,
    },
    /// Copies the records that match to its output topics.
    Binding {
        /// The records to copy.
        #[serde(flatten)]
        conditions: RecordConditions,
        /// The policy for records that no binding matches.
        unrouted: Unrouted,
        /// The queue that a client has bound with it. Several queues can read its destination.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        queue: Option<DeploymentName>,
        /// The SNS subscription that it implements.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        subscription: Option<Box<FanOutSubscription>>,
    },
}

/// The settings that only a consumer has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerSpec {
    /// How records are retried and dead-lettered.
    #[serde(flatten)]
    pub delivery: DeliverySpec,
    /// The source of a record's idempotency key.
    pub idempotency: Idempotency,
    /// How long an idempotency key stays claimed, in milliseconds.
    pub idempotency_window_ms: u64,
    /// Which records share their claims, both those of the broker and those of the module.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub idempotency_scope: IdempotencyScope,
    /// Where its module may send HTTP requests.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub http: HttpGrants,
    /// How fast those requests are sent.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub http_limits: HttpLimits,
    /// Failed attempts until one of those requests is given up; `None` for [`HttpLimits::ATTEMPTS_DEFAULT`].
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub http_max_attempts: Option<u32>,
    /// How long superseded values of its state are kept for replays, in milliseconds;
    /// `None` for the broker's default.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub state_history_ms: Option<u64>,
    /// Present if its module is a stream module. A deployment cannot gain or lose it.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub stream: Option<Box<StreamSpec>>,
}

/// How a deployment with lanes starts, retries and dead-letters records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliverySpec {
    /// Where the first version starts.
    pub from: StartPosition,
    /// Failed attempts until a record is dead-lettered, at least 1. A queue may have
    /// [`UNLIMITED`](Self::UNLIMITED).
    pub max_attempts: u32,
    /// How long a failed record waits for its next attempt.
    pub backoff: Backoff,
    /// Which records are blocked by a record awaiting retry.
    pub order: Order,
    /// Maximum number of parked records per lane under [`Order::Key`], at least 1, or
    /// [`UNLIMITED`](Self::UNLIMITED).
    pub max_parked: u32,
    /// What happens to a failed record.
    #[serde(flatten)]
    pub on_failure: OnFailure,
}

impl DeliverySpec {
    /// The highest [`max_attempts`](Self::max_attempts), other than `unlimited`.
    pub const ATTEMPTS_MAX: u32 = 10_000;
    /// The value of [`max_attempts`](Self::max_attempts) and [`max_parked`](Self::max_parked) for `unlimited`.
    pub const UNLIMITED: u32 = u32::MAX;

    /// Formats a value of [`max_attempts`](Self::max_attempts) as a number, or as `unlimited`.
    pub fn format_count(max_attempts: u32) -> String {
        match max_attempts {
            Self::UNLIMITED => "unlimited".to_owned(),
            limit => limit.to_string(),
        }
    }

    /// A consumer's defaults.
    pub(super) fn new(dlq: TopicName) -> Self {
        Self {
            from: StartPosition::Latest,
            max_attempts: 5,
            backoff: Backoff::default(),
            order: Order::default(),
            max_parked: Self::UNLIMITED,
            on_failure: OnFailure::DeadLetter { dlq },
        }
    }
}

impl DeploymentSpec {
    /// The defaults of a deployment. It has no sources yet, and a webhook no URL.
    pub fn new(name: &DeploymentName, world: World) -> Self {
        let delivery = DeliverySpec::new(name.dead_letter_topic());
        let kind = match world {
            World::Consumer => DeploymentKind::Consumer(ConsumerSpec {
                delivery,
                idempotency: Idempotency::None,
                idempotency_window_ms: Idempotency::WINDOW_MS,
                idempotency_scope: IdempotencyScope::Topic,
                http: HttpGrants::default(),
                http_limits: HttpLimits::default(),
                http_max_attempts: None,
                state_history_ms: None,
                stream: None,
            }),
            World::Router => DeploymentKind::Router { unrouted: Unrouted::Keep },
            World::Filter => DeploymentKind::Filter,
            World::Queue => DeploymentKind::Queue(QueueSpec::new(name)),
            World::Webhook => DeploymentKind::Webhook {
                delivery: DeliverySpec {
                    order: Order::Key,
                    // Five hours in total, not counting time during which the receiver is down.
                    max_attempts: HttpLimits::ATTEMPTS_DEFAULT,
                    backoff: Backoff::Exponential { first_ms: 1000, max_ms: 3_600_000 },
                    ..delivery
                },
                target: WebhookSettings::default(),
                limits: HttpLimits::default(),
            },
            World::Binding => DeploymentKind::Binding {
                conditions: RecordConditions::default(),
                unrouted: Unrouted::Keep,
                queue: None,
                subscription: None,
            },
        };
        Self {
            on: Vec::new(),
            out: Vec::new(),
            config: Vec::new(),
            kind,
            annotations: Annotations::new(),
        }
    }

    /// The defaults of a stream module with this many lanes; 0 if their number is not known yet.
    pub fn new_stream(name: &DeploymentName, lanes: u32) -> Self {
        let mut spec = Self::new(name, World::Consumer);
        if let Some(consumer) = spec.consumer_mut() {
            consumer.delivery.order = Order::Key;
            consumer.stream = Some(Box::new(StreamSpec {
                lanes,
                timers: name.timers_topic(),
                event_time: EventTime::None,
                grace_ms: 0,
                idle_ms: 0,
                tables: Vec::new(),
                misplaced_keys: MisplacedKeys::default(),
            }));
        }
        spec
    }

    /// The defaults of deployment `name` that has these settings. Its kind and its lanes cannot change.
    #[must_use]
    pub fn defaults(&self, name: &DeploymentName) -> Self {
        match self.stream() {
            Some(stream) => Self::new_stream(name, stream.lanes),
            None => Self::new(name, self.world()),
        }
    }

    /// Takes from the `active` version what a complete specification does not determine: the start
    /// position, the approval of hosts, and the predecessor of a queue.
    pub fn inherit_history(&mut self, active: &Self) {
        if let Some((delivery, active)) = self.delivery_mut().zip(active.delivery()) {
            delivery.from = active.from;
        }
        if let Some(consumer) = self.consumer_mut() {
            consumer.http.has_unapproved_hosts = active.http().has_unapproved_hosts;
        }
        if let Some((queue, active)) = self.queue_mut().zip(active.queue()) {
            queue.predecessor_deleted_ts = active.predecessor_deleted_ts;
        }
    }

    /// The name of its kind.
    pub fn world(&self) -> World {
        match self.kind {
            DeploymentKind::Consumer(_) => World::Consumer,
            DeploymentKind::Router { .. } => World::Router,
            DeploymentKind::Filter => World::Filter,
            DeploymentKind::Queue(_) => World::Queue,
            DeploymentKind::Webhook { .. } => World::Webhook,
            DeploymentKind::Binding { .. } => World::Binding,
        }
    }

    /// The settings of a consumer.
    pub fn consumer(&self) -> Option<&ConsumerSpec> {
        if let DeploymentKind::Consumer(consumer) = &self.kind { Some(consumer) } else { None }
    }

    /// The settings of a consumer.
    pub fn consumer_mut(&mut self) -> Option<&mut ConsumerSpec> {
        if let DeploymentKind::Consumer(consumer) = &mut self.kind { Some(consumer) } else { None }
    }

    /// The settings of a stream module.
    pub fn stream(&self) -> Option<&StreamSpec> {
        self.consumer()?.stream.as_deref()
    }

    /// The settings of a stream module.
    pub fn stream_mut(&mut self) -> Option<&mut StreamSpec> {
        self.consumer_mut()?.stream.as_deref_mut()
    }

    /// The timers topic of a stream module.
    pub fn timers(&self) -> Option<&TopicName> {
        self.stream().map(|stream| &stream.timers)
    }

    /// The tables of a stream module; empty for other kinds.
    pub fn tables(&self) -> &[TopicName] {
        self.stream().map_or(&[], |stream| stream.tables.as_slice())
    }

    /// The topics whose partitions have cursors: its sources, then its timers topic.
    pub fn inputs(&self) -> impl Iterator<Item = &TopicName> {
        self.on.iter().chain(self.timers())
    }

    /// The settings of a queue.
    pub fn queue(&self) -> Option<&QueueSpec> {
        if let DeploymentKind::Queue(queue) = &self.kind { Some(queue) } else { None }
    }

    /// The settings of a queue.
    pub fn queue_mut(&mut self) -> Option<&mut QueueSpec> {
        if let DeploymentKind::Queue(queue) = &mut self.kind { Some(queue) } else { None }
    }

    /// The TTL of a queue, in milliseconds.
    pub fn queue_ttl_ms(&self) -> Option<u64> {
        self.queue()?.ttl_ms
    }

    /// The target of a webhook.
    pub fn webhook(&self) -> Option<&WebhookSettings> {
        if let DeploymentKind::Webhook { target, .. } = &self.kind { Some(target) } else { None }
    }

    /// The SNS subscription that a binding implements.
    pub fn subscription(&self) -> Option<&FanOutSubscription> {
        if let DeploymentKind::Binding { subscription, .. } = &self.kind {
            subscription.as_deref()
        } else {
            None
        }
    }

    /// Whether it is the subscription of a [queue](FanOutSubscription::queues).
    pub fn needs_queue(&self) -> bool {
        self.subscription().is_some_and(|subscription| !subscription.queues.is_empty())
    }

    /// The conditions under which a queue is deleted. Other kinds have none.
    pub fn queue_lifetime(&self) -> QueueLifetime {
        self.queue().map(|queue| queue.lifetime).unwrap_or_default()
    }

    /// The records that a queue or webhook delivers. The other kinds select all.
    pub fn selection(&self) -> RecordSelection {
        if let Some(queue) = self.queue() {
            return queue.selection.clone();
        }
        self.webhook().map_or_else(RecordSelection::default, |target| RecordSelection {
            expression: target.expression.clone(),
            filter: target.filter.clone(),
        })
    }

    /// The delivery settings of a deployment that has lanes.
    pub fn delivery(&self) -> Option<&DeliverySpec> {
        use DeploymentKind::{Binding, Consumer, Filter, Queue, Router, Webhook};
        match &self.kind {
            Consumer(consumer) => Some(&consumer.delivery),
            Queue(QueueSpec { delivery, .. }) | Webhook { delivery, .. } => Some(delivery),
            Router { .. } | Filter | Binding { .. } => None,
        }
    }

    pub(super) fn delivery_mut(&mut self) -> Option<&mut DeliverySpec> {
        use DeploymentKind::{Binding, Consumer, Filter, Queue, Router, Webhook};
        match &mut self.kind {
            Consumer(consumer) => Some(&mut consumer.delivery),
            Queue(QueueSpec { delivery, .. }) | Webhook { delivery, .. } => Some(delivery),
            Router { .. } | Filter | Binding { .. } => None,
        }
    }

    /// The policy of a router or binding for records without a route.
    pub fn unrouted(&self) -> Option<&Unrouted> {
        use DeploymentKind::{Binding, Consumer, Filter, Queue, Router, Webhook};
        match &self.kind {
            Router { unrouted } | Binding { unrouted, .. } => Some(unrouted),
            Consumer(_) | Filter | Queue(_) | Webhook { .. } => None,
        }
    }

    pub(super) fn unrouted_mut(&mut self) -> Option<&mut Unrouted> {
        use DeploymentKind::{Binding, Consumer, Filter, Queue, Router, Webhook};
        match &mut self.kind {
            Router { unrouted } | Binding { unrouted, .. } => Some(unrouted),
            Consumer(_) | Filter | Queue(_) | Webhook { .. } => None,
        }
    }

    /// Where its module may send HTTP requests. Only a consumer's grants can be non-empty.
    pub fn http(&self) -> &HttpGrants {
        static EMPTY: HttpGrants = HttpGrants {
            hosts: Vec::new(),
            allow_private: false,
            secrets: Vec::new(),
            has_unapproved_hosts: false,
        };
        self.consumer().map_or(&EMPTY, |consumer| &consumer.http)
    }

    /// The limits on the requests of a webhook or of a consumer's module. Other kinds have the defaults.
    pub fn http_limits(&self) -> HttpLimits {
        match &self.kind {
            DeploymentKind::Webhook { limits, .. } => *limits,
            DeploymentKind::Consumer(consumer) => consumer.http_limits,
            _ => HttpLimits::default(),
        }
    }

    /// The rate at which a queue or a webhook delivers records.
    pub(super) fn rate_mut(&mut self) -> Option<&mut Option<Rate>> {
        match &mut self.kind {
            DeploymentKind::Queue(queue) => Some(&mut queue.rate),
            DeploymentKind::Webhook { limits, .. } => Some(&mut limits.rate),
            _ => None,
        }
    }

    /// The dead-letter topic of a deployment that has lanes, unless it drops or routes failed records.
    pub fn dlq(&self) -> Option<&TopicName> {
        if let OnFailure::DeadLetter { dlq } = &self.delivery()?.on_failure {
            Some(dlq)
        } else {
            None
        }
    }

    /// Where a queue routes its failed records. It then has no dead-letter topic.
    pub fn dead_letter_route(&self) -> Option<&DeadLetterRoute> {
        if let OnFailure::Route { route } = &self.delivery()?.on_failure {
            Some(route)
        } else {
            None
        }
    }

    /// Whether it is a queue that drops failed records, and so has no dead-letter topic.
    pub fn drops_failed(&self) -> bool {
        self.delivery().is_some_and(|delivery| delivery.on_failure == OnFailure::Drop)
    }

    /// The output topics, without the dead-letter topic.
    pub fn outputs(&self) -> impl Iterator<Item = &TopicName> {
        let alternate = self.unrouted().and_then(Unrouted::alternate);
        self.out.iter().map(|grant| &grant.topic).chain(alternate)
    }

    /// Its sources and output topics. May repeat topics.
    pub fn sources_and_outputs(&self) -> impl Iterator<Item = &TopicName> {
        self.on.iter().chain(self.outputs())
    }

    /// The topics that require the right to deploy: all but its tables. May repeat topics.
    pub fn managed_topics(&self) -> impl Iterator<Item = &TopicName> {
        self.sources_and_outputs().chain(self.dlq()).chain(self.timers())
    }

    /// Every topic that it reads or writes, including its dead-letter topic, its timers topic and its
    /// tables. May repeat topics.
    pub fn topics(&self) -> impl Iterator<Item = &TopicName> {
        self.managed_topics().chain(self.tables())
    }

    /// The topics other than its sources that a shard needs to run it. They may not exist, and may repeat.
    pub fn targets(&self) -> Vec<TopicName> {
        let route = self.dead_letter_route();
        let mut targets: Vec<_> = self.topics().skip(self.on.len()).cloned().collect();
        targets.extend(
            route.and_then(DeadLetterRoute::exchange).into_iter().flat_map(ExchangeRef::candidates),
        );
        targets.extend(route.and_then(|route| route.topic(None)));
        targets
    }

    /// Whether the settings show that keys are claimed across all records, by the broker or by the module. One
    /// shard must then run the deployment.
    pub fn claims_topic_wide(&self) -> bool {
        !self.claims_per_key()
            && self.consumer().is_some_and(|consumer| {
                consumer.idempotency != Idempotency::None
                    || consumer.idempotency_window_ms != Idempotency::WINDOW_MS
            })
    }

    /// Whether the settings show that only records with the same record key can be duplicates.
    pub fn claims_per_key(&self) -> bool {
        self.consumer().is_some_and(|consumer| {
            consumer.idempotency_scope == IdempotencyScope::Key
                || consumer.idempotency == Idempotency::Key
        })
    }

    /// The subscriber of a webhook that sends SNS messages. Other deployments have none.
    pub fn webhook_subscriber(&self) -> Option<&FanOutSubscriber> {
        Some(&self.webhook()?.subscriber.as_ref()?.subscriber)
    }

    /// The settings for display, with the encrypted secrets removed.
    pub fn without_secrets(&self) -> Self {
        let mut spec = self.clone();
        if let DeploymentKind::Webhook { target, .. } = &mut spec.kind {
            target.keys.clear();
            for header in &mut target.secret_headers {
                header.value = None;
            }
        }
        spec
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_is_a_flat_map_of_its_own_settings() {
        for world in World::ALL {
            let spec = DeploymentSpec::new(&"d".parse().unwrap(), world);
            let json = serde_json::to_value(&spec).unwrap();
            assert_eq!(json["world"], world.as_str());
            assert_eq!(json["dlq"] == "d.dlq", world.has_lanes());
            assert_eq!(json["lease_ms"] == 30_000, world == World::Queue);
            assert_eq!(serde_json::from_value::<DeploymentSpec>(json).unwrap(), spec);
            let stored = minicbor_serde::to_vec(&spec).unwrap();
            assert_eq!(minicbor_serde::from_slice::<DeploymentSpec>(&stored).unwrap(), spec);
        }
    }
}
