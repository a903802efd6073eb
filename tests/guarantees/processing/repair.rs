//! `replay --apply` makes a deployment what it would be if its active version had run all along.

mod claims;
mod corrections;
mod dead_letters;
mod effects;
mod last_values;
mod once;
mod range;
mod requests;
mod standing;

use logmill_client::{
    ReplayId, ReplayState, TimelineCause, TimelineKind, TimelineQuery, Timestamp, World,
};
use logmill_tests::{Broker, START_TIME_VARIABLE, Setup, guest, read_all};
use logmill_wire::{RepairChoices, RepairCounts};

use crate::PROGRAM;

/// The arguments for the whole history.
const ALL: &str = "r --from earliest";
const FIRST: &str = "--on in --out out --from earliest --max-attempts 2 --backoff fixed:5ms";

async fn deploy(broker: &Broker, flags: &str) {
    broker.deploy("r", World::Consumer, &guest("stateful").await, flags).await;
    broker.settled("r").await;
}

async fn produce(broker: &Broker, partition: &str, values: &[&str]) {
    let args = ["produce", "in", "--partition", partition, "--file", "-"];
    broker.logmill_with_stdin(&args, values.join("\n").as_bytes()).await.ok();
    broker.settled("r").await;
}

/// Deploys a version that counts in steps of 10 on two partitions.
async fn start() -> Broker {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 2).await;
    deploy(&broker, &format!("{FIRST} --config step=10")).await;
    broker
}

async fn state(broker: &Broker) -> String {
    broker.run("module state r ls").await.ok().stdout
}

/// With files that are small enough for the cleaner to compact.
fn small_files() -> Setup {
    Setup { config: Some("journal_file_bytes = \"1MiB\"".to_owned()), ..Setup::default() }
}

const HOUR_MS: u64 = 3_600_000;

/// Restarts the broker with its clock half an hour after the last record of `in`.
async fn half_an_hour_later(broker: Broker) -> Broker {
    later(broker, HOUR_MS / 2).await
}

/// Restarts the broker with its clock this many milliseconds after the last record of `in`.
async fn later(broker: Broker, after_ms: u64) -> Broker {
    let records = read_all(&broker.client().await, "in").await;
    let Timestamp(last_ms) = records.iter().map(|record| record.append_ts).max().unwrap();
    let variables = vec![(START_TIME_VARIABLE.to_owned(), (last_ms + after_ms).to_string())];
    let setup = Setup { variables, data: broker.kill().await, ..small_files() };
    let broker = Broker::start_with(PROGRAM, setup).await;
    if after_ms > HOUR_MS {
        // Until then, the broker suspends retention and compaction.
        broker.run("clock accept --yes").await.ok();
    }
    broker
}

/// Checks that a confirmed repair exits with this code and reason, and changes nothing. Returns its stderr.
async fn assert_stops(broker: &Broker, arguments: &str, code: i32, reason: &str) -> String {
    let observe = async || {
        let open = broker.describe("r").await.open_dead_letters;
        (state(broker).await, broker.values("out").await, broker.corrections("out").await, open)
    };
    let before = Box::pin(observe()).await;
    let result = broker.run(&format!("replay {arguments} --apply --yes")).await;
    assert!(result.code == Some(code) && result.stderr.contains(reason), "{result}");
    assert_eq!(Box::pin(observe()).await, before);
    result.stderr
}

#[tokio::test]
async fn wrong_counts_are_repaired_without_repeating_outputs() {
    let broker = start().await;
    let values =
        ["0 count a", "1 count a flaky", "2 count a fail", "3 count a drop", "4 count b reject"];
    produce(&broker, "0", &values).await;
    produce(&broker, "1", &["0 count a"]).await;
    broker.assert_needs_no_repair("r").await;

    deploy(&broker, "--config step=1").await;
    let outputs = broker.values("out").await.len();
    let unconfirmed = broker.run("replay r --from earliest --apply").await.rejected(2, "--yes");
    assert!(unconfirmed.stdout.contains("state of in/0, key a: 20 → 2"), "{unconfirmed}");
    broker.replay_reaches(ReplayId(2), ReplayState::Previewed).await;
    // The dropped record has no outputs in either version.
    let counts = RepairCounts {
        keys_changed: 2,
        outputs_added: 3,
        outputs_retracted: 3,
        ..RepairCounts::default()
    };
    assert_eq!(broker.preview_repair(ALL).await.counts, counts);
    assert!(broker.corrections("out").await.is_empty());
    assert_eq!(state(&broker).await, "in/0  a  20\nin/1  a  10\n");

    // The swap includes a record that arrives after the comparison.
    let replay = broker.prepare_repair("r").await;
    produce(&broker, "0", &["5 count a"]).await;
    broker.confirm_repair(replay).await;
    broker.replay_reaches(replay, ReplayState::Done).await;
    assert_eq!(state(&broker).await, "in/0  a  3\nin/1  a  1\n");
    produce(&broker, "0", &["6 count a"]).await;
    assert_eq!(state(&broker).await, "in/0  a  4\nin/1  a  1\n");
    assert_eq!(broker.values("out").await.len(), outputs + 2);
    assert_eq!(broker.corrected("out").await, ["a 1", "a 1", "a 2", "a 3", "a 4"]);
    assert_eq!(broker.values("r.dlq").await.len(), 2);
    assert_eq!(broker.describe("r").await.open_dead_letters, 2);
}

#[tokio::test]
async fn a_deletion_of_the_state_is_repeated() {
    let broker = start().await;
    produce(&broker, "0", &["0 count a", "1 count a"]).await;
    broker.run("module reset r --to latest --forget-state --yes").await.ok();
    produce(&broker, "0", &["2 count a"]).await;
    deploy(&broker, "--config step=1").await;
    broker.repair(ALL).await;
    assert_eq!(state(&broker).await, "in/0  a  1\n");
}

#[tokio::test]
async fn the_timeline_marks_the_changes_of_a_repair_and_a_reset() {
    let broker = start().await;
    produce(&broker, "0", &["0 count a"]).await;
    produce(&broker, "0", &["1 delete a"]).await;
    produce(&broker, "0", &["2 count a"]).await;
    deploy(&broker, "--config step=1").await;
    broker.repair(ALL).await;
    broker.run("module reset r --to latest --forget-state --yes").await.ok();
    let page = broker.admin().await.timeline(TimelineQuery::new("a")).await.unwrap();
    let causes = page.events.iter().rev().filter_map(|event| match event.kind {
        TimelineKind::State { cause, .. } => Some(cause),
        _ => None,
    });
    let expected = [None, None, None, Some(TimelineCause::Repair), Some(TimelineCause::Reset)];
    assert_eq!(causes.collect::<Vec<_>>(), expected, "{page:?}");
    let shown = broker.run("timeline a").await.ok();
    assert!(shown.stdout.contains("10 -> 1\n    made by a repair\n"), "{shown}");
}

#[tokio::test]
async fn the_history_follows_added_partitions_a_removed_source_and_a_reset() {
    let broker = start().await;
    produce(&broker, "0", &["0 count a"]).await;
    broker.run("module reset r --to earliest --keep-state --yes").await.ok();
    broker.run("topic alter in --partitions 3 --yes").await.ok();
    produce(&broker, "2", &["0 count a"]).await;
    // Removing a source deletes its state. It is then read from the start, so each record counts once.
    for flags in ["--on in --yes", "--config step=1"] {
        deploy(&broker, "--on in more").await;
        broker.logmill(&["produce", "more", "0 count a"]).await.ok();
        broker.settled("r").await;
        deploy(&broker, flags).await;
    }
    broker.repair(ALL).await;
    assert_eq!(state(&broker).await, "in/0  a  2\nin/2  a  1\nmore/0  a  2\n");
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn the_state_limit_stops_a_repair() {
    let broker = start().await;
    produce(&broker, "1", &["0 count a", "1 count b"]).await;
    produce(&broker, "1", &["2 large 900000", "3 delete 2"]).await;
    deploy(&broker, "--config step=1").await;
    broker.run("module limits r --max-state 64KiB --yes").await.ok();
    assert_stops(&broker, ALL, 1, "state limit").await;
}

#[tokio::test]
async fn a_canceled_replaced_or_outdated_repair_is_not_applied() {
    let broker = start().await;
    produce(&broker, "0", &["0 count a"]).await;
    deploy(&broker, "--config step=1").await;
    let admin = broker.admin().await;
    for (change, end) in [
        ("replay cancel 1", ReplayState::Canceled),
        ("replay r --from earliest --apply --dry-run", ReplayState::Previewed),
        ("module rollback r", ReplayState::Failed),
    ] {
        let replay = broker.prepare_repair("r").await;
        broker.run(change).await;
        let confirmed = admin.confirm_repair(replay, RepairChoices::default()).await;
        // An outdated repair may fail only after its confirmation.
        assert!(confirmed.is_err() || end == ReplayState::Failed, "{change}");
        broker.replay_reaches(replay, end).await;
        assert_eq!(state(&broker).await, "in/0  a  10\n");
    }
    assert!(broker.corrections("out").await.is_empty());
}

#[tokio::test]
async fn state_that_is_deleted_after_the_preview_stays_deleted() {
    let broker = start().await;
    produce(&broker, "0", &["0 count a"]).await;
    deploy(&broker, "--config step=1").await;
    let replay = broker.prepare_repair("r").await;
    broker.run("module reset r --to latest --forget-state --yes").await.ok();
    broker.confirm_repair(replay).await;
    broker.replay_reaches(replay, ReplayState::Done).await;
    assert_eq!(state(&broker).await, "r has no state in the selected lanes\n");
}
