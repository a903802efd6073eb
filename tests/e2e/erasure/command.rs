//! What `logmill erase` previews, rejects and leaves.

use logmill_tests::golden::{OFFSETS_TOPIC, Transaction};
use logmill_tests::{Broker, Setup, kafka, record, redis};
use logmill_wire::ErasureReport;
use serde_json::Value;

use super::planted::{Planted, deploy_script, send};
use crate::PROGRAM;

#[tokio::test]
async fn an_erasure_needs_a_valid_request_and_a_confirmation() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    send(&broker.client().await, "in", [record("ada", "1"), record("bob", "2")]).await;

    broker
        .run("erase ada --topic in --topic typo.* --yes")
        .await
        .rejected(1, "no topic matches typo.*");
    broker.logmill(&["erase", "", "--topic", "in", "--yes"]).await.rejected(1, "an empty key");
    let unconfirmed = broker.run("erase ada --topic in").await;
    assert!(unconfirmed.code != Some(0) && unconfirmed.stderr.contains("--yes"), "{unconfirmed}");
    broker.run("erase ada --topic in --dry-run").await.ok();
    broker.run("erase status 1").await.rejected(1, "there is no erasure 1");
    assert_eq!(broker.values("in").await, ["1", "2"]);
}

#[tokio::test]
async fn only_earlier_records_in_the_named_topics_are_erased_and_a_returning_key_starts_empty() {
    let broker = Broker::start(PROGRAM).await;
    let client = broker.client().await;
    deploy_script(
        &broker,
        "s",
        "--on in --out out --from earliest --event-time create-time --grace 0s",
    )
    .await;
    send(&client, "in", ["ada", "bob", "ada"].map(|key| record(key, "count n"))).await;
    broker.settled("s").await;

    let erased = broker.run("erase ada --topic in --yes -o json").await;
    assert_eq!(erased.code, Some(4), "{erased}");
    let report: ErasureReport = serde_json::from_str(&erased.stdout).unwrap();
    assert_eq!(report.missed_topics, ["out".parse::<logmill_model::TopicName>().unwrap()]);
    let matched = report.topics.iter().find(|topic| !topic.is_derived).unwrap();
    assert_eq!((matched.records, report.modules[0].entries), (Some(2), Some(1)));

    send(&client, "in", ["ada", "bob"].map(|key| record(key, "count n"))).await;
    broker.settled("s").await;
    assert_eq!(broker.values("in").await.len(), 3);
    let mut outputs = broker.values("out").await;
    outputs.sort();
    assert_eq!(outputs, ["ada n=1", "ada n=1", "ada n=2", "bob n=1", "bob n=2"]);
}

#[tokio::test]
async fn a_lease_on_an_erased_record_can_be_acknowledged_unless_it_would_never_end() {
    let broker = Broker::start_with(PROGRAM, Setup::default().with_pubsub_and_redis()).await;
    broker.run("queue create workers --on jobs --lease 10m").await.ok();
    let mut redis = redis::Connection::open(&broker).await;
    assert_eq!(redis.call("XGROUP CREATE jobs readers 0").await, "OK");
    broker.run("produce jobs refund --key ada").await.ok();
    let leased: Value = broker.json("queue receive workers --wait 30s").await;
    redis.call("XREADGROUP GROUP readers one BLOCK 30000 STREAMS jobs >").await;
    assert_eq!(redis.call("XPENDING jobs readers").await[0], 1);

    broker.run("erase ada --topic jobs --drop-unprocessed --yes").await.ok();
    broker
        .logmill(&["queue", "ack", "workers", leased["lease"]["id"].as_str().unwrap()])
        .await
        .ok();
    assert_eq!(redis.call("XPENDING jobs readers").await[0], 0);
}

#[tokio::test]
async fn a_record_behind_an_open_transaction_counts_as_unprocessed() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic(OFFSETS_TOPIC, 1).await;
    broker.run("queue create bookers --on ledger").await.ok();
    let mut connection = kafka::Connection::authenticated(&broker, "").await;
    Transaction::begin(&mut connection, "open").await;
    broker.run("produce ledger refund --key ada").await.ok();

    let refused = broker.run("erase ada --topic ledger --yes").await;
    assert!(refused.stderr.contains("1 record that bookers has not processed"), "{refused}");
}

#[tokio::test]
async fn unfinished_work_is_listed_and_not_dropped_without_consent() {
    let broker = Broker::start(PROGRAM).await;
    let planted = Planted::in_broker(&broker).await;

    let refused = broker.run(&format!("erase {} --topic shop.* --yes", planted.key)).await;
    assert_eq!(refused.code, Some(1), "{refused}");
    for work in [
        "1 record that s has not processed",
        "2 records that workers has not processed",
        "1 record with unfinished HTTP calls of s",
        "1 HTTP request that s has not delivered",
        "open dead letters in s.dlq",
        "1 open dead letter in workers.dlq",
        "1 delayed record for shop.in",
        "--drop-unprocessed",
    ] {
        assert!(refused.stderr.contains(work), "{work:?} is missing: {refused}");
    }

    // The broker checks that too, for the clients of applications.
    let request = logmill_wire::ErasureRequest {
        keys: vec![planted.key.clone().into()],
        topics: vec!["shop.*".parse().unwrap()],
        mode: logmill_wire::Mode::Force,
        drop_unprocessed: false,
    };
    let error = broker.admin().await.erase(request).await.unwrap_err();
    assert_eq!(error.code(), Some(logmill_client::ErrorCode::NotProcessed), "{error}");
    assert!(error.to_string().contains("1 delayed record for shop.in"), "{error}");
    assert_eq!(broker.admin().await.erasures().await.unwrap(), []);
}
