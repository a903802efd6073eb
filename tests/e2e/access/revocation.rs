//! Revoking or narrowing a token affects its open handles.

use logmill_client::{ErrorCode, QueuePoll, SubscribeOptions};
use logmill_tests::kafka::Connection;
use logmill_tests::{Broker, Connector, http, metric, record, sqs, until, within};
use serde_json::json;

use super::quic::Request;
use crate::PROGRAM;

/// Waits until a request has been authorized.
async fn opened(broker: &Connector, operation: &str, protocol: &str, count: u64) {
    let series =
        format!(r#"logmill_requests_total{{op="{operation}",protocol="{protocol}",result="ok"}}"#);
    until(&series, async || (metric(broker, &series).await >= count).then_some(())).await;
}

/// Opens every kind of handle on the topic `t`, and checks that the command closes it. The long polls of
/// HTTP and SQS must end with these statuses, and the QUIC handles with one of these codes. Returns
/// the token.
async fn open_handles_are_closed_by(
    broker: &Broker,
    command: &str,
    statuses: [u16; 2],
    codes: &[ErrorCode],
) -> Connector {
    broker.run("queue create q --on t").await.ok();
    let app = broker.with_token("app", "--allow produce --allow consume").await;
    let client = app.client().await;
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    let mut subscriber =
        client.subscribe(SubscribeOptions::new("t".parse().unwrap())).await.unwrap();
    let mut kafka = Connection::authenticated(&app, "app").await;
    kafka.fetch("t").await;
    let bearer = format!("Bearer {}", app.token());
    let headers = [("authorization", bearer.as_str())];
    let receive = json!({"QueueUrl": "q", "WaitTimeSeconds": 20});
    let admin = client.admin();
    let change = async {
        opened(broker, "fetch", "http", 1).await;
        opened(broker, "queue.poll", "sqs", 1).await;
        broker.run(command).await.ok();
    };
    let (read, received, polled, ()) = tokio::join!(
        http(&app, "GET /topics/t/records?wait=30s", &headers, b""),
        sqs(&app, "ReceiveMessage", &receive),
        admin.poll_queue(QueuePoll { wait_ms: 20_000, ..QueuePoll::new("q".parse().unwrap()) }),
        change,
    );
    assert_eq!([read.status, received.status], statuses, "{read:?} {received:?}");
    assert!(kafka.receive().await.is_none());
    broker.produce("t", &["hidden"]).await;
    let next = within("the subscription ends", subscriber.next()).await.unwrap();
    let sent = async { producer.send(record("k", "denied")).await?.wait().await };
    for error in [polled.unwrap_err(), next.unwrap_err(), within("an ack", sent).await.unwrap_err()]
    {
        assert!(error.code().is_some_and(|code| codes.contains(&code)), "{error}");
    }
    assert_eq!(broker.values("t").await, ["hidden"]);
    app
}

#[tokio::test]
async fn revoking_a_token_closes_its_handles() {
    let broker = Broker::start(PROGRAM).await;
    let codes = [ErrorCode::Unauthenticated, ErrorCode::Forbidden];
    open_handles_are_closed_by(&broker, "token revoke app --yes", [401, 403], &codes).await;
}

#[tokio::test]
async fn narrowing_a_token_closes_its_handles_and_keeps_its_secret() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("kept", 1).await;
    let command = "token alter app --grant produce:topic:kept --yes";
    let codes = [ErrorCode::RightsChanged, ErrorCode::Forbidden];
    let app = open_handles_are_closed_by(&broker, command, [503, 503], &codes).await;
    for (topic, expected) in [("kept", "ok"), ("t", "forbidden")] {
        assert_eq!(Request::produce(topic).send(&app, app.token()).await.status, expected);
    }
}

#[tokio::test]
async fn a_subscriber_continues_after_its_token_is_altered() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let app = broker.with_token("app", "--allow consume --topic t").await;
    let client = app.client().await;
    let mut subscriber =
        client.subscribe(SubscribeOptions::new("t".parse().unwrap())).await.unwrap();
    let altered = broker
        .run("token alter app --allow consume --topic * --max-deployments 2 --yes")
        .await
        .ok();
    assert!(altered.stdout.contains("consume:topic:*; quotas: 2 deployments"), "{altered}");
    broker.produce("t", &["later"]).await;
    within("a record", subscriber.next()).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_throttled_write_is_denied_when_its_token_is_revoked() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create q --on t").await.ok();
    let app = broker.with_token("app", "--allow produce --max-bytes-per-second 1").await;
    let send = async |delay: u64| {
        let message =
            json!({"QueueUrl": "q", "MessageBody": "x".repeat(1000), "DelaySeconds": delay});
        sqs(&app, "SendMessage", &message).await.status
    };
    assert_eq!(send(0).await, 200);
    let revoke = async {
        opened(&broker, "queue.open", "sqs", 3).await;
        broker.run("token revoke app --yes").await.ok();
    };
    assert_eq!(tokio::join!(send(0), send(1), revoke), (403, 403, ()));
    assert_eq!(broker.values("t").await.len(), 1);
}
