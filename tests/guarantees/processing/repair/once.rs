//! A confirmed repair completes after a crash or failover, and writes everything once.

use logmill_client::{ReplayId, ReplayState};
use logmill_tests::{Broker, Cluster, CountFrom, DataDir, KillAt, ObjectStore, Setup, Step, until};

use super::{FIRST, deploy, produce, small_files, state};
use crate::PROGRAM;

const OLD: &str = "in/0  a  10\nin/1  b  10\n";
const NEW: &str = "in/0  a  2\nin/1  b  2\n";

/// Prepares the repair of a wrong output and a dead letter in each of two lanes.
async fn prepare(broker: &Broker) -> ReplayId {
    broker.create_topic("in", 2).await;
    deploy(broker, &format!("{FIRST} --config step=10 --config max=10")).await;
    produce(broker, "0", &["0 count a", "1 count a"]).await;
    produce(broker, "1", &["0 count b", "1 count b"]).await;
    deploy(broker, "--config step=1").await;
    broker.prepare_repair("r").await
}

async fn assert_completes(broker: &Broker, replay: ReplayId) {
    broker.replay_reaches(replay, ReplayState::Done).await;
    broker.running("r").await;
    assert_eq!(state(broker).await, NEW);
    assert_eq!(broker.corrections("out").await.len(), 4);
    assert_eq!(broker.corrected("out").await, ["a 1", "a 2", "b 1", "b 2"]);
    assert_eq!(broker.describe("r").await.open_dead_letters, 0);
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn a_repair_survives_a_kill_at_each_of_its_writes() {
    let broker = Broker::start_with(PROGRAM, small_files()).await;
    let replay = prepare(&broker).await;
    let prepared = broker.kill().await;
    for nth in 1..=32 {
        let path = "journal/".to_owned();
        let kill_at = Some(KillAt { step: Step::Write, path, nth, from: CountFrom::Armed });
        let setup = Setup { data: DataDir::copy_of(prepared.path()), ..small_files() };
        let broker = Broker::start_with(PROGRAM, Setup { kill_at, ..setup.clone() }).await;
        broker.running("r").await;
        broker.replay_reaches(replay, ReplayState::Ready).await;
        broker.arm();
        let mut is_confirmed = false;
        let applying = Box::pin(async {
            broker.confirm_repair(replay).await;
            is_confirmed = true;
            broker.replay_reaches(replay, ReplayState::Done).await;
        });
        tokio::select! {
            biased;
            () = broker.exited() => {}
            () = applying => return assert!(nth > 3, "it took fewer than {nth} writes"),
        }
        broker.exit().await;

        let broker = Broker::start_with(PROGRAM, setup).await;
        broker.running("r").await;
        let found = state(&broker).await;
        assert!(found == OLD || found == NEW, "killed at write {nth}: {found}");
        if !is_confirmed {
            broker.confirm_repair(replay).await;
        }
        assert_completes(&broker, replay).await;
    }
    panic!("the repair was killed in every round");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_broker_completes_a_repair() {
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 2).await;
    let owner = cluster.owner().await;
    let broker = cluster.brokers.remove(&owner).unwrap();
    let replay = prepare(&broker).await;
    // The paused binding holds the repair at its first correction.
    broker.run("binding create b --on out.corrections --out copies").await.ok();
    broker.run("module pause b").await.ok();
    broker.confirm_repair(replay).await;
    until("the state is swapped", async || (state(&broker).await == NEW).then_some(())).await;
    broker.kill().await;

    let broker = &cluster.brokers[&cluster.owner().await];
    broker.replay_reaches(replay, ReplayState::Applying).await;
    broker.run("module resume b").await.ok();
    assert_completes(broker, replay).await;
}
