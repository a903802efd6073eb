//! Background maintenance of a log on an object store.
//!
//! SlateDB compacts and deletes objects. This module decides which slices are unused, which are
//! worth rewriting, and which rows survive a compaction.

mod filter;
mod scheduler;

pub(super) use filter::KeepLive;
pub(super) use scheduler::SliceScheduler;

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use logmill_log::{
    CleanerStats, Error, KeyCompaction, Log as _, LogHost, LogMaintenance, MaintenanceTask,
    NotCommitted,
};
use logmill_model::Csn;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::Shared;
use super::reader::SlateLog;
use super::rows::Slice;

const INTERVAL: Duration = Duration::from_secs(10);
/// Number of entries between producer checkpoints. A failover replays the later entries.
const CHECKPOINT_ENTRIES: u64 = 50_000;
/// Memory budget for the keys of compacted partitions.
const KEYS_BYTES_MAX: usize = 64 << 20;
/// Minimum of new data in compacted partitions before their keys are rescanned.
const NEW_BYTES_MIN: u64 = 16 << 20;
/// How long tombstones are retained, so that readers see them.
const TOMBSTONES_KEPT: Duration = Duration::from_secs(24 * 3600);
const READ_BYTES: usize = 4 << 20;

/// State consulted by the compactor. Created before the log is open.
#[derive(Default)]
pub(super) struct Compactions {
    log: OnceLock<Weak<Shared>>,
    keys: RwLock<Option<Arc<KeyCompaction>>>,
}

impl Compactions {
    /// Attaches the opened log.
    pub(super) fn attach(&self, log: &Arc<Shared>) {
        // Called once, when the log is opened.
        let _ = self.log.set(Arc::downgrade(log));
    }

    fn log(&self) -> Option<Arc<Shared>> {
        self.log.get()?.upgrade()
    }

    fn keys(&self) -> Option<Arc<KeyCompaction>> {
        self.keys.read().clone()
    }
}

#[derive(derive_more::Debug)]
#[debug("SlateMaintenance({log:?})")]
pub(super) struct SlateMaintenance {
    pub(super) log: SlateLog,
    pub(super) compactions: Arc<Compactions>,
    pub(super) stats: watch::Sender<CleanerStats>,
}

impl LogMaintenance for SlateMaintenance {
    fn watch(&self) -> watch::Receiver<CleanerStats> {
        self.stats.subscribe()
    }

    fn attach(self: Box<Self>, host: Arc<dyn LogHost>) -> MaintenanceTask {
        // This is the only call.
        let _ = self.log.0.host.set(Arc::downgrade(&host));
        let this = Arc::new(*self);
        Box::new(move |stop| Box::pin(Arc::clone(&this).run(Arc::clone(&host), stop)))
    }
}

impl SlateMaintenance {
    async fn run(self: Arc<Self>, host: Arc<dyn LogHost>, stop: CancellationToken) {
        let mut read_at = 0;
        while timeout(INTERVAL, stop.cancelled()).await.is_err() {
            match self.run_once(&*host, &mut read_at).await {
                Ok(()) => self.stats.send_modify(|stats| stats.jobs += 1),
                Err(Error::Fenced { .. }) => return,
                Err(error) => {
                    tracing::warn!(%error, "log maintenance failed; no data was lost");
                    self.stats.send_modify(|stats| stats.failed_jobs += 1);
                }
            }
        }
    }

    async fn run_once(&self, host: &dyn LogHost, read_at: &mut u64) -> Result<(), Error> {
        let shared = &self.log.0;
        let (newest, _) = shared.newest();
        if newest.0 > host.checkpointed_csn().0 + CHECKPOINT_ENTRIES {
            match host.checkpoint().await {
                Ok(()) => {}
                Err(NotCommitted::Rejected(why)) => {
                    tracing::warn!(why, "failed to checkpoint producers");
                }
                Err(NotCommitted::Unknown) => return Ok(()),
            }
        }
        let bytes = shared.partitions.appended_bytes(Slice::COMPACTED);
        let is_copying = shared.is_copying.load(Ordering::Acquire);
        if !is_copying && bytes - *read_at >= NEW_BYTES_MIN {
            let keys = self.read_keys(host).await?;
            let slot = &self.compactions.keys;
            *slot.write() = Some(Arc::new(keys));
            *read_at = bytes;
        }
        Ok(())
    }

    /// Reads all keys of compacted partitions.
    async fn read_keys(&self, host: &dyn LogHost) -> Result<KeyCompaction, Error> {
        let shared = &self.log.0;
        let mut keys = KeyCompaction::new(host, &shared.times, KEYS_BYTES_MAX, TOMBSTONES_KEPT);
        for (partition, ends) in self.log.partitions() {
            if !shared.is_compacted(partition) {
                continue;
            }
            let mut next = ends.start;
            while next < ends.end {
                let batches = self.log.read(partition, next, READ_BYTES).await?;
                let Some(last) = batches.last() else { break };
                next = last.envelope.end_offset();
                if !batches.iter().all(|stored| keys.add(stored)) {
                    break;
                }
            }
        }
        Ok(keys)
    }
}

/// The newest entry whose producers are in a checkpoint.
fn checkpointed(shared: &Shared) -> Csn {
    let host = shared.host.get().and_then(Weak::upgrade);
    host.map_or(Csn::ZERO, |host| host.checkpointed_csn())
}
