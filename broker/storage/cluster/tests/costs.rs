//! The requests and bytes that a log costs. Run with `--nocapture` to see the counts.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use logmill_cluster::Sizes;
use logmill_log::{CompactionTimes, Durability, Error, StoredBatch};
use logmill_model::{Offset, PartitionId, Record, RecordBatch, ShardId};
use metrics::set_default_local_recorder;
use tokio::time::Instant;

use crate::harness::counted::{COMPACTED, CountedStore, LATENCY, Shard, skip};
use crate::log::{batch, partition};

const PARTITIONS: u32 = 8;
/// The time within which garbage is deleted.
const CLEANUP: Duration = Duration::from_secs(240);

fn all_partitions() -> Vec<PartitionId> {
    (0..PARTITIONS).map(partition).collect()
}

fn total_bytes(batches: &[StoredBatch]) -> u64 {
    batches.iter().map(|stored| stored.bytes() as u64).sum()
}

/// Writes 16 MiB in enough commits to fill several tables. Returns their size.
async fn write_backlog(shard: &mut Shard) -> u64 {
    let records = batch(&vec![vec![7; 1000]; 8]);
    for index in 0..2100 {
        shard.commit(partition(index % PARTITIONS), records.clone()).await;
    }
    shard.log.stats().journal_bytes
}

#[track_caller]
fn assert_ratio(what: &str, bytes: u64, useful: u64) {
    eprintln!("{what}: {bytes} / {useful} = {:.2}", bytes as f64 / useful as f64);
    assert!(2 * bytes <= 3 * useful, "{what}: {bytes} bytes for {useful}");
}

#[tokio::test(start_paused = true)]
async fn a_backlog_is_fetched_once_for_any_fetch_size() {
    let store = CountedStore::new();
    let _recorder = set_default_local_recorder(&store);
    let mut shard = store.open(false).await;
    let backlog = write_backlog(&mut shard).await;
    skip(CLEANUP).await;
    for (bytes_max, consumers) in [(1 << 20, 1), (64 << 10, 1), (1, 2)] {
        shard = store.open(false).await;
        store.report("before");
        let read = shard.consume(&all_partitions().repeat(consumers), bytes_max).await;
        assert_eq!(total_bytes(&read), backlog * consumers as u64);
        assert_ratio(&format!("fetches of {bytes_max}"), store.count("bytes get"), backlog);
        let requests = store.count("requests get table");
        eprintln!("{requests} GETs");
        assert!(requests <= backlog / (64 << 10), "{requests} requests");
    }
}

#[tokio::test(start_paused = true)]
async fn trimming_applies_to_batches_that_were_read_ahead() {
    let store = CountedStore::new();
    let mut shard = store.open(false).await;
    let id = partition(0);
    for value in 0..10 {
        shard.commit(id, batch(&[vec![value]])).await;
    }
    shard = store.open(false).await;
    assert_eq!(shard.log.read(id, Offset(0), 1).await.unwrap().len(), 1);
    shard.log.trim(id, Offset(5));
    assert!(matches!(shard.log.read(id, Offset(1), 1).await, Err(Error::OutOfRange { .. })));
    shard.commit(id, batch(&[vec![10]])).await;
    assert_eq!(shard.log.read(id, Offset(5), 1 << 20).await.unwrap().len(), 6);
}

#[tokio::test(start_paused = true)]
async fn garbage_and_trimmed_records_are_deleted_within_minutes() {
    let store = CountedStore::new();
    let _recorder = set_default_local_recorder(&store);
    let mut shard = store.open(false).await;
    let live = write_backlog(&mut shard).await;
    skip(CLEANUP).await;
    store.report("writing");
    assert_ratio("stored", store.stored_bytes("shards").await, live);
    for index in 2..PARTITIONS {
        shard.log.forget(partition(index));
    }
    skip(CLEANUP).await;
    let live = shard.log.stats().journal_bytes;
    assert_ratio("stored after trimming", store.stored_bytes("shards").await, live);
    shard = store.open(false).await;
    assert_eq!(total_bytes(&shard.consume(&[partition(0), partition(1)], 1 << 20).await), live);
    all_partitions().into_iter().for_each(|id| shard.log.forget(id));
    // This owner's clock started at the real time, so it is behind by the time that was skipped.
    skip(3 * CLEANUP).await;
    assert!(store.stored_bytes("shards/0/log/compacted").await < 64 << 10);
    shard.commit(partition(PARTITIONS), batch(&[vec![1]])).await;
    assert_eq!(store.open(false).await.consume(&[partition(PARTITIONS)], 1).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_small_topic_is_compacted_by_key_within_minutes() {
    let store = CountedStore::new();
    let mut shard = store.open(false).await;
    let record = |key: u8| Record {
        key: Some(vec![key].into()),
        value: Some(vec![7; 20].into()),
        ..Record::default()
    };
    let records = RecordBatch::from_records(&(0..100).map(record).collect::<Vec<_>>()).unwrap();
    let check = async |shard: &Shard| {
        let kept = shard.consume(&[COMPACTED], 1 << 20).await;
        assert_eq!(kept.iter().map(|stored| stored.envelope.records).sum::<u32>(), 100);
        assert_eq!(kept[0].envelope.end_offset(), shard.log.end_offset(COMPACTED));
    };
    // The second round merges new tables with the result of the first.
    for _ in 0..2 {
        for _ in 0..100 {
            shard.commit(COMPACTED, records.clone()).await;
        }
        skip(CLEANUP / 2).await;
        check(&shard).await;
    }
    check(&store.open(false).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_tombstone_expires_only_with_the_values_before_it() {
    let one = |key: u8, value: Option<Vec<u8>>| {
        let (key, value) = (Some(vec![key].into()), value.map(Into::into));
        RecordBatch::from_records(&[Record { key, value, ..Record::default() }]).unwrap()
    };
    for (is_compacted_later, expected) in [(false, &[2][..]), (true, &[0, 1, 2])] {
        let mut shard = CountedStore::new().open(false).await;
        shard.host.keeps_all.store(is_compacted_later, Ordering::Relaxed);
        shard.commit(COMPACTED, one(1, Some(vec![7]))).await;
        shard.host.keeps_all.store(false, Ordering::Relaxed);
        shard.commit(COMPACTED, one(1, None)).await;
        shard.commit(COMPACTED, one(2, Some(vec![7; 100 << 10]))).await;
        shard.host.elapsed_ms.store(48 * 3600 * 1000, Ordering::Relaxed);
        skip(CLEANUP / 2).await;
        let kept = shard.consume(&[COMPACTED], 1 << 20).await;
        let offsets: Vec<u64> = kept.iter().map(|stored| stored.envelope.base_offset.0).collect();
        assert_eq!(offsets, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_topic_is_compacted_by_its_own_times() {
    let mut shard = CountedStore::new().open(false).await;
    *shard.host.times.lock() = CompactionTimes {
        min_lag_ms: 10_000,
        max_lag_ms: Some(20_000),
        tombstones_kept_ms: Some(60_000),
        held_since: None,
    };
    for value in [Some(vec![7].into()), None] {
        let record = Record { key: Some(vec![1].into()), value, ..Record::default() };
        shard.commit(COMPACTED, RecordBatch::from_records(&[record]).unwrap()).await;
    }
    // The last batch stays when its tombstone has expired, so that consumers reach the end.
    for (elapsed_ms, expected) in [(0, &[1, 1][..]), (30_000, &[1]), (90_000, &[0])] {
        shard.host.elapsed_ms.store(elapsed_ms, Ordering::Relaxed);
        skip(CLEANUP / 2).await;
        let kept = shard.consume(&[COMPACTED], 1 << 20).await;
        let records: Vec<u32> = kept.iter().map(|stored| stored.envelope.records).collect();
        assert_eq!(records, expected, "after {elapsed_ms} ms");
    }
}

/// Submits 1 KB at an interval for a minute, without waiting for the acks.
async fn produce_for_a_minute(shard: &mut Shard, interval: Duration) {
    let records = batch(&[vec![7; 1000]]);
    let end = Instant::now() + Duration::from_secs(60);
    let mut last = None;
    while Instant::now() < end {
        last = Some(shard.append(partition(0), records.clone()));
        skip(interval).await;
    }
    assert_eq!(last.unwrap().await.unwrap(), Durability::Durable);
}

#[tokio::test(start_paused = true)]
async fn frequent_small_commits_share_writes() {
    let store = CountedStore::new();
    let _recorder = set_default_local_recorder(&store);
    let mut shard = store.open(false).await;
    skip(CLEANUP).await;
    store.report("opening");
    skip(Duration::from_secs(600)).await;
    assert_eq!(store.count("requests put"), 0);
    store.report("10 idle minutes");
    for (interval_ms, puts_max) in [(1000, 70), (25, 660), (10, 660)] {
        produce_for_a_minute(&mut shard, Duration::from_millis(interval_ms)).await;
        let puts = store.count("requests put");
        store.report(&format!("a minute with a commit every {interval_ms} ms"));
        assert!(puts <= puts_max, "{puts} PUTs");
    }
    skip(Duration::from_millis(200)).await;
    let begin = Instant::now();
    shard.commit(partition(0), batch(&[vec![1]])).await;
    assert!(begin.elapsed() < 2 * LATENCY, "an isolated commit does not wait");
}

#[tokio::test(start_paused = true)]
async fn without_a_write_interval_each_commit_is_written_at_once() {
    let store = CountedStore::new();
    let _recorder = set_default_local_recorder(&store);
    let bucket = store.connect(false).await.with_write_interval(Duration::ZERO);
    let mut shard = Shard::open(&Arc::new(bucket), ShardId(0), Sizes::default()).await;
    produce_for_a_minute(&mut shard, Duration::from_millis(50)).await;
    assert!(store.count("requests put wal") >= 1100);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_waits_for_each_ack_is_rarely_delayed() {
    let store = CountedStore::new();
    let _recorder = set_default_local_recorder(&store);
    let mut shard = store.open(false).await;
    let mut delayed = 0;
    for _ in 0..300 {
        let begin = Instant::now();
        shard.commit(partition(0), batch(&[vec![1]])).await;
        delayed += u32::from(begin.elapsed() >= 2 * LATENCY);
    }
    assert!(delayed <= 4, "{delayed} commits were delayed");
    assert_eq!(store.count("bytes put wal"), store.stored_bytes("shards/0/log/wal").await);
}

#[tokio::test(start_paused = true)]
async fn lanes_and_forwarders_are_paced_with_the_clients_of_their_shard() {
    let client = partition(0);
    for commits in
        [vec![PartitionId::CURSORS], [vec![PartitionId::SEGMENTS], vec![client; 9]].concat()]
    {
        let store = CountedStore::new();
        let _recorder = set_default_local_recorder(&store);
        let mut shard = store.open(false).await;
        // At first, the client is alone.
        for _ in 0..30 {
            shard.commit(client, batch(&[vec![1]])).await;
        }
        store.report("before");
        let begin = Instant::now();
        for id in commits.iter().cycle().take(300) {
            shard.commit(*id, batch(&[vec![1]])).await;
        }
        let requests = store.count("requests put") + store.count("requests list");
        let rate = requests as f64 / begin.elapsed().as_secs_f64();
        assert!(rate <= 12.0, "{rate} requests per second");
    }
}

#[tokio::test(start_paused = true)]
async fn administrative_changes_large_writes_and_lasting_backlogs_do_not_wait() {
    let interval = Duration::from_secs(1);
    let bucket = CountedStore::new().connect(false).await.with_write_interval(interval);
    let mut shard = Shard::open(&Arc::new(bucket), ShardId(0), Sizes::default()).await;
    for _ in 0..20 {
        shard.commit(PartitionId::CURSORS, batch(&[vec![1]])).await;
    }
    for (id, batches, bytes, backlog_intervals, waits) in [
        (PartitionId::CATALOG, 1, 1, 0, false),
        (PartitionId::AUDIT, 1, 1, 0, false),
        (partition(0), 1000, 1, 0, false),
        (partition(0), 999, 1, 0, true),
        (partition(0), 2, 512 << 10, 0, false),
        (PartitionId::CURSORS, 1, 1, 2, false),
        (PartitionId::CURSORS, 1, 1, 1, true),
    ] {
        let begin = Instant::now();
        let mut acks =
            Vec::from_iter((0..batches).map(|_| shard.append(id, batch(&[vec![1; bytes]]))));
        shard.writer.report_backlog(interval * backlog_intervals);
        assert_eq!(acks.pop().unwrap().await.unwrap(), Durability::Durable);
        assert_eq!(begin.elapsed() > interval / 2, waits, "{batches} batches for {id}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_disk_cache_survives_restarts_and_may_be_deleted() {
    let store = CountedStore::new();
    let _recorder = set_default_local_recorder(&store);
    let dir = tempfile::tempdir().unwrap();
    let mut shard = store.open(false).await;
    let backlog = write_backlog(&mut shard).await;
    skip(CLEANUP).await;
    for is_warm in [false, true, false] {
        let bucket = store.connect(false).await.with_disk_cache(dir.path()).await.unwrap();
        shard = Shard::open(&Arc::new(bucket), ShardId(0), Sizes::default()).await;
        store.report("before");
        if !is_warm {
            std::fs::remove_dir_all(dir.path()).unwrap();
        }
        assert_eq!(total_bytes(&shard.consume(&all_partitions(), 64 << 10).await), backlog);
        let fetched = store.count("bytes get table");
        assert_eq!(fetched < backlog / 2, is_warm, "{fetched} bytes");
        assert_ratio("with the disk cache", fetched, backlog);
    }
}

#[tokio::test(start_paused = true)]
async fn the_objects_that_fence_a_paused_owner_outlive_the_wal() {
    for is_local in [false, true] {
        let store = CountedStore::new();
        let _recorder = set_default_local_recorder(&store);
        let records = || batch(&[vec![7; 1000]]);
        let mut shard = store.open(is_local).await;
        shard.commit(partition(0), records()).await;
        shard = store.open(is_local).await;
        for _ in 0..5 {
            shard.commit(partition(0), records()).await;
        }
        skip(CLEANUP).await;
        assert!(store.count("requests delete wal") >= 5);
        assert_eq!(store.count("requests delete manifest"), 0);
        // The next write of each former owner would create one of these objects.
        assert_eq!(store.count_empty("shards/0/log/wal").await, 2);
        assert_eq!(store.open(is_local).await.consume(&[partition(0)], 1).await.len(), 6);
    }
}

#[tokio::test(start_paused = true)]
async fn shards_share_the_memory_for_tails_and_memtables() {
    let store = CountedStore::new();
    let bucket = Arc::new(store.connect(false).await);
    let mut first = Shard::open(&bucket, ShardId(0), Sizes::default()).await;
    let records = batch(&[vec![7; 512 << 10]]);
    for _ in 0..17 {
        first.commit(partition(0), records.clone()).await;
    }
    assert!(first.log.read_tail(partition(0), Offset(0), 1).is_some());
    let mut others = Vec::new();
    for shard in 1..16 {
        others.push(Shard::open(&bucket, ShardId(shard), Sizes::default()).await);
    }
    skip(Duration::from_secs(1)).await;
    assert!(first.log.read_tail(partition(0), Offset(0), 1).is_none());
    assert!(first.log.read_tail(partition(0), Offset(16), 1).is_some());
    assert!(store.stored_bytes("shards/0/log/compacted").await > 8 << 20);
}
