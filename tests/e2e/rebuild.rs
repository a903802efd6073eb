//! A rebuild repairs module state from the recorded history, without side effects.

use logmill_client::{TimelineCause, TimelineKind, TimelineQuery, World};
use logmill_tests::{Broker, CountFrom, KillAt, Setup, Step, guest, until};
use logmill_wire::{RebuildDescription, RebuildState, ops};
use serde_json::{Value, json};

use super::retention::starts_at;
use crate::PROGRAM;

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
async fn start(setup: Setup) -> Broker {
    let broker = Broker::start_with(PROGRAM, setup).await;
    broker.create_topic("in", 2).await;
    deploy(&broker, &format!("{FIRST} --config step=10")).await;
    broker
}

async fn state(broker: &Broker) -> String {
    broker.run("module state r ls").await.ok().stdout
}

async fn wait_for(broker: &Broker, state: RebuildState) -> RebuildDescription {
    let admin = broker.admin().await;
    until("the rebuild has the state", async || {
        let rebuild = admin.call(ops::RebuildShow { name: "r".parse().unwrap() }).await.unwrap();
        (rebuild.state == state).then_some(rebuild)
    })
    .await
}

/// Starts a rebuild, and returns the request that confirms it.
async fn prepare(broker: &Broker) -> ops::RebuildConfirm {
    let start = ops::RebuildStart { name: "r".parse().unwrap(), allow_rejected: false };
    broker.admin().await.call(start).await.unwrap();
    let RebuildDescription { name, rebuild, .. } = wait_for(broker, RebuildState::Ready).await;
    ops::RebuildConfirm { name, rebuild }
}

async fn assert_unchanged(broker: &Broker) {
    let result = broker.run("module rebuild r --dry-run").await.ok();
    assert!(result.stdout.contains("needs no change"), "{result}");
}

async fn assert_aborts(broker: &Broker, reason: &str) {
    let before = state(broker).await;
    let result = broker.run("module rebuild r --yes").await;
    assert!(result.code == Some(1) && result.stderr.contains(reason), "{result}");
    assert_eq!(state(broker).await, before);
}

#[tokio::test]
async fn wrong_counts_are_repaired_without_repeating_outputs() {
    let broker = start(Setup::default()).await;
    let values =
        ["0 count a", "1 count a flaky", "2 count a fail", "3 count a drop", "4 count b reject"];
    produce(&broker, "0", &values).await;
    produce(&broker, "1", &["0 count a"]).await;
    let same = broker.run("module rebuild r --dry-run").await.ok();
    assert!(same.stdout.contains("needs no change") && !same.stdout.contains("warning"), "{same}");

    deploy(&broker, "--config step=1").await;
    let outputs = broker.values("out").await.len();
    let unconfirmed = broker.run("module rebuild r").await;
    let unconfirmed = unconfirmed.rejected(2, "add --yes to do it, or --dry-run");
    assert!(unconfirmed.stdout.contains("in/0  a  20 -> 2"), "{unconfirmed}");
    assert!(unconfirmed.stderr.contains("number of keys that differ (2)"), "{unconfirmed}");
    // The dropped record has no outputs in either version.
    let replay = "logmill replay r --from earliest --version 2";
    for shown in ["warning: 3 records or timers would have had other outputs", replay] {
        assert!(unconfirmed.stdout.contains(shown), "{unconfirmed}");
    }
    assert!(unconfirmed.stderr.contains("assumes other outputs"), "{unconfirmed}");
    let preview = broker.run("module rebuild r --dry-run -o json").await;
    assert_eq!(preview.code, Some(3), "{preview}");
    let lines: Vec<Value> = preview.json();
    assert_eq!(
        (&lines[0]["before"]["value"], &lines[0]["after"]["value"]),
        (&json!("20"), &json!("2"))
    );
    let counts = json!({
        "records": 4, "total": 4, "rejected": 0, "fired_early": 0, "added": 0, "changed": 2, "removed": 0,
        "different_outputs": 3,
    });
    assert_eq!(lines[2]["counts"], counts);
    assert_eq!(lines[2]["replay_command"], replay);
    wait_for(&broker, RebuildState::Canceled).await;
    assert_eq!(state(&broker).await, "in/0  a  20\nin/1  a  10\n");

    // The swap includes a record that arrives after the comparison.
    let confirm = prepare(&broker).await;
    produce(&broker, "0", &["5 count a"]).await;
    broker.admin().await.call(confirm).await.unwrap();
    wait_for(&broker, RebuildState::Done).await;
    assert_eq!(state(&broker).await, "in/0  a  3\nin/1  a  1\n");
    produce(&broker, "0", &["6 count a"]).await;
    assert_eq!(state(&broker).await, "in/0  a  4\nin/1  a  1\n");
    assert_eq!(broker.values("out").await.len(), outputs + 2);
    assert_eq!(broker.values("r.dlq").await.len(), 2);
}

#[tokio::test]
async fn duplicates_stay_excluded_and_a_redriven_record_counts_once_as_edited() {
    let broker = start(Setup::default()).await;
    deploy(&broker, "--idempotency header:id").await;
    for (id, value) in [("id=1", "0 count a"), ("id=1", "1 count a"), ("id=2", "2 count a reject")]
    {
        broker.logmill(&["produce", "in", value, "--partition", "0", "--header", id]).await.ok();
    }
    broker.settled("r").await;
    let edited = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(edited.path(), "2 count b").unwrap();
    let path = edited.path().to_str().unwrap();
    broker.logmill(&["dlq", "edit", "r", "0", "--value-file", path]).await.ok();
    broker.run("dlq redrive r").await.ok();
    broker.settled("r").await;
    deploy(&broker, "--config step=1").await;
    broker.run("module rebuild r --yes").await.ok();
    assert_eq!(state(&broker).await, "in/0  a  1\nin/0  b  1\n");
}

#[tokio::test]
async fn the_history_begins_where_the_state_was_deleted() {
    let broker = start(Setup::default()).await;
    produce(&broker, "0", &["0 count a", "1 count a"]).await;
    broker.run("module reset r --to latest --forget-state --yes").await.ok();
    produce(&broker, "0", &["2 count a"]).await;
    deploy(&broker, "--config step=1").await;
    broker.run("module rebuild r --yes").await.ok();
    assert_eq!(state(&broker).await, "in/0  a  1\n");
}

#[tokio::test]
async fn the_timeline_marks_the_changes_of_a_rebuild_and_a_reset() {
    let broker = start(Setup::default()).await;
    produce(&broker, "0", &["0 count a"]).await;
    produce(&broker, "0", &["1 delete a"]).await;
    produce(&broker, "0", &["2 count a"]).await;
    deploy(&broker, "--config step=1").await;
    broker.run("module rebuild r --yes").await.ok();
    broker.run("module reset r --to latest --forget-state --yes").await.ok();
    let page = broker.admin().await.timeline(TimelineQuery::new("a")).await.unwrap();
    let causes = page.events.iter().rev().filter_map(|event| match event.kind {
        TimelineKind::State { cause, .. } => Some(cause),
        _ => None,
    });
    let expected = [None, None, None, Some(TimelineCause::Rebuild), Some(TimelineCause::Reset)];
    assert_eq!(causes.collect::<Vec<_>>(), expected, "{page:?}");
    let shown = broker.run("timeline a").await.ok();
    assert!(shown.stdout.contains("10 -> 1\n    made by a rebuild\n"), "{shown}");
}

#[tokio::test]
async fn the_history_follows_added_partitions_a_removed_source_and_a_reset() {
    let broker = start(Setup::default()).await;
    produce(&broker, "0", &["0 count a"]).await;
    broker.run("module reset r --to earliest --yes").await.ok();
    broker.run("topic alter in --partitions 3 --yes").await.ok();
    produce(&broker, "2", &["0 count a"]).await;
    // Removing a source deletes its state. It is then read from the start, so each record counts once.
    for flags in ["--on in --yes", "--config step=1"] {
        deploy(&broker, "--on in more").await;
        broker.logmill(&["produce", "more", "0 count a"]).await.ok();
        broker.settled("r").await;
        deploy(&broker, flags).await;
    }
    broker.run("module rebuild r --yes").await.ok();
    assert_eq!(state(&broker).await, "in/0  a  2\nin/2  a  1\nmore/0  a  2\n");
    assert_unchanged(&broker).await;
}

#[tokio::test]
async fn only_the_version_that_rebuilt_replaces_its_own_value_in_a_replay() {
    let broker = start(Setup::default()).await;
    produce(&broker, "0", &["0 count a"]).await;
    produce(&broker, "0", &["1 count a"]).await;
    deploy(&broker, "--config step=1").await;
    broker.run("module rebuild r --yes").await.ok();
    produce(&broker, "0", &["2 count a"]).await;
    deploy(&broker, "--config step=01").await;
    // Both versions have counted to 11 where the swap replaces 20 with 2.
    for (version, differences) in [(2, "; 1 difference"), (3, "; 2 differences")] {
        let command = format!("replay r --partition 0 --from 1 --version {version}");
        let replay = broker.run(&command).await;
        assert!(replay.stdout.contains(differences), "{replay}");
    }
}

#[tokio::test]
async fn a_redriven_record_counts_once_before_or_after_a_rebuild() {
    let (rebuild, redrive) = ("module rebuild r --yes", "dlq redrive r");
    for commands in [[rebuild, redrive], [redrive, rebuild]] {
        let broker = start(Setup::default()).await;
        deploy(&broker, "--config step=10 --config max=10").await;
        produce(&broker, "0", &["0 count a"]).await;
        produce(&broker, "0", &["1 count a"]).await;
        deploy(&broker, "--config step=1 --config max=100").await;
        for command in commands {
            broker.run(command).await.ok();
            broker.settled("r").await;
        }
        produce(&broker, "0", &["2 count a"]).await;
        assert_eq!(state(&broker).await, "in/0  a  3\n");
        assert_unchanged(&broker).await;
        // The second replay begins with the wrong count.
        for (from, differences) in [("earliest", "; 2 differences"), ("1", "; 1 difference")] {
            let replay = broker.run(&format!("replay r --partition 0 --from {from}")).await;
            assert!(replay.stdout.contains(differences), "{commands:?}: {replay}");
        }
    }
}

#[tokio::test]
async fn a_record_that_awaits_a_retry_during_a_rebuild_counts_once() {
    let broker = start(Setup::default()).await;
    produce(&broker, "0", &["0 count a"]).await;
    deploy(&broker, "--config step=x --max-attempts 10000 --backoff fixed:50ms").await;
    broker.logmill(&["produce", "in", "1 count a", "--partition", "0"]).await.ok();
    broker.described("r", |found| found.lanes[0].parked == 1).await;
    // The pause keeps the record parked until the state is replaced.
    broker.deploy("r", World::Consumer, &guest("stateful").await, "--config step=1 --paused").await;
    broker.run("module rebuild r --yes").await.ok();
    assert_eq!(broker.describe("r").await.lanes[0].parked, 1);
    assert_eq!(state(&broker).await, "in/0  a  1\n");

    broker.run("module resume r").await.ok();
    produce(&broker, "0", &["2 count a"]).await;
    assert_eq!(state(&broker).await, "in/0  a  3\n");
    assert_unchanged(&broker).await;
    // In a replay, the record succeeds before the swap. Only the first record had a wrong output.
    for (from, differences) in [("1", "; 0 differences"), ("earliest", "; 1 difference")] {
        let replay = broker.run(&format!("replay r --partition 0 --from {from}")).await;
        assert!(replay.stdout.contains(differences), "{replay}");
    }
}

#[tokio::test]
async fn a_replay_from_after_a_swap_begins_with_the_rebuilt_state() {
    let broker = start(Setup::default()).await;
    produce(&broker, "0", &["0 count a"]).await;
    deploy(&broker, "--config step=1").await;
    broker.run("module rebuild r --yes").await.ok();
    produce(&broker, "0", &["1 count a"]).await;
    let replay = broker.run("replay r --partition 0 --from 1").await.ok();
    assert!(
        replay.stdout.contains("1 done") && replay.stdout.contains("0 differences"),
        "{replay}"
    );
}

#[tokio::test]
async fn a_failing_record_or_the_state_limit_aborts_a_rebuild() {
    let broker = start(Setup::default()).await;
    produce(&broker, "1", &["0 count a", "1 count b"]).await;
    produce(&broker, "1", &["2 large 900000", "3 delete 2"]).await;
    deploy(&broker, "--config step=x").await;
    assert_aborts(&broker, "version 2 fails on the record at in/1 offset 0").await;
    deploy(&broker, "--config step=1").await;
    broker.run("module limits r --max-state 64KiB --yes").await.ok();
    assert_aborts(&broker, "in/1 offset 2: the lane has reached its state limit").await;
}

#[tokio::test]
async fn rejected_records_are_left_out_only_if_that_is_allowed() {
    let broker = start(Setup::default()).await;
    produce(&broker, "0", &["0 count a", "1 count a", "2 count a", "3 count b"]).await;
    deploy(&broker, "--config step=x").await;
    let failed = broker.run("module rebuild r --allow-rejected --yes").await;
    let failed = failed.rejected(1, "fails on the record at in/0 offset 0");
    assert!(!failed.stderr.contains("--allow-rejected"), "{failed}");

    deploy(&broker, "--config step=10 --config max=10").await;
    assert_aborts(&broker, "add --allow-rejected").await;
    let first = "the record at in/0 offset 1: rejected: over the maximum";
    let unconfirmed = broker.run("module rebuild r --allow-rejected").await.rejected(2, "--yes");
    let shown = format!("2 rejected and left out; the first is {first}");
    assert!(unconfirmed.stdout.contains(&shown), "{unconfirmed}");
    assert_aborts(&broker, "unfinished rebuild with --allow-rejected").await;

    let done = broker.run("module rebuild r --allow-rejected --yes -o json").await.ok();
    let lines: Vec<Value> = done.json();
    let summary = lines.last().unwrap();
    assert_eq!(summary["counts"]["rejected"], 2);
    assert_eq!(summary["first_rejected"], first);
    assert_eq!(state(&broker).await, "in/0  a  10\nin/0  b  10\n");
    assert!(broker.values("r.dlq").await.is_empty());
}

#[tokio::test]
async fn a_record_that_retention_has_removed_aborts_a_rebuild() {
    let broker = start(Setup::default()).await;
    produce(&broker, "0", &["0 count a"]).await;
    broker.run("topic alter in --retention-time 1s --yes").await.ok();
    starts_at(&broker, "in", 1).await;
    assert_aborts(&broker, "history is incomplete").await;
}

#[tokio::test]
async fn a_changed_or_canceled_rebuild_cannot_be_confirmed() {
    let broker = start(Setup::default()).await;
    produce(&broker, "0", &["0 count a"]).await;
    deploy(&broker, "--config step=1").await;
    let admin = broker.admin().await;
    for change in
        ["module rebuild r --cancel", "module reset r --to latest --yes", "module rollback r"]
    {
        let confirm = prepare(&broker).await;
        broker.run(change).await.ok();
        let error = admin.call(confirm).await.unwrap_err().to_string();
        assert!(error.contains("cannot be confirmed"), "{change}: {error}");
        assert_eq!(state(&broker).await, "in/0  a  10\n");
    }
}

#[tokio::test]
async fn a_kill_during_the_swap_leaves_the_old_state_or_the_new_one() {
    let old = "in/0  a  10\nin/0  b  10\nin/1  a  10\n";
    let new = "in/0  a  1\nin/0  b  1\nin/1  a  1\n";
    let mut outcomes = Vec::new();
    // Each run is killed one write later, until the second run that ends with the new state.
    for nth in 1..=16 {
        let path = "journal/".to_owned();
        let kill_at = Some(KillAt { step: Step::Write, path, nth, from: CountFrom::Armed });
        let broker = start(Setup { kill_at, ..Setup::default() }).await;
        produce(&broker, "0", &["0 count a", "1 count b"]).await;
        produce(&broker, "1", &["0 count a"]).await;
        deploy(&broker, "--config step=1").await;
        let confirm = prepare(&broker).await;
        let admin = broker.admin().await;
        broker.arm();
        tokio::select! {
            () = broker.exited() => {}
            // The broker may be killed before it responds.
            _ = admin.call(confirm) => {}
        }
        let (_, data) = broker.exit().await;
        let broker = Broker::start_on(PROGRAM, &data).await;
        let found = state(&broker).await;
        assert!(found == old || found == new, "killed at write {nth}: {found}");
        outcomes.push(found == new);
        if outcomes.ends_with(&[true, true]) {
            break;
        }
    }
    assert!(!outcomes[0] && outcomes.ends_with(&[true, true]), "{outcomes:?}");
}

/// Deploys a module that drops a record if its idempotency key is claimed, and else counts its key.
async fn deploy_claiming(broker: &Broker, flags: &str) {
    let config = "--config tag=t --config state=1 --config claims=1";
    let flags = format!("--on in --out out {config} {flags}");
    broker.deploy("r", World::Consumer, &guest("simulated").await, &flags).await;
    broker.settled("r").await;
}

/// Produces a record that always has the same idempotency key.
async fn produce_claiming(broker: &Broker, key: &str, value: &str) {
    let args = ["produce", "in", value, "--key", key, "--header", "idempotency-key=1"];
    broker.logmill(&args).await.ok();
    broker.settled("r").await;
}

/// Produces records until one is counted.
async fn outlast_claim(broker: &Broker) {
    until("the claim expires", async || {
        produce_claiming(broker, "later", "r pass").await;
        state(broker).await.contains("later").then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_claim_that_was_forgotten_drops_no_record() {
    let broker = Broker::start_with(PROGRAM, Setup::default()).await;
    deploy_claiming(&broker, "").await;
    produce_claiming(&broker, "a", "r pass").await;
    broker.run("module reset r --to latest --forget-claims --yes").await.ok();
    produce_claiming(&broker, "b", "r pass").await;
    assert_unchanged(&broker).await;
    let replay = broker.run("replay r --from earliest").await.ok();
    assert!(replay.stdout.contains("; 0 differences"), "{replay}");
}

#[tokio::test]
async fn a_claim_expires_with_the_window_of_its_time() {
    let broker = Broker::start_with(PROGRAM, Setup::default()).await;
    deploy_claiming(&broker, "--idempotency-window 2s").await;
    produce_claiming(&broker, "a", "r pass").await;
    outlast_claim(&broker).await;
    deploy_claiming(&broker, "--idempotency-window 1h").await;
    assert_unchanged(&broker).await;
}

#[tokio::test]
async fn an_expired_claim_from_before_the_history_still_drops_its_duplicates() {
    let broker = Broker::start_with(PROGRAM, Setup::default()).await;
    deploy_claiming(&broker, "--idempotency-window 2s").await;
    produce_claiming(&broker, "a", "r pass").await;
    broker.run("module reset r --to latest --forget-state --yes").await.ok();
    produce_claiming(&broker, "duplicate", "r pass").await;
    outlast_claim(&broker).await;
    assert_unchanged(&broker).await;
}

#[tokio::test]
async fn an_expired_claim_of_a_live_replay_still_drops_its_duplicates() {
    let broker = Broker::start_with(PROGRAM, Setup::default()).await;
    deploy_claiming(&broker, "--idempotency-window 2s").await;
    produce_claiming(&broker, "a", "r reject").await;
    deploy_claiming(&broker, "--config fixed=1").await;
    broker.run("replay r --from earliest --mode live --yes").await.ok();
    produce_claiming(&broker, "duplicate", "r pass").await;
    outlast_claim(&broker).await;
    assert_unchanged(&broker).await;
}
