//! Unauthenticated clients cost little, and a small request cannot allocate much memory.

use futures_util::future::join_all;
use logmill_tests::golden::{SECRET, post_delivery};
use logmill_tests::kafka::{Api, Connection, fields};
use logmill_tests::{Broker, Setup, http, sqs};
use serde_json::json;

use crate::PROGRAM;

/// How much the requests of a test may add to the broker's peak memory.
const GROWTH_MAX: u64 = 100 << 20;

#[tokio::test]
async fn kafka_accepts_only_handshakes_before_authentication() {
    let broker = Broker::start(PROGRAM).await;
    for partitions in [1, 50_000] {
        let topic = fields().string("t").repeated(partitions, &fields().i32(0).i32(-1));
        let produce = fields().i16(-1).i16(1).i32(0).repeated(1, &topic);
        assert!(
            Connection::open(&broker).await.try_call(Api::Produce, 3, &produce).await.is_none()
        );
    }
}

#[tokio::test]
async fn unauthenticated_kafka_connections_take_no_slots() {
    let config = Some("connections_max = 16".to_owned());
    let broker = Broker::start_with(PROGRAM, Setup { config, ..Setup::default() }).await;
    let mut idle = Vec::new();
    for _ in 0..600 {
        idle.push(Connection::open(&broker).await);
    }
    Connection::authenticated(&broker, "").await.call(Api::ApiVersions, 0, &fields()).await;
    broker.run("topic ls").await.ok();
    assert!(idle[0].receive().await.is_none(), "the oldest connection is evicted");
}

#[tokio::test]
async fn kafka_requests_do_not_multiply_memory() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let before = broker.peak_memory();
    let mut kafka = Connection::authenticated(&broker, "").await;
    kafka.join("g", "t", &vec![0; 900_000]).await.unwrap();
    kafka.call(Api::DescribeGroups, 0, &fields().repeated(300, &fields().string("g"))).await;
    let commit = fields()
        .string("h")
        .i32(-1)
        .string("")
        .i64(-1)
        .partition("t")
        .i64(0)
        .string(&"m".repeat(4096));
    kafka.call(Api::OffsetCommit, 2, &commit).await;
    let fetch = fields().string("h").i32(1).string("t").repeated(60_000, &fields().i32(0));
    kafka.call(Api::OffsetFetch, 1, &fetch).await;
    let topic = fields().string("t").repeated(60_000, &fields().i32(0).i32(-1));
    let produce = |topics| fields().i16(-1).i16(1).i32(0).repeated(topics, &topic);
    kafka.call(Api::Produce, 3, &produce(1)).await;
    assert!(kafka.try_call(Api::Produce, 3, &produce(4)).await.is_none());
    assert!(broker.peak_memory() < before + GROWTH_MAX);
}

#[tokio::test]
async fn http_requests_do_not_multiply_memory() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let batch = json!({"QueueUrl": "t", "Entries": vec![json!({}); 100_000]});
    sqs(&broker, "SendMessageBatch", &batch).await.rejected(400, "JSON values");
    let bearer = format!("Bearer {}", broker.token());
    let headers = [("authorization", bearer.as_str()), ("content-type", "application/x-ndjson")];
    let request = format!("POST /topics/t/records?header={}=v", "n".repeat(30_000));
    let lines = "{\"value\":\"\"}\n".repeat(10_000);
    http(&broker, &request, &headers, lines.as_bytes()).await.rejected(400, "send fewer records");
}

#[tokio::test]
async fn an_unsigned_sqs_request_is_authenticated_before_its_body() {
    let broker = Broker::start(PROGRAM).await;
    let headers = [("x-amz-target", "AmazonSQS.SendMessage"), ("content-length", "4000000")];
    http(&broker, "POST /sqs", &headers, b"").await.rejected(403, "requires a token");
}

#[tokio::test]
async fn unverified_bodies_have_their_own_budget_and_deadline() {
    let broker = Broker::start(PROGRAM).await;
    let secret = broker.data().write_secret("secret", SECRET);
    broker.run("topic create hooks").await.ok();
    broker
        .run(&format!("topic alter hooks --webhook-secret github:file:{}", secret.display()))
        .await
        .ok();
    let signature = format!("sha256={}", "0".repeat(64));
    let headers = [("x-hub-signature-256", signature.as_str()), ("content-length", "1000000")];
    let incomplete = vec![b' '; 999_999];
    let before = broker.peak_memory();
    let stalled =
        (0..150).map(|_| http(&broker, "POST /topics/hooks/records", &headers, &incomplete));
    let (stalled, is_duplicate) = tokio::join!(join_all(stalled), post_delivery(&broker));
    assert!(!is_duplicate);
    assert!(stalled.iter().all(|response| response.status == 503));
    let growth = broker.peak_memory() - before;
    assert!(growth < GROWTH_MAX, "{growth} bytes");
}
