//! Golden data of AMQP and SNS: what its generator (`tests/golden/gateways.rs`) and its test
//! (`tests/e2e/golden/gateways.rs`) share. The golden data contains these values.

use std::net::SocketAddr;

use logmill_model::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Store;
use crate::amqp::{
    AMQPValue, BasicProperties, Connection, DecimalValue, binding, durable, exchange, persistent,
    queue, string, table, typed_exchange,
};
use crate::{Connector, HttpResponse, form, http};

/// The ARN of the SNS topic.
pub const TOPIC_ARN: &str = "arn:aws:sns:us-east-1:000000000000:orders";

/// An AMQP queue whose name needs an escape.
pub const WORK: &str = "work:eu";

/// The TTL of the queue `wait`, and the retry delay of the HTTP subscription.
pub const DELAY_MS: u32 = 60_000;

/// Metadata from the broker that wrote the golden data.
#[derive(Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// When the broker stopped.
    pub time: Timestamp,
    /// A token that has only the right `monitor`.
    pub monitor_token: String,
    /// The envelope of the message `before`, in the request that the HTTP subscription must retry.
    pub envelope: Value,
}

/// The name of the golden directory.
#[must_use]
pub fn name(store: Store) -> String {
    format!("gateways-{}", store.name())
}

/// The endpoint of the HTTP subscription. It has its own port, so that the tests can run in parallel.
#[must_use]
pub fn endpoint(store: Store) -> SocketAddr {
    SocketAddr::new(store.receiver().ip(), 17461)
}

/// Declares the durable exchanges, queues and bindings.
///
/// ```text
/// shop ── a.* ──▶ work:eu ── rejected ──▶ retry ── a.# ──▶ wait ── expired ──▶ work:eu
///   └── alternate ──▶ rest ──▶ unrouted ◀── n=7 ── amq.match
/// ```
pub async fn declare(client: &mut Connection) {
    client.call(typed_exchange("rest", "fanout")).await;
    let arguments = table(&[("alternate-exchange", string("rest"))]);
    client.call(exchange::Declare { arguments, ..typed_exchange("shop", "direct") }).await;
    client.call(typed_exchange("retry", "topic")).await;

    let expires = ("x-expires", AMQPValue::LongInt(86_400_000));
    client.call(durable(WORK, &[("x-dead-letter-exchange", string("retry")), expires])).await;
    let back_to_work = [
        ("x-message-ttl", AMQPValue::LongInt(DELAY_MS.cast_signed())),
        ("x-dead-letter-exchange", string("")),
        ("x-dead-letter-routing-key", string(WORK)),
    ];
    client.call(durable("wait", &back_to_work)).await;
    let limit = ("x-delivery-limit", AMQPValue::LongInt(5));
    client.call(durable("unrouted", &[("x-queue-type", string("quorum")), limit])).await;
    let ranked = [
        ("x-max-priority", AMQPValue::LongInt(5)),
        ("x-max-length", AMQPValue::LongInt(2)),
        ("x-overflow", string("reject-publish")),
        ("x-single-active-consumer", AMQPValue::Boolean(true)),
    ];
    client.call(durable("ranked", &ranked)).await;

    client.call(binding(WORK, "shop", "a.*")).await;
    client.call(binding("wait", "retry", "a.#")).await;
    client.call(binding("unrouted", "rest", "")).await;
    let arguments = table(&[("x-match", string("all")), ("n", AMQPValue::LongInt(7))]);
    client.call(queue::Bind { arguments, ..binding("unrouted", "amq.match", "") }).await;
}

/// Properties whose headers have a text form, have none, or are named like a control.
#[must_use]
pub fn typed_properties() -> BasicProperties {
    let headers = table(&[
        ("n", AMQPValue::LongInt(7)),
        ("boolean", AMQPValue::Boolean(true)),
        ("decimal", AMQPValue::DecimalValue(DecimalValue { scale: 2, value: 314 })),
        ("array", AMQPValue::FieldArray(vec![AMQPValue::Void, string("a")].into())),
        ("ttl", string("0")),
    ]);
    persistent()
        .with_content_type("text/plain".into())
        .with_headers(headers)
        .with_priority(3)
        .with_expiration("86400000".into())
        .with_timestamp(1_700_000_000)
}

/// Sends an SNS request with the connector's token. It must succeed.
pub async fn sns(broker: &Connector, action: &str, parameters: &[(&str, &str)]) -> HttpResponse {
    let bearer = format!("Bearer {}", broker.token());
    let headers = [("authorization", bearer.as_str())];
    let response = http(broker, "POST /sns", &headers, form(action, parameters).as_bytes()).await;
    assert_eq!(response.status, 200, "{action}: {}", response.body);
    response
}

/// Sends an SQS request with the connector's token. It must succeed.
pub async fn sqs(broker: &Connector, operation: &str, body: Value) -> Value {
    crate::sqs(broker, operation, &body).await.json(200).remove(0)
}

/// Publishes to the SNS topic, with this number as the attribute `n`.
pub async fn publish(broker: &Connector, message: &str, number: &str) {
    let parameters = [
        ("TopicArn", TOPIC_ARN),
        ("Message", message),
        ("MessageAttributes.entry.1.Name", "n"),
        ("MessageAttributes.entry.1.Value.DataType", "Number"),
        ("MessageAttributes.entry.1.Value.StringValue", number),
    ];
    sns(broker, "Publish", &parameters).await;
}

/// Sends a message to the queue `groups.fifo`, always with the same deduplication ID.
pub async fn send_to_group(broker: &Connector, group: &str, body: &str) {
    let message = json!({
        "QueueUrl": "groups.fifo", "MessageBody": body,
        "MessageGroupId": group, "MessageDeduplicationId": "1",
    });
    sqs(broker, "SendMessage", message).await;
}
