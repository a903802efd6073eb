//! Lists a broker's content as text, to compare data directories.
//!
//! Omits what a broker may change on its own: sizes, uptime, and in compacted topics all but the
//! last value of each key.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use bytes::Bytes;
use logmill_client::{
    Client, ConsumedRecord, DeploymentDescription, DeploymentStatus, Error, ErrorCode,
    LaneDescription, Offset, StartPosition, SubscribeOptions, TopicDescription,
};

use crate::{until, within};

/// Longer values are listed by length and checksum.
const VALUE_BYTES_MAX: usize = 100;

/// Lists the broker's content once its modules are compiled.
pub async fn listing(client: &Client) -> String {
    let admin = client.admin();
    let mut text = String::new();
    for topic in admin.topics().await.unwrap() {
        write_topic(client, &topic, &mut text).await;
    }
    let deployments = until("the modules are compiled", async || {
        let all = admin.deployments().await.unwrap();
        all.iter().all(|deployment| deployment.state != DeploymentStatus::Compiling).then_some(all)
    })
    .await;
    for deployment in deployments {
        write_deployment(&deployment, &mut text);
    }
    for place in admin.status().await.unwrap().corrupt {
        for lost in place.lost {
            let topic = lost.topic;
            let partition = lost.partition;
            let _ = writeln!(text, "corrupt: {topic}/{partition} {} to {}", lost.from, lost.to);
        }
    }
    text
}

async fn write_topic(client: &Client, topic: &TopicDescription, text: &mut String) {
    let policy = topic.policy;
    let _ = writeln!(text, "topic {} created {}", topic.name, topic.created_ts);
    let time = policy.retention_time_ms;
    let bytes = policy.retention_bytes;
    let _ = writeln!(text, "  retention time {time:?}, bytes {bytes:?}");
    let compact = policy.compact;
    let on_full = policy.on_full.as_str();
    let _ = writeln!(text, "  compact {compact}, on full {on_full}");
    for partition in &topic.partitions {
        let index = partition.partition;
        let start = partition.start;
        let end = partition.end;
        let _ = writeln!(text, "  partition {index} from {start} to {end}");
        let read = read(client, topic, index, start, end);
        let mut read = within("a partition is read", read).await;
        if policy.compact {
            read = last_values(read);
        }
        for entry in read {
            match entry {
                Read::Record(record) => write_record(&record, text),
                Read::Corrupt(from, to) => _ = writeln!(text, "    {from} to {to}: corrupt"),
            }
        }
    }
}

enum Read {
    Record(ConsumedRecord),
    Corrupt(Offset, Offset),
}

async fn read(
    client: &Client,
    topic: &TopicDescription,
    partition: u32,
    mut next: Offset,
    end: Offset,
) -> Vec<Read> {
    let mut read = Vec::new();
    while next < end {
        let options = SubscribeOptions::new(topic.name.clone()).partition(partition);
        let from = options.from(StartPosition::Offset(next)).until_end();
        let mut subscriber = client.subscribe(from).await.unwrap();
        let broken = loop {
            match subscriber.next().await {
                Some(Ok(record)) => {
                    next = Offset(record.offset.0 + 1);
                    read.push(Read::Record(record));
                }
                Some(Err(error)) => break Some(error),
                None => break None,
            }
        };
        let Some(error) = broken else { break };
        let to = corrupt_until(client, topic, partition, next, &error).await;
        read.push(Read::Corrupt(next, to));
        next = to;
    }
    read
}

/// The end of the corrupt range that contains this offset.
async fn corrupt_until(
    client: &Client,
    topic: &TopicDescription,
    partition: u32,
    offset: Offset,
    error: &Error,
) -> Offset {
    assert_eq!(error.code(), Some(ErrorCode::Corrupt), "{error}");
    let corrupt = client.admin().status().await.unwrap().corrupt;
    let mut lost = corrupt.iter().flat_map(|place| &place.lost);
    let found = lost.find(|range| {
        let is_same_partition = range.topic == topic.name.as_str() && range.partition == partition;
        is_same_partition && range.from <= offset && offset < range.to
    });
    found.unwrap_or_else(|| panic!("{corrupt:?} does not include {error}")).to
}

/// The final content of a compacted topic: the last value of each key, without deleted ones.
fn last_values(read: Vec<Read>) -> Vec<Read> {
    let mut last = BTreeMap::new();
    let mut rest = Vec::new();
    for entry in read {
        match entry {
            Read::Record(consumed) if consumed.record.value.is_some() => {
                last.insert(consumed.record.key.clone(), consumed);
            }
            Read::Record(consumed) => _ = last.remove(&consumed.record.key),
            Read::Corrupt(..) => rest.push(entry),
        }
    }
    rest.extend(last.into_values().map(Read::Record));
    rest
}

fn write_record(consumed: &ConsumedRecord, text: &mut String) {
    let record = &consumed.record;
    let _ =
        write!(text, "    {} at {} made {}", consumed.offset, consumed.append_ts, record.create_ts);
    let _ = write!(text, ": {} = {}", shown(record.key.as_ref()), shown(record.value.as_ref()));
    for header in &record.headers {
        let _ = write!(text, " [{} = {}]", header.name, shown(Some(&header.value)));
    }
    text.push('\n');
}

fn shown(bytes: Option<&Bytes>) -> String {
    match bytes {
        None => "none".to_owned(),
        Some(bytes) if bytes.len() > VALUE_BYTES_MAX => {
            format!("{} bytes, CRC-32C {:08x}", bytes.len(), crc32c::crc32c(bytes))
        }
        Some(bytes) => format!("\"{}\"", bytes.escape_ascii()),
    }
}

fn write_deployment(deployment: &DeploymentDescription, text: &mut String) {
    let name = &deployment.name;
    let world = deployment.world;
    let version = deployment.active_version;
    let _ = writeln!(text, "deployment {name}, {world}, version {version}");
    let reason = deployment.reason.as_deref().unwrap_or("none");
    let _ = writeln!(text, "  {}, reason {reason}", deployment.state.as_str());
    if let Some(digest) = deployment.digest {
        let _ = writeln!(text, "  digest {digest}");
    }
    let sources: Vec<_> = deployment.sources.iter().map(ToString::to_string).collect();
    let outputs =
        deployment.settings.out.iter().map(|grant| format!("{}={}", grant.name(), grant.topic));
    let sources = sources.join(" ");
    let outputs = outputs.collect::<Vec<_>>().join(" ");
    let _ = writeln!(text, "  from {sources}; to {outputs}");
    let _ = writeln!(text, "  config {:?}", deployment.settings.config);
    if let Some(delivery) = deployment.settings.delivery() {
        let logmill_model::DeliverySpec { max_attempts, backoff, on_failure, from, .. } = delivery;
        let _ = writeln!(text, "  attempts {max_attempts}, backoff {backoff}, {on_failure:?}");
        let _ = writeln!(text, "  begun at {from}");
    }
    let unrouted = deployment.settings.unrouted().cloned().unwrap_or_default();
    let _ = writeln!(text, "  unrouted {unrouted:?}");
    let _ = writeln!(
        text,
        "  memory {}, deadline {}",
        deployment.limits.memory_bytes, deployment.limits.deadline_ms
    );
    for lane in &deployment.lanes {
        write_lane(lane, text);
    }
    let counts = deployment.counts;
    let _ = writeln!(
        text,
        "  done {}, outputs {}, retried {}, dead-lettered {}, dropped {}, errors {}, trapped {}, \
         timed out {}, lost {}",
        counts.done,
        counts.outputs,
        counts.retried,
        counts.dead_lettered,
        counts.dropped,
        counts.errors,
        counts.trapped,
        counts.timed_out,
        counts.lost
    );
}

fn write_lane(lane: &LaneDescription, text: &mut String) {
    let topic = &lane.topic;
    let partition = lane.partition;
    let cursor = lane.cursor;
    let lag = lane.lag;
    let state = lane.state.as_str();
    let _ = write!(text, "  lane {topic}/{partition} at {cursor}, lag {lag}, {state}");
    if let Some(lost) = lane.lost {
        let _ = write!(text, ", lost {} to {}", lost.from, lost.to);
    }
    text.push('\n');
}
