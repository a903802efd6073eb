//! Broker and topic metadata.

use std::collections::BTreeSet;
use std::time::Duration;

use logmill_model::{Right, ShardId, TopicName};
use logmill_service::{Permission, TopicPlacement};
use tokio::time::Instant;

use super::{NO_EPOCH, NO_OPERATIONS};
use crate::error::{
    self, CLUSTER_AUTHORIZATION_FAILED, COORDINATOR_NOT_AVAILABLE, INVALID_TOPIC,
    LEADER_NOT_AVAILABLE, NONE, TOPIC_AUTHORIZATION_FAILED,
};
use crate::messages::{
    ClusterNode, DescribeClusterRequest, DescribeClusterResponse, FindCoordinatorRequest,
    FindCoordinatorResponse, MetadataRequest, MetadataResponse, Node, PartitionMetadata,
    TopicMetadata,
};
use crate::session::{self, Session};

/// How long to wait for a new topic of another shard to become visible here.
const PROPAGATION_WAIT: Duration = Duration::from_millis(1500);
/// The memory for the metadata of a partition before it is encoded.
const PARTITION_BYTES: usize = 160;

pub(crate) async fn metadata(
    session: &mut Session,
    version: i16,
    request: MetadataRequest,
) -> MetadataResponse {
    let places = match request.topics.filter(|names| version > 0 || !names.is_empty()) {
        None if !session.is_authenticated() => {
            session.peer.authentication_failed(&session.home);
            Vec::new()
        }
        None => {
            let visible = session.caller().topics().into_iter();
            visible.map(|(name, place)| (name.to_string(), Ok(place))).collect()
        }
        Some(names) => {
            let mut places = Vec::new();
            // Deduplicate the names.
            let names: BTreeSet<String> =
                names.into_iter().filter_map(|topic| topic.name).collect();
            let until = Instant::now() + PROPAGATION_WAIT;
            for name in names {
                // Before version 4, missing topics are always created.
                let place = locate(session, &name, version < 4 || request.creates, until).await;
                places.push((name, place));
            }
            places
        }
    };
    let found = places.iter().flat_map(|(_, place)| place);
    let partitions: usize = found.map(|place| place.partitions as usize).sum();
    session.reserve(partitions * PARTITION_BYTES).await;
    let nodes = session.nodes();
    let describe = |(name, place)| match place {
        Ok(place) => topic_metadata(&nodes, name, place),
        Err(error) => TopicMetadata { error, name, ..TopicMetadata::default() },
    };
    let topics = places.into_iter().map(describe).collect();
    let node = |node: session::Node| Node {
        id: node.id,
        host: node.host,
        port: node.port.into(),
        rack: None,
    };
    MetadataResponse {
        throttle_ms: 0,
        controller: owner(&nodes, ShardId::FIRST),
        brokers: nodes.into_iter().map(node).collect(),
        cluster: session.is_authenticated().then(|| session.caller().cluster_id()),
        topics,
        operations: NO_OPERATIONS,
    }
}

/// Returns a topic's placement, or the error code.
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
    let place = session.caller().find_topic(&topic, creates, until).await;
    place.map_err(|fault| if fault.retryable { LEADER_NOT_AVAILABLE } else { error::code(fault) })
}

/// Returns the ID of the broker that owns a shard, or −1.
fn owner(nodes: &[session::Node], shard: ShardId) -> i32 {
    nodes.iter().find(|node| node.shards.contains(&shard)).map_or(-1, |node| node.id)
}

/// Describes a topic, with its shard's owner as the leader.
fn topic_metadata(
    nodes: &[session::Node],
    name: String,
    TopicPlacement { partitions, shard, id, .. }: TopicPlacement,
) -> TopicMetadata {
    let leader = owner(nodes, shard);
    let error = if leader < 0 { LEADER_NOT_AVAILABLE } else { NONE };
    let partition = |number: u32| PartitionMetadata {
        error,
        partition: number.cast_signed(),
        leader,
        leader_epoch: NO_EPOCH,
        replicas: vec![leader],
        in_sync: vec![leader],
        offline: Vec::new(),
    };
    TopicMetadata {
        error: NONE,
        name,
        id: u128::from(id) << 64 | u128::from(id),
        is_internal: false,
        partitions: (0..partitions).map(partition).collect(),
        operations: NO_OPERATIONS,
    }
}

pub(crate) async fn find_coordinator(
    session: &mut Session,
    _: i16,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    const GROUP: i8 = 0;
    let reject = |error, text: &str| FindCoordinatorResponse {
        error,
        text: Some(text.to_owned()),
        id: -1,
        port: -1,
        ..FindCoordinatorResponse::default()
    };
    if request.kind != GROUP {
        // Only authorization errors stop clients from retrying. With this one, they show the
        // message.
        let text = "Logmill does not support transactions; use an idempotent producer";
        return reject(CLUSTER_AUTHORIZATION_FAILED, text);
    }
    let permission = Permission::AnyTopic(Right::Consume);
    if let Err(fault) = session.caller().authorize("group.join", &permission) {
        return reject(error::group_code(fault.clone()), &fault.text);
    }
    let mut nodes = session.nodes().into_iter();
    let Some(session::Node { id, host, port, .. }) =
        nodes.find(|node| node.shards.contains(&ShardId::FIRST))
    else {
        return reject(COORDINATOR_NOT_AVAILABLE, "no broker is currently the group coordinator");
    };
    let port = port.into();
    FindCoordinatorResponse { error: NONE, id, host, port, ..FindCoordinatorResponse::default() }
}

pub(crate) async fn describe_cluster(
    session: &mut Session,
    _: i16,
    _: DescribeClusterRequest,
) -> DescribeClusterResponse {
    let nodes = session.nodes();
    let node = |node: session::Node| ClusterNode {
        id: node.id,
        host: node.host,
        port: node.port.into(),
        rack: None,
    };
    DescribeClusterResponse {
        cluster: session.caller().cluster_id(),
        controller: owner(&nodes, ShardId::FIRST),
        brokers: nodes.into_iter().map(node).collect(),
        operations: NO_OPERATIONS,
        ..DescribeClusterResponse::default()
    }
}
