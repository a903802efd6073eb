//! Details of Kafka's protocol that clients depend on, tested with raw requests.

use bytes::Buf as _;
use logmill_tests::kafka::{Api, Connection, after_partition, fields, frame, produce, record};
use logmill_tests::{Broker, Cluster, DataDir, ObjectStore, until};
use tokio::io::AsyncWriteExt as _;

use crate::PROGRAM;

/// A broker with the topic `t`, and a connection to it.
async fn start() -> (Broker, Connection) {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let kafka = Connection::authenticated(&broker, "").await;
    (broker, kafka)
}

#[tokio::test]
async fn retention_applies_only_if_the_cleanup_policy_includes_delete() {
    const INVALID_CONFIG: i16 = 40;
    let (broker, mut kafka) = start().await;
    let topic = || fields().i32(1).raw(&[2]).string("t");
    for (name, value, error, retention) in [
        ("cleanup.policy", "compact", 0, None),
        ("retention.ms", "12345", 0, None),
        ("cleanup.policy", "compact,delete", 0, Some(12_345)),
        ("retention.ms", "-1", 0, None),
        ("retention.ms", "777", 0, Some(777)),
        ("retention.ms", "-2", INVALID_CONFIG, Some(777)),
        ("retension.ms", "1", INVALID_CONFIG, Some(777)),
        ("cleanup.policy", "compact", 0, None),
        ("cleanup.policy", "delete", 0, Some(777)),
    ] {
        let set = topic().i32(1).string(name).raw(&[0]).string(value).raw(&[0]);
        let response = kafka.call(Api::IncrementalAlterConfigs, 0, &set).await;
        let policy = broker.admin().await.topic("t".parse().unwrap()).await.unwrap().policy;
        assert_eq!(
            (response.slice(8..).get_i16(), policy.retention_time_ms),
            (error, retention),
            "{name}={value}"
        );
        let described = kafka.call(Api::DescribeConfigs, 0, &topic().i32(-1)).await;
        let entry = fields().string(name).string(value).0;
        assert_eq!(described.windows(entry.len()).any(|bytes| bytes == entry), error == 0);
    }
}

#[tokio::test]
async fn fetches_of_a_route_only_topic_succeed_and_are_logged_once() {
    let (broker, mut kafka) = start().await;
    for topic in ["first-exchange", "last-exchange"] {
        broker.run(&format!("topic create {topic} --route-only")).await.ok();
    }
    for topic in ["t", "first-exchange", "first-exchange", "last-exchange"] {
        assert!(kafka.fetch(topic).await.is_empty());
    }
    let warnings = until("the last warning", async || {
        let log = broker.stderr();
        let lines = log.lines().filter(|line| line.contains("reads a route-only topic"));
        let lines: Vec<String> = lines.map(str::to_owned).collect();
        lines.iter().any(|line| line.contains("last-exchange")).then_some(lines)
    })
    .await;
    assert_eq!(warnings.len(), 2, "{warnings:?}");
}

#[tokio::test]
async fn cleanup_policies_are_appended_and_subtracted() {
    const APPEND: u8 = 2;
    const SUBTRACT: u8 = 3;
    const INVALID_CONFIG: i16 = 40;
    let (_broker, mut kafka) = start().await;
    let topic = || fields().i32(1).raw(&[2]).string("t");
    for (name, operation, value, error, policy) in [
        ("cleanup.policy", APPEND, "compact", 0, "compact,delete"),
        ("cleanup.policy", APPEND, "compact", 0, "compact,delete"),
        ("cleanup.policy", SUBTRACT, "delete", 0, "compact"),
        ("cleanup.policy", SUBTRACT, "compact", INVALID_CONFIG, "compact"),
        ("cleanup.policy", APPEND, "other", INVALID_CONFIG, "compact"),
        ("retention.ms", APPEND, "1", INVALID_CONFIG, "compact"),
        ("cleanup.policy", APPEND, "delete", 0, "compact,delete"),
        ("cleanup.policy", SUBTRACT, "compact", 0, "delete"),
    ] {
        let change = topic().i32(1).string(name).raw(&[operation]).string(value).raw(&[0]);
        let response = kafka.call(Api::IncrementalAlterConfigs, 0, &change).await;
        assert_eq!(response.slice(8..).get_i16(), error, "{name} {operation} {value}");
        let described = kafka.call(Api::DescribeConfigs, 0, &topic().i32(-1)).await;
        let entry = fields().string("cleanup.policy").string(policy).0;
        assert!(described.windows(entry.len()).any(|bytes| bytes == entry), "{described:?}");
    }
}

#[tokio::test]
async fn topic_settings_are_validated_and_reported() {
    const INVALID_CONFIG: i16 = 40;
    let (_broker, mut kafka) = start().await;
    for (name, value, error) in [
        ("segment.bytes", "52428800", ""),
        ("segment.bytes", "2147483648", "must be an integer between 14 and 2147483647"),
        ("min.insync.replicas", "2", ""),
        ("min.cleanable.dirty.ratio", "0.01", ""),
        ("min.cleanable.dirty.ratio", "2", "must be between 0 and 1"),
        ("preallocate", " TRUE", ""),
        ("preallocate", "yes", "must be true or false"),
        ("leader.replication.throttled.replicas", "0:1, 1:2", ""),
        ("message.timestamp.type", "CreateTime", ""),
        ("message.timestamp.type", "LogAppendTime", ""),
        ("message.timestamp.before.max.ms", "1000", ""),
        ("compression.type", "producer", ""),
        ("compression.type", "zstd", ""),
        ("compression.type", "brotli", "must be uncompressed or"),
        ("max.message.bytes", "1048588", ""),
        ("message.timestamp.after.max.ms", "3600000", ""),
        ("max.message.bytes", "1000012", ""),
        ("max.message.bytes", "1000", ""),
        ("max.message.bytes", "10485760", ""),
        ("max.message.bytes", "16777217", "between 0 and 16777216"),
        ("delete.retention.ms", "100", ""),
        ("delete.retention.ms", "86400001", ""),
        ("min.compaction.lag.ms", "1", ""),
        ("max.compaction.lag.ms", "86400000", ""),
        ("min.compaction.lag.ms", "86400001", "must not exceed max.compaction.lag.ms"),
    ] {
        let topic = fields().i32(1).raw(&[2]).string("t");
        let set = topic.i32(1).string(name).raw(&[0]).string(value).raw(&[0]);
        let response = kafka.call(Api::IncrementalAlterConfigs, 0, &set).await;
        let text = String::from_utf8_lossy(&response);
        let expected = if error.is_empty() { 0 } else { INVALID_CONFIG };
        assert_eq!(response.slice(8..).get_i16(), expected, "{name}={value}: {text}");
        assert!(text.contains(error), "{name}={value}: {text}");
    }
    let all = fields().i32(1).raw(&[2]).string("t").i32(-1);
    let described = kafka.call(Api::DescribeConfigs, 0, &all).await;
    for (name, value) in [("max.message.bytes", "10485760"), ("delete.retention.ms", "86400001")] {
        let entry = fields().string(name).string(value).0;
        assert!(described.windows(entry.len()).any(|bytes| bytes == entry), "{name}");
    }
}

#[tokio::test]
async fn only_offset_minus_one_deletes_all_records() {
    const OFFSET_OUT_OF_RANGE: i16 = 1;
    let (broker, mut kafka) = start().await;
    broker.produce("t", &["a", "b"]).await;
    for (offset, error, left) in
        [(-2, OFFSET_OUT_OF_RANGE, 2), (-1001, OFFSET_OUT_OF_RANGE, 2), (-1, 0, 0)]
    {
        let response =
            kafka.call(Api::DeleteRecords, 0, &fields().partition("t").i64(offset).i32(0)).await;
        assert_eq!(after_partition(response.slice(4..)).slice(8..).get_i16(), error);
        assert_eq!(broker.values("t").await.len(), left);
    }
}

async fn producer_id(kafka: &mut Connection) -> i64 {
    kafka.call(Api::InitProducerId, 0, &fields().i16(-1).i32(0)).await.slice(6..).get_i64()
}

#[tokio::test]
async fn a_negative_sequence_is_not_acknowledged_as_a_duplicate() {
    const INVALID_RECORD: i16 = 87;
    let (_broker, mut kafka) = start().await;
    let id = producer_id(&mut kafka).await;
    for (sequence, error) in [(0, 0), (-1, INVALID_RECORD)] {
        let response =
            kafka.call(Api::Produce, 3, &produce("t", id, sequence, &record("v", &[]))).await;
        assert_eq!(after_partition(response).get_i16(), error);
    }
}

#[tokio::test]
async fn fetched_batches_have_a_leader_epoch() {
    let (broker, mut kafka) = start().await;
    broker.produce("t", &["a"]).await;
    assert_eq!(kafka.fetch("t").await.slice(12..).get_i32(), 0);
}

#[tokio::test]
async fn offsets_are_committed_in_versions_0_and_1() {
    let (_broker, mut kafka) = start().await;
    let group = || fields().string("g");
    for (version, offset, commit) in [
        (1, 7, group().i32(-1).string("").partition("t").i64(7).i64(-1).string("")),
        (0, 9, group().partition("t").i64(9).string("")),
    ] {
        assert_eq!(
            after_partition(kafka.call(Api::OffsetCommit, version, &commit).await).get_i16(),
            0
        );
        let fetched = kafka.call(Api::OffsetFetch, version, &group().partition("t")).await;
        assert_eq!(after_partition(fetched).get_i64(), offset);
    }
}

#[tokio::test]
async fn an_unsupported_request_is_logged_with_its_name_and_version() {
    let broker = Broker::start(PROGRAM).await;
    for (api, logged) in [(Api::Fetch, "Fetch v99"), (Api::EndTxn, "EndTxn v99")] {
        assert!(Connection::open(&broker).await.try_call(api, 99, &fields()).await.is_none());
        until(logged, async || broker.stderr().contains(logged).then_some(())).await;
    }
}

#[tokio::test]
async fn pipelined_batches_stay_in_order_with_a_producer_id_of_another_shard() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 2).await;
    let broker = &cluster.brokers[&0];
    broker.run("topic create t --shard-offset 1").await.ok();
    let mut kafka = Connection::authenticated(broker, "").await;
    let id = producer_id(&mut kafka).await;
    let values: Vec<String> = (0..200).map(|number| number.to_string()).collect();
    let mut requests = (0..).zip(&values).map(|(sequence, value)| {
        frame(Api::Produce, 3, &produce("t", id, sequence, &record(value, &[])))
    });
    // A sliding window: each response releases a batch, which must not overtake those in flight.
    let window: Vec<u8> = requests.by_ref().take(20).flatten().collect();
    kafka.0.write_all(&window).await.unwrap();
    for value in &values {
        assert_eq!(after_partition(kafka.receive().await.unwrap()).get_i16(), 0, "batch {value}");
        kafka.0.write_all(&requests.next().unwrap_or_default()).await.unwrap();
    }
    assert_eq!(broker.values("t").await, values);
}

#[tokio::test]
async fn a_broker_of_a_cluster_advertises_the_configured_kafka_address() {
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    cluster.add(0, &DataDir::new(), &["--kafka-advertise", "proxy.example:9092"]).await;
    let mut kafka = Connection::authenticated(&cluster.brokers[&0], "").await;
    let response = kafka.call(Api::Metadata, 1, &fields().i32(0)).await;
    // After the number of brokers and the ID of the first.
    assert!(
        response[8..].starts_with(&fields().string("proxy.example").i32(9092).0),
        "{response:?}"
    );
}

#[tokio::test]
async fn a_spare_broker_stops_relaying_when_it_gets_a_shard() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 3, 2).await;
    let (first, second) = (cluster.owner().await, cluster.owner_of(1).await);
    let spare = &cluster.brokers[&(3 - first - second)];
    let client = spare.with_token("app", "--allow produce").await;
    let mut relayed = Connection::authenticated(&client, "app").await;
    spare.run("topic create t --shard-offset 1").await.ok();
    spare
        .run(&format!("cluster drain {}", cluster.brokers[&second].connection().address))
        .await
        .ok();
    assert!(relayed.receive().await.is_none());
    let mut direct = Connection::authenticated(spare, "").await;
    assert_eq!(direct.produce("t", &record("v", &[])).await, 0);
}
