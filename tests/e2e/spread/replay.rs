//! A spread deployment is replayed and rebuilt as one.

use std::path::Path;

use logmill_client::{ErrorCode, StartPosition, World};
use logmill_tests::{Broker, Cluster, ObjectStore, guest, read_all, until};
use logmill_wire::{
    Mode, ReplayDescription, ReplayId, ReplayMode, ReplayRequest, ReplayState, ops,
};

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
async fn replays_and_rebuilds_cover_all_shards() {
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
    let forwarded = Some("1 of its outputs were forwarded to other shards");
    assert_eq!(missing, [None, None, forwarded, forwarded]);

    let rebuilt = broker.run("module rebuild r --yes").await.ok();
    for shown in ["in/0  a  20 -> 2", "in/1  a  20 -> 2", "replaced the state of r"] {
        assert!(rebuilt.stdout.contains(shown), "{rebuilt}");
    }
    let again = broker.run("module rebuild r --dry-run").await.ok();
    assert!(again.stdout.contains("needs no change"), "{again}");

    Box::pin(check_live_replay(broker, &component)).await;
    Box::pin(check_former_output(broker, &component)).await;
}

/// The part in shard 1 applies a binding that was created when the module no longer wrote to its topic.
async fn check_former_output(broker: &Broker, component: &Path) {
    for topic in ["guarded", "routed"] {
        broker.run(&format!("topic create {topic}")).await.ok();
    }
    for flags in ["--on in --out guarded", "--on in --out out"] {
        broker.deploy("former", World::Consumer, component, flags).await;
    }
    broker.run("binding create guard --on guarded --to routed --unrouted refuse").await.ok();
    let all = ReplayRequest::new("former".parse().unwrap(), StartPosition::Earliest);
    let live = ReplayRequest {
        mode: ReplayMode::Live,
        confirmation: Mode::Force,
        version: Some(1),
        ..all
    };
    let done = replay(broker, ReplayRequest { again: true, ..live }).await.counts.verdicts.done;
    assert_eq!(done, 6);
    until("all outputs are copied", async || {
        (broker.values("routed").await.len() == 6).then_some(())
    })
    .await;
}

/// The lane in shard 1 has its dead letters there, and its outputs in shard 0.
async fn check_live_replay(broker: &Broker, component: &Path) {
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
    let all = ReplayRequest::new("r".parse().unwrap(), StartPosition::Earliest);
    let live = ReplayRequest { mode: ReplayMode::Live, confirmation: Mode::Force, ..all };
    let counts = replay(broker, live.clone()).await.counts;
    assert_eq!((counts.verdicts.done, counts.skipped), (2, 4));
    assert_eq!(open_dead_letters().await, 0);
    let counts = replay(broker, live).await.counts;
    assert_eq!((counts.records, counts.skipped), (0, 6));
    until("the outputs of both shards exist", async || {
        (read_all(&client, "out").await.len() == 6).then_some(())
    })
    .await;
}
