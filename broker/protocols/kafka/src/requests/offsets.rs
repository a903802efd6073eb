//! Handles the requests that commit, fetch and delete the offsets of consumer groups.

use std::collections::BTreeMap;

use logmill_model::{Offset, TopicName};
use logmill_service::{CommittedOffset, Group, ops};
use logmill_wire::TopicPartition;

use super::groups::{member_error, open_group, parse_group};
use super::transactions::open_as;
use super::{NO_EPOCH, complete, index, signed};
use crate::error::{self, NONE, OFFSET_METADATA_TOO_LARGE, UNKNOWN_TOPIC_OR_PARTITION};
use crate::messages::{
    OffsetCommitPartition, OffsetCommitRequest, OffsetCommitResponse, OffsetCommitTopic,
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteTopic, OffsetFetchRequest,
    OffsetFetchResponse, OffsetFetchedPartition, OffsetFetchedTopic, PartitionResult,
    TopicPartitions, TopicResult, TxnOffsetCommitPartition, TxnOffsetCommitRequest,
    TxnOffsetCommitResponse, TxnOffsetCommitTopic,
};
use crate::session::Session;

/// The maximum size of the metadata string that a consumer commits with an offset.
const METADATA_BYTES_MAX: usize = 4096;

pub(crate) async fn offset_commit(
    session: &mut Session,
    version: i16,
    mut request: OffsetCommitRequest,
) -> OffsetCommitResponse {
    if version < 6 {
        for partition in request.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            partition.leader_epoch = NO_EPOCH;
        }
    }

    let group = open_group(session, "group.commit", &request.group);
    let (offsets, mut topics) =
        check_offsets(group.as_ref().map_err(|error| *error), request.topics);
    let committed = match group {
        Ok(group) => {
            // Version 0 has no membership.
            let generation = if version == 0 { -1 } else { request.generation };
            let committed = group.commit(&request.member, generation, offsets).await;
            let instance = request.instance.as_deref();
            committed.map_err(|error| member_error(&group, instance, error))
        }
        Err(error) => Err(error),
    };
    complete(&mut topics, committed);
    OffsetCommitResponse { throttle_ms: 0, topics }
}

pub(crate) async fn txn_offset_commit(
    session: &mut Session,
    version: i16,
    request: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    let opened = open_as(
        session,
        "transaction.add",
        &request.transaction,
        (request.producer, request.epoch),
    )
    .and_then(|opened| Ok((opened, open_group(session, "group.commit", &request.group)?)));

    let convert = |TxnOffsetCommitPartition { partition, offset, leader_epoch, metadata }| {
        let leader_epoch = if version < 2 { NO_EPOCH } else { leader_epoch };
        OffsetCommitPartition { partition, offset, leader_epoch, commit_ts: -1, metadata }
    };
    let requested = request.topics.into_iter().map(|TxnOffsetCommitTopic { name, partitions }| {
        OffsetCommitTopic { name, partitions: partitions.into_iter().map(convert).collect() }
    });

    let group = opened.as_ref().map(|(_, group)| group).map_err(|error| *error);
    let (offsets, mut topics) = check_offsets(group, requested.collect());
    if let Ok(((transaction, producer), group)) = opened {
        // Earlier versions have no membership.
        let generation = if version < 3 { -1 } else { request.generation };
        let committed =
            group.commit_in(&transaction, producer, (&request.member, generation), offsets).await;
        let instance = request.instance.as_deref();
        complete(&mut topics, committed.map_err(|error| member_error(&group, instance, error)));
    }
    TxnOffsetCommitResponse { throttle_ms: 0, topics }
}

/// Validates the offsets of a commit request. Returns the valid ones, and a result for each
/// partition, which has an error if its offset is invalid or `group` could not be opened.
fn check_offsets(
    group: Result<&Group, i16>,
    requested: Vec<OffsetCommitTopic>,
) -> (Vec<CommittedOffset>, Vec<TopicResult>) {
    let mut offsets = Vec::new();
    let mut topics = Vec::new();
    for requested in requested {
        let found = group.and_then(|group| {
            let topic = requested.name.parse().map_err(|_| error::INVALID_TOPIC)?;
            Ok((group.committable_partitions(&topic).map_err(error::code)?, topic))
        });
        let check = |partition: OffsetCommitPartition| {
            let offset = found
                .clone()
                .and_then(|(partitions, topic)| validate(partitions, topic, &partition));
            let error = offset.as_ref().err().copied().unwrap_or(NONE);
            offsets.extend(offset);
            PartitionResult { partition: partition.partition, error }
        };
        let partitions = requested.partitions.into_iter().map(check).collect();
        topics.push(TopicResult { name: requested.name, partitions });
    }
    (offsets, topics)
}

/// Validates one offset to commit, for a topic with this number of `partitions`.
fn validate(
    partitions: u32,
    topic: TopicName,
    committed: &OffsetCommitPartition,
) -> Result<CommittedOffset, i16> {
    let partition = index(committed.partition);
    if partition >= partitions {
        return Err(UNKNOWN_TOPIC_OR_PARTITION);
    }
    let metadata = committed.metadata.clone().unwrap_or_default();
    if metadata.len() > METADATA_BYTES_MAX {
        return Err(OFFSET_METADATA_TOO_LARGE);
    }
    // Clients delete a committed offset by committing a negative one.
    let offset = u64::try_from(committed.offset).ok().map(Offset);
    let leader_epoch = u32::try_from(committed.leader_epoch).ok();
    Ok(CommittedOffset {
        partition: TopicPartition { topic, partition },
        offset,
        metadata,
        leader_epoch,
    })
}

pub(crate) async fn offset_fetch(
    session: &mut Session,
    _: i16,
    request: OffsetFetchRequest,
) -> OffsetFetchResponse {
    let (error, mut committed) =
        match committed(session, &request.group, request.requires_stable).await {
            Ok(committed) => (NONE, committed),
            Err(error) => (error, BTreeMap::new()),
        };

    let wanted = request.topics.unwrap_or_else(|| {
        let mut topics = BTreeMap::<String, Vec<i32>>::new();
        for (topic, partition) in committed.keys() {
            topics.entry(topic.to_string()).or_default().push(*partition);
        }
        topics.into_iter().map(|(name, partitions)| TopicPartitions { name, partitions }).collect()
    });

    let topics = wanted.into_iter().map(|TopicPartitions { name, partitions }| {
        let topic = name.parse::<TopicName>().ok();
        let fetched = |partition| {
            let found =
                topic.as_ref().and_then(|topic| committed.get_mut(&(topic.clone(), partition)));
            match found {
                Some(Some(entry)) => OffsetFetchedPartition {
                    partition,
                    offset: entry.offset.map_or(-1, |offset| signed(offset.0)),
                    leader_epoch: entry.leader_epoch.map_or(NO_EPOCH, u32::cast_signed),
                    // Moved, so that repeating a partition does not multiply the metadata.
                    metadata: Some(std::mem::take(&mut entry.metadata)),
                    error,
                },
                Some(None) => without_offset(partition, error::UNSTABLE_OFFSET_COMMIT),
                None => without_offset(partition, error),
            }
        };
        let partitions = partitions.into_iter().map(fetched).collect();
        OffsetFetchedTopic { name, partitions }
    });
    OffsetFetchResponse { throttle_ms: 0, topics: topics.collect(), error }
}

/// Returns the OffsetFetch result of a partition for which no offset is reported.
fn without_offset(partition: i32, error: i16) -> OffsetFetchedPartition {
    OffsetFetchedPartition {
        partition,
        offset: -1,
        leader_epoch: NO_EPOCH,
        metadata: Some(String::new()),
        error,
    }
}

/// Returns a group's committed offsets by topic and partition, for the topics that the client may
/// consume. If `requires_stable`, an offset that an open transaction may change is `None`.
async fn committed(
    session: &Session,
    group: &str,
    requires_stable: bool,
) -> Result<BTreeMap<(TopicName, i32), Option<CommittedOffset>>, i16> {
    let group = open_group(session, "group.offsets", group)?;
    let pending = if requires_stable {
        group.pending_offsets().await.map_err(error::group_code)?
    } else {
        Vec::new()
    };
    let offsets = group.offsets().await.map_err(error::group_code)?.into_iter();

    let key =
        |partition: &TopicPartition| (partition.topic.clone(), partition.partition.cast_signed());
    let mut all: BTreeMap<_, _> =
        offsets.map(|offset| (key(&offset.partition), Some(offset))).collect();
    all.extend(pending.iter().map(|partition| (key(partition), None)));
    Ok(all)
}

pub(crate) async fn offset_delete(
    session: &mut Session,
    _: i16,
    request: OffsetDeleteRequest,
) -> OffsetDeleteResponse {
    let (error, topics) = match delete_offsets(session, request).await {
        Ok(topics) => (NONE, topics),
        Err(error) => (error, Vec::new()),
    };
    OffsetDeleteResponse { error, throttle_ms: 0, topics }
}

async fn delete_offsets(
    session: &Session,
    request: OffsetDeleteRequest,
) -> Result<Vec<TopicResult>, i16> {
    let mut partitions = Vec::new();
    for requested in &request.topics {
        if let Ok(topic) = requested.name.parse::<TopicName>() {
            partitions.extend(requested.partitions.iter().map(|partition| TopicPartition {
                topic: topic.clone(),
                partition: index(*partition),
            }));
        }
    }

    let delete = ops::GroupDeleteOffsets { group: parse_group(&request.group)?, partitions };
    let subscribed = session.caller().call(delete).await.map_err(error::group_code)?;

    let group = open_group(session, "group.delete_offsets", &request.group)?;
    let report = |OffsetDeleteTopic { name, partitions }| {
        let topic = name.parse::<TopicName>().map_err(|_| error::INVALID_TOPIC);
        let found = topic.and_then(|topic| {
            Ok((group.partitions(&topic).map_err(error::code)?, subscribed.contains(&topic)))
        });
        let result = |partition: i32| {
            let error = match found {
                Ok((count, _)) if index(partition) >= count => UNKNOWN_TOPIC_OR_PARTITION,
                Ok((_, true)) => error::GROUP_SUBSCRIBED_TO_TOPIC,
                Ok((_, false)) => NONE,
                Err(error) => error,
            };
            PartitionResult { partition, error }
        };
        TopicResult { name, partitions: partitions.into_iter().map(result).collect() }
    };
    Ok(request.topics.into_iter().map(report).collect())
}
