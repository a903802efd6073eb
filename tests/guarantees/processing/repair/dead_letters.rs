//! Records that failed, await a retry, or fail only now.

use logmill_client::{ReplayState, World};
use logmill_tests::{Broker, guest};
use logmill_wire::{RepairSummary, SkipReason, SkippedRecords};

use super::{
    ALL, FIRST, assert_stops, deploy, half_an_hour_later, produce, small_files, start, state,
};
use crate::PROGRAM;

async fn edit(broker: &Broker, offset: u64, value: &str) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, value).unwrap();
    broker.run(&format!("dlq edit r {offset} --value-file {}", file.path().display())).await.ok();
}

/// The reason and offset of each skipped record.
fn skipped(summary: RepairSummary) -> Vec<(SkipReason, u64)> {
    let list = |SkippedRecords { reason, offsets, .. }| {
        offsets
            .into_iter()
            .flat_map(|range| range.start.0..range.end.0)
            .map(move |offset| (reason, offset))
    };
    summary.skipped.into_iter().flat_map(list).collect()
}

#[tokio::test]
async fn an_edited_dead_letter_counts_at_its_position_and_a_purged_one_is_skipped() {
    let broker = start().await;
    deploy(&broker, "--config step=x").await;
    produce(&broker, "0", &["0 count a", "1 count purged", "2 get edited"]).await;
    edit(&broker, 0, "0 count edited").await;
    broker.run("dlq purge r --offset 1 --yes").await.ok();
    deploy(&broker, "--config step=1").await;
    assert_eq!(skipped(broker.repair(ALL).await), [(SkipReason::Purged, 1)]);
    assert_eq!(state(&broker).await, "in/0  edited  1\n");
    assert_eq!(broker.corrected("out").await, ["edited 1", "edited 1"]);
    assert_eq!(broker.describe("r").await.open_dead_letters, 0);
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn an_edit_and_a_purge_after_the_preview_are_honored() {
    let broker = start().await;
    deploy(&broker, "--config step=x").await;
    produce(&broker, "0", &["0 count a", "1 count purged"]).await;
    deploy(&broker, "--config step=1").await;
    let replay = broker.prepare_repair("r").await;
    edit(&broker, 0, "0 count edited").await;
    broker.run("dlq purge r --offset 1 --yes").await.ok();
    broker.confirm_repair(replay).await;
    broker.replay_reaches(replay, ReplayState::Done).await;
    assert_eq!(broker.corrected("out").await, ["edited 1"]);
    assert_eq!(broker.describe("r").await.open_dead_letters, 0);
}

#[tokio::test]
async fn a_record_counts_once_if_it_is_redriven_before_during_or_after_a_repair() {
    let broker = start().await;
    deploy(&broker, "--config step=x").await;
    produce(&broker, "0", &["0 count a", "1 count a", "2 count a"]).await;
    deploy(&broker, "--config step=1").await;
    broker.run("dlq redrive r --offset 2").await.ok();
    broker.described("r", |found| found.counts.done == 1).await;
    let replay = broker.prepare_repair("r").await;
    broker.run("dlq redrive r --offset 1").await.ok();
    broker.described("r", |found| found.counts.done == 2).await;
    broker.confirm_repair(replay).await;
    broker.replay_reaches(replay, ReplayState::Done).await;
    broker.run("dlq redrive r").await.ok();
    produce(&broker, "0", &["3 count a"]).await;
    assert_eq!(state(&broker).await, "in/0  a  4\n");
    assert_eq!(broker.values("out").await.len(), 3);
    assert_eq!(broker.corrected("out").await, ["a 1", "a 2", "a 3", "a 4"]);
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn a_record_whose_redrive_is_pending_is_left_to_its_lane() {
    let broker = start().await;
    deploy(&broker, "--config step=10 --config max=10").await;
    produce(&broker, "0", &["0 count a", "1 count a"]).await;
    deploy(&broker, "--config step=1").await;
    broker.run("module pause r").await.ok();
    broker.run("dlq redrive r").await.ok();
    assert_eq!(skipped(broker.incomplete_repair(ALL).await), [(SkipReason::Unsettled, 1)]);
    broker.run("module resume r").await.ok();
    broker.described("r", |found| found.counts.done == 2).await;
    assert_eq!(broker.corrected("out").await, ["a 1", "a 2"]);
}

#[tokio::test]
async fn duplicates_stay_excluded_and_a_redriven_record_counts_once_as_edited() {
    let broker = start().await;
    deploy(&broker, "--idempotency header:id").await;
    for (id, value) in [("id=1", "0 count a"), ("id=1", "1 count a"), ("id=2", "2 count a reject")]
    {
        broker.logmill(&["produce", "in", value, "--partition", "0", "--header", id]).await.ok();
    }
    broker.settled("r").await;
    edit(&broker, 0, "2 count b").await;
    broker.run("dlq redrive r").await.ok();
    broker.settled("r").await;
    deploy(&broker, "--config step=1").await;
    broker.repair(ALL).await;
    assert_eq!(state(&broker).await, "in/0  a  1\nin/0  b  1\n");
}

#[tokio::test]
async fn a_record_that_awaits_a_retry_during_a_repair_counts_once() {
    let broker = start().await;
    produce(&broker, "0", &["0 count a"]).await;
    deploy(&broker, "--config step=x --max-attempts 10000 --backoff fixed:50ms").await;
    broker.logmill(&["produce", "in", "1 count a", "--partition", "0"]).await.ok();
    broker.described("r", |found| found.lanes[0].parked == 1).await;
    // The pause keeps the record parked until the state is replaced.
    broker.deploy("r", World::Consumer, &guest("stateful").await, "--config step=1 --paused").await;
    assert_eq!(skipped(broker.incomplete_repair(ALL).await), [(SkipReason::Unsettled, 1)]);
    assert_eq!(broker.describe("r").await.lanes[0].parked, 1);
    assert_eq!(state(&broker).await, "in/0  a  1\n");

    broker.run("module resume r").await.ok();
    produce(&broker, "0", &["2 count a"]).await;
    assert_eq!(state(&broker).await, "in/0  a  3\n");
    broker.assert_needs_no_repair("r").await;
    for from in ["earliest", "1", "2"] {
        broker.run(&format!("replay r --partition 0 --from {from}")).await.ok();
    }
}

#[tokio::test]
async fn a_new_failure_stops_a_repair_unless_it_is_accepted() {
    let broker = start().await;
    produce(&broker, "0", &["0 count a", "1 count a", "2 count a", "3 count b"]).await;
    deploy(&broker, "--config step=x").await;
    assert_stops(&broker, ALL, 2, "in/0@0").await;
    deploy(&broker, "--config step=10 --config max=10").await;
    assert_stops(&broker, ALL, 2, "--accept new-failures").await;

    let summary = broker.repair("r --from earliest --accept new-failures").await;
    assert_eq!(summary.counts.new_failures, 2);
    assert!(summary.first_failure.unwrap().contains("over the maximum"));
    assert_eq!(state(&broker).await, "in/0  a  10\nin/0  b  10\n");
    assert_eq!(broker.corrections("out").await, ["retract a 20", "retract a 30"]);
    assert_eq!(broker.values("r.dlq").await, ["1 count a", "2 count a"]);
    assert_eq!(broker.describe("r").await.open_dead_letters, 2);
    broker.assert_needs_no_repair("r").await;

    deploy(&broker, "--config step=10 --config max=99").await;
    assert_eq!(broker.repair(ALL).await.counts.dead_letters_closed, 2);
    assert_eq!(broker.corrections("out").await[2..], ["add a 20", "add a 30"]);
    assert_eq!(broker.describe("r").await.open_dead_letters, 0);
}

#[tokio::test]
async fn a_record_that_still_fails_shows_its_current_reason() {
    let broker = start().await;
    produce(&broker, "0", &["0 count a"]).await;
    deploy(&broker, "--config step=x").await;
    produce(&broker, "0", &["1 count a"]).await;
    deploy(&broker, "--config step=1 --config max=1").await;

    let repaired = broker.run("replay r --from earliest --apply --yes").await.ok();
    let line = "still failing: 1, such as in/0@1: rejected: over the maximum";
    assert!(repaired.stdout.contains(line), "{repaired}");
    assert!(broker.run("dlq show r").await.ok().stdout.contains("over the maximum"));
    assert_eq!(broker.describe("r").await.open_dead_letters, 1);
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn the_retry_of_live_traffic_does_not_make_a_repair_incomplete() {
    let broker = start().await;
    produce(&broker, "0", &["0 count a"]).await;
    deploy(&broker, "--config step=1").await;
    broker.logmill(&["produce", "in", "1 wait 3600000", "--partition", "0"]).await.ok();
    broker.described("r", |found| found.lanes[0].parked == 1).await;
    assert_eq!(skipped(broker.repair(ALL).await), [(SkipReason::Unsettled, 1)]);
}

#[tokio::test]
async fn a_new_failure_after_the_preview_stops_a_repair() {
    let broker = start().await;
    produce(&broker, "0", &["0 count a"]).await;
    deploy(&broker, "--config step=20 --config max=30").await;
    let replay = broker.prepare_repair("r").await;
    produce(&broker, "0", &["1 count a"]).await;
    broker.confirm_repair(replay).await;
    let failed = broker.replay_reaches(replay, ReplayState::Failed).await;
    assert!(failed.reason.unwrap().contains("--accept new-failures"));
    produce(&broker, "0", &["2 get a"]).await;
    assert_eq!(broker.corrected("out").await, ["a 10", "a 30", "a 30"]);
}

#[tokio::test]
async fn a_purge_or_an_edit_is_not_undone_when_its_dead_letter_is_gone() {
    let broker = Broker::start_with(PROGRAM, small_files()).await;
    deploy(&broker, &format!("{FIRST} --config step=x")).await;
    produce(&broker, "0", &["0 count a"]).await;
    edit(&broker, 0, "0 count edited").await;
    deploy(&broker, "--config step=1").await;
    broker.repair(ALL).await;
    deploy(&broker, "--config step=x").await;
    produce(&broker, "0", &["1 count purged", "2 count a"]).await;
    broker.run("dlq purge r --offset 2 --yes").await.ok();
    deploy(&broker, "--config step=1").await;
    broker.repair("r --from 1").await;

    let broker = half_an_hour_later(broker).await;
    broker.run("topic alter r.dlq --retention-time 15m --yes").await.ok();
    broker.starts_at("r.dlq", 4).await;
    assert_stops(&broker, ALL, 1, "the earliest possible start").await;
    assert_eq!(skipped(broker.repair("r --from 1").await), [(SkipReason::Removed, 1)]);
    assert_eq!(broker.corrected("out").await, ["a 1", "edited 1"]);
}
