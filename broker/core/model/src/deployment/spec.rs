//! The settings of one version of a deployment, by kind, and their defaults.
//!
//! A *deployment* is a module (a consumer, router or filter), a queue, a binding or a webhook. Its
//! *sources* are the topics that it reads. Consumers, queues and webhooks have *lanes*: one per
//! source partition, each with a cursor. A *stream module* is a consumer with state per key and
//! timers; its *tables* are topics in which it looks up values. A consumer *claims* the idempotency
//! key of each record that it processes, and skips later records with that key.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    Backoff, DeadLetterRoute, DeploymentName, EventTime, ExchangeRef, FanOutSubscriber,
    FanOutSubscription, HttpGrants, HttpLimits, Idempotency, IdempotencyKeys, IdempotencyScope,
    MisplacedKeys, OnFailure, Order, OutputGrant, QueueLifetime, QueueSpec, Rate, RecordConditions,
    RecordSelection, StartPosition, StreamSpec, TopicName, Unrouted, WebhookSettings, World,
};

/// Named texts that a gateway stores with a deployment, such as the tags of an SQS queue. The
/// engine never reads them.
pub type Annotations = BTreeMap<String, String>;

/// The settings of one version of a deployment, which never change once it is deployed. They are
/// serialized as one flat map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeploymentSpec {
    /// The kind of the deployment, with the settings that only this kind has.
    #[serde(flatten)]
    pub kind: DeploymentKind,
    /// The source topics that the deployment reads.
    pub on: Vec<TopicName>,
    /// The topics that the deployment may write to.
    pub out: Vec<OutputGrant>,
    /// The configuration that is passed to the module's `init`, as pairs of name and value. It is
    /// empty without a module.
    pub config: Vec<(String, String)>,
    /// The named texts that a gateway stores with the deployment.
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
        /// What happens to a record for which the router returns no output.
        unrouted: Unrouted,
    },
    /// A module selects the records that a subscriber gets.
    Filter,
    /// A work queue leases records to workers.
    Queue(QueueSpec),
    /// A webhook sends records to a URL.
    Webhook {
        /// Where the webhook starts, and how it retries and dead-letters records.
        #[serde(flatten)]
        delivery: DeliverySpec,
        /// The URL that the webhook sends to, and how it selects records and signs requests.
        #[serde(flatten)]
        target: WebhookSettings,
        /// The limits on the rate, concurrency and duration of the webhook's requests.
        #[serde(flatten)]
        limits: HttpLimits,
    },
    /// A binding copies the records that match its conditions to its output topics.
    Binding {
        /// The conditions that select the records to copy.
        #[serde(flatten)]
        conditions: RecordConditions,
        /// The policy for records that no binding matches.
        unrouted: Unrouted,
        /// The queue that a client bound with this binding, if any. The destination topic does not
        /// identify it, since several queues can read that topic.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        queue: Option<DeploymentName>,
        /// The SNS subscription that the binding implements, if any.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        subscription: Option<Box<FanOutSubscription>>,
        /// The topic that receives the records for which the conditions cannot be decided. A
        /// binding with an expression that [lacks it](DeploymentSpec::missing_binding_dlq) gets it
        /// with the first such record.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        dlq: Option<TopicName>,
    },
}

/// The settings that only a consumer module has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerSpec {
    /// Where the consumer starts, and how it retries and dead-letters records.
    #[serde(flatten)]
    pub delivery: DeliverySpec,
    /// Where the consumer finds the idempotency key of a record.
    pub idempotency: Idempotency,
    /// How long an idempotency key stays claimed, in milliseconds.
    pub idempotency_window_ms: u64,
    /// Among which records an idempotency key is unique. This applies both to the keys that the
    /// broker claims and to those that the module claims itself.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub idempotency_scope: IdempotencyScope,
    /// Whether the sources share their idempotency keys, if that was chosen. Like the scope, it
    /// also applies to the keys that the module claims itself.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub idempotency_keys: Option<IdempotencyKeys>,
    /// Whether the version has several sources and no such choice, so that its module may claim no
    /// key. The planner sets this.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub needs_idempotency_keys: bool,
    /// With keys per topic, the only source that the deployment had before that choice. Its keys
    /// get no prefix, so that its earlier claims stay valid. The planner sets this.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub unprefixed_source: Option<TopicName>,
    /// The hosts and secrets that the module may use in HTTP requests.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub http: HttpGrants,
    /// The limits on the rate, concurrency and duration of the module's HTTP requests.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub http_limits: HttpLimits,
    /// The number of failed attempts after which the broker gives up on one of the module's HTTP
    /// requests. `None` means [`HttpLimits::ATTEMPTS_DEFAULT`].
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub http_max_attempts: Option<u32>,
    /// How long superseded values of the module's state are kept for replays, in milliseconds, or
    /// `None` for the broker's default.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub state_history_ms: Option<u64>,
    /// The settings of a stream module, or `None` for an ordinary consumer. A later version cannot
    /// switch between the two.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub stream: Option<Box<StreamSpec>>,
}

/// Where a consumer, queue or webhook starts, and how it retries and dead-letters records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliverySpec {
    /// The position at which the deployment starts reading a source that it did not have before.
    pub from: StartPosition,
    /// The number of failed attempts after which a record is dead-lettered, at least 1. A queue may
    /// have [`UNLIMITED`](Self::UNLIMITED).
    pub max_attempts: u32,
    /// How long a record is retried while its module or worker asks for that, in milliseconds.
    /// Those attempts do not count toward `max_attempts`, unless this is 0 or `None`. It is `None`
    /// for a webhook, and for a deployment from before format 32.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub retry_for_ms: Option<u64>,
    /// How long a failed record waits for its next attempt.
    pub backoff: Backoff,
    /// Which later records wait while a failed record awaits its retry.
    pub order: Order,
    /// The maximum number of *parked* records per lane under [`Order::Key`]: those that await a
    /// retry, or wait behind one. It is at least 1, or [`UNLIMITED`](Self::UNLIMITED).
    pub max_parked: u32,
    /// What happens to a record that is rejected, or whose last attempt fails.
    #[serde(flatten)]
    pub on_failure: OnFailure,
}

impl DeliverySpec {
    /// The highest value of [`max_attempts`](Self::max_attempts), other than
    /// [`UNLIMITED`](Self::UNLIMITED).
    pub const ATTEMPTS_MAX: u32 = 10_000;
    /// The value of [`max_attempts`](Self::max_attempts) and [`max_parked`](Self::max_parked) that
    /// stands for `unlimited`.
    pub const UNLIMITED: u32 = u32::MAX;

    /// Formats a value of [`max_attempts`](Self::max_attempts) as a number, or as `unlimited`.
    pub fn format_count(max_attempts: u32) -> String {
        match max_attempts {
            Self::UNLIMITED => "unlimited".to_owned(),
            limit => limit.to_string(),
        }
    }

    /// Returns the delivery settings that a consumer has by default, with `dlq` as its dead-letter
    /// topic.
    pub(super) fn new(dlq: TopicName) -> Self {
        Self {
            from: StartPosition::Latest,
            max_attempts: 5,
            retry_for_ms: Some(Self::RETRY_FOR_MS_DEFAULT),
            backoff: Backoff::default(),
            order: Order::default(),
            max_parked: Self::UNLIMITED,
            on_failure: OnFailure::DeadLetter { dlq },
        }
    }
}

impl DeploymentSpec {
    /// Returns the default settings for a deployment of this kind named `name`. They have no
    /// sources yet, and for a webhook no URL.
    pub fn new(name: &DeploymentName, world: World) -> Self {
        let delivery = DeliverySpec::new(name.dead_letter_topic());
        let kind = match world {
            World::Consumer => DeploymentKind::Consumer(ConsumerSpec {
                delivery,
                idempotency: Idempotency::None,
                idempotency_window_ms: Idempotency::WINDOW_MS,
                idempotency_scope: IdempotencyScope::Topic,
                idempotency_keys: None,
                needs_idempotency_keys: false,
                unprefixed_source: None,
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
                    retry_for_ms: None,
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
                dlq: None,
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

    /// Returns the default settings for the stream module `name` with this many `lanes`. Pass 0 if
    /// their number is not known yet.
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

    /// Returns the default settings for the deployment `name` that currently has these settings.
    /// They keep its kind and its number of lanes, which cannot change.
    #[must_use]
    pub fn defaults(&self, name: &DeploymentName) -> Self {
        match self.stream() {
            Some(stream) => Self::new_stream(name, stream.lanes),
            None => Self::new(name, self.world()),
        }
    }

    /// Copies from the `active` version the values that a deploy keeps even if it replaces all
    /// settings: the start position unless `from` replaces it, whether an administrator has
    /// approved the HTTP hosts, and for a queue, when an earlier queue on its topic was deleted.
    pub fn inherit_history(&mut self, active: &Self, from: Option<StartPosition>) {
        if let Some((delivery, active)) = self.delivery_mut().zip(active.delivery()) {
            delivery.from = from.unwrap_or(active.from);
        }
        if let Some(consumer) = self.consumer_mut() {
            consumer.http.has_unapproved_hosts = active.http().has_unapproved_hosts;
        }
        if let Some((queue, active)) = self.queue_mut().zip(active.queue()) {
            queue.predecessor_deleted_ts = active.predecessor_deleted_ts;
        }
        // A binding that no longer has an expression may still have dead letters to redrive.
        if let DeploymentKind::Binding { dlq: dlq @ None, .. } = &mut self.kind {
            *dlq = active.dlq().cloned();
        }
    }

    /// Returns the kind of the deployment, without its settings.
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

    /// Returns the consumer settings, or `None` if the deployment is not a consumer.
    pub fn consumer(&self) -> Option<&ConsumerSpec> {
        if let DeploymentKind::Consumer(consumer) = &self.kind { Some(consumer) } else { None }
    }

    /// Returns the consumer settings for modification, or `None` if the deployment is not a
    /// consumer.
    pub fn consumer_mut(&mut self) -> Option<&mut ConsumerSpec> {
        if let DeploymentKind::Consumer(consumer) = &mut self.kind { Some(consumer) } else { None }
    }

    /// Returns the stream settings, or `None` if the deployment is not a stream module.
    pub fn stream(&self) -> Option<&StreamSpec> {
        self.consumer()?.stream.as_deref()
    }

    /// Returns the stream settings for modification, or `None` if the deployment is not a stream
    /// module.
    pub fn stream_mut(&mut self) -> Option<&mut StreamSpec> {
        self.consumer_mut()?.stream.as_deref_mut()
    }

    /// Returns the topic in which a stream module records its fired timers, or `None` for other
    /// deployments.
    pub fn timers(&self) -> Option<&TopicName> {
        self.stream().map(|stream| &stream.timers)
    }

    /// Returns the topics that a stream module reads as tables. Other deployments have none.
    pub fn tables(&self) -> &[TopicName] {
        self.stream().map_or(&[], |stream| stream.tables.as_slice())
    }

    /// Iterates over the topics whose partitions the deployment has cursors on: its sources, then
    /// its timers topic.
    pub fn inputs(&self) -> impl Iterator<Item = &TopicName> {
        self.on.iter().chain(self.timers())
    }

    /// Iterates over the sources that the `active` version lacks. Without one, those are all.
    pub fn added_sources(&self, active: Option<&Self>) -> impl Iterator<Item = &TopicName> {
        self.on.iter().filter(move |source| active.is_none_or(|active| !active.on.contains(source)))
    }

    /// Returns the queue settings, or `None` if the deployment is not a queue.
    pub fn queue(&self) -> Option<&QueueSpec> {
        if let DeploymentKind::Queue(queue) = &self.kind { Some(queue) } else { None }
    }

    /// Returns the queue settings for modification, or `None` if the deployment is not a queue.
    pub fn queue_mut(&mut self) -> Option<&mut QueueSpec> {
        if let DeploymentKind::Queue(queue) = &mut self.kind { Some(queue) } else { None }
    }

    /// Returns the TTL that a queue sets for its records, in milliseconds, or `None` if it has none
    /// or the deployment is not a queue.
    pub fn queue_ttl_ms(&self) -> Option<u64> {
        self.queue()?.ttl_ms
    }

    /// Returns the URL and the request settings of a webhook, or `None` if the deployment is not a
    /// webhook.
    pub fn webhook(&self) -> Option<&WebhookSettings> {
        if let DeploymentKind::Webhook { target, .. } = &self.kind { Some(target) } else { None }
    }

    /// Returns the SNS subscription that the deployment implements, if it is such a binding.
    pub fn subscription(&self) -> Option<&FanOutSubscription> {
        if let DeploymentKind::Binding { subscription, .. } = &self.kind {
            subscription.as_deref()
        } else {
            None
        }
    }

    /// Returns whether the deployment is the binding of an SNS subscription that delivers to a
    /// [queue](FanOutSubscription::queues).
    pub fn needs_queue(&self) -> bool {
        self.subscription().is_some_and(|subscription| !subscription.queues.is_empty())
    }

    /// Returns the conditions under which the broker deletes a queue. Other deployments have none.
    pub fn queue_lifetime(&self) -> QueueLifetime {
        self.queue().map(|queue| queue.lifetime).unwrap_or_default()
    }

    /// Returns the selection of the records that a queue or webhook delivers. For other
    /// deployments, it selects all records.
    pub fn selection(&self) -> RecordSelection {
        match &self.kind {
            DeploymentKind::Queue(queue) => queue.selection.clone(),
            DeploymentKind::Webhook { target, .. } => RecordSelection {
                expression: target.expression.clone(),
                filter: target.filter.clone(),
            },
            _ => RecordSelection::default(),
        }
    }

    /// Returns the start and retry settings of a consumer, queue or webhook, or `None` for other
    /// deployments.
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

    /// Returns what a router or binding does with the records that it sends nowhere, or `None` for
    /// other deployments.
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

    /// Returns the hosts and secrets that a consumer's module may use in HTTP requests. They are
    /// empty for other deployments.
    pub fn http(&self) -> &HttpGrants {
        static EMPTY: HttpGrants = HttpGrants::NONE;
        self.consumer().map_or(&EMPTY, |consumer| &consumer.http)
    }

    /// Returns the limits on the HTTP requests of a webhook or of a consumer's module. Other
    /// deployments have the defaults.
    pub fn http_limits(&self) -> HttpLimits {
        match &self.kind {
            DeploymentKind::Webhook { limits, .. } => *limits,
            DeploymentKind::Consumer(consumer) => consumer.http_limits,
            _ => HttpLimits::default(),
        }
    }

    /// Returns the rate limit of a queue or a webhook for modification, or `None` for other
    /// deployments. The inner `None` means no limit.
    pub(super) fn rate_mut(&mut self) -> Option<&mut Option<Rate>> {
        match &mut self.kind {
            DeploymentKind::Queue(queue) => Some(&mut queue.rate),
            DeploymentKind::Webhook { limits, .. } => Some(&mut limits.rate),
            _ => None,
        }
    }

    /// Returns the dead-letter topic that the binding `name` gets by default, if it has none yet but
    /// needs one for its expression. The expressions of other protocols can always be decided.
    pub fn missing_binding_dlq(&self, name: &DeploymentName) -> Option<TopicName> {
        let DeploymentKind::Binding { conditions, dlq: None, .. } = &self.kind else { return None };
        if conditions.expression.is_none() || crate::ForeignName::is_generated(name) {
            return None;
        }
        let dlq = name.dead_letter_topic();
        self.sources_and_outputs().all(|topic| *topic != dlq).then_some(dlq)
    }

    pub(super) fn dlq_mut(&mut self) -> Option<&mut TopicName> {
        if self.world() == World::Binding {
            let DeploymentKind::Binding { dlq, .. } = &mut self.kind else { return None };
            return dlq.as_mut();
        }
        match &mut self.delivery_mut()?.on_failure {
            OnFailure::DeadLetter { dlq } => Some(dlq),
            OnFailure::Drop | OnFailure::Route { .. } => None,
        }
    }

    /// Returns the deployment's dead-letter topic. A router and a filter have none, nor has a queue
    /// that drops or routes its failed records, or a binding that needs none.
    pub fn dlq(&self) -> Option<&TopicName> {
        if let DeploymentKind::Binding { dlq, .. } = &self.kind {
            return dlq.as_ref();
        }
        if let OnFailure::DeadLetter { dlq } = &self.delivery()?.on_failure {
            Some(dlq)
        } else {
            None
        }
    }

    /// Returns the route along which a queue publishes its failed records, if it has one. Such a
    /// queue has no dead-letter topic.
    pub fn dead_letter_route(&self) -> Option<&DeadLetterRoute> {
        if let OnFailure::Route { route } = &self.delivery()?.on_failure {
            Some(route)
        } else {
            None
        }
    }

    /// Returns whether the deployment is a queue that drops failed records, and so has no
    /// dead-letter topic.
    pub fn drops_failed(&self) -> bool {
        self.delivery().is_some_and(|delivery| delivery.on_failure == OnFailure::Drop)
    }

    /// Iterates over the output topics, including the alternate topic for unrouted records, but not
    /// the dead-letter topic.
    pub fn outputs(&self) -> impl Iterator<Item = &TopicName> {
        let alternate = self.unrouted().and_then(Unrouted::alternate);
        self.out.iter().map(|grant| &grant.topic).chain(alternate)
    }

    /// Iterates over the deployment's sources and output topics. A topic may appear more than once.
    pub fn sources_and_outputs(&self) -> impl Iterator<Item = &TopicName> {
        self.on.iter().chain(self.outputs())
    }

    /// Iterates over the topics on which deploying requires the right `deploy`: all of the
    /// deployment's topics except its tables. A topic may appear more than once.
    pub fn managed_topics(&self) -> impl Iterator<Item = &TopicName> {
        self.sources_and_outputs().chain(self.dlq()).chain(self.timers())
    }

    /// Iterates over every topic that the deployment reads or writes: its sources first, then its
    /// outputs, dead-letter topic, timers topic and tables. A topic may appear more than once.
    pub fn topics(&self) -> impl Iterator<Item = &TopicName> {
        self.managed_topics().chain(self.tables())
    }

    /// Returns the topics other than the sources that a shard needs in order to run the deployment,
    /// including those that its dead-letter route may lead to. They may not exist, and may appear
    /// more than once.
    pub fn targets(&self) -> Vec<TopicName> {
        let mut targets: Vec<_> = self.topics().skip(self.on.len()).cloned().collect();
        if let Some(route) = self.dead_letter_route() {
            targets.extend(route.exchange().into_iter().flat_map(ExchangeRef::candidates));
            targets.extend(route.topic(None));
        }
        targets
    }

    /// Returns whether the settings show that a consumer claims idempotency keys across all of its
    /// records, rather than per record key, so that one shard must run it. A non-default
    /// `idempotency_window_ms` counts as a sign that the module's code claims keys itself.
    pub fn claims_topic_wide(&self) -> bool {
        !self.claims_per_key()
            && self.consumer().is_some_and(|consumer| {
                consumer.idempotency != Idempotency::None
                    || consumer.idempotency_window_ms != Idempotency::WINDOW_MS
            })
    }

    /// Returns whether the settings show that only records with the same record key can be
    /// duplicates for a consumer.
    pub fn claims_per_key(&self) -> bool {
        self.consumer().is_some_and(|consumer| {
            consumer.idempotency_scope == IdempotencyScope::Key
                || consumer.idempotency == Idempotency::Key
        })
    }

    /// Returns the SNS subscriber of a webhook that delivers an HTTP subscription, or `None` for
    /// other deployments.
    pub fn webhook_subscriber(&self) -> Option<&FanOutSubscriber> {
        Some(&self.webhook()?.subscriber.as_ref()?.subscriber)
    }

    /// Returns a copy for display, without a webhook's encrypted signing keys and header values.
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
