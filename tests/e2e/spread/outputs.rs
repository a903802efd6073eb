//! Topics that a shard writes to, although it has none of their partitions.

use logmill_model::partition_of_key;
use logmill_tests::{Broker, Cluster, ObjectStore, pipeline, record, until};

use crate::PROGRAM;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_records_use_added_partitions_at_once() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 2).await;
    let broker = &cluster.brokers[&0];
    broker.run("topic create from --partitions 1").await.ok();
    broker.run("topic create to --shard-offset 1 --no-spread").await.ok();
    broker.run("binding create copy --on from --out to").await.ok();
    broker.run("topic delete to --yes").await.rejected(1, "is in use by");
    broker.run("topic alter to --partitions 4 --yes").await.ok();
    let key = ["a", "b", "c", "d"]
        .into_iter()
        .find(|key| partition_of_key(key.as_bytes(), 4) > 0)
        .unwrap();
    broker.logmill(&["produce", "from", "v", "--key", key]).await.ok();
    let admin = broker.client().await.admin();
    let topic = until("the copy has arrived", async || {
        Some(admin.topic("to".parse().unwrap()).await.unwrap()).filter(|topic| topic.records() == 1)
    })
    .await;
    assert_eq!(topic.partitions[0].records(), 0);
    Box::pin(check_topics_in_use(broker)).await;
    Box::pin(check_recreated_target(broker, key)).await;
    Box::pin(check_name_is_released(broker)).await;
}

async fn check_name_is_released(broker: &Broker) {
    broker.run("topic create reused").await.ok();
    broker.run("topic delete reused --yes").await.ok();
    broker.run("topic create reused --shard-offset 1").await.ok();
}

/// Shard 1 has written to the deleted target, in which `key` has a partition that the new one lacks.
async fn check_recreated_target(broker: &Broker, key: &str) {
    broker.run("topic create source --partitions 2").await.ok();
    broker.run("topic create target --partitions 4 --no-spread").await.ok();
    let bind = "binding create again --on source --out target";
    broker.run(bind).await.ok();
    broker.run("binding delete again --yes").await.ok();
    broker.run("topic delete target --yes").await.ok();
    broker.run("topic create target --partitions 1").await.ok();
    broker.run(bind).await.ok();
    pipeline::send(&broker.client().await, "source", vec![(1, record(key, "v".to_owned()))]).await;
    until("the copy has arrived in the new topic", async || {
        (broker.values("target").await == ["v"]).then_some(())
    })
    .await;
}

/// The writer's shard has a part of one target, and none of the other.
async fn check_topics_in_use(broker: &Broker) {
    broker.run("topic create lone --partitions 1 --shard-offset 1").await.ok();
    for (topic, flags) in [("wide", "--partitions 2"), ("far", "--partitions 1")] {
        broker.run(&format!("topic create {topic} {flags}")).await.ok();
        broker.run(&format!("binding create to-{topic} --on lone --out {topic}")).await.ok();
        broker.run(&format!("topic delete {topic} --yes")).await.rejected(1, "is in use by");
    }
}
