//! The client and the CLI on spread topics.

use logmill_client::{ErrorCode, GroupReset, Offset, Record, StartPosition, SubscribeOptions, ops};
use logmill_model::RecordBatch;
use logmill_tests::{Cluster, ObjectStore, read_all, record, within};
use logmill_wire::Mode;
use serde_json::{Value, json};

use crate::PROGRAM;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_reach_every_shard_of_a_topic() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 4).await;
    let broker = &cluster.brokers[&0];
    let created: Value = broker.json("topic create t --partitions 8").await;
    assert_eq!(created["shards"], json!([0, 1, 2, 3]));
    broker.run("topic create half --partitions 2").await.ok();
    let shifted: Value = broker.json("topic create shifted --partitions 3 --shard-offset 3").await;
    assert_eq!(shifted["shards"], json!([3, 0, 1]));
    assert!(broker.run("topic describe shifted").await.ok().stdout.contains("in shards 3, 0 to 1"));
    broker.run("topic create one --shard-offset 1").await.ok();
    assert!(broker.run("topic describe t").await.ok().stdout.contains("in shards 0 to 3"));

    broker.produce("half", &["1", "2", "3", "4"]).await;
    let printed: Vec<Value> = broker.run("consume half -o json").await.ok().json();
    assert_eq!(printed.len(), 4);

    let client = broker.client().await;
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    for _ in 0..8 {
        let keyless = Record { key: None, ..record("k", "x") };
        within("an ack", producer.send(keyless).await.unwrap().wait()).await.unwrap();
    }
    let records = read_all(&client, "t").await;
    assert!(records.iter().map(|found| found.partition).eq(0..8));

    let options = SubscribeOptions::new("t".parse().unwrap()).group("g".parse().unwrap());
    let mut reading = client.subscribe(options.until_end()).await.unwrap();
    for _ in 0..8 {
        within("a record", reading.next()).await.unwrap().unwrap();
    }
    assert!(within("the end", reading.next()).await.is_none());
    reading.close().await;

    let batch = |partition| (partition, RecordBatch::from_records(&[record("k", "x")]).unwrap());
    let error = producer.send_all(vec![batch(0), batch(1)]).await.unwrap_err();
    assert!(error.to_string().contains("different shards"), "{error}");
    let _handles = producer.send_all(vec![batch(1), batch(5)]).await.unwrap();
    within("all records are acked", producer.flush()).await.unwrap();
    let lag = async || {
        let group = client.admin().group("g".parse().unwrap()).await.unwrap();
        group.partitions.iter().map(|partition| partition.lag).sum::<u64>()
    };
    assert_eq!(lag().await, 2);
    for (from, expected) in [("earliest", 10), ("latest", 0)] {
        broker.run(&format!("group reset g --topic t --to {from} --yes")).await.ok();
        assert_eq!(lag().await, expected, "{from}");
    }
    // The broker resolves the position, as it must for the console.
    for (topic, partitions) in [("t", 8), ("one", 1)] {
        let reset = GroupReset {
            group: "g".parse().unwrap(),
            topic: topic.parse().unwrap(),
            partition: None,
            to: StartPosition::Ago(3_600_000),
            mode: Mode::Force,
        };
        assert_eq!(client.admin().call(ops::GroupReset(reset)).await.unwrap().len(), partitions);
    }
    let beyond = GroupReset {
        group: "g".parse().unwrap(),
        topic: "t".parse().unwrap(),
        partition: Some(1),
        to: StartPosition::Offset(Offset(3)),
        mode: Mode::Force,
    };
    let error = client.admin().call(ops::GroupReset(beyond)).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::OffsetOutOfRange));
    assert_eq!(lag().await, 10);
}
