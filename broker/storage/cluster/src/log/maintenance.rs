//! Background maintenance of a log on an object store.
//!
//! SlateDB compacts and deletes objects. This module decides which slices are unused, which are
//! worth rewriting, and which rows survive a compaction.

mod filter;
mod scheduler;

pub(super) use filter::KeepLive;
pub(super) use scheduler::SliceScheduler;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use logmill_log::{
    CleanerStats, Error, KeyCompaction, LagTracker, Log as _, LogHost, LogMaintenance,
    MaintenanceTask, NotCommitted,
};
use logmill_model::{Csn, Offset, PartitionId};
use logmill_platform::MemoryUse;
use parking_lot::RwLock;
use slatedb::manifest::{Segment, SortedRun, SsTableView};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::reader::SlateLog;
use super::rows::{self, Slice};
use super::{Shared, failed};

const INTERVAL: Duration = Duration::from_secs(10);
/// Number of entries between producer checkpoints. A failover replays the later entries.
const CHECKPOINT_ENTRIES: u64 = 50_000;
/// Minimum interval between key compactions.
const COMPACT_KEYS_EVERY: Duration = Duration::from_secs(60);
/// Less new data than this in compacted partitions waits for [`COMPACT_LITTLE_EVERY`].
const NEW_BYTES_MIN: u64 = 64 << 10;
const COMPACT_LITTLE_EVERY: Duration = Duration::from_secs(3600);
/// The average rate at which compacted partitions are rewritten while they grow slowly, per second.
const REWRITE_BYTES_PER_SECOND: u64 = 64 << 10;
/// The same limit for rewrites that a topic's maximum compaction lag requires.
const OVERDUE_BYTES_PER_SECOND: u64 = 4 << 20;
/// Interval between flushes of the memtable, which let the garbage collector proceed.
const FLUSH_EVERY: Duration = Duration::from_secs(60);
/// A smaller memtable is not worth the requests of a flush.
const FLUSH_BYTES_MIN: u64 = 1 << 20;
/// How long tombstones are retained by default, so that readers see them.
const TOMBSTONES_KEPT: Duration = Duration::from_secs(24 * 3600);
const READ_BYTES: usize = 4 << 20;

/// State consulted by the compactor. Created before the log is open.
#[derive(Default)]
pub(super) struct Compactions {
    log: OnceLock<Weak<Shared>>,
    keys: RwLock<Option<Arc<KeyCompaction>>>,
    /// Set when `keys` is new, until a rewrite of the compacted partitions is scheduled.
    has_new_keys: AtomicBool,
    /// Set when tables are about to be replaced, until the next memtable flush for that reason.
    has_garbage: AtomicBool,
}

impl Compactions {
    /// Attaches the opened log.
    pub(super) fn attach(&self, log: &Arc<Shared>) {
        // The former owner may have left garbage, and its WAL was replayed into the memtable.
        self.has_garbage.store(true, Ordering::Release);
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

/// The state of the maintenance task.
struct Progress {
    /// When keys were last read.
    keys_read: Instant,
    /// The bytes that had been appended to compacted partitions by then.
    keys_read_at: u64,
    /// Whether a minimum lag or an open transaction kept some keys from being read.
    has_unread_keys: bool,
    /// One in this many keys fit in memory then.
    sample_interval: u64,
    lags: LagTracker,
    /// When a flush was last considered.
    flush_checked: Instant,
}

impl SlateMaintenance {
    async fn run(self: Arc<Self>, host: Arc<dyn LogHost>, stop: CancellationToken) {
        let now = Instant::now();
        let mut progress = Progress {
            keys_read: now,
            keys_read_at: 0,
            has_unread_keys: false,
            sample_interval: 1,
            lags: LagTracker::default(),
            flush_checked: now,
        };
        while timeout(INTERVAL, stop.cancelled()).await.is_err() {
            match self.run_once(&*host, &mut progress).await {
                Ok(()) => self.stats.send_modify(|stats| stats.jobs += 1),
                Err(Error::Fenced { .. }) => return,
                Err(error) => {
                    tracing::warn!(%error, "log maintenance failed; no data was lost");
                    self.stats.send_modify(|stats| stats.failed_jobs += 1);
                }
            }
        }
    }

    async fn run_once(&self, host: &dyn LogHost, progress: &mut Progress) -> Result<(), Error> {
        let shared = &self.log.0;
        shared.caches.count_logs();
        shared.caches.read_ahead.remove_expired();
        let compacts_keys = self.is_key_compaction_due(host, progress);
        // Only entries that are in the checkpoint are compacted.
        let entries_max = if compacts_keys { 0 } else { CHECKPOINT_ENTRIES };
        if shared.newest().0.0 > host.checkpointed_csn().0 + entries_max {
            match host.checkpoint().await {
                Ok(()) => {}
                Err(NotCommitted::Rejected(why)) => {
                    tracing::warn!(why, "failed to checkpoint producers");
                }
                Err(NotCommitted::Unknown) => return Ok(()),
            }
        }
        if compacts_keys {
            self.compact_keys(host, progress).await?;
        }
        if progress.flush_checked.elapsed() >= FLUSH_EVERY {
            progress.flush_checked = Instant::now();
            let flushed = self.release_garbage().await;
            flushed.map_err(|error| failed("write to", &shared.place, &error))?;
        }
        Ok(())
    }

    /// Key compaction reads and rewrites all compacted partitions, so it runs when they have grown
    /// by half, or after a time that is proportional to their size. A maximum lag shortens that.
    /// If only a part of the keys fits in memory, it runs that much more often.
    fn is_key_compaction_due(&self, host: &dyn LogHost, progress: &Progress) -> bool {
        let shared = &self.log.0;
        let new = shared.partitions.appended_bytes(Slice::COMPACTED) - progress.keys_read_at;
        let manifest = shared.db.manifest();
        let stored = manifest.segment(&Slice::COMPACTED.0.to_be_bytes()).map_or(0, stored_bytes);
        let pause = Duration::from_secs(stored / OVERDUE_BYTES_PER_SECOND).max(COMPACT_KEYS_EVERY);
        if progress.keys_read.elapsed() >= pause && self.is_overdue(host, &progress.lags) {
            return true;
        }
        if new == 0 && !progress.has_unread_keys {
            return false;
        }
        let paced = Duration::from_secs(stored / REWRITE_BYTES_PER_SECOND);
        let interval = if new < NEW_BYTES_MIN {
            paced.max(COMPACT_LITTLE_EVERY)
        } else if new < stored / 3 / progress.sample_interval {
            paced.max(COMPACT_KEYS_EVERY)
        } else {
            COMPACT_KEYS_EVERY
        };
        progress.keys_read.elapsed() >= interval
    }

    /// Whether a partition has reached the maximum lag of its topic.
    fn is_overdue(&self, host: &dyn LogHost, lags: &LagTracker) -> bool {
        let (rules, now) = (host.compaction_rules(), host.confirmed_now());
        self.log.partitions().iter().any(|(id, ends)| {
            lags.is_overdue(*id, ends, &rules, now, TOMBSTONES_KEPT) && self.log.0.is_compacted(*id)
        })
    }

    /// Reads the keys of compacted partitions, and requests a rewrite.
    async fn compact_keys(&self, host: &dyn LogHost, progress: &mut Progress) -> Result<(), Error> {
        let shared = &self.log.0;
        let appended = shared.partitions.appended_bytes(Slice::COMPACTED);
        // A broker may own several shards.
        let all_shards = MemoryUse::Compaction.default_bytes();
        let bytes_max = (all_shards / 4).max(64 << 20).min(all_shards);
        let mut keys = KeyCompaction::new(host, &shared.times, bytes_max as usize, TOMBSTONES_KEPT);
        // A backup that starts after this check includes all entries that `keys` accepts.
        if shared.is_copying.load(Ordering::Acquire) {
            progress.keys_read = Instant::now();
            return Ok(());
        }
        let ends = self.read_keys(&mut keys).await?;
        // Only tables are rewritten.
        shared.flush_memtable().await.map_err(|error| failed("write to", &shared.place, &error))?;
        progress.lags = keys.lags(&ends);
        progress.sample_interval = keys.sample_interval();
        progress.has_unread_keys =
            ends.iter().any(|(id, end)| !id.topic.is_internal() && *end < self.log.end_offset(*id));
        *self.compactions.keys.write() = Some(Arc::new(keys));
        self.compactions.has_new_keys.store(true, Ordering::Release);
        progress.keys_read = Instant::now();
        progress.keys_read_at = appended;
        Ok(())
    }

    /// Flushes the memtable if that allows WAL objects or tables to be deleted.
    async fn release_garbage(&self) -> Result<(), slatedb::Error> {
        let shared = &self.log.0;
        // SlateDB deletes only tables that are older than the latest flush, so an idle log needs
        // another one.
        if self.compactions.has_garbage.swap(false, Ordering::AcqRel) {
            shared.db.put(rows::TOUCHED, []).await?;
        } else if shared.bytes_since(&shared.frozen_bytes) < FLUSH_BYTES_MIN {
            return Ok(());
        }
        shared.flush_memtable().await
    }

    /// Reads all keys of compacted partitions. Returns how far each partition was read.
    async fn read_keys(
        &self,
        keys: &mut KeyCompaction,
    ) -> Result<Vec<(PartitionId, Offset)>, Error> {
        let shared = &self.log.0;
        let mut read = Vec::new();
        for (partition, ends) in self.log.partitions() {
            if !shared.is_compacted(partition) {
                continue;
            }
            let mut next = ends.start;
            let mut deferred = None;
            while next < ends.end && deferred.is_none() {
                let batches = self.log.read(partition, next, READ_BYTES).await?;
                let Some(last) = batches.last() else { break };
                next = last.envelope.end_offset();
                let first = batches.iter().find(|stored| !keys.add(stored));
                deferred = first.map(|stored| stored.envelope.base_offset);
            }
            shared.partitions.bypass_tail(partition, next.min(ends.end));
            read.push((partition, deferred.unwrap_or(ends.end)));
        }
        Ok(read)
    }
}

/// The size of a slice's tables.
fn stored_bytes(segment: &Segment) -> u64 {
    let new: u64 = segment.l0().iter().map(SsTableView::estimate_size).sum();
    new + segment.compacted().iter().map(SortedRun::estimate_size).sum::<u64>()
}

/// The newest entry whose producers are in a checkpoint.
fn checkpointed(shared: &Shared) -> Csn {
    let host = shared.host.get().and_then(Weak::upgrade);
    host.map_or(Csn::ZERO, |host| host.checkpointed_csn())
}
