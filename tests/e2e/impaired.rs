//! Brokers of a cluster that run, but cannot work. The simulation in `logmill-cluster` has more
//! faults, and checks the time of a failover.

use std::time::Duration;

use logmill_client::SubscribeOptions;
use logmill_tests::{
    Broker, Cluster, DataDir, ObjectStore, Rng, Setup, SlowRelay, get, metric, text, until, within,
};

use crate::PROGRAM;

/// Starts a broker that reaches the store through a relay.
async fn start_behind(relay: &SlowRelay, store: &ObjectStore) -> Broker {
    let mut variables = store.variables();
    variables.push(("AWS_ENDPOINT_URL".to_owned(), format!("http://{}", relay.address)));
    let flags = vec!["--store".to_owned(), store.url()];
    Broker::start_with(PROGRAM, Setup { flags, variables, ..Setup::default() }).await
}

async fn opens_a_shard(broker: &Broker) {
    until("it opens a shard", async || broker.stderr().contains("shard opened").then_some(()))
        .await;
}

async fn assert_not_ready(broker: &Broker, reason: &str) {
    let (status, body) = get(broker, "/readyz").await;
    assert!(status == 503 && body.contains(reason), "{status} {body}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs SeaweedFS and curl"]
async fn an_owner_with_a_slow_store_loses_its_shard_and_its_subscribers() {
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::s3().await, 0).await;
    let relay = SlowRelay::to(cluster.store.address().unwrap(), Rng::new()).await;
    let owner = start_behind(&relay, &cluster.store).await;
    owner.create_topic("t", 1).await;
    cluster.add(0, &DataDir::new(), &[]).await;
    let standby = &cluster.brokers[&0];
    let client = standby.client().await;
    let mut subscriber =
        client.subscribe(SubscribeOptions::new("t".parse().unwrap())).await.unwrap();
    standby.produce("t", &["before"]).await;

    relay.set_extra_delay(Duration::from_millis(2500));
    opens_a_shard(standby).await;
    assert_not_ready(&owner, "store").await;
    standby.produce("t", &["after"]).await;
    for expected in ["before", "after"] {
        let received = within("a record", subscriber.next()).await.unwrap().unwrap();
        assert_eq!(text(&received.record), expected);
    }

    relay.set_extra_delay(Duration::ZERO);
    until("it recovers", async || (get(&owner, "/readyz").await.0 == 200).then_some(())).await;
    assert_eq!(owner.values("t").await, ["before", "after"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn owners_with_a_wrong_address_or_a_failed_disk_hand_off_their_shard() {
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    cluster.add(0, &DataDir::new(), &["--advertise=127.0.0.2"]).await;
    cluster.brokers[&0].create_topic("t", 1).await;
    let failed_disk = DataDir::new();
    // A directory in the place of the probe's file fails its writes.
    std::fs::create_dir_all(failed_disk.path().join("server/probe")).unwrap();
    cluster.add(1, &failed_disk, &[]).await;
    cluster.add(2, &DataDir::new(), &[]).await;

    opens_a_shard(&cluster.brokers[&2]).await;
    assert_not_ready(&cluster.brokers[&0], "cannot reach this one").await;
    assert_not_ready(&cluster.brokers[&1], "data directory").await;
    cluster.brokers[&2].produce("t", &["x"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs SeaweedFS and curl"]
async fn scrapes_respond_and_hold_no_threads_while_the_store_hangs() {
    let store = ObjectStore::s3().await;
    let relay = SlowRelay::to(store.address().unwrap(), Rng::new()).await;
    let broker = start_behind(&relay, &store).await;
    broker.create_topic("t", 1).await;
    broker.run("queue create q --on t").await.ok();
    broker.produce("t", &["waiting"]).await;

    relay.set_extra_delay(Duration::from_secs(3600));
    until("it notices", async || (get(&broker, "/readyz").await.0 == 503).then_some(())).await;
    let threads = || std::fs::read_dir(format!("/proc/{}/task", broker.id())).unwrap().count();
    let before = threads();
    for _ in 0..100 {
        assert_eq!(metric(&broker, "logmill_deployment_lag_records{deployment=\"q\"}").await, 1);
    }
    assert!(threads() < before + 10);
}
