//! A spread deployment is replayed and repaired as one.

use std::path::Path;

use logmill_client::{ErrorCode, StartPosition, World};
use logmill_tests::{Broker, Cluster, ObjectStore, guest, read_all, until};
use logmill_wire::{ReplayDescription, ReplayId, ReplayMode, ReplayRequest, ReplayState, ops};

use crate::PROGRAM;

pub(super) async fn replay(broker: &Broker, request: ReplayRequest) -> ReplayDescription {
    let admin = broker.admin().await;
    let replay = admin.call(ops::ReplayStart(request)).await.unwrap().replay;
    let ended = until("the replay has ended", async || {
        let shown = admin.call(ops::ReplayShow { replay, examples: true }).await.unwrap();
        shown.state.has_ended().then_some(shown)
    })
    .await;
    assert_eq!(ended.state, ReplayState::Done, "{ended:?}");
    ended
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replays_and_repairs_cover_all_shards() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 2).await;
    let broker = &cluster.brokers[&0];
    let client = broker.client().await;
    let admin = broker.admin().await;
    broker.run("topic create in --partitions 2").await.ok();
    broker.run("topic create out").await.ok();
    let component = guest("stateful").await;
    let flags = "--on in --out out --from earliest --config step=10";
    broker.deploy("r", World::Consumer, &component, flags).await;
    for partition in ["0", "1"] {
        let args = ["produce", "in", "--partition", partition, "--file", "-"];
        broker.logmill_with_stdin(&args, b"0 count a\n1 count a").await.ok();
    }
    let wait_for_outputs = async |topic: &str| {
        until("all outputs exist", async || {
            (read_all(&client, topic).await.len() == 4).then_some(())
        })
        .await;
    };
    wait_for_outputs("out").await;

    let all = ReplayRequest::new("r".parse().unwrap(), StartPosition::Earliest);
    let dry_run = replay(broker, all.clone()).await;
    let counts = &dry_run.counts;
    assert_eq!((counts.records, counts.differences, counts.not_compared), (4, 0, 0));
    assert_eq!(dry_run.partitions.len(), 2);
    let one = replay(broker, ReplayRequest { partition: Some(1), ..all.clone() }).await;
    assert_eq!(one.counts.records, 2);
    let shadow = replay(broker, ReplayRequest { mode: ReplayMode::Shadow, ..all.clone() }).await;
    wait_for_outputs(&format!("out.replay-{}", shadow.replay)).await;
    let listed = admin.replays().await.unwrap();
    assert_eq!(listed.iter().map(|replay| replay.counts.records).collect::<Vec<_>>(), [4, 2, 4]);
    let chosen = ReplayRequest { part_of: Some(ReplayId(77)), ..all.clone() };
    let error = admin.call(ops::ReplayStart(chosen)).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::BadRequest));

    broker.deploy("r", World::Consumer, &component, "--config step=1").await;
    let changed = replay(broker, all).await;
    let missing: Vec<_> =
        changed.examples.iter().map(|example| example.before.missing.as_deref()).collect();
    assert_eq!(missing, [None; 4]);

    let repaired = broker.run("replay r --from earliest --apply --yes").await.ok();
    for shown in ["in/0, key a: 20 → 2", "in/1, key a: 20 → 2"] {
        assert!(repaired.stdout.contains(shown), "{repaired}");
    }
    assert_eq!(broker.corrected("out").await, ["a 1", "a 1", "a 2", "a 2"]);
    broker.assert_needs_no_repair("r").await;

    Box::pin(check_dead_letters(broker, &component)).await;
}

/// The lane in shard 1 has its dead letters there, and its outputs in shard 0.
async fn check_dead_letters(broker: &Broker, component: &Path) {
    let client = broker.client().await;
    let admin = broker.admin().await;
    let open_dead_letters = async || {
        let describe = ops::ModuleDescribe { name: "r".parse().unwrap() };
        admin.call(describe).await.unwrap().open_dead_letters
    };
    broker.deploy("r", World::Consumer, component, "--config step=1 --config max=2").await;
    for partition in ["0", "1"] {
        broker.logmill(&["produce", "in", "2 count a", "--partition", partition]).await.ok();
    }
    until("each lane has a dead letter", async || (open_dead_letters().await == 2).then_some(()))
        .await;

    broker.deploy("r", World::Consumer, component, "--config step=1 --config max=99").await;
    let counts = broker.repair("r --from earliest").await.counts;
    assert_eq!(
        (counts.dead_letters_closed, counts.outputs_added, counts.outputs_retracted),
        (2, 2, 0)
    );
    assert_eq!(open_dead_letters().await, 0);
    broker.assert_needs_no_repair("r").await;
    until("the corrections of both shards exist", async || {
        (read_all(&client, "out.corrections").await.len() == 6).then_some(())
    })
    .await;
}
