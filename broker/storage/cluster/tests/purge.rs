//! A purge removes the bytes of deleted data from all objects of a bucket.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use logmill_cluster::{Bucket, Sizes};
use logmill_log::Purge;
use logmill_model::{Offset, PartitionId, Record, RecordBatch, ShardId};
use tokio::time::timeout;

use crate::harness::counted::{COMPACTED, CountedStore, Shard, skip};
use crate::log::erased::{ERASED_KEY, everything, secret, secrets_in};
use crate::log::{batch, partition};

/// The names of the secrets that [`plant`] stores, and that a purge must remove.
const SECRETS: [&str; 8] =
    ["erased", "deleted", "trimmed", "cut", "restored", "superseded", "tombstoned", "newest"];
/// The time within which a purge of these small logs must complete.
const PURGE_TIME_MAX: Duration = Duration::from_secs(3600);
const DAY_MS: u64 = 24 * 3_600_000;

fn record(key: &str, value: Option<Vec<u8>>) -> Record {
    Record { key: Some(key.to_owned().into()), value: value.map(Into::into), ..Record::default() }
}

fn with_secret(key: &str, name: &str) -> Record {
    record(key, Some(secret(name)))
}

/// Opens the shard on another broker, with several slices and memory for `keys_bytes` of keys.
async fn open(store: &CountedStore, keys_bytes: usize) -> Shard {
    let sizes =
        Sizes { chunk_bytes: 8 << 10, slice_bytes: 64 << 10, keys_bytes, ..Sizes::default() };
    Shard::open(&Arc::new(store.connect(false).await), ShardId(0), sizes).await
}

async fn commit(shard: &mut Shard, id: PartitionId, records: &[Record]) {
    shard.commit(partition(0), batch(&vec![vec![7; 1000]; 20])).await;
    shard.commit(id, RecordBatch::from_records(records).unwrap()).await;
}

/// Stores each of the [`SECRETS`] among records that stay.
async fn plant(shard: &mut Shard) {
    let kept = || record("kept", Some(vec![1]));
    commit(shard, partition(1), &[kept(), with_secret(ERASED_KEY, "erased"), kept()]).await;
    commit(shard, partition(2), &[with_secret("key", "deleted")]).await;
    commit(shard, partition(3), &[with_secret("key", "trimmed")]).await;
    commit(shard, partition(3), &[with_secret("key", "cut"), kept()]).await;

    // A restore stores the batches of a compacted topic among those of all others, as here.
    shard.host.keeps_all.store(true, Ordering::Relaxed);
    commit(shard, COMPACTED, &[with_secret("c", "restored")]).await;
    shard.host.keeps_all.store(false, Ordering::Relaxed);
    commit(shard, COMPACTED, &[with_secret("a", "superseded"), with_secret("b", "tombstoned")])
        .await;
    commit(shard, COMPACTED, &[record("a", Some(vec![1])), record("b", None), record("c", None)])
        .await;
    commit(shard, partition(1), &[with_secret(ERASED_KEY, "newest")]).await;
}

/// Does what the engine does whenever it opens a log with the records of [`plant`], two days later.
fn delete(shard: &Shard) {
    shard.log.forget(partition(2));
    shard.log.trim(partition(3), Offset(2));
    shard.host.elapsed_ms.store(2 * DAY_MS, Ordering::Relaxed);
}

async fn purge(shard: &Shard, purge: Arc<Purge>) {
    timeout(PURGE_TIME_MAX, shard.log.purge(purge)).await.expect("the purge completes").unwrap();
}

async fn count(shard: &Shard, id: PartitionId) -> u32 {
    shard.consume(&[id], 1 << 20).await.iter().map(|stored| stored.envelope.records).sum()
}

/// Checks that the secrets of [`plant`] are gone, and that its other records are not.
async fn check_purged(store: &CountedStore, shard: &Shard) {
    assert_eq!(secrets_in(&store.contents().await, &SECRETS), [""; 0]);
    assert_eq!(count(shard, partition(0)).await, 8 * 20);
    assert_eq!(count(shard, partition(1)).await, 2);
    assert_eq!(count(shard, COMPACTED).await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_purge_removes_all_deleted_data_from_an_idle_log() {
    let store = CountedStore::new();
    let mut shard = open(&store, 1 << 20).await;
    plant(&mut shard).await;
    delete(&shard);
    assert_eq!(secrets_in(&store.contents().await, &SECRETS), SECRETS);

    purge(&shard, Purge::new(everything())).await;
    check_purged(&store, &shard).await;
    check_purged(&store, &open(&store, 1 << 20).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_cluster_with_an_escaped_prefix_opens_whole_and_is_purged() {
    let store = CountedStore::new();
    let mut first = open(&store, 1 << 20).await;
    plant(&mut first).await;
    // The second owner fences the first.
    let mut second = open(&store, 1 << 20).await;
    second.commit(partition(4), batch(&[vec![1]])).await;
    drop((first, second));
    store.move_to_escaped_prefix().await;

    let bucket = Arc::new(store.connect_to_escaped_prefix().await);
    let shard = Shard::open(&bucket, ShardId(0), Sizes::default()).await;
    assert_eq!(count(&shard, partition(4)).await, 1);
    delete(&shard);
    purge(&shard, Purge::new(everything())).await;
    check_purged(&store, &shard).await;
    let paths = store.paths().await;
    assert!(paths.iter().any(|path| path.starts_with("m%C3%BCnchen/shards/0/log/compacted/")));
}

#[tokio::test(start_paused = true)]
async fn a_purge_removes_the_abandoned_uploads_of_its_shard() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = Bucket::open(&format!("file://{}", dir.path().display()), Some(2)).await.unwrap();
    let uploads = ["0/log/compacted/1.sst#1", "0/log/wal/9.sst#2", "1/log/compacted/1.sst#1"];
    let uploads = uploads.map(|name| dir.path().join("shards").join(name));
    for upload in &uploads {
        std::fs::create_dir_all(upload.parent().unwrap()).unwrap();
        std::fs::write(upload, secret("erased")).unwrap();
    }

    let shard = Shard::open(&Arc::new(bucket), ShardId(0), Sizes::default()).await;
    purge(&shard, Purge::new(everything())).await;
    assert_eq!(uploads.map(|upload| upload.exists()), [false, false, true]);
}

/// The next owner's clock starts at the real time, so it is also behind the first owner's last flush.
#[tokio::test(start_paused = true)]
async fn the_next_owner_resumes_an_interrupted_purge() {
    for interrupted_after_ms in [10, 3000, 12_000, 60_000] {
        let store = CountedStore::new();
        let mut shard = open(&store, 1 << 20).await;
        plant(&mut shard).await;
        delete(&shard);
        let first = Purge::new(everything());
        let purging = shard.log.purge(Arc::clone(&first));
        timeout(Duration::from_millis(interrupted_after_ms), purging).await.unwrap_err();

        let next = open(&store, 1 << 20).await;
        drop(shard);
        delete(&next);
        purge(&next, Purge::resume(everything(), first.progress().position)).await;
        check_purged(&store, &next).await;
    }
}

#[tokio::test(start_paused = true)]
async fn all_keys_are_compacted_although_few_fit_in_memory() {
    let store = CountedStore::new();
    let mut shard = open(&store, 4000).await;
    let names = Vec::from_iter((0..300).map(|key| format!("old {key}")));
    let old = names.iter().map(|name| with_secret(name, name));
    commit(&mut shard, COMPACTED, &Vec::from_iter(old)).await;
    let new = names.iter().map(|name| record(name, Some(vec![1])));
    commit(&mut shard, COMPACTED, &Vec::from_iter(new)).await;
    skip(Duration::from_secs(1)).await;

    purge(&shard, Purge::new(everything())).await;
    let names = Vec::from_iter(names.iter().map(String::as_str));
    assert_eq!(secrets_in(&store.contents().await, &names), [""; 0]);
    assert_eq!(count(&shard, COMPACTED).await, 300);
}
