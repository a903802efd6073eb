//! Creates, extends, trims and deletes topics.

use logmill_engine::Error;
use logmill_model::{Offset, Right, TopicName, TopicPolicy};

use super::configs::policy_of;
use super::{index, signed, topic};
use crate::error::{self, INVALID_REQUEST, NONE};
use crate::messages::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreateTopic, CreateTopicsRequest,
    CreateTopicsResponse, DeleteRecordsRequest, DeleteRecordsResponse, DeleteTopicsRequest,
    DeleteTopicsResponse, DeletedTopic, NamedResult, PartitionsResult, TrimmedPartition,
    TrimmedTopic,
};
use crate::session::Session;

/// The offset that deletes all records of a partition.
const HIGH_WATERMARK: i64 = -1;

/// An error's number and its text.
pub(super) type Refused = (i16, Option<String>);

pub(super) fn failed(error: &Error) -> Refused {
    (error::of_engine(error), Some(error.to_string()))
}

fn administrated(session: &Session, name: &str) -> Result<TopicName, Refused> {
    topic(session, name, Right::Admin).map_err(|error| (error, None))
}

fn result(done: Result<(), Refused>) -> Refused {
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
async fn create(session: &Session, topic: &CreateTopic, is_dry_run: bool) -> Result<(), Refused> {
    let name = administrated(session, &topic.name)?;
    let configs = topic.configs.iter().map(|it| (&it.name[..], it.value.as_deref()));
    let policy = policy_of(TopicPolicy::default(), configs)?;
    let partitions = match topic.partitions {
        // The broker's default, or as many as are assigned.
        -1 => index(i32::try_from(topic.assignments.len()).unwrap_or(i32::MAX)).max(1),
        partitions => index(partitions),
    };
    if is_dry_run {
        return match session.engine().topic(&name) {
            Ok(_) => Err(failed(&Error::TopicExists(name))),
            Err(_) => Ok(()),
        };
    }
    match session.engine().create_topic(&name, partitions, policy).await {
        Ok(_) => Ok(()),
        Err(Error::OtherShard { .. }) => Err(failed(&Error::TopicExists(name))),
        Err(error) => Err(failed(&error)),
    }
}

pub(crate) async fn delete_topics(
    session: &mut Session,
    _: i16,
    request: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    let mut topics = Vec::new();
    for name in request.topics {
        let deleted = match administrated(session, &name) {
            Ok(topic) => {
                let engine = session.engine_of(&topic);
                engine.delete_topic(&topic).await.map_err(|error| failed(&engine.located(error)))
            }
            Err(refused) => Err(refused),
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
    for it in request.topics {
        let found = topic(session, &it.name, Right::Admin);
        let mut partitions = Vec::new();
        for it in it.partitions {
            let before = match it.offset {
                HIGH_WATERMARK => Ok(None),
                offset => u64::try_from(offset).map(|offset| Some(Offset(offset))),
            };
            let start = match (&found, before) {
                (Ok(topic), Ok(before)) => {
                    let start =
                        session.engine_of(topic).delete_records(topic, index(it.partition), before);
                    start.await.map_err(|error| error::of_engine(&error))
                }
                (Ok(_), Err(_)) => Err(error::OFFSET_OUT_OF_RANGE),
                (Err(error), _) => Err(*error),
            };
            let (start, error) = start.map_or_else(|error| (-1, error), |it| (signed(it.0), NONE));
            partitions.push(TrimmedPartition { partition: it.partition, start, error });
        }
        topics.push(TrimmedTopic { name: it.name, partitions });
    }
    DeleteRecordsResponse { throttle_ms: 0, topics }
}

pub(crate) async fn create_partitions(
    session: &mut Session,
    _: i16,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let mut topics = Vec::new();
    for it in request.topics {
        let added = match administrated(session, &it.name) {
            Ok(_) if request.is_dry_run => {
                Err((INVALID_REQUEST, Some("only a real request can tell".to_owned())))
            }
            Ok(topic) => {
                let engine = session.engine_of(&topic);
                let added = engine.add_partitions(&topic, index(it.partitions), false);
                added.await.map_err(|error| failed(&engine.located(error)))
            }
            Err(refused) => Err(refused),
        };
        let (error, text) = result(added);
        topics.push(PartitionsResult { name: it.name, error, text });
    }
    CreatePartitionsResponse { throttle_ms: 0, topics }
}
