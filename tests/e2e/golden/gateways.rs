//! AMQP and SNS in the golden data. `tests/golden/gateways.rs` writes them.
//!
//! The broker's clock starts a minute after the data was written. A TTL and a retry are then due, and
//! the five minutes of a deduplication ID are not over.

use std::path::Path;
use std::sync::Arc;

use logmill_tests::amqp::{
    AMQPValue, Connection, Message, durable, exchange, passive, route, typed_exchange,
};
use logmill_tests::golden::gateways::{
    DELAY_MS, Manifest, WORK, declare, endpoint, name, publish, send_to_group, sqs,
    typed_properties,
};
use logmill_tests::golden::{Store, produce};
use logmill_tests::{Broker, DataDir, Receiver, Reply, START_TIME_VARIABLE, http, until};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::each_format;
use crate::PROGRAM;

#[tokio::test]
async fn amqp_and_sns_continue_from_a_golden_data_directory() {
    for golden in each_format() {
        let path = golden.path().join(name(Store::Directory));
        let copy = DataDir::copy_of(&path);
        Box::pin(continues(Store::Directory, &path, &copy.copy_of_log())).await;
        Box::pin(continues(Store::Directory, &path, &copy)).await;
    }
}

#[tokio::test]
async fn amqp_and_sns_continue_from_a_golden_bucket() {
    for golden in each_format() {
        let path = golden.path().join(name(Store::Bucket));
        Box::pin(continues(Store::Bucket, &path, &DataDir::copy_of(&path))).await;
    }
}

async fn continues(store: Store, path: &Path, log: &DataDir) {
    let manifest = std::fs::read(path.with_extension("json")).unwrap();
    let manifest: Manifest = serde_json::from_slice(&manifest).unwrap();
    let address = endpoint(store);
    let listener =
        until("no other test run has the address", async || TcpListener::bind(address).await.ok())
            .await;
    let reply = Arc::new(|_: &_, _| Reply::status(200));
    let receiver = Receiver::start_on(listener, Arc::default(), reply);
    let mut setup = store.setup(log).with_amqp();
    let time = manifest.time.plus_ms(DELAY_MS.into());
    setup.variables.push((START_TIME_VARIABLE.to_owned(), time.0.to_string()));
    let broker = Broker::start_with(PROGRAM, setup).await;
    for queue in ["groups.fifo", "guarded", "taker", "wait"] {
        broker.running(queue).await;
    }

    send_to_group(&broker, "a", "duplicate").await;
    send_to_group(&broker, "b", "other group").await;
    assert_eq!(broker.values("groups.fifo").await, ["first", "other group"]);
    routing_continues(&broker).await;
    let group: Value = broker.json("group describe uncommitted").await;
    assert_eq!(group["partitions"][0]["topic"], "held");
    subscriptions_continue(&broker, &receiver, &manifest).await;
    let mut client = Connection::open(&broker).await;
    messages_are_delivered(&mut client).await;
    temporary_queues_have_ended(&broker, &mut client).await;
    exchanges_continue(&broker, &mut client).await;
    recreated_queues_keep_their_topics(&broker, &mut client).await;
    let bearer = format!("Bearer {}", manifest.monitor_token);
    let headers = [("authorization", bearer.as_str())];
    for (request, status) in [("GET /metrics", 200), ("GET /topics/large/records", 403)] {
        assert_eq!(http(&broker, request, &headers, b"").await.status, status, "{request}");
    }
    broker.kill().await;
    receiver.kill().await;
}

async fn routing_continues(broker: &Broker) {
    produce(broker, "fan", "a.*", &[r#"{"n":1}"#]).await;
    produce(broker, "fan", "a.b", &[r#"{"n":2}"#]).await;
    let fan: Value = broker.json("topic describe fan").await;
    assert_eq!(fan["labels"], json!({"team": "billing"}));
    assert!(broker.values("fan").await.is_empty());
    assert_eq!(broker.values("large").await, [r#"{"n":2}"#; 2]);

    let leased: Value = broker.json("queue receive taker --wait 20s").await;
    let lease = leased["lease"]["id"].as_str().unwrap();
    broker.run(&format!("queue reject taker {lease} rejected")).await.ok();
    broker.described("taker", |queue| queue.counts.dropped == 1).await;
    until("the processed record is removed", async || {
        let topic: Value = broker.json("topic describe exact").await;
        (topic["partitions"][0]["start"] == 1).then_some(())
    })
    .await;
    let copy: Value = broker.json("consume exact").await;
    assert_eq!(copy["value"], r#"{"n":1}"#);
    assert_eq!(copy["headers"], json!([["via", "fan"]]));
}

/// Receives the next message of an SQS queue.
async fn receive(broker: &Broker, queue: &str) -> Value {
    let request =
        json!({"QueueUrl": queue, "WaitTimeSeconds": 20, "MessageAttributeNames": ["All"]});
    sqs(broker, "ReceiveMessage", request).await["Messages"][0].take()
}

async fn subscriptions_continue(broker: &Broker, receiver: &Receiver, manifest: &Manifest) {
    let raw = receive(broker, "raw").await;
    assert_eq!(raw["Body"], "before");
    assert_eq!(raw["MessageAttributes"]["n"], json!({"DataType": "Number", "StringValue": "7"}));
    let enveloped = receive(broker, "enveloped").await;
    let retry = receiver.received(1).await.remove(0);
    for body in [enveloped["Body"].as_str().unwrap(), retry.body.as_str()] {
        let envelope: Value = serde_json::from_str(body).unwrap();
        for field in ["Message", "MessageAttributes", "MessageId", "Signature", "Timestamp"] {
            assert_eq!(envelope[field], manifest.envelope[field], "{field}");
        }
    }

    publish(broker, "filtered", "8").await;
    publish(broker, "after", "7").await;
    assert_eq!(broker.values("raw").await, ["before", "after"]);
    for queue in ["enveloped", "denied"] {
        assert_eq!(broker.values(queue).await, ["before", "filtered", "after"], "{queue}");
    }
    let request = receiver.received(2).await.remove(1);
    assert_eq!(serde_json::from_str::<Value>(&request.body).unwrap()["Message"], "after");
    for sent in [retry, request] {
        assert_eq!(sent.headers["authorization"], "Basic dTpwdw==");
    }
}

async fn take(client: &mut Connection, queue: &str) -> Message {
    let message = client.get(queue).await;
    client.ack(&message);
    message
}

async fn messages_are_delivered(client: &mut Connection) {
    // The lease of the closed connection may end after the first request.
    until("the lease has ended and the dead letter has returned", async || {
        (client.call(passive(WORK)).await.message_count == 3).then_some(())
    })
    .await;
    let unacked = take(client, WORK).await;
    assert_eq!((unacked.text(), unacked.redelivered), ("unacked", true));
    let typed = take(client, WORK).await;
    assert_eq!((typed.text(), typed.redelivered), ("typed", false));
    assert_eq!((&*typed.exchange, &*typed.routing_key), ("shop", "a.*"));
    assert_eq!(typed.properties, typed_properties());

    let returned = take(client, WORK).await;
    assert_eq!(returned.text(), "rejected");
    let summarize = |death: &AMQPValue| {
        let death = death.as_field_table().unwrap().inner();
        ["queue", "reason", "exchange"].map(|key| death[key].as_long_string().unwrap().to_string())
    };
    let deaths = returned.header("x-death").unwrap().as_array().unwrap();
    let deaths: Vec<_> = deaths.as_slice().iter().map(summarize).collect();
    assert_eq!(deaths, [["wait", "expired", "retry"], [WORK, "rejected", "shop"]]);

    assert!(!client.try_publish(route("", "ranked"), typed_properties(), b"full").await.unwrap());
    assert_eq!(client.drain("ranked").await, ["high", "low"]);
}

async fn temporary_queues_have_ended(broker: &Broker, client: &mut Connection) {
    for topic in ["exclusive", "consumed"] {
        let description = format!("{topic} is deleted with its queue");
        until(&description, async || (!broker.has_topic(topic).await).then_some(())).await;
    }
    client.call(passive("unused")).await;
}

async fn exchanges_continue(broker: &Broker, client: &mut Connection) {
    client.publish("shop", "a.*", "matched").await;
    client.publish("shop", "a.b", "unmatched").await;
    client.publish_with(route("amq.match", ""), typed_properties(), "with headers").await;
    client.publish("amq.match", "", "without headers").await;
    assert_eq!(client.drain(WORK).await, ["matched"]);
    assert_eq!(client.drain("unrouted").await, ["unmatched", "with headers"]);

    // Last, because it would restore anything that is missing.
    let expected = deployment_versions(broker).await;
    declare(client).await;
    assert_eq!(deployment_versions(broker).await, expected);
}

async fn deployment_versions(broker: &Broker) -> Vec<Value> {
    let all: Vec<Value> = broker.run("module ls -o json").await.ok().json();
    all.iter().map(|found| json!([found["name"], found["active_version"]])).collect()
}

async fn recreated_queues_keep_their_topics(broker: &Broker, client: &mut Connection) {
    // A topic that was created for a queue would not be an exchange.
    client.call(exchange::Declare { passive: true, ..typed_exchange("shared", "topic") }).await;
    client.call(durable("shared", &[])).await;
    client.publish("", "shared", "new").await;
    assert_eq!(take(client, "shared").await.text(), "new");

    sqs(broker, "CreateQueue", json!({"QueueName": "tuned"})).await;
    sqs(broker, "SendMessage", json!({"QueueUrl": "tuned", "MessageBody": "new"})).await;
    assert_eq!(receive(broker, "tuned").await["Body"], "new");
    let tuned: Value = broker.json("topic describe tuned").await;
    assert_eq!(tuned["policy"]["retention_time_ms"], 30 * 86_400_000_u64);
    assert_eq!(tuned["policy"]["on_unprocessed"], "drop");
    for topic in ["shared", "tuned"] {
        assert_eq!(broker.values(topic).await, ["old", "new"], "{topic}");
    }
}
