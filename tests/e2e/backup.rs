//! Online backups: each is a point-in-time copy that a broker can start on.

mod generations;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use logmill_client::Client;
use logmill_tests::{Broker, DataDir, Setup, read_all, record, text, within};

use crate::PROGRAM;

const TOPIC: &str = "t";
/// Several batches, so that the backup takes some time while producing continues.
const BEFORE: u64 = 20_000;

/// Sends records numbered from `first` until `stop` is set, or `count` of them; returns the number
/// after the last acknowledged one.
async fn produce(client: &Client, first: u64, count: u64, stop: &AtomicBool) -> u64 {
    let producer = client.producer(TOPIC.parse().unwrap()).await.unwrap();
    let mut sent = first;
    while sent < first + count && !stop.load(Ordering::Acquire) {
        let mut acks = Vec::new();
        for n in sent..(sent + 500).min(first + count) {
            let value = format!("{n} {}", "x".repeat(200));
            acks.push(producer.send(record(&n.to_string(), value)).await.unwrap());
        }
        sent += acks.len() as u64;
        for ack in acks {
            within("an ack", ack.wait()).await.unwrap();
        }
    }
    sent
}

/// The numbers of the stored records, in order.
async fn numbers(broker: &Broker) -> Vec<u64> {
    let records = read_all(&broker.client().await, TOPIC).await;
    let number = |text: &str| text.split_once(' ').unwrap().0.parse().unwrap();
    records.iter().map(|stored| number(text(&stored.record))).collect()
}

#[tokio::test]
async fn a_backup_into_the_brokers_own_directory_is_rejected() {
    let broker = Broker::start(PROGRAM).await;
    for subdir in ["", "segments", "new/one"] {
        let to = broker.data().path().join(subdir);
        let rejected = broker.logmill(&["backup", to.to_str().unwrap()]).await;
        rejected.rejected(1, "is in the broker's own data directory");
    }
    assert!(!broker.data().path().join("new").exists());
}

#[tokio::test]
async fn a_backup_under_load_is_a_consistent_prefix_that_a_broker_can_start_on() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic(TOPIC, 1).await;
    let client = broker.client().await;
    let stop = Arc::new(AtomicBool::new(false));
    let before = produce(&client, 0, BEFORE, &stop).await;
    let load = {
        let client = client.clone();
        let stop = Arc::clone(&stop);
        tokio::spawn(async move { produce(&client, before, u64::MAX / 2, &stop).await })
    };
    let to = DataDir::new();
    let path = to.path().to_str().unwrap();
    let report: serde_json::Value =
        broker.logmill(&["backup", path, "-o", "json"]).await.ok().json_line();
    assert_eq!(report["to"], path);
    assert!(report["copied_bytes"].as_u64().unwrap() > BEFORE * 200, "{report}");
    let again: serde_json::Value =
        broker.logmill(&["backup", path, "-o", "json"]).await.ok().json_line();
    assert!(again["csn"].as_u64() > report["csn"].as_u64(), "{again}");
    stop.store(true, Ordering::Release);
    let sent = load.await.unwrap();

    let restored = Broker::start_on(PROGRAM, &DataDir::restored_from(to.path())).await;
    let kept = numbers(&restored).await;
    assert!((before..=sent).contains(&(kept.len() as u64)), "{} of {sent}", kept.len());
    assert!(kept.iter().copied().eq(0..kept.len() as u64), "a gap, or records out of order");
    // It works like any other broker.
    let client = restored.client().await;
    let stop = AtomicBool::new(false);
    let more = produce(&client, kept.len() as u64, 10, &stop).await;
    assert_eq!(numbers(&restored).await.len() as u64, more);
    let data = restored.data().path().to_str().unwrap();
    broker.logmill(&["backup", data]).await.rejected(1, "neither empty nor a backup");
}

#[tokio::test]
async fn an_incomplete_copy_of_a_backup_is_rejected() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic(TOPIC, 1).await;
    produce(&broker.client().await, 0, 500, &AtomicBool::new(false)).await;
    let to = broker.back_up().await;
    let journal = || std::fs::read_dir(to.path().join("journal")).unwrap();
    let mut files: Vec<_> = journal().map(|entry| entry.unwrap().path()).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "journal"));
    files.sort();
    let last = std::fs::File::options().write(true).open(files.pop().unwrap()).unwrap();
    last.set_len(last.metadata().unwrap().len() / 2).unwrap();
    let dir = to.path().to_str().unwrap();
    let names = journal().count();
    let found = PROGRAM.run(&["inspect", "verify", dir]).await.rejected(3, "restore from a backup");
    assert!(found.stdout.contains("according to backup.json"), "{found:?}");
    assert_eq!(journal().count(), names, "verify must not modify the directory");
    let exit = Broker::try_start(PROGRAM, Setup::on(&to)).await.unwrap_err();
    assert!(exit.stderr.contains("this copy of the backup is incomplete"), "{}", exit.stderr);
    PROGRAM.run(&["inspect", "repair", dir, "--accept-loss"]).await.ok();
    let restored = Broker::start_on(PROGRAM, &to).await;
    restored.logmill(&["produce", TOPIC, "more"]).await.ok();
}

#[tokio::test]
async fn a_fresh_volume_takes_a_backup_and_serves_as_a_data_directory() {
    let volume = || {
        let volume = DataDir::new();
        std::fs::create_dir_all(volume.path().join("lost+found")).unwrap();
        volume
    };
    let broker = Broker::start_on(PROGRAM, &volume()).await;
    broker.create_topic(TOPIC, 1).await;
    broker.produce(TOPIC, &["a"]).await;
    let volumes = [volume(), volume()];
    let [repository, data] = volumes.each_ref().map(|volume| volume.path().to_str().unwrap());
    broker.logmill(&["backup", repository]).await.ok();
    PROGRAM.run(&["restore", repository, "--data", data]).await.ok();
    let restored = Broker::start_on(PROGRAM, &volumes[1]).await;
    assert_eq!(restored.values(TOPIC).await, ["a"]);
}

#[tokio::test]
async fn a_backup_with_a_damaged_manifest_starts_only_after_a_repair() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic(TOPIC, 1).await;
    broker.produce(TOPIC, &["a"]).await;
    let to = broker.back_up().await;
    let dir = to.path().to_str().unwrap();
    std::fs::write(to.path().join("backup.json"), "x").unwrap();
    PROGRAM.run(&["inspect", "verify", dir]).await.rejected(3, "restore from a backup");
    let exit = Broker::try_start(PROGRAM, Setup::on(&to)).await.unwrap_err();
    assert!(exit.stderr.contains("backup.json is damaged"), "{}", exit.stderr);
    PROGRAM.run(&["inspect", "repair", dir, "--accept-loss"]).await.ok();
    let restored = Broker::start_on(PROGRAM, &to).await;
    assert_eq!(restored.values(TOPIC).await, ["a"]);
}
