//! Committed offsets of consumer groups.

use std::collections::BTreeMap;

use logmill_model::{Offset, TopicName};
use logmill_service::{CommittedOffset, ops};
use logmill_wire::TopicPartition;

use super::groups::{member_error, open_group, parse_group};
use super::{NO_EPOCH, index, signed};
use crate::error::{self, NONE, OFFSET_METADATA_TOO_LARGE, UNKNOWN_TOPIC_OR_PARTITION};
use crate::messages::{
    OffsetCommitPartition, OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest,
    OffsetDeleteResponse, OffsetDeleteTopic, OffsetFetchRequest, OffsetFetchResponse,
    OffsetFetchedPartition, OffsetFetchedTopic, PartitionResult, TopicPartitions, TopicResult,
};
use crate::session::Session;

/// The maximum size of an offset's metadata.
const METADATA_BYTES_MAX: usize = 4096;

pub(crate) async fn offset_commit(
    session: &mut Session,
    version: i16,
    request: OffsetCommitRequest,
) -> OffsetCommitResponse {
    let group = open_group(session, "group.commit", &request.group);
    let mut offsets = Vec::new();
    let mut topics = Vec::new();
    for requested in request.topics {
        let found = group.as_ref().map_err(|error| *error).and_then(|group| {
            let topic = requested.name.parse().map_err(|_| error::INVALID_TOPIC)?;
            Ok((group.partitions(&topic).map_err(error::code)?, topic))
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
    if let Err(error) = committed {
        let all = topics.iter_mut().flat_map(|topic: &mut TopicResult| &mut topic.partitions);
        all.filter(|result| result.error == NONE).for_each(|result| result.error = error);
    }
    OffsetCommitResponse { throttle_ms: 0, topics }
}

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
    // Clients reset an offset with a negative one.
    let offset = u64::try_from(committed.offset).ok().map(Offset);
    Ok(CommittedOffset { partition: TopicPartition { topic, partition }, offset, metadata })
}

pub(crate) async fn offset_fetch(
    session: &mut Session,
    _: i16,
    request: OffsetFetchRequest,
) -> OffsetFetchResponse {
    let (error, mut committed) = match committed(session, &request.group).await {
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
            OffsetFetchedPartition {
                partition,
                offset: found
                    .as_ref()
                    .and_then(|entry| entry.offset)
                    .map_or(-1, |offset| signed(offset.0)),
                leader_epoch: NO_EPOCH,
                // Moved, so that repeating a partition does not multiply it.
                metadata: Some(
                    found.map(|offset| std::mem::take(&mut offset.metadata)).unwrap_or_default(),
                ),
                error,
            }
        };
        let partitions = partitions.into_iter().map(fetched).collect();
        OffsetFetchedTopic { name, partitions }
    });
    OffsetFetchResponse { throttle_ms: 0, topics: topics.collect(), error }
}

/// Returns a group's committed offsets for the topics that the client may consume.
async fn committed(
    session: &Session,
    group: &str,
) -> Result<BTreeMap<(TopicName, i32), CommittedOffset>, i16> {
    let offsets = open_group(session, "group.offsets", group)?.offsets().await;
    let visible = offsets.map_err(error::group_code)?.into_iter();
    let key =
        |partition: &TopicPartition| (partition.topic.clone(), partition.partition.cast_signed());
    Ok(visible.map(|offset| (key(&offset.partition), offset)).collect())
}

pub(crate) async fn offset_delete(
    session: &mut Session,
    _: i16,
    request: OffsetDeleteRequest,
) -> OffsetDeleteResponse {
    let mut partitions = Vec::new();
    let mut topics = Vec::new();
    for OffsetDeleteTopic { name, partitions: wanted } in request.topics {
        let found = name.parse::<TopicName>().map_err(|_| error::INVALID_TOPIC);
        let results = wanted.into_iter().map(|partition| {
            if let Ok(topic) = &found {
                partitions
                    .push(TopicPartition { topic: topic.clone(), partition: index(partition) });
            }
            PartitionResult { partition, error: found.as_ref().err().copied().unwrap_or(NONE) }
        });
        let results = results.collect();
        topics.push(TopicResult { name, partitions: results });
    }
    let deleted = match parse_group(&request.group) {
        Ok(group) => session.caller().call(ops::GroupDeleteOffsets { group, partitions }).await,
        Err(error) => return OffsetDeleteResponse { error, throttle_ms: 0, topics },
    };
    let error = deleted.err().map_or(NONE, error::group_code);
    OffsetDeleteResponse { error, throttle_ms: 0, topics }
}
