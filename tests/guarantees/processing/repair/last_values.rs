//! A compacted output gets the right last value of each key, so its readers need no corrections.

use std::collections::BTreeMap;

use logmill_client::World;
use logmill_tests::{Broker, Cluster, ObjectStore, guest, read_all, text, until};

use super::{ALL, FIRST, assert_stops, deploy, produce, start};
use crate::PROGRAM;

/// What a reader of `out` ends up with: the last value of each key that has one, in the order of the keys.
async fn last_values(broker: &Broker) -> Vec<String> {
    let mut values = BTreeMap::new();
    for consumed in read_all(&broker.client().await, "out").await {
        let value = consumed.record.value.is_some().then(|| text(&consumed.record).to_owned());
        values.insert(consumed.record.key, value);
    }
    values.into_values().flatten().collect()
}

/// A deployment with a compacted output, in which Ada's first record has failed and her second has counted 10.
async fn with_failed_payment() -> Broker {
    let broker = start().await;
    broker.run("topic alter out --compact --yes").await.ok();
    deploy(&broker, "--config step=x").await;
    produce(&broker, "0", &["0 count ada"]).await;
    deploy(&broker, "--config step=10").await;
    produce(&broker, "0", &["1 count ada", "2 count bob"]).await;
    broker
}

#[tokio::test]
async fn only_the_keys_that_differ_get_their_last_value() {
    let broker = with_failed_payment().await;
    assert_eq!(broker.repair(ALL).await.counts.last_values, 1);
    assert_eq!(broker.values("out").await.len(), 3);
    assert_eq!(last_values(&broker).await, ["ada 20", "bob 10"]);
    assert!(broker.corrections("out").await.is_empty());
    broker.assert_needs_no_repair("r").await;

    // A later repair replaces what the first has written.
    deploy(&broker, "--config step=1").await;
    broker.repair(ALL).await;
    produce(&broker, "0", &["3 count bob"]).await;
    assert_eq!(last_values(&broker).await, ["ada 2", "bob 2"]);
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn a_redriven_record_that_moves_back_does_not_provide_the_last_value() {
    let broker = with_failed_payment().await;
    broker.run("dlq redrive r").await.ok();
    broker.described("r", |found| found.counts.done == 3).await;
    deploy(&broker, "--config step=1").await;
    broker.repair(ALL).await;
    assert_eq!(last_values(&broker).await, ["ada 2", "bob 1"]);
}

#[tokio::test]
async fn the_record_of_another_writer_is_never_replaced() {
    let broker = with_failed_payment().await;
    broker.run("produce out erased --key ada").await.ok();
    assert_eq!(broker.repair(ALL).await.remaining.overwritten_keys, 1);
    assert_eq!(last_values(&broker).await, ["erased", "bob 10"]);
}

#[tokio::test]
async fn a_key_without_outputs_is_deleted_only_by_a_repair_from_the_beginning() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create out --compact").await.ok();
    deploy(&broker, &format!("{FIRST} --config step=10")).await;
    produce(&broker, "0", &["0 count ada"]).await;
    produce(&broker, "0", &["1 count bob"]).await;
    deploy(&broker, "--config step=x").await;

    let summary = broker.incomplete_repair("r --from 1 --accept new-failures").await;
    assert_eq!(summary.remaining.unresolved_keys, 1);
    assert_eq!(last_values(&broker).await, ["ada 10", "bob 10"]);
    broker.repair("r --from earliest --accept new-failures").await;
    assert!(last_values(&broker).await.is_empty());
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn a_reader_that_acts_on_new_last_values_needs_consent() {
    let broker = with_failed_payment().await;
    broker.run("queue create mail --on out").await.ok();
    assert_stops(
        &broker,
        ALL,
        2,
        "new records for queue mail; to repair anyway, pass --accept new-last-values",
    )
    .await;
    broker.repair("r --from earliest --accept new-last-values").await;
    assert_eq!(last_values(&broker).await, ["ada 20", "bob 10"]);
}

#[tokio::test]
async fn a_repair_is_rejected_if_the_last_value_is_uncertain() {
    let broker = with_failed_payment().await;
    produce(&broker, "1", &["0 count ada"]).await;
    assert_stops(&broker, ALL, 1, "several lanes or deployments write it").await;

    let module = guest("scripted").await;
    broker.run("topic create kept --compact").await.ok();
    broker.deploy("m", World::Consumer, &module, "--on more --out kept").await;
    broker.logmill(&["produce", "more", "0 done", "--key", "k"]).await.ok();
    broker.settled("m").await;
    broker.deploy("m", World::Consumer, &module, "--config tag=x").await;
    broker
        .run("replay m --from earliest --to 1 --apply --yes")
        .await
        .rejected(1, "--to cannot be used");
    // A dedupe window would drop new last values, but a compacted topic cannot have one.
    broker.run("topic alter kept --dedupe-window 1h --yes").await.rejected(1, "compact");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_values_are_repaired_in_any_shard() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 2).await;
    let broker = &cluster.brokers[&0];
    broker.create_topic("in", 2).await;
    broker.run("topic create out --compact --partitions 1").await.ok();
    let module = guest("scripted").await;
    broker.deploy("r", World::Consumer, &module, "--on in --out out --from earliest").await;
    for (partition, key) in [("0", "ada"), ("1", "bob")] {
        for value in ["1 done", "2 reject"] {
            broker
                .logmill(&["produce", "in", value, "--key", key, "--partition", partition])
                .await
                .ok();
        }
    }
    until("both lanes have failed", async || {
        (broker.describe("r").await.open_dead_letters == 2).then_some(())
    })
    .await;

    broker.deploy("r", World::Consumer, &module, "--config fixed=1").await;
    assert_eq!(broker.repair(ALL).await.counts.last_values, 2);
    until("the last values are forwarded", async || {
        (last_values(broker).await == ["2 reject"; 2]).then_some(())
    })
    .await;
    broker.assert_needs_no_repair("r").await;
}
