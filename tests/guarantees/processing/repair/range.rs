//! Where a repair, and a replay after one, can start and end.

use logmill_client::{Offset, ReplayId, ReplayState, StartPosition, World};
use logmill_tests::{Broker, guest, until};
use logmill_wire::RepairCounts;
use serde_json::{Value, json};

use super::{
    ALL, FIRST, HOUR_MS, assert_stops, deploy, half_an_hour_later, later, produce, small_files,
    state,
};
use crate::PROGRAM;

/// Deploys a version that counts in steps of 10 on one partition, and lets it count once.
async fn counted_once(flags: &str) -> Broker {
    let broker = Broker::start_with(PROGRAM, small_files()).await;
    deploy(&broker, &format!("{FIRST} --config step=10 {flags}")).await;
    produce(&broker, "0", &["0 count a"]).await;
    broker
}

/// Checks that a repair fails for lack of history, and runs it from the start that it names.
async fn repair_from_named_start(broker: &Broker, from: &str) {
    let advice = "the earliest possible start is `--from ";
    let error = assert_stops(broker, &format!("r --from {from}"), 1, advice).await;
    let (start, _) = error.split_once(advice).unwrap().1.split_once('`').unwrap();
    broker.repair(&format!("r --from {start}")).await;
}

#[tokio::test]
async fn a_start_within_an_earlier_repair_is_moved_out_of_it() {
    let broker = counted_once("").await;
    for value in ["1 count a", "2 count a"] {
        produce(&broker, "0", &[value]).await;
    }
    deploy(&broker, "--config step=1").await;
    broker.repair("r --from 1").await;
    produce(&broker, "0", &["3 count a"]).await;
    assert_eq!(state(&broker).await, "in/0  a  13\n");

    for (from, expected) in [(1, json!([3, null])), (2, json!([3, 1])), (3, json!([1, null]))] {
        for flags in ["", "--apply --dry-run"] {
            let found: Value = broker.json(&format!("replay r --from {from} {flags}")).await;
            assert_eq!(json!([found["records"], found["moved_by"]]), expected, "{found}");
        }
    }
    let moved = broker.run("replay r --from 2").await.ok();
    assert!(moved.stdout.contains("moved back, because it was within repair 1"), "{moved}");

    broker.repair(ALL).await;
    assert_eq!(broker.corrected("out").await, ["a 1", "a 2", "a 3", "a 4"]);
}

#[tokio::test]
async fn the_check_of_a_deploy_starts_after_a_repair() {
    let broker = half_an_hour_later(counted_once("").await).await;
    produce(&broker, "0", &["1 count a"]).await;
    deploy(&broker, "--config step=1").await;
    broker.repair(ALL).await;
    produce(&broker, "0", &["2 count a"]).await;
    deploy(&broker, "--config step=01 --check-last 15m").await;
    let check = broker.admin().await.replays().await.unwrap().pop().unwrap();
    assert_eq!((check.moved_by, check.counts.records), (Some(ReplayId(1)), 1), "{check:?}");
}

#[tokio::test]
async fn only_a_start_at_the_beginning_needs_no_state_history() {
    let broker = counted_once("--state-history 10m").await;
    produce(&broker, "0", &["1 count a"]).await;
    fill_files(&broker).await;
    let broker = half_an_hour_later(broker).await;
    produce(&broker, "0", &["2 count a"]).await;
    wait_until_compacted(&broker, 1).await;
    deploy(&broker, "--config step=1").await;
    repair_from_named_start(&broker, "1").await;
    broker.repair(ALL).await;
    assert_eq!(state(&broker).await, "in/0  a  3\n");
    assert_eq!(broker.corrected("out").await, ["a 1", "a 2", "a 3"]);
}

#[tokio::test]
async fn a_repair_starts_with_the_state_that_removed_records_have_left() {
    let broker = half_an_hour_later(counted_once("").await).await;
    produce(&broker, "0", &["1 count a"]).await;
    broker.run("topic alter in --retention-time 15m --on-unprocessed drop --yes").await.ok();
    broker.starts_at("in", 1).await;
    deploy(&broker, "--config step=1").await;
    repair_from_named_start(&broker, "-1h").await;
    assert_eq!(state(&broker).await, "in/0  a  11\n");
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn a_repair_of_state_covers_all_records_with_the_active_version() {
    let broker = counted_once("").await;
    deploy(&broker, "--config step=1").await;
    for (flag, value) in [
        ("--topic", "in"),
        ("--partition", "0"),
        ("--version", "1"),
        ("--compare", "1"),
        ("--to", "1"),
    ] {
        let result = broker.run(&format!("replay {ALL} --apply --yes {flag} {value}")).await;
        assert!(matches!(result.code, Some(1 | 2)) && result.stderr.contains(flag), "{result}");
    }
    let admin = broker.admin().await;
    for (field, value) in [
        ("topic", json!("in")),
        ("partition", json!(0)),
        ("version", json!(1)),
        ("compare", json!("1")),
    ] {
        let request = json!({"name": "r", "from": "earliest", "mode": "repair", field: value});
        admin.replay(serde_json::from_value(request).unwrap()).await.unwrap_err();
    }
    assert_eq!(state(&broker).await, "in/0  a  10\n");
}

#[tokio::test]
async fn a_module_without_state_is_repaired_in_any_range_that_it_has_settled() {
    let module = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.produce("in", &["0 done"]).await;
    broker.deploy("r", World::Consumer, &module, "--on in --out out --from latest").await;
    produce(&broker, "0", &["1 reject", "2 reject", "3 reject"]).await;
    broker.deploy("r", World::Consumer, &module, "--config fixed=1 --paused").await;
    broker.produce("in", &["4 done"]).await;
    broker.repair("r --from 2 --to 3").await;
    assert_eq!(broker.corrected("out").await, ["2 reject"]);
    assert_eq!(broker.describe("r").await.open_dead_letters, 2);
    broker.repair("r --from earliest").await;
    assert_eq!(broker.corrected("out").await, ["1 reject", "2 reject", "3 reject"]);
}

/// Makes the cleaner compact the state that has left the history, by filling and then deleting several files.
async fn fill_files(broker: &Broker) {
    for value in ["x large 900000", "x large 900001", "x large 900002", "x delete x"] {
        produce(broker, "0", &[value]).await;
    }
}

/// Waits until a dry run cannot start at an offset, because the state there has been compacted.
async fn wait_until_compacted(broker: &Broker, offset: u64) {
    let line = format!("replay r --from {offset} --to {}", offset + 1);
    until("the state history is compacted", async || {
        broker.run(&line).await.code.filter(|code| *code == 1)
    })
    .await;
}

#[tokio::test]
async fn an_old_deployment_is_repaired_from_its_oldest_start_and_later_from_within_that_repair() {
    const DAY_MS: u64 = 24 * HOUR_MS;
    // It counts 10 on each of 12 days, at the offsets 0, 1 and then 6 to 15.
    let mut broker = counted_once("--state-history 7d").await;
    for day in 1..12 {
        broker = later(broker, DAY_MS + HOUR_MS).await;
        produce(&broker, "0", &[&format!("{day} count a")]).await;
        if day == 1 {
            fill_files(&broker).await;
        }
    }
    wait_until_compacted(&broker, 6).await;

    // The last seven records are repaired.
    deploy(&broker, "--config step=1").await;
    broker.repair("r --from -7d").await;
    assert_eq!(state(&broker).await, "in/0  a  57\n");

    // Three days later, the start of that repair has left the history. This one covers its last two records.
    let broker = later(broker, 3 * DAY_MS).await;
    deploy(&broker, "--config step=2").await;
    broker.repair("r --from -110h").await;
    assert_eq!(state(&broker).await, "in/0  a  59\n");
    assert_eq!(broker.repair("r --from -110h").await.counts, RepairCounts::default());
    let corrected = broker.corrected("out").await;
    assert_eq!(corrected[5..], ["a 51", "a 52", "a 53", "a 54", "a 55", "a 57", "a 59"]);
}

#[tokio::test]
async fn an_unfinished_repair_holds_its_history_through_an_outage() {
    let broker = counted_once("--state-history 10m").await;
    produce(&broker, "0", &["1 count a", "2 count a"]).await;
    fill_files(&broker).await;
    for topic in ["in", "out"] {
        broker
            .run(&format!("topic alter {topic} --retention-time 15m --on-unprocessed drop --yes"))
            .await
            .ok();
    }
    broker.run("topic create unheld --retention-time 15m").await.ok();
    broker.produce("unheld", &["a"]).await;
    deploy(&broker, "--config step=1").await;
    let replay = broker.start_repair("r", StartPosition::Offset(Offset(1))).await;
    broker.replay_reaches(replay, ReplayState::Ready).await;
    assert!(
        broker.run("status").await.ok().stdout.contains("repair 1 holds the history of r since")
    );

    // After the restart, the repair computes its result again.
    let broker = later(broker, 2 * HOUR_MS).await;
    broker.starts_at("unheld", 1).await;
    fill_files(&broker).await;
    broker.confirm_repair(replay).await;
    broker.replay_reaches(replay, ReplayState::Done).await;
    assert_eq!(state(&broker).await, "in/0  a  12\n");
    assert_eq!(
        broker.corrections("out").await,
        ["replace a 20 with a 11", "replace a 30 with a 12"]
    );
    assert!(!broker.run("status").await.ok().stdout.contains("holds the history"));
}
