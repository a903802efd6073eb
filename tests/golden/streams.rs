//! Adds stream modules to the golden data. The guest `stream` documents the scripts.

use logmill_model::World;
use logmill_tests::golden::{produce, produce_timed};
use logmill_tests::{Broker, metric, until};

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

/// The records of a completed swap: a rebuild with another event time moves a timer.
pub(crate) async fn add_rebuilt_module(broker: &Broker) {
    let module = guest("stream").await;
    let flags = "--on moved --out moved.out --event-time header:old";
    broker.deploy("rebuilt", World::Consumer, &module, flags).await;
    let script = "timer t event +20000 delete t";
    let line = ["produce", "moved", script, "--key=k", "--header=old=1000", "--header=new=5000"];
    broker.logmill(&line).await.ok();
    broker.settled("rebuilt").await;
    broker.deploy("rebuilt", World::Consumer, &module, "--event-time header:new --yes").await;
    let rebuild = broker.run("module rebuild rebuilt --yes").await.ok();
    assert!(rebuild.stdout.contains("1 changed"), "{rebuild}");
    broker.settled("rebuilt").await;
}
