//! Resetting a deployment's cursors.

use logmill_client::{DeploymentStatus, World};
use logmill_tests::{Broker, guest};
use serde_json::{Value, json};

use crate::PROGRAM;

async fn reset(broker: &Broker, flags: &str) -> Vec<Value> {
    let line = format!("module reset m --yes -o json {flags}");
    broker.logmill(&line.split_whitespace().collect::<Vec<_>>()).await.ok().json()
}

#[tokio::test]
async fn resetting_a_cursor_back_reprocesses_records_and_forward_skips_them() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.create_topic("two", 2).await;
    broker.create_topic("out", 1).await;
    let flags = "--on in two --out out --from earliest --max-attempts 3 --backoff fixed:1h";
    broker.deploy("m", World::Consumer, &component, flags).await;
    broker.produce("in", &["0 done", "1 done", "2 fail", "3 done"]).await;
    let has_parked = |status: &logmill_client::DeploymentDescription| {
        status.lanes.iter().any(|lane| lane.topic.as_str() == "in" && lane.parked == 1)
    };
    broker.described("m", has_parked).await;

    // Backward: records are reprocessed, and the attempts of parked records are reset.
    let moved = reset(&broker, "--to 1 --topic in").await;
    assert_eq!(moved, [json!({"topic": "in", "partition": 0, "from": 2, "to": 1})]);
    let described =
        broker.described("m", |status| has_parked(status) && status.counts.done == 3).await;
    assert_eq!((described.counts.retried, described.counts.done), (2, 3));
    assert_eq!(broker.values("out").await, ["0 done", "1 done", "1 done"]);

    // Forward: existing records are skipped, also after a kill.
    let moved = reset(&broker, "--to latest").await;
    assert_eq!(moved.len(), 3);
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    broker.produce("in", &["4 done"]).await;
    assert_eq!(broker.settled("m").await.counts.done, 4);
    assert_eq!(broker.values("out").await, ["0 done", "1 done", "1 done", "4 done"]);

    // A paused deployment stays paused.
    broker.run("module pause m").await.ok();
    reset(&broker, "--to -1h --topic in").await;
    let described = broker.describe("m").await;
    assert_eq!((described.state, described.lanes[0].lag), (DeploymentStatus::Paused, 5));
}

#[tokio::test]
async fn an_invalid_reset_is_rejected_with_the_reason() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 2).await;
    broker.deploy("m", World::Consumer, &component, "--on in --out out").await;
    broker.running("m").await;
    broker.run("queue create q --on in").await.ok();
    for (flags, code, message) in [
        ("q --to latest --forget-claims", 1, "only consumers claim keys"),
        ("m --to 0 --yes", 1, "specify the topic and the partition"),
        ("m --to 7 --partition 0 --yes", 1, "offset out of range: requested 7"),
        ("m --to earliest --topic other --yes", 1, "has no such lane"),
        ("m --to earliest --partition 9 --yes", 1, "has no such lane"),
        ("m --to 7 --partition 0", 1, "offset out of range: requested 7"),
        ("m --to earliest --topic other", 1, "has no such lane"),
        ("m --to earliest --partition 9", 1, "has no such lane"),
        ("n --to earliest --yes", 1, "deployment n does not exist"),
        ("m --to earliest", 2, "add --yes"),
        ("m --to soon --yes", 2, "soon"),
        ("m --yes", 2, "--to"),
    ] {
        let line = format!("module reset {flags}");
        let args: Vec<&str> = line.split_whitespace().collect();
        broker.logmill(&args).await.rejected(code, message);
    }
    assert_eq!(broker.running("m").await.lanes[0].cursor.0, 0);
}
