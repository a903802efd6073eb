//! Partition `p` is in shard `(p + offset) % N`, and no command has to know it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use logmill_client::{
    DeployRequest, DeploymentPatch, Disposition, Mode, Producer, QueuePoll, ReplayMode,
    ReplayRequest, SettleOutcome, StartPosition, World,
};
use logmill_tests::kafka::{self, Connection};
use logmill_tests::{
    Broker, Cluster, DataDir, ObjectStore, guest, http, record, sqs, until, within,
};
use serde_json::{Value, json};

use super::pipeline::{deploy, describe, expect_values, send_to_each, wait_for_values};
use super::replay::replay;
use crate::PROGRAM;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_shards_accept_the_commands_of_a_standalone_broker() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 3).await;
    let broker = &cluster.brokers[&0];
    Box::pin(check_skew(broker)).await;
    // Each has its own topics, and mostly waits for other shards.
    tokio::join!(
        Box::pin(check_join_with_dead_letters(broker)),
        Box::pin(check_chain(broker)),
        Box::pin(check_grown_dead_letter_topic(broker)),
        Box::pin(check_redrive_policy(broker)),
        Box::pin(check_growth(broker, "tiny", 1, 12)),
        Box::pin(check_growth(broker, "uneven", 6, 8)),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_works_without_a_partition_in_the_controller_shard() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 3).await;
    let broker = &cluster.brokers[&0];
    for topic in ["letters", "counted", "jobs", "inbox", "ticks", "growing"] {
        broker.run(&format!("topic create {topic} --partitions 2 --shard-offset 1")).await.ok();
        assert_eq!(shards(broker, topic).await, [1, 2]);
    }
    tokio::join!(
        Box::pin(check_wide_dead_letter_topic(broker)),
        Box::pin(check_history(broker)),
        Box::pin(check_queue(broker)),
        Box::pin(check_producers(broker)),
        Box::pin(check_use_during_growth(broker, "growing", 4)),
    );
    assert_eq!(shards(broker, "growing").await, [1, 2, 0, 1]);
    for resource in
        ["module delete picky", "queue delete work", "topic delete letters", "topic delete jobs"]
    {
        broker.run(&format!("{resource} --yes")).await.ok();
    }
    broker.run("module describe picky").await.rejected(1, "does not exist");
    assert!(!broker.has_topic("jobs").await);
    broker.create_topic("jobs", 3).await;
    assert!(broker.values("jobs").await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_can_follow_every_catalog_that_the_controller_accepts() {
    let mut cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 2).await;
    let broker = &cluster.brokers[&0];
    let admin = broker.admin().await;
    let topic = |name: &str, partitions: u32| json!({"topic_define": {"topic": name, "partitions": partitions, "placement": {"shard_offset": 1, "spread": false}}});
    let queue = |name: &str, on: &[&str], note: usize| {
        let on = Some(on.iter().map(|topic| topic.parse().unwrap()).collect());
        let patch = DeploymentPatch { on, ..DeploymentPatch::default() }
            .annotated([("note".to_owned(), "x".repeat(note))].into());
        json!({"module_deploy": DeployRequest::queue(name.parse().unwrap(), None, patch)})
    };
    let apply = async |changes: Value| {
        admin.apply(serde_json::from_value(changes).unwrap(), Mode::Force).await
    };
    let (a, b, wide) = (topic("a", 4096), topic("b", 4096), queue("wide", &["a", "b", "c"], 1));
    for changes in [
        json!([a, b, topic("c", 4096), wide]),
        json!([a, b, topic("c", 1), wide, topic("c", 4096)]),
    ] {
        let error = apply(changes).await.unwrap_err().to_string();
        assert!(error.contains("would read 12288"), "{error}");
    }

    // 9 MB of definitions take three pages.
    apply(json!([topic("far", 1)])).await.unwrap();
    for part in 0..3 {
        apply((0..50).map(|index| queue(&format!("q{part}-{index}"), &["near"], 60_000)).collect())
            .await
            .unwrap();
    }
    let (controller, follower) = (cluster.owner_of(0).await, cluster.owner_of(1).await);
    cluster.add(2, &DataDir::new(), &[]).await;
    cluster.brokers.remove(&follower).unwrap().terminate().await;
    assert_eq!(cluster.owner_of(1).await, 2);
    cluster.brokers[&controller].produce("far", &["v"]).await;
}

/// The shard of each partition.
async fn shards(broker: &Broker, topic: &str) -> Vec<u16> {
    let found = describe(broker, topic).await;
    found.partitions.iter().map(|each| found.shard_of(each.partition).unwrap().0).collect()
}

/// Leases and acknowledges `count` records of a queue, each once.
async fn work_off(broker: &Broker, queue: &str, count: usize) {
    let admin = broker.admin().await;
    let poll = QueuePoll::new(queue.parse().unwrap());
    let mut settled = 0;
    while settled < count {
        let reply = admin
            .poll_queue(QueuePoll { wait_ms: 20_000, max: 100, ..poll.clone() })
            .await
            .unwrap();
        let leases = reply.records.expect("the queue has more records").leases;
        let answers = leases.iter().map(|lease| (lease.id, Disposition::Ack)).collect();
        let reply = admin.poll_queue(QueuePoll { answers, max: 0, ..poll.clone() }).await.unwrap();
        assert_eq!(reply.outcomes, vec![SettleOutcome::Done; leases.len()]);
        settled += leases.len();
    }
    assert_eq!((settled, admin.poll_queue(poll).await.unwrap().records), (count, None));
}

async fn call_sqs(broker: &Broker, operation: &str, body: Value) -> Value {
    sqs(broker, operation, &body).await.json(200).remove(0)
}

async fn receive(broker: &Broker, queue: &str, visibility: u32) -> Value {
    let request =
        json!({"QueueUrl": queue, "WaitTimeSeconds": 20, "VisibilityTimeout": visibility});
    call_sqs(broker, "ReceiveMessage", request).await["Messages"][0].clone()
}

async fn check_skew(broker: &Broker) {
    broker.create_topic("four", 4).await;
    assert_eq!(shards(broker, "four").await, [0, 1, 2, 0]);
    assert!(!broker.run("cluster status").await.ok().stdout.contains("skewed"));
    broker.run("topic create heavy --partitions 8 --shard-offset 2 --no-spread").await.ok();
    let status = until("the skew is reported", async || {
        Some(broker.run("cluster status").await.ok().stdout)
            .filter(|status| status.contains("skewed: 2, 1, 9;"))
    })
    .await;
    assert!(status.contains("add partitions") && status.contains("shard offset"), "{status}");
}

async fn check_join_with_dead_letters(broker: &Broker) {
    for topic in ["a", "b", "dead"] {
        broker.run(&format!("topic create {topic}")).await.ok();
    }
    deploy(broker, "join", "--on a --on b --out joined --dlq dead").await;
    broker.produce("a", &["a done"]).await;
    broker.produce("b", &["b done", "b reject"]).await;
    expect_values(broker, "joined", &["a done", "b done"]).await;
    broker.described("join", |found| found.open_dead_letters == 1).await;

    // A wider source takes the module and its dead letters to all shards.
    deploy(broker, "join", "--on a --on b --on four --yes").await;
    assert_eq!(shards(broker, "dead").await, [0, 1, 2]);
    send_to_each(broker, "four", 4, "reject").await;
    broker.described("join", |found| found.open_dead_letters == 5).await;

    // Two of its shards have no lane on this source.
    broker.run("module reset join --topic b --to latest --yes").await.ok();
    broker
        .run("module reset join --topic dead --to latest --yes")
        .await
        .rejected(1, "no such lane");
}

async fn check_chain(broker: &Broker) {
    for line in [
        "topic create first --partitions 3",
        "topic create second",
        "topic create third --partitions 2 --shard-offset 1",
        "binding create one --on first --out second",
        "binding create two --on second --out third",
        "binding create three --on third --out fourth",
    ] {
        broker.run(line).await.ok();
    }
    send_to_each(broker, "first", 3, "x").await;
    for topic in ["fourth", "third", "second"] {
        expect_values(broker, topic, &["0 x", "1 x", "2 x"]).await;
    }
}

async fn check_redrive_policy(broker: &Broker) {
    call_sqs(broker, "CreateQueue", json!({"QueueName": "failed"})).await;
    let arn = "arn:aws:sqs:us-east-1:000000000000:failed";
    let policy = json!({"deadLetterTargetArn": arn, "maxReceiveCount": 1}).to_string();
    call_sqs(
        broker,
        "CreateQueue",
        json!({"QueueName": "tasks", "Attributes": {"RedrivePolicy": policy}}),
    )
    .await;
    call_sqs(broker, "SendMessage", json!({"QueueUrl": "tasks", "MessageBody": "poison"})).await;
    assert_eq!(receive(broker, "tasks", 0).await["Body"], "poison");
    until("the message has failed", async || {
        call_sqs(broker, "ReceiveMessage", json!({"QueueUrl": "tasks"})).await;
        (describe(broker, "failed").await.records() == 1).then_some(())
    })
    .await;
    assert_eq!(receive(broker, "failed", 60).await["Body"], "poison");
}

async fn check_growth(broker: &Broker, topic: &str, from: u32, to: u16) {
    broker.create_topic(topic, from).await;
    Box::pin(check_use_during_growth(broker, topic, to.into())).await;
    assert_eq!(shards(broker, topic).await, Vec::from_iter((0..to).map(|at| at % 3)));
}

/// A module and a queue get each record once, from producers that are opened before, during and after the change.
async fn check_use_during_growth(broker: &Broker, topic: &str, to: u32) {
    let [module, queue, output] =
        ["module", "queue", "out"].map(|suffix| format!("{topic}-{suffix}"));
    deploy(broker, &module, &format!("--on {topic} --out {output}")).await;
    broker.run(&format!("queue create {queue} --on {topic} --lease 1h")).await.ok();
    let client = broker.client().await;
    let open = async || client.producer(topic.parse().unwrap()).await.unwrap();
    let mut sent = Vec::new();
    let mut send = async |producer: &Producer| {
        for partition in 0..producer.partitions() {
            let value = format!("{} done", sent.len());
            // The flush returns the outcome.
            let _ticket = producer.send_to(partition, record(&value, value.clone())).await.unwrap();
            sent.push(value);
        }
        within("all records are acked", producer.flush()).await.unwrap();
    };
    let old = open().await;
    send(&old).await;
    let has_grown = AtomicBool::new(false);
    let grow = async {
        broker.run(&format!("topic alter {topic} --partitions {to} --yes")).await.ok();
        has_grown.store(true, Ordering::Relaxed);
    };
    let produce = async {
        for _ in (0..100).take_while(|_| !has_grown.load(Ordering::Relaxed)) {
            send(&old).await;
            send(&open().await).await;
        }
    };
    tokio::join!(grow, produce);
    let new = open().await;
    assert_eq!(new.partitions(), to);
    send(&new).await;
    send(&old).await;

    let sent: Vec<_> = sent.iter().map(String::as_str).collect();
    expect_values(broker, topic, &sent).await;
    expect_values(broker, &output, &sent).await;
    work_off(broker, &queue, sent.len()).await;
    send_to_each(broker, topic, to, "reject").await;
    let found = broker.described(&module, |found| found.open_dead_letters == u64::from(to)).await;
    assert_eq!((found.lanes.len(), found.counts.done), (to as usize, sent.len() as u64));
}

/// The dead-letter topic also has partitions in a shard that does not run the module.
async fn check_wide_dead_letter_topic(broker: &Broker) {
    broker.run("topic create dead --partitions 7 --shard-offset 1").await.ok();
    deploy(broker, "picky", "--on letters --out accepted --dlq dead").await;
    assert_eq!(describe(broker, "accepted").await.placement.shard_offset, 1);
    send_to_each(broker, "letters", 2, "reject").await;
    let found = broker.described("picky", |found| found.open_dead_letters == 2).await;
    assert_eq!(found.lanes.len(), 2);
    let listed: Vec<Value> = broker.run("dlq ls -o json").await.ok().json();
    let listed = listed.iter().filter(|line| line.to_string().contains("picky"));
    assert_eq!(listed.filter_map(|line| line["open"].as_u64()).sum::<u64>(), 2);
    assert_eq!(broker.run("dlq show picky -o json").await.ok().json::<Value>().len(), 2);
    deploy(broker, "picky", "--config fixed=yes").await;
    assert_eq!(broker.json::<Value>("dlq redrive picky").await["redriven"], 2);
    expect_values(broker, "accepted", &["0 reject", "1 reject"]).await;
    assert_eq!(broker.describe("picky").await.open_dead_letters, 0);
}

async fn check_history(broker: &Broker) {
    let component = guest("stateful").await;
    broker
        .deploy("count", World::Consumer, &component, "--on counted --out counts --config step=10")
        .await;
    send_to_each(broker, "counted", 2, "count a").await;
    expect_values(broker, "counts", &["a 10"; 2]).await;
    for line in ["module logs count", "module versions count", "trace --of count"] {
        broker.run(line).await.ok();
    }

    let all = ReplayRequest::new("count".parse().unwrap(), StartPosition::Earliest);
    let counts = replay(broker, all.clone()).await.counts;
    assert_eq!((counts.records, counts.differences), (2, 0));
    let shadow = replay(broker, ReplayRequest { mode: ReplayMode::Shadow, ..all }).await;
    expect_values(broker, &format!("counts.replay-{}", shadow.replay), &["a 10"; 2]).await;
    let listed = broker.admin().await.replays().await.unwrap();
    assert_eq!(Vec::from_iter(listed.iter().map(|replay| replay.counts.records)), [2, 2]);

    broker.deploy("count", World::Consumer, &component, "--config step=1").await;
    broker.repair("count --from earliest").await;
    let state = broker.run("module state count get a").await.ok().stdout;
    assert_eq!(state, "counted/0  a  1\ncounted/1  a  1\n");
    broker.run("module reset count --to earliest --keep-state --yes").await.ok();
    expect_values(broker, "counts", &["a 10", "a 10", "a 2", "a 2"]).await;
}

async fn check_queue(broker: &Broker) {
    broker.run("queue create work --on jobs --lease 1h").await.ok();
    send_to_each(broker, "jobs", 2, "job").await;
    work_off(broker, "work", 2).await;
    broker.run("queue reset work --to earliest --yes").await.ok();
    call_sqs(broker, "SendMessage", json!({"QueueUrl": "work", "MessageBody": "sqs"})).await;
    let mut bodies = BTreeSet::new();
    for _ in 0..3 {
        let message = receive(broker, "work", 3600).await;
        bodies.insert(message["Body"].as_str().unwrap().to_owned());
        call_sqs(
            broker,
            "DeleteMessage",
            json!({"QueueUrl": "work", "ReceiptHandle": message["ReceiptHandle"]}),
        )
        .await;
    }
    assert_eq!(Vec::from_iter(bodies), ["0 job", "1 job", "sqs"]);
    assert_eq!(broker.describe("work").await.lag(), 0);
    call_sqs(
        broker,
        "SetQueueAttributes",
        json!({"QueueUrl": "work", "Attributes": {"VisibilityTimeout": "45"}}),
    )
    .await;
    send_to_each(broker, "jobs", 2, "purged").await;
    call_sqs(broker, "PurgeQueue", json!({"QueueUrl": "work"})).await;
    work_off(broker, "work", 0).await;
}

async fn check_producers(broker: &Broker) {
    let bearer = format!("Bearer {}", broker.token());
    let headers = [("authorization", bearer.as_str())];
    for partition in 0..2 {
        let path = format!("/topics/inbox/records?partition={partition}");
        assert_eq!(http(broker, &format!("POST {path}"), &headers, b"http").await.status, 200);
        assert_eq!(
            http(broker, &format!("GET {path}"), &headers, b"").await.json::<Value>(200).len(),
            1
        );
        broker
            .run(&format!("produce inbox delayed --partition {partition} --delay 100ms"))
            .await
            .ok();
    }
    assert_eq!(http(broker, "POST /topics/inbox/records", &headers, b"any").await.status, 200);
    let mut connection = Connection::authenticated(broker, "").await;
    assert_eq!(connection.produce("inbox", &kafka::record("kafka", &[])).await, 0);
    assert!(connection.fetch("inbox").await.windows(5).any(|bytes| bytes == b"kafka"));
    expect_values(broker, "inbox", &["http", "http", "delayed", "delayed", "any", "kafka"]).await;
    for expected in [6, 0] {
        assert_eq!(
            broker.run("consume inbox --group g -o json").await.ok().json::<Value>().len(),
            expected
        );
    }

    broker.logmill(&["cron", "create", "tick", "--out", "ticks", "* * * * * *", "v"]).await.ok();
    wait_for_values(broker, "ticks", 1).await;
    assert_eq!(broker.admin().await.crons().await.unwrap().len(), 1);
    broker.run("cron delete tick --yes").await.ok();
}

async fn check_grown_dead_letter_topic(broker: &Broker) {
    broker.create_topic("triple", 3).await;
    broker.create_topic("single", 1).await;
    broker.produce("single", &["v"]).await;
    let create = "queue create grower --on triple --dlq single";
    broker.run(create).await.rejected(2, "remap the keys of topic single");
    broker.run(&format!("{create} --yes")).await.ok();
    broker.run("queue delete grower --yes").await.ok();
    // The count in a project file stays valid.
    broker.run("topic alter single --partitions 1").await.ok();
    assert_eq!(shards(broker, "single").await, [0, 1, 2]);
}
