//! Background maintenance of a shard's log on an object store.
//!
//! SlateDB merges its table files and deletes obsolete objects. This module decides which *slices*
//! (separately stored parts of the database) are unused, which are worth rewriting, and which rows
//! survive a rewrite.
//!
//! *Key compaction* removes superseded records from compacted topics, which all share one slice.
//! The maintenance task first reads their keys. It then asks the scheduler (`scheduler.rs`) to
//! rewrite that slice, and the filter (`filter.rs`) drops the superseded records.
//!
//! A *purge* (`purge.rs`) has every slice with deleted data rewritten, however little that frees.
//!
//! A *producer checkpoint* saves the state of all producers, so that a failover need not rebuild it
//! from earlier commits.

mod filter;
mod purge;
mod scheduler;

pub(super) use filter::RowFilterSupplier;
pub(super) use purge::{checkpoint_producers, purge_everything};
pub(super) use scheduler::SliceScheduler;

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use logmill_log::{
    CleanerStats, ErasedRecords, Error, KeyCompaction, KeyRange, LagTracker, Log as _, LogHost,
    LogMaintenance, MaintenanceTask, NotCommitted,
};
use logmill_model::{Csn, Offset, PartitionId};
use parking_lot::{Mutex, RwLock};
use slatedb::manifest::{Segment, SortedRun, SsTableView};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::reader::SlateLog;
use super::rows::{self, Slice};
use super::{Shared, failed};
use filter::KeyRules;

/// The time between two runs of the maintenance task.
const INTERVAL: Duration = Duration::from_secs(10);
/// The number of commits after which a new producer checkpoint is written. A failover replays the
/// commits since the last one.
const CHECKPOINT_ENTRIES: u64 = 50_000;
/// Minimum interval between key compactions.
const COMPACT_KEYS_EVERY: Duration = Duration::from_secs(60);
/// The size in bytes that new data in compacted partitions must reach for a key compaction to run
/// soon. With less, it waits for at least [`COMPACT_LITTLE_EVERY`].
const NEW_BYTES_MIN: u64 = 64 << 10;
/// The minimum interval between key compactions while there is less new data than
/// [`NEW_BYTES_MIN`].
const COMPACT_LITTLE_EVERY: Duration = Duration::from_secs(3600);
/// The highest average rate at which compacted partitions are rewritten while they grow slowly.
const REWRITE_BYTES_PER_SECOND: u64 = 64 << 10;
/// The highest average rate at which compacted partitions are rewritten to meet a topic's maximum
/// compaction lag.
const OVERDUE_BYTES_PER_SECOND: u64 = 4 << 20;
/// The time between checks whether to flush the memtable, which lets SlateDB's garbage collector
/// delete objects.
const FLUSH_EVERY: Duration = Duration::from_secs(60);
/// The smallest memtable, in bytes, that is worth the requests of a periodic flush.
const FLUSH_BYTES_MIN: u64 = 1 << 20;
/// How long tombstones are retained by default, so that readers see them.
const TOMBSTONES_KEPT: Duration = Duration::from_secs(24 * 3600);
/// The size in bytes of each read with which key compaction collects keys.
const READ_BYTES: usize = 4 << 20;

/// The state that the maintenance task shares with SlateDB's compactor. It is created before the
/// log is open, since opening the database starts the compactor.
#[derive(Default)]
pub(super) struct Compactions {
    /// The log; unset until it is open.
    log: OnceLock<Weak<Shared>>,
    /// The keys that the latest key compaction has read; `None` before the first one.
    keys: RwLock<Option<Arc<KeyRules>>>,
    /// Locked by a key compaction while it reads keys, and by a purge, which relies on its own.
    reading_keys: tokio::sync::Mutex<()>,
    /// The records that the running purge removes; `None` if there is none.
    erased: RwLock<Option<Arc<dyn ErasedRecords>>>,
    /// The slices that a purge wants rewritten, each with the names of the tables that must go.
    wanted: Mutex<HashMap<Slice, HashSet<String>>>,
    /// Whether a key compaction has read the keys again since the last rewrite of the compacted
    /// partitions was scheduled.
    has_new_keys: AtomicBool,
    /// Whether SlateDB's table files are being replaced, so that the memtable must be flushed
    /// before SlateDB can delete the old ones.
    has_garbage: AtomicBool,
}

impl Compactions {
    /// Gives the compactor access to the log, once it is open.
    pub(super) fn attach(&self, log: &Arc<Shared>) {
        // The former owner may have left garbage, and its WAL was replayed into the memtable.
        self.has_garbage.store(true, Ordering::Release);
        // Called once, when the log is opened.
        let _ = self.log.set(Arc::downgrade(log));
    }

    fn log(&self) -> Option<Arc<Shared>> {
        self.log.get()?.upgrade()
    }
}

/// The background maintenance of a shard's log, which writes producer checkpoints, starts key
/// compactions and flushes the memtable.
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
    /// When key compaction last read the keys.
    keys_read: Instant,
    /// The total bytes that had been appended to compacted partitions when the keys were last read.
    keys_read_at: u64,
    /// Whether a minimum compaction lag or an open transaction kept some keys from being read the
    /// last time.
    has_unread_keys: bool,
    /// The fraction of the keys that fit in memory in the last key compaction, as its denominator:
    /// 1 if all did, and 4 if a quarter did.
    sample_interval: u64,
    /// Tracks when each partition reaches the maximum compaction lag of its topic.
    lags: LagTracker,
    /// When a periodic flush of the memtable was last considered.
    flush_checked: Instant,
}

impl SlateMaintenance {
    /// Runs the maintenance every [`INTERVAL`], until `stop` is canceled or another broker takes
    /// over the shard.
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

    /// Performs whichever is due of a producer checkpoint, a key compaction and a flush of the
    /// memtable.
    async fn run_once(&self, host: &dyn LogHost, progress: &mut Progress) -> Result<(), Error> {
        let shared = &self.log.0;
        shared.caches.count_logs();
        shared.caches.read_ahead.remove_expired();

        let compacts_keys = self.is_key_compaction_due(host, progress);
        // Only checkpointed commits are compacted, so key compaction needs a current checkpoint.
        let entries_max = if compacts_keys { 0 } else { CHECKPOINT_ENTRIES };
        if shared.written().csn.0 > host.checkpointed_csn().0 + entries_max {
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

    /// Whether it is time for a key compaction.
    ///
    /// It reads and rewrites all compacted partitions, so it runs when they have grown by half, or
    /// after a time that is proportional to their size. A topic's maximum compaction lag shortens
    /// that time. If only a part of the keys fits in memory, correspondingly less growth suffices.
    fn is_key_compaction_due(&self, host: &dyn LogHost, progress: &Progress) -> bool {
        let shared = &self.log.0;
        let new_bytes = shared.partitions.appended_bytes(Slice::COMPACTED) - progress.keys_read_at;
        let manifest = shared.db.manifest();
        let stored = manifest.segment(&Slice::COMPACTED.prefix()).map_or(0, stored_bytes);

        let overdue_interval =
            Duration::from_secs(stored / OVERDUE_BYTES_PER_SECOND).max(COMPACT_KEYS_EVERY);
        if progress.keys_read.elapsed() >= overdue_interval && self.is_overdue(host, &progress.lags)
        {
            return true;
        }
        if new_bytes == 0 && !progress.has_unread_keys {
            return false;
        }

        let paced_interval = Duration::from_secs(stored / REWRITE_BYTES_PER_SECOND);
        let interval = if new_bytes < NEW_BYTES_MIN {
            paced_interval.max(COMPACT_LITTLE_EVERY)
        } else if new_bytes < stored / 3 / progress.sample_interval {
            paced_interval.max(COMPACT_KEYS_EVERY)
        } else {
            COMPACT_KEYS_EVERY
        };
        progress.keys_read.elapsed() >= interval
    }

    /// Whether any compacted partition has reached the maximum compaction lag of its topic.
    fn is_overdue(&self, host: &dyn LogHost, lags: &LagTracker) -> bool {
        let rules = host.compaction_rules();
        let now = host.confirmed_now();
        self.log.partitions().iter().any(|(id, ends)| {
            lags.is_overdue(*id, ends, &rules, now, TOMBSTONES_KEPT) && self.log.0.is_compacted(*id)
        })
    }

    /// Starts a key compaction: reads the keys of all compacted partitions, and requests a rewrite
    /// of their slice. Is skipped while a backup or a purge is running.
    async fn compact_keys(&self, host: &dyn LogHost, progress: &mut Progress) -> Result<(), Error> {
        let shared = &self.log.0;
        let appended = shared.partitions.appended_bytes(Slice::COMPACTED);
        let mut keys = new_key_compaction(shared, host, KeyRange::all());
        let Ok(_no_purge) = self.compactions.reading_keys.try_lock() else {
            progress.keys_read = Instant::now();
            return Ok(());
        };
        // A backup that starts after this check includes all entries that `keys` accepts.
        if shared.is_copying.load(Ordering::Acquire) {
            progress.keys_read = Instant::now();
            return Ok(());
        }

        let ends = read_keys(&self.log, &mut keys).await?;
        // A rewrite covers only tables, so the memtable must become one.
        shared.flush_memtable().await.map_err(|error| failed("write to", &shared.place, &error))?;

        progress.lags = keys.lags(&ends);
        progress.sample_interval = keys.sample_interval();
        progress.has_unread_keys =
            ends.iter().any(|(id, end)| !id.topic.is_internal() && *end < self.log.end_offset(*id));
        let partitions = ends.iter().map(|(id, _)| *id).collect();
        let rules = KeyRules { keys: Arc::new(keys), partitions, are_superseded_gone: false };
        *self.compactions.keys.write() = Some(Arc::new(rules));
        self.compactions.has_new_keys.store(true, Ordering::Release);
        progress.keys_read = Instant::now();
        progress.keys_read_at = appended;
        Ok(())
    }

    /// Flushes the memtable if that allows SlateDB to delete objects of its write-ahead log, or
    /// table files that it has replaced.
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
}

/// Starts a round of key compaction for the keys in `range`.
fn new_key_compaction(shared: &Shared, host: &dyn LogHost, range: KeyRange) -> KeyCompaction {
    KeyCompaction::new(host, &shared.times, range, shared.sizes.keys_bytes, TOMBSTONES_KEPT)
}

/// Adds the keys of all compacted partitions to `keys`. Returns the offset up to which each
/// partition was read, which is before its end if newer batches may not be compacted yet.
async fn read_keys(
    log: &SlateLog,
    keys: &mut KeyCompaction,
) -> Result<Vec<(PartitionId, Offset)>, Error> {
    let shared = &log.0;
    let mut read = Vec::new();
    for (partition, ends) in log.partitions() {
        if !shared.is_compacted(partition) {
            continue;
        }
        let mut next = ends.start;
        let mut deferred = None;
        while next < ends.end && deferred.is_none() {
            let batches = log.read(partition, next, READ_BYTES).await?;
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

/// Returns the file names of a slice's tables. SlateDB calls a slice a segment.
fn table_names(segment: &Segment) -> HashSet<String> {
    let compacted = segment.compacted().iter().flat_map(|run| run.sst_views());
    let views = segment.l0().iter().chain(compacted);
    views.map(|view| format!("{}.sst", view.sst.id.value())).collect()
}

/// The estimated size in bytes of a slice's tables. SlateDB calls a slice a segment.
fn stored_bytes(segment: &Segment) -> u64 {
    let new: u64 = segment.l0().iter().map(SsTableView::estimate_size).sum();
    new + segment.compacted().iter().map(SortedRun::estimate_size).sum::<u64>()
}

/// The sequence number of the newest commit that the producer checkpoint covers; 0 if no engine is
/// attached to the log yet.
fn checkpointed(shared: &Shared) -> Csn {
    shared.host().map_or(Csn::ZERO, |host| host.checkpointed_csn())
}
