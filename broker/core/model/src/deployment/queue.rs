//! The settings of a queue.

use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::{
    DeliverySpec, OnFailure, Order, Rate, RecordSelection, StartPosition, Timestamp,
    format_duration, named_enum,
};

/// The settings that only a queue has.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueSpec {
    /// How records are retried, and what happens to those that fail.
    #[serde(flatten)]
    pub delivery: DeliverySpec,
    /// The default lease duration, in milliseconds.
    pub lease_ms: u64,
    /// How often a record may be leased, including retries, over all workers. `None` is no limit. In a cluster, each shard of
    /// the queue gets an equal part.
    pub rate: Option<Rate>,
    /// The records to deliver.
    #[serde(flatten)]
    pub selection: RecordSelection,
    /// How long after their append records expire, in milliseconds. With 0, only a session that is already open
    /// can get them.
    pub ttl_ms: Option<u64>,
    /// How long after its append any record is first delivered, in milliseconds.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub delay_ms: u64,
    /// The delay of a message whose sender chooses none, in milliseconds. SQS applies it before the append, and the
    /// queue applies it to the messages of SNS and AMQP.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub default_delay_ms: u64,
    /// The highest [priority](crate::Record::priority) that it distinguishes. With 0, it ignores priorities.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub max_priority: u8,
    /// How many records may wait in each partition. Leased ones do not count.
    pub max_length: Option<u64>,
    /// What happens at that length.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub overflow: Overflow,
    /// Whether only one worker at a time gets records: the oldest session that consumes, or else one poll.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub single_active_consumer: bool,
    /// Whether expired records are dropped although it has a route for failed ones.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub drop_expired: bool,
    /// Whether a lease lasts until it is settled, unless its worker asks for a duration. It survives disconnects and
    /// restarts, and any worker may acknowledge it or take it over by its offset. If retention removes its record, that is lost.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub unlimited_leases: bool,
    /// Whether it skips the [discarded](crate::TopicPolicy::allow_discards) records of its topics.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub skip_discarded: bool,
    /// When the broker deletes it.
    #[serde(flatten)]
    pub lifetime: QueueLifetime,
    /// The JSON of a [`QueuePolicy`](crate::QueuePolicy), as it was written. To the SNS topics that it does not
    /// allow, the queue counts as missing.
    pub policy: Option<String>,
    /// The size of the largest SQS or SNS message that it accepts, in bytes.
    pub max_message_bytes: Option<u64>,
    /// The messages among which a deduplication ID is unique.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub dedupe_scope: DedupeScope,
    /// When the previous queue on its topic was deleted. It drops the delayed messages of that one. Only the broker
    /// sets this.
    pub predecessor_deleted_ts: Option<Timestamp>,
}

impl QueueSpec {
    /// Its lease and the optional settings that it has, as names and texts for people.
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

    /// The length beyond which it gives up its first records.
    pub fn drops_beyond(&self) -> Option<u64> {
        self.max_length.filter(|_| self.overflow == Overflow::DropHead)
    }

    /// The length at which its topics reject records.
    pub fn rejects_at(&self) -> Option<u64> {
        self.max_length.filter(|_| self.overflow != Overflow::DropHead)
    }

    /// The defaults, given those of a consumer.
    pub(super) fn new(delivery: DeliverySpec) -> Self {
        Self {
            delivery: DeliverySpec {
                from: StartPosition::Earliest,
                order: Order::None,
                ..delivery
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
    /// The messages of a FIFO queue among which a deduplication ID is unique.
    #[derive(Default)]
    DedupeScope as "dedupe scope" {
        /// All of them.
        #[default]
        Queue = "queue",
        /// Those with the same key, which is their message group.
        Key = "key",
    }
}

named_enum! {
    /// What a queue does at its maximum length. The modes are those of RabbitMQ's `x-overflow`.
    #[derive(Default)]
    Overflow as "overflow" {
        /// The record that it would deliver next fails with the reason `overflow`.
        #[default]
        DropHead = "drop-head",
        /// New records are rejected.
        RejectPublish = "reject-publish",
        /// The same, and its route gets those that their producer does not send again.
        RejectPublishDlx = "reject-publish-dlx",
    }
}

/// The conditions under which the broker deletes a queue. Any one of them suffices.
#[skip_serializing_none]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct QueueLifetime {
    /// The connection with this ID, to which it is exclusive, has closed.
    pub owner_connection: Option<u64>,
    /// It has had a session, and has none left.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub auto_delete: bool,
    /// Whether the sessions that it loses in a restart or failover do not count for `auto_delete`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub survives_restart: bool,
    /// It has had no session or poll for this many milliseconds.
    pub expires_ms: Option<u64>,
}

impl QueueLifetime {
    /// Whether it has any condition.
    pub fn is_limited(self) -> bool {
        self.is_temporary() || self.expires_ms.is_some()
    }

    /// Whether the queue ends with a connection.
    pub fn is_temporary(self) -> bool {
        self.owner_connection.is_some() || self.auto_delete
    }
}
