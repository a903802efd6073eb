//! Topics and deployments that are spread over shards behave as on a standalone broker, or are rejected.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use logmill_client::{DeploymentStatus, ProducerOptions, ShardId, TopicDescription, World};
use logmill_tests::{Broker, Cluster, ObjectStore, guest, pipeline, record, until, within};
use serde_json::Value;

use crate::PROGRAM;

const BOTH: [ShardId; 2] = [ShardId(0), ShardId(1)];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spread_topics_and_modules_keep_the_guarantees_of_one_shard() {
    let mut cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 2).await;
    let broker = &cluster.brokers[&0];
    // Each has its own topics, and mostly waits for the other shard.
    tokio::join!(
        Box::pin(async {
            check_placement(broker).await;
            check_rejected_topics(broker).await;
            check_rejected_deployments(broker).await;
            check_rejected_readers(broker).await;
        }),
        Box::pin(check_binding_and_delayed_output(broker)),
        Box::pin(check_rules_between_shards(broker)),
        Box::pin(check_deletion_during_a_deploy(broker)),
        Box::pin(check_dead_letters(broker)),
        Box::pin(check_changes(broker)),
        Box::pin(check_restored_source(broker)),
        Box::pin(check_full_target(broker)),
        Box::pin(pipeline::deploy(broker, &["in"], "1s", "--shard-offset 1")),
    );
    Box::pin(check_pipeline(&mut cluster)).await;
}

pub(super) async fn describe(broker: &Broker, topic: &str) -> TopicDescription {
    broker.admin().await.topic(topic.parse().unwrap()).await.unwrap()
}

/// Deploys the scripted consumer.
pub(super) async fn deploy(broker: &Broker, name: &str, flags: &str) {
    broker.deploy(name, World::Consumer, &guest("scripted").await, flags).await;
}

/// Produces `PARTITION COMMAND` to each of the first partitions.
pub(super) async fn send_to_each(broker: &Broker, topic: &str, partitions: u32, command: &str) {
    let records =
        (0..partitions).map(|at| (at, record(&format!("k{at}"), format!("{at} {command}"))));
    pipeline::send(&broker.client().await, topic, records.collect()).await;
}

/// Waits until a topic has at least `count` records, and returns all values by partition and offset.
pub(super) async fn wait_for_values(broker: &Broker, topic: &str, count: usize) -> Vec<String> {
    let admin = broker.admin().await;
    until(&format!("{topic} has {count} records"), async || {
        let found = admin.topic(topic.parse().unwrap()).await.unwrap();
        (found.records() >= count as u64).then_some(())
    })
    .await;
    broker.values(topic).await
}

/// Waits until a topic has exactly these values, in any order.
pub(super) async fn expect_values(broker: &Broker, topic: &str, expected: &[&str]) {
    let mut values = wait_for_values(broker, topic, expected.len()).await;
    values.sort();
    let mut expected = expected.to_vec();
    expected.sort_unstable();
    assert_eq!(values, expected, "{topic}");
}

async fn check_placement(broker: &Broker) {
    for (topic, flags, shards) in [
        ("even", "--partitions 4", &BOTH[..]),
        ("odd", "--partitions 3", &BOTH[..]),
        ("deduped", "--partitions 4 --dedupe-window 5m", &[][..]),
        ("zero", "--partitions 4 --no-spread", &[][..]),
        ("one", "--partitions 4 --shard-offset 1 --no-spread", &[][..]),
    ] {
        broker.run(&format!("topic create {topic} {flags}")).await.ok();
        assert_eq!(describe(broker, topic).await.shards, shards, "{topic}");
    }
    send_to_each(broker, "even", 4, "none").await;
    assert_eq!(broker.values("even").await, ["0 none", "1 none", "2 none", "3 none"]);
}

async fn check_rejected_topics(broker: &Broker) {
    for (line, expected) in [
        ("topic alter even --dedupe-window 5m", "needs a topic that is not spread"),
        ("topic create rejected --remove-processed --shard-offset 1", "has no shard offset"),
    ] {
        broker.run(line).await.rejected(1, expected);
    }
}

async fn check_rejected_deployments(broker: &Broker) {
    broker.deploy("far", World::Consumer, &guest("stream").await, "--on one").await;
    let misplaced = "shard offset";
    for (name, flags, expected) in [
        ("scripted", "--on zero --on one", misplaced),
        ("scripted", "--on even --on zero", "spread"),
        ("scripted", "--on even --dlq one", misplaced),
        ("scripted", "--on zero --out far.timers", "only the broker"),
        (
            "scripted",
            "--on even --idempotency header:id",
            "idempotency needs sources that are not spread",
        ),
        ("scripted", "--on even --from 1", "starting at an offset needs"),
        ("stream", "--on even --lanes 1", "must be co-partitioned"),
    ] {
        let from = if flags.contains("--from") { "" } else { "--from latest" };
        let flags = format!("{flags} {from}");
        let result =
            broker.try_deploy("rejected", World::Consumer, &guest(name).await, &flags).await;
        result.rejected(1, expected);
    }
    broker.run("module describe rejected").await.rejected(1, "does not exist");
}

/// Readers that cannot do their work on records that another shard has already committed.
async fn check_rejected_readers(broker: &Broker) {
    deploy(broker, "writer", "--on even --out zero --from latest").await;
    let component = guest("scripted").await;
    let router = broker.try_deploy("rejected", World::Router, &component, "--on zero --out routed");
    router.await.rejected(1, "a router sees only produced records");
}

/// Whichever comes first, the binding has its output: the deletion fails, or the deploy creates the topic again.
async fn check_deletion_during_a_deploy(broker: &Broker) {
    broker.run("topic create racing --shard-offset 1").await.ok();
    for round in 0..4 {
        let output = format!("raced{round}");
        broker.run(&format!("topic create {output}")).await.ok();
        let bind = format!("binding create {output} --on racing --out {output}");
        let delete = format!("topic delete {output} --yes");
        let (bound, _) = tokio::join!(broker.run(&bind), broker.run(&delete));
        bound.ok();
        until("the output exists", async || broker.has_topic(&output).await.then_some(())).await;
    }
}

async fn check_rules_between_shards(broker: &Broker) {
    for (topic, shard) in [("left", 0), ("right", 1), ("ping", 0), ("pong", 1)] {
        broker
            .run(&format!("topic create {topic} --partitions 1 --shard-offset {shard}"))
            .await
            .ok();
    }
    broker.create_topic("wide", 2).await;
    let (scripted, stream) = (guest("scripted").await, guest("stream").await);
    deploy(broker, "inner", "--on right --out wide").await;
    let router = broker.try_deploy("unseen", World::Router, &scripted, "--on wide --out left");
    router.await.rejected(1, "a router sees only produced records");

    let flags = |on: &str, out: &str| format!("--on {on} --out {out} --event-time upstream");
    broker.deploy("there", World::Consumer, &stream, &flags("pong", "ping")).await;
    let back = broker.try_deploy("back", World::Consumer, &stream, &flags("ping", "pong")).await;
    back.rejected(1, "would depend on itself");

    let (forth, back) = tokio::join!(
        broker.run("binding create rightward --on left --out right"),
        broker.run("binding create leftward --on right --out left"),
    );
    forth.ok();
    back.ok();
    // A cycle ends at the topic that a record has already passed.
    for topic in ["left", "right"] {
        broker.produce(topic, &[format!("{topic} none")]).await;
    }
    for topic in ["left", "right"] {
        expect_values(broker, topic, &["left none", "right none"]).await;
    }
}

/// The source has a partition in each shard, so one record stays in its shard and one does not.
async fn check_binding_and_delayed_output(broker: &Broker) {
    broker.create_topic("source", 2).await;
    for topic in ["copies", "delayed"] {
        broker.run(&format!("topic create {topic} --shard-offset 1")).await.ok();
    }
    broker.run("binding create copy --on source --out copies").await.ok();
    deploy(broker, "delay", "--on source --out delayed --from earliest").await;
    send_to_each(broker, "source", 2, "later 300").await;
    for topic in ["copies", "delayed"] {
        expect_values(broker, topic, &["0 later 300", "1 later 300"]).await;
    }
}

async fn check_dead_letters(broker: &Broker) {
    broker.create_topic("letters", 2).await;
    deploy(broker, "picky", "--on letters --out accepted --from earliest").await;
    send_to_each(broker, "letters", 2, "reject").await;
    broker.described("picky", |found| found.open_dead_letters == 2).await;
    let listed: Vec<Value> = broker.run("dlq ls -o json").await.ok().json();
    assert_eq!(listed.iter().filter_map(|line| line["open"].as_u64()).sum::<u64>(), 2);
    let shown: Vec<Value> = broker.run("dlq show picky -o json").await.ok().json();
    let topic = describe(broker, "picky.dlq").await;
    let shard_of = |letter: &Value| {
        topic.shard_of(letter["partition"].as_u64().unwrap().try_into().unwrap()).unwrap()
    };
    assert_eq!(shown.len(), 2);
    assert_eq!(shown.iter().map(shard_of).collect::<BTreeSet<_>>(), BTreeSet::from(BOTH));

    deploy(broker, "picky", "--config fixed=yes").await;
    assert_eq!(broker.json::<Value>("dlq redrive picky").await["redriven"], 2);
    expect_values(broker, "accepted", &["0 reject", "1 reject"]).await;
    assert_eq!(broker.describe("picky").await.open_dead_letters, 0);
}

/// The tag of an output shows which version has handled the record.
async fn check_changes(broker: &Broker) {
    broker.create_topic("changing", 2).await;
    deploy(broker, "tagger", "--on changing --out tagged --from earliest --config tag=v1").await;
    assert_eq!(describe(broker, "tagged").await.shards, BOTH);
    let mut expected = vec!["0 done 1 a v1", "1 done 1 a v1"];
    send_to_each(broker, "changing", 2, "done 1 a").await;
    expect_values(broker, "tagged", &expected).await;

    deploy(broker, "tagger", "--config tag=v2").await;
    send_to_each(broker, "changing", 2, "done 1 b").await;
    expected.extend(["0 done 1 b v2", "1 done 1 b v2"]);
    expect_values(broker, "tagged", &expected).await;

    broker.run("module pause tagger").await.ok();
    send_to_each(broker, "changing", 2, "done 1 c").await;
    let paused = broker.describe("tagger").await;
    assert_eq!((paused.state, paused.lag()), (DeploymentStatus::Paused, 2));
    broker.run("module rollback tagger --yes").await.ok();
    expected.extend(["0 done 1 c v1", "1 done 1 c v1"]);
    expect_values(broker, "tagged", &expected).await;

    broker.run("topic alter changing --partitions 4 --yes").await.ok();
    send_to_each(broker, "changing", 4, "done 1 d").await;
    expected.extend(["0 done 1 d v1", "1 done 1 d v1", "2 done 1 d v1", "3 done 1 d v1"]);
    expect_values(broker, "tagged", &expected).await;

    broker.run("module delete tagger --yes").await.ok();
    let deployments = broker.admin().await.deployments().await.unwrap();
    assert!(deployments.iter().all(|found| found.name.as_str() != "tagger"));
    broker.run("topic delete changing --yes").await.ok();
    assert!(!broker.has_topic("changing").await);
    broker.create_topic("changing", 2).await;
    send_to_each(broker, "changing", 2, "new").await;
    assert_eq!(broker.values("changing").await, ["0 new", "1 new"]);
}

/// A source that a rollback restores starts at its end in all shards.
async fn check_restored_source(broker: &Broker) {
    broker.create_topic("kept", 2).await;
    broker.create_topic("restored", 2).await;
    deploy(broker, "roller", "--on kept --on restored --out rolled --from earliest").await;
    deploy(broker, "roller", "--on kept --yes").await;
    send_to_each(broker, "restored", 2, "done 1 old").await;
    broker.run("module rollback roller --yes").await.ok();
    let described = broker.describe("roller").await;
    assert_eq!((described.lag(), described.counts.done), (0, 0));
}

async fn check_full_target(broker: &Broker) {
    broker.run("topic create feed").await.ok();
    broker.run("topic create free --shard-offset 1").await.ok();
    broker
        .run("topic create full --shard-offset 1 --retention-bytes 300 --on-full reject")
        .await
        .ok();
    let mut fillers = 0;
    loop {
        let result = broker.run("produce full x").await;
        if result.code != Some(0) {
            result.rejected(1, "topic full");
            break;
        }
        fillers += 1;
        assert!(fillers < 30, "a record has more than ten bytes");
    }
    deploy(broker, "feeder", "--on feed --out full --out free --from earliest").await;
    let commands = |topic: &str| Vec::from_iter((0..10).map(|id| format!("{id} to {topic}")));
    broker.produce("feed", &commands("full")).await;
    let admin = broker.admin().await;
    let blocked = async || {
        let queues = admin.status().await.unwrap().forwarding;
        queues.into_iter().find(|queue| queue.topic.as_str() == "full")
    };
    let queue = until("the status has the blocked queue", async || {
        blocked().await.filter(|queue| queue.lag == 10 && queue.reason.is_some())
    })
    .await;
    assert_eq!([queue.from, queue.to], BOTH);

    broker.produce("feed", &commands("free")).await;
    assert_eq!(wait_for_values(broker, "free", 10).await, commands("free"));
    assert_eq!(broker.values("full").await.len(), fillers);

    broker.run("topic alter full --retention-bytes 1MiB").await.ok();
    assert_eq!(wait_for_values(broker, "full", fillers + 10).await[fillers..], commands("full"));
    until("the queue is empty", async || blocked().await.is_none().then_some(())).await;
    assert_eq!(broker.describe("feeder").await.counts.dead_lettered, 0);
}

async fn check_pipeline(cluster: &mut Cluster) {
    let victim = cluster.owner_of(1).await;
    let survivor = 1 - victim;
    assert_eq!(describe(&cluster.brokers[&survivor], "mid").await.shards, BOTH);
    let client = cluster.brokers[&survivor].client().await;
    let options =
        ProducerOptions { retry_for: Duration::from_secs(60), ..ProducerOptions::default() };
    let producer = client.producer_with("in".parse().unwrap(), options).await.unwrap();
    let produce = async |ids: Range<u64>| {
        for id in ids {
            let (key, value) = pipeline::input("in", id, id * 20);
            // The flush returns the outcome.
            let _ticket = producer.send(record(&key, value)).await.unwrap();
        }
        within("all records are acked", producer.flush()).await.unwrap();
    };
    produce(0..300).await;
    // Its shard has state and open windows by then.
    wait_for_values(&cluster.brokers[&survivor], "out", 600).await;
    produce(300..600).await;
    cluster.kill_and_restart(victim).await;
    produce(600..900).await;
    assert_eq!(pipeline::stored(&client, "in").await.len(), 900);
    Box::pin(pipeline::check(PROGRAM, &cluster.brokers[&survivor], &["in"], "1s")).await;
}
