//! A client's mistake is never a server error.

use bytes::Buf as _;
use logmill_tests::kafka::{Api, Connection, fields, record};
use logmill_tests::{Broker, http, metric, sqs};
use serde_json::{Value, json};

use super::Outcome;
use crate::PROGRAM;

#[tokio::test]
async fn a_rejection_by_a_binding_is_a_client_error_in_every_protocol() {
    const INVALID_RECORD: i16 = 87;
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create q --on t").await.ok();
    broker.run("binding create b --on t --out eu --pattern eu.# --unrouted refuse").await.ok();
    broker.running("b").await;
    let sent = sqs(&broker, "SendMessage", &json!({"QueueUrl": "q", "MessageBody": "v"})).await;
    assert_eq!(Outcome::from(sent).status, "400 InvalidMessageContents");
    let batch = json!({"QueueUrl": "q", "Entries": [{"Id": "1", "MessageBody": "v"}]});
    let sent: Vec<Value> = sqs(&broker, "SendMessageBatch", &batch).await.json(200);
    assert_eq!(sent[0]["Failed"][0]["SenderFault"], true, "{sent:?}");
    let mut kafka = Connection::authenticated(&broker, "").await;
    assert_eq!(kafka.produce("t", &record("v", &[])).await, INVALID_RECORD);
    let bearer = format!("Bearer {}", broker.token());
    let posted = http(&broker, "POST /topics/t/records", &[("authorization", &bearer)], b"v").await;
    assert_eq!(posted.status, 422);
    assert!(broker.values("t").await.is_empty());
}

#[tokio::test]
async fn deleting_a_topic_in_use_over_kafka_is_a_policy_violation() {
    const POLICY_VIOLATION: i16 = 44;
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create q --on t").await.ok();
    let topics = fields().i32(1).string("t");
    let mut kafka = Connection::authenticated(&broker, "").await;
    let response = kafka.call(Api::DeleteTopics, 1, &topics.clone().i32(0)).await;
    assert_eq!(response.slice(4 + topics.0.len()..).get_i16(), POLICY_VIOLATION);
    assert!(broker.has_topic("t").await);
}

#[tokio::test]
async fn a_failed_lookup_is_counted_with_its_error_code() {
    let broker = Broker::start(PROGRAM).await;
    sqs(&broker, "GetQueueUrl", &json!({"QueueName": "none"})).await;
    let describe = fields().i32(1).raw(&[2]).string("none").i32(-1);
    Connection::authenticated(&broker, "").await.call(Api::DescribeConfigs, 0, &describe).await;
    for labels in [
        r#"op="queue.open",protocol="sqs",result="unknown deployment""#,
        r#"op="topic.describe",protocol="kafka",result="unknown topic""#,
    ] {
        assert_eq!(
            metric(&broker, &format!("logmill_requests_total{{{labels}}}")).await,
            1,
            "{labels}"
        );
    }
}
