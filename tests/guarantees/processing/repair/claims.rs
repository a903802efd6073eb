//! Each idempotency key takes effect once, whether in a lane or in a repair.

use logmill_client::{ReplayState, World};
use logmill_tests::{Broker, guest};

use super::{ALL, HOUR_MS, half_an_hour_later, later, state};
use crate::PROGRAM;

/// Produces values, each with its partition and idempotency key.
async fn produce_keyed(broker: &Broker, records: &[(&str, &str, &str)]) {
    for (value, partition, key) in records {
        let header = format!("id={key}");
        broker
            .logmill(&["produce", "in", value, "--partition", partition, "--header", &header])
            .await
            .ok();
        broker.settled("r").await;
    }
}

/// A broker whose version rejects some records, and that has handled these.
async fn faulty_after(records: &[(&str, &str, &str)]) -> Broker {
    let module = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 2).await;
    let flags =
        "--on in --out out --idempotency header:id --idempotency-window 10m --max-attempts 1";
    broker.deploy("r", World::Consumer, &module, flags).await;
    produce_keyed(&broker, records).await;
    broker
}

async fn deploy_fix(broker: &Broker) {
    broker.deploy("r", World::Consumer, &guest("scripted").await, "--config fixed=1").await;
}

/// A broker that has handled these records, and then got a version that rejects none.
async fn fixed_after(records: &[(&str, &str, &str)]) -> Broker {
    let broker = faulty_after(records).await;
    deploy_fix(&broker).await;
    broker
}

#[tokio::test]
async fn a_failed_record_is_a_duplicate_of_a_later_one_in_any_lane() {
    let failed = [("0 reject", "0", "a"), ("1 reject", "0", "b"), ("2 invalid", "1", "a")];
    let broker =
        fixed_after(&[&failed[..], &[("3 done", "0", "a"), ("4 done", "1", "b")]].concat()).await;
    let counts = broker.repair(ALL).await.counts;
    assert_eq!((counts.dead_letters_closed, counts.claims, counts.outputs_added), (3, 0, 0));
    assert_eq!(broker.corrected("out").await, ["3 done", "4 done"]);
    assert_eq!(broker.describe("r").await.open_dead_letters, 0);
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn one_of_two_failed_records_claims_their_key_durably() {
    let broker = fixed_after(&[("0 reject", "0", "a"), ("0 reject", "1", "a")]).await;
    let counts = broker.repair(ALL).await.counts;
    assert_eq!((counts.dead_letters_closed, counts.claims), (2, 1));
    produce_keyed(&broker, &[("1 done", "0", "a")]).await;
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    produce_keyed(&broker, &[("2 done", "1", "a")]).await;
    assert_eq!(broker.corrected("out").await, ["0 reject"]);
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn the_window_counts_from_the_original_time_of_a_failed_record() {
    let records = [
        ("0 reject", "0", "a"),
        ("1 done", "1", "a"),
        ("2 reject", "0", "b"),
        ("3 reject", "0", "c"),
    ];
    let broker = half_an_hour_later(fixed_after(&records).await).await;
    produce_keyed(&broker, &[("4 done", "1", "b")]).await;
    let summary = broker.incomplete_repair(ALL).await;
    assert_eq!((summary.counts.dead_letters_closed, summary.remaining.probable_duplicates), (2, 1));
    // The repair's claim of `c` has expired.
    produce_keyed(&broker, &[("5 done", "0", "b"), ("6 done", "0", "c")]).await;
    assert_eq!(broker.corrected("out").await, ["1 done", "3 reject", "4 done", "6 done"]);
    broker.assert_stays_incomplete("r").await;
}

#[tokio::test]
async fn a_failed_payment_that_is_sent_again_after_the_window_counts_once() {
    let broker = later(fixed_after(&[("0 reject", "0", "a")]).await, 48 * HOUR_MS).await;
    produce_keyed(&broker, &[("1 done", "1", "a")]).await;
    // Both claims have left the window, so only the decisions have them.
    let broker = later(broker, 24 * HOUR_MS).await;
    assert_eq!(broker.incomplete_repair(ALL).await.remaining.probable_duplicates, 1);
    assert_eq!(broker.corrected("out").await, ["1 done"]);

    let plain = broker.run("dlq redrive r").await.ok();
    assert!(plain.stdout.contains("--accept probable-duplicates"), "{plain}");
    assert_eq!(broker.describe("r").await.open_dead_letters, 1);
    broker.run("dlq redrive r --accept probable-duplicates").await.ok();
    broker.described("r", |found| found.counts.done == 2).await;
}

#[tokio::test]
async fn a_payment_that_is_sent_again_after_the_preview_and_after_the_window_counts_once() {
    let broker = half_an_hour_later(fixed_after(&[("0 reject", "0", "a")]).await).await;
    let replay = broker.prepare_repair("r").await;
    produce_keyed(&broker, &[("1 done", "1", "a")]).await;
    broker.confirm_repair(replay).await;
    broker.replay_reaches(replay, ReplayState::Incomplete).await;
    assert_eq!(broker.corrected("out").await, ["1 done"]);
}

#[tokio::test]
async fn a_payment_that_has_failed_twice_with_more_than_the_window_between_counts_once() {
    let broker = later(faulty_after(&[("0 reject", "0", "a")]).await, 48 * HOUR_MS).await;
    produce_keyed(&broker, &[("1 reject", "0", "a")]).await;
    deploy_fix(&broker).await;
    let summary = broker.incomplete_repair(ALL).await;
    assert_eq!((summary.counts.dead_letters_closed, summary.remaining.probable_duplicates), (1, 1));
    assert_eq!(broker.corrected("out").await, ["0 reject"]);
    broker.assert_stays_incomplete("r").await;
}

#[tokio::test]
async fn a_failure_that_stands_becomes_a_probable_duplicate_if_it_is_sent_again_after_the_preview()
{
    let broker =
        fixed_after(&[("0 reject", "0", "a"), ("1 reject", "0", "b"), ("2 done", "0", "b")]).await;
    let broker = half_an_hour_later(broker).await;
    broker.run("queue create shipping --on out").await.ok();
    let replay = broker.prepare_repair("r").await;
    produce_keyed(&broker, &[("3 done", "1", "a")]).await;
    broker.confirm_repair(replay).await;
    broker.replay_reaches(replay, ReplayState::Incomplete).await;

    let plain = broker.run("dlq redrive r").await.ok();
    assert!(plain.stdout.contains("--accept probable-duplicates"), "{plain}");
}

#[tokio::test]
async fn a_record_whose_redrive_was_a_duplicate_never_takes_effect() {
    let broker = fixed_after(&[("0 reject", "0", "a"), ("1 reject", "0", "a")]).await;
    let broker = half_an_hour_later(broker).await;
    broker.run("queue create shipping --on out").await.ok();
    broker.run("dlq redrive r --accept probable-duplicates").await.ok();
    broker.described("r", |found| found.counts.duplicates == 1).await;
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn a_key_that_a_lane_claims_after_the_preview_takes_effect_once() {
    let broker = fixed_after(&[("0 reject", "0", "a"), ("1 reject", "0", "b")]).await;
    let replay = broker.prepare_repair("r").await;
    produce_keyed(&broker, &[("2 done", "1", "a")]).await;
    broker.confirm_repair(replay).await;
    broker.replay_reaches(replay, ReplayState::Done).await;
    assert_eq!(broker.corrected("out").await, ["1 reject", "2 done"]);
    assert_eq!(broker.corrections("out").await, ["add 1 reject"]);
    assert_eq!(broker.describe("r").await.open_dead_letters, 0);
}

/// Deploys a module that drops a record if its idempotency key is claimed, and else counts its key.
async fn deploy_claiming(broker: &Broker, flags: &str) {
    let config = "--config tag=t --config state=1 --config claims=1";
    let flags = format!("--on in --out out {config} {flags}");
    broker.deploy("r", World::Consumer, &guest("simulated").await, &flags).await;
    // The topic stores each record, since their record keys differ.
    broker.run("topic alter in --dedupe-scope key").await.ok();
    broker.settled("r").await;
}

/// Produces a record that always has the same idempotency key.
async fn produce_claiming(broker: &Broker, key: &str, value: &str) {
    let args = ["produce", "in", value, "--key", key, "--header", "idempotency-key=1"];
    broker.logmill(&args).await.ok();
    broker.settled("r").await;
}

/// Lets the claim expire, and produces a record that takes it again.
async fn outlast_claim(broker: Broker) -> Broker {
    let broker = half_an_hour_later(broker).await;
    produce_claiming(&broker, "later", "r pass").await;
    assert!(state(&broker).await.contains("later"));
    broker
}

#[tokio::test]
async fn a_claim_that_was_forgotten_drops_no_record() {
    let broker = Broker::start(PROGRAM).await;
    deploy_claiming(&broker, "").await;
    produce_claiming(&broker, "a", "r pass").await;
    broker.run("module reset r --to latest --forget-claims --yes").await.ok();
    produce_claiming(&broker, "b", "r pass").await;
    broker.assert_needs_no_repair("r").await;
    let replay = broker.run("replay r --from earliest").await.ok();
    assert!(replay.stdout.contains("; 0 differences"), "{replay}");
}

#[tokio::test]
async fn a_claim_expires_with_the_window_of_its_time() {
    let broker = Broker::start(PROGRAM).await;
    deploy_claiming(&broker, "--idempotency-window 10m").await;
    produce_claiming(&broker, "a", "r pass").await;
    let broker = outlast_claim(broker).await;
    deploy_claiming(&broker, "--idempotency-window 1h").await;
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn an_expired_claim_from_before_the_history_still_drops_its_duplicates() {
    let broker = Broker::start(PROGRAM).await;
    deploy_claiming(&broker, "--idempotency-window 10m").await;
    produce_claiming(&broker, "a", "r pass").await;
    broker.run("module reset r --to latest --forget-state --yes").await.ok();
    produce_claiming(&broker, "duplicate", "r pass").await;
    let broker = outlast_claim(broker).await;
    broker.assert_needs_no_repair("r").await;
    broker.run("replay r --from 1 --apply --dry-run").await.ok();
}

#[tokio::test]
async fn an_expired_claim_of_a_repair_still_drops_its_duplicates() {
    let broker = Broker::start(PROGRAM).await;
    deploy_claiming(&broker, "--idempotency-window 10m").await;
    produce_claiming(&broker, "a", "r reject").await;
    deploy_claiming(&broker, "--config fixed=1").await;
    broker.repair(ALL).await;
    produce_claiming(&broker, "duplicate", "r pass").await;
    let broker = outlast_claim(broker).await;
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn a_key_that_the_module_claims_is_taken_by_a_later_record_even_once_expired() {
    let broker = Broker::start(PROGRAM).await;
    deploy_claiming(&broker, "--idempotency-window 10m").await;
    produce_claiming(&broker, "failed", "r reject").await;
    produce_claiming(&broker, "resent", "r pass").await;
    let broker = half_an_hour_later(broker).await;
    deploy_claiming(&broker, "--config fixed=1").await;
    let counts = broker.repair(ALL).await.counts;
    assert_eq!((counts.dead_letters_closed, counts.outputs_added), (1, 0));
    assert_eq!(state(&broker).await, "in/0  resent  01\n");
    broker.assert_needs_no_repair("r").await;
}
