//! Producer idempotency keys: a record is stored once within the dedupe window, even across kills.

use std::time::Duration;

use logmill_tests::Broker;
use serde_json::{Value, json};

use crate::PROGRAM;

async fn produce(broker: &Broker, value: &str, key: &str) -> (u64, u64, bool) {
    let report = broker.json::<Value>(&format!("produce t {value} --idempotency-key {key}")).await;
    let number = |name: &str| report[name].as_u64().unwrap();
    (number("partition"), number("offset"), report["duplicate"].as_bool().unwrap())
}

#[tokio::test]
async fn a_key_is_deduplicated_across_kills_until_its_window_expires() {
    let broker = Broker::start(PROGRAM).await;
    let created = broker.json::<Value>("topic create t --partitions 2 --dedupe-window 5m");
    assert_eq!(created.await["policy"]["dedupe_window_ms"], 300_000);
    let (partition, offset, is_duplicate) = produce(&broker, "first", "a").await;
    assert!(!is_duplicate);
    assert_eq!(produce(&broker, "second", "a").await, (partition, offset, true));
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    assert_eq!(produce(&broker, "third", "a").await, (partition, offset, true));
    let lines = "{\"id\":\"a\"}\n{\"id\":\"b\"}\n{\"id\":\"b\"}\n{\"id\":\"c\"}\n";
    let file = "produce t --file - --format ndjson --idempotency-key-from /id -o json";
    let args: Vec<&str> = file.split(' ').collect();
    for duplicates in [2, 4] {
        let result = broker.logmill_with_stdin(&args, lines.as_bytes()).await.ok();
        let report: Value = result.json_line();
        assert_eq!((&report["records"], &report["duplicates"]), (&json!(4), &json!(duplicates)));
    }
    assert_eq!(broker.values("t").await.len(), 3);
    // Shortening the window frees older keys.
    broker.run("topic alter t --dedupe-window 100ms --yes").await.ok();
    let delay = tokio::time::timeout(Duration::from_millis(150), std::future::pending::<()>());
    assert!(delay.await.is_err());
    assert!(!produce(&broker, "fourth", "a").await.2);
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    broker.run("topic alter t --dedupe-window off --yes").await.ok();
    // An explicit key is honored without a window too.
    assert!(!produce(&broker, "fifth", "d").await.2);
    assert!(produce(&broker, "sixth", "d").await.2);
    assert_eq!(broker.values("t").await.len(), 5);
    let args = ["topic", "alter", "t", "--dedupe-window", "5m", "--compact"];
    broker.logmill(&args).await.rejected(1, "dedupe-window cannot be combined with compact");
}

#[tokio::test]
async fn a_record_with_an_empty_idempotency_key_is_rejected() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create t --dedupe-window 5m").await.ok();
    for order in ["chair", "desk", "lamp"] {
        let args = ["produce", "t", order, "--idempotency-key", ""];
        broker.logmill(&args).await.rejected(2, "give each record its own key");
        let args = ["produce", "t", order, "--header", "idempotency-key="];
        broker.logmill(&args).await.rejected(1, "has an empty idempotency-key header");
    }
    let file = "produce t --file - --format ndjson --idempotency-key-from /id";
    let args: Vec<&str> = file.split(' ').collect();
    let lines = "{\"id\":\" \"}\n{\"id\":null}\n{\"id\":null}\n{\"id\":\"\"}\n";
    let result = broker.logmill_with_stdin(&args, lines.as_bytes()).await.rejected(1, "line 4");
    assert!(result.stderr.contains("3 records were produced before it"), "{result}");
    assert_eq!(broker.values("t").await.len(), 3);
}
