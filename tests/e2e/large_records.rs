//! Records of 16 MiB on every path, and the topic setting that admits them.

use logmill_client::{ErrorCode, ReplayCounts, SubscribeOptions, World};
use logmill_model::DeliverAt;
use logmill_model::limits::{CALL_OUTPUTS_MAX, VALUE_BYTES_DEFAULT, VALUE_BYTES_MAX};
use logmill_tests::amqp::{self, binding, durable, persistent, route, typed_exchange};
use logmill_tests::kafka::{self, Api, fields};
use logmill_tests::{
    Broker, Cluster, ObjectStore, Receiver, Reply, Setup, guest, http, record, sqs, text, until,
    within,
};
use logmill_wire::{QueuePoll, ScheduleRequest, ops};
use serde_json::{Value, json};

use crate::PROGRAM;

const MESSAGE_TOO_LARGE: i16 = 10;
/// The test module holds several copies of its record, and the host is not optimized.
const LIMITS: &str = "--memory 256MiB --deadline 30s";

/// A value of the largest size that begins with these words.
fn largest(words: &str) -> String {
    let mut value = format!("{words} {}", "0123456789".repeat(VALUE_BYTES_MAX / 10 + 1));
    value.truncate(VALUE_BYTES_MAX);
    value
}

/// A broker with the topic `in`, which accepts the largest records.
async fn start(setup: Setup) -> Broker {
    let broker = Broker::start_with(PROGRAM, setup).await;
    broker.run("topic create in --max-record-size 16MiB").await.ok();
    broker
}

async fn send(broker: &Broker, topic: &str, value: &str) -> Result<(), logmill_client::Error> {
    let producer = broker.client().await.producer(topic.parse().unwrap()).await?;
    within("an ack", producer.send(record("k", value)).await?.wait()).await.map(drop)
}

/// Waits until a topic has as many records as expected, and compares them without printing them.
async fn assert_values(broker: &Broker, topic: &str, expected: &[&str]) {
    let admin = broker.admin().await;
    until(&format!("{topic} has its records"), async || {
        let described = admin.topic(topic.parse().unwrap()).await.unwrap();
        (described.records() >= expected.len() as u64).then_some(())
    })
    .await;
    let values = broker.values(topic).await;
    assert!(values == expected, "{topic}: {:?}", Vec::from_iter(values.iter().map(String::len)));
}

async fn post(broker: &Broker, topic: &str, kind: &str, body: &str) -> u16 {
    let token = format!("Bearer {}", broker.token());
    let headers = [("authorization", token.as_str()), ("content-type", kind)];
    http(broker, &format!("POST /topics/{topic}/records"), &headers, body.as_bytes()).await.status
}

#[tokio::test]
async fn a_topic_limits_the_values_of_its_producers() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let mut kafka = kafka::Connection::authenticated(&broker, "").await;
    let default = "x".repeat(VALUE_BYTES_DEFAULT);
    let larger = format!("{default}x");
    let line = json!({"value": larger}).to_string();
    send(&broker, "t", &default).await.unwrap();
    let error = send(&broker, "t", &larger).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::RecordTooLarge));
    assert!(error.to_string().contains("raise the topic's max-record-size"), "{error}");
    assert_eq!(post(&broker, "t", "application/x-ndjson", &line).await, 413);
    let token = format!("Bearer {}", broker.token());
    let headers = [("authorization", token.as_str())];
    let response = http(&broker, "POST /topics/t/records", &headers, larger.as_bytes()).await;
    assert!(response.body.contains("max-record-size"), "{}", response.body);
    assert_eq!(kafka.produce("t", &kafka::record(&larger, &[])).await, MESSAGE_TOO_LARGE);

    let set = fields().i32(1).raw(&[2]).string("t").i32(1).string("max.message.bytes");
    kafka.call(Api::IncrementalAlterConfigs, 0, &set.raw(&[0]).string("5000000").raw(&[0])).await;
    let described: Value = broker.json("topic describe t").await;
    assert_eq!(described["policy"]["max_record_bytes"], 5_000_000);
    assert!(broker.run("export").await.ok().stdout.contains("max_record_size"));
    send(&broker, "t", &larger).await.unwrap();
    // Together, they exceed a batch.
    assert_eq!(post(&broker, "t", "application/x-ndjson", &[&*line; 2].join("\n")).await, 200);
    assert_eq!(kafka.produce("t", &kafka::record(&larger, &[])).await, 0);

    broker.run("topic alter t --max-record-size 17MiB").await.rejected(1, "16 MiB");
    broker.run("topic alter t --max-record-size 1KiB").await.ok();
    assert!(broker.run("topic describe t").await.ok().stdout.contains("max-record-size  1"));
    send(&broker, "t", &default[..1025]).await.unwrap_err();
    broker.run("topic alter t --max-record-size default").await.ok();
    send(&broker, "t", &larger).await.unwrap_err();
    assert_values(&broker, "t", &[&default, &larger, &larger, &larger, &larger]).await;
}

/// The smallest memory for clients is less than two such records.
#[tokio::test]
async fn the_largest_record_passes_each_protocol() {
    let config = Some("network_memory = \"32MiB\"".to_owned());
    let broker = start(Setup { config, ..Setup::default() }).await;
    let value = largest("v");
    let mut kafka = kafka::Connection::authenticated(&broker, "").await;
    let batch = kafka::record(&value, &[]);
    let (native, posted, code) = tokio::join!(
        send(&broker, "in", &value),
        post(&broker, "in", "text/plain", &value),
        kafka.produce("in", &batch),
    );
    assert_eq!((native, posted, code), (Ok(()), 200, 0));
    assert_values(&broker, "in", &[&*value; 3]).await;
    // The number of headers follows the value.
    assert!(kafka.fetch("in").await.ends_with(&[value.as_bytes(), &[0]].concat()));
    let token = format!("Bearer {}", broker.token());
    let read =
        http(&broker, "GET /topics/in/records?from=0", &[("authorization", &token)], b"").await;
    assert!(read.json::<Value>(200)[0]["value"] == *value);
}

#[tokio::test]
async fn amqp_takes_the_largest_message_through_an_exchange_and_a_dead_letter_exchange() {
    let broker = Broker::start_with(PROGRAM, Setup::default().with_amqp()).await;
    let mut client = amqp::Connection::open(&broker).await;
    let dead = [
        ("x-dead-letter-exchange", amqp::string("amq.fanout")),
        ("x-message-ttl", amq_protocol::types::AMQPValue::LongInt(0)),
    ];
    client.call(typed_exchange("x", "direct")).await;
    client.call(durable("q", &dead)).await;
    client.call(durable("dead", &[])).await;
    client.call(binding("q", "x", "k")).await;
    client.call(binding("dead", "amq.fanout", "")).await;
    let value = largest("v");
    client.publish("x", "k", &value).await;
    let message =
        until("it has expired", async || client.try_get("dead", true).await.unwrap()).await;
    assert!(message.body == value.as_bytes());
    client.publish("", "dead", &value[..1_500_000]).await;

    let larger = format!("{value}x");
    let closed = client.try_publish(route("", "dead"), persistent(), larger.as_bytes()).await;
    closed.unwrap_err().assert_channel(406, "is larger than max size 16777216");
    client.open_channel().await.unwrap();
    broker.run("topic alter dead --max-record-size 1KiB").await.ok();
    assert!(!client.try_publish(route("", "dead"), persistent(), &[0; 1025]).await.unwrap());
    client.closed().await.assert_channel(406, "at most 1024 are allowed");
}

/// No other topic accepts such a record from a producer.
#[tokio::test]
async fn the_largest_record_is_routed_filtered_delayed_and_copied() {
    let component = guest("scripted").await;
    let broker = start(Setup::default()).await;
    broker.create_topic("copy", 1).await;
    broker.deploy("r", World::Router, &component, &format!("--on in --out out {LIMITS}")).await;
    broker.deploy("f", World::Filter, &component, &format!("--on out {LIMITS}")).await;
    broker.run("binding create b --on out --out copy").await.ok();
    for name in ["r", "f", "b"] {
        broker.running(name).await;
    }
    let value = largest("0 later 1");
    let (topic, deliver) = ("in".parse().unwrap(), DeliverAt::Delay(1));
    let request = ScheduleRequest { topic, partition: None, record: record("k", &*value), deliver };
    broker.admin().await.schedule(request).await.unwrap();
    assert_values(&broker, "copy", &[&value]).await;
    let options = SubscribeOptions::new("out".parse().unwrap()).filter("f".parse().unwrap());
    let mut filtered = broker.client().await.subscribe(options).await.unwrap();
    assert!(text(&within("a match", filtered.next()).await.unwrap().unwrap().record) == value);
}

#[tokio::test]
async fn two_routers_pass_on_a_large_record() {
    let component = guest("scripted").await;
    let broker = start(Setup::default()).await;
    for name in ["a", "b"] {
        let flags = format!("--on in --out {name} {LIMITS}");
        broker.deploy(name, World::Router, &component, &flags).await;
        broker.running(name).await;
    }
    let value = &largest("0 later 1")[..10_000_000];
    broker.produce("in", &[value]).await;
    for name in ["a", "b"] {
        assert_values(&broker, name, &[value]).await;
    }
}

#[tokio::test]
async fn outputs_beyond_twice_the_largest_record_are_rejected() {
    let component = guest("hostile").await;
    let broker = start(Setup::default()).await;
    send(&broker, "in", "0 giant").await.unwrap();
    let flags = format!("--on in --out out --from earliest --max-attempts 1 {LIMITS}");
    broker.deploy("m", World::Consumer, &component, &flags).await;
    assert_values(&broker, "m.dlq", &["0 giant"]).await;
    let shown = broker.run("dlq show m").await.ok().stdout;
    assert!(shown.contains("output-limit"), "{shown}");

    broker.deploy("r", World::Router, &component, &format!("--on in --out a {LIMITS}")).await;
    broker.running("r").await;
    let rejected = send(&broker, "in", "1 giant").await.unwrap_err().to_string();
    assert!(rejected.contains("output-limit"), "{rejected}");
}

#[tokio::test]
async fn a_record_with_the_most_outputs_is_committed_and_replayed() {
    let component = guest("hostile").await;
    let broker = start(Setup::default()).await;
    broker.create_topic("out", 3).await;
    send(&broker, "in", &format!("0 outputs {CALL_OUTPUTS_MAX}")).await.unwrap();
    let flags = format!("--on in --out out --from earliest {LIMITS}");
    broker.deploy("m", World::Consumer, &component, &flags).await;
    assert_eq!(broker.settled("m").await.counts.done, 1);
    let written = broker.admin().await.topic("out".parse().unwrap()).await.unwrap();
    assert_eq!(written.records(), CALL_OUTPUTS_MAX as u64);
    let counts: ReplayCounts = broker.json("replay m --from earliest").await;
    assert_eq!((counts.records, counts.not_compared, counts.differences), (1, 0, 0));
}

#[tokio::test]
async fn the_largest_record_is_dead_lettered_replayed_and_redriven() {
    let component = guest("scripted").await;
    let broker = start(Setup::default()).await;
    let value = largest("0 reject");
    send(&broker, "in", &value).await.unwrap();
    let flags = format!("--on in --out out --from earliest {LIMITS}");
    broker.deploy("m", World::Consumer, &component, &flags).await;
    assert_values(&broker, "m.dlq", &[&value]).await;
    let counts: ReplayCounts = broker.json("replay m --from earliest").await;
    assert_eq!((counts.records, counts.not_compared, counts.differences), (1, 0, 0));
    broker.deploy("m", World::Consumer, &component, "--config fixed=1").await;
    broker.running("m").await;
    broker.run("dlq redrive m").await.ok();
    assert_values(&broker, "out", &[&value]).await;
}

#[tokio::test]
async fn a_repair_corrects_the_largest_output() {
    let component = guest("scripted").await;
    let broker = start(Setup::default()).await;
    let value = largest("0 reject");
    send(&broker, "in", &value).await.unwrap();
    let flags = format!("--on in --out out --from earliest {LIMITS}");
    broker.deploy("m", World::Consumer, &component, &flags).await;
    broker.settled("m").await;
    broker.deploy("m", World::Consumer, &component, "--config fixed=1").await;
    broker.settled("m").await;
    assert_eq!(broker.repair("m --from earliest").await.counts.outputs_added, 1);
    assert_values(&broker, "out.corrections", &[&value]).await;
}

#[tokio::test]
async fn queues_and_webhooks_deliver_the_largest_record() {
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let broker = start(Setup::default()).await;
    let url = receiver.url("/hook");
    broker.run(&format!("webhook create w --on in --url {url} --allow-private")).await.ok();
    broker.run("queue create q --on in").await.ok();
    let value = largest("v");
    let values = ["before", &value, "after"];
    broker.produce("in", &values).await;
    let received = receiver.received(3).await;
    assert!(received.iter().any(|request| request.body == value));
    let admin = broker.admin().await;
    let mut leased = Vec::new();
    until("all are leased", async || {
        let poll = QueuePoll { max: 10, wait_ms: 1000, ..QueuePoll::new("q".parse().unwrap()) };
        let records = admin.call(ops::QueuePoll(poll.into())).await.unwrap().records;
        leased.extend(records.map(|records| records.batch.len() > VALUE_BYTES_MAX));
        (leased.len() == 3).then_some(())
    })
    .await;
    assert_eq!(leased, [false, true, false]);
}

#[tokio::test]
async fn sqs_accepts_its_largest_message_and_moves_it_to_any_queue() {
    let broker = Broker::start(PROGRAM).await;
    let call = async |operation, body: Value| sqs(&broker, operation, &body).await.status;
    let policy = json!({"deadLetterTargetArn": "dead", "maxReceiveCount": 1}).to_string();
    assert_eq!(call("CreateQueue", json!({"QueueName": "dead"})).await, 200);
    let create = json!({"QueueName": "q", "Attributes": {"RedrivePolicy": policy}});
    assert_eq!(call("CreateQueue", create).await, 200);
    let body = "x".repeat(VALUE_BYTES_DEFAULT);
    let message = |body: &str| json!({"QueueUrl": "dead", "MessageBody": body});
    assert_eq!(call("SendMessage", message(&format!("{body}x"))).await, 400);
    assert_eq!(call("SendMessage", message(&body)).await, 200);
    broker.run("topic alter q --max-record-size 1KiB").await.ok();
    let task = json!({"SourceArn": "dead", "DestinationArn": "q"});
    assert_eq!(call("StartMessageMoveTask", task).await, 200);
    assert_values(&broker, "q", &[&body]).await;
}

/// The record is much larger than a journal file.
#[tokio::test]
async fn the_largest_record_survives_compaction_a_kill_and_a_backup() {
    let config = || Some("journal_file_bytes = \"1MiB\"\nretention_interval_ms = 20".to_owned());
    let broker = start(Setup { config: config(), ..Setup::default() }).await;
    broker.run("topic alter in --compact --yes").await.ok();
    let value = largest("new");
    for value in [&largest("old"), &value] {
        send(&broker, "in", value).await.unwrap();
    }
    let setup = Setup { config: config(), data: broker.kill().await, ..Setup::default() };
    let broker = Broker::start_with(PROGRAM, setup).await;
    // The new value may be in the active file, which is sealed once a commit does not fit.
    broker.run("topic create later").await.ok();
    send(&broker, "later", &value[..1_000_000]).await.unwrap();
    let admin = broker.admin().await;
    until("the old value is removed", async || {
        let topic = admin.topic("in".parse().unwrap()).await.unwrap();
        (topic.partitions[0].bytes < 2 * VALUE_BYTES_MAX as u64).then_some(())
    })
    .await;
    let backup = broker.back_up().await;
    assert!(Broker::start_on(PROGRAM, &backup).await.values("in").await == [value]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_forwards_backs_up_and_restores_the_largest_record() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 2).await;
    let broker = &cluster.brokers[&0];
    broker.run("topic create in --max-record-size 16MiB --shard-offset 1").await.ok();
    broker.run("topic create far --no-spread").await.ok();
    broker.run("binding create b --on in --out far").await.ok();
    let value = largest("v");
    // Relayed to the owner, and its copy is forwarded back.
    let controller = &cluster.brokers[&cluster.owner().await];
    assert_eq!(post(controller, "in", "text/plain", &value).await, 200);
    assert_values(broker, "far", &[&value]).await;
    let backup = broker.back_up().await;
    let dir = backup.path().to_str().unwrap();
    drop(cluster);
    let store = ObjectStore::directory();
    let flags = ["--store", &store.url(), "--restore-from", dir].map(str::to_owned).to_vec();
    let restored = Broker::start_with(PROGRAM, Setup { flags, ..Setup::default() }).await;
    assert_values(&restored, "far", &[&value]).await;
}
