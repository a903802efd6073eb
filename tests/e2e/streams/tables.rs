//! Each lane copies the tables of its deployment.

use logmill_client::{DeploymentDescription, LaneState};
use logmill_model::partition_of_key;
use logmill_tests::{Setup, record};
use serde_json::{Value, json};

use super::fixture::{Fixture, find_key, of_key, tombstone};
use crate::PROGRAM;
use crate::e2e::corrupt::damage;

fn state_bytes(deployment: &DeploymentDescription) -> Vec<Option<u64>> {
    deployment.stream_lanes.iter().map(|lane| lane.state_bytes).collect()
}

#[tokio::test]
async fn a_table_is_complete_before_the_first_record_and_follows_its_topic() {
    let fixture = Fixture::start(&[("in", 2), ("rates", 3)]).await;
    let keys = [0, 1].map(|index| find_key(|key| partition_of_key(key, 2) == index));
    let look_up = || keys.iter().map(|key| record(key, "lookup rates eur; lookup rates gone"));
    let check = async |round: usize, expected: [&str; 2]| {
        let outputs = fixture.outputs(4 * (round + 1)).await;
        for key in &keys {
            assert_eq!(of_key(&outputs, key)[2 * round..], expected, "round {round}");
        }
    };
    fixture.send_all("in", look_up()).await;
    fixture.send_all("rates", [record("eur", "0"), record("gone", "0")]).await;
    // More than a run reads.
    let filler = (0..300).map(|index| record(&format!("r{index}"), "x".repeat(10_000)));
    fixture.send_all("rates", filler).await;
    fixture.send_all("rates", [record("eur", "1"), tombstone("gone")]).await;
    fixture.deploy_script("--on in --table rates --from earliest --max-attempts 1").await;
    check(0, ["eur=1", "gone=-"]).await;

    // A record finds the rows that were written before it.
    fixture.send_all("rates", [tombstone("eur"), record("gone", "2")]).await;
    fixture.send_all("in", look_up()).await;
    check(1, ["eur=-", "gone=2"]).await;
    let sizes = state_bytes(&fixture.describe("s").await);
    assert!(sizes.iter().all(|bytes| *bytes > Some(3_000_000)), "{sizes:?}");
    let listed = fixture.client.admin().state_prefix("s".parse().unwrap(), "").await.unwrap();
    assert!(listed.is_empty(), "rows are not entries: {listed:?}");

    fixture.deploy_script("--table other").await;
    fixture.described("s", |found| state_bytes(found) == [Some(0), Some(0)]).await;
    fixture.send("in", record("k", "lookup rates eur")).await;
    let (letters, details) = fixture.dead_letters(1).await;
    assert_eq!(letters, ["not-granted: lookup rates eur"]);
    assert!(details[0].contains("--table"), "{details:?}");

    fixture.send("rates", record("eur", "3")).await;
    fixture.deploy_script("--table rates").await;
    fixture.send_all("in", look_up()).await;
    check(2, ["eur=3", "gone=2"]).await;
}

#[tokio::test]
async fn a_table_has_the_latest_rows_although_its_topic_has_grown() {
    let fixture = Fixture::start(&[("in", 1), ("rates", 2)]).await;
    let moved = find_key(|key| partition_of_key(key, 3) < partition_of_key(key, 2));
    fixture.send("rates", record(&moved, "old")).await;
    fixture.run("topic alter rates --partitions 3 --yes").await.ok();
    fixture.run(&format!("produce rates new --key {moved}")).await.ok();
    fixture.deploy_script("--on in --table rates").await;
    fixture.send("in", record("k", format!("lookup rates {moved}"))).await;
    assert_eq!(fixture.outputs(1).await, [format!("k {moved}=new")]);
}

/// Deploys `s` with two lanes, which copy `x` and `y` of the table `rates`. While it is paused, retention removes
/// offsets 2 and 3, which replace `x` and delete `y`. Offset 4 is `z`.
async fn lose_rows() -> Fixture {
    let config = Some("retention_interval_ms = 20".to_owned());
    let setup = Setup { config, ..Setup::default() };
    let fixture = Fixture::start_with(setup, &[("in", 2), ("rates", 1)]).await;
    fixture.send_all("rates", [record("x", "old"), record("y", "old")]).await;
    fixture.deploy_script("--on in --table rates").await;
    let other = find_key(|key| partition_of_key(key, 2) != partition_of_key(b"k", 2));
    fixture.ask("in", record(&other, "say copied")).await;
    assert_eq!(fixture.ask("in", record("k", "count c")).await, "k c=1");
    fixture.run("module pause s").await.ok();
    fixture.send_all("rates", [record("x", "new"), tombstone("y")]).await;
    fixture.run("topic alter rates --retention-time 1ms --on-unprocessed drop --yes").await.ok();
    fixture.starts_at("rates", 4).await;
    fixture.run("topic alter rates --retention-time unlimited").await.ok();
    fixture.send("rates", record("z", "new")).await;
    fixture
}

#[tokio::test]
async fn a_lane_that_lost_records_of_a_table_is_halted_until_it_skips_them() {
    let fixture = lose_rows().await;
    fixture.send("in", record("k", "lookup rates x; lookup rates z; count c")).await;
    let lost = json!([{"topic": "rates", "partition": 0, "lost": {"from": 2, "to": 4}}]);
    let resumed = fixture.json::<Value>("module resume s").await;
    assert_eq!(resumed, json!({"resumed": "s", "skipped": [], "lost": lost, "corrupt": []}));
    // Both lanes have looked at the table.
    let has_looked =
        |found: &DeploymentDescription| found.stream_lanes.iter().all(|lane| lane.table_lag == 3);
    let described = fixture.described("s", has_looked).await;
    assert_eq!(described.display_state(), "halted: 2 of 2 lanes lost");
    let reason = "retention removed offsets 2 to 4 (exclusive) of table rates/0";
    let status = fixture.run("status").await.ok().stdout;
    assert!(status.contains(&format!("lost: s: lane 1: {reason}")), "{status}");
    let shown = fixture.run("module describe s").await.ok().stdout;
    assert!(shown.contains(reason) && shown.contains("module resume s --skip-lost"), "{shown}");

    fixture.send("rates", record("x", "newer")).await;
    let skipped = fixture.json::<Value>("module resume s --skip-lost").await;
    assert_eq!(skipped, json!({"resumed": "s", "skipped": lost, "lost": [], "corrupt": []}));
    assert_eq!(fixture.outputs(5).await[2..], ["k x=newer", "k z=new", "k c=2"]);

    let data = fixture.broker.kill().await;
    let fixture = Fixture::open(Setup::on(&data)).await;
    assert_eq!(fixture.ask("in", record("k", "lookup rates y")).await, "k y=old");
    let described = fixture.describe("s").await;
    assert!(described.lanes.iter().all(|lane| lane.state == LaneState::Running), "{described:?}");
    assert_eq!(described.counts.lost, 0);
    // A replay does not take the skip for a reset, which would count from 1 again.
    let replay: Vec<Value> = fixture.run("replay s --from earliest -o json").await.ok().json();
    let summary = replay.last().unwrap();
    assert_eq!(
        [&summary["records"], &summary["differences"]],
        [&json!(4), &json!(0)],
        "{replay:?}"
    );
}

#[tokio::test]
async fn a_lane_that_lost_records_of_a_source_has_the_same_advice() {
    let config = Some("retention_interval_ms = 20".to_owned());
    let setup = Setup { config, ..Setup::default() };
    let fixture = Fixture::start_with(setup, &[("in", 1), ("other", 1)]).await;
    fixture.deploy_script("--on in --on other").await;
    fixture.run("module pause s").await.ok();
    fixture.send("other", record("k", "say lost")).await;
    fixture.run("topic alter other --retention-time 1ms --on-unprocessed drop --yes").await.ok();
    fixture.starts_at("other", 1).await;
    fixture.run("module resume s").await.ok();
    let has_halted =
        |found: &DeploymentDescription| found.lanes.iter().all(|lane| lane.waiting.is_some());
    fixture.described("s", has_halted).await;
    let status = fixture.run("status").await.ok().stdout;
    let problem = status.lines().find(|line| line.starts_with("lost: s: other/0: "));
    assert!(problem.is_some_and(|line| line.contains("module resume s --skip-lost")), "{status}");
}

#[tokio::test]
async fn a_lane_that_copies_a_table_anew_begins_at_its_start() {
    for is_reset in [true, false] {
        let fixture = lose_rows().await;
        if is_reset {
            fixture.run("module reset s --to latest --forget-state --yes").await.ok();
            fixture.run("module resume s").await.ok();
        } else {
            fixture.deploy_script("--table other").await;
            fixture.run("module resume s").await.ok();
            fixture.send("in", record("k", "delete c")).await;
            fixture.described("s", |found| state_bytes(found) == [Some(0), Some(0)]).await;
            fixture.deploy_script("--table rates").await;
        }
        fixture.send("in", record("k", "lookup rates y; lookup rates z")).await;
        assert_eq!(fixture.outputs(4).await[2..], ["k y=-", "k z=new"], "reset: {is_reset}");
    }
}

#[tokio::test]
async fn a_lane_halts_at_a_corrupt_record_of_a_table_until_the_loss_is_accepted() {
    let fixture = Fixture::start(&[("in", 1), ("rates", 1)]).await;
    fixture.deploy_script("--on in --table rates --paused").await;
    for (key, value) in [("x", "old"), ("x", "this one rots"), ("y", "last")] {
        fixture.logmill(&["produce", "rates", value, "--key", key]).await.ok();
    }
    fixture.send("in", record("k", "lookup rates x; lookup rates y")).await;
    let (_, _, data) = fixture.broker.terminate().await;
    damage(data.path(), b"this one rots");

    let fixture = Fixture::open(Setup::on(&data)).await;
    fixture.run("module resume s").await.ok();
    fixture.described("s", |found| found.display_state() == "halted: 1 of 1 lanes corrupt").await;
    let reason = "rates/0 is corrupt from offset 1 to 2 (exclusive)";
    for command in ["module describe s", "status"] {
        let shown = fixture.run(command).await.ok().stdout;
        let has_advice = |line: &str| line.contains(reason) && line.contains("--accept-loss");
        assert!(shown.lines().any(has_advice) && !shown.contains("resume from offset"), "{shown}");
    }
    assert_eq!(fixture.outputs(0).await, Vec::<String>::new());
    let (_, _, data) = fixture.broker.terminate().await;

    PROGRAM.run(&["inspect", "repair", data.path().to_str().unwrap(), "--accept-loss"]).await.ok();
    let fixture = Fixture::open(Setup::on(&data)).await;
    assert_eq!(fixture.outputs(2).await, ["k x=old", "k y=last"]);
    let log = fixture.run("module logs s").await.ok().stdout;
    assert!(log.contains("offsets 1 to 2 (exclusive) of table rates/0 were lost"), "{log}");
}
