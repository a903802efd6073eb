//! Topics that a shard writes to, although it has none of their partitions.

use logmill_model::partition_of_key;
use logmill_tests::{Broker, Cluster, ObjectStore, pipeline, record, until};

use crate::PROGRAM;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_records_use_added_partitions_at_once() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 2).await;
    let broker = &cluster.brokers[&0];
    broker.run("topic create from --partitions 1 --shard 0").await.ok();
    broker.run("topic create to --partitions 1 --shard 1").await.ok();
    broker.run("binding create copy --on from --to to").await.ok();
    broker
        .run("topic delete to --yes")
        .await
        .rejected(1, "in use by a deployment of another shard");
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

    Box::pin(check_chain_is_applied(broker)).await;

    let tenant = broker.with_token("tenant", "--allow admin --topic own*").await;
    tenant.run("topic create own --shard 0").await.ok();
    for line in ["topic create own2 --shard 2", "topic move own --shard 2"] {
        tenant.run(line).await.rejected(1, "has no shard 2 yet");
    }
}

/// Creating a topic in shard 1 waits for the contents of shard 0, which then have the name that is deleted.
async fn check_name_is_released(broker: &Broker) {
    broker.run("topic create reused --shard 0").await.ok();
    broker.run("topic create later --shard 1").await.ok();
    broker.run("topic delete reused --yes").await.ok();
    broker.run("topic create reused --shard 1").await.ok();
}

/// Shard 1 still has the proxy of the deleted target, in which `key` has a partition that the new one lacks.
async fn check_recreated_target(broker: &Broker, key: &str) {
    broker.run("topic create source --partitions 2").await.ok();
    broker.run("topic create target --partitions 4 --shard 0").await.ok();
    let bind = "binding create again --on source --to target";
    broker.run(bind).await.ok();
    broker.run("binding delete again --yes").await.ok();
    broker.run("topic delete target --yes").await.ok();
    broker.run("topic create target --partitions 1 --shard 0").await.ok();
    broker.run(bind).await.ok();
    pipeline::send(&broker.client().await, "source", vec![(1, record(key, "v".to_owned()))]).await;
    until("the copy has arrived in the new topic", async || {
        (broker.values("target").await == ["v"]).then_some(())
    })
    .await;
}

/// The writer's shard has a part of one target, and a proxy of the other that it has only just created.
async fn check_topics_in_use(broker: &Broker) {
    broker.run("topic create lone --partitions 1 --shard 1").await.ok();
    for (topic, flags) in [("wide", "--partitions 2"), ("far", "--partitions 1 --shard 0")] {
        broker.run(&format!("topic create {topic} {flags}")).await.ok();
        broker.run(&format!("binding create to-{topic} --on lone --to {topic}")).await.ok();
        broker.run(&format!("topic delete {topic} --yes")).await.rejected(1, "is in use by");
    }
}

/// By default, `first` would be spread, and `second` would be in one shard.
async fn check_chain_is_applied(broker: &Broker) {
    let project = tempfile::tempdir().unwrap();
    let text = r#"
        project = "chain"
        topic = [{ name = "first", partitions = 2 }, { name = "second" }]
        binding = [
            { name = "one", on = ["first"], to = ["second"] },
            { name = "two", on = ["second"], to = ["third"] },
        ]
    "#;
    std::fs::write(project.path().join("logmill.toml"), text).unwrap();
    broker.run(&format!("apply {} --yes", project.path().display())).await.ok();
}
