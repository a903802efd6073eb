//! Tests which records of transactions the shared reader returns.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use logmill_log::{Completion, Durability, LogWriter, MemoryStore, NewEntry, OnDiskLevel, Stopped};
use logmill_model::{AbortedRange, DiskLevel};
use logmill_wire::{ErrorCode, Fault};
use parking_lot::Mutex;

use super::*;
use crate::database::Database;
use crate::internal::TransactionResult;
use crate::testing::Disk as _;
use crate::testing::transactions::{
    begin, end, partition, plain, producer, remove_range, set_topic, transactional,
};
use crate::{Commit, Outcome};

/// A record, one each of the open transactions of producers 7 and 8, and another record.
async fn with_open_transactions() -> Arc<Database> {
    open_transactions_in(&MemoryStore::default()).await
}

async fn open_transactions_in(store: &MemoryStore) -> Arc<Database> {
    let (log, state) = store.open_log().unwrap();
    let db = Database::start(log, state, Clock::machine(), Duration::MAX, None).db;
    let mut commits: Vec<Commit> = vec![set_topic(Some(1)), plain(0)];
    for id in [7, 8] {
        commits.extend([begin(producer(id), 1), transactional(producer(id), 0)]);
    }
    commits.push(plain(0));
    for commit in commits {
        db.committer.commit(commit).await.unwrap();
    }
    db
}

/// As [`with_open_transactions`], after producer 7 has aborted and 8 has committed. Each poll of a read
/// completes one read of the log, and begins the next.
async fn with_slow_reads() -> Arc<Database> {
    let store = MemoryStore::default();
    let db = open_transactions_in(&store).await;
    db.committer.commit(end(producer(7), TransactionResult::Abort)).await.unwrap();
    db.committer.commit(end(producer(8), TransactionResult::Commit)).await.unwrap();
    store.log.slow_down_reads();
    db
}

/// Removes the aborted range of producer 7. It counts as a removal each time.
async fn remove_aborted(db: &Database) {
    let range = AbortedRange { partition: partition(0), producer: 7, first: Offset(1) };
    db.committer.commit(remove_range(range)).await.unwrap();
}

/// The number of records of each batch from an offset on. Each batch has one offset.
async fn counts(db: &Database, isolation: Isolation, from: u64) -> Vec<u32> {
    let read = db.reader.read_limited(&db.reads, isolation, partition(0), Offset(from), 1 << 20);
    read.await.unwrap().0.iter().map(|stored| stored.batch.record_count()).collect()
}

#[tokio::test]
async fn a_reader_stops_at_the_oldest_open_transaction() {
    let db = with_open_transactions().await;
    let stable_end = db.views.watch(partition(0));
    assert_eq!(counts(&db, Isolation::Committed, 0).await, [1]);
    assert_eq!(counts(&db, Isolation::Uncommitted, 0).await, [1; 4]);
    for from in 1..4 {
        assert!(counts(&db, Isolation::Committed, from).await.is_empty(), "{from}");
        assert!(db.reader.record_at(partition(0), Offset(from)).await.unwrap().is_none(), "{from}");
    }
    db.committer.commit(end(producer(8), TransactionResult::Commit)).await.unwrap();
    assert_eq!(counts(&db, Isolation::Committed, 0).await, [1]);
    assert_eq!(*stable_end.borrow(), Offset(1));
    db.committer.commit(end(producer(7), TransactionResult::Commit)).await.unwrap();
    assert_eq!(counts(&db, Isolation::Committed, 0).await, [1, 1, 1, 1, 0, 0]);
    assert_eq!(*stable_end.borrow(), Offset(6));
}

#[tokio::test]
async fn only_the_batches_of_an_aborted_transaction_come_without_records() {
    let db = with_open_transactions().await;
    for commit in [
        end(producer(7), TransactionResult::Abort),
        end(producer(8), TransactionResult::Commit),
        begin(producer(7), 1),
        transactional(producer(7), 0),
        end(producer(7), TransactionResult::Commit),
    ] {
        db.committer.commit(commit).await.unwrap();
    }
    assert_eq!(counts(&db, Isolation::Committed, 0).await, [1, 0, 1, 1, 0, 0, 1, 0]);
    assert_eq!(counts(&db, Isolation::Uncommitted, 0).await, [1, 1, 1, 1, 0, 0, 1, 0]);
    assert!(db.reader.record_at(partition(0), Offset(1)).await.unwrap().is_none());
    assert!(db.reader.record_at(partition(0), Offset(2)).await.unwrap().is_some());
}

#[tokio::test]
async fn a_reader_passes_a_gap_before_an_open_transaction() {
    let db = with_open_transactions().await;
    db.committer.commit(end(producer(7), TransactionResult::Commit)).await.unwrap();
    // What the log returns for offset 0 once compaction has removed the first two batches.
    let rest = db.log.read(partition(0), Offset(2), 1 << 20).await.unwrap();
    let batches = db.reader.committed(partition(0), Offset(0), rest, 0).unwrap().unwrap();
    assert_eq!(batches.len(), 1);
    let envelope = batches[0].envelope;
    assert_eq!((envelope.end_offset(), envelope.records), (Offset(2), 0));
    assert_eq!((envelope.producer, envelope.transaction), (None, None));
}

#[tokio::test]
async fn a_read_is_repeated_if_an_aborted_range_is_removed_during_it() {
    let db = with_open_transactions().await;
    db.committer.commit(end(producer(7), TransactionResult::Abort)).await.unwrap();
    let removed = db.reader.removed_ranges();
    let stale = db.log.read(partition(0), Offset(0), 1 << 20).await.unwrap();
    let (range, _) = db.views.transactions().index.aborted().next().unwrap();
    db.committer.commit(remove_range(range)).await.unwrap();
    assert!(db.reader.committed(partition(0), Offset(0), stale, removed).unwrap().is_none());
}

#[tokio::test]
async fn a_read_that_is_interrupted_each_time_fails_with_a_retryable_error() {
    let db = with_slow_reads().await;
    let mut read = pin!(db.reader.read(partition(0), Offset(2), 1));
    let mut limited =
        pin!(db.reader.read_limited(&db.reads, Isolation::Committed, partition(0), Offset(2), 1));
    for _ in 0..READ_TRIES_MAX {
        assert!(read.as_mut().now_or_never().is_none());
        assert!(limited.as_mut().now_or_never().is_none());
        remove_aborted(&db).await;
    }
    for error in [read.await.unwrap_err(), limited.await.unwrap_err()] {
        assert!(matches!(error, Error::ReadInterrupted), "{error}");
        let fault = Fault::from(error);
        assert_eq!((fault.code, fault.retryable), (ErrorCode::Unavailable, true));
    }
    assert!(db.reader.record_at(partition(0), Offset(2)).await.unwrap().is_some());
}

#[tokio::test]
async fn a_removal_during_the_wait_for_a_permit_does_not_repeat_the_read() {
    let db = with_slow_reads().await;
    let permits = Semaphore::new(0);
    let mut read =
        pin!(db.reader.read_limited(&permits, Isolation::Committed, partition(0), Offset(2), 1));
    assert!(read.as_mut().now_or_never().is_none());
    remove_aborted(&db).await;
    permits.add_permits(1);
    assert!(read.as_mut().now_or_never().is_none());
    let (batches, _permit) = read.now_or_never().expect("one read of the log").unwrap();
    assert_eq!(batches[0].envelope.records, 1);
}

#[tokio::test]
async fn a_committed_batch_that_is_trimmed_during_a_read_keeps_its_records() {
    let db = with_slow_reads().await;
    let mut read = pin!(db.reader.read(partition(0), Offset(0), 1 << 20));
    assert!(read.as_mut().now_or_never().is_none());
    db.log.trim(partition(0), Offset(6));
    let batches = read.await.unwrap();
    let records: Vec<_> = batches.iter().map(|stored| stored.batch.record_count()).collect();
    assert_eq!(records, [1, 0, 1, 1, 0, 0]);
}

#[tokio::test]
async fn a_read_is_out_of_range_if_its_batches_and_their_range_are_removed_during_it() {
    let db = with_slow_reads().await;
    let mut read = pin!(db.reader.read(partition(0), Offset(0), 1 << 20));
    assert!(read.as_mut().now_or_never().is_none());
    db.log.trim(partition(0), Offset(6));
    remove_aborted(&db).await;
    let error = read.await.unwrap_err();
    assert!(matches!(error, Error::OffsetOutOfRange { start: Offset(6), .. }), "{error}");
}

type HeldCompletions = Arc<Mutex<Vec<(Completion, Durability)>>>;

/// Makes entries visible, but holds their completions, so that the views lag behind the log.
#[derive(derive_more::Debug)]
#[debug("HoldingWriter")]
struct HoldingWriter {
    inner: Box<dyn LogWriter>,
    held: HeldCompletions,
}

impl LogWriter for HoldingWriter {
    fn append(&mut self, entry: NewEntry, done: Completion) -> Result<(), Stopped> {
        let held = Arc::clone(&self.held);
        self.inner.append(entry, Box::new(move |durability| held.lock().push((done, durability))))
    }

    fn disk_level(&self) -> DiskLevel {
        self.inner.disk_level()
    }

    fn watch_disk_level(&self, watcher: OnDiskLevel) {
        self.inner.watch_disk_level(watcher);
    }

    fn close(self: Box<Self>) -> Result<(), logmill_log::Error> {
        self.inner.close()
    }
}

#[tokio::test]
async fn a_reader_stops_at_a_transaction_that_the_log_shows_before_the_views() {
    let (mut log, state) = MemoryStore::default().open_log().unwrap();
    let held = HeldCompletions::default();
    log.writer = Box::new(HoldingWriter { inner: log.writer, held: Arc::clone(&held) });
    let db = Database::start(log, state, Clock::machine(), Duration::MAX, None).db;
    let mut handles = Vec::new();
    for commit in [
        set_topic(Some(1)),
        plain(0),
        begin(producer(7), 1),
        transactional(producer(7), 0),
        end(producer(7), TransactionResult::Abort),
    ] {
        handles.push(db.sequencer.propose(commit).await.unwrap());
    }
    assert_eq!(db.views.transactions().index.first_open(partition(0)), None);
    assert_eq!(counts(&db, Isolation::Uncommitted, 0).await, [1, 1, 0]);

    let completions = std::mem::take(&mut *held.lock());
    assert_eq!(completions.len(), handles.len());
    for ((done, durability), handle) in completions.into_iter().zip(handles) {
        assert_eq!(counts(&db, Isolation::Committed, 0).await, [1]);
        assert_eq!(db.views.stable_end(partition(0)), Offset(1));
        let (_, for_compaction) = db.views.transaction_index();
        assert_eq!(for_compaction.first_open(partition(0)), Some(Offset(1)));
        done(durability);
        assert!(matches!(handle.await, Outcome::Committed(_)));
    }
    assert_eq!(counts(&db, Isolation::Committed, 0).await, [1, 0, 0]);
}
