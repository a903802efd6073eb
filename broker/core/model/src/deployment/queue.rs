//! The settings of a work queue.
//!
//! A queue *leases* each record of its source topics to one worker at a time, which then *settles*
//! the lease, for example by acknowledging the record. A worker gets records by *polling*, or over
//! a *session*, which stays open on its connection.

use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::{
    DeliverySpec, DeploymentName, OnFailure, Order, Rate, RecordSelection, StartPosition,
    Timestamp, format_duration, named_enum,
};

/// The settings of a work queue, apart from those that all deployments have.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueSpec {
    /// Where the queue starts, how it retries records, and what happens to the records that fail.
    #[serde(flatten)]
    pub delivery: DeliverySpec,
    /// How long a lease lasts if the worker requests no duration, in milliseconds.
    pub lease_ms: u64,
    /// The maximum rate at which the queue leases records to all of its workers, including retries,
    /// or `None` for no limit. In a cluster, each shard of the queue gets an equal part.
    pub rate: Option<Rate>,
    /// Selects the records that the queue delivers. The queue drops the others.
    #[serde(flatten)]
    pub selection: RecordSelection,
    /// How long after its append a record expires for this queue, in milliseconds, or `None` if the
    /// queue sets no limit. With 0, a record can go only to a session that is already open.
    pub ttl_ms: Option<u64>,
    /// How long the queue waits after the append of any record before it first delivers it, in
    /// milliseconds.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub delay_ms: u64,
    /// The delay of a message whose sender specifies none, in milliseconds. The SQS gateway applies
    /// it before the append, and the queue applies it to SNS and AMQP messages.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub default_delay_ms: u64,
    /// The highest [priority](crate::Record::priority) that the queue distinguishes. With 0, the
    /// queue ignores priorities.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub max_priority: u8,
    /// The maximum number of records that may wait in each partition, or `None` for no limit.
    /// Leased records do not count.
    pub max_length: Option<u64>,
    /// What the queue does when a partition reaches [`max_length`](Self::max_length).
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub overflow: Overflow,
    /// Whether only one worker at a time gets records: the one with the oldest session. If no
    /// session is open, a polling worker gets a partition's records only while none of them is
    /// leased.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub single_active_consumer: bool,
    /// Whether the queue drops expired records even though it has a [route](crate::DeadLetterRoute)
    /// for failed records.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub drop_expired: bool,
    /// Whether a lease lasts until it is settled, unless the worker requests a duration.
    ///
    /// Such a lease survives disconnects and restarts, and any worker may acknowledge it or take it
    /// over by its offset. If retention removes the leased record, the record is lost.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub unlimited_leases: bool,
    /// Whether the queue skips the records that clients have
    /// [discarded](crate::TopicPolicy::allow_discards) from its topics.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub skip_discarded: bool,
    /// The conditions under which the broker deletes the queue.
    #[serde(flatten)]
    pub lifetime: QueueLifetime,
    /// The SQS access policy, as the JSON text that the client wrote, or `None` to accept messages
    /// from all SNS topics. An SNS topic that the policy does not allow treats the queue as
    /// missing.
    pub policy: Option<String>,
    /// The size of the largest SQS or SNS message that the queue accepts, in bytes, or `None` for 1
    /// MiB.
    pub max_message_bytes: Option<u64>,
    /// The messages of an SQS FIFO queue among which a deduplication ID must be unique.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub dedupe_scope: DedupeScope,
    /// When an earlier queue on the same topic was deleted, if there was one. This queue drops the
    /// delayed SQS messages that were sent to the earlier one. Only the broker sets this field.
    pub predecessor_deleted_ts: Option<Timestamp>,
}

impl QueueSpec {
    /// Returns the lease duration and the settings that differ from their defaults, as the labels
    /// and texts that `logmill queue describe` shows.
    pub fn summary(&self) -> impl Iterator<Item = (&'static str, String)> {
        let delay = |ms: u64| (ms > 0).then(|| format_duration(ms));
        let yes = |is_set: bool| is_set.then(|| "yes".to_owned());
        let route_key = match &self.delivery.on_failure {
            OnFailure::Route { route } => route.key.clone(),
            _ => None,
        };
        let all = [
            ("route-key", route_key),
            ("lease", Some(format_duration(self.lease_ms))),
            ("rate", self.rate.map(|rate| rate.to_string())),
            ("ttl", self.ttl_ms.map(format_duration)),
            ("delay", delay(self.delay_ms)),
            ("default delay", delay(self.default_delay_ms)),
            ("max priority", (self.max_priority > 0).then(|| self.max_priority.to_string())),
            ("max length", self.max_length.map(|max| format!("{max}, then {}", self.overflow))),
            ("single consumer", yes(self.single_active_consumer)),
            ("drop expired", yes(self.drop_expired)),
            ("unlimited leases", yes(self.unlimited_leases)),
            ("skip discarded", yes(self.skip_discarded)),
            ("max size", self.max_message_bytes.map(|bytes| format!("{bytes} bytes"))),
            ("dedupe by key", yes(self.dedupe_scope == DedupeScope::Key)),
            ("policy", self.policy.clone()),
            ("exclusive", yes(self.lifetime.owner_connection.is_some())),
            ("auto-delete", yes(self.lifetime.auto_delete)),
            ("expires", self.lifetime.expires_ms.map(format_duration)),
        ];
        all.into_iter().filter_map(|(name, text)| Some((name, text?)))
    }

    /// Returns the number of waiting records in a partition beyond which the queue gives up those
    /// that it would deliver next, with the reason `overflow`. Returns `None` if the queue is
    /// unbounded or rejects new records instead.
    pub fn drops_beyond(&self) -> Option<u64> {
        match self.overflow {
            Overflow::DropHead => self.max_length,
            Overflow::RejectPublish | Overflow::RejectPublishDlx => None,
        }
    }

    /// Returns the number of waiting records at which a partition of the queue's topics rejects new
    /// ones. Returns `None` if the queue is unbounded or gives up waiting records instead.
    pub fn rejects_at(&self) -> Option<u64> {
        match self.overflow {
            Overflow::DropHead => None,
            Overflow::RejectPublish | Overflow::RejectPublishDlx => self.max_length,
        }
    }

    /// Returns the default settings of the queue `name`.
    pub fn new(name: &DeploymentName) -> Self {
        Self {
            delivery: DeliverySpec {
                from: StartPosition::Earliest,
                order: Order::None,
                ..DeliverySpec::new(name.dead_letter_topic())
            },
            lease_ms: 30_000,
            rate: None,
            selection: RecordSelection::default(),
            ttl_ms: None,
            delay_ms: 0,
            default_delay_ms: 0,
            max_priority: 0,
            max_length: None,
            overflow: Overflow::default(),
            single_active_consumer: false,
            drop_expired: false,
            unlimited_leases: false,
            skip_discarded: false,
            lifetime: QueueLifetime::default(),
            policy: None,
            max_message_bytes: None,
            dedupe_scope: DedupeScope::default(),
            predecessor_deleted_ts: None,
        }
    }
}

named_enum! {
    /// The messages of an SQS FIFO queue among which a deduplication ID must be unique.
    #[derive(Default)]
    DedupeScope as "dedupe scope" {
        /// A deduplication ID is unique among all messages of the queue.
        #[default]
        Queue = "queue",
        /// A deduplication ID is unique among the messages with the same record key, which is their
        /// SQS message group.
        Key = "key",
    }
}

named_enum! {
    /// What a queue does at its maximum length. The modes match RabbitMQ's `x-overflow`.
    #[derive(Default)]
    Overflow as "overflow" {
        /// The record that the queue would deliver next fails with the reason `overflow`.
        #[default]
        DropHead = "drop-head",
        /// New records are rejected.
        RejectPublish = "reject-publish",
        /// New records are rejected, and the queue also publishes them along its route for failed
        /// records. That applies only to records that their producer does not send again, such as
        /// AMQP messages.
        RejectPublishDlx = "reject-publish-dlx",
    }
}

/// The conditions under which the broker deletes a queue. Any one of them suffices.
#[skip_serializing_none]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct QueueLifetime {
    /// The ID of the connection to which the queue is exclusive, if any. The queue is deleted when
    /// that connection closes.
    pub owner_connection: Option<u64>,
    /// Whether the queue is deleted when its last session ends. A queue that never had a session
    /// stays.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub auto_delete: bool,
    /// Whether the queue stays, despite `auto_delete`, when it loses its sessions in a restart or
    /// failover.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub survives_restart: bool,
    /// How long the queue may have no session or poll before it is deleted, in milliseconds, or
    /// `None` for no limit.
    pub expires_ms: Option<u64>,
}

impl QueueLifetime {
    /// Returns whether the broker may delete the queue by itself, under any of these conditions.
    pub fn is_limited(self) -> bool {
        self.is_temporary() || self.expires_ms.is_some()
    }

    /// Returns whether the queue's lifetime depends on connections: it is exclusive to one, or is
    /// deleted after its last session.
    pub fn is_temporary(self) -> bool {
        self.owner_connection.is_some() || self.auto_delete
    }
}
