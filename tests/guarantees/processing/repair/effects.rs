//! Which outputs and requests a repair sends, and which it only reports as corrections.

use logmill_client::World;
use logmill_model::Correction;
use logmill_tests::{Broker, guest, read_all};
use logmill_wire::RepairCounts;

use super::{ALL, ALL_EMITTING, assert_stops, deploy, produce, start};
use crate::PROGRAM;

/// A broker with a wrong output, a dead letter and a correct output, and the fix.
async fn with_faults() -> Broker {
    let broker = start().await;
    deploy(&broker, "--config step=10 --config max=10").await;
    produce(&broker, "0", &["0 count a", "1 count a"]).await;
    broker.run("produce in echo --key b --partition 0").await.ok();
    broker.settled("r").await;
    deploy(&broker, "--config step=1").await;
    broker
}

#[tokio::test]
async fn only_outputs_of_records_without_any_are_emitted_and_only_by_choice() {
    let broker = with_faults().await;
    assert_stops(&broker, ALL, 2, "--no-emit").await;
    let counts = broker.repair(ALL_EMITTING).await.counts;
    assert_eq!((counts.outputs_added, counts.unsent, counts.dead_letters_closed), (2, 1, 1));
    assert_eq!(broker.values("out").await, ["a 10", "echo", "a 2"]);
    assert_eq!(broker.corrections("r").await, ["retract a 10", "add a 1", "emit a 2"]);
    let records = read_all(&broker.client().await, "r.corrections").await;
    let corrections = records.iter().map(|found| Correction::from_record(&found.record).unwrap());
    let routes = corrections.map(|found| format!("{} to {}", found.cause, found.destination));
    assert_eq!(Vec::from_iter(routes), ["in/0@0 to out", "in/0@0 to out", "in/0@1 to out"]);
    assert_eq!(broker.describe("r").await.open_dead_letters, 0);
}

#[tokio::test]
async fn a_compacted_topic_gets_only_corrections() {
    let broker = with_faults().await;
    broker.run("topic alter out --compact --yes").await.ok();
    assert_stops(&broker, ALL_EMITTING, 2, "topic out is compacted").await;
    broker.repair("r --from earliest --no-emit").await;
    assert_eq!(broker.values("out").await, ["a 10", "echo"]);
    assert_eq!(broker.corrections("r").await, ["retract a 10", "add a 1", "add a 2"]);
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn a_second_repair_corrects_the_results_of_the_first() {
    let broker = with_faults().await;
    broker.repair(ALL_EMITTING).await;
    assert_eq!(broker.repair(ALL_EMITTING).await.counts, RepairCounts::default());
    broker.run("replay r --from earliest").await.ok();
    produce(&broker, "0", &["3 count a"]).await;
    deploy(&broker, "--config step=5 --remove-config max").await;
    broker.repair(ALL_EMITTING).await;
    let second = ["retract a 1", "add a 5", "retract a 2", "add a 10", "retract a 3", "add a 15"];
    assert_eq!(broker.corrections("r").await[3..], second);
    assert_eq!(broker.values("out").await.len(), 4);
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn a_retraction_says_that_its_content_is_gone() {
    let broker = with_faults().await;
    broker.run("topic alter out --retention-time 1ms --yes").await.ok();
    broker.starts_at("out", 2).await;
    assert_eq!(broker.repair("r --from earliest --no-emit").await.counts.without_content, 1);
    assert_eq!(broker.corrections("r").await, ["retract ?", "add a 1", "add a 2"]);
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn a_delayed_output_is_corrected_only_if_it_differs() {
    let module = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.deploy("r", World::Consumer, &module, "--on in --out out").await;
    broker.produce("in", &["0 later 3600000"]).await;
    broker.settled("r").await;
    broker.assert_needs_no_repair("r").await;
    broker.deploy("r", World::Consumer, &module, "--config tag=x").await;
    broker.repair(ALL).await;
    assert_eq!(broker.corrections("r").await, ["retract 0 later 3600000", "add 0 later 3600000 x"]);
    broker.assert_needs_no_repair("r").await;
}
