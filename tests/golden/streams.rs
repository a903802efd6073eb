//! Adds stream modules to the golden data. The guest `stream` documents the scripts.

use logmill_model::World;
use logmill_tests::golden::{produce, produce_timed};
use logmill_tests::{Broker, metric, until};
use serde_json::Value;

use crate::guest;

/// The flags of a broker that writes a checkpoint of `streamer`, and of no other deployment.
pub(crate) const SERVE_FLAGS: [&str; 2] = ["--state-checkpoint-bytes", "8KiB"];

/// Entries, a table, a pending timer on each clock, a dead-lettered timer, a checkpoint with changes
/// after it, claims, a replay and a parked record. Returns a token that may only read this state.
pub(crate) async fn add_stream_module(broker: &Broker) -> String {
    let flags = "--on streamed --out streamed.out --table gates --event-time header:time --grace 1s \
        --backoff fixed:1h";
    broker.deploy("streamer", World::Consumer, &guest("stream").await, flags).await;
    produce(broker, "gates", "rate", &["7"]).await;
    produce(broker, "gates", "broken", &["reject"]).await;
    for (key, time_ms, script) in [
        ("k", 1000, "count n; lookup gates rate; set brief v processing +3600000"),
        ("timeout", 2000, "timer t processing +3600000 say fired"),
        ("window", 3000, "timer t event 60000 say closed"),
        ("broken", 4000, "timer t processing +0 gate broken; say redriven"),
    ] {
        produce_timed(broker, key, time_ms, script).await;
    }
    broker.described("streamer", |streamer| streamer.counts.dead_lettered == 1).await;

    produce_timed(broker, "k", 5000, "fill large 9000").await;
    let is_written =
        async || (metric(broker, "logmill_state_checkpoints_total").await > 0).then_some(());
    until("a checkpoint is written", is_written).await;
    produce_timed(broker, "k", 6000, "delete large; count n").await;
    for _ in 0..2 {
        produce_timed(broker, "claimed", 6000, "claim once; set claimed yes").await;
    }
    broker.settled("streamer").await;

    let replay = broker.run("replay streamer --from earliest").await.ok();
    assert!(replay.stdout.contains("; 0 differences"), "{replay}");
    produce_timed(broker, "parked", 6000, "fail 1; times").await;
    broker
        .described("streamer", |streamer| streamer.lanes.iter().any(|lane| lane.parked == 1))
        .await;
    // The processing time of the other keys passes that of the parked record.
    produce_timed(broker, "claimed", 6000, "claim once").await;
    broker.described("streamer", |streamer| streamer.counts.dropped == 2).await;

    let rights = "--allow read-state --grant read-state:deployment:streamer";
    broker.with_token("reader", rights).await.token().to_owned()
}

/// A completed repair, which has moved a timer, corrected an output and closed a dead letter.
pub(crate) async fn add_repaired_module(broker: &Broker) {
    let module = guest("stream").await;
    let flags = "--on moved --out moved.out --event-time header:old --grace 0s";
    broker.deploy("repaired", World::Consumer, &module, flags).await;
    for script in [
        "old say wrong; new say right; old timer t event +20000 delete t; new timer t event +24000 delete t",
        "old reject; claim once; say missing",
    ] {
        let line = ["produce", "moved", script, "--key=k", "--header=old=1000"];
        broker.logmill(&line).await.ok();
    }
    broker.settled("repaired").await;
    broker.deploy("repaired", World::Consumer, &module, "--config fixed=1").await;
    let counts = broker.repair("repaired --from earliest").await.counts;
    assert_eq!((counts.keys_changed, counts.outputs_added, counts.claims), (1, 2, 1));
    // The deployment remembers the inputs of versions that are no longer stored.
    for tag in 0..20 {
        broker
            .deploy(
                "repaired",
                World::Consumer,
                &module,
                &format!("--config fixed=1 --config tag={tag}"),
            )
            .await;
    }
    broker.settled("repaired").await;
}

/// A cursor with the offsets of a record that retention removed before it was processed.
pub(crate) async fn add_module_with_a_loss(broker: &Broker) {
    let flags = "--on brief --out brief.out";
    broker.deploy("lossy", World::Consumer, &guest("stream").await, flags).await;
    broker.run("module pause lossy").await.ok();
    produce(broker, "brief", "k", &["say lost"]).await;
    broker.run("topic alter brief --retention-time 1ms --on-unprocessed drop --yes").await.ok();
    until("retention removes the record", async || {
        let topic = broker.run("topic describe brief -o json").await.ok();
        let topic: Value = serde_json::from_str(&topic.stdout).unwrap();
        (topic["partitions"][0]["start"] == 1).then_some(())
    })
    .await;
    broker.run("topic alter brief --retention-time unlimited").await.ok();
    broker.run("module resume lossy --skip-lost").await.ok();
    broker.described("lossy", |lossy| lossy.counts.lost == 1).await;
    broker.settled("lossy").await;
}
