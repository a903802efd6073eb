//! Headers from Kafka and SQS are application data, whatever their names.

use logmill_client::World;
use logmill_tests::kafka::{Connection, record};
use logmill_tests::{Broker, guest, sqs};
use serde_json::{Value, json};

use crate::PROGRAM;

/// If treated as control headers, these would expire, delay or reject the record.
const HEADERS: [(&str, Option<&str>); 7] = [
    ("ttl", Some("0")),
    ("deliver-at", Some("noon")),
    ("create-time", Some("dawn")),
    ("dlq-reason", Some("forged")),
    ("logmill-data:ttl", Some("1")),
    ("sqs-message-id", Some("forged")),
    ("Idempotency-Key", Some("same")),
];

#[tokio::test]
async fn kafka_headers_round_trip_and_stay_data_when_copied() {
    let broker = Broker::start(PROGRAM).await;
    broker.deploy("m", World::Consumer, &guest("scripted").await, "--on bound --out copied").await;
    broker.run("binding create b --on in --out bound").await.ok();
    broker.run("queue create imported --on imported").await.ok();
    let mut kafka = Connection::authenticated(&broker, "").await;
    let sent = record("1 copy", &[&HEADERS[..], &[("null", None)]].concat());
    assert_eq!(kafka.produce("in", &sent).await, 0);
    assert_eq!(broker.settled("m").await.counts.done, 1);
    for topic in ["in", "bound", "copied"] {
        assert!(kafka.fetch(topic).await.ends_with(&sent.0), "{topic}");
    }
    let exported = broker.run("consume copied --from earliest -o json").await.ok().stdout;
    let import = ["produce", "imported", "--file", "-", "--format", "record"];
    broker.logmill_with_stdin(&import, exported.as_bytes()).await.ok();
    assert!(kafka.fetch("imported").await.ends_with(&sent.0));
    let received: Vec<Value> =
        sqs(&broker, "ReceiveMessage", &json!({"QueueUrl": "imported"})).await.json(200);
    assert_eq!(received[0]["Messages"][0]["Body"], "1 copy");
    assert_ne!(received[0]["Messages"][0]["MessageId"], "forged");
}

#[tokio::test]
async fn only_the_exact_kafka_idempotency_key_deduplicates() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create t --dedupe-window 1h").await.ok();
    let mut kafka = Connection::authenticated(&broker, "").await;
    for name in ["idempotency-key", "Idempotency-Key"].repeat(2) {
        assert_eq!(kafka.produce("t", &record(name, &[(name, Some("k"))])).await, 0);
    }
    assert_eq!(broker.values("t").await, ["idempotency-key", "Idempotency-Key", "Idempotency-Key"]);
}

#[tokio::test]
async fn data_headers_neither_forge_provenance_nor_vanish_in_a_redrive() {
    let broker = Broker::start(PROGRAM).await;
    let module = guest("scripted").await;
    broker.deploy("m", World::Consumer, &module, "--on in --max-attempts 1").await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    let sent = record("1 copy", &HEADERS);
    assert_eq!(kafka.produce("in", &sent).await, 0);
    broker.settled("m").await;
    assert_eq!(broker.json::<Value>("dlq show m").await["dlq"]["reason"], "not-granted");
    broker.deploy("m", World::Consumer, &module, "--out out").await;
    broker.run("dlq redrive m").await.ok();
    broker.described("m", |deployment| deployment.counts.done == 1).await;
    assert!(kafka.fetch("out").await.ends_with(&sent.0));
}

#[tokio::test]
async fn sqs_attributes_round_trip_with_and_without_a_delay() {
    let broker = Broker::start(PROGRAM).await;
    let call =
        async |operation, body| sqs(&broker, operation, &body).await.json::<Value>(200).remove(0);
    call("CreateQueue", json!({"QueueName": "q"})).await;
    let names = ["ttl", "deliver-at", "dlq-reason", "idempotency-key", "sqs-type-ttl"];
    let attributes = Value::from_iter(
        names.map(|name| (name, json!({"DataType": "Number", "StringValue": "0"}))),
    );
    for delay in [0, 1] {
        call("SendMessage", json!({"QueueUrl": "q", "MessageBody": "b", "MessageAttributes": attributes, "DelaySeconds": delay})).await;
        let receive =
            json!({"QueueUrl": "q", "MessageAttributeNames": ["All"], "WaitTimeSeconds": 20});
        assert_eq!(
            call("ReceiveMessage", receive).await["Messages"][0]["MessageAttributes"],
            attributes
        );
    }
}
