//! `replay` reprocesses records in dry-run, shadow or live mode.

use std::collections::BTreeMap;

use logmill_client::{ReplayId, ReplayState, World};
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
    broker.deploy("m", World::Consumer, &guest("stateful").await, "--on in more").await;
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
    let (_, summary) = replay(&broker, "--from earliest --mode shadow").await;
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
    let (differences, summary) = replay(&broker, "--from earliest --mode shadow").await;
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
    let shown = broker.run(&format!("replay show {id}")).await.ok().stdout;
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
async fn a_live_replay_reprocesses_only_failed_records_and_closes_their_dead_letters() {
    let values = ["0 done", "1 reject", "2 drop", "3 fail", "4 fail"];
    let broker = handled("scripted", &values).await;
    let component = guest("scripted").await;
    broker.deploy("m", World::Consumer, &component, "--config fixed=1").await;
    broker.run("replay m --from earliest --mode live").await.rejected(2, "add --yes");
    let (_, summary) = replay(&broker, "--from earliest --mode live --yes").await;
    assert_eq!((&summary["records"], &summary["skipped"]), (&json!(3), &json!(2)), "{summary}");
    let expected = ["0 done", "1 reject", "3 fail", "4 fail"];
    assert_eq!(broker.values("out").await, expected);
    assert_eq!(broker.json::<Value>("dlq ls").await["open"], json!(0));
    let (_, summary) = replay(&broker, "--from earliest --mode live --yes").await;
    assert_eq!((&summary["records"], &summary["skipped"]), (&json!(0), &json!(5)), "{summary}");
    assert_eq!(broker.values("out").await, expected);
    broker.run("replay m --from 0 --again").await.rejected(1, "--again requires --mode live");
    let (_, summary) = replay(&broker, "--from 0 --to 1 --mode live --again --yes").await;
    assert_eq!(summary["records"], json!(1));
    assert_eq!(broker.values("out").await.len(), 5);
}

/// Starts a broker with dead-lettered records and a fixed version that can process them.
async fn repairable(records: usize) -> Broker {
    let values: Vec<String> = (0..records).map(|id| format!("{id} fail")).collect();
    let values: Vec<&str> = values.iter().map(String::as_str).collect();
    let broker = handled("scripted", &values).await;
    let component = guest("scripted").await;
    broker.deploy("m", World::Consumer, &component, "--config fixed=1").await;
    broker
}

async fn start_live(broker: &Broker, rate: u64) -> ReplayId {
    let request = json!({"name": "m", "from": "earliest", "mode": "live", "confirmation": "force", "rate": rate});
    let request = serde_json::from_value(request).unwrap();
    broker.admin().await.replay(request).await.unwrap().replay
}

async fn wait_until_done(broker: &Broker, replay: ReplayId) {
    let admin = broker.admin().await;
    until("the replay is done", async || {
        let state = admin.describe_replay(replay, false).await.unwrap().state;
        (state == ReplayState::Done).then_some(())
    })
    .await;
}

/// Checks that each record has one output, whether a lane or the replay has handled it.
async fn assert_one_output_each(broker: &Broker, records: usize) {
    broker.settled("m").await;
    let mut found = broker.values("out").await;
    let all = found.len();
    found.sort_unstable();
    found.dedup();
    assert_eq!((found.len(), all), (records, records));
    assert_eq!(broker.json::<Value>("dlq ls").await["open"], json!(0));
}

#[tokio::test]
async fn a_live_replay_that_is_killed_writes_each_output_once() {
    let mut broker = repairable(600).await;
    let replay = start_live(&broker, 400).await;
    for written in [1, 300] {
        until("the replay writes", async || {
            (broker.values("out").await.len() >= written).then_some(())
        })
        .await;
        broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    }
    wait_until_done(&broker, replay).await;
    assert_one_output_each(&broker, 600).await;
}

#[tokio::test]
async fn a_dead_letter_that_is_redriven_during_a_live_replay_is_handled_once() {
    let broker = repairable(300).await;
    let replay = start_live(&broker, 150).await;
    until("the replay writes", async || (!broker.values("out").await.is_empty()).then_some(()))
        .await;
    for _ in 0..3 {
        let offsets: Vec<String> =
            (0..300).step_by(7).map(|offset| format!("--offset {offset}")).collect();
        // Some are no longer open.
        broker.run(&format!("dlq redrive m {}", offsets.join(" "))).await;
    }
    wait_until_done(&broker, replay).await;
    assert_one_output_each(&broker, 300).await;
}

#[tokio::test]
async fn a_key_is_handled_once_by_a_live_replay_and_the_lanes_even_if_it_is_canceled() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let produce = async |value: &str, key: &str| {
        let header = format!("x={key}");
        broker.logmill(&["produce", "in", value, "--header", &header]).await.ok();
    };
    produce("0 reject", "a").await;
    produce("1 flaky 1", "b").await;
    let flags = "--on in --out out --from earliest --idempotency header:x --backoff fixed:1h";
    broker.deploy("m", World::Consumer, &component, &format!("{flags} --max-attempts 1")).await;
    broker.settled("m").await;
    broker.deploy("m", World::Consumer, &component, "--config fixed=1 --max-attempts 2").await;
    let replay = start_live(&broker, 1000).await;
    until("the replay writes", async || (!broker.values("out").await.is_empty()).then_some(()))
        .await;
    // The replay waits for its retry, and holds no key meanwhile.
    produce("2 done", "a").await;
    produce("3 done", "b").await;
    broker.settled("m").await;
    broker.run(&format!("replay cancel {replay}")).await.ok();
    assert_eq!(broker.values("out").await, ["0 reject", "3 done"]);
}

#[tokio::test]
async fn a_live_replay_and_the_lanes_share_their_claims_also_after_these_are_reloaded() {
    const KEYS: usize = 40;
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let produce = async || {
        let line = |id: usize| {
            let record =
                json!({"value": format!("{id} reject"), "headers": [["x", id.to_string()]]});
            record.to_string() + "\n"
        };
        let lines: String = (0..KEYS).map(line).collect();
        let args = ["produce", "in", "--file", "-", "--format", "record"];
        broker.logmill_with_stdin(&args, lines.as_bytes()).await.ok();
    };
    produce().await;
    let flags = "--on in --out out --from earliest --idempotency header:x --idempotency-window 1h";
    broker.deploy("m", World::Consumer, &component, flags).await;
    broker.settled("m").await;
    broker.deploy("m", World::Consumer, &component, "--config fixed=1").await;
    let replay = start_live(&broker, 10).await;
    until("the replay writes", async || (!broker.values("out").await.is_empty()).then_some(()))
        .await;
    // Another window reloads the claims, as the panic of a lane does.
    broker.deploy("m", World::Consumer, &component, "--idempotency-window 2h").await;
    produce().await;
    wait_until_done(&broker, replay).await;
    broker.settled("m").await;
    let mut outputs = broker.values("out").await;
    let all = outputs.len();
    outputs.sort_unstable();
    outputs.dedup();
    assert_eq!((outputs.len(), all), (KEYS, KEYS));
}

#[tokio::test]
async fn slow_replays_do_not_block_others_and_can_be_canceled() {
    let broker = repairable(20).await;
    let slow = [start_live(&broker, 1).await];
    let request =
        || serde_json::from_value(json!({"name": "m", "from": "earliest", "rate": 1})).unwrap();
    let admin = broker.admin().await;
    let mut others = Vec::new();
    for _ in 0..4 {
        others.push(admin.replay(request()).await.unwrap().replay);
    }
    let (_, summary) = replay(&broker, "--from earliest --to 1").await;
    assert_eq!(summary["state"], json!("done"));
    broker
        .run("replay m --from earliest --mode live --yes")
        .await
        .rejected(1, "is live on some of these records");
    for replay in slow.iter().chain(&others) {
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
async fn a_live_replay_uses_historical_state_and_leaves_current_state_unchanged() {
    let component = guest("stateful").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.produce("in", &["0 count a", "1 count a flaky", "2 count a", "3 count a flaky"]).await;
    let flags = "--on in --out out --from earliest --backoff fixed:1ms --max-attempts";
    broker.deploy("m", World::Consumer, &component, &format!("{flags} 1")).await;
    broker.settled("m").await;
    broker.deploy("m", World::Consumer, &component, "--max-attempts 2").await;
    replay(&broker, "--from earliest --mode live --yes").await;
    assert_eq!(broker.values("out").await, ["a 1", "a 2", "a 2", "a 4"]);
    broker.produce("in", &["4 count a"]).await;
    broker.settled("m").await;
    assert_eq!(broker.values("out").await.last().unwrap(), "a 3");
}

#[tokio::test]
async fn a_shadow_replay_writes_to_separate_topics() {
    let broker = handled("scripted", &["0 done", "1 reject"]).await;
    let (_, summary) = replay(&broker, "--from earliest --mode shadow").await;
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
        ("replay show 5", "there is no replay 5"),
        ("replay cancel 5", "there is no replay 5"),
    ] {
        broker.run(line).await.rejected(1, message);
    }
    broker.run("replay m").await.rejected(2, "--from");
    assert_eq!(broker.run("replay ls -o json").await.ok().stdout, "");
}

#[tokio::test]
async fn a_live_replay_compares_a_delayed_output_by_its_delay() {
    let broker = handled("scripted", &["0 later 3600000"]).await;
    let flags = "--from earliest --mode live --again --yes";
    let (_, summary) = replay(&broker, flags).await;
    assert_eq!((&summary["records"], &summary["differences"]), (&json!(1), &json!(0)), "{summary}");
    let component = guest("scripted").await;
    broker.deploy("m", World::Consumer, &component, "--config tag=x").await;
    let (_, summary) = replay(&broker, flags).await;
    assert_eq!(summary["differences"], json!(1), "{summary}");
}
