//! Writes a data directory with the choices that have no default, and with what the broker stores to
//! honor them: explicit keys, retry periods, held records, freed claims and declared layouts.

use std::path::Path;

use logmill_engine::clock;
use logmill_model::World;
use logmill_tests::golden::{Store, produce};
use logmill_tests::{Broker, DataDir, Program, until};

use crate::guest;
use crate::storage::copy_kept;

pub(crate) async fn write(program: Program, to: &Path) {
    let log = DataDir::new();
    let broker = Broker::start_with(program, Store::Directory.new_setup(&log)).await;
    for line in [
        "topic create paid",
        "produce paid once --idempotency-key p1",
        "consume paid --group readers",
        "topic create unchosen --retention-time 30d",
        "topic create held --retention-time 1ms --on-unprocessed wait",
        "queue create holder --on held",
        "produce held unprocessed",
        "binding create large --on orders --out large --where value.amount>100",
        r#"produce orders {"amount":"2500"}"#,
    ] {
        broker.run(line).await.ok();
    }
    let cron = ["cron", "create", "leap", "0 0 29 2 *", "v", "--out", "paid", "--missed", "latest"];
    broker.logmill(&cron).await.ok();
    add_modules(&broker).await;
    add_removed_dead_letter(&broker).await;
    add_freed_claim(&broker).await;
    assert!(broker.terminate().await.0.success());

    copy_kept(log.path(), &to.join("choices"));
    std::fs::write(to.join("choices.time"), format!("{}\n", clock::now().0)).unwrap();
}

/// A module with keys per topic, and one whose record has requested a retry in two hours.
async fn add_modules(broker: &Broker) {
    let module = guest("stateful").await;
    let flags = "--on a b --out claimed --idempotency-keys per-topic";
    broker.deploy("claimer", World::Consumer, &module, flags).await;
    produce(broker, "a", "k", &["first once 17"]).await;
    broker.settled("claimer").await;

    let flags = "--on waits --max-attempts 2 --retry-for 1h";
    broker.deploy("waiter", World::Consumer, &module, flags).await;
    produce(broker, "waits", "k", &["0 wait 7200000"]).await;
    broker.described("waiter", |waiter| waiter.counts.retried == 1).await;
}

/// Two dead letters whose originals are gone. The first was purged, and so is removed.
async fn add_removed_dead_letter(broker: &Broker) {
    broker.run("topic create brief --retention-time 1ms --on-unprocessed wait").await.ok();
    broker.deploy("rejecter", World::Consumer, &guest("scripted").await, "--on brief").await;
    produce(broker, "brief", "k", &["purged reject", "open reject"]).await;
    broker.settled("rejecter").await;
    broker.run("dlq purge rejecter --offset 0 --yes").await.ok();
    let is_removed = async || (broker.values("rejecter.dlq").await.len() == 1).then_some(());
    until("the purged dead letter is removed", is_removed).await;
}

/// A repair that has freed the key `1`, of a module that has declared the layout of a join.
async fn add_freed_claim(broker: &Broker) {
    let module = guest("stream").await;
    broker.deploy("freer", World::Consumer, &module, "--on events --out said").await;
    produce(broker, "events", "k", &["old claim 1; new claim 2; say a", "right r"]).await;
    broker.settled("freer").await;
    broker.deploy("freer", World::Consumer, &module, "--config fixed=1").await;
    broker.repair("freer --from earliest").await;
}
