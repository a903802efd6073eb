//! The records of the internal topic `_catalog`: the definitions of topics, deployments and their
//! versions.
//!
//! A *client's queue* is a queue that an SQS or AMQP client has declared; it reads a topic with its
//! name. A *repair* applies the result of replaying a module, and records changed outputs and HTTP
//! requests as *corrections* in separate topics. A *stream module* is a consumer with state per
//! key; its *tables* are topics in which it looks up values.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use super::{Kind, TopicLayout, key_parts};
use crate::{
    DeploymentId, DeploymentName, DeploymentSpec, DesiredState, Error, Exchange, ExchangeRef,
    KafkaCodec, KafkaSettings, ModuleDigest, ModuleLimits, Owner, PartitionId, Record,
    SealedSecret, Secret, ShardId, StartPosition, Timestamp, TopicId, TopicLifetime, TopicName,
    TopicPolicy, WebhookScheme, World,
};

const TOPIC: Kind = Kind(1, "topic");
/// A topic whose policy [lacks a choice](TopicPolicy::lacks_choice). In a record of the kind
/// [`TOPIC`], such a policy was stored before there was a choice, and drops.
const UNCHOSEN_TOPIC: Kind = Kind(65, "topic");
const DEPLOYMENT: Kind = Kind(2, "deployment");
const VERSION: Kind = Kind(3, "version");

/// The definition of a topic, as the catalog stores it.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicRecord {
    /// The ID of the topic, which is never reused.
    pub id: TopicId,
    /// The number of partitions of the topic.
    pub partitions: u32,
    /// The number of partitions that a client last requested, if the broker has added more since
    /// then so that each shard has one for its dead letters.
    pub requested_partitions: Option<u32>,
    /// When the topic was created.
    pub created_ts: Timestamp,
    /// The settings that decide which records the topic stores, and for how long.
    #[serde(default, skip_serializing_if = "TopicPolicy::is_default")]
    pub policy: TopicPolicy,
    /// For each partition, the offset before which retention does not wait for deployments, because
    /// a client has confirmed that a shorter limit deletes those records.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub confirmed_starts: Vec<crate::Offset>,
    /// The signature scheme and secret with which senders of incoming webhooks may produce to the
    /// topic, if it accepts them.
    pub webhook: Option<WebhookRecord>,
    /// Where the record key is in the body of a signed incoming webhook, or `None` if the key is
    /// taken from the request's URL.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub webhook_key: Option<crate::Pointer>,
    /// The numbers of partitions that the topic had before, in ascending order.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub earlier_partitions: Vec<u32>,
    /// When partitions were last added to the topic, if ever.
    pub grown_ts: Option<Timestamp>,
    /// If this topic is `TOPIC.corrections`, the ID of `TOPIC`.
    pub corrects: Option<TopicId>,
    /// When the client's queue of this topic's name was last deleted with its messages. A new queue
    /// skips the records up to this time, which are exactly those that were committed before the
    /// deletion.
    pub queue_deleted_ts: Option<Timestamp>,
    /// When a queue on this topic was last purged while the topic had a dedupe window. Later
    /// messages do not count as duplicates of earlier ones.
    pub queue_purged_ts: Option<Timestamp>,
    /// The condition under which the broker deletes the topic by itself.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub lifetime: TopicLifetime,
    /// When the broker deletes the topic together with the queues that are named after it, if a
    /// client has set such a time.
    pub expires_ts: Option<Timestamp>,
    /// The topic's settings as an AMQP exchange, if it was declared as one.
    pub exchange: Option<Exchange>,
    /// The project and environment that created the topic, if any.
    pub owner: Option<Owner>,
    /// The distribution of the topic's partitions over the shards.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub layout: TopicLayout,
    /// The topic's settings that have Kafka's names, apart from those in `policy`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub kafka_settings: KafkaSettings,
    /// The labels that users have attached to the topic.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub labels: crate::TopicLabels,
    /// The name and the settings that a gateway keeps for the topic; `None` unless a gateway's client has created it.
    pub gateway: Option<crate::GatewayTopic>,
}

/// The settings with which a topic verifies the signatures of incoming webhooks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebhookRecord {
    /// The scheme with which the sender signs its requests.
    pub scheme: WebhookScheme,
    /// The secret that the broker shares with the sender, encrypted.
    pub secret: SealedSecret,
}

impl TopicRecord {
    /// A placeholder for [`queue_deleted_ts`](Self::queue_deleted_ts) in a proposed commit, which
    /// the sequencer replaces with the commit's time. It is never stored.
    pub const QUEUE_DELETED_NOW: Timestamp = Timestamp(u64::MAX);

    /// Creates a topic with the default settings and no owner, on a standalone broker.
    pub fn new(id: TopicId, partitions: u32, created_ts: Timestamp) -> Self {
        Self {
            id,
            partitions,
            created_ts,
            policy: TopicPolicy::default(),
            confirmed_starts: Vec::new(),
            webhook: None,
            webhook_key: None,
            earlier_partitions: Vec::new(),
            grown_ts: None,
            corrects: None,
            requested_partitions: None,
            queue_deleted_ts: None,
            queue_purged_ts: None,
            expires_ts: None,
            lifetime: TopicLifetime::default(),
            exchange: None,
            owner: None,
            layout: TopicLayout::default(),
            kafka_settings: KafkaSettings::default(),
            labels: crate::TopicLabels::default(),
            gateway: None,
        }
    }

    /// Returns whether the topic is an exchange that is deleted with the last binding from it.
    pub fn is_auto_delete(&self) -> bool {
        self.policy.route_only
            && self.exchange.as_ref().is_some_and(|exchange| exchange.auto_delete)
    }

    /// Returns the topic's alternate exchange, if it has one. It is the only reference that a topic
    /// can have to another resource.
    pub fn alternate(&self) -> Option<&ExchangeRef> {
        self.exchange.as_ref()?.alternate.as_ref()
    }

    /// Returns why this shard does not have all of the topic's records as one sequence without
    /// gaps, as a phrase such as "is compacted". Returns `None` if it does, which protocols without
    /// partitions require.
    pub fn why_no_single_sequence(&self) -> Option<&'static str> {
        match self {
            Self { partitions: 2.., .. } => Some("has several partitions"),
            Self { policy: TopicPolicy { compact: true, .. }, .. } => Some("is compacted"),
            Self { policy: TopicPolicy { route_only: true, .. }, .. } => Some("stores no records"),
            _ => (!self.is_local()).then_some("is in another shard"),
        }
    }

    /// Returns a number that no other topic has, not even a deleted one of the same name or one on
    /// another broker.
    pub fn identity(&self) -> u64 {
        (self.created_ts.0 << 20) | (self.id.0 & 0xf_ffff)
    }

    /// Returns how long after its append a record is safe from compaction, in milliseconds.
    pub fn min_compaction_lag_ms(&self) -> u64 {
        self.kafka_settings.get("min.compaction.lag.ms").unwrap_or(0)
    }

    /// Returns how long a record may wait for compaction, in milliseconds, or `None` if there is no
    /// deadline.
    pub fn max_compaction_lag_ms(&self) -> Option<u64> {
        let lag_ms = self.kafka_settings.get("max.compaction.lag.ms");
        lag_ms.filter(|lag_ms: &u64| *lag_ms < i64::MAX.unsigned_abs())
    }

    /// Returns how long compaction keeps tombstones, in milliseconds, or `None` for the log's
    /// default.
    pub fn tombstone_retention_ms(&self) -> Option<u64> {
        self.kafka_settings.get("delete.retention.ms")
    }

    /// Returns whether Kafka clients see the append time, rather than the create time, as the
    /// timestamp of a record.
    pub fn uses_append_time(&self) -> bool {
        let kind = self.kafka_settings.0.get("message.timestamp.type");
        kind.is_some_and(|kind| kind == "LogAppendTime")
    }

    /// Returns the codec of the batches that Kafka consumers get, or `None` if they get the
    /// producer's codec.
    pub fn kafka_compression(&self) -> Option<KafkaCodec> {
        self.kafka_settings.get("compression.type")
    }

    /// Iterates over the IDs of all of the topic's partitions, in any shard.
    pub fn partition_ids(&self) -> impl Iterator<Item = PartitionId> + use<> {
        let id = self.id;
        let partitions = self.partitions;
        (0..partitions).map(move |index| PartitionId::new(id, index))
    }
}

/// The part of a deployment's definition that does not belong to one version, as the catalog stores
/// it.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeploymentRecord {
    /// The ID of the deployment, which is never reused.
    pub id: DeploymentId,
    /// The kind of the deployment.
    pub world: World,
    /// The shards that run the deployment, never none.
    /// [`shard_of_partition`](super::shard_of_partition) picks the shard of lane `p` among them. A
    /// deployment with lanes never leaves a shard, since that may hold its dead letters and HTTP
    /// requests.
    pub shards: Vec<ShardId>,
    /// The number of the version that is active.
    pub active_version: u32,
    /// Whether the deployment should run or is paused.
    pub state: DesiredState,
    /// The resource limits of the deployment's module, which can change without a new version.
    pub limits: ModuleLimits,
    /// The number of records that the deployment had already finished, under any version, when the
    /// active version was activated.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub records_before: u64,
    /// The secret key that authenticates the IDs of the deployment's leases and HTTP requests. Only
    /// queues, webhooks and consumers that were granted HTTP access have one.
    pub lease_key: Option<[u64; 2]>,
    /// The seed of the module's random numbers. No API returns it. It is stored unencrypted, so
    /// that a replay does not depend on the broker's secrets key.
    pub secret: Secret,
    /// The [names](crate::DeploymentPatch::names) of the settings whose values last came from a
    /// project file. Removing such a setting from the file resets it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub declared: BTreeSet<String>,
    /// The project and environment that created the deployment, if any.
    pub owner: Option<Owner>,
    /// Whether an auto-delete queue has had a worker's session, after which it is deleted as soon
    /// as it has none. It is not used for a queue with the setting `survives_restart`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub had_session: bool,
    /// The sources and tables that a stream module had in old versions which are no longer stored.
    /// Its state may still hold their data, so reading it needs rights on them. A table may be
    /// missing here while a stored version still has it.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub former_inputs: FormerInputs,
    /// The topics whose data may be in the corrections of the consumer's HTTP requests, because of
    /// old versions that are no longer stored. Reading those corrections needs `consume` on these
    /// topics. [`FormerInputs::add_revealed`] selects them.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub revealed: FormerInputs,
    /// The topic for the corrections of a consumer's HTTP requests, once it exists.
    pub request_corrections: Option<TopicName>,
    /// For each source topic, the position at which its lanes start and the time at which it became
    /// a source. Only a cluster with several shards records this.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub starts: BTreeMap<TopicName, (StartPosition, Timestamp)>,
}

/// A bounded set of the topics that have contributed data to a module's state or corrections.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FormerInputs {
    /// The contributing topics, at most 256.
    pub topics: BTreeSet<TopicName>,
    /// Whether there were more topics than fit, so that any topic may have contributed.
    pub is_truncated: bool,
}

impl FormerInputs {
    const TOPICS_MAX: usize = 256;

    /// Adds the sources and tables of the version with these `settings`, if it is a stream module.
    /// It omits the tables in `kept_tables`.
    pub fn add(&mut self, settings: &DeploymentSpec, kept_tables: &[TopicName]) {
        let Some(stream) = settings.stream() else { return };
        let tables = stream.tables.iter().filter(|table| !kept_tables.contains(table));
        self.extend(settings.on.iter().chain(tables));
    }

    /// Adds the topics whose data may be in the corrections of the HTTP requests that a consumer's
    /// version with these `settings` has made, apart from those that reading its state already
    /// needs rights on:
    ///
    /// - its output topics;
    /// - its dead-letter topic, if it may send HTTP requests, since that holds the failed ones;
    /// - unless it is a stream module, its sources that the `active` version no longer has.
    pub fn add_revealed(&mut self, settings: &DeploymentSpec, active: &DeploymentSpec) {
        let Some(consumer) = settings.consumer() else { return };
        self.extend(settings.outputs());
        if !consumer.http.is_empty() {
            self.extend(settings.dlq().into_iter());
        }
        if consumer.stream.is_none() {
            self.extend(settings.on.iter().filter(|source| !active.on.contains(source)));
        }
    }

    /// Adds these topics as far as there is room, and notes if any is left out.
    fn extend<'a>(&mut self, topics: impl Iterator<Item = &'a TopicName>) {
        for topic in topics {
            if self.topics.len() < Self::TOPICS_MAX {
                self.topics.insert(topic.clone());
            }
            self.is_truncated |= !self.topics.contains(topic);
        }
    }
}

impl DeploymentRecord {
    /// Creates a running deployment at its first version, with the default limits. It has an empty
    /// secret and no lease key.
    pub fn new(id: DeploymentId, world: World) -> Self {
        Self {
            id,
            world,
            shards: vec![ShardId::CONTROLLER],
            active_version: 1,
            state: DesiredState::Running,
            limits: ModuleLimits::default(),
            records_before: 0,
            lease_key: None,
            secret: Secret::new(Vec::<u8>::new()),
            declared: BTreeSet::new(),
            owner: None,
            had_session: false,
            former_inputs: FormerInputs::default(),
            revealed: FormerInputs::default(),
            request_corrections: None,
            starts: BTreeMap::new(),
        }
    }

    /// Iterates over the partitions of internal topics that belong to the deployment. A consumer
    /// has one in each per-consumer topic, and a queue or webhook only one in `_decisions`.
    pub fn partition_ids(&self) -> impl Iterator<Item = PartitionId> + use<> {
        let world = self.world;
        PartitionId::for_consumer(self.id).filter(move |partition| {
            world == World::Consumer || (world.has_lanes() && partition.topic == TopicId::DECISIONS)
        })
    }
}

/// One version of a deployment. Its module and settings are immutable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRecord {
    /// The digest of the version's module, or `None` for a queue, binding or webhook.
    pub digest: Option<ModuleDigest>,
    /// The settings of this version.
    pub settings: DeploymentSpec,
    /// When this version was deployed.
    pub created_ts: Timestamp,
    /// The note that the user gave when deploying this version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// The number of records that this version had settled when another version was activated.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub records: u64,
}

/// A decoded record of `_catalog`. A value of `None` deletes the record's key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CatalogRecord {
    /// The definition of the topic with this name.
    Topic(TopicName, Option<TopicRecord>),
    /// The version-independent state of the deployment with this name.
    Deployment(DeploymentName, Option<DeploymentRecord>),
    /// The version with this number of the deployment with this name.
    Version(DeploymentName, u32, Option<VersionRecord>),
}

/// The name of a topic or deployment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum ResourceName {
    /// The name of a topic.
    #[display("topic {_0}")]
    Topic(TopicName),
    /// The name of a deployment.
    #[display("deployment {_0}")]
    Deployment(DeploymentName),
}

impl CatalogRecord {
    /// Returns the topic or deployment that the record is about.
    pub fn resource(&self) -> ResourceName {
        match self {
            Self::Topic(name, _) => ResourceName::Topic(name.clone()),
            Self::Deployment(name, _) | Self::Version(name, ..) => {
                ResourceName::Deployment(name.clone())
            }
        }
    }

    /// Encodes the record for appending to `_catalog`.
    pub fn encode(&self) -> Record {
        match self {
            Self::Topic(name, topic) => {
                let lacks_choice = topic.as_ref().is_some_and(|topic| topic.policy.lacks_choice());
                let kind = if lacks_choice { UNCHOSEN_TOPIC } else { TOPIC };
                kind.record(format!("topic/{name}"), topic.as_ref())
            }
            Self::Deployment(name, deployment) => {
                DEPLOYMENT.record(format!("deployment/{name}"), deployment.as_ref())
            }
            Self::Version(name, number, version) => {
                VERSION.record(format!("version/{name}/{number}"), version.as_ref())
            }
        }
    }

    /// Decodes the key and value of a record of `_catalog`.
    ///
    /// # Errors
    /// [`Error::Layout`] if the key is unknown or the value is invalid.
    pub fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, Error> {
        let bad = || Error::Layout { noun: "catalog record", what: "unknown key".to_owned() };
        Ok(match key_parts(key, 3)[..] {
            ["topic", name] => Self::Topic(name.parse().map_err(|_| bad())?, decode_topic(value)?),
            ["deployment", name] => {
                let deployment = DEPLOYMENT.decode(value)?;
                Self::Deployment(name.parse().map_err(|_| bad())?, deployment)
            }
            ["version", name, number] => {
                let name = name.parse().map_err(|_| bad())?;
                Self::Version(name, number.parse().map_err(|_| bad())?, VERSION.decode(value)?)
            }
            _ => return Err(bad()),
        })
    }
}

/// Decodes the value of a topic's record, of either kind.
fn decode_topic(value: Option<&[u8]>) -> Result<Option<TopicRecord>, Error> {
    if value.is_some_and(|value| value.starts_with(&[UNCHOSEN_TOPIC.0])) {
        return UNCHOSEN_TOPIC.decode(value);
    }
    let topic: Option<TopicRecord> = TOPIC.decode(value)?;
    Ok(topic.map(|topic| TopicRecord { policy: topic.policy.or_dropping(), ..topic }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DeploymentPatch, Idempotency, OnFull, StartPosition};

    fn round_trip(record: &CatalogRecord) -> Record {
        let encoded = record.encode();
        let read = CatalogRecord::decode(encoded.key.as_deref(), encoded.value.as_deref());
        assert_eq!(read.as_ref(), Ok(record));
        encoded
    }

    #[test]
    fn a_topic_has_golden_bytes() {
        let topic = TopicRecord::new(TopicId(16), 3, Timestamp(1));
        let record = CatalogRecord::Topic("a.b".parse().unwrap(), Some(topic.clone()));
        let record = round_trip(&record);
        assert_eq!(record.key.as_deref(), Some(&b"topic/a.b"[..]));
        assert_eq!(
            record.value.as_deref(),
            Some(&b"\x01\x01\xa3\x62id\x10\x6apartitions\x03\x6acreated_ts\x01"[..])
        );
        round_trip(&CatalogRecord::Topic("a.b".parse().unwrap(), None));
        let owned =
            TopicRecord { lifetime: TopicLifetime::OwnedBy(DeploymentId(4)), ..topic.clone() };
        let record = round_trip(&CatalogRecord::Topic("a.b".parse().unwrap(), Some(owned)));
        assert!(record.value.unwrap().ends_with(b"\x68lifetime\xa1\x68owned_by\x04"));
        let policy = TopicPolicy {
            retention_time_ms: Some(1000),
            retention_bytes: None,
            compact: true,
            route_only: false,
            on_full: OnFull::Reject,
            on_unprocessed: None,
            remove_processed: false,
            allow_discards: false,
            max_record_bytes: None,
            dedupe_window_ms: None,
            dedupe_scope: crate::IdempotencyScope::Topic,
            ttl_ms: None,
            on_expired: crate::OnExpired::Drop,
            kafka_cleanup: None,
        };
        let topic = TopicRecord { policy, ..topic };
        let record = round_trip(&CatalogRecord::Topic("a.b".parse().unwrap(), Some(topic)));
        assert_eq!(
            record.value.as_deref(),
            Some(
                &b"\x41\x01\xa4\x62id\x10\x6apartitions\x03\x6acreated_ts\x01\x66policy\xa4\
                   \x71retention_time_ms\x19\x03\xe8\x6fretention_bytes\xf6\x67compact\xf5\
                   \x67on_full\x66reject"[..]
            )
        );

        // The same policy, as it was stored before there was a choice for unprocessed records.
        let earlier = [b"\x01", &record.value.unwrap()[1..]].concat();
        let earlier = CatalogRecord::decode(record.key.as_deref(), Some(&earlier)).unwrap();
        round_trip(&earlier);
        let CatalogRecord::Topic(_, Some(earlier)) = earlier else { panic!("not a topic") };
        assert_eq!(earlier.policy.on_unprocessed, Some(crate::OnUnprocessed::Drop));
    }

    #[test]
    fn labels_have_golden_bytes() {
        let value =
            b"\x01\x01\xa4\x62id\x10\x6apartitions\x04\x6acreated_ts\x01\x66labels\xa1\x61k\x61v";
        let record = CatalogRecord::decode(Some(&b"topic/t"[..]), Some(&value[..])).unwrap();
        assert_eq!(round_trip(&record).value.as_deref(), Some(&value[..]));
        let CatalogRecord::Topic(_, Some(topic)) = record else { panic!("not a topic") };
        assert_eq!(topic.labels.0["k"], "v");
    }

    #[test]
    fn deployments_and_versions_round_trip() {
        let name: DeploymentName = "triage".parse().unwrap();
        let deployment = DeploymentRecord {
            active_version: 2,
            state: DesiredState::Paused { reason: "by hand".into() },
            ..DeploymentRecord::new(DeploymentId(4), World::Consumer)
        };
        round_trip(&CatalogRecord::Deployment(name.clone(), Some(deployment.clone())));
        let temporary = DeploymentRecord { had_session: true, ..deployment };
        let record = round_trip(&CatalogRecord::Deployment(name.clone(), Some(temporary)));
        assert!(record.value.unwrap().ends_with(b"\x6bhad_session\xf5"));
        let mut settings = DeploymentSpec::new(&name, World::Consumer);
        let patch = DeploymentPatch {
            on: Some(vec!["in".parse().unwrap()]),
            config: Some(vec![("team".into(), "core".into())]),
            from: Some(StartPosition::Earliest),
            order: Some(crate::Order::Key),
            max_parked: Some(7),
            idempotency: Some(Idempotency::Header("delivery".into())),
            idempotency_window_ms: Some(60_000),
            ..DeploymentPatch::default()
        };
        patch.apply(&name, &mut settings, &mut ModuleLimits::default()).unwrap();
        let digest = Some(ModuleDigest([7; 32]));
        let version =
            VersionRecord { digest, note: None, records: 0, settings, created_ts: Timestamp(9) };
        round_trip(&CatalogRecord::Version(name, 2, Some(version)));
    }

    #[test]
    fn a_queue_that_drops_failed_records_has_golden_bytes() {
        let mut spec = DeploymentSpec::new(&"q".parse().unwrap(), World::Queue);
        let stores = |spec: &DeploymentSpec, golden: &[u8]| {
            let bytes = minicbor_serde::to_vec(spec).unwrap();
            assert_eq!(&minicbor_serde::from_slice::<DeploymentSpec>(&bytes).unwrap(), spec);
            bytes.windows(golden.len()).any(|window| window == golden)
        };
        assert!(stores(&spec, b"\x6aon_failure\x6bdead-letter\x63dlq\x65q.dlq"));
        let delivery = &mut spec.queue_mut().unwrap().delivery;
        delivery.on_failure = crate::OnFailure::Drop;
        delivery.max_attempts = crate::DeliverySpec::UNLIMITED;
        assert!(stores(&spec, b"\x6aon_failure\x64drop"));
        assert!(stores(&spec, b"\x6cmax_attempts\x1a\xff\xff\xff\xff"));
    }

    #[test]
    fn records_of_another_kind_or_a_newer_version_are_rejected() {
        let key = Some(&b"topic/t"[..]);
        for (key, value) in [
            (None, None),
            (Some(&b"x/t"[..]), None),
            (Some(&b"topic/_catalog"[..]), None),
            (key, Some(&b""[..])),
            (key, Some(&b"\x02\x01\xa0"[..])),
            (key, Some(&b"\x01\x02\xa0"[..])),
            (key, Some(&b"\x01\x01\xa0"[..])),
        ] {
            assert!(CatalogRecord::decode(key, value).is_err());
        }
    }
}
