//! Runs `examples/github-triage` from its project file, and checks its expected outputs.

use logmill_tests::expected::{Expected, outputs};
use logmill_tests::{Broker, example};
use serde_json::Value;

use crate::PROGRAM;

#[tokio::test]
async fn the_example_deploys_and_has_its_expected_outputs() {
    let dir = example("github-triage");
    let broker = Broker::start(PROGRAM).await;
    let deploy = ["module", "deploy", dir.to_str().unwrap(), "-o", "json"];
    let deployed: Vec<Value> = broker.logmill(&deploy).await.ok().json();
    assert_eq!(deployed.len(), 3);
    broker.running("route").await;
    broker.running("opened").await;
    produce_input(&broker).await;
    let description = broker.settled("triage").await;

    let expected = Expected::read(&dir.join("expected.ndjson"));
    assert_eq!(description.counts.outputs as usize, expected.outputs.values().sum::<usize>());
    assert_eq!(outputs(&broker, "triage").await, expected.outputs);
    let verdicts = |verdict: &str| expected.count(verdict);
    let got = description.counts;
    assert_eq!((got.done, got.dropped), (verdicts("done"), verdicts("drop")));
    assert_eq!(got.retried, verdicts("retry"));
    assert_eq!(got.dead_lettered, verdicts("dead-letter"));

    // GitHub repeats its deliveries: handled records are skipped, and the dead-lettered ones fail
    // again.
    produce_input(&broker).await;
    let again = broker.settled("triage").await.counts;
    assert_eq!(again.duplicates, verdicts("done") + verdicts("drop"));
    assert_eq!((again.done, again.dropped, again.outputs), (got.done, got.dropped, got.outputs));
    assert_eq!(again.dead_lettered, 2 * got.dead_lettered);
    assert_eq!(outputs(&broker, "triage").await, expected.outputs);

    let opened: Vec<Value> =
        broker.run("consume github.events --filter opened -o json").await.ok().json();
    assert!(!opened.is_empty() && opened.len() < 2 * 329);
    for record in opened {
        let payload: Value = serde_json::from_str(record["value"].as_str().unwrap()).unwrap();
        assert_eq!(payload["action"], "opened");
    }
}

/// Produces the input that the example's project file specifies.
async fn produce_input(broker: &Broker) {
    let file = example("data/github-webhooks.jsonl");
    let args = [
        "produce",
        "github.events",
        "--file",
        file.to_str().unwrap(),
        "--value-from",
        "/payload",
        "--key-from",
        "/payload/repository/full_name",
        "--header-from",
        "event=/event",
        "--header-from",
        "delivery=/delivery",
    ];
    broker.logmill(&args).await.ok();
}

#[tokio::test]
async fn malformed_input_becomes_a_dead_letter_with_its_reason() {
    let dir = example("github-triage");
    let broker = Broker::start(PROGRAM).await;
    broker.logmill(&["module", "deploy", dir.to_str().unwrap()]).await.ok();
    broker.running("route").await;
    let file = dir.join("malformed.ndjson");
    let lines = std::fs::read_to_string(&file).unwrap().lines().count();
    let args = ["produce", "github.events", "--file", file.to_str().unwrap(), "--format", "record"];
    broker.logmill(&args).await.ok();
    let counts = broker.settled("triage").await.counts;
    let dead_letters: Vec<Value> = broker.run("dlq show triage -o json").await.ok().json();
    // The one without an `event` header has no route, and stays in github.events.
    assert_eq!((dead_letters.len(), counts.dead_lettered as usize), (lines - 1, lines - 1));
    let mut reasons: Vec<&str> = dead_letters
        .iter()
        .map(|dead_letter| dead_letter["dlq"]["reason"].as_str().unwrap())
        .collect();
    reasons.sort_unstable();
    reasons.dedup();
    assert_eq!(reasons, ["invalid-record", "rejected", "retry"]);
}
