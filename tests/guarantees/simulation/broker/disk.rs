//! One run's access to the faulty disk.
//!
//! The threads of a killed broker live on for a moment, so the disk can be detached from them. And the
//! cleaner waits for the model, so that it removes no record before the model has seen it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock};

use logmill_log::faulty::FaultyStorage;
use logmill_log::storage::{Storage, StorageFile, StorageLock, SyncSite};
use logmill_log::{
    CleanerStats, CompactionRules, ExpectedState, JournalStore, LogFuture, LogHost, LogMaintenance,
    LogStore, MaintenanceTask, NotCommitted, Objects, OnFatal, OpenLog, Recovered, Settings,
    TaskFuture,
};
use logmill_model::internal::SegmentsRecord;
use logmill_model::{Csn, DiskUsage, PartitionId, ShardId, Timestamp};
use tokio::sync::watch;

#[derive(Debug, Clone)]
pub(super) struct Disk {
    storage: Arc<Detachable>,
    store: JournalStore,
    /// A journal is always that of the controller shard, so this replaces what it reports.
    shard: ShardId,
    /// The number of snapshots that the model has seen.
    snapshots: watch::Sender<u64>,
}

impl Disk {
    pub(super) fn new(storage: FaultyStorage, place: &Path, shard: ShardId) -> Self {
        let storage = RwLock::new(Some(storage));
        let storage = Arc::new(Detachable { storage, place: place.to_owned() });
        // Small, so that a few records fill files and are read from them.
        let settings = Settings {
            journal_file_bytes: 16 << 10,
            tail_bytes: 16 << 10,
            scrub_bytes_per_second: 0,
            ..Settings::default()
        };
        let store = JournalStore::new(Arc::clone(&storage) as _, settings);
        Self { storage, store, shard, snapshots: watch::Sender::default() }
    }

    pub(super) fn detach(&self) {
        self.storage.storage.write().unwrap().take();
    }

    pub(super) fn count_snapshot(&self) {
        self.snapshots.send_modify(|count| *count += 1);
    }

    pub(super) fn admit_cleaner_always(&self) {
        self.snapshots.send_replace(u64::MAX);
    }
}

/// A disk with the files of a directory.
pub(super) fn load(directory: &Path) -> FaultyStorage {
    let storage = FaultyStorage::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(next) = directories.pop() {
        for path in std::fs::read_dir(next).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                directories.push(path);
            } else {
                let name = path.strip_prefix(directory).unwrap().to_str().unwrap();
                storage.set_contents(name, &std::fs::read(&path).unwrap());
            }
        }
    }
    storage
}

#[derive(Debug)]
struct Detachable {
    storage: RwLock<Option<FaultyStorage>>,
    /// A real directory, since a backup checks that its target is outside it.
    place: PathBuf,
}

impl Detachable {
    fn with<T>(&self, access: impl FnOnce(&FaultyStorage) -> io::Result<T>) -> io::Result<T> {
        let storage = self.storage.read().unwrap();
        access(storage.as_ref().ok_or_else(|| io::Error::other("the process was killed"))?)
    }
}

impl Storage for Detachable {
    fn place(&self) -> String {
        self.place.display().to_string()
    }

    fn available(&self) -> io::Result<u64> {
        self.with(Storage::available)
    }

    /// Only `status` uses this, for the disk usage, which the model ignores.
    fn visit(&self, _: &mut dyn FnMut(&Path, u64)) {}

    fn lock(&self) -> io::Result<Box<dyn StorageLock>> {
        self.with(Storage::lock)
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        self.with(|storage| storage.create_dir(dir))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.with(|storage| storage.list(dir))
    }

    fn create(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        self.with(|storage| storage.create(path))
    }

    fn open(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        self.with(|storage| storage.open(path))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.with(|storage| storage.rename(from, to))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.with(|storage| storage.remove(path))
    }

    fn sync_dir(&self, dir: &str, site: SyncSite) -> io::Result<()> {
        self.with(|storage| storage.sync_dir(dir, site))
    }
}

impl LogStore for Disk {
    fn objects(&self) -> Arc<dyn Objects> {
        self.store.objects()
    }

    fn open(&self, expected: ExpectedState, on_fatal: OnFatal) -> LogFuture<'_, OpenLog> {
        Box::pin(async move {
            let opened = self.store.open(expected, on_fatal).await?;
            let gated = Gated { inner: opened.maintenance, snapshots: self.snapshots.subscribe() };
            let recovered = Recovered { shard: self.shard, ..opened.recovered };
            Ok(OpenLog { maintenance: Box::new(gated), recovered, ..opened })
        })
    }

    fn free_bytes(&self) -> Option<u64> {
        self.store.free_bytes()
    }

    fn disk_usage(&self, log_bytes: u64) -> LogFuture<'_, DiskUsage> {
        self.store.disk_usage(log_bytes)
    }
}

/// The cleaner or its host, with the results of jobs held back.
#[derive(Debug)]
struct Gated<T> {
    inner: T,
    snapshots: watch::Receiver<u64>,
}

impl LogMaintenance for Gated<Box<dyn LogMaintenance>> {
    fn watch(&self) -> watch::Receiver<CleanerStats> {
        self.inner.watch()
    }

    fn attach(self: Box<Self>, host: Arc<dyn LogHost>) -> MaintenanceTask {
        self.inner.attach(Arc::new(Gated { inner: host, snapshots: self.snapshots }))
    }
}

impl LogHost for Gated<Arc<dyn LogHost>> {
    fn commit(&self, records: Vec<SegmentsRecord>) -> TaskFuture<'_, Result<(), NotCommitted>> {
        Box::pin(async move {
            let mut snapshots = self.snapshots.clone();
            // The next snapshot may have begun before the job did.
            let needed = snapshots.borrow().saturating_add(2);
            snapshots.wait_for(|seen| *seen >= needed).await.map_err(|_| NotCommitted::Unknown)?;
            self.inner.commit(records).await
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
        self.inner.compacted()
    }

    fn compaction_rules(&self) -> CompactionRules {
        self.inner.compaction_rules()
    }

    fn policies(&self) -> watch::Receiver<()> {
        self.inner.policies()
    }
}
