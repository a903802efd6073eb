//! The settings of one version of a deployment, by kind, and their defaults.

use serde::{Deserialize, Serialize};

use super::stored::StoredSpec;
use crate::limits::PARKED_RECORDS_MAX;
use crate::{
    Backoff, DeploymentName, EventTime, FailureAction, HttpGrants, Idempotency, MisplacedKeys,
    Order, OutputGrant, RecordConditions, RecordSelection, StartPosition, StreamSpec, Timestamp,
    TopicName, Unrouted, WebhookSettings, World,
};

/// The settings of one version of a deployment. Immutable once deployed.
#[derive(Debug, Clone, Eq, Serialize, Deserialize)]
#[serde(try_from = "StoredSpec", into = "StoredSpec")]
pub struct DeploymentSpec {
    /// The topics it reads.
    pub on: Vec<TopicName>,
    /// The topics it may write to.
    pub out: Vec<OutputGrant>,
    /// Passed to the module's `init`. A queue keeps its SQS attributes here.
    pub config: Vec<(String, String)>,
    /// Its kind, with the settings that only this kind has.
    pub kind: DeploymentKind,
    /// The stored form names a dead-letter topic even for the kinds that have none.
    pub(super) placeholder_dlq: TopicName,
}

/// What a deployment does with the records of its sources.
#[derive(Debug, Clone, PartialEq, Eq)]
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
    Queue {
        /// How records are retried and dead-lettered.
        delivery: DeliverySpec,
        /// The default lease duration, in milliseconds.
        lease_ms: u64,
        /// The records to deliver.
        selection: RecordSelection,
    },
    /// Sends records to a URL.
    Webhook {
        /// How records are retried and dead-lettered.
        delivery: DeliverySpec,
        /// Where they are sent, and how they are selected and signed.
        target: WebhookSettings,
    },
    /// Copies the records that match to its output topics.
    Binding {
        /// The records to copy.
        conditions: RecordConditions,
        /// The policy for records that no binding matches.
        unrouted: Unrouted,
    },
}

/// The conditions under which the broker deletes a queue. Any one of them suffices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct QueueLifetime {
    /// The handle with this ID was dropped.
    pub holder: Option<u64>,
    /// It has had a session, and has none left.
    pub auto_delete: bool,
    /// It has had no session or poll for this many milliseconds.
    pub expires_ms: Option<u64>,
}

impl QueueLifetime {
    /// Whether it has any condition.
    pub fn is_limited(self) -> bool {
        self != Self::default()
    }

    /// Whether the queue ends with a connection.
    pub fn is_temporary(self) -> bool {
        self.holder.is_some() || self.auto_delete
    }
}

/// The settings that only a consumer has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerSpec {
    /// How records are retried and dead-lettered.
    pub delivery: DeliverySpec,
    /// The source of a record's idempotency key.
    pub idempotency: Idempotency,
    /// How long an idempotency key stays claimed, in milliseconds.
    pub idempotency_window_ms: u64,
    /// Where its module may send HTTP requests.
    pub http: HttpGrants,
    /// How long superseded values of its state are kept for replays and rebuilds, in milliseconds;
    /// `None` for the broker's default.
    pub state_history_ms: Option<u64>,
    /// Present if its module is a stream module. A deployment cannot gain or lose it.
    pub stream: Option<Box<StreamSpec>>,
}

/// How a deployment with lanes starts, retries and dead-letters records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeliverySpec {
    /// Where the first version starts.
    pub from: StartPosition,
    /// Failed attempts until a record is dead-lettered, at least 1. A queue may have
    /// [`UNLIMITED_ATTEMPTS`](Self::UNLIMITED_ATTEMPTS).
    pub max_attempts: u32,
    /// How long a failed record waits for its next attempt.
    pub backoff: Backoff,
    /// Which records are blocked by a record awaiting retry.
    pub order: Order,
    /// Maximum number of parked records per lane under [`Order::Key`], at least 1.
    pub max_parked: u32,
    /// Whether a failed record is dead-lettered or dropped.
    pub on_failure: FailureAction,
    /// The dead-letter topic, unless failed records are dropped; see [`DeploymentSpec::dlq`].
    pub dlq: TopicName,
}

impl DeliverySpec {
    /// The default of [`max_parked`](Self::max_parked).
    pub const MAX_PARKED: u32 = 10_000;
    /// The highest [`max_attempts`](Self::max_attempts), other than `unlimited`.
    pub const ATTEMPTS_MAX: u32 = 10_000;
    /// The value of [`max_attempts`](Self::max_attempts) for `unlimited`.
    pub const UNLIMITED_ATTEMPTS: u32 = u32::MAX;

    /// Formats a value of [`max_attempts`](Self::max_attempts) as a number, or as `unlimited`.
    pub fn format_attempts(max_attempts: u32) -> String {
        match max_attempts {
            Self::UNLIMITED_ATTEMPTS => "unlimited".to_owned(),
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
            max_parked: Self::MAX_PARKED,
            on_failure: FailureAction::default(),
            dlq,
        }
    }
}

impl DeploymentSpec {
    /// The [`config`](Self::config) entry with a queue's delay, in milliseconds.
    pub const QUEUE_DELAY: &str = "queue.delay-ms";
    /// The [`config`](Self::config) entry with the time after which the records of a queue expire, in
    /// milliseconds from their append. With 0, only a session that is already open can get them.
    pub const QUEUE_TTL: &str = "queue.ttl-ms";
    /// The [`config`](Self::config) entry with the time after which a queue without sessions or polls is
    /// deleted, in milliseconds.
    pub const QUEUE_EXPIRES: &str = "queue.expires-ms";
    /// The [`config`](Self::config) entry that is `true` if a queue is deleted after its last session.
    pub const QUEUE_AUTO_DELETE: &str = "queue.auto-delete";
    /// The [`config`](Self::config) entry with the ID of the handle with which a queue is deleted. Only the
    /// broker sets it.
    pub const QUEUE_HOLDER: &str = "queue.holder";
    /// The [`config`](Self::config) entry with the time at which an earlier SQS queue on the same topic
    /// was deleted, in milliseconds since 1970. The queue drops the delayed messages of that one.
    pub const QUEUE_PREDECESSOR_DELETED: &str = "queue.predecessor-deleted-ts";
    /// The [`config`](Self::config) entry with the name under which an AMQP client has declared a queue.
    pub const QUEUE_DECLARED_NAME: &str = "amqp.name";
    /// The [`config`](Self::config) entry that is `true` if an AMQP client has declared a queue as durable.
    pub const QUEUE_DECLARED_DURABLE: &str = "amqp.durable";
    /// The [`config`](Self::config) entry of an AMQP client's binding with the name that the client gave as its
    /// destination.
    pub const BINDING_DECLARED_DESTINATION: &str = "amqp.destination";
    /// The [`config`](Self::config) entry with the JSON of a [`QueuePolicy`](crate::QueuePolicy). To the SNS
    /// topics that it does not allow, the queue counts as [missing](Self::BINDING_WITHOUT_QUEUE).
    pub const QUEUE_POLICY: &str = "sqs.Policy";
    /// The [`config`](Self::config) entry that identifies the topic that the SQS API created for a queue.
    pub const QUEUE_OWN_TOPIC: &str = "sqs.own-topic";
    /// The [`config`](Self::config) entries in which the SQS API keeps a queue's history. They are not
    /// settings, and mean nothing to another broker.
    pub const QUEUE_HISTORY: [&str; 3] =
        [Self::QUEUE_OWN_TOPIC, "sqs.predecessor-deleted-ts", Self::QUEUE_PREDECESSOR_DELETED];

    /// The [`config`](Self::config) entry with a text of at most 1,024 bytes that a binding with one source
    /// puts in the header [`MARK`](crate::Header::MARK) of its copies. No client can set that header, and the
    /// broker adds the source's name, so it proves where a copy comes from. The binding makes its own copy
    /// even if others lead to the same topic. If its conditions need too much work, the copy goes to its
    /// [second output](Self::BINDING_WITHOUT_QUEUE), or the record is rejected if that has no queue.
    pub const BINDING_MARK: &str = "binding.mark";
    /// The [`config`](Self::config) entry of a binding that copies to its first output only while a queue reads
    /// that. Until then it copies to the topic in this entry, which must be its second output and have a queue
    /// too, or nowhere if the entry is empty. A topic of another shard counts as having a queue, unless
    /// [`BINDING_QUEUES`](Self::BINDING_QUEUES) names one that does not exist.
    pub const BINDING_WITHOUT_QUEUE: &str = "binding.without-queue";
    /// The [`config`](Self::config) entry in which the binding of an SNS subscription has its other settings, as
    /// JSON. They include its [expiry](crate::SnsSubscriber::has_expired).
    pub const BINDING_SNS_SUBSCRIPTION: &str = "sns.subscription";
    /// The [`config`](Self::config) entry of a binding that [needs a queue](Self::BINDING_WITHOUT_QUEUE) with the
    /// queue that each output is for, as `TOPIC=QUEUE` pairs that are separated by spaces.
    pub const BINDING_QUEUES: &str = "binding.queues";
    /// The [`config`](Self::config) entry of a binding that takes only unrouted records, with the plain name of
    /// the exchange that they go to. Its output is one of the
    /// [two topics](crate::DeadLetterRoute::exchange_topics) of that name, and need not exist.
    pub const BINDING_EXCHANGE: &str = "binding.exchange";
    /// The [`config`](Self::config) entry with the other topic of [that exchange](Self::BINDING_EXCHANGE), if the
    /// records may go there too.
    pub const BINDING_SECOND_TOPIC: &str = "binding.second-topic";
    /// The [`config`](Self::config) entry with the [subscriber](crate::SnsSubscriber) of a webhook that sends
    /// SNS messages.
    pub const WEBHOOK_SNS_SUBSCRIBER: &str = "webhook.sns-subscriber";
    /// The [`config`](Self::config) entry with the URL of the SNS API, for the links in those messages.
    pub const WEBHOOK_SNS_URL: &str = "webhook.sns-url";
    /// The [`config`](Self::config) entry with the most requests that a webhook starts per second in a shard.
    pub const WEBHOOK_RATE: &str = "webhook.requests-per-second";

    /// The defaults of a deployment. It has no sources yet, and a webhook no URL.
    pub fn new(name: &DeploymentName, world: World) -> Self {
        let delivery = DeliverySpec::new(name.dead_letter_topic());
        let kind = match world {
            World::Consumer => DeploymentKind::Consumer(ConsumerSpec {
                delivery,
                idempotency: Idempotency::None,
                idempotency_window_ms: Idempotency::WINDOW_MS,
                http: HttpGrants::default(),
                state_history_ms: None,
                stream: None,
            }),
            World::Router => DeploymentKind::Router { unrouted: Unrouted::Keep },
            World::Filter => DeploymentKind::Filter,
            World::Queue => DeploymentKind::Queue {
                delivery: DeliverySpec {
                    from: StartPosition::Earliest,
                    order: Order::None,
                    max_parked: PARKED_RECORDS_MAX as u32,
                    ..delivery
                },
                lease_ms: 30_000,
                selection: RecordSelection::default(),
            },
            World::Webhook => DeploymentKind::Webhook {
                delivery: DeliverySpec {
                    order: Order::Key,
                    // Five hours in total, not counting time during which the receiver is down.
                    max_attempts: 16,
                    backoff: Backoff::Exponential { first_ms: 1000, max_ms: 3_600_000 },
                    ..delivery
                },
                target: WebhookSettings::default(),
            },
            World::Binding => DeploymentKind::Binding {
                conditions: RecordConditions::default(),
                unrouted: Unrouted::Keep,
            },
        };
        let placeholder_dlq = name.dead_letter_topic();
        Self { on: Vec::new(), out: Vec::new(), config: Vec::new(), kind, placeholder_dlq }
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
    /// position, the approval of hosts, and the [history](Self::QUEUE_HISTORY) of a queue.
    pub fn inherit_history(&mut self, active: &Self) {
        self.placeholder_dlq.clone_from(&active.placeholder_dlq);
        if let Some((delivery, active)) = self.delivery_mut().zip(active.delivery()) {
            delivery.from = active.from;
        }
        if let Some(consumer) = self.consumer_mut() {
            consumer.http.has_unapproved_hosts = active.http().has_unapproved_hosts;
        }
        if self.world() == World::Queue {
            let is_history = |name: &str| Self::QUEUE_HISTORY.contains(&name);
            self.config.retain(|(name, _)| !is_history(name));
            self.config.extend(active.config.iter().filter(|(name, _)| is_history(name)).cloned());
        }
    }

    /// The name of its kind.
    pub fn world(&self) -> World {
        match self.kind {
            DeploymentKind::Consumer(_) => World::Consumer,
            DeploymentKind::Router { .. } => World::Router,
            DeploymentKind::Filter => World::Filter,
            DeploymentKind::Queue { .. } => World::Queue,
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

    /// The value of an entry of its [`config`](Self::config).
    pub fn config_entry(&self, key: &str) -> Option<&str> {
        self.config.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    /// The target of a webhook.
    pub fn webhook(&self) -> Option<&WebhookSettings> {
        if let DeploymentKind::Webhook { target, .. } = &self.kind { Some(target) } else { None }
    }

    /// How long after its append a queue first delivers a record, in milliseconds; 0 for other kinds.
    pub fn queue_delay_ms(&self) -> u64 {
        self.queue_number(Self::QUEUE_DELAY).unwrap_or(0)
    }

    /// The `DelaySeconds` of an SQS queue, in milliseconds; 0 for other kinds. `SendMessage` applies it before
    /// the append, and the queue applies it to the messages of SNS and AMQP.
    pub fn queue_default_delay_ms(&self) -> u64 {
        self.queue_number("sqs.DelaySeconds").unwrap_or(0).saturating_mul(1000)
    }

    /// The `MaximumMessageSize` of an SQS queue, in bytes, if it is set; `None` for other kinds.
    pub fn queue_message_bytes_max(&self) -> Option<u64> {
        self.queue_number("sqs.MaximumMessageSize")
    }

    /// Whether this is a FIFO queue whose `DeduplicationScope` in SQS is the message group.
    pub fn deduplicates_per_group(&self) -> bool {
        self.world() == World::Queue
            && self.config_entry("sqs.DeduplicationScope") == Some("messageGroup")
    }

    /// The value of [`QUEUE_TTL`](Self::QUEUE_TTL); `None` for other kinds.
    pub fn queue_ttl_ms(&self) -> Option<u64> {
        self.queue_number(Self::QUEUE_TTL)
    }

    /// The value of [`QUEUE_POLICY`](Self::QUEUE_POLICY); `None` for other kinds.
    pub fn queue_policy(&self) -> Option<&str> {
        let is_queue = matches!(self.kind, DeploymentKind::Queue { .. });
        self.config_entry(Self::QUEUE_POLICY).filter(|_| is_queue)
    }

    /// Whether this is a binding with the entry [`BINDING_WITHOUT_QUEUE`](Self::BINDING_WITHOUT_QUEUE).
    pub fn needs_queue(&self) -> bool {
        matches!(self.kind, DeploymentKind::Binding { .. })
            && self.config_entry(Self::BINDING_WITHOUT_QUEUE).is_some()
    }

    /// The value of [`QUEUE_PREDECESSOR_DELETED`](Self::QUEUE_PREDECESSOR_DELETED); `None` for other kinds.
    pub fn queue_predecessor_deleted_ts(&self) -> Option<Timestamp> {
        self.queue_number(Self::QUEUE_PREDECESSOR_DELETED).map(Timestamp)
    }

    /// The topic ID in [`QUEUE_OWN_TOPIC`](Self::QUEUE_OWN_TOPIC); `None` for other kinds.
    pub fn queue_own_topic_id(&self) -> Option<u64> {
        self.queue_number(Self::QUEUE_OWN_TOPIC)
    }

    /// Whether this is a queue with the entry [`QUEUE_DECLARED_NAME`](Self::QUEUE_DECLARED_NAME).
    pub fn is_declared_queue(&self) -> bool {
        self.world() == World::Queue && self.config_entry(Self::QUEUE_DECLARED_NAME).is_some()
    }

    /// Whether a client has declared it as [durable](Self::QUEUE_DECLARED_DURABLE). Such a queue does not
    /// auto-delete when it loses its sessions in a restart or failover.
    pub fn is_declared_durable(&self) -> bool {
        self.config_entry(Self::QUEUE_DECLARED_DURABLE) == Some("true")
    }

    /// The conditions under which a queue is deleted. Other kinds have none.
    pub fn queue_lifetime(&self) -> QueueLifetime {
        let is_set =
            |(name, value): &(String, String)| name == Self::QUEUE_AUTO_DELETE && value == "true";
        QueueLifetime {
            holder: self.queue_number(Self::QUEUE_HOLDER),
            auto_delete: self.world() == World::Queue && self.config.iter().any(is_set),
            expires_ms: self.queue_number(Self::QUEUE_EXPIRES),
        }
    }

    fn queue_number(&self, key: &str) -> Option<u64> {
        let entry = self.config.iter().find(|(name, _)| name == key);
        let entry = entry.filter(|_| self.world() == World::Queue);
        entry.and_then(|(_, ms)| ms.parse().ok())
    }

    /// The records that a queue or webhook delivers. The other kinds select all.
    pub fn selection(&self) -> RecordSelection {
        if let DeploymentKind::Queue { selection, .. } = &self.kind {
            return selection.clone();
        }
        self.webhook().map_or_else(RecordSelection::default, |target| RecordSelection {
            expression: target.expression.clone(),
            filter: target.filter.clone(),
        })
    }

    pub(super) fn queue_selection_mut(&mut self) -> Option<&mut RecordSelection> {
        if let DeploymentKind::Queue { selection, .. } = &mut self.kind {
            Some(selection)
        } else {
            None
        }
    }

    /// The delivery settings of a deployment that has lanes.
    pub fn delivery(&self) -> Option<&DeliverySpec> {
        use DeploymentKind::{Binding, Consumer, Filter, Queue, Router, Webhook};
        match &self.kind {
            Consumer(consumer) => Some(&consumer.delivery),
            Queue { delivery, .. } | Webhook { delivery, .. } => Some(delivery),
            Router { .. } | Filter | Binding { .. } => None,
        }
    }

    pub(super) fn delivery_mut(&mut self) -> Option<&mut DeliverySpec> {
        use DeploymentKind::{Binding, Consumer, Filter, Queue, Router, Webhook};
        match &mut self.kind {
            Consumer(consumer) => Some(&mut consumer.delivery),
            Queue { delivery, .. } | Webhook { delivery, .. } => Some(delivery),
            Router { .. } | Filter | Binding { .. } => None,
        }
    }

    pub(super) fn queue_delivery_mut(&mut self) -> Option<&mut DeliverySpec> {
        let is_queue = self.world() == World::Queue;
        self.delivery_mut().filter(|_| is_queue)
    }

    /// The policy of a router or binding for records without a route.
    pub fn unrouted(&self) -> Option<&Unrouted> {
        use DeploymentKind::{Binding, Consumer, Filter, Queue, Router, Webhook};
        match &self.kind {
            Router { unrouted } | Binding { unrouted, .. } => Some(unrouted),
            Consumer(_) | Filter | Queue { .. } | Webhook { .. } => None,
        }
    }

    pub(super) fn unrouted_mut(&mut self) -> Option<&mut Unrouted> {
        use DeploymentKind::{Binding, Consumer, Filter, Queue, Router, Webhook};
        match &mut self.kind {
            Router { unrouted } | Binding { unrouted, .. } => Some(unrouted),
            Consumer(_) | Filter | Queue { .. } | Webhook { .. } => None,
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

    /// The dead-letter topic of a deployment that has lanes, unless it drops or routes failed records.
    pub fn dlq(&self) -> Option<&TopicName> {
        let is_used = !self.drops_failed() && self.dead_letter_route().is_none();
        self.delivery().filter(|_| is_used).map(|delivery| &delivery.dlq)
    }

    /// Whether it is a queue that drops failed records, and so has no dead-letter topic.
    pub fn drops_failed(&self) -> bool {
        self.delivery().is_some_and(|delivery| delivery.on_failure == FailureAction::Drop)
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
        let exchange = route.as_ref().and_then(|route| route.exchange.as_deref());
        let exchange = exchange.or_else(|| self.config_entry(Self::BINDING_EXCHANGE));
        let mut targets: Vec<_> = self.topics().skip(self.on.len()).cloned().collect();
        targets.extend(
            exchange.and_then(crate::DeadLetterRoute::exchange_topics).into_iter().flatten(),
        );
        targets.extend(route.iter().flat_map(crate::DeadLetterRoute::topics));
        targets
    }

    /// Whether the settings show that idempotency keys are claimed, by the broker or by the module.
    pub fn uses_claims(&self) -> bool {
        self.consumer().is_some_and(|consumer| {
            consumer.idempotency != Idempotency::None
                || consumer.idempotency_window_ms != Idempotency::WINDOW_MS
        })
    }

    /// The subscriber of a webhook that sends SNS messages. Other deployments have none.
    pub fn sns_subscriber(&self) -> Option<crate::SnsSubscriber> {
        self.webhook()?;
        crate::SnsSubscriber::parse(self.config_entry(Self::WEBHOOK_SNS_SUBSCRIBER)?)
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

impl PartialEq for DeploymentSpec {
    fn eq(&self, other: &Self) -> bool {
        let Self { on, out, config, kind, placeholder_dlq: _ } = self;
        (on, out, config, kind) == (&other.on, &other.out, &other.config, &other.kind)
    }
}
