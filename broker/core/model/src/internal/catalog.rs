//! `_catalog`: which topics and deployments exist.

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
const DEPLOYMENT: Kind = Kind(2, "deployment");
const VERSION: Kind = Kind(3, "version");

/// A topic.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicRecord {
    /// Its id.
    pub id: TopicId,
    /// How many partitions it has.
    pub partitions: u32,
    /// The count that was last requested, if the broker has added partitions since for the dead letters of other shards.
    pub requested_partitions: Option<u32>,
    /// When it was created.
    pub created_ts: Timestamp,
    /// How long its records are kept.
    #[serde(default, skip_serializing_if = "TopicPolicy::is_default")]
    pub policy: TopicPolicy,
    /// Allows producing with signed webhook requests over HTTP.
    pub webhook: Option<WebhookRecord>,
    /// Where the body of a signed webhook delivery has its record key; None if the URL chooses the key.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub webhook_key: Option<crate::Pointer>,
    /// The partition counts that it had before, ascending.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub earlier_partitions: Vec<u32>,
    /// When it last got more partitions.
    pub grown_ts: Option<Timestamp>,
    /// Set for `TOPIC.corrections`, to the ID of `TOPIC`.
    pub corrects: Option<TopicId>,
    /// When a queue of its name was last deleted with its messages. A new one skips the records up to this
    /// time, which are exactly those that were committed before the deletion.
    pub queue_deleted_ts: Option<Timestamp>,
    /// When a queue on it was last purged, while it had a dedupe window. Later messages are no duplicates of earlier ones.
    pub queue_purged_ts: Option<Timestamp>,
    /// When the broker deletes it.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub lifetime: TopicLifetime,
    /// When the broker deletes it together with the queues that are named after it, if a client has set a time.
    pub expires_ts: Option<Timestamp>,
    /// Its settings as an exchange, if it was declared as one.
    pub exchange: Option<Exchange>,
    /// The project and environment that created it, if any.
    pub owner: Option<Owner>,
    /// The shards of its partitions.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub layout: TopicLayout,
    /// Its settings that have Kafka's names, apart from the policy.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub kafka_settings: KafkaSettings,
    /// Its labels.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub labels: crate::TopicLabels,
    /// The name and the settings that a gateway keeps for the topic; `None` unless a gateway's client has created it.
    pub gateway: Option<crate::GatewayTopic>,
}

/// The signature settings of a webhook sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebhookRecord {
    /// The signature scheme.
    pub scheme: WebhookScheme,
    /// The shared secret.
    pub secret: SealedSecret,
}

impl TopicRecord {
    /// As [`queue_deleted_ts`](Self::queue_deleted_ts) in a proposed commit, a placeholder that the sequencer
    /// replaces with the time of the deletion. It is never stored.
    pub const QUEUE_DELETED_NOW: Timestamp = Timestamp(u64::MAX);

    /// A topic with the default settings and no owner, in one shard.
    pub fn new(id: TopicId, partitions: u32, created_ts: Timestamp) -> Self {
        Self {
            id,
            partitions,
            created_ts,
            policy: TopicPolicy::default(),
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

    /// Whether it is deleted with the last binding from it.
    pub fn is_auto_delete(&self) -> bool {
        self.policy.route_only
            && self.exchange.as_ref().is_some_and(|exchange| exchange.auto_delete)
    }

    /// Its alternate exchange, which is its only reference to another resource.
    pub fn alternate(&self) -> Option<&ExchangeRef> {
        self.exchange.as_ref()?.alternate.as_ref()
    }

    /// Why this shard does not have all of its records as one sequence without gaps, as a predicate such as "is
    /// compacted". Protocols that have no partitions need that.
    pub fn why_no_single_sequence(&self) -> Option<&'static str> {
        match self {
            Self { partitions: 2.., .. } => Some("has several partitions"),
            Self { policy: TopicPolicy { compact: true, .. }, .. } => Some("is compacted"),
            Self { policy: TopicPolicy { route_only: true, .. }, .. } => Some("stores no records"),
            _ => (!self.is_local()).then_some("is in another shard"),
        }
    }

    /// A number that no other topic has, not even a deleted one of the same name or one of another broker.
    pub fn identity(&self) -> u64 {
        (self.created_ts.0 << 20) | (self.id.0 & 0xf_ffff)
    }

    /// How long a record is safe from compaction, in ms.
    pub fn min_compaction_lag_ms(&self) -> u64 {
        self.kafka_settings.get("min.compaction.lag.ms").unwrap_or(0)
    }

    /// How long a record may wait for compaction, in ms. None: no deadline.
    pub fn max_compaction_lag_ms(&self) -> Option<u64> {
        let lag_ms = self.kafka_settings.get("max.compaction.lag.ms");
        lag_ms.filter(|lag_ms: &u64| *lag_ms < i64::MAX.unsigned_abs())
    }

    /// How long compaction keeps tombstones, in ms. None: the log's default.
    pub fn tombstone_retention_ms(&self) -> Option<u64> {
        self.kafka_settings.get("delete.retention.ms")
    }

    /// Whether Kafka clients see the append time as the timestamp of a record.
    pub fn uses_append_time(&self) -> bool {
        let kind = self.kafka_settings.0.get("message.timestamp.type");
        kind.is_some_and(|kind| kind == "LogAppendTime")
    }

    /// The codec of the batches that Kafka consumers get. None: `producer`.
    pub fn kafka_compression(&self) -> Option<KafkaCodec> {
        self.kafka_settings.get("compression.type")
    }

    /// Its partitions.
    pub fn partition_ids(&self) -> impl Iterator<Item = PartitionId> + use<> {
        let id = self.id;
        let partitions = self.partitions;
        (0..partitions).map(move |index| PartitionId::new(id, index))
    }
}

/// The current state of a deployment.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeploymentRecord {
    /// Its id.
    pub id: DeploymentId,
    /// The module's world.
    pub world: World,
    /// The shards that run it; never empty. Lane `p` is in [its shard](super::shard_of_partition) among them. A
    /// deployment with lanes never leaves a shard, which may have its dead letters and HTTP requests.
    pub shards: Vec<ShardId>,
    /// The active version.
    pub active_version: u32,
    /// Whether it should run.
    pub state: DesiredState,
    /// The limits of its instances, which can change without a new version.
    pub limits: ModuleLimits,
    /// Number of records that had an outcome when the active version was activated.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub records_before: u64,
    /// The key that authenticates the ids of leases. Queues only.
    pub lease_key: Option<[u64; 2]>,
    /// The source of its module's random numbers. No API returns it. It is not sealed, so that a replay
    /// does not depend on the secrets key.
    pub secret: Secret,
    /// The settings that a project file set last; see [`DeploymentPatch::names`](crate::DeploymentPatch::names).
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub declared: BTreeSet<String>,
    /// The project and environment that created it, if any.
    pub owner: Option<Owner>,
    /// Whether an auto-delete queue has had a session. Not used for one that survives a restart.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub had_session: bool,
    /// The sources and tables of a stream module's versions that are no longer stored. A table may be absent
    /// while a stored version has it.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub former_inputs: FormerInputs,
    /// The topics that the request corrections of its versions that are no longer stored [reveal](FormerInputs::add_revealed).
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub revealed: FormerInputs,
    /// The topic for the corrections of a consumer's HTTP requests, once it exists.
    pub request_corrections: Option<TopicName>,
    /// In a cluster of several shards: where the lanes of each source begin, and when it became a source.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub starts: BTreeMap<TopicName, (StartPosition, Timestamp)>,
}

/// A bounded set of topics that have contributed to a module's state or corrections.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FormerInputs {
    /// At most 256 topics.
    pub topics: BTreeSet<TopicName>,
    /// Whether there were more, so that any topic may have contributed.
    pub is_truncated: bool,
}

impl FormerInputs {
    const TOPICS_MAX: usize = 256;

    /// Adds the sources and tables of a version, if it is a stream module. Omits the tables in `kept_tables`.
    pub fn add(&mut self, settings: &DeploymentSpec, kept_tables: &[TopicName]) {
        let Some(stream) = settings.stream() else { return };
        let tables = stream.tables.iter().filter(|table| !kept_tables.contains(table));
        self.extend(settings.on.iter().chain(tables));
    }

    /// Adds the topics whose data the request corrections of a consumer's version may have, beyond those of its state.
    /// The requests count as data of the dead-letter topic, which has the failed ones.
    pub fn add_revealed(&mut self, settings: &DeploymentSpec, active: &DeploymentSpec) {
        let Some(consumer) = settings.consumer() else { return };
        let requests = settings.dlq().filter(|_| !consumer.http.is_empty());
        let former = settings
            .on
            .iter()
            .filter(|source| consumer.stream.is_none() && !active.on.contains(source));
        self.extend(settings.outputs().chain(requests).chain(former));
    }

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
    /// A running deployment at its first version, with the default limits. It has an empty secret and no lease key.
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

    /// Its own partitions of internal topics; only consumers have any.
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
    /// The module; None for a queue, binding or webhook.
    pub digest: Option<ModuleDigest>,
    /// Its settings.
    pub settings: DeploymentSpec,
    /// When it was deployed.
    pub created_ts: Timestamp,
    /// The note given at deploy time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// Number of records that it had settled when another version was activated.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub records: u64,
}

/// A record of `_catalog`; None means that the key was deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CatalogRecord {
    /// A topic.
    Topic(TopicName, Option<TopicRecord>),
    /// A deployment.
    Deployment(DeploymentName, Option<DeploymentRecord>),
    /// One version of a deployment.
    Version(DeploymentName, u32, Option<VersionRecord>),
}

/// The name of a topic or deployment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum ResourceName {
    /// A topic.
    #[display("topic {_0}")]
    Topic(TopicName),
    /// A deployment.
    #[display("deployment {_0}")]
    Deployment(DeploymentName),
}

impl CatalogRecord {
    /// The resource that it belongs to.
    pub fn resource(&self) -> ResourceName {
        match self {
            Self::Topic(name, _) => ResourceName::Topic(name.clone()),
            Self::Deployment(name, _) | Self::Version(name, ..) => {
                ResourceName::Deployment(name.clone())
            }
        }
    }

    /// Encodes the record to append.
    pub fn encode(&self) -> Record {
        match self {
            Self::Topic(name, topic) => TOPIC.record(format!("topic/{name}"), topic.as_ref()),
            Self::Deployment(name, deployment) => {
                DEPLOYMENT.record(format!("deployment/{name}"), deployment.as_ref())
            }
            Self::Version(name, number, version) => {
                VERSION.record(format!("version/{name}/{number}"), version.as_ref())
            }
        }
    }

    /// Decodes a record of `_catalog`.
    ///
    /// # Errors
    /// [`Error::Layout`].
    pub fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, Error> {
        let bad = || Error::Layout { noun: "catalog record", what: "unknown key".to_owned() };
        Ok(match key_parts(key, 3)[..] {
            ["topic", name] => Self::Topic(name.parse().map_err(|_| bad())?, TOPIC.decode(value)?),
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
                &b"\x01\x01\xa4\x62id\x10\x6apartitions\x03\x6acreated_ts\x01\x66policy\xa4\
                   \x71retention_time_ms\x19\x03\xe8\x6fretention_bytes\xf6\x67compact\xf5\
                   \x67on_full\x66reject"[..]
            )
        );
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
