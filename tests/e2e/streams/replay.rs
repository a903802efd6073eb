//! A replay follows the recorded order of records, timers and table changes.

use logmill_client::World;
use logmill_tests::{Connector, guest, record};
use serde_json::{Value, json};

use super::fixture::{Fixture, GATED, TIMED, parked, timed, tombstone};

/// The differences of a replay that has compared every record.
async fn differences(fixture: &Fixture, flags: &str) -> Vec<Value> {
    let result = fixture.run(&format!("replay s --from earliest {flags} -o json")).await;
    let mut lines: Vec<Value> = result.json();
    let summary = lines.pop().unwrap_or_else(|| panic!("{result}"));
    let found = [&summary["state"], &summary["not_compared"], &summary["differences"]];
    assert_eq!(found, [&json!("done"), &json!(0), &json!(lines.len())], "{result}");
    assert!(summary["records"].as_u64() >= Some(12), "{summary}");
    lines
}

#[tokio::test]
async fn only_a_changed_version_differs_from_a_history_with_retries_and_timers() {
    let fixture = Fixture::start(&[("a", 1), ("b", 1)]).await;
    let flags = format!("--on a b {TIMED} {GATED} --backoff fixed:5ms --idempotency-keys shared");
    fixture.deploy_script(&flags).await;
    fixture.send_all("gates", [record("rate", "1"), record("broken", "reject")]).await;
    fixture.send("a", timed("k", 100, "count n; lookup gates rate; window 1000")).await;
    fixture.send("b", timed("k", 200, "count n; gate broken; say redriven")).await;
    fixture.send("b", timed("k", 300, "fail 1; count n; set e v event 1500; window 1000")).await;
    fixture.send("a", timed("parked", 400, "timer t event 900 say timeout")).await;
    fixture.settled("s").await;
    fixture.send("b", timed("parked", 500, "gate slow; delete t; claim once; times")).await;
    fixture.described("s", |found| parked(found) == 1).await;

    // Other keys overtake the parked record, with a changed table and a later watermark.
    fixture.send("gates", record("rate", "2")).await;
    let timer = "timer t processing +0 trap 1; count n; random; clock; lookup gates rate";
    fixture.send("a", timed("other", 600, &format!("claim once; {timer}"))).await;
    fixture.send("a", timed("k", 2000, "get e; lookup gates rate")).await;
    fixture.send("b", timed("k", 2000, "times; clock")).await;
    fixture.outputs(12).await;
    fixture.send_all("gates", [record("slow", ""), record("broken", ""), tombstone("rate")]).await;
    fixture.run("dlq redrive s").await.ok();
    fixture.send("a", timed("k", 2100, "count n; get e; lookup gates rate")).await;
    fixture.send("b", timed("k", 700, "window 1000")).await;
    fixture.send("a", timed("k", 2200, "timer pending event 5000 say never")).await;
    fixture.send("b", timed("k", 2200, "scan p 10")).await;
    let counts = fixture.settled("s").await.counts;
    assert_eq!((counts.dropped, counts.dead_lettered), (1, 2));
    let outputs = fixture.outputs(19).await;
    assert_eq!(differences(&fixture, "").await, Vec::<Value>::new());

    // The tag changes only the outputs of timers: the window, the timeout, and that of `other`.
    fixture.deploy_script("--config tag=x").await;
    let changed = differences(&fixture, "").await;
    let topics = Vec::from_iter(changed.iter().map(|line| line["topic"].as_str().unwrap()));
    assert_eq!(topics, ["s.timers"; 3], "{changed:?}");
    let first_value = |outcome: &Value| outcome["outputs"][0]["value"].clone();
    let window = changed.iter().find(|line| first_value(&line["before"]) == "k 0:2").unwrap();
    assert_eq!(first_value(&window["after"]), "k 0:2x");
    assert_eq!(differences(&fixture, "--version 1").await, Vec::<Value>::new());
    assert_eq!(fixture.outputs(0).await, outputs, "a dry run writes nothing");
}

#[tokio::test]
async fn the_records_of_a_removed_source_are_replayed_or_reported_as_omitted() {
    async fn counts(broker: &Connector) -> Value {
        let result = broker.run("replay shop.s --from earliest -o json").await;
        let summary = result.json::<Value>().pop().unwrap_or_else(|| panic!("{result}"));
        json!([summary["records"], summary["omitted"], summary["differences"]])
    }
    let fixture = Fixture::start(&[("shop.a", 1), ("b", 1)]).await;
    let module = guest("stream").await;
    fixture.deploy("shop.s", World::Consumer, &module, "--on shop.a b --out shop.out").await;
    for topic in ["b", "shop.a", "b", "shop.a"] {
        fixture.send(topic, record("k", "count n")).await;
        fixture.settled("shop.s").await;
    }
    fixture.deploy("shop.s", World::Consumer, &module, "--on shop.a --yes").await;
    fixture.send("b", record("k", "say never handled")).await;
    assert_eq!(counts(&fixture).await, json!([4, 0, 0]));

    // The first record of `b` is part of the state that the replay starts with.
    let restricted =
        fixture.with_token("shop", "--grant deploy:topic:shop.* --grant consume:topic:b").await;
    assert_eq!(counts(&restricted).await, json!([2, 1, 1]));
    fixture.run("topic delete b --yes").await.ok();
    assert_eq!(counts(&fixture).await, json!([2, 1, 1]));
    let result = fixture.run("replay shop.s --from earliest").await;
    assert!(result.stdout.contains("1 record omitted"), "{result}");
}

#[tokio::test]
async fn a_removed_source_is_replayed_after_its_last_version_is_gone() {
    let fixture = Fixture::start(&[("a", 1), ("b", 1)]).await;
    fixture.deploy_script("--on a b --table old").await;
    fixture.send("old", record("row", "say never handled")).await;
    for topic in ["a", "b", "a"] {
        fixture.ask(topic, record("k", "count n")).await;
    }
    fixture.deploy_script("--on a --table new --yes").await;
    // The broker keeps only 20 versions.
    for tag in 0..20 {
        fixture.deploy_script(&format!("--config tag={tag}")).await;
    }
    let result = fixture.run("replay s --from earliest -o json").await;
    let summary = result.json::<Value>().pop().unwrap_or_else(|| panic!("{result}"));
    let counts = json!([summary["records"], summary["omitted"], summary["differences"]]);
    assert_eq!(counts, json!([3, 0, 0]), "{result}");
}

#[tokio::test]
async fn a_source_that_became_a_table_is_replayed_after_its_last_version_is_gone() {
    let fixture = Fixture::start(&[("a", 1), ("b", 1)]).await;
    fixture.deploy_script("--on a b --table rows").await;
    for topic in ["a", "b", "a"] {
        fixture.ask(topic, record("k", "count n")).await;
    }
    fixture.deploy_script("--on a --table b --table rows --yes").await;
    // The broker keeps only 20 versions.
    for tag in 0..20 {
        fixture.deploy_script(&format!("--config tag={tag}")).await;
    }
    let result = fixture.run("replay s --from earliest -o json").await;
    let summary = result.json::<Value>().pop().unwrap_or_else(|| panic!("{result}"));
    let counts = json!([summary["records"], summary["omitted"], summary["differences"]]);
    assert_eq!(counts, json!([3, 0, 0]), "{result}");

    // A topic that was only ever a table does not become a source.
    let result = fixture.run("replay s --from earliest --topic rows").await;
    result.rejected(1, "s does not read topic rows");
}

#[tokio::test]
async fn past_state_requires_the_right_to_consume_former_sources_and_tables() {
    async fn assert_denied(token: &Connector) {
        for command in
            ["replay shop.s --from earliest", "replay shop.s --from earliest --apply --dry-run"]
        {
            let result = token.run(command).await;
            assert!(result.stderr.contains("former source or table of shop.s"), "{result}");
            assert!(!result.stderr.contains("hidden"), "{result}");
        }
    }
    let fixture = Fixture::start(&[("shop.a", 1), ("hidden.a", 1)]).await;
    let module = guest("stream").await;
    let flags = "--on shop.a hidden.a --table hidden.t --out shop.out";
    fixture.deploy("shop.s", World::Consumer, &module, flags).await;
    let flags = "--on shop.a --table shop.t --yes";
    fixture.deploy("shop.s", World::Consumer, &module, flags).await;
    let grants = |topics| {
        format!(
            "--grant deploy:topic:shop.* --grant consume:topic:shop.t --grant consume:topic:{topics}"
        )
    };
    let without_table = fixture.with_token("source", &grants("hidden.a")).await;
    let without_source = fixture.with_token("table", &grants("hidden.t")).await;
    assert_denied(&without_table).await;
    assert_denied(&without_source).await;

    // The broker keeps only 20 versions.
    for tag in 0..20 {
        fixture.deploy("shop.s", World::Consumer, &module, &format!("--config tag={tag}")).await;
    }
    assert_denied(&without_table).await;
    assert_denied(&without_source).await;
    let reader = fixture.with_token("reader", &grants("hidden.*")).await;
    reader.run("replay shop.s --from earliest").await.ok();
}

#[tokio::test]
async fn outcomes_outlive_the_removal_of_their_source() {
    let fixture = Fixture::start(&[("a", 1), ("b", 1)]).await;
    fixture.deploy_script("--on a b --max-attempts 1").await;
    fixture.send_all("b", [record("k", "count n"), record("k", "fail 9")]).await;
    fixture.settled("s").await;
    fixture.deploy_script("--on a --yes").await;
    fixture.deploy_script("--on a b --from latest --yes").await;
    fixture.run("module state s get k --processed b/0@0").await.ok();
    let read = fixture.run("module state s get k --processed b/0@1").await;
    read.rejected(1, "s has dead-lettered b/0@1");
}
