//! `trace` shows each attempt at a record, and its outputs.

use logmill_client::{DeploymentStatus, World};
use logmill_tests::{Broker, guest, read_all, text};
use serde_json::{Value, json};

use crate::PROGRAM;

async fn trace(broker: &Broker, offset: usize) -> Vec<Value> {
    let offset = offset.to_string();
    let args = ["trace", "in", "0", &offset, "-o", "json"];
    let mut entries: Vec<Value> = broker.logmill(&args).await.ok().json();
    for line in &mut entries {
        let times = line.as_object_mut().unwrap();
        let at = times.remove("ts").or_else(|| times.remove("retry_at"));
        assert!(at.is_some_and(|at| at.is_null() || at.as_u64().is_some_and(|ms| ms > 0)));
    }
    entries
}

fn attempt(number: u64, verdict: &str, outputs: Value) -> Value {
    json!({"deployment": "m", "version": 1, "attempt": number, "verdict": verdict, "outputs": outputs})
}

#[tokio::test]
async fn each_attempt_has_its_verdict_and_output_positions_after_a_kill() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let flags = "--on in --out out --out side --from earliest --max-attempts 2 --backoff fixed:1ms";
    broker.deploy("m", World::Consumer, &component, flags).await;
    // The first record has no other attempts; outputs of other records are in between.
    broker.produce("out", &["somebody else's"]).await;
    broker
        .produce(
            "in",
            &["0 to out", "1 to side", "2 drop", "3 flaky 1", "4 reject", "5 fail", "6 to out"],
        )
        .await;
    broker.settled("m").await;
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    broker.settled("m").await;

    let outputs: Vec<String> = read_all(&broker.client().await, "out")
        .await
        .iter()
        .map(|stored| text(&stored.record).to_owned())
        .collect();
    let at = |value: &str| outputs.iter().position(|output| output == value).unwrap();
    for (offset, value) in [(0, "0 to out"), (6, "6 to out")] {
        let written = json!([{"topic": "out", "partition": 0, "offset": at(value)}]);
        assert_eq!(trace(&broker, offset).await, [attempt(1, "done", written)], "{value}");
    }
    let written = json!([{"topic": "side", "partition": 0, "offset": 0}]);
    assert_eq!(trace(&broker, 1).await, [attempt(1, "done", written)]);
    assert_eq!(trace(&broker, 2).await, [attempt(1, "drop", json!([]))]);
    let failed = |number, verdict, reason: &str, outputs| {
        let mut attempt = attempt(number, verdict, outputs);
        attempt["reason"] = json!(reason);
        attempt
    };
    let flaky = trace(&broker, 3).await;
    assert_eq!(flaky[0], failed(1, "retry", "error", json!([])));
    // An output must name one of two topics.
    let dead_letter = |offset: u64| json!([{"topic": "m.dlq", "partition": 0, "offset": offset}]);
    assert_eq!(flaky[1], failed(2, "dead-letter", "not-granted", dead_letter(0)));
    assert_eq!(trace(&broker, 4).await, [failed(1, "dead-letter", "rejected", dead_letter(1))]);
    let failing =
        [failed(1, "retry", "error", json!([])), failed(2, "dead-letter", "error", dead_letter(2))];
    assert_eq!(trace(&broker, 5).await, failing);

    let shown = broker.run("trace in 0 5").await.ok().stdout;
    assert!(shown.contains("m v1 attempt 2: dead-letter (error)"), "{shown}");
    assert!(shown.contains("wrote m.dlq/0@2"), "{shown}");
    broker.run("trace in 0 7").await.rejected(1, "offset out of range: requested 7");
    broker
        .run("trace in 1 0")
        .await
        .rejected(1, "partition 1 does not exist; topic in has partitions 0 to 0");
    broker.run("trace other 0 0").await.rejected(1, "topic other does not exist");
}

#[tokio::test]
async fn pending_consumers_and_later_versions_are_listed() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let flags = "--on in --out out --from earliest --order key --backoff fixed:1h";
    broker.deploy("m", World::Consumer, &component, flags).await;
    broker.produce("in", &["0 fail", "1 none"]).await;
    broker.described("m", |status| status.lanes[0].parked == 1 && status.counts.done == 1).await;
    broker.deploy("m", World::Consumer, &component, "--max-attempts 4").await;
    broker.run("module pause m").await.ok();
    broker.described("m", |status| status.state == DeploymentStatus::Paused).await;
    broker.produce("in", &["2 none"]).await;

    let waiting = |attempts| json!({"deployment": "m", "verdict": "waiting", "attempts": attempts});
    let entries = trace(&broker, 0).await;
    assert_eq!(
        (entries.len(), &entries[0]["verdict"], &entries[1]),
        (2, &json!("retry"), &waiting(1))
    );
    assert_eq!(trace(&broker, 2).await, [waiting(0)]);
    broker.run("module resume m").await.ok();
    broker.described("m", |status| status.counts.done == 2).await;
    assert_eq!(trace(&broker, 2).await[0]["version"], json!(2));
    assert_eq!(trace(&broker, 1).await[0]["version"], json!(1));
}

#[tokio::test]
async fn a_record_is_traced_back_to_its_source_and_through_the_modules_after_it() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    for (name, on, out) in [("first", "in", "middle"), ("second", "middle", "out")] {
        let flags = format!("--on {on} --out {out} --from earliest");
        broker.deploy(name, World::Consumer, &component, &flags).await;
    }
    broker.produce("in", &["0 drop", "1 done", "2 done 2", "3 reject"]).await;
    broker.described("second", |status| status.counts.done == 3).await;
    let back = broker.run("trace out 0 2").await.ok().stdout;
    let lines: Vec<&str> = back.lines().collect();
    assert_eq!(lines[0], "made from middle/0@1 by second v1");
    assert_eq!(lines[1], "made from in/0@2 by first v1");
    let forward: Vec<Value> = broker.run("trace in 0 1 -o json").await.ok().json();
    assert_eq!((forward.len(), &forward[0]["deployment"]), (2, &json!("first")));
    let record = json!({"topic": "middle", "partition": 0, "offset": 0});
    assert_eq!((&forward[1]["deployment"], &forward[1]["record"]), (&json!("second"), &record));
    let all: Vec<Value> = broker.run("trace --of first -o json").await.ok().json();
    let verdicts: Vec<&str> = all.iter().map(|entry| entry["verdict"].as_str().unwrap()).collect();
    assert_eq!(verdicts, ["drop", "done", "done", "dead-letter"]);
    let rejected: Vec<Value> =
        broker.run("trace --of first --reason rejected --version 1 -o json").await.ok().json();
    assert_eq!((rejected.len(), &rejected[0]["offset"]), (1, &json!(3)));
}

#[tokio::test]
async fn a_reason_that_repeats_the_verdict_is_omitted() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create q --on in").await.ok();
    broker.produce("in", &["a"]).await;
    let leased: Value = broker.json("queue receive q --wait 30s").await;
    let lease = leased["lease"]["id"].as_str().unwrap();
    broker.run(&format!("queue retry q {lease}")).await.ok();
    for line in ["trace in/0@0", "trace --of q"] {
        let shown = broker.run(line).await.ok();
        assert!(shown.stdout.contains("attempt 1: retry\n"), "{shown}");
    }
}

#[tokio::test]
async fn the_attempts_after_a_redrive_are_marked() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.deploy("m", World::Consumer, &component, "--on in --out out --from earliest").await;
    broker.produce("in", &["0 reject"]).await;
    broker.described("m", |status| status.counts.dead_lettered == 1).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("value");
    std::fs::write(&file, "0 none").unwrap();
    broker.run(&format!("dlq edit m 0 --value-file {}", file.display())).await.ok();
    broker.run("dlq redrive m").await.ok();
    broker.described("m", |status| status.counts.done == 1).await;
    for line in ["trace in/0@0", "trace --of m"] {
        let shown = broker.run(line).await.ok();
        assert!(shown.stdout.contains("attempt 1: dead-letter (rejected)\n"), "{shown}");
        assert!(shown.stdout.contains("attempt 1 (redriven): done\n"), "{shown}");
    }
    let attempts = trace(&broker, 0).await;
    assert_eq!((attempts[0].get("redriven"), &attempts[1]["redriven"]), (None, &json!(true)));
}
