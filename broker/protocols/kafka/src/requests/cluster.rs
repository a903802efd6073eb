//! Handles the requests for the metadata of brokers and topics: Metadata, FindCoordinator and
//! DescribeCluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logmill_model::{Right, ShardId, TopicName, TransactionalId};
use logmill_service::{Caller, Permission, Resource, TopicPlacement};
use tokio::time::Instant;

use super::{NO_EPOCH, NO_OPERATIONS, acls};
use crate::error::{
    self, COORDINATOR_NOT_AVAILABLE, INVALID_REQUEST, INVALID_TOPIC, LEADER_NOT_AVAILABLE, NONE,
    TOPIC_AUTHORIZATION_FAILED, UNKNOWN_TOPIC_ID,
};
use crate::messages::{
    ClusterNode, DescribeClusterRequest, DescribeClusterResponse, FindCoordinatorRequest,
    FindCoordinatorResponse, MetadataRequest, MetadataRequestTopic, MetadataResponse, Node,
    PartitionMetadata, TopicMetadata,
};
use crate::session::{self, Session};

/// How long to wait for a topic that another shard has just created to become visible on this
/// broker.
const PROPAGATION_WAIT: Duration = Duration::from_millis(1500);
/// The memory that is charged to a client's budget for each partition of a Metadata response,
/// before it is encoded.
const PARTITION_BYTES: usize = 160;

/// The first version of Metadata that looks up topics by ID.
const LOOKUP_BY_ID: i16 = 12;

/// The result of looking up one topic of a Metadata request.
struct Lookup {
    /// The topic's name. `None` if the topic was requested by an unknown ID.
    name: Option<String>,
    /// The topic's UUID. Zero if the topic was requested by an unknown name.
    id: u128,
    /// The shards of the topic's partitions, or the Kafka error code.
    place: Result<TopicPlacement, i16>,
}

impl Lookup {
    fn found((name, place): (TopicName, TopicPlacement)) -> Self {
        Self { name: Some(name.to_string()), id: topic_id(&place), place: Ok(place) }
    }
}

/// Returns a topic's Kafka UUID, which is the same in all shards and differs from that of a deleted
/// topic with the same name.
pub(super) fn topic_id(place: &TopicPlacement) -> u128 {
    u128::from(place.id) << 64 | u128::from(place.id)
}

/// Returns the topics that a client may describe, by UUID. Other topics count as unknown, so that
/// their IDs reveal nothing.
pub(super) fn topics_by_id(caller: &Caller) -> BTreeMap<u128, (TopicName, TopicPlacement)> {
    caller.metadata().topics().into_iter().map(|topic| (topic_id(&topic.1), topic)).collect()
}

pub(crate) async fn metadata(
    session: &mut Session,
    version: i16,
    request: MetadataRequest,
) -> MetadataResponse {
    // `None` requests all topics, as does an empty list in version 0.
    let lookups = match request.topics.filter(|names| version > 0 || !names.is_empty()) {
        None if !session.is_authenticated() => {
            session.peer.authentication_failed(&session.home);
            Vec::new()
        }
        None => session.caller().metadata().topics().into_iter().map(Lookup::found).collect(),
        // Before version 4, missing topics are always created.
        Some(topics) => look_up(session, version, topics, version < 4 || request.creates).await,
    };

    let found = lookups.iter().flat_map(|lookup| &lookup.place);
    let partitions: usize = found.map(|place| place.partitions as usize).sum();
    session.reserve(partitions * PARTITION_BYTES).await;

    let nodes = session.nodes();
    let caller = session.is_authenticated().then(|| session.caller());
    let describe = |Lookup { name, id, place }: Lookup| {
        let (error, partitions) = match place {
            Ok(place) => (NONE, partition_metadata(&nodes, &place)),
            Err(error) => (error, Vec::new()),
        };
        let operations = match (&caller, &name) {
            (Some(caller), Some(name)) if request.topic_operations && error == NONE => {
                acls::topic_operations(caller.identity().principal(), name)
            }
            _ => NO_OPERATIONS,
        };
        TopicMetadata { error, name, id, is_internal: false, partitions, operations }
    };
    let topics = lookups.into_iter().map(describe).collect();

    let node = |node: session::Node| Node {
        id: node.id,
        host: node.host,
        port: node.port.into(),
        rack: None,
    };
    MetadataResponse {
        throttle_ms: 0,
        controller: owner(&nodes, session.peer.service.shard_for(&Resource::Controller)),
        brokers: nodes.into_iter().map(node).collect(),
        cluster: caller.as_ref().map(|caller| caller.metadata().cluster_id()),
        topics,
        operations: cluster_operations(session, request.cluster_operations),
    }
}

fn cluster_operations(session: &Session, is_requested: bool) -> i32 {
    if is_requested && session.is_authenticated() {
        acls::cluster_operations(session.caller().identity().principal())
    } else {
        NO_OPERATIONS
    }
}

/// Looks up each distinct name and ID in `topics`. `creates` means that a missing topic is created,
/// if the broker allows that.
async fn look_up(
    session: &Session,
    version: i16,
    topics: Vec<MetadataRequestTopic>,
    creates: bool,
) -> Vec<Lookup> {
    let mut names = BTreeSet::new();
    let mut ids = BTreeSet::new();
    for MetadataRequestTopic { id, name } in topics {
        match name {
            Some(name) if id == 0 || version < LOOKUP_BY_ID => names.insert(name),
            _ => ids.insert(id),
        };
    }

    let mut lookups = Vec::new();
    let until = Instant::now() + PROPAGATION_WAIT;
    for name in names {
        let place = locate(session, &name, creates, until).await;
        lookups.push(Lookup { name: Some(name), id: place.as_ref().map_or(0, topic_id), place });
    }

    if ids.is_empty() {
        return lookups;
    }
    let (mut known, error) = if version < LOOKUP_BY_ID {
        (BTreeMap::new(), INVALID_REQUEST)
    } else if session.is_authenticated() {
        (topics_by_id(&session.caller()), UNKNOWN_TOPIC_ID)
    } else {
        session.peer.authentication_failed(&session.home);
        (BTreeMap::new(), TOPIC_AUTHORIZATION_FAILED)
    };
    lookups.extend(ids.into_iter().map(|id| match known.remove(&id) {
        Some(topic) => Lookup::found(topic),
        // Earlier versions have no null names.
        None => Lookup { name: (version < LOOKUP_BY_ID).then(String::new), id, place: Err(error) },
    }));
    lookups
}

/// Returns the placement of the topic `name`, or the Kafka error code. Waits up to `until` for a
/// new topic to become visible.
async fn locate(
    session: &Session,
    name: &str,
    creates: bool,
    until: Instant,
) -> Result<TopicPlacement, i16> {
    let Ok(topic) = name.parse::<TopicName>() else { return Err(INVALID_TOPIC) };
    if !session.is_authenticated() {
        session.peer.authentication_failed(&session.home);
        return Err(TOPIC_AUTHORIZATION_FAILED);
    }
    let place = session.caller().metadata().find_topic(&topic, creates, until).await;
    place.map_err(|fault| if fault.retryable { LEADER_NOT_AVAILABLE } else { error::code(fault) })
}

/// Returns the ID of the broker that owns `shard`, or −1 if it has no known owner.
fn owner(nodes: &[session::Node], shard: ShardId) -> i32 {
    nodes.iter().find(|node| node.shards.contains(&shard)).map_or(-1, |node| node.id)
}

/// Describes a topic's partitions, with the owner of each one's shard as its leader.
fn partition_metadata(nodes: &[session::Node], place: &TopicPlacement) -> Vec<PartitionMetadata> {
    let partition = |number: u32| {
        let leader = owner(nodes, place.shard_of(number));
        PartitionMetadata {
            error: if leader < 0 { LEADER_NOT_AVAILABLE } else { NONE },
            partition: number.cast_signed(),
            leader,
            leader_epoch: NO_EPOCH,
            replicas: vec![leader],
            in_sync: vec![leader],
            offline: Vec::new(),
        }
    };
    (0..place.partitions).map(partition).collect()
}

pub(crate) async fn find_coordinator(
    session: &mut Session,
    _: i16,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    const GROUP: i8 = 0;
    const TRANSACTION: i8 = 1;
    let reject = |error, text: &str| FindCoordinatorResponse {
        error,
        text: Some(text.to_owned()),
        id: -1,
        port: -1,
        ..FindCoordinatorResponse::default()
    };

    let caller = session.caller();
    let authorized = match (request.kind, request.key.parse::<TransactionalId>()) {
        (GROUP, _) => caller.authorize("group.join", &Permission::AnyTopic(Right::Consume)),
        (TRANSACTION, Ok(id)) => {
            caller.authorize("transaction.register", &Permission::Transaction(&id))
        }
        (TRANSACTION, Err(invalid)) => return reject(INVALID_REQUEST, &invalid.to_string()),
        (kind, _) => {
            return reject(INVALID_REQUEST, &format!("unknown coordinator type {kind}"));
        }
    };
    if let Err(fault) = authorized {
        let text = fault.text.clone();
        let error = if request.kind == GROUP {
            error::group_code(fault)
        } else {
            error::transaction_code(fault, false)
        };
        return reject(error, &text);
    }

    let coordinator_shard = session.peer.service.shard_for(&Resource::Controller);
    let coordinator =
        session.nodes().into_iter().find(|node| node.shards.contains(&coordinator_shard));
    let Some(session::Node { id, host, port, .. }) = coordinator else {
        return reject(COORDINATOR_NOT_AVAILABLE, "no broker is currently the coordinator");
    };
    let port = port.into();
    FindCoordinatorResponse { error: NONE, id, host, port, ..FindCoordinatorResponse::default() }
}

pub(crate) async fn describe_cluster(
    session: &mut Session,
    _: i16,
    request: DescribeClusterRequest,
) -> DescribeClusterResponse {
    let nodes = session.nodes();
    let node = |node: session::Node| ClusterNode {
        id: node.id,
        host: node.host,
        port: node.port.into(),
        rack: None,
    };
    DescribeClusterResponse {
        cluster: session.caller().metadata().cluster_id(),
        controller: owner(&nodes, session.peer.service.shard_for(&Resource::Controller)),
        brokers: nodes.into_iter().map(node).collect(),
        operations: cluster_operations(session, request.operations),
        ..DescribeClusterResponse::default()
    }
}
