//! Erased and deleted data leaves the bucket of a cluster, and the caches of its brokers.
//!
//! A full pass takes minutes here, since the store keeps replaced objects for a while.

use std::time::Duration;

use logmill_tests::remains::{Stored, read_files};
use logmill_tests::{Broker, Cluster, DataDir, ObjectStore, until};
use logmill_wire::{ErasureId, ErasurePhase};
use tokio::time::timeout;

use super::declared::assert_declared;
use super::planted::Planted;
use crate::PROGRAM;

/// The time within which all shards must complete up to two full passes.
const PASSES_TIME_MAX: Duration = Duration::from_secs(600);
/// The flags of a broker whose module state is mostly on disk, and that runs a pass every 20 seconds.
const FLAGS: [&str; 4] = ["--state-cache-bytes", "1KiB", "--deletion-deadline", "40s"];

/// Starts two brokers with two shards. They have `FLAGS[..flags]`.
async fn start(store: ObjectStore, flags: usize) -> Cluster {
    Cluster::start(PROGRAM, store, 0).await.add_balanced(&[&FLAGS[..flags]; 2], 2).await
}

/// Returns the owner of the controller shard, which a Kafka producer must use for partition 0.
async fn controller(cluster: &Cluster) -> &Broker {
    &cluster.brokers[&cluster.owner().await]
}

/// Reads all objects of the bucket, and the files of all running brokers.
async fn storage(cluster: &Cluster) -> Stored {
    let mut stored = cluster.store.objects().await;
    assert_declared(&stored);
    for (number, broker) in &cluster.brokers {
        let files = read_files(broker.data().path());
        assert_declared(&files);
        stored.extend(
            files.into_iter().map(|(path, bytes)| (format!("broker {number}: {path}"), bytes)),
        );
    }
    stored
}

async fn wait_for_phase(cluster: &Cluster, phase: ErasurePhase) {
    let admin = controller(cluster).await.admin().await;
    let mut last = None;
    let waiting = admin.wait_for_erasure(ErasureId(1), phase, |status| last = Some(status.clone()));
    match timeout(PASSES_TIME_MAX, waiting).await {
        Ok(reached) => drop(reached.unwrap()),
        Err(_) => panic!("not {phase}: {last:?}, {:?}", admin.status().await.unwrap().deletion),
    }
}

/// Kills the owner of a shard, and starts a broker on an empty directory in its place.
async fn fail_over(cluster: &mut Cluster, shard: u16) {
    let owner = cluster.owner_of(shard).await;
    cluster.brokers.remove(&owner).unwrap().kill().await;
    cluster.add(owner, &DataDir::new(), &FLAGS[..2]).await;
    for shard in 0..2 {
        cluster.owner_of(shard).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erased_customer_is_unreadable_in_all_shards() {
    let cluster = start(ObjectStore::directory(), 2).await;
    let broker = controller(&cluster).await;
    let planted = Planted::in_broker(broker).await;
    planted.assert_stored(&storage(&cluster).await);

    broker.run(&planted.erase_command()).await.ok();
    planted.assert_hidden(broker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; needs weed"]
async fn long_running_an_idle_cluster_meets_its_deadline() {
    let cluster = start(ObjectStore::s3().await, 4).await;
    let broker = controller(&cluster).await;
    let planted = Planted::in_broker(broker).await;
    planted.delete(broker).await;
    broker.run(&planted.erase_command()).await.ok();
    Planted::end_state_history(broker).await;

    wait_for_phase(&cluster, ErasurePhase::Removed).await;
    planted.assert_gone(&storage(&cluster).await);
    planted.assert_hidden(broker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; needs weed"]
async fn long_running_an_erasure_completes_despite_a_failover_in_each_phase() {
    let mut cluster = start(ObjectStore::s3().await, 2).await;
    let planted = Planted::in_broker(controller(&cluster).await).await;
    planted.assert_stored(&storage(&cluster).await);
    planted.delete(controller(&cluster).await).await;

    // The request is interrupted once the controller shard has committed it.
    let broker = controller(&cluster).await;
    let admin = broker.admin().await;
    let line = planted.erase_command();
    let has_begun = async || admin.erasures().await.ok()?.pop();
    tokio::select! {
        result = broker.run(&line) => drop(result.ok()),
        _ = until("the erasure has begun", has_begun) => {}
    }
    fail_over(&mut cluster, 0).await;
    wait_for_phase(&cluster, ErasurePhase::Hidden).await;
    fail_over(&mut cluster, 1).await;
    planted.assert_hidden(controller(&cluster).await).await;

    Planted::end_state_history(controller(&cluster).await).await;
    let request = logmill_wire::ops::Clean { passes: Vec::new() };
    controller(&cluster).await.admin().await.call(request).await.unwrap();
    wait_for_phase(&cluster, ErasurePhase::Removing).await;
    for shard in 0..2 {
        fail_over(&mut cluster, shard).await;
    }
    wait_for_phase(&cluster, ErasurePhase::Removed).await;
    planted.assert_gone(&storage(&cluster).await);
    planted.assert_hidden(controller(&cluster).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; needs weed"]
async fn long_running_a_restored_cluster_completes_the_erasures_of_its_backup() {
    let cluster = start(ObjectStore::directory(), 2).await;
    let broker = controller(&cluster).await;
    let planted = Planted::in_broker(broker).await;
    planted.delete(broker).await;
    broker.run(&planted.erase_command()).await.ok();
    let backup = broker.back_up().await;
    let dir = backup.path().to_str().unwrap();
    assert!(
        !planted.deleted.remaining_in(&read_files(backup.path())).contains_key("deleted topic")
    );
    drop(cluster);

    let mut restored = Cluster::start(PROGRAM, ObjectStore::s3().await, 0).await;
    restored.add(0, &DataDir::new(), &["--restore-from", dir]).await;
    for shard in 0..2 {
        restored.owner_of(shard).await;
    }
    let broker = controller(&restored).await;
    planted.assert_hidden(broker).await;
    assert!(planted.erased.remaining_in(&storage(&restored).await).contains_key("former state"));

    Planted::end_state_history(broker).await;
    broker.run("clean").await.ok();
    planted.assert_gone(&storage(&restored).await);
    planted.assert_hidden(broker).await;
}
