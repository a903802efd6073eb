//! `replay` reprocesses records in a dry run, or into shadow topics.

use std::collections::BTreeMap;

use logmill_client::{ReplayState, World};
use logmill_tests::{Broker, guest, until};
use serde_json::{Value, json};

use crate::PROGRAM;

const FLAGS: &str =
    "--on in --out out --from earliest --max-attempts 2 --backoff fixed:1ms --order key";

/// A broker whose consumer `m` has handled these records.
async fn handled(module: &'static str, values: &[&str]) -> Broker {
    let component = guest(module).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.produce("in", values).await;
    broker.deploy("m", World::Consumer, &component, FLAGS).await;
    broker.settled("m").await;
    broker
}

/// The differences of a replay by offset, as verdicts before and after, and its summary.
async fn replay(broker: &Broker, flags: &str) -> (BTreeMap<u64, (Value, Value)>, Value) {
    let result = broker.run(&format!("replay m {flags} -o json")).await;
    let mut lines: Vec<Value> = result.json();
    let summary = lines.pop().unwrap_or_else(|| panic!("{result:?}"));
    let line = |entry: &Value| {
        (entry["offset"].as_u64().unwrap(), (entry["before"].clone(), entry["after"].clone()))
    };
    (lines.iter().map(line).collect(), summary)
}

#[tokio::test]
async fn the_same_version_has_no_differences_and_a_dry_run_writes_nothing() {
    let values = ["0 done 2", "1 drop", "2 reject", "3 flaky 1", "4 fail", "5 retry", "6 none"];
    let broker = handled("scripted", &values).await;
    let before = (broker.values("out").await, broker.values("m.dlq").await);
    for _ in 0..2 {
        let (differences, summary) = replay(&broker, "--from earliest").await;
        assert_eq!((differences.len(), &summary["state"]), (0, &json!("done")), "{summary}");
        let verdicts = json!({"done": 3, "drop": 1, "dead_letter": 3, "retry": 3, "duplicate": 0});
        assert_eq!((&summary["records"], &summary["verdicts"]), (&json!(7), &verdicts));
    }
    assert_eq!((broker.values("out").await, broker.values("m.dlq").await), before);
    broker.run("replay m --from earliest").await.ok();
}

#[tokio::test]
async fn a_stateful_module_replays_identically_from_any_offset() {
    let values =
        ["0 count a", "1 once k", "2 count a", "3 once k", "4 count b", "5 count a", "6 get a"];
    let broker = handled("stateful", &values).await;
    for from in 0..6 {
        let (differences, summary) = replay(&broker, &format!("--from {from}")).await;
        assert_eq!((differences.len(), &summary["records"]), (0, &json!(7 - from)), "{from}");
    }
}

#[tokio::test]
async fn a_claim_of_another_source_has_the_name_of_its_topic() {
    let broker = handled("stateful", &["0 claimant k"]).await;
    broker.create_topic("more", 1).await;
    let flags = "--on in more --idempotency-keys shared";
    broker.deploy("m", World::Consumer, &guest("stateful").await, flags).await;
    broker.produce("more", &["1 claimant k"]).await;
    broker.settled("m").await;
    assert_eq!(broker.values("out").await, ["in"]);
    let (differences, summary) = replay(&broker, "--from earliest").await;
    assert_eq!((differences.len(), &summary["records"]), (0, &json!(2)), "{summary}");
}

#[tokio::test]
async fn a_record_that_overtook_a_retry_also_does_so_in_a_replay() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let values = ["0 count n flaky", "1 get n", "2 once k flaky", "3 once k"];
    for (key, value) in ["a", "b", "c", "d"].into_iter().zip(values) {
        broker.logmill(&["produce", "in", value, "--key", key]).await.ok();
    }
    let flags = "--on in --out out --from earliest --backoff fixed:2s --order key";
    broker.deploy("m", World::Consumer, &guest("stateful").await, flags).await;
    broker.settled("m").await;
    let outputs = ["n -", "3 once k", "n 1"];
    assert_eq!(broker.values("out").await, outputs);
    for (range, records) in
        [("--from 0", 4), ("--from 1", 3), ("--from 3", 1), ("--from 0 --to 1", 1)]
    {
        for baseline in ["recorded", "1"] {
            let (differences, summary) =
                replay(&broker, &format!("{range} --compare {baseline}")).await;
            assert_eq!((differences.len(), &summary["records"]), (0, &json!(records)), "{summary}");
        }
    }
    let (_, summary) = replay(&broker, "--from earliest --shadow").await;
    assert_eq!(broker.values(&format!("out.replay-{}", summary["replay"])).await, outputs);
}

#[tokio::test]
async fn a_redriven_record_changes_the_state_where_it_was_redriven_with_its_edited_value() {
    let broker = handled("stateful", &["0 count a reject", "1 get b"]).await;
    let edit = broker.data().path().join("edit");
    std::fs::write(&edit, "0 count b").unwrap();
    broker.run(&format!("dlq edit m 0 --value-file {}", edit.display())).await.ok();
    broker.run("dlq redrive m --offset 1").await.ok();
    until("the record is redriven", async || (broker.values("out").await.len() == 2).then_some(()))
        .await;
    broker.produce("in", &["2 get b"]).await;
    broker.settled("m").await;
    assert_eq!(broker.values("out").await, ["b -", "b 1", "b 1"]);
    let (differences, summary) = replay(&broker, "--from earliest").await;
    assert_eq!((differences.len(), &summary["records"]), (0, &json!(3)), "{summary}");
}

#[tokio::test]
async fn records_before_and_after_those_that_the_deployment_handled_are_replayed_in_order() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.produce("in", &["0 count a", "1 count a"]).await;
    let component = guest("stateful").await;
    broker.deploy("m", World::Consumer, &component, "--on in --out out --from latest").await;
    broker.produce("in", &["2 count a"]).await;
    broker.settled("m").await;
    broker.run("module pause m").await.ok();
    broker.produce("in", &["3 count a"]).await;
    let (differences, summary) = replay(&broker, "--from earliest --shadow").await;
    assert_eq!((differences.len(), &summary["not_compared"]), (0, &json!(3)), "{summary}");
    assert_eq!(broker.values("out.replay-1").await, ["a 1", "a 2", "a 1", "a 2"]);
}

#[tokio::test]
async fn a_dry_run_shows_the_differences_of_a_fixed_version() {
    let broker = handled("scripted", &["0 done", "1 reject", "2 fail", "3 drop"]).await;
    let component = guest("scripted").await;
    broker.deploy("m", World::Consumer, &component, "--config fixed=1 --config tag=x").await;
    let (differences, summary) = replay(&broker, "--from earliest").await;
    assert_eq!(differences.keys().copied().collect::<Vec<_>>(), [0, 1, 2]);
    let output =
        |value: &str| json!([{"topic": "out", "key": null, "value": value, "headers": []}]);
    assert_eq!(differences[&0].0["outputs"], output("0 done"));
    assert_eq!(differences[&0].1["outputs"], output("0 done x"));
    assert_eq!(
        (&differences[&1].0["verdict"], &differences[&1].0["reason"]),
        (&json!("dead-letter"), &json!("rejected"))
    );
    assert_eq!(
        (&differences[&2].1["verdict"], &differences[&2].1["outputs"]),
        (&json!("done"), &output("2 fail x"))
    );
    assert_eq!(summary["differences"], json!(3));
    let id = &summary["replay"];
    let shown = broker.run(&format!("replay describe {id}")).await.ok().stdout;
    assert!(shown.contains("in/0@1: dead-letter (rejected)"), "{shown}");
    broker
        .run("replay m --from earliest")
        .await
        .rejected(3, "the verdict differs for 2 records, and the output differs for 1 record");
    // The previous version reproduces its verdicts.
    let (differences, _) = replay(&broker, "--from earliest --version 1").await;
    assert_eq!(differences.len(), 0);
    let (differences, _) = replay(&broker, "--from earliest --version 1 --compare 2").await;
    assert_eq!(differences.len(), 3);
    assert_eq!(broker.values("out").await, ["0 done"]);
}

#[tokio::test]
async fn slow_replays_do_not_block_others_and_can_be_canceled() {
    let broker = handled("scripted", &["0 done"; 60]).await;
    let admin = broker.admin().await;
    let mut slow = Vec::new();
    for mode in ["repair", "shadow", "dry-run", "dry-run", "dry-run"] {
        let request = json!({"name": "m", "from": "earliest", "mode": mode, "rate": 1});
        slow.push(admin.replay(serde_json::from_value(request).unwrap()).await.unwrap().replay);
    }
    let (_, summary) = replay(&broker, "--from earliest --to 1").await;
    assert_eq!(summary["state"], json!("done"));
    for replay in slow {
        broker.run(&format!("replay cancel {replay}")).await.ok();
    }
}

#[tokio::test]
async fn deleting_a_deployment_stops_its_replays_even_in_an_endless_loop() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.produce("in", &["1 loop"]).await;
    let flags = "--on in --from earliest --max-attempts 1 --deadline 60s --paused";
    broker.deploy("m", World::Consumer, &guest("hostile").await, flags).await;
    let admin = broker.admin().await;
    let request = serde_json::from_value(json!({"name": "m", "from": "earliest"})).unwrap();
    let replay = admin.replay(request).await.unwrap().replay;
    broker.run("module delete m --yes").await.ok();
    let finished = admin.describe_replay(replay, false).await.unwrap();
    let reason = "its deployment was deleted";
    assert_eq!((finished.state, finished.reason.as_deref()), (ReplayState::Failed, Some(reason)));
    assert!(finished.elapsed_ms < 20_000, "{}", finished.elapsed_ms);
}

#[tokio::test]
async fn a_shadow_replay_writes_to_separate_topics() {
    let broker = handled("scripted", &["0 done", "1 reject"]).await;
    let (_, summary) = replay(&broker, "--from earliest --shadow").await;
    assert_eq!(summary["topics"], json!(["m.dlq.replay-1", "out.replay-1"]));
    assert_eq!(broker.values("out.replay-1").await, ["0 done"]);
    assert_eq!(broker.values("m.dlq.replay-1").await, ["1 reject"]);
    assert_eq!((broker.values("out").await.len(), broker.values("m.dlq").await.len()), (1, 1));
}

#[tokio::test]
async fn a_replay_is_paused_resumed_and_continues_after_a_kill() {
    let values: Vec<String> = (0..600).map(|id| format!("{id} count k")).collect();
    let values: Vec<&str> = values.iter().map(String::as_str).collect();
    let broker = handled("stateful", &values).await;
    let admin = broker.admin().await;
    let request = |mode: &str| {
        serde_json::from_value(json!({"name": "m", "from": "earliest", "mode": mode, "rate": 300}))
            .unwrap()
    };
    let replay = admin.replay(request("shadow")).await.unwrap().replay;
    let progress = async |broker: &Broker, records: u64| {
        let admin = broker.admin().await;
        until("the replay progresses", async || {
            let found = admin.describe_replay(replay, false).await.unwrap();
            (found.counts.records >= records).then_some(found)
        })
        .await
    };
    progress(&broker, 1).await;
    broker.run(&format!("replay pause {replay}")).await.ok();
    let paused = progress(&broker, 1).await;
    assert_eq!((paused.state.as_str(), paused.counts.records < 600), ("paused", true));
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    assert_eq!(progress(&broker, 1).await.counts, paused.counts);
    broker.run(&format!("replay resume {replay}")).await.ok();
    progress(&broker, paused.counts.records + 1).await;
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    let finished = progress(&broker, 600).await;
    assert_eq!((finished.counts.records, finished.counts.differences), (600, 0));
    let expected: Vec<String> = (1..=600).map(|count| format!("k {count}")).collect();
    assert_eq!(broker.values(&format!("out.replay-{replay}")).await, expected);
}

#[tokio::test]
async fn an_invalid_replay_is_rejected_with_the_reason_and_changes_nothing() {
    let broker = handled("scripted", &["0 done", "1 done"]).await;
    for (line, message) in [
        ("replay x --from earliest", "deployment x does not exist"),
        ("replay m --from 9", "in/0 has no offset 9: it has 0 to 2"),
        ("replay m --from 1 --to 0", "--to is before --from"),
        ("replay m --from earliest --topic other", "m does not read topic other"),
        ("replay m --from earliest --partition 3", "m reads no such partition"),
        ("replay m --from earliest --version 7", "m has no version 7"),
        ("replay describe 5", "there is no replay 5"),
        ("replay cancel 5", "there is no replay 5"),
    ] {
        broker.run(line).await.rejected(1, message);
    }
    broker.run("replay m").await.rejected(2, "--from");
    assert_eq!(broker.run("replay ls -o json").await.ok().stdout, "");
}
