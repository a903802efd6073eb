//! Handles DescribeLogDirs, which reports the sizes of this broker's partitions. Each shard appears
//! as a log directory.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::ShardId;
use logmill_service::ops;
use logmill_wire::TopicDescription;

use super::{index, signed};
use crate::error::{self, NONE};
use crate::messages::{
    DescribeLogDirsRequest, DescribeLogDirsResponse, LogDir, LogDirPartition, LogDirTopic,
};
use crate::session::Session;

/// The requested partitions by topic.
type Selection = BTreeMap<String, BTreeSet<u32>>;

/// The value that stands for an unknown total or usable size of a log directory's volume.
const UNKNOWN_BYTES: i64 = -1;

pub(crate) async fn describe_log_dirs(
    session: &mut Session,
    _: i16,
    request: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    let selection = request.topics.map(|topics| {
        let mut selection = Selection::new();
        for topic in topics {
            let partitions = topic.partitions.into_iter().map(index);
            selection.entry(topic.name).or_default().extend(partitions);
        }
        selection
    });

    let mut dirs = Vec::new();
    for shard in session.peer.service.local_shards() {
        let id = shard.id();
        let caller = session.caller().pinned(shard);
        let (error, topics) = match caller.call(ops::TopicLs).await {
            Ok(topics) => (NONE, topics),
            Err(fault) => (error::code(fault), Vec::new()),
        };
        dirs.push(LogDir {
            error,
            path: format!("/shard-{}", id.0),
            topics: topics
                .iter()
                .filter_map(|topic| sizes(topic, id, selection.as_ref()))
                .collect(),
            total_bytes: UNKNOWN_BYTES,
            usable_bytes: UNKNOWN_BYTES,
        });
    }
    DescribeLogDirsResponse { throttle_ms: 0, error: NONE, dirs }
}

/// Returns the sizes of the partitions of `topic` that are in `shard` and in `selection`, or `None`
/// if there are none. A `selection` of `None` selects all partitions.
fn sizes(
    topic: &TopicDescription,
    shard: ShardId,
    selection: Option<&Selection>,
) -> Option<LogDirTopic> {
    let selected = match selection {
        Some(topics) => Some(topics.get(topic.name.as_str())?),
        None => None,
    };
    let is_listed = |number: u32| {
        let shards = &topic.shards;
        (shards.is_empty() || shards[number as usize % shards.len()] == shard)
            && selected.is_none_or(|numbers| numbers.contains(&number))
    };

    let listed = topic.partitions.iter().filter(|partition| is_listed(partition.partition));
    let partitions: Vec<_> = listed
        .map(|partition| LogDirPartition {
            partition: partition.partition.cast_signed(),
            bytes: signed(partition.bytes),
            lag: 0,
            is_future: false,
        })
        .collect();
    (!partitions.is_empty()).then(|| LogDirTopic { name: topic.name.to_string(), partitions })
}
