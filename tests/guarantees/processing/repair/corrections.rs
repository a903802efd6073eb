//! The topics with corrections: who creates, writes and reads them, and where their retracted content comes from.

use logmill_client::World;
use logmill_tests::{Broker, Cluster, ObjectStore, guest, until};

use super::{ALL, deploy, produce, start};
use crate::PROGRAM;

#[tokio::test]
async fn the_corrections_can_be_read_before_a_repair_and_belong_to_their_topic() {
    let broker = start().await;
    assert!(!broker.has_topic("out.corrections").await);
    broker.run("binding create copy --on out.corrections --out copies").await.ok();
    for line in [
        "produce out.corrections v",
        "produce out.corrections v --delay 5m",
        "cron create c --out out.corrections @daily v",
        "binding create b --on in --out out.corrections",
        "queue create q --on in --dlq out.corrections",
        "topic alter out.corrections --compact --yes",
        "topic alter out.corrections --retention-time 1h --yes",
        "topic delete out.corrections --yes",
    ] {
        broker.run(line).await.rejected(1, "corrections");
    }
    produce(&broker, "0", &["0 count a"]).await;
    deploy(&broker, "--config step=1").await;
    broker.repair(ALL).await;
    assert_eq!(broker.values("copies").await, ["a 1"]);

    // They outlive the module that has written them, but not their topic.
    broker.run("module delete r --yes").await.ok();
    assert_eq!(broker.corrected("out").await, ["a 1"]);
    broker.run("topic delete out --yes").await.rejected(1, "in use by deployment copy");
    broker.run("module delete copy --yes").await.ok();
    broker.run("topic delete out --yes").await.ok();
    assert!(!broker.has_topic("out.corrections").await);

    broker.run("topic create out.corrections").await.rejected(1, "is reserved");
}

#[tokio::test]
async fn a_project_declares_the_reader_of_corrections_with_the_module() {
    let broker = Broker::start(PROGRAM).await;
    let project = tempfile::tempdir().unwrap();
    let module = guest("stateful").await;
    let text = format!(
        "project = 'p'\n[[topic]]\nname = 'out'\npartitions = 2\n[[queue]]\nname = 'q'\non = ['out.corrections']\n\
         [[module]]\nname = 'r'\nworld = 'consumer'\ncomponent = {module:?}\ndeploy.on = ['in']\ndeploy.out = ['out']\n"
    );
    let file = project.path().join("logmill.toml");
    std::fs::write(&file, text).unwrap();
    let apply = format!("apply {} --prune --yes", project.path().display());
    for _ in 0..2 {
        broker.run(&apply).await.ok();
    }
    broker.run("produce out.corrections v").await.rejected(1, "corrections");
    std::fs::write(&file, "project = 'p'\n[[topic]]\nname = 'other'\n").unwrap();
    broker.run(&apply).await.ok();
    assert!(!broker.has_topic("out.corrections").await);
}

#[tokio::test]
async fn reading_corrections_takes_the_right_to_read_their_topic() {
    let broker = start().await;
    produce(&broker, "0", &["0 count a"]).await;
    deploy(&broker, "--config step=1").await;
    broker.repair(ALL).await;

    let reader = broker.with_token("reader", "--grant consume:topic:out").await;
    let other = broker.with_token("other", "--grant consume:topic:*.corrections").await;
    for line in ["consume out.corrections", "consume out --corrected"] {
        assert!(reader.run(line).await.ok().stdout.contains("a 1"), "{line}");
        other.run(line).await.rejected(1, "consume");
    }
}

#[tokio::test]
async fn reading_the_corrections_of_requests_needs_the_state_and_all_destinations() {
    let broker = start().await;
    deploy(&broker, "--allow-http example.com --yes").await;
    broker.run("queue create q --on r.requests.corrections").await.ok();
    broker.run("consume r.requests.corrections").await.ok();
    let all = ["read-state:topic:*", "consume:topic:out", "consume:topic:r.dlq"];
    for omitted in 0..=all.len() {
        let mut grants = Vec::from(all);
        grants.retain(|grant| Some(grant) != all.get(omitted));
        let flags = format!(
            "--grant consume:topic:r.requests.corrections --grant deploy:topic:r.req* --grant deploy:topic:r.copies --grant {}",
            grants.join(" --grant ")
        );
        let reader = broker.with_token(&format!("t{omitted}"), &flags).await;
        for line in [
            "consume r.requests.corrections",
            "binding create b --on r.requests.corrections --out r.copies",
        ] {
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
async fn only_stored_outputs_are_corrected_and_with_their_content_in_any_shard() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 3).await;
    let broker = &cluster.brokers[&0];
    broker.create_topic("in", 2).await;
    broker.run("topic create out --dedupe-window 1h --shard-offset 2").await.ok();
    let module = guest("scripted").await;
    broker
        .deploy("r", World::Consumer, &module, "--on in --out out --from earliest --config time=5")
        .await;
    produce(broker, "0", &["0 keyed a", "1 keyed a", "2 reject", "3 done 2"]).await;
    produce(broker, "1", &["4 keyed a", "5 keyed b", "6 done 2"]).await;
    broker.deploy("r", World::Consumer, &module, "--config time=5 --config tag=x").await;
    let counts = broker.repair("r --from earliest").await.counts;
    let mut replaced = until("the corrections are forwarded", async || {
        let all = broker.corrections("out").await;
        (all.len() as u64 == counts.outputs_added).then_some(all)
    })
    .await;
    replaced.retain(|correction| !correction.starts_with("add"));
    replaced.sort();
    let stored = ["0 keyed a", "3 done 2", "3 done 2", "5 keyed b", "6 done 2", "6 done 2"];
    assert_eq!(replaced, stored.map(|value| format!("replace {value} with {value} x")));

    broker.run("produce out.corrections v").await.rejected(1, "corrections");
    broker.run("consume out --corrected").await.rejected(1, "the topic has a dedupe window");
}
