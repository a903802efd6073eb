//! A repair does not act in the past. It leaves such failures to a redrive, and names whatever stays wrong.

use logmill_client::{ReplayId, ReplayState, World};
use logmill_tests::{Broker, guest, until};
use logmill_wire::RepairCounts;

use super::{ALL, deploy, half_an_hour_later, produce, start, state};
use crate::PROGRAM;

/// A deployment in which the first of two records has failed, and that has been fixed since.
async fn with_failed_order() -> Broker {
    let broker = start().await;
    deploy(&broker, "--config step=x").await;
    produce(&broker, "0", &["0 count a"]).await;
    deploy(&broker, "--config step=10").await;
    produce(&broker, "0", &["1 count a"]).await;
    deploy(&broker, "--config step=1").await;
    broker
}

#[tokio::test]
async fn a_failed_record_whose_output_feeds_a_queue_stays_a_dead_letter() {
    let broker = with_failed_order().await;
    broker.run("queue create shipping --on out").await.ok();
    let repaired = broker.run("replay r --from earliest --apply --yes").await;
    assert_eq!(repaired.code, Some(4), "{repaired}");
    for line in [
        "because readers would miss their outputs: 1",
        "queue shipping does not get the corrections of out",
    ] {
        assert!(repaired.stdout.contains(line), "{repaired}");
    }
    broker.replay_reaches(ReplayId(1), ReplayState::Incomplete).await;
    assert_eq!(state(&broker).await, "in/0  a  1\n");
    broker.assert_stays_incomplete("r").await;
    broker.run("replay r --from earliest").await.ok();

    broker.run("dlq redrive r").await.ok();
    broker.described("r", |found| found.counts.done == 2).await;
    assert_eq!(broker.values("out").await, ["a 10", "a 2"]);
    // The record stays at its redrive.
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn a_reader_behind_later_stages_counts_and_corrections_can_be_accepted_instead() {
    let broker = with_failed_order().await;
    let flags = "--on out --out last --from latest";
    broker.deploy("next", World::Consumer, &guest("stateful").await, flags).await;
    assert_eq!(broker.preview_repair(ALL).await.remaining.withheld_for_readers, 0);
    broker.run("queue create shipping --on last").await.ok();
    assert_eq!(broker.preview_repair(ALL).await.remaining.withheld_for_readers, 1);

    let summary = broker.repair("r --from earliest --accept missed-outputs").await;
    assert_eq!(summary.counts.dead_letters_closed, 1);
    assert_eq!(broker.corrected("out").await, ["a 1", "a 2"]);
}

#[tokio::test]
async fn a_later_stage_is_repaired_if_it_reads_an_output_that_the_fix_has_removed() {
    let broker = with_failed_order().await;
    let flags = "--on out --out last --from earliest";
    broker.deploy("next", World::Consumer, &guest("stateful").await, flags).await;
    deploy(&broker, "--out other --yes").await;
    let summary = broker.repair(ALL).await;
    assert!(broker.corrected("last").await.is_empty());
    assert_eq!(summary.readers.first().unwrap().name.as_deref(), Some("next"));
}

#[tokio::test]
async fn a_repair_fails_without_effect_if_a_queue_is_added_after_its_preview() {
    let broker = with_failed_order().await;
    let replay = broker.prepare_repair("r").await;
    broker.run("queue create shipping --on out").await.ok();
    broker.confirm_repair(replay).await;
    broker.replay_reaches(replay, ReplayState::Failed).await;
    assert_eq!(broker.describe("r").await.open_dead_letters, 1);
}

#[tokio::test]
async fn a_failed_record_whose_timer_would_have_fed_a_queue_needs_consent() {
    let module = guest("stream").await;
    let broker = Broker::start(PROGRAM).await;
    broker.deploy("r", World::Consumer, &module, "--on in --out out").await;
    broker.run("queue create shipping --on out").await.ok();
    let order = "old reject; timer t processing +1000 say ship";
    broker.logmill(&["produce", "in", order, "--key", "ada"]).await.ok();
    broker.settled("r").await;
    let broker = half_an_hour_later(broker).await;
    broker.run("produce in nothing --key bob").await.ok();
    broker.settled("r").await;

    broker.deploy("r", World::Consumer, &module, "--config fixed=1").await;
    let repair = format!("replay {ALL} --apply --yes");
    broker.run(&repair).await.rejected(2, "--accept missed-outputs");
    broker.run("dlq redrive r").await.ok();
    until("the order is shipped", async || broker.values("out").await.pop()).await;
}

#[tokio::test]
async fn a_record_that_has_succeeded_in_a_retry_stays_at_that_attempt_with_its_random_numbers() {
    let module = guest("stream").await;
    let broker = Broker::start(PROGRAM).await;
    let flags = "--on in --out out --max-attempts 2 --backoff fixed:1ms";
    broker.deploy("r", World::Consumer, &module, flags).await;
    broker.logmill(&["produce", "in", "old fail 1; random; clock", "--key", "k"]).await.ok();
    broker.described("r", |found| found.counts.done == 1).await;
    broker.deploy("r", World::Consumer, &module, "--config fixed=1").await;
    assert_eq!(broker.repair(ALL).await.counts, RepairCounts::default());
}

#[tokio::test]
async fn a_redriven_record_draws_the_same_random_numbers_at_its_original_position() {
    let module = guest("stream").await;
    let broker = Broker::start(PROGRAM).await;
    broker
        .deploy(
            "r",
            World::Consumer,
            &module,
            "--on in --out out --max-attempts 2 --backoff fixed:1ms",
        )
        .await;
    broker.logmill(&["produce", "in", "old reject; new fail 1; random", "--key", "k"]).await.ok();
    broker.settled("r").await;
    broker.deploy("r", World::Consumer, &module, "--config fixed=1").await;
    broker.run("dlq redrive r").await.ok();
    broker.described("r", |found| found.counts.done == 1).await;
    // Only the place of its output changes.
    assert_eq!(
        broker.repair(ALL).await.counts,
        RepairCounts { outputs_moved: 1, ..RepairCounts::default() }
    );
    broker.assert_needs_no_repair("r").await;
}
