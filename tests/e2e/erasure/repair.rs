//! Other keys can be repaired across an erasure, and no repair brings the erased key back.

use logmill_client::Client;
use logmill_tests::{Broker, Receiver, Reply, record, until};
use logmill_wire::{ErasureId, ReplayState};

use super::planted::{deploy_script, send};
use crate::PROGRAM;

/// A script that counts each record twice, unless the module is fixed.
const BUGGY: &str = "old count n; count n";

/// Starts a broker whose module `s` has counted two records of `ada` and of `bob` twice each, and
/// is fixed now.
async fn start() -> (Broker, Client) {
    let broker = Broker::start(PROGRAM).await;
    let client = broker.client().await;
    broker.run("topic create rows --compact").await.ok();
    send(&client, "rows", [record("ada", "elm-street")]).await;
    let flags =
        "--on in --table rows --out out --from earliest --event-time create-time --grace 0s";
    deploy_script(&broker, "s", flags).await;

    send(&client, "in", ["ada", "bob", "ada", "bob"].map(|key| record(key, BUGGY))).await;
    send(&client, "in", [record("bob", "lookup rows ada")]).await;
    broker.settled("s").await;
    deploy_script(&broker, "s", "--config fixed=1").await;
    (broker, client)
}

async fn count_of(broker: &Broker, key: &str) -> Vec<String> {
    let entries = broker.admin().await.state("s".parse().unwrap(), key).await.unwrap();
    entries.iter().map(|entry| String::from_utf8_lossy(&entry.value).into_owned()).collect()
}

#[tokio::test]
async fn a_repair_across_an_erasure_corrects_only_the_other_keys() {
    let (broker, client) = start().await;
    broker.run("erase ada --topic * --yes").await.ok();
    send(&client, "in", [record("bob", "lookup rows ada"), record("ada", BUGGY)]).await;
    broker.settled("s").await;

    broker.repair("s --from earliest").await;
    assert_eq!([count_of(&broker, "ada").await, count_of(&broker, "bob").await], [["1"], ["2"]]);
    // What `bob` has copied from the erased row is data under another key.
    let expected = ["ada n=1", "bob ada=-", "bob ada=elm-street", "bob n=1", "bob n=2"];
    assert_eq!(broker.corrected("out").await, expected);
    let corrections = broker.corrections("out").await;
    assert!(corrections.iter().all(|correction| !correction.contains("ada")), "{corrections:?}");
    broker.assert_needs_no_repair("s").await;
}

#[tokio::test]
async fn a_repair_is_incomplete_if_a_later_stage_has_read_the_wrong_outputs_of_an_erased_key() {
    let (broker, _client) = start().await;
    deploy_script(
        &broker,
        "totals",
        "--on out --from earliest --event-time create-time --grace 0s",
    )
    .await;
    broker.settled("totals").await;
    broker.run("erase ada --topic * --yes").await.ok();

    let repair = broker.run("replay s --from earliest --apply --yes").await;
    assert_eq!(repair.code, Some(4), "{repair}");
    assert!(repair.stdout.contains("because their keys are erased: 2"), "{repair}");
    assert_eq!(count_of(&broker, "bob").await, ["2"]);
}

/// Starts a pipeline in which `ada` was erased after the repair of the first stage `s`, but before
/// that of the second stage `totals`.
async fn erase_between_two_stages() -> Broker {
    let broker = Broker::start(PROGRAM).await;
    let client = broker.client().await;
    deploy_script(&broker, "s", "--on in --out out --from earliest").await;
    deploy_script(&broker, "totals", "--on out --out end --from earliest").await;
    // The second stage derives an output under another key from the wrong output of the first.
    send(&client, "in", [record("ada", "old forward ada forward total wrong")]).await;
    broker.settled("s").await;
    broker.settled("totals").await;
    deploy_script(&broker, "s", "--config fixed=1").await;

    broker.run("module pause totals").await.ok();
    let interrupted = broker.run("replay s --from earliest --apply --yes").await;
    assert_eq!(interrupted.code, Some(4), "{interrupted}");
    broker.run("module resume totals").await.ok();
    broker.run("erase ada --topic * --yes").await.ok();
    broker
}

/// Shortens the state history of all affected `modules`, and removes the records of the first erasure.
async fn remove_erased(broker: &Broker, modules: &[&str]) {
    for module in modules {
        deploy_script(broker, module, "--state-history 1s --yes").await;
    }
    let admin = broker.admin().await;
    until("the state history has passed", async || {
        admin.erasure(ErasureId(1)).await.unwrap().waiting.is_none().then_some(())
    })
    .await;
    broker.run("clean").await.ok();
}

#[tokio::test]
async fn a_later_stage_is_incomplete_if_it_lacks_the_corrections_of_an_erased_key() {
    let broker = erase_between_two_stages().await;

    let repair = broker.run("replay s --from earliest --apply --yes").await;
    assert_eq!(broker.values("end").await, ["wrong"]);
    assert_eq!(repair.code, Some(4), "{repair}");
    assert!(repair.stdout.contains("because their keys are erased: 1"), "{repair}");
}

#[tokio::test]
async fn a_later_stage_is_not_repaired_if_an_erasure_has_removed_corrections_that_it_lacks() {
    let broker = erase_between_two_stages().await;
    remove_erased(&broker, &["s", "totals"]).await;

    let pipeline = "replay s --from latest --apply --yes";
    let repair = broker.run(pipeline).await;
    assert_eq!(repair.code, Some(4), "{repair}");
    assert!(repair.stdout.contains("an erasure has removed corrections of out"), "{repair}");

    broker.run("replay totals --from latest --apply --accept skipped-corrections --yes").await.ok();
    broker.run(pipeline).await.ok();
}

#[tokio::test]
async fn a_repair_that_has_fetched_responses_stays_complete_after_an_erasure() {
    let receiver = Receiver::start(|_, _| Reply::Status(200, "", "7".to_owned())).await;
    let broker = Broker::start(PROGRAM).await;
    let client = broker.client().await;
    let access = receiver.grants();
    deploy_script(&broker, "s", &format!("--on in --out out --from earliest {access}")).await;
    deploy_script(&broker, "totals", "--on out --from earliest").await;
    let script = format!("new fetch {}", receiver.url("/rate"));
    send(&client, "in", ["ada", "bob"].map(|key| record(key, script.as_str()))).await;
    broker.settled("s").await;
    deploy_script(&broker, "s", "--config fixed=1").await;

    let repair = "replay s --from earliest --apply --refetch --yes";
    broker.run(repair).await.ok();
    broker.run("erase ada --topic * --yes").await.ok();
    broker.run(repair).await.ok();
    assert_eq!(broker.corrected("out").await, ["bob 7"]);
    assert_eq!(receiver.received(2).await.len(), 2);
}

#[tokio::test]
async fn a_repair_that_was_previewed_before_the_erasure_does_not_bring_the_key_back() {
    let (broker, _client) = start().await;
    let repair = broker.prepare_repair("s").await;
    broker.run("erase ada --topic * --yes").await.ok();

    broker.replay_reaches(repair, ReplayState::Ready).await;
    broker.confirm_repair(repair).await;
    broker.replay_reaches(repair, ReplayState::Done).await;
    assert_eq!(count_of(&broker, "ada").await, [""; 0]);
    assert_eq!(broker.corrected("out").await, ["bob ada=elm-street", "bob n=1", "bob n=2"]);
}

#[tokio::test]
async fn only_an_administrator_may_replay_erased_records_and_nobody_once_they_are_removed() {
    let (broker, _client) = start().await;
    let developer =
        broker.with_token("developer", "--allow deploy --allow consume --allow read-state").await;
    let earlier = developer.prepare_repair("s").await;
    broker.run("erase ada --topic * --yes").await.ok();
    broker.replay_reaches(earlier, ReplayState::Failed).await;
    developer.run("replay s --from earliest").await.rejected(1, "needs the right `admin`");

    remove_erased(&broker, &["s"]).await;
    let repair = broker.run("replay s --from earliest --apply --yes").await;
    assert_eq!(repair.code, Some(1), "{repair}");
    assert_eq!(count_of(&broker, "bob").await, ["4"]);
}
