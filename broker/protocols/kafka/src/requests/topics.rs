//! Creates, extends, trims and deletes topics.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logmill_model::limits::PARTITIONS_MAX;
use logmill_model::{KafkaChange, KafkaSettings, Offset, Right, TopicName, TopicPolicy};
use logmill_service::{Caller, ErrorCode, Permission, ops};
use logmill_wire::{Impact, ImpactKey, ImpactKind, Mode};
use tokio::time::Instant;

use super::cluster::{topic_id, topics_by_id};
use super::configs::{SET, allows_deletion, apply_configs, invalid_config, to_configs};
use super::{index, mode, parse_topic, signed};
use crate::error::{self, ApiError, INVALID_PARTITIONS, INVALID_REQUEST, NONE, reject};
use crate::limits::KAFKA_CONFIGS_BYTES;
use crate::messages::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic, CreateTopic,
    CreateTopicsRequest, CreateTopicsResponse, CreatedConfig, CreatedTopic, DeleteRecordsRequest,
    DeleteRecordsResponse, DeleteTopic, DeleteTopicsRequest, DeleteTopicsResponse, DeletedTopic,
    PartitionsResult, TrimmedPartition, TrimmedTopic,
};
use crate::session::Session;

/// How long a request waits for topics that another broker has just created to become visible on
/// this broker.
const VISIBILITY_WAIT: Duration = Duration::from_millis(1500);
/// The special offset with which DeleteRecords deletes all records of a partition.
const HIGH_WATERMARK: i64 = -1;

/// Returns the error code and message to report for `done`; the code is `NONE` on success.
fn result(done: Result<(), ApiError>) -> ApiError {
    done.err().unwrap_or((NONE, None))
}

fn fail<T>(code: i16, text: impl Into<String>) -> Result<T, ApiError> {
    Err((code, Some(text.into())))
}

/// The names that occur more than once.
fn repeated<'a>(names: impl Iterator<Item = &'a str>) -> BTreeSet<&'a str> {
    let mut seen = BTreeSet::new();
    names.filter(|name| !seen.insert(*name)).collect()
}

pub(crate) async fn create_topics(
    session: &mut Session,
    version: i16,
    request: CreateTopicsRequest,
) -> CreateTopicsResponse {
    let lists_configs = version >= 5;
    if lists_configs {
        session.reserve(request.topics.len() * KAFKA_CONFIGS_BYTES).await;
    }

    let repeated = repeated(request.topics.iter().map(|topic| topic.name.as_str()));
    let mut topics = Vec::new();
    for topic in &request.topics {
        let created = if repeated.contains(topic.name.as_str()) {
            fail(INVALID_REQUEST, "the request names the topic more than once")
        } else {
            create(session, topic, request.is_dry_run).await
        };
        let mut created = created.unwrap_or_else(|(error, text)| CreatedTopic {
            name: topic.name.clone(),
            error,
            text,
            partitions: -1,
            replicas: -1,
            ..CreatedTopic::default()
        });
        if !lists_configs {
            created.configs = None;
        }
        topics.push(created);
    }

    // Wait for the new topics, since the client may use one at once even if another shard created it.
    if !request.is_dry_run {
        let until = Instant::now() + VISIBILITY_WAIT;
        for topic in &mut topics {
            if topic.error == NONE
                && let Ok(name) = parse_topic(&topic.name)
                && let Ok(place) = session.caller().metadata().find_topic(&name, false, until).await
            {
                topic.id = topic_id(&place);
            }
        }
    }
    CreateTopicsResponse { throttle_ms: 0, topics }
}

/// Validates the replica assignments of partitions as Kafka does. The assignments are otherwise
/// ignored: the cluster chooses the brokers.
fn check_replicas<'a>(
    session: &Session,
    assignments: impl Iterator<Item = &'a [i32]>,
) -> Result<(), ApiError> {
    let known: BTreeSet<i32> = session.nodes().iter().map(|node| node.id).collect();
    let mut count = None;
    for brokers in assignments {
        let distinct: BTreeSet<i32> = brokers.iter().copied().collect();
        let text = if brokers.is_empty() || distinct.len() < brokers.len() {
            "the replicas of a partition must be one or more distinct brokers"
        } else if !distinct.is_subset(&known) {
            "the assignment names an unknown broker"
        } else if *count.get_or_insert(brokers.len()) != brokers.len() {
            "all partitions must have the same number of replicas"
        } else {
            continue;
        };
        return fail(error::INVALID_REPLICA_ASSIGNMENT, text);
    }
    Ok(())
}

fn check_count(partitions: u32) -> Result<u32, ApiError> {
    if (1..=PARTITIONS_MAX).contains(&partitions) {
        return Ok(partitions);
    }
    fail(INVALID_PARTITIONS, format!("a topic must have from 1 to {PARTITIONS_MAX} partitions"))
}

/// Validates the partitions and replicas that CreateTopics requests for a topic, and returns its
/// partition count. Any positive replication factor is accepted.
fn partition_count(session: &Session, topic: &CreateTopic) -> Result<u32, ApiError> {
    if topic.assignments.is_empty() {
        if topic.replicas == 0 || topic.replicas < -1 {
            let text = "the replication factor must be positive, or -1 for the default";
            return fail(error::INVALID_REPLICATION_FACTOR, text);
        }
        return check_count(match topic.partitions {
            -1 => session.caller().metadata().default_partitions(),
            partitions => index(partitions),
        });
    }

    if topic.partitions != -1 || topic.replicas != -1 {
        let text = "with an assignment, the partition count and the replication factor must be -1";
        return fail(INVALID_REQUEST, text);
    }
    let assigned: BTreeMap<i32, &[i32]> =
        topic.assignments.iter().map(|each| (each.partition, each.brokers.as_slice())).collect();
    let count = i32::try_from(topic.assignments.len()).unwrap_or(i32::MAX);
    if !assigned.keys().copied().eq(0..count) {
        let text = "the assigned partitions must be consecutive, and start at 0";
        return fail(error::INVALID_REPLICA_ASSIGNMENT, text);
    }
    check_replicas(session, assigned.into_values())?;
    check_count(index(count))
}

/// Creates one topic of a CreateTopics request. Returns its part of the response, still without the
/// topic's ID.
async fn create(
    session: &Session,
    topic: &CreateTopic,
    is_dry_run: bool,
) -> Result<CreatedTopic, ApiError> {
    let name = parse_topic(&topic.name)?;
    let configs =
        topic.configs.iter().map(|config| (&config.name[..], SET, config.value.as_deref()));
    let mut kafka_settings = KafkaChange::new();
    let policy = apply_configs(TopicPolicy::default(), &mut kafka_settings, configs)?.or_dropping();
    let settings = KafkaSettings::default().changed(&kafka_settings).map_err(invalid_config)?;
    let partitions = partition_count(session, topic)?;

    let configs =
        to_configs(&policy, &settings).into_iter().map(|(name, value, source)| CreatedConfig {
            name: name.to_owned(),
            value: Some(value),
            source,
            ..CreatedConfig::default()
        });
    let response = CreatedTopic {
        name: topic.name.clone(),
        partitions: partitions.cast_signed(),
        replicas: 1,
        configs: Some(configs.collect()),
        ..CreatedTopic::default()
    };

    let create =
        ops::TopicCreate { kafka_settings, ..ops::TopicCreate::new(name, partitions, policy) };
    session
        .caller()
        .metadata()
        .change(create.into(), mode(is_dry_run))
        .await
        .map_err(reject(INVALID_PARTITIONS))?;
    Ok(response)
}

pub(crate) async fn delete_topics(
    session: &mut Session,
    _: i16,
    request: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    let caller = session.caller();
    let has_ids = request.topics.iter().any(|topic| topic.id != 0);
    let known = if has_ids { topics_by_id(&caller) } else { BTreeMap::new() };
    let mut requested = request.topics;
    requested.extend(request.names.into_iter().map(|name| DeleteTopic { name: Some(name), id: 0 }));

    let mut topics = Vec::new();
    for DeleteTopic { mut name, id } in requested {
        let found = match (&name, id) {
            (Some(name), 0) => parse_topic(name),
            (None, 1..) => known.get(&id).map(|(topic, _)| topic.clone()).ok_or_else(unknown_id),
            _ => Err((INVALID_REQUEST, Some("specify either a topic's name or its ID".to_owned()))),
        };
        let deleted = match found {
            Ok(topic) => {
                name = Some(topic.to_string());
                caller.retry_on_conflict(|caller| delete(caller, &topic, id)).await
            }
            Err(error) => Err(error),
        };
        let (error, text) = result(deleted);
        topics.push(DeletedTopic { name, id, error, text });
    }
    DeleteTopicsResponse { throttle_ms: 0, topics }
}

/// Deletes `topic`. Unless `id` is 0, fails if the topic has another UUID.
async fn delete(caller: Caller, topic: &TopicName, id: u128) -> Result<(), ApiError> {
    if id != 0 && !caller.metadata().topic(topic).is_ok_and(|place| topic_id(&place) == id) {
        return Err(unknown_id());
    }
    let delete = ops::TopicDelete { topic: topic.clone(), owner: None };
    caller.metadata().change(delete.into(), Mode::Force).await.map_err(reject(INVALID_REQUEST))
}

fn unknown_id() -> ApiError {
    (error::UNKNOWN_TOPIC_ID, Some("no topic has this ID".to_owned()))
}

/// Parses a topic name, and checks that the client may delete records from that topic. A topic
/// whose `cleanup.policy` is only `compact` must keep all its keys.
fn trimmable_topic(session: &Session, name: &str) -> Result<TopicName, i16> {
    let topic = parse_topic(name).map_err(|(error, _)| error)?;
    let caller = session.caller();
    caller
        .authorize("topic.trim", &Permission::Topic(Right::Admin, &topic))
        .map_err(error::code)?;
    let (policy, _) = caller.metadata().topic_settings(&topic).map_err(error::code)?;
    if allows_deletion(&policy) { Ok(topic) } else { Err(error::POLICY_VIOLATION) }
}

pub(crate) async fn delete_records(
    session: &mut Session,
    _: i16,
    request: DeleteRecordsRequest,
) -> DeleteRecordsResponse {
    let mut topics = Vec::new();
    for topic_request in request.topics {
        let found = trimmable_topic(session, &topic_request.name);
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
                (Err(error), _) => Err(*error),
            };
            let (start, error) = match start {
                Ok(offset) => (signed(offset.0), NONE),
                Err(error) => (-1, error),
            };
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
    let repeated = repeated(request.topics.iter().map(|topic| topic.name.as_str()));
    let until = Instant::now() + VISIBILITY_WAIT;
    let mut topics = Vec::new();
    for requested in &request.topics {
        let added = if repeated.contains(requested.name.as_str()) {
            fail(INVALID_REQUEST, "the request names the topic more than once")
        } else {
            let attempt = |caller| extend(session, caller, requested, request.is_dry_run, until);
            session.caller().retry_on_conflict(attempt).await
        };
        let (error, text) = result(added);
        topics.push(PartitionsResult { name: requested.name.clone(), error, text });
    }
    CreatePartitionsResponse { throttle_ms: 0, topics }
}

/// Adds partitions to one topic of a CreatePartitions request. Waits up to `until` for a new topic
/// to become visible.
async fn extend(
    session: &Session,
    caller: Caller,
    requested: &CreatePartitionsTopic,
    is_dry_run: bool,
    until: Instant,
) -> Result<(), ApiError> {
    let topic = parse_topic(&requested.name)?;
    caller
        .authorize("topic.alter", &Permission::Topic(Right::Admin, &topic))
        .map_err(reject(INVALID_REQUEST))?;
    let place = caller
        .metadata()
        .find_topic(&topic, false, until)
        .await
        .map_err(reject(INVALID_REQUEST))?;

    let partitions = check_count(index(requested.partitions))?;
    if partitions <= place.partitions {
        let text = format!("topic {topic} already has {} partitions", place.partitions);
        return fail(INVALID_PARTITIONS, text);
    }
    if let Some(assignments) = &requested.assignments {
        if assignments.len() != (partitions - place.partitions) as usize {
            let text = "the assignment must have one entry for each new partition";
            return fail(error::INVALID_REPLICA_ASSIGNMENT, text);
        }
        check_replicas(session, assignments.iter().map(|each| each.brokers.as_slice()))?;
    }

    // Keys move to other partitions in Kafka too, so that impact is accepted. An impact on
    // deployments, which Kafka does not have, still needs confirmation.
    let accepted = [ImpactKey { kind: ImpactKind::RemapsKeys, resource: topic.to_string() }].into();
    let mode = if is_dry_run { Mode::DryRun } else { Mode::Apply { accepted } };
    let alter =
        ops::TopicAlter { partitions: Some(partitions), ..ops::TopicAlter::new(topic.clone()) };
    caller.metadata().change(alter.into(), mode).await.map_err(|mut fault| {
        if fault.code == ErrorCode::ConfirmationRequired {
            fault.text = format!(
                "this would {}; run `logmill topic alter {topic} --partitions N --yes` to confirm",
                Impact::join(fault.impacts.iter())
            );
        }
        reject(INVALID_PARTITIONS)(fault)
    })
}
