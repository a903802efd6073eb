//! Compiled modules keep working: deploys and runs each component in `tests/golden/modules`.

use std::path::PathBuf;

use logmill_model::World;
use logmill_tests::golden::produce;
use logmill_tests::{Broker, repository};

use super::features::ends_with;
use crate::PROGRAM;

const FLAGS: &str = "--on in --out out --from earliest";

fn component(name: &str) -> PathBuf {
    repository().join(format!("tests/golden/modules/{name}.wasm"))
}

#[tokio::test]
async fn compiled_consumers_routers_and_filters_run() {
    let broker = Broker::start(PROGRAM).await;
    let module = component("scripted-1.0.0");
    broker.deploy("worker", World::Consumer, &module, FLAGS).await;
    produce(&broker, "in", "k", &["1 done", "2 drop", "3 reject"]).await;
    let counts = broker.settled("worker").await.counts;
    assert_eq!((counts.done, counts.dropped, counts.dead_lettered), (1, 1, 1));
    assert_eq!(broker.values("out").await, ["1 done"]);
    produce(&broker, "in", "k", &["4 random"]).await;
    assert_eq!(broker.settled("worker").await.counts.outputs, 2);

    broker.deploy("router", World::Router, &module, "--on routed --out elsewhere").await;
    broker.deploy("filter", World::Filter, &module, "--on routed --config keep=to").await;
    produce(&broker, "routed", "k", &["1 to elsewhere", "2 none"]).await;
    assert_eq!(broker.values("elsewhere").await, ["1 to elsewhere"]);
    let filtered = broker.run("consume routed --filter filter").await.ok().stdout;
    assert_eq!(filtered.lines().count(), 1, "{filtered}");
    assert!(filtered.contains("1 to elsewhere"), "{filtered}");
}

#[tokio::test]
async fn a_compiled_consumer_uses_state_and_claims() {
    let broker = Broker::start(PROGRAM).await;
    broker.deploy("counter", World::Consumer, &component("stateful-1.0.0"), FLAGS).await;
    produce(&broker, "in", "k", &["1 once x", "2 once x", "3 count a", "4 count a"]).await;
    let counts = broker.settled("counter").await.counts;
    assert_eq!((counts.done, counts.dropped), (3, 1));
    ends_with(&broker, "out", &["a 1", "a 2"]).await;
}

#[tokio::test]
async fn a_compiled_stream_module_uses_entries_tables_and_timers() {
    let broker = Broker::start(PROGRAM).await;
    let flags = format!("{FLAGS} --table rates");
    broker.deploy("streamer", World::Consumer, &component("stream-1.0.0"), &flags).await;
    produce(&broker, "rates", "rate", &["7"]).await;
    let scripts = ["count n", "count n; lookup rates rate; timer t processing +0 say fired"];
    produce(&broker, "in", "k", &scripts).await;
    ends_with(&broker, "out", &["k n=1", "k n=2", "k rate=7", "k fired"]).await;
}
