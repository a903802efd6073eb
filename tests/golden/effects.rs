//! Writes a data directory with what keeps a request from taking effect twice: rules for repeating
//! calls, the lineages of records, timers and dead letters, and calls that have and have not started.

use std::path::Path;
use std::sync::Arc;

use logmill_engine::clock;
use logmill_model::World;
use logmill_tests::golden::{Store, effects, produce};
use logmill_tests::{Broker, DataDir, Program, Receiver, Reply};

use crate::guest;
use crate::storage::copy_kept;

/// Writes the data, and the keys with which `program` finishes it. `rule` is the rule for its receiver.
pub(crate) async fn write(program: Program, rule: Option<&str>, to: &Path) {
    let address = effects::RECEIVER;
    let hanging = Receiver::start_at(address, Arc::default(), Arc::new(|_, _| Reply::Hang)).await;
    let log = DataDir::new();
    let broker = Broker::start_with(program, Store::Directory.new_setup(&log)).await;
    broker
        .deploy("first", World::Consumer, &guest("stateful").await, "--on in --out payments")
        .await;
    let rule = rule.map(|rule| format!(" --http-repeat {address}={rule}")).unwrap_or_default();
    let flags = format!(
        "--on payments --out results --allow-private --allow-http {address}{rule} --http-concurrency 1 --max-attempts 1 --config url=http://{address} --config delay=5000"
    );
    let module = guest("payer").await;
    broker.deploy("payer", World::Consumer, &module, &format!("{flags} --config fee=none")).await;
    produce(&broker, "in", "dead letter", &["4 100"]).await;
    broker.described("payer", |payer| payer.counts.dead_lettered == 1).await;
    broker.deploy("payer", World::Consumer, &module, "--remove-config fee").await;
    produce(&broker, "in", "started", &["1 100"]).await;
    hanging.received(1).await;
    produce(&broker, "in", "unstarted", &["2 100"]).await;
    produce(&broker, "in", "timer", &["0 100 later"]).await;
    broker.described("payer", |payer| (payer.counts.calls, payer.counts.done) == (2, 1)).await;
    broker.run("module pause payer").await.ok();
    produce(&broker, "in", "unprocessed", &["3 100"]).await;
    broker.settled("first").await;
    assert!(broker.terminate().await.0.success());
    hanging.kill().await;
    copy_kept(log.path(), &to.join("effects"));
    std::fs::write(to.join("effects.time"), format!("{}\n", clock::now().0)).unwrap();

    let (_, keys) = effects::finish(program, &to.join("effects")).await;
    std::fs::write(to.join("effects.json"), serde_json::to_string_pretty(&keys).unwrap() + "\n")
        .unwrap();
}
