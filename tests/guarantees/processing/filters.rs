//! Filters: which records a subscriber gets.

use logmill_client::{SubscribeOptions, World};
use logmill_model::RecordBatch;
use logmill_tests::{Broker, guest, record, within};

use crate::PROGRAM;

const SCRIPTED: &str = "scripted";

async fn offsets(broker: &Broker, flags: &str) -> Vec<u64> {
    let mut args = vec!["consume", "t", "-o", "json"];
    args.extend(flags.split_whitespace());
    let read: Vec<serde_json::Value> = broker.logmill(&args).await.ok().json();
    read.iter().map(|printed| printed["offset"].as_u64().unwrap()).collect()
}

#[tokio::test]
async fn only_the_subscriber_with_the_filter_misses_records() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let lines: String =
        (0..30).map(|n| format!("{n} {}\n", if n % 3 == 0 { "fizz" } else { "-" })).collect();
    broker.logmill_with_stdin(&["produce", "t", "--file", "-"], lines.as_bytes()).await.ok();
    broker.deploy("fizz", World::Filter, &component, "--on t --config keep=fizz").await;
    broker.running("fizz").await;
    let thirds: Vec<u64> = (0..30).step_by(3).collect();
    assert_eq!(offsets(&broker, "--filter fizz").await, thirds);
    assert_eq!(offsets(&broker, "--filter fizz --from 4 --to 10").await, [6, 9]);
    assert_eq!(offsets(&broker, "--filter fizz --max 2").await, [0, 3]);
    assert_eq!(offsets(&broker, "").await.len(), 30);
}

/// The filter handles part of the batch, yields to others, and continues.
#[tokio::test]
async fn a_slow_filter_still_returns_all_records_of_a_batch() {
    const RECORDS: u64 = 20_000;
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let word = |n| if n % 2 == 0 { "fizz" } else { "-" };
    let records: Vec<_> = (0..RECORDS).map(|n| record("", format!("{n} {}", word(n)))).collect();
    let client = broker.client().await;
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    let batch = RecordBatch::from_records(&records).unwrap();
    producer.send_batch(0, batch).await.unwrap().wait().await.unwrap();
    broker.deploy("fizz", World::Filter, &component, "--on t --config keep=fizz").await;
    broker.running("fizz").await;
    let options = SubscribeOptions::new("t".parse().unwrap()).until_end();
    let mut seen = client.subscribe(options.filter("fizz".parse().unwrap())).await.unwrap();
    let mut offsets = Vec::new();
    while let Some(record) = within("the next record", seen.next()).await {
        offsets.push(record.unwrap().offset.0);
    }
    assert!(offsets.iter().copied().eq((0..RECORDS).step_by(2)), "received {}", offsets.len());
}

#[tokio::test]
async fn a_failing_filter_closes_the_subscription_with_the_reason() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    for value in ["0 ok", "1 fail", "2 ok"] {
        broker.logmill(&["produce", "t", value]).await.ok();
    }
    broker.deploy("f", World::Filter, &component, "--on t").await;
    broker.running("f").await;
    let result = broker.run("consume t --filter f -o json").await;
    let read: Vec<serde_json::Value> = result.json();
    assert_eq!(read.len(), 1, "records before the failure are printed: {result}");
    let result = result.rejected(1, "filter failed");
    assert!(result.stderr.contains("offset 1") && result.stderr.contains("scripted"), "{result}");
    assert_eq!(offsets(&broker, "").await, [0, 1, 2]);
}

#[tokio::test]
async fn an_error_keeps_the_instance_of_a_filter_and_its_trace_stays_in_the_log() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.deploy("f", World::Filter, &component, "--on t").await;
    broker.running("f").await;
    // Unlike a subscription, a queue continues after a failure.
    broker.run("queue create q --on t --filter f").await.ok();
    broker.produce("t", &["0 trace", "1 trace", "2 ok"]).await;
    assert!(broker.run("queue receive q --wait 20s").await.ok().stdout.contains("2 ok"));
    let result = broker.run("consume t --filter f").await.rejected(1, "failure 1");
    assert!(!result.stderr.contains("line of the source"), "{result}");
    let logs = broker.run("module logs f").await.ok().stdout;
    assert!(logs.contains("counted 2") && logs.contains("line of the source"), "{logs}");
}

#[tokio::test]
async fn a_missing_filter_or_one_of_another_topic_is_rejected() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.create_topic("other", 1).await;
    broker.deploy("f", World::Filter, &component, "--on other").await;
    broker.running("f").await;
    for filter in ["f", "nobody"] {
        let result = broker.logmill(&["consume", "t", "--filter", filter]).await;
        result.rejected(1, filter);
    }
}
