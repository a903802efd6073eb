//! The corrections topic: who creates, writes and reads it, and where its retracted content comes from.

use logmill_client::World;
use logmill_tests::{Broker, Cluster, ObjectStore, guest, until};

use super::{ALL, deploy, produce, start};
use crate::PROGRAM;

#[tokio::test]
async fn the_topic_can_be_read_before_a_repair_and_belongs_to_its_module() {
    let broker = start().await;
    assert!(!broker.has_topic("r.corrections").await);
    broker.run("binding create copy --on r.corrections --out copies").await.ok();
    for line in [
        "produce r.corrections v",
        "produce r.corrections v --delay 5m",
        "cron create c --out r.corrections @daily v",
        "binding create b --on in --out r.corrections",
        "queue create q --on in --dlq r.corrections",
        "topic alter r.corrections --compact --yes",
        "topic delete r.corrections --yes",
    ] {
        broker.run(line).await.rejected(1, "holds the corrections of a module");
    }
    broker.run("topic alter r.corrections --retention-time 1h --yes").await.ok();
    produce(&broker, "0", &["0 count a"]).await;
    deploy(&broker, "--config step=1").await;
    broker.repair(ALL).await;
    assert_eq!(broker.values("copies").await, ["a 10", "a 1"]);

    broker.run("module delete r --yes").await.rejected(1, "in use by deployment copy");
    broker.run("module delete copy --yes").await.ok();
    broker.run("module delete r --yes").await.ok();
    assert!(!broker.has_topic("r.corrections").await);

    broker.create_topic("r.corrections", 1).await;
    deploy(&broker, "--on in").await;
    broker.run("produce r.corrections v").await.ok();
    broker
        .run("replay r --from earliest --apply --yes")
        .await
        .rejected(1, "r.corrections already exists");
}

#[tokio::test]
async fn a_project_declares_the_topic_and_its_reader_with_the_module() {
    let broker = Broker::start(PROGRAM).await;
    let project = tempfile::tempdir().unwrap();
    let module = guest("stateful").await;
    let text = format!(
        "project = 'p'\n[[topic]]\nname = 'r.corrections'\n[[queue]]\nname = 'q'\non = ['r.corrections']\n\
         [[module]]\nname = 'r'\nworld = 'consumer'\ncomponent = {module:?}\ndeploy.on = ['in']\ndeploy.out = ['out']\n"
    );
    let file = project.path().join("logmill.toml");
    std::fs::write(&file, text).unwrap();
    let apply = format!("apply {} --prune --yes", project.path().display());
    let deployer =
        broker.with_token("deployer", "--grant deploy:topic:* --grant admin:topic:r.*").await;
    deployer.run(&apply).await.rejected(1, "read-state");
    for _ in 0..2 {
        broker.run(&apply).await.ok();
    }
    broker.run("produce r.corrections v").await.rejected(1, "holds the corrections of a module");
    std::fs::write(&file, "project = 'p'\n[[topic]]\nname = 'other'\n").unwrap();
    broker.run(&apply).await.ok();
    assert!(!broker.has_topic("r.corrections").await);
}

#[tokio::test]
async fn reading_needs_the_state_and_all_present_and_former_destinations() {
    let broker = start().await;
    deploy(&broker, "--out new --allow-http example.com --yes").await;
    broker.run("queue create q --on r.corrections").await.ok();
    let all =
        ["read-state:topic:*", "consume:topic:out", "consume:topic:new", "consume:topic:r.dlq"];
    for omitted in 0..=all.len() {
        let mut grants = Vec::from(all);
        grants.retain(|grant| Some(grant) != all.get(omitted));
        let flags = format!(
            "--grant consume:topic:r.corrections --grant deploy:topic:r.c* --grant {}",
            grants.join(" --grant ")
        );
        let reader = broker.with_token(&format!("t{omitted}"), &flags).await;
        for line in ["consume r.corrections", "binding create b --on r.corrections --out r.copies"]
        {
            let result = reader.run(line).await;
            if omitted < all.len() {
                result.rejected(1, "read-state");
            } else {
                result.ok();
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_stored_outputs_are_retracted_and_with_their_content_in_any_shard() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 3).await;
    let broker = &cluster.brokers[&0];
    broker.create_topic("in", 2).await;
    broker.run("topic create out --dedupe-window 1h").await.ok();
    let module = guest("scripted").await;
    broker
        .deploy("r", World::Consumer, &module, "--on in --out out --from earliest --config time=5")
        .await;
    broker.run("topic create r.corrections --shard-offset 2").await.ok();
    produce(broker, "0", &["0 keyed a", "1 keyed a", "2 reject", "3 done 2"]).await;
    produce(broker, "1", &["4 keyed a", "5 keyed b", "6 done 2"]).await;
    broker.deploy("r", World::Consumer, &module, "--config time=5 --config tag=x").await;
    let counts = broker.repair("r --from earliest").await.counts;
    let mut retracted = until("the corrections are forwarded", async || {
        let all = broker.corrections("r").await;
        (all.len() as u64 == counts.outputs_added + counts.outputs_retracted).then_some(all)
    })
    .await;
    retracted.retain(|correction| correction.starts_with("retract"));
    retracted.sort();
    let stored = ["0 keyed a", "3 done 2", "3 done 2", "5 keyed b", "6 done 2", "6 done 2"];
    assert_eq!(retracted, stored.map(|value| format!("retract {value}")));

    broker.run("produce r.corrections v").await.rejected(1, "holds the corrections of a module");
    let reader = broker.with_token("reader", "--grant consume:topic:*").await;
    reader.run("consume r.corrections").await.rejected(1, "read-state");
}
