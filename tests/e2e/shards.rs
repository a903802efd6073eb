//! A cluster with several shards: each has its log and its owner, and clients see one set of topics.

use std::collections::BTreeSet;

use logmill_client::{
    Client, ConnectOptions, ConnectionFile, ErrorCode, SubscribeOptions, Trust, World,
};
use logmill_tests::{
    Broker, Cluster, CommandResult, ObjectStore, guest, http, metric, read_all, record, require,
    sqs, until, within,
};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::PROGRAM;

/// Three brokers, each with a shard, and a topic `tN` in each.
async fn start_three_shards() -> Cluster {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 3, 3).await;
    for shard in 0..3 {
        let line =
            format!("topic create t{shard} --partitions 2 --shard-offset {shard} --no-spread");
        cluster.brokers[&0].run(&line).await.ok();
    }
    cluster
}

async fn produce(client: &Client, topic: &str, count: usize) {
    let producer = client.producer(topic.parse().unwrap()).await.unwrap();
    for number in 0..count {
        // The flush returns the outcome.
        let _ticket = producer.send(record(&number.to_string(), "x")).await.unwrap();
    }
    within("all records are acked", producer.flush()).await.unwrap();
}

async fn count(client: &Client, topic: &str) -> usize {
    read_all(client, topic).await.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sharding_is_transparent_to_clients() {
    let cluster = start_three_shards().await;
    let owners = [0, 1, 2].map(async |shard| cluster.owner_of(shard).await);
    let mut different = BTreeSet::new();
    for owner in owners {
        different.insert(owner.await);
    }
    assert_eq!(different.len(), 3, "each broker owns one shard");
    let broker = &cluster.brokers[&0];
    let client = broker.client().await;
    for topic in ["t0", "t1", "t2"] {
        produce(&client, topic, 100).await;
        assert_eq!(count(&client, topic).await, 100, "{topic}");
    }
    let component = guest("stateful").await;
    broker
        .deploy("count", World::Consumer, &component, "--on t1 --out counts --from earliest")
        .await;
    until("all are counted", async || (count(&client, "counts").await == 100).then_some(())).await;
    broker.run("module pause count").await.ok();
    broker.run("module resume count").await.ok();
    broker.run("dlq ls").await.ok();
    // Omitted settings are kept.
    broker.deploy("count", World::Consumer, &component, "--max-attempts 3").await;
    let names: Vec<_> = client.admin().topics().await.unwrap();
    let names: Vec<_> = names.iter().map(|topic| topic.name.as_str()).collect();
    assert_eq!(names, ["count.dlq", "counts", "t0", "t1", "t2"]);
    let duplicate = broker.run("topic create counts --shard-offset 2").await;
    duplicate.rejected(1, "topic counts already exists");
    broker.run("topic alter t2 --remove-processed --yes").await.rejected(1, "has no shard offset");
    broker.run("topic delete t2 --yes").await.ok();
    broker.run("topic describe t2").await.rejected(1, "does not exist");
    broker.run("topic create t1").await.rejected(1, "already exists");
    let again: Value = broker.json("topic create t2").await;
    assert_eq!((&again["shard"], count(&client, "t2").await), (&json!(0), 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_group_lag_metric_covers_all_shards() {
    let cluster = start_three_shards().await;
    let broker = &cluster.brokers[&0];
    let client = broker.client().await;
    for topic in ["t0", "t1", "t2"] {
        produce(&client, topic, 3).await;
        broker.run(&format!("group reset g --topic {topic} --to latest --yes")).await.ok();
        produce(&client, topic, 10).await;
    }
    for topic in ["t0", "t1", "t2"] {
        let series = format!(r#"logmill_group_lag_records{{group="g",topic="{topic}"}}"#);
        until("the lag is reported", async || {
            let coordinator = &cluster.brokers[&cluster.owner().await];
            (metric(coordinator, &series).await == 10).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_purge_keeps_the_delayed_records_of_a_group_on_another_broker() {
    let cluster = start_three_shards().await;
    let broker = &cluster.brokers[&cluster.owner_of(1).await];
    broker.run("queue create q --on t1").await.ok();
    broker.run("group reset g --topic t1 --to latest --yes").await.ok();
    broker.run("produce t1 later --delay 1h").await.ok();
    let purged = sqs(broker, "PurgeQueue", &json!({"QueueUrl": "q"})).await;
    purged.rejected(400, "would lose the delayed records (1)");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_purged_message_can_be_sent_again_to_a_fifo_queue_of_another_shard() {
    let cluster = start_three_shards().await;
    let broker = &cluster.brokers[&cluster.owner_of(2).await];
    broker.run("topic create q.fifo --shard-offset 2 --dedupe-window 5m").await.ok();
    let call = async |operation, body| sqs(broker, operation, &body).await.json::<Value>(200);
    call("CreateQueue", json!({"QueueName": "q.fifo", "Attributes": {"FifoQueue": "true"}})).await;
    for body in ["a", "b"] {
        let send = json!({"QueueUrl": "q.fifo", "MessageBody": body,
            "MessageGroupId": "g", "MessageDeduplicationId": "id"});
        call("SendMessage", send).await;
        call("PurgeQueue", json!({"QueueUrl": "q.fifo"})).await;
    }
    assert_eq!(broker.values("q.fifo").await, ["a", "b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_and_tokens_apply_to_all_shards() {
    let cluster = start_three_shards().await;
    let broker = &cluster.brokers[&0];
    let client = broker.client().await;
    produce(&client, "t1", 100).await;
    let options = SubscribeOptions::new("t1".parse().unwrap()).group("g".parse().unwrap());
    for expected in [100, 0] {
        let mut reading = client.subscribe(options.clone().until_end()).await.unwrap();
        let mut read = 0;
        while let Some(next) = within("a record", reading.next()).await {
            next.unwrap();
            read += 1;
        }
        reading.close().await;
        assert_eq!(read, expected);
    }
    produce(&client, "t1", 10).await;
    let lag = async || {
        let group = client.admin().group("g".parse().unwrap()).await.unwrap();
        group.partitions.iter().map(|partition| partition.lag).sum::<u64>()
    };
    assert_eq!(lag().await, 10);
    broker.run("group reset g --topic t1 --to latest --yes").await.ok();
    assert_eq!(lag().await, 0);

    let created: Value = broker.json("token create shop --allow consume --topic t1").await;
    let token = created["token"].as_str().unwrap();
    let connect = async |broker: &Broker| {
        let ConnectionFile { address, fingerprint, .. } = broker.connection();
        let trust = Trust::Fingerprint(*fingerprint);
        Client::connect(ConnectOptions::new(address, trust, token)).await
    };
    let shop = connect(broker).await.unwrap();
    let read = SubscribeOptions::new("t1".parse().unwrap());
    let mut reading = shop.subscribe(read).await.unwrap();
    assert_eq!(
        shop.producer("t1".parse().unwrap()).await.unwrap_err().code(),
        Some(ErrorCode::Forbidden)
    );
    broker.run("token revoke shop --yes").await.ok();
    let closed = within("the subscription is closed", async {
        loop {
            if let Err(error) = reading.next().await.unwrap() {
                return error;
            }
        }
    });
    assert_eq!(closed.await.code(), Some(ErrorCode::Unauthenticated));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_concurrent_create_of_a_topic_succeeds() {
    let cluster = start_three_shards().await;
    for round in 0..3 {
        let create = async |shard: usize| {
            let line = format!("topic create same{round} --shard-offset {shard}");
            cluster.brokers[&shard].run(&line).await.code == Some(0)
        };
        let created = tokio::join!(create(0), create(1), create(2));
        let created =
            [created.0, created.1, created.2].into_iter().filter(|is_created| *is_created).count();
        assert_eq!(created, 1, "round {round}");
    }
}

/// Runs kcat with this broker as its bootstrap server.
async fn kcat(broker: &Broker, args: &str, input: &str) -> CommandResult {
    let mut command = Command::new(require("kcat"));
    command.args(["-b", broker.connection().kafka.as_deref().unwrap()]).args(args.split(' '));
    within("kcat exits", CommandResult::run(&mut command, input.as_bytes())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs kcat"]
async fn kafka_clients_find_the_owner_of_each_topic() {
    let cluster = start_three_shards().await;
    let first = &cluster.brokers[&0];
    first
        .run("token create anonymous --allow produce --allow consume --allow admin --topic *")
        .await
        .ok();
    for (number, broker) in &cluster.brokers {
        for shard in 0..3 {
            let produce = format!("-P -t t{shard} -X enable.idempotence=true");
            until("all shards know the token", async || {
                let produced = kcat(broker, &produce, &format!("from {number}")).await;
                (produced.code == Some(0)).then_some(())
            })
            .await;
        }
    }
    // The groups are in the controller shard, and the topics in others.
    let group = "-q -e -X auto.offset.reset=earliest -G g t0 t1 t2";
    for expected in [9, 0] {
        let read = kcat(cluster.other(cluster.owner().await), group, "").await;
        assert_eq!(read.stdout.lines().count(), expected, "{read}");
    }
    let elsewhere = cluster.other(cluster.owner().await);
    until("the controller shard creates a missing topic", async || {
        let produced = kcat(elsewhere, "-P -t new", "x").await;
        (produced.code == Some(0)).then_some(())
    })
    .await;
    assert_eq!(count(&first.client().await, "new").await, 1);
}

#[tokio::test]
async fn a_revoked_token_is_denied_in_other_shards_while_secrets_are_stored() {
    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key, "0123456789abcdef".repeat(4)).unwrap();
    let cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    let flags = ["--secrets-key", key.path().to_str().unwrap()];
    let cluster = Box::pin(cluster.add_balanced(&[&flags, &flags], 2)).await;
    let other = cluster.other(cluster.owner().await);
    other.run("topic create t --shard-offset 1").await.ok();
    let bearer = format!("Bearer {}", other.with_token("app", "--allow produce").await.token());
    let responds = async |status| {
        let response =
            http(other, "POST /topics/t/records", &[("authorization", &bearer)], b"v").await;
        (response.status == status).then_some(())
    };
    until("the token is accepted", async || responds(200).await).await;
    other.run("token create mailer --allow produce --topic * --aws").await.ok();
    other.run("token revoke app --yes").await.ok();
    until("the token is denied", async || responds(401).await).await;
}
