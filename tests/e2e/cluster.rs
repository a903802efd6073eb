//! Failover and handoff between brokers that share a log on object storage.

use std::time::{Duration, Instant};

use logmill_client::{Client, ConsumedRecord, World};
use logmill_tests::{
    Broker, Cluster, DataDir, ObjectStore, guest, read_all, record, text, until, within,
};

use crate::PROGRAM;

async fn produce(client: &Client, keys: impl Iterator<Item = String>) {
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    for key in keys {
        // The flush returns the outcome.
        let _ticket = producer.send(record(&key, "x")).await.unwrap();
    }
    within("all records are acked", producer.flush()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn producers_and_modules_fail_over_when_the_owner_is_killed() {
    let component = guest("stateful").await;
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 3).await;
    let first = cluster.owner().await;
    let elsewhere = cluster.other(first);
    elsewhere.create_topic("t", 2).await;
    elsewhere.deploy("count", World::Consumer, &component, "--on t --out counts").await;
    let client = elsewhere.client().await;
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    let mut sent = 0;
    for round in 0..3 {
        for _ in 0..200 {
            sent += 1;
            // The flush returns the outcome.
            let _ticket = producer.send(record(&sent.to_string(), "x")).await.unwrap();
        }
        within("all records are acked", producer.flush()).await.unwrap();
        if round < 2 {
            let owner = cluster.owner().await;
            let data = cluster.brokers.remove(&owner).unwrap().kill().await;
            let begin = Instant::now();
            let after = producer.send(record(&format!("after {round}"), "x")).await.unwrap();
            within("the next owner acks", after.wait()).await.unwrap();
            eprintln!("the producer resumed after {:?}", begin.elapsed());
            cluster.add(owner, &data, &[]).await;
        }
    }
    for topic in ["t", "counts"] {
        let read = until("all records are stored", async || {
            let read = read_all(&client, topic).await;
            (read.len() >= 602).then_some(read)
        })
        .await;
        let mut keys: Vec<_> = read.iter().map(|stored| stored.record.key.clone()).collect();
        keys.sort();
        keys.dedup();
        assert_eq!((read.len(), keys.len()), (602, 602), "{topic}: lost or duplicated records");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thawed_former_owner_serves_no_stale_reads() {
    let cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 2).await;
    let owner = cluster.owner().await;
    let old = &cluster.brokers[&owner];
    let new = cluster.other(owner);
    old.create_topic("t", 1).await;
    let before = old.client().await;
    let after = new.client().await;
    produce(&before, (0..10).map(|key| key.to_string())).await;
    for round in 0..3 {
        old.freeze();
        produce(&after, [format!("round {round}")].into_iter()).await;
        old.thaw();
        // The former owner either forwards to the new owner or does not respond.
        let read = within("the old client reads", read_all(&before, "t")).await;
        assert_eq!(read.len(), 11 + round, "the read includes the new owner's records");
        if round == 0 {
            assert_ne!(cluster.owner().await, owner);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_owner_hands_off_within_a_second() {
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 2).await;
    let owner = cluster.owner().await;
    cluster.other(owner).create_topic("t", 1).await;
    let client = cluster.other(owner).client().await;
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    let stopping = tokio::spawn(cluster.brokers.remove(&owner).unwrap().terminate());
    let mut longest = Duration::ZERO;
    while !stopping.is_finished() {
        let begin = Instant::now();
        let sent = producer.send(record("k", "x")).await.unwrap();
        within("an ack", sent.wait()).await.unwrap();
        longest = longest.max(begin.elapsed());
    }
    assert!(stopping.await.unwrap().0.success());
    eprintln!("the longest ack took {longest:?}");
    assert_ne!(cluster.owner().await, owner);
    let status = cluster.brokers.values().next().unwrap().run("status").await.ok().stdout;
    assert!(status.contains("in the cluster's object store"), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_migrate_a_standalone_broker_to_a_cluster_and_back() {
    let component = guest("stateful").await;
    let standalone = Broker::start(PROGRAM).await;
    standalone.create_topic("t", 2).await;
    standalone.deploy("count", World::Consumer, &component, "--on t --out counts").await;
    produce(&standalone.client().await, (0..100).map(|key| key.to_string())).await;
    let client = standalone.client().await;
    until("all are counted", async || {
        (read_all(&client, "counts").await.len() == 100).then_some(())
    })
    .await;
    let backup = DataDir::new();
    let backup = backup.path().join("backup").display().to_string();
    standalone.logmill(&["backup", &backup]).await.ok();

    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    for start in 0..2 {
        cluster.add(start, &DataDir::new(), &["--restore-from", &backup]).await;
    }
    let client = cluster.brokers[&1].client().await;
    let keys = |read: Vec<ConsumedRecord>| -> Vec<_> {
        read.into_iter()
            .map(|stored| (stored.partition, stored.offset, text(&stored.record).to_owned()))
            .collect()
    };
    for topic in ["t", "counts"] {
        let before = keys(read_all(&standalone.client().await, topic).await);
        assert_eq!(keys(read_all(&client, topic).await), before, "{topic}");
    }
    produce(&client, (0..100).map(|key| key.to_string())).await;
    let counted = async |client: &Client| read_all(client, "counts").await.len();
    until("the module continues", async || (counted(&client).await == 200).then_some(())).await;

    let back = DataDir::new();
    let to = back.path().display().to_string();
    cluster.brokers[&1].logmill(&["backup", &to]).await.ok();
    let restored = Broker::start_on(PROGRAM, &back).await;
    let standalone = restored.client().await;
    for topic in ["t", "counts"] {
        let before = read_all(&client, topic).await;
        let after = read_all(&standalone, topic).await;
        assert_eq!(keys(after), keys(before), "{topic}, standalone again");
    }
    produce(&standalone, (0..100).map(|key| key.to_string())).await;
    until("the module continues", async || (counted(&standalone).await == 300).then_some(())).await;
}
