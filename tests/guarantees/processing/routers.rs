//! Routers: records are copied to additional topics in the same commit.

use logmill_client::{Client, Error, ErrorCode, World};
use logmill_tests::{Broker, guest, read_all, record, text};

use crate::PROGRAM;

const SCRIPTED: &str = "scripted";

async fn values(client: &Client, topic: &str) -> Vec<String> {
    read_all(client, topic).await.iter().map(|stored| text(&stored.record).to_owned()).collect()
}

#[tokio::test]
async fn a_record_without_a_route_is_kept_or_rejected_depending_on_the_deployment() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.deploy("r", World::Router, &component, "--on t --out a --out b=bb").await;
    broker.running("r").await;
    for value in ["0 to a", "1 none", "2 to b"] {
        broker.logmill(&["produce", "t", value, "--key", "k"]).await.ok();
    }
    let client = broker.client().await;
    assert_eq!(values(&client, "t").await, ["0 to a", "1 none", "2 to b"]);
    assert_eq!(values(&client, "a").await, ["0 to a"]);
    assert_eq!(values(&client, "bb").await, ["2 to b"]);

    broker.deploy("r", World::Router, &component, "--unrouted refuse --yes").await;
    broker.running("r").await;
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    let batch = ["3 to a", "4 none"].map(|value| record("k", value));
    let batch = logmill_client::RecordBatch::from_records(&batch).unwrap();
    let rejected = producer.send_batch(0, batch).await.unwrap().wait().await.unwrap_err();
    let Error::Rejected { code, index, retryable, no_side_effects, .. } = &rejected else {
        panic!("{rejected}");
    };
    assert_eq!((*code, *index), (ErrorCode::RouterRejected, Some(1)));
    assert_eq!((*retryable, *no_side_effects), (false, true));
    assert_eq!(values(&client, "t").await.len(), 3, "a rejected batch is not stored");
    assert_eq!(values(&client, "a").await.len(), 1);
}

#[tokio::test]
async fn a_route_only_topic_stores_only_the_copies_of_its_router() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create t --route-only").await.ok();
    broker.deploy("r", World::Router, &component, "--on t --out a --unrouted keep").await;
    broker.running("r").await;
    broker.produce("t", &["0 to a", "1 none", "2 to a"]).await;
    assert_eq!(broker.values("a").await, ["0 to a", "2 to a"]);
    assert_eq!(broker.run("consume t").await.ok().stdout, "");
}

#[tokio::test]
async fn all_routers_of_a_topic_apply_in_the_order_of_their_names() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    // Deploy them out of name order.
    for name in ["r2", "r3", "r1"] {
        let flags = format!("--on t --out a --config tag={name}");
        broker.deploy(name, World::Router, &component, &flags).await;
        broker.running(name).await;
    }
    for number in 0..3 {
        broker.logmill(&["produce", "t", &format!("{number} to a")]).await.ok();
    }
    let expected: Vec<String> = (0..3)
        .flat_map(|number| ["r1", "r2", "r3"].map(|name| format!("{number} to a {name}")))
        .collect();
    assert_eq!(values(&broker.client().await, "a").await, expected);
}

#[tokio::test]
async fn a_paused_router_rejects_records_with_a_retryable_error() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.deploy("r", World::Router, &component, "--on t --out a").await;
    broker.running("r").await;
    broker.run("module pause r").await.ok();
    broker.logmill(&["produce", "t", "0 to a"]).await.rejected(1, "router not ready");
    let client = broker.client().await;
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    let rejected = producer.send(record("k", "0 to a")).await.unwrap().wait().await.unwrap_err();
    assert_eq!(rejected.code(), Some(ErrorCode::RouterNotReady));
    assert!(rejected.is_retryable() && rejected.has_no_side_effects(), "{rejected:?}");
    assert!(values(&client, "t").await.is_empty());

    broker.run("module resume r").await.ok();
    broker.running("r").await;
    producer.send(record("k", "1 to a")).await.unwrap().wait().await.unwrap();
    assert_eq!(values(&client, "a").await, ["1 to a"]);
}

#[tokio::test]
async fn a_failing_router_rejects_the_batch_with_a_reason_and_an_index() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.deploy("r", World::Router, &component, "--on t --out a").await;
    broker.running("r").await;
    let client = broker.client().await;
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    for (second, message) in [("1 fail", "scripted"), ("1 to nowhere", "not-granted")] {
        let batch = ["0 to a", second].map(|value| record("k", value));
        let batch = logmill_client::RecordBatch::from_records(&batch).unwrap();
        let rejected = producer.send_batch(0, batch).await.unwrap().wait().await.unwrap_err();
        let Error::Rejected { code, index, text, .. } = &rejected else { panic!("{rejected}") };
        assert_eq!((*code, *index), (ErrorCode::RouterRejected, Some(1)), "{second}");
        assert!(text.contains(message), "{second}: {text}");
    }
    assert!(values(&client, "t").await.is_empty() && values(&client, "a").await.is_empty());
}

#[tokio::test]
async fn an_error_keeps_the_instance_of_a_router_and_its_trace_stays_in_the_log() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.deploy("r", World::Router, &component, "--on t --out a").await;
    broker.running("r").await;
    for expected in ["failure 1", "failure 2"] {
        let result = broker.logmill(&["produce", "t", "0 trace"]).await.rejected(1, expected);
        assert!(!result.stderr.contains("line of the source"), "{result}");
    }
    assert!(broker.run("module logs r").await.ok().stdout.contains("line of the source"));
}
