//! Consumers: verdicts, attempts, dead letters, and operator commands.

use std::collections::BTreeMap;

use logmill_client::{DeploymentStatus, World};
use logmill_tests::{Broker, guest, read_all, text};
use serde_json::Value;

use crate::PROGRAM;

const SCRIPTED: &str = "scripted";

#[tokio::test]
async fn each_verdict_has_its_outcome() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let inputs =
        ["0 done", "1 drop", "2 reject", "3 fail", "4 retry", "5 flaky 1", "6 done 3", "7 to b"];
    broker.produce("in", &inputs).await;
    let flags = "--on in --out a --out b --from earliest --max-attempts 2 --backoff fixed:5ms";
    let deployed = broker.deploy("c", World::Consumer, &component, flags).await;
    assert_eq!((deployed.version, deployed.start[0].offset.0), (1, 0));
    // An output must name its topic if the deployment has two.
    let counts = broker.settled("c").await.counts;
    assert_eq!((counts.done, counts.dropped, counts.dead_lettered), (1, 1, 6));

    broker.create_topic("again", 1).await;
    broker.produce("again", &inputs[..7]).await;
    let flags = "--on again --out out --from earliest --max-attempts 2 --backoff fixed:5ms";
    broker.deploy("d", World::Consumer, &component, flags).await;
    let counts = broker.settled("d").await.counts;
    assert_eq!((counts.done, counts.outputs, counts.dropped), (3, 5, 1));
    assert_eq!((counts.dead_lettered, counts.retried), (3, 3));
    assert_eq!(counts.errors, 3, "two of `fail`, one of `flaky`");
    assert_eq!(
        broker.values("out").await,
        ["0 done", "5 flaky 1", "6 done 3", "6 done 3", "6 done 3"]
    );
}

#[tokio::test]
async fn a_dead_letter_has_its_provenance_and_the_unchanged_record() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let args = ["produce", "in", "0 fail", "--key", "k", "--header", "a=1", "--header", "a=2"];
    broker.logmill(&args).await.ok();
    let flags = "--on in --from earliest --max-attempts 3 --backoff fixed:20ms";
    let deployed = broker.deploy("c", World::Consumer, &component, flags).await;
    broker.settled("c").await;
    let input: Value = broker.json("consume in").await;
    let dead_letter: Value = broker.json("dlq show c").await;
    for part in ["key", "value", "create_ts"] {
        assert_eq!(dead_letter[part], input[part], "{part}");
    }
    let headers = dead_letter["headers"].as_array().unwrap();
    assert_eq!(&headers[..2], &input["headers"].as_array().unwrap()[..]);
    assert_eq!(dead_letter["topic"], "c.dlq");
    let dlq = &dead_letter["dlq"];
    for (name, expected) in [
        ("status", Value::from("open")),
        ("reason", "error".into()),
        ("attempts", 3.into()),
        ("source", serde_json::json!({"topic": "in", "partition": 0, "offset": 0})),
        ("deployment", "c".into()),
        ("version", 1.into()),
        ("digest", deployed.digest.unwrap().to_string().into()),
        ("history", Value::Array(vec![])),
    ] {
        assert_eq!(dlq[name], expected, "{name}: {dlq}");
    }
    let detail = logmill_model::split_source_position(dlq["detail"].as_str().unwrap());
    assert_eq!(detail.map(|(message, _)| message), Some("scripted"), "{dlq}");
    let first = dlq["first_failed_ts"].as_u64();
    let last = dlq["last_failed_ts"].as_u64();
    assert!(first.unwrap() + 40 <= last.unwrap(), "expected two backoffs of 20 ms: {dlq}");
    let listed: Value = broker.json("dlq ls").await;
    assert_eq!((&listed["deployment"], &listed["open"]), (&"c".into(), &1.into()));
}

#[tokio::test]
async fn a_failing_record_waits_for_its_backoff() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.produce("in", &["0 fail"]).await;
    let flags = "--on in --from earliest --max-attempts 4 --backoff list:100ms,200ms,400ms";
    broker.deploy("c", World::Consumer, &component, flags).await;
    broker.settled("c").await;
    let dead_letter: Value = broker.json("dlq show c").await;
    let at = |name: &str| dead_letter["dlq"][name].as_u64().unwrap();
    let waited = at("last_failed_ts") - at("first_failed_ts");
    // Each backoff has 10 percent jitter. A busy machine may take longer, but never less.
    assert!(waited >= 700 - 70, "{waited} ms");
    eprintln!("700 ms of backoff took {waited} ms");
}

#[tokio::test]
async fn a_deployment_keeps_its_cursor_when_it_is_paused_resumed_and_replaced() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.produce("in", &["0 done", "1 done"]).await;
    broker
        .deploy(
            "c",
            World::Consumer,
            &component,
            "--on in --out out --from earliest --config tag=v1",
        )
        .await;
    broker.settled("c").await;

    broker.run("module pause c").await.ok();
    assert_eq!(broker.describe("c").await.state, DeploymentStatus::Paused);
    broker.produce("in", &["2 done"]).await;
    let paused = broker.describe("c").await;
    assert_eq!((paused.lanes[0].cursor.0, paused.lanes[0].lag), (2, 1));

    // It stays paused after a restart.
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    let still = broker.described("c", |status| status.state != DeploymentStatus::Compiling).await;
    assert_eq!((still.state, still.lanes[0].lag), (DeploymentStatus::Paused, 1));
    broker.run("module resume c").await.ok();
    broker.settled("c").await;

    let rejected = broker.try_deploy("c", World::Consumer, &component, "--from earliest").await;
    rejected.rejected(1, "from");
    let second = broker.deploy("c", World::Consumer, &component, "--config tag=v2").await;
    assert_eq!((second.version, second.start[0].offset.0), (2, 3), "the cursor is kept");
    broker.produce("in", &["3 done"]).await;
    let counts = broker.settled("c").await.counts;
    assert_eq!(counts.done, 4, "counts carry over between versions");
    let expected = ["0 done v1", "1 done v1", "2 done v1", "3 done v2"];
    assert_eq!(broker.values("out").await, expected);

    let delete = ["module", "delete", "c"];
    assert_ne!(broker.logmill(&delete).await.code, Some(0), "deleting needs --yes in a script");
    broker.run("module delete c --yes").await.ok();
    broker.run("module describe c").await.rejected(1, "c");
    assert_eq!(broker.values("out").await.len(), 4, "its topics are kept");
}

#[tokio::test]
async fn a_deployment_can_be_deployed_paused() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 2).await;
    broker.produce("in", &["0 done", "1 done"]).await;
    broker
        .deploy("c", World::Consumer, &component, "--on in --out out --from earliest --paused")
        .await;
    let paused = broker.describe("c").await;
    assert_eq!(paused.state, DeploymentStatus::Paused);
    assert!(broker.values("out").await.is_empty());
    broker.run("module resume c").await.ok();
    broker.settled("c").await;
    assert_eq!(broker.values("out").await.len(), 2);
    let listed: Value = broker.json("module ls").await;
    assert_eq!((&listed["name"], &listed["state"]), (&"c".into(), &"running".into()));
}

#[tokio::test]
async fn module_logs_shows_the_log_lines_of_a_module() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.produce("in", &["0 log all is well", "1 log still so"]).await;
    broker.deploy("c", World::Consumer, &component, "--on in --from earliest").await;
    broker.settled("c").await;
    let lines: Vec<Value> = broker.run("module logs c -o json").await.ok().json();
    let texts: Vec<_> = lines.iter().map(|line| (&line["text"], &line["offset"])).collect();
    let expected = [(Value::from("all is well"), Value::from(0)), ("still so".into(), 1.into())];
    assert_eq!(texts, expected.each_ref().map(|(text, offset)| (text, offset)));
    assert_eq!(lines[0]["level"], "info");
    let warnings = broker.run("module logs c --level warn").await.ok();
    assert_eq!(warnings.stdout, "");
}

#[tokio::test]
async fn a_module_whose_init_fails_fails_its_deployment_with_the_reason() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.produce("in", &["0 done"]).await;
    let flags = "--on in --out out --from earliest --config init=fail";
    let result = broker.try_deploy("c", World::Consumer, &component, flags).await;
    if result.code == Some(0) {
        let failed = broker.described("c", |status| status.state == DeploymentStatus::Failed).await;
        assert!(failed.reason.is_some_and(|reason| reason.contains("scripted init failure")));
        assert_eq!(failed.lanes[0].cursor.0, 0);
    } else {
        result.rejected(1, "scripted init failure");
    }
    broker.deploy("c", World::Consumer, &component, &flags.replace("init=fail", "init=ok")).await;
    broker.settled("c").await;
}

#[tokio::test]
async fn records_with_the_same_key_are_handled_in_order_while_one_of_them_fails() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 4).await;
    let mut expected: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut lines = String::new();
    for number in 0..200 {
        let key = format!("k{}", number % 7);
        let verb = if number % 9 == 0 { "flaky 2" } else { "done" };
        let value = format!("{number} {verb}");
        let line = serde_json::json!({"key": key, "value": value});
        lines.push_str(&format!("{line}\n"));
        expected.entry(key).or_default().push(value);
    }
    let args = ["produce", "in", "--file", "-", "--format", "record"];
    broker.logmill_with_stdin(&args, lines.as_bytes()).await.ok();
    broker
        .deploy(
            "c",
            World::Consumer,
            &component,
            "--on in --out out --from earliest --backoff fixed:5ms",
        )
        .await;
    let counts = broker.settled("c").await.counts;
    assert_eq!((counts.done, counts.outputs, counts.retried), (200, 200, 46));
    let mut found: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for read in read_all(&broker.client().await, "out").await {
        let key = String::from_utf8(read.record.key.clone().unwrap().to_vec()).unwrap();
        found.entry(key).or_default().push(text(&read.record).to_owned());
    }
    assert_eq!(found, expected);
}
