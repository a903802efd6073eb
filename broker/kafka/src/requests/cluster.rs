//! Who the brokers are, and which topics there are.

use std::collections::BTreeSet;
use std::time::Duration;

use logmill_engine::Error;
use logmill_model::{Right, ShardId, TopicName};
use tokio::time::{Instant, timeout_at};

use super::{NO_EPOCH, NO_OPERATIONS};
use crate::error::{
    self, CLUSTER_AUTHORIZATION_FAILED, COORDINATOR_NOT_AVAILABLE, GROUP_AUTHORIZATION_FAILED,
    INVALID_TOPIC, LEADER_NOT_AVAILABLE, NONE, TOPIC_AUTHORIZATION_FAILED,
    UNKNOWN_TOPIC_OR_PARTITION,
};
use crate::messages::{
    ClusterNode, DescribeClusterRequest, DescribeClusterResponse, FindCoordinatorRequest,
    FindCoordinatorResponse, MetadataRequest, MetadataResponse, Node, PartitionMetadata,
    TopicMetadata,
};
use crate::session::{self, Place, Session};

/// How long a new topic of another shard may take to be known here.
const NEWS_WAIT: Duration = Duration::from_millis(1500);

pub(crate) async fn metadata(
    session: &mut Session,
    version: i16,
    request: MetadataRequest,
) -> MetadataResponse {
    let nodes = session.nodes();
    let names = request.topics.filter(|names| version > 0 || !names.is_empty());
    let topics = match names {
        None => {
            let mut topics = session.topics();
            topics.retain(|name, _| session.sees(name));
            topics.iter().map(|(name, place)| described(&nodes, name, *place)).collect()
        }
        Some(names) => {
            let mut topics = Vec::new();
            // Each once, however often it is named.
            let names: BTreeSet<String> = names.into_iter().filter_map(|it| it.name).collect();
            let until = Instant::now() + NEWS_WAIT;
            for name in names {
                // Before version 4, missing topics are always created.
                let creates = version < 4 || request.creates;
                topics.push(one_topic(session, &nodes, name, creates, until).await);
            }
            topics
        }
    };
    let node =
        |it: session::Node| Node { id: it.id, host: it.host, port: it.port.into(), rack: None };
    MetadataResponse {
        throttle_ms: 0,
        controller: owner(&nodes, ShardId::FIRST),
        brokers: nodes.into_iter().map(node).collect(),
        cluster: Some(session.engine().recovered().cluster.to_string()),
        topics,
        operations: NO_OPERATIONS,
    }
}

async fn one_topic(
    session: &Session,
    nodes: &[session::Node],
    name: String,
    creates: bool,
    until: Instant,
) -> TopicMetadata {
    let refused = |name, error| TopicMetadata { error, name, ..TopicMetadata::default() };
    let Ok(topic) = name.parse::<TopicName>() else { return refused(name, INVALID_TOPIC) };
    if !session.sees(&topic) {
        return refused(name, TOPIC_AUTHORIZATION_FAILED);
    }
    if let Some(place) = session.place_here(&topic) {
        return described(nodes, &topic, place);
    }
    let creates = creates && session.allows(Right::Produce, &topic);
    if creates && session.engine().require_first_shard().is_ok() {
        match session.engine().topic_or_new(&topic).await {
            Err(Error::OtherShard { .. }) => {}
            Err(error) => return refused(name, error::of_engine(&error)),
            Ok(_) => {}
        }
    }
    match find(session, &topic, until).await {
        Some(place) => described(nodes, &topic, place),
        None if creates => match session.engine().topic_or_new(&topic).await {
            Ok(_) => refused(name, LEADER_NOT_AVAILABLE),
            Err(error) => refused(name, error::of_engine(&error)),
        },
        None => refused(name, UNKNOWN_TOPIC_OR_PARTITION),
    }
}

/// Finds a topic. One that is new in another shard is known here after a moment, and clients would not ask again soon.
async fn find(session: &Session, topic: &TopicName, until: Instant) -> Option<Place> {
    if let Some(place) = session.place_here(topic) {
        return Some(place);
    }
    let mut contents = session.broker.contents()?;
    let told = contents.wait_for(|all| all.values().any(|it| it.topics.contains_key(topic)));
    // Too late: it doesn't exist.
    timeout_at(until, told).await.ok()?.ok()?;
    session.topics().get(topic).copied()
}

/// The number of the broker that owns a shard; −1 if there is none.
fn owner(nodes: &[session::Node], shard: ShardId) -> i32 {
    nodes.iter().find(|it| it.shards.contains(&shard)).map_or(-1, |it| it.id)
}

/// A topic, which the owner of its shard leads.
fn described(
    nodes: &[session::Node],
    topic: &TopicName,
    Place { partitions, shard, id }: Place,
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
        name: topic.to_string(),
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
    let refused = |error, text: &str| FindCoordinatorResponse {
        error,
        text: Some(text.to_owned()),
        id: -1,
        port: -1,
        ..FindCoordinatorResponse::default()
    };
    if request.kind != GROUP {
        // Only errors of authorization end the search of clients. With this one, they show the text.
        let text = "Logmill has no transactions; use an idempotent producer";
        return refused(CLUSTER_AUTHORIZATION_FAILED, text);
    }
    if !session.has(Right::Consume) {
        return refused(GROUP_AUTHORIZATION_FAILED, "the token has no right to consume any topic");
    }
    let mut nodes = session.nodes().into_iter();
    let Some(session::Node { id, host, port, .. }) =
        nodes.find(|it| it.shards.contains(&ShardId::FIRST))
    else {
        return refused(COORDINATOR_NOT_AVAILABLE, "no broker owns the groups at the moment");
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
    let node = |it: session::Node| ClusterNode {
        id: it.id,
        host: it.host,
        port: it.port.into(),
        rack: None,
    };
    DescribeClusterResponse {
        cluster: session.engine().recovered().cluster.to_string(),
        controller: owner(&nodes, ShardId::FIRST),
        brokers: nodes.into_iter().map(node).collect(),
        operations: NO_OPERATIONS,
        ..DescribeClusterResponse::default()
    }
}
