//! JSON pointers into the lines of a file: a missing value never counts as a tombstone.

use logmill_tests::{Broker, example, read_all};
use serde_json::{Value, json};

use crate::PROGRAM;

async fn count(broker: &Broker, topic: &str) -> usize {
    read_all(&broker.client().await, topic).await.len()
}

#[tokio::test]
async fn a_misspelled_value_pointer_deletes_nothing() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create users --compact").await.ok();
    let produce = async |value: &str, lines: &str| {
        let args = ["produce", "users", "--file=-", "--key-from=/user_id", "--value-from", value];
        broker.logmill_with_stdin(&args, lines.as_bytes()).await
    };
    let users = "{\"user_id\":1,\"profile\":{}}\n{\"user_id\":2,\"profile\":{}}\n";
    produce("/profile", users).await.ok();
    let result = produce("/profil", users).await.rejected(1, "line 1 has no value at /profil");
    assert!(result.stderr.contains("0 records were produced before it"), "{result}");
    assert_eq!(count(&broker, "users").await, 2);
    // Only an explicit null is a tombstone, and lines before an invalid one are produced.
    let lines = "{\"user_id\":1,\"profile\":null}\n{\"user_id\":2}\n";
    let result = produce("/profile", lines).await.rejected(1, "line 2 has no value at /profile");
    assert!(result.stderr.contains("1 record was produced before it"), "{result}");
    let read = read_all(&broker.client().await, "users").await;
    let last = read.last().map(|stored| (stored.record.key.clone(), stored.record.value.clone()));
    assert_eq!(last, Some((Some("1".into()), None)));
    let record = ["produce", "users", "--file=-", "--format=record"];
    let result = broker.logmill_with_stdin(&record, b"{\"key\":\"2\"}\n").await;
    result.rejected(1, "missing field `value`");
}

#[tokio::test]
async fn lines_without_a_key_are_counted_in_the_summary() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let file = example("data/github-webhooks.jsonl");
    let key = "/payload/repository/full_name";
    let mut args = vec!["produce", "t", "--file", file.to_str().unwrap(), "--key-from", key];
    args.extend(["--header-from", "event=/event"]);
    let result = broker.logmill(&args).await.ok();
    assert!(result.stdout.contains(&format!("49 of 329 lines have no {key}")), "{result}");
    args.extend(["-o", "json"]);
    let report: Value = broker.logmill(&args).await.ok().json_line();
    assert_eq!(report["records"], 329);
    assert_eq!(report["missing"], json!([{"pointer": key, "lines": 49}]));
}

#[tokio::test]
async fn a_pointer_without_any_match_is_rejected_before_producing() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let file = example("data/github-webhooks.jsonl");
    for (flag, pointer, message) in [
        ("--key-from", "/repository", "none of the first 329 lines has /"),
        ("--header-from", "event=/evnt", "none of the first 329 lines has /"),
        ("--idempotency-key-from", "/id", "line 1 has no idempotency key at /"),
    ] {
        let args = ["produce", "t", "--file", file.to_str().unwrap(), flag, pointer];
        let result = broker.logmill(&args).await.rejected(1, message);
        assert!(result.stderr.contains(pointer.trim_start_matches("event=")), "{result}");
    }
    assert_eq!(count(&broker, "t").await, 0);
}
