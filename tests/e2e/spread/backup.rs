//! The backup and restore of a cluster whose shards forward records to each other.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use logmill_client::{Client, World};
use logmill_tests::{
    Broker, Cluster, DataDir, ObjectStore, Setup, guest, read_all, record, text, until, within,
};

use crate::PROGRAM;

/// Produces rounds of records until `stop`. Outputs get other keys, so that some change their shard.
async fn produce(client: &Client, stop: &AtomicBool) {
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    for _ in 0..500 {
        for key in 0..16 {
            let value = format!("0 count out{key}");
            // The flush returns the outcome.
            let _ticket = producer.send(record(&format!("in{key}"), value)).await.unwrap();
        }
        within("all records are acked", producer.flush()).await.unwrap();
        if stop.load(Ordering::Relaxed) {
            break;
        }
    }
}

/// Checks that each input has exactly one output, and returns their number.
async fn check_counts(client: &Client) -> usize {
    let mut expected = Vec::new();
    let mut counts = BTreeMap::<String, u32>::new();
    for input in read_all(client, "t").await {
        let key = text(&input.record).rsplit_once(' ').unwrap().1;
        let count = counts.entry(key.to_owned()).or_default();
        *count += 1;
        expected.push(format!("{key} {count}"));
    }
    let outputs = until("all are counted", async || {
        Some(read_all(client, "counts").await).filter(|outputs| outputs.len() >= expected.len())
    })
    .await;
    let mut found: Vec<_> = outputs.iter().map(|output| text(&output.record).to_owned()).collect();
    found.sort();
    expected.sort();
    assert_eq!(found, expected);
    found.len()
}

/// Checks that the trace of a restored output has its source, or reports that it is incomplete.
async fn check_lost_links(client: &Client) {
    let mut incomplete = 0;
    let outputs = read_all(client, "counts").await;
    // These were forwarded before the backup.
    for output in outputs.iter().filter(|output| text(&output.record).ends_with(" 1")) {
        let topic = "counts".parse().unwrap();
        let trace = client.admin().trace(topic, output.partition, output.offset).await.unwrap();
        assert!(!trace.sources.is_empty() || !trace.is_whole, "{trace:?}");
        incomplete += usize::from(!trace.is_whole);
    }
    assert!(incomplete > 0);
}

fn directory_of(url: &str) -> &Path {
    Path::new(url.strip_prefix("file://").unwrap())
}

/// Checks the cluster that `logmill restore` has created. Returns a copy of its store.
async fn check_uploaded(store: ObjectStore, produced: usize) -> DataDir {
    let mut cluster = Cluster::spread(PROGRAM, store, 1, 2).await;
    let broker = cluster.brokers.remove(&0).unwrap();
    broker.run("release").await.ok();
    broker.running("count").await;
    let client = broker.client().await;
    assert_eq!(check_counts(&client).await, produced);
    broker.kill().await;
    DataDir::copy_of(directory_of(&cluster.store.url()))
}

/// Checks that a broker does not start.
async fn assert_refused(data: &DataDir, flags: &[&str], expected: &str) {
    let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    let exit = Broker::try_start(PROGRAM, Setup { flags, ..Setup::on(data) }).await.unwrap_err();
    assert!(exit.stderr.contains(expected), "{}", exit.stderr);
}

/// Checks that a restore into a store fails.
async fn assert_not_restored(store: &ObjectStore, from: &Path, expected: &str) {
    let flags = ["--store", &store.url(), "--restore-from", from.to_str().unwrap()];
    assert_refused(&DataDir::new(), &flags, expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_under_load_restores_all_shards_or_none() {
    let component = guest("stateful").await;
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 2).await;
    let broker = &cluster.brokers[&0];
    broker.create_topic("t", 2).await;
    broker.create_topic("counts", 2).await;
    let flags = "--on t --out counts --from earliest";
    broker.deploy("count", World::Consumer, &component, flags).await;
    let client = broker.client().await;
    produce(&client, &AtomicBool::new(true)).await;
    assert_eq!(check_counts(&client).await, 16);

    let repository = DataDir::new();
    let from = repository.path().to_str().unwrap();
    let stop = AtomicBool::new(false);
    let back_up = async {
        // A shard may still be moving to the second broker, which fails a backup.
        until("the backup succeeds", async || client.admin().backup(from.to_owned()).await.ok())
            .await;
        stop.store(true, Ordering::Relaxed);
    };
    tokio::join!(produce(&client, &stop), back_up);
    let backup = DataDir::restored_from(repository.path());
    let dir = backup.path().to_str().unwrap();
    until("a second backup succeeds", async || client.admin().backup(from.to_owned()).await.ok())
        .await;
    let produced = read_all(&client, "t").await.len();
    drop(cluster);
    let data = DataDir::new();
    let standalone = PROGRAM.run(&["restore", from, "--data", data.path().to_str().unwrap()]).await;
    standalone.rejected(2, "has 2 shards, so it needs a cluster");
    let uploaded = ObjectStore::directory();
    let restore = ["restore", from, "--store", &uploaded.url()].map(str::to_owned);
    PROGRAM.run(&restore).await.ok();
    PROGRAM.run(&restore).await.rejected(1, "already contains a cluster's log");
    let used = Box::pin(check_uploaded(uploaded, produced)).await;

    let shard = backup.path().join("shard-1");
    assert_refused(&backup.copy(), &[], "is the backup of a cluster").await;
    assert_refused(&DataDir::copy_of(&shard), &[], "shares topics").await;
    assert_not_restored(&ObjectStore::directory(), &shard, "shares topics").await;
    let store = ObjectStore::directory();
    let incomplete = backup.copy();
    fs::remove_dir_all(incomplete.path().join("shard-1")).unwrap();
    assert_not_restored(&store, incomplete.path(), "is incomplete").await;
    fs::remove_file(incomplete.path().join("shards.json")).unwrap();
    assert_not_restored(&store, incomplete.path(), "is incomplete").await;

    // A file in place of its temporary copy interrupts the restore after the controller shard.
    let (url, blocked) = (store.url(), DataDir::new());
    fs::write(blocked.path().join("restoring-1"), "").unwrap();
    assert_refused(&blocked, &["--store", &url, "--restore-from", dir], "shard-1").await;
    assert_refused(&DataDir::new(), &["--store", &url], "was interrupted").await;

    // A broker has opened the second shard before the restore began.
    let raced = DataDir::copy_of(directory_of(&url));
    fs::rename(used.path().join("shards/1"), raced.path().join("shards/1")).unwrap();
    let raced_url = format!("file://{}", raced.path().display());
    let flags = ["--store", &raced_url, "--restore-from", dir];
    assert_refused(&DataDir::new(), &flags, "already contains a cluster's log").await;

    let mut restored = Cluster::start(PROGRAM, store, 0).await;
    restored.add(0, &DataDir::new(), &["--restore-from", dir]).await;
    for shard in 0..2 {
        restored.owner_of(shard).await;
    }
    let client = restored.brokers[&0].client().await;
    let count = check_counts(&client).await;
    assert!(count >= 16, "{count}");
    check_lost_links(&client).await;
    produce(&client, &AtomicBool::new(true)).await;
    assert_eq!(check_counts(&client).await, count + 16);
    let other = ["--store", &url, "--shards", "3"];
    assert_refused(&DataDir::new(), &other, "has a shard count of 2").await;
}
