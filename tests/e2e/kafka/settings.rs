//! Topic settings, and the requests that create topics and partitions.

use bytes::{Buf as _, Bytes};
use logmill_tests::kafka::{
    Api, Connection, Fields, after_partition, fields, keyed_record, produce, record,
};
use logmill_tests::{Broker, Cluster, ObjectStore, Setup, until};

use crate::PROGRAM;

const MESSAGE_TOO_LARGE: i16 = 10;
const INVALID_TIMESTAMP: i16 = 32;
const INVALID_PARTITIONS: i16 = 37;
const INVALID_REPLICATION_FACTOR: i16 = 38;
const INVALID_REPLICA_ASSIGNMENT: i16 = 39;
const INVALID_REQUEST: i16 = 42;
const POLICY_VIOLATION: i16 = 44;
const INVALID_RECORD: i16 = 87;

/// The start of a request for the settings of the topic `t`.
fn resource() -> Fields {
    fields().i32(1).raw(&[2]).string("t")
}

async fn set(kafka: &mut Connection, name: &str, value: &str) {
    let request = resource().i32(1).string(name).raw(&[0]).string(value).raw(&[0]);
    let response = kafka.call(Api::IncrementalAlterConfigs, 0, &request).await;
    assert_eq!(response.slice(8..).get_i16(), 0, "{response:?}");
}

fn contains(response: &Bytes, part: &Fields) -> bool {
    response.windows(part.0.len()).any(|bytes| bytes == part.0)
}

/// Whether a resource reports a value with this source.
async fn reports(kafka: &mut Connection, of: Fields, name: &str, value: &str, source: u8) -> bool {
    let response = kafka.call(Api::DescribeConfigs, 1, &of.i32(-1).raw(&[0])).await;
    contains(&response, &fields().string(name).string(value).raw(&[0, source]))
}

async fn partitions(broker: &Broker, topic: &str) -> usize {
    broker.admin().await.topic(topic.parse().unwrap()).await.unwrap().partitions.len()
}

#[tokio::test]
async fn produced_batches_follow_the_settings_of_their_topic() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    let small = record("v", &[]);
    let request = produce("t", -1, -1, &small);
    set(&mut kafka, "max.message.bytes", &(61 + small.0.len()).to_string()).await;
    assert_eq!(kafka.produce("t", &record("vv", &[])).await, MESSAGE_TOO_LARGE);
    let mut ack = after_partition(kafka.call(Api::Produce, 3, &request).await);
    assert_eq!((ack.get_i16(), ack.get_i64(), ack.get_i64()), (0, 0, -1));

    // The record is from 1970.
    set(&mut kafka, "message.timestamp.before.max.ms", "1000").await;
    assert_eq!(kafka.produce("t", &small).await, INVALID_TIMESTAMP);
    set(&mut kafka, "message.timestamp.type", "LogAppendTime").await;
    let mut ack = after_partition(kafka.call(Api::Produce, 3, &request).await);
    assert_eq!((ack.get_i16(), ack.get_i64()), (0, 1));
    assert!(ack.get_i64() > 1);

    set(&mut kafka, "cleanup.policy", "compact").await;
    let mut ack = after_partition(kafka.call(Api::Produce, 8, &request).await);
    assert_eq!(ack.get_i16(), INVALID_RECORD);
    ack.advance(24);
    assert_eq!((ack.get_i32(), ack.get_i32()), (1, 0), "it identifies the record");
}

#[tokio::test]
async fn settings_are_kept_until_they_are_reset() {
    let broker = Broker::start(PROGRAM).await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    let create = fields().i32(1).string("t").i32(1).i16(1).i32(0);
    let create = create.i32(1).string("min.insync.replicas").string("2").i32(0);
    kafka.call(Api::CreateTopics, 0, &create).await;
    set(&mut kafka, "segment.ms", "5").await;
    set(&mut kafka, "retention.ms", "0").await;
    assert!(reports(&mut kafka, resource(), "retention.ms", "1", 1).await);
    broker.run("topic alter t --retention-time 1d --yes").await.ok();
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    assert!(reports(&mut kafka, resource(), "min.insync.replicas", "2", 1).await);
    assert!(reports(&mut kafka, resource(), "segment.ms", "5", 1).await);
    kafka.call(Api::AlterConfigs, 0, &resource().i32(0).raw(&[0])).await;
    assert!(reports(&mut kafka, resource(), "min.insync.replicas", "1", 5).await);
}

#[tokio::test]
async fn a_topic_that_is_created_with_a_maximum_lag_is_compacted() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create t --compact --kafka-setting max.compaction.lag.ms=1").await.ok();
    let client = broker.client().await;
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    // One batch: after a pass that saw only the old value, the cleaner would pause for a minute.
    let records = ["old", "new"].map(|value| logmill_tests::record("k", value));
    let batch = logmill_model::RecordBatch::from_records(&records).unwrap();
    producer.send_batch(0, batch).await.unwrap().wait().await.unwrap();
    until("the old value is removed", async || (broker.values("t").await == ["new"]).then_some(()))
        .await;
}

#[tokio::test]
async fn a_topic_can_be_described_as_soon_as_a_cluster_has_created_it() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 2).await;
    for (number, broker) in &cluster.brokers {
        let mut kafka = Connection::authenticated(broker, "").await;
        for name in ["a", "b"].map(|name| format!("{name}{number}")) {
            let create = fields().i32(1).string(&name).i32(1).i16(1).i32(0).i32(0).i32(0);
            kafka.call(Api::CreateTopics, 0, &create).await;
            let topic = fields().i32(1).raw(&[2]).string(&name);
            assert!(reports(&mut kafka, topic, "min.insync.replicas", "1", 5).await, "{name}");
        }
    }
}

#[tokio::test]
async fn concurrent_changes_through_two_brokers_have_the_effect_of_a_serial_order() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 2).await;
    // A shard that moves closes connections.
    until("each broker has a shard", async || {
        (cluster.owner_of(0).await != cluster.owner_of(1).await).then_some(())
    })
    .await;
    cluster.brokers[&0].create_topic("t", 2).await;
    let mut first = Connection::authenticated(&cluster.brokers[&0], "").await;
    let mut second = Connection::authenticated(&cluster.brokers[&1], "").await;
    for retention in ["1000", "2000", "3000", "4000"] {
        set(&mut first, "cleanup.policy", "delete").await;
        tokio::join!(
            set(&mut first, "cleanup.policy", "compact"),
            set(&mut second, "retention.ms", retention)
        );
        assert!(reports(&mut first, resource(), "cleanup.policy", "compact", 1).await);
        assert!(reports(&mut first, resource(), "retention.ms", retention, 1).await);
        std::mem::swap(&mut first, &mut second);
    }
}

#[tokio::test]
async fn topics_get_the_default_partition_count() {
    let flags = vec!["--default-partitions".to_owned(), "3".to_owned()];
    let broker = Broker::start_with(PROGRAM, Setup { flags, ..Setup::default() }).await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    let node = fields().i32(1).raw(&[4]).string("1");
    assert!(reports(&mut kafka, node, "num.partitions", "3", 4).await);
    kafka.call(Api::Metadata, 0, &fields().i32(1).string("used")).await;
    assert_eq!(partitions(&broker, "used").await, 3);

    // A flexible version: lengths are one more, and each structure ends with empty tags.
    let create = fields().raw(b"\0\x02\x02t").i32(-1).i16(-1);
    let create = create.raw(b"\x01\x02\x0bsegment.ms\x025\0\0").i32(0).raw(&[0, 0]);
    let mut response = kafka.call(Api::CreateTopics, 7, &create).await.slice(8..);
    assert_ne!(response.get_u128(), 0, "the topic's ID");
    assert_eq!((response.get_i16(), response.get_u8()), (0, 0));
    assert_eq!((response.get_i32(), response.get_i16()), (3, 1));
    assert!(contains(&response, &fields().raw(b"\x0bsegment.ms\x025\0\x01")));
    assert_eq!(partitions(&broker, "t").await, 3);
}

#[tokio::test]
async fn counts_and_assignments_are_validated() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    let assigned = |partition, node| fields().i32(1).i32(partition).i32(1).i32(node);
    for (count, replicas, assignments, error) in [
        (2, 3, fields().i32(0), 0),
        (0, 1, fields().i32(0), INVALID_PARTITIONS),
        (1, 0, fields().i32(0), INVALID_REPLICATION_FACTOR),
        (1, -1, assigned(0, 1), INVALID_REQUEST),
        (-1, -1, assigned(1, 1), INVALID_REPLICA_ASSIGNMENT),
        (-1, -1, assigned(0, -7), INVALID_REPLICA_ASSIGNMENT),
    ] {
        let create = fields().i32(1).string("u").i32(count).i16(replicas).raw(&assignments.0);
        let response = kafka.call(Api::CreateTopics, 1, &create.i32(0).i32(0).raw(&[1])).await;
        assert_eq!(response.slice(7..).get_i16(), error, "{response:?}");
    }
    for (count, is_dry_run, error, after) in
        [(2, 1, 0, 1), (1, 1, INVALID_PARTITIONS, 1), (2, 0, 0, 2), (2, 0, INVALID_PARTITIONS, 2)]
    {
        let extend = fields().raw(b"\0\x02\x02t").i32(count).raw(&[0, 0]).i32(0);
        let response = kafka.call(Api::CreatePartitions, 3, &extend.raw(&[is_dry_run, 0])).await;
        assert_eq!(response.slice(8..).get_i16(), error, "{response:?}");
        assert_eq!(partitions(&broker, "t").await, after);
    }
}

#[tokio::test]
async fn records_are_deleted_only_if_the_cleanup_policy_includes_delete() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create t --compact").await.ok();
    let mut kafka = Connection::authenticated(&broker, "").await;
    for key in ["a", "b"] {
        assert_eq!(kafka.produce("t", &keyed_record(Some(key), key, &[])).await, 0);
    }
    for (name, value, offset, expected, kept) in [
        ("segment.ms", "5", -1, (-1, POLICY_VIOLATION), 2),
        ("retention.ms", "86400000", 1, (-1, POLICY_VIOLATION), 2),
        ("cleanup.policy", "compact,delete", 1, (1, 0), 1),
        ("cleanup.policy", "compact", 99, (-1, POLICY_VIOLATION), 1),
    ] {
        set(&mut kafka, name, value).await;
        let request = fields().partition("t").i64(offset).i32(0);
        let mut result =
            after_partition(kafka.call(Api::DeleteRecords, 0, &request).await.slice(4..));
        assert_eq!((result.get_i64(), result.get_i16()), expected, "{name}={value}");
        assert_eq!(broker.values("t").await.len(), kept, "{name}={value}");
    }
}

#[tokio::test]
async fn a_broker_reports_its_settings_under_the_names_of_broker_configs() {
    let flags = vec!["--create-topics=false".to_owned()];
    let broker = Broker::start_with(PROGRAM, Setup { flags, ..Setup::default() }).await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    let node = || fields().i32(1).raw(&[4]).string("1");
    for (name, value, source) in [
        ("auto.create.topics.enable", "false", 4),
        ("default.replication.factor", "1", 5),
        ("log.cleanup.policy", "delete", 5),
        ("log.retention.ms", "-1", 5),
        ("message.max.bytes", "1048588", 5),
        ("min.insync.replicas", "1", 5),
        ("transaction.max.timeout.ms", "900000", 5),
    ] {
        assert!(reports(&mut kafka, node(), name, value, source).await, "{name}");
    }
    assert!(!reports(&mut kafka, node(), "cleanup.policy", "delete", 5).await);
}

#[tokio::test]
async fn a_topic_with_records_grows_unless_a_deployment_relies_on_its_keys() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.produce("t", &["v"]).await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    let extend = |count| fields().i32(1).string("t").i32(count).i32(-1).i32(0).raw(&[0]);
    assert_eq!(kafka.call(Api::CreatePartitions, 0, &extend(2)).await.slice(11..).get_i16(), 0);
    broker.run("queue create ordered --on t --order key").await.ok();
    let response = kafka.call(Api::CreatePartitions, 0, &extend(3)).await;
    assert_eq!(response.slice(11..).get_i16(), POLICY_VIOLATION);
    assert!(contains(&response, &fields().raw(b"ordered; run `logmill topic alter t")));
    assert_eq!(partitions(&broker, "t").await, 2);
}
