//! Which outputs a repair reports as corrections, and which it can still cancel or replace.

use logmill_client::World;
use logmill_tests::{Broker, guest, until};
use logmill_wire::RepairCounts;

use super::{ALL, HOUR_MS, deploy, half_an_hour_later, later, produce, start};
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
async fn missing_and_wrong_outputs_become_corrections() {
    let broker = with_faults().await;
    let counts = broker.repair(ALL).await.counts;
    assert_eq!((counts.outputs_added, counts.dead_letters_closed), (2, 1));
    assert_eq!(broker.values("out").await, ["a 10", "echo"]);
    assert_eq!(broker.corrections("out").await, ["replace a 10 with a 1", "add a 2"]);
    assert_eq!(broker.corrected_in_order("out").await, ["a 1", "a 2", "echo"]);
    assert_eq!(broker.describe("r").await.open_dead_letters, 0);
}

#[tokio::test]
async fn a_second_repair_corrects_the_results_of_the_first() {
    let broker = with_faults().await;
    broker.repair(ALL).await;
    assert_eq!(broker.repair(ALL).await.counts, RepairCounts::default());
    broker.run("replay r --from earliest").await.ok();
    produce(&broker, "0", &["3 count a"]).await;
    deploy(&broker, "--config step=5 --remove-config max").await;
    broker.repair(ALL).await;
    let second = ["replace a 1 with a 5", "replace a 2 with a 10", "replace a 3 with a 15"];
    assert_eq!(broker.corrections("out").await[2..], second);
    assert_eq!(broker.corrected_in_order("out").await, ["a 5", "a 10", "echo", "a 15"]);
    assert_eq!(broker.values("out").await.len(), 3);
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn a_retraction_says_that_its_content_is_gone() {
    let broker = with_faults().await;
    broker.run("topic alter out --retention-time 1ms --on-unprocessed drop --yes").await.ok();
    broker.starts_at("out", 2).await;
    assert_eq!(broker.repair("r --from earliest").await.counts.without_content, 1);
    assert_eq!(broker.corrections("out").await, ["retract ?", "add a 1", "add a 2"]);
    broker.run("consume out --corrected").await.ok();
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn a_pending_delayed_output_is_replaced_and_a_delivered_one_is_corrected() {
    let module = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.deploy("r", World::Consumer, &module, "--on in --out out").await;
    broker.produce("in", &["0 later 3600000", "1 later 1"]).await;
    wait_for_outputs(&broker, 1).await;
    broker.assert_needs_no_repair("r").await;

    // The second repair replaces what the first has scheduled.
    for tag in ["x", "y"] {
        broker.deploy("r", World::Consumer, &module, &format!("--config tag={tag}")).await;
        broker.repair(ALL).await;
        broker.assert_needs_no_repair("r").await;
    }
    let broker = later(broker, 2 * HOUR_MS).await;
    assert_eq!(wait_for_outputs(&broker, 2).await, ["1 later 1", "0 later 3600000 y"]);
    let corrections =
        ["retract 1 later 1", "add 1 later 1 x", "retract 1 later 1 x", "add 1 later 1 y"];
    assert_eq!(broker.corrections("out").await, corrections);
    broker
        .run("consume out --corrected")
        .await
        .rejected(1, "a delayed output that was already due");
}

#[tokio::test]
async fn a_retracted_delayed_output_is_not_delivered_while_the_corrections_wait() {
    let module = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.deploy("r", World::Consumer, &module, "--on in --out out").await;
    broker.produce("in", &["0 done"]).await;
    broker.settled("r").await;
    broker.deploy("r", World::Consumer, &module, "--config tag=x").await;
    broker.repair(ALL).await;
    // Further corrections must wait for room in the topic to which they are copied.
    broker.run("topic create full --retention-bytes 1 --on-full reject").await.ok();
    broker.produce("full", &["a"]).await;
    broker.run("binding create copies --on out.corrections --out full").await.ok();

    broker.produce("in", &["1 later 600000"]).await;
    broker.settled("r").await;
    broker.deploy("r", World::Consumer, &module, "--config tag=y").await;
    let replay = broker.prepare_repair("r").await;
    broker.confirm_repair(replay).await;
    let admin = broker.admin().await;
    until("the corrections wait for room", async || {
        admin.describe_replay(replay, false).await.unwrap().reason
    })
    .await;

    // The wrong output is due now. A later one to another topic shows that the broker has passed it over.
    let broker = half_an_hour_later(broker).await;
    broker.create_topic("marker", 1).await;
    broker.run("produce marker now --delay 1ms").await.ok();
    until("the marker is delivered", async || broker.values("marker").await.pop()).await;
    broker.run("topic alter full --retention-bytes 1MiB").await.ok();
    assert_eq!(wait_for_outputs(&broker, 2).await, ["0 done", "1 later 600000 y"]);
}

async fn wait_for_outputs(broker: &Broker, count: usize) -> Vec<String> {
    until("the delayed outputs are delivered", async || {
        Some(broker.values("out").await).filter(|values| values.len() >= count)
    })
    .await
}
