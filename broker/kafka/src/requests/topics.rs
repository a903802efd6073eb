//! Creates, extends, trims and deletes topics.

use std::str::FromStr as _;

use logmill_model::{Offset, PolicyChange, Right, ShardId, TopicName, TopicPolicy};
use logmill_service::{ErrorCode, Permission, ops};

use super::configs::{SET, apply_configs};
use super::{index, signed};
use crate::error::{self, ApiError, INVALID_PARTITIONS, INVALID_REQUEST, NONE, reject};
use crate::messages::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreateTopic, CreateTopicsRequest,
    CreateTopicsResponse, DeleteRecordsRequest, DeleteRecordsResponse, DeleteTopicsRequest,
    DeleteTopicsResponse, DeletedTopic, NamedResult, PartitionsResult, TrimmedPartition,
    TrimmedTopic,
};
use crate::session::Session;

/// The offset that deletes all records of a partition.
const HIGH_WATERMARK: i64 = -1;

pub(super) fn parse_topic(name: &str) -> Result<TopicName, ApiError> {
    TopicName::from_str(name).map_err(|error| (error::INVALID_TOPIC, Some(error.to_string())))
}

fn result(done: Result<(), ApiError>) -> ApiError {
    done.err().unwrap_or((NONE, None))
}

pub(crate) async fn create_topics(
    session: &mut Session,
    _: i16,
    request: CreateTopicsRequest,
) -> CreateTopicsResponse {
    let mut topics = Vec::new();
    for topic in request.topics {
        let created = create(session, &topic, request.is_dry_run).await;
        let (error, text) = result(created);
        topics.push(NamedResult { name: topic.name, error, text });
    }
    CreateTopicsResponse { throttle_ms: 0, topics }
}

/// Any replication factor is accepted.
async fn create(session: &Session, topic: &CreateTopic, is_dry_run: bool) -> Result<(), ApiError> {
    let name = parse_topic(&topic.name)?;
    let configs =
        topic.configs.iter().map(|config| (&config.name[..], SET, config.value.as_deref()));
    let policy = apply_configs(TopicPolicy::default(), configs)?;
    let partitions = match topic.partitions {
        // The broker's default, or as many as are assigned.
        -1 => index(i32::try_from(topic.assignments.len()).unwrap_or(i32::MAX)).max(1),
        partitions => index(partitions),
    };
    let caller = session.caller();
    let exists = (error::TOPIC_ALREADY_EXISTS, Some(format!("topic {name} already exists")));
    if is_dry_run {
        caller
            .authorize("topic.create", &Permission::Topic(Right::Admin, &name))
            .map_err(reject(INVALID_REQUEST))?;
        return if caller.topic(&name).is_ok() { Err(exists) } else { Ok(()) };
    }
    // Any broker can create a topic, in a shard that it owns.
    let shard =
        Some(session.home.id()).filter(|_| session.peer.service.shard(ShardId::FIRST).is_none());
    match caller
        .call(ops::TopicCreate { topic: name, partitions, policy, shard, owner: None })
        .await
    {
        Err(fault) if fault.code == ErrorCode::OtherShard => Err(exists),
        created => created.map(drop).map_err(reject(INVALID_PARTITIONS)),
    }
}

pub(crate) async fn delete_topics(
    session: &mut Session,
    _: i16,
    request: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    let mut topics = Vec::new();
    for name in request.topics {
        let deleted = match parse_topic(&name) {
            Ok(topic) => session
                .caller()
                .call(ops::TopicDelete { topic, owner: None })
                .await
                .map_err(reject(INVALID_REQUEST)),
            Err(error) => Err(error),
        };
        let (error, text) = result(deleted);
        topics.push(DeletedTopic { name, error, text });
    }
    DeleteTopicsResponse { throttle_ms: 0, topics }
}

pub(crate) async fn delete_records(
    session: &mut Session,
    _: i16,
    request: DeleteRecordsRequest,
) -> DeleteRecordsResponse {
    let mut topics = Vec::new();
    for topic_request in request.topics {
        let found = parse_topic(&topic_request.name);
        let mut partitions = Vec::new();
        for requested in topic_request.partitions {
            let before = match requested.offset {
                HIGH_WATERMARK => Ok(None),
                offset => u64::try_from(offset).map(|offset| Some(Offset(offset))),
            };
            let start = match (&found, before) {
                (Ok(topic), Ok(before)) => {
                    let trim = ops::TopicTrim {
                        topic: topic.clone(),
                        partition: index(requested.partition),
                        before,
                    };
                    session.caller().call(trim).await.map_err(error::code)
                }
                (Ok(_), Err(_)) => Err(error::OFFSET_OUT_OF_RANGE),
                (Err((error, _)), _) => Err(*error),
            };
            let (start, error) =
                start.map_or_else(|error| (-1, error), |offset| (signed(offset.0), NONE));
            partitions.push(TrimmedPartition { partition: requested.partition, start, error });
        }
        topics.push(TrimmedTopic { name: topic_request.name, partitions });
    }
    DeleteRecordsResponse { throttle_ms: 0, topics }
}

pub(crate) async fn create_partitions(
    session: &mut Session,
    _: i16,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let mut topics = Vec::new();
    for requested in request.topics {
        let added = match parse_topic(&requested.name) {
            Ok(_) if request.is_dry_run => Err((
                INVALID_REQUEST,
                Some("CreatePartitions does not support validate_only".to_owned()),
            )),
            Ok(topic) => {
                let alter = ops::TopicAlter {
                    topic,
                    change: PolicyChange::default(),
                    partitions: Some(index(requested.partitions)),
                    accepts_moved_keys: false,
                    confirmed: false,
                    owner: None,
                };
                session.caller().call(alter).await.map(drop).map_err(reject(INVALID_PARTITIONS))
            }
            Err(error) => Err(error),
        };
        let (error, text) = result(added);
        topics.push(PartitionsResult { name: requested.name, error, text });
    }
    CreatePartitionsResponse { throttle_ms: 0, topics }
}
