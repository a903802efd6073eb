//! [`LogStore`] in memory, for tests.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use logmill_model::{ClusterId, DiskUsage, Epoch, ShardId};
use tokio::sync::watch;

use crate::memory::MemoryLog;
use crate::traits::ready;
use crate::{
    CleanerStats, ExpectedState, LogFuture, LogHost, LogMaintenance, LogStore, MaintenanceTask,
    MemoryObjects, Objects, OnFatal, OpenLog, Recovered,
};

/// An in-memory log that survives being closed and reopened. Clones share the same store.
#[derive(Debug, Clone, Default)]
pub struct MemoryStore {
    pub log: MemoryLog,
    objects: MemoryObjects,
    /// The number of times that the log was opened, which is its latest epoch.
    starts: Arc<AtomicU64>,
}

impl LogStore for MemoryStore {
    fn objects(&self) -> Arc<dyn Objects> {
        Arc::new(self.objects.clone())
    }

    fn open(&self, _: ExpectedState, _: OnFatal) -> LogFuture<'_, OpenLog> {
        let (last_csn, last_time) = self.log.newest();
        let recovered = Recovered {
            cluster: ClusterId([1; 16]),
            shard: ShardId(0),
            epoch: Epoch(self.starts.fetch_add(1, Ordering::Relaxed) + 1),
            last_csn,
            last_time,
            unclean: false,
            is_restored: false,
        };
        let log = Arc::new(self.log.clone());
        let writer = self.log.writer();
        ready(Ok(OpenLog { log, writer, maintenance: Box::new(NoMaintenance), recovered }))
    }

    fn free_bytes(&self) -> Option<u64> {
        None
    }

    fn disk_usage(&self, _: u64) -> LogFuture<'_, DiskUsage> {
        ready(Ok(DiskUsage::default()))
    }
}

/// The maintenance of an in-memory log, which does nothing.
#[derive(Debug)]
struct NoMaintenance;

impl LogMaintenance for NoMaintenance {
    fn watch(&self) -> watch::Receiver<CleanerStats> {
        watch::Sender::default().subscribe()
    }

    fn attach(self: Box<Self>, _: Arc<dyn LogHost>) -> MaintenanceTask {
        Box::new(|_| Box::pin(async {}))
    }
}
