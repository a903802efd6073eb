//! The cleaner restarts after a panic, unless a job may be committed but not installed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use logmill_engine::{Engine, Options};
use logmill_log::faulty::FaultyStorage;
use logmill_log::{
    CleanerStats, CompactionRules, ExpectedState, LogFuture, LogHost, LogMaintenance, LogStore,
    MaintenanceTask, NotCommitted, Objects, OnFatal, OpenLog, TaskFuture,
};
use logmill_model::internal::SegmentsRecord;
use logmill_model::{Csn, DiskUsage, PartitionId, Timestamp};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{DEADLINE, create, expected, open, produce, read, wait};
use crate::harness::{options, topic};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Plan,
    Commit,
}

/// A log, its maintenance or its host, with a cleaner that panics once, in this step.
#[derive(Debug)]
struct Panicking<T> {
    inner: T,
    step: Step,
    has_panicked: AtomicBool,
}

impl<T> Panicking<T> {
    fn new(inner: T, step: Step) -> Self {
        Self { inner, step, has_panicked: AtomicBool::new(false) }
    }

    fn reach(&self, step: Step) {
        assert!(step != self.step || self.has_panicked.swap(true, Ordering::Relaxed), "scripted");
    }
}

impl LogStore for Panicking<Arc<dyn LogStore>> {
    fn objects(&self) -> Arc<dyn Objects> {
        self.inner.objects()
    }

    fn open(&self, expected: ExpectedState, on_fatal: OnFatal) -> LogFuture<'_, OpenLog> {
        Box::pin(async move {
            let opened = self.inner.open(expected, on_fatal).await?;
            let maintenance = Box::new(Panicking::new(opened.maintenance, self.step));
            Ok(OpenLog { maintenance, ..opened })
        })
    }

    fn free_bytes(&self) -> Option<u64> {
        self.inner.free_bytes()
    }

    fn disk_usage(&self, log_bytes: u64) -> LogFuture<'_, DiskUsage> {
        self.inner.disk_usage(log_bytes)
    }
}

impl LogMaintenance for Panicking<Box<dyn LogMaintenance>> {
    fn watch(&self) -> watch::Receiver<CleanerStats> {
        self.inner.watch()
    }

    fn attach(self: Box<Self>, host: Arc<dyn LogHost>) -> MaintenanceTask {
        let host = Panicking::new(host, self.step);
        self.inner.attach(Arc::new(host))
    }
}

impl LogHost for Panicking<Arc<dyn LogHost>> {
    fn commit(&self, records: Vec<SegmentsRecord>) -> TaskFuture<'_, Result<(), NotCommitted>> {
        Box::pin(async move {
            let committed = self.inner.commit(records).await;
            self.reach(Step::Commit);
            committed
        })
    }

    fn checkpoint(&self) -> TaskFuture<'_, Result<(), NotCommitted>> {
        self.inner.checkpoint()
    }

    fn checkpointed_csn(&self) -> Csn {
        self.inner.checkpointed_csn()
    }

    fn confirmed_now(&self) -> Timestamp {
        self.inner.confirmed_now()
    }

    fn compacted(&self) -> Box<dyn Fn(PartitionId) -> bool> {
        self.reach(Step::Plan);
        self.inner.compacted()
    }

    fn compaction_rules(&self) -> CompactionRules {
        self.inner.compaction_rules()
    }

    fn policies(&self) -> watch::Receiver<()> {
        self.inner.policies()
    }
}

/// Opens an engine whose cleaner panics once, and gives it work.
async fn start(storage: &FaultyStorage, modules: &TempDir, step: Step) -> Engine {
    let options = options(storage, modules.path());
    let log = Arc::new(Panicking::new(Arc::clone(&options.log), step));
    let engine = Engine::open(Options { log, ..options }).await.unwrap();
    create(&engine, &topic(), true).await;
    produce(&engine, &topic(), 0..400).await;
    engine
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cleaner_that_panics_is_reported_and_restarted() {
    let storage = FaultyStorage::new();
    let modules = tempfile::tempdir().unwrap();
    let engine = start(&storage, &modules, Step::Plan).await;
    wait(&engine, |stats| stats.reclaimed_bytes > 100_000).await;
    let panics = engine.status().await.panics;
    assert_eq!((panics[0].task.as_str(), panics[0].count), ("log maintenance", 1));
    assert_eq!(read(&engine).await.0, expected(400));
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_between_the_commit_of_a_job_and_its_installation_is_left_to_recovery() {
    let storage = FaultyStorage::new();
    let modules = tempfile::tempdir().unwrap();
    let engine = start(&storage, &modules, Step::Commit).await;
    let failure = timeout(DEADLINE, engine.failed()).await.unwrap();
    assert!(failure.contains("cleaner panicked"), "{failure}");
    engine.shutdown().await.unwrap();
    drop(engine);
    storage.restart();
    let again = open(&storage, &modules).await;
    assert_eq!(read(&again).await.0, expected(400));
    again.shutdown().await.unwrap();
}
