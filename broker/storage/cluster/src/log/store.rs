//! Opens a shard's log, which is a SlateDB database in the cluster's bucket.
//!
//! Opening the database *fences* its former owner, whose writes fail from then on. The new owner
//! then loads the index of *chunks*, which locate each partition's batches, and increments the
//! *epoch*, which counts the times that the log was opened. A *slice* is a part of the database
//! that is stored and deleted separately. The *manifest* is SlateDB's list of its table files, and
//! WAL stands for its write-ahead log.
//!
//! The *read lease* is the owner's time-limited right to serve reads. It is *doubtful* once it has
//! run out or a peer has disputed the shard, until the store shows that the log is not fenced.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use logmill_log::backup::{BackupRequest, Checkpoint, Copied};
use logmill_log::{
    Error, ExpectedState, LogFuture, LogStore, Objects, OnFatal, OpenLog, Recovered, Stats,
    TimeCorrections,
};
use logmill_model::{Csn, DiskUsage, Epoch, Restores, ShardId, Timestamp};
use logmill_state::split::{self, Split};
use logmill_task::{spawn_essential, spawn_expendable};
use parking_lot::Mutex;
use slatedb::admin::Admin;
use slatedb::config::{
    CompactorOptions, GarbageCollectorDirectoryOptions, GarbageCollectorOptions, Settings,
};
use slatedb::{
    BlockCachePolicy, CompactorBuilder, Db, DbReader, DbReaderMode, PrefixExtractor, PrefixTarget,
};
use tokio::sync::watch;

use super::checkpoint::CheckpointLog;
use super::clock::{DatabaseClock, last_write_time};
use super::export::{Source, export};
use super::maintenance::{Compactions, RowFilterSupplier, SlateMaintenance, SliceScheduler};
use super::pacer::Pacer;
use super::partitions::Partitions;
use super::reader::{SlateLog, scan};
use super::rows::{self, Slice};
use super::writer::{CurrentSlice, WriteTask};
use super::{Shared, Sizes, Written, failed, import, io_error};
use crate::bucket::Bucket;
use crate::members::last_published_csn;
use crate::objects::BucketObjects;
use crate::ownership::Ownership;

/// The size in bytes at which SlateDB itself flushes a memtable. The log's writer flushes earlier,
/// so this applies only during a restore, and while a new owner replays the WAL.
const MEMTABLE_BYTES_MAX: usize = 128 << 20;
/// The time between SlateDB's polls of the manifest. Each poll is a request to the store.
const POLL_EVERY: Duration = Duration::from_secs(30);
/// The time between the checks of SlateDB's compactor for work.
const COMPACT_EVERY: Duration = Duration::from_secs(10);
/// The minimum time between two checks of the store for fencing, while the read lease is doubtful.
const VERIFY_EVERY: Duration = Duration::from_millis(500);
/// How long replaced tables are retained for the scans that still use them. Must exceed
/// [`POLL_EVERY`]. A scan covers a few megabytes, and is repeated if it outlasts a table.
const TABLES_KEPT: Duration = Duration::from_secs(90);
/// The time between deletions of unreferenced tables and WAL objects. Each deletion lists both.
const COLLECT_EVERY: Duration = Duration::from_secs(60);
/// How long old manifests are retained. In a store without conditional updates, only their
/// existence stops a paused former owner from changing the manifest, so this must exceed any pause.
const MANIFESTS_KEPT: Duration = Duration::from_secs(3600);

/// The directory of a shard's modules, among the objects next to its log.
const MODULES: &str = "modules";

/// A database that this broker has opened, and whose former owner is fenced.
struct TakenOver {
    shared: Arc<Shared>,
    compactions: Arc<Compactions>,
    /// The slice that new batches go to.
    slice: CurrentSlice,
    /// The sequence number of the newest commit; 0 in a new database.
    last_csn: Csn,
    /// The time of the newest commit.
    last_time: Timestamp,
}

/// The storage of one shard's log in a cluster, through which the log is opened and exported. It is
/// a SlateDB database in the cluster's bucket.
#[derive(Debug, Clone)]
pub struct SlateStore {
    bucket: Arc<Bucket>,
    shard: ShardId,
    ownership: Arc<Ownership>,
    sizes: Sizes,
    /// The lower bound of the database's clock, in case an earlier owner's clock was ahead.
    clock_from: Timestamp,
}

/// Tells SlateDB which slice a key belongs to: the one in its first four bytes.
struct BySlice;

impl PrefixExtractor for BySlice {
    fn name(&self) -> &str {
        "slice"
    }

    fn prefix_len(&self, target: &PrefixTarget) -> Option<usize> {
        let (PrefixTarget::Point(bytes) | PrefixTarget::Prefix(bytes)) = target;
        (bytes.len() >= Slice::BYTES).then_some(Slice::BYTES)
    }
}

impl SlateStore {
    /// Creates the store for `shard`. The log serves reads only while the read lease in `ownership`
    /// is valid.
    #[must_use]
    pub fn new(bucket: Arc<Bucket>, shard: ShardId, ownership: Arc<Ownership>) -> Self {
        Self { bucket, shard, ownership, sizes: Sizes::default(), clock_from: Timestamp::ZERO }
    }

    /// Overrides the size parameters.
    #[must_use]
    pub fn with_sizes(self, sizes: Sizes) -> Self {
        Self { sizes, ..self }
    }

    /// Sets a lower bound for the database's clock, to allow for another machine's clock being
    /// ahead.
    #[must_use]
    pub fn with_clock_from(self, clock_from: Timestamp) -> Self {
        Self { clock_from, ..self }
    }

    /// The settings of the SlateDB database.
    fn settings(&self) -> Settings {
        // A former owner's writes fail at the empty WAL object that fenced it, which is never
        // deleted. Other WAL objects and tables therefore need not outlive a pause.
        let data = GarbageCollectorDirectoryOptions {
            interval: Some(COLLECT_EVERY),
            min_age: TABLES_KEPT,
            dry_run: false,
        };
        let metadata = GarbageCollectorDirectoryOptions {
            min_age: MANIFESTS_KEPT,
            ..GarbageCollectorDirectoryOptions::default()
        };
        Settings {
            flush_interval: None,
            manifest_poll_interval: POLL_EVERY,
            l0_sst_size_bytes: MEMTABLE_BYTES_MAX,
            max_unflushed_bytes: 4 * MEMTABLE_BYTES_MAX,
            l0_max_ssts: 64,
            l0_max_ssts_per_key: 64,
            garbage_collector_options: Some(GarbageCollectorOptions {
                wal_options: Some(data),
                wal_fence_options: None,
                compacted_options: Some(data),
                manifest_options: Some(metadata),
                compactions_options: Some(metadata),
                boundary_files_enabled: self.bucket.has_conditional_updates(),
                ..GarbageCollectorOptions::default()
            }),
            ..Settings::default()
        }
    }

    /// Opens the SlateDB database with the log's own compaction rules, which fences the former
    /// owner. `cache_id` separates its blocks from those of other logs in the shared cache.
    async fn open_database(
        &self,
        compactions: &Arc<Compactions>,
        cache_id: u64,
        clock: Arc<DatabaseClock>,
    ) -> Result<Db, slatedb::Error> {
        let path = self.bucket.shard_path(self.shard);
        let store = self.bucket.cached_store();
        let options = CompactorOptions {
            poll_interval: COMPACT_EVERY,
            checkpoint_lifetime: TABLES_KEPT,
            ..CompactorOptions::default()
        };

        let compactor = CompactorBuilder::new(path.clone(), Arc::clone(&store))
            .with_system_clock(Arc::clone(&clock) as _)
            .with_options(options)
            .with_scheduler_supplier(Arc::new(SliceScheduler(Arc::clone(compactions))))
            .with_compaction_filter_supplier(Arc::new(RowFilterSupplier(Arc::clone(compactions))));

        // The tail cache already has the newest batches.
        let on_read =
            BlockCachePolicy::default().with_flush_targets(&[]).with_compaction_output_targets(&[]);
        Db::builder(path, store)
            .with_db_cache(Arc::clone(&self.bucket.caches().blocks), cache_id)
            .with_block_cache_policy(on_read)
            .with_system_clock(clock)
            .with_settings(self.settings())
            .with_segment_extractor(Arc::new(BySlice))
            .with_compactor_builder(compactor)
            .build()
            .await
    }

    /// Returns access to the database's metadata, which fences nobody.
    fn admin(&self) -> Admin {
        Admin::builder(self.bucket.shard_path(self.shard), self.bucket.store()).build()
    }

    /// Opens the database, which fences the former owner, and loads the newest commit and the chunk
    /// index.
    async fn take_over(&self) -> Result<TakenOver, Error> {
        let place = self.bucket.shard_location(self.shard);
        let compactions = Arc::new(Compactions::default());
        let caches = self.bucket.caches();
        let cache_id = caches.next_id();
        let mut clock_from = self.clock_from;
        let db = loop {
            let clock = Arc::new(DatabaseClock::starting(clock_from));
            let db = self.open_database(&compactions, cache_id, Arc::clone(&clock)).await;
            let db = db.map_err(|error| failed("open", &place, &error))?;
            let behind = clock.behind(&db, &self.admin()).await;
            let Some(newest) = behind.map_err(|error| failed("open", &place, &error))? else {
                break db;
            };

            // The next flush or compaction would be rejected, and may have begun already.
            tracing::warn!(%place, "the previous owner's clock was ahead of this broker's");
            clock_from = newest;
            // If closing fails, reopening fences this instance.
            let _ = db.close().await;
        };

        let read_failed = |error| failed("read", &place, &error);
        let invalid = |error: logmill_model::Error| io_error("read", &place, &error);
        let (last_csn, last_time) = match db.get(rows::NEWEST).await.map_err(read_failed)? {
            Some(value) => rows::decode_newest(&value).map_err(invalid)?,
            None => (Csn::ZERO, Timestamp::ZERO),
        };
        let found = scan(&db, rows::CHUNKS..rows::CHUNKS_END, usize::MAX).await;
        let chunk_rows = found.map_err(read_failed)?.rows;
        let chunks = chunk_rows.into_iter().map(|row| rows::decode_chunk(&row.key, &row.value));
        let chunks = chunks.collect::<Result<Vec<_>, _>>().map_err(invalid)?;

        let slice = CurrentSlice::from_chunks(&chunks);
        let shared = Arc::new(Shared {
            db,
            bucket: Arc::clone(&self.bucket),
            shard: self.shard,
            compactions: Arc::clone(&compactions),
            place,
            sizes: self.sizes,
            caches: Arc::clone(caches),
            cache_id,
            written_bytes: AtomicU64::new(0),
            frozen_bytes: AtomicU64::new(0),
            flushed_bytes: AtomicU64::new(0),
            partitions: Partitions::new(chunks),
            times: TimeCorrections::default(),
            ownership: Arc::clone(&self.ownership),
            written: Mutex::new(Written { csn: last_csn, stats: Stats::default() }),
            slice: AtomicU32::new(slice.slice.0),
            objects: self.objects(),
            is_copying: AtomicBool::new(false),
            host: OnceLock::new(),
        });
        compactions.attach(&shared);
        caches.add(&shared);
        Ok(TakenOver { shared, compactions, slice, last_csn, last_time })
    }

    /// Fails if a restore of the cluster is running or was interrupted.
    async fn require_whole(&self) -> Result<(), Error> {
        let restoring = self.bucket.restoring().await;
        let place = self.bucket.shard_location(self.shard);
        if restoring.map_err(|error| io_error("read", &place, &error))?.is_some() {
            let what = "restore was interrupted; start a broker with --restore-from again";
            return Err(io_error("open", &place, &what));
        }
        Ok(())
    }

    /// Opens the log, also if the previous owner's clock was ahead of this broker's.
    async fn open(mut self, on_fatal: OnFatal) -> Result<OpenLog, Error> {
        loop {
            let error = match Box::pin(self.try_open(Arc::clone(&on_fatal))).await {
                Ok(opened) => return Ok(opened),
                Err(error) => error,
            };
            self.clock_from =
                last_write_time(&error).filter(|time| *time > self.clock_from).ok_or(error)?;
            let place = self.bucket.shard_location(self.shard);
            tracing::warn!(%place, "the previous owner's clock was ahead of this broker's");
        }
    }

    /// Takes over the log, checks that the store has not lost any commit that a heartbeat has
    /// published, and starts the log's background tasks.
    async fn try_open(&self, on_fatal: OnFatal) -> Result<OpenLog, Error> {
        self.require_whole().await?;
        let place = self.bucket.shard_location(self.shard);
        // This broker may have been suspended while a later release upgraded the cluster.
        self.bucket
            .require_current_format()
            .await
            .map_err(|error| io_error("open", &place, &error))?;
        let published = last_published_csn(&self.bucket, self.shard);
        let (taken, published) = tokio::join!(self.take_over(), published);
        let TakenOver { shared, compactions, slice, last_csn, last_time } = taken?;
        let expected = published.map_err(|error| io_error("read", &place, &error))?;
        if expected > last_csn {
            return Err(Error::StoreLost { place, newest: last_csn, expected });
        }

        self.ownership.set_newest(last_csn);
        let epoch = match self.increment_epoch(&shared).await {
            Ok(epoch) => epoch,
            Err(error) => {
                // If closing fails, reopening fences this instance.
                let _ = shared.db.close().await;
                return Err(error);
            }
        };

        let checking = watch_ownership(Arc::downgrade(&shared), Arc::clone(&on_fatal));
        let fail = Arc::clone(&on_fatal);
        spawn_essential("ownership check", checking, move |task| fail(&Error::Panicked { task }));
        spawn_expendable("flush before a handoff", flush_before_handoff(Arc::downgrade(&shared)));
        let log = SlateLog(Arc::clone(&shared));
        let stats = watch::Sender::default();
        let maintenance = Box::new(SlateMaintenance { log: log.clone(), compactions, stats });
        let pacer = Pacer::new(self.bucket.write_interval());
        let writer = WriteTask { shared, slice, on_fatal, pacer, writes: 0 }.start(last_csn);
        let cluster = self.bucket.cluster();
        let shard = self.shard;
        let recovered = Recovered {
            cluster,
            shard,
            epoch,
            last_csn,
            last_time,
            unclean: false,
            is_restored: false,
        };
        Ok(OpenLog { log: Arc::new(log), writer, maintenance, recovered })
    }

    /// Durably increments the log's epoch. A successful write also proves that this broker owns the
    /// log.
    async fn increment_epoch(&self, log: &Shared) -> Result<Epoch, Error> {
        let error = |error| failed("write to", &log.place, &error);
        let before = log.db.get(rows::OPENED).await.map_err(error)?;
        let before =
            before.and_then(|value| value.first_chunk().map(|bytes| u64::from_be_bytes(*bytes)));
        if before.is_none() {
            // A restore may have begun since the first check. One that begins after this check
            // either finds the epoch, or fences this write.
            self.require_whole().await?;
        }
        let epoch = Epoch(before.unwrap_or_default() + 1);
        log.db.put(rows::OPENED, epoch.0.to_be_bytes()).await.map_err(error)?;
        log.db.flush().await.map_err(error)?;
        Ok(epoch)
    }

    /// Copies the log `source`, its modules and its [`Restores`] into this shard. With a `split`, copies only this
    /// shard's part of it. An interrupted copy is continued.
    ///
    /// The caller must have created the bucket's `restoring` object, which keeps brokers from
    /// opening any shard. Returns `false`, and copies nothing, if a broker has opened this shard
    /// before.
    pub(crate) async fn fill(
        &self,
        source: &split::Source,
        split: Option<&Split>,
    ) -> Result<bool, split::Error> {
        let TakenOver { shared, slice, .. } = self.take_over().await?;
        // A broker may have opened the log before the `restoring` object was created.
        let epoch = shared.db.get(rows::OPENED).await;
        let is_unused = epoch.map_err(|error| failed("read", &shared.place, &error))?.is_none();
        if is_unused {
            import::import(&shared, slice, source, split.map(|split| (split, self.shard))).await?;
            let objects = &source.objects;
            let copies = self.objects();
            let modules = objects.list(MODULES).await?;
            let modules = modules.iter().map(|name| format!("{MODULES}/{name}"));
            for name in modules.chain([Restores::OBJECT.to_owned()]).collect::<Vec<_>>() {
                if let Some(bytes) = objects.get(&name).await? {
                    copies.put(&name, bytes).await?;
                }
            }
        }
        let closed = shared.db.close().await;
        closed.map_err(|error| failed("close", &shared.place, &error))?;
        Ok(is_unused)
    }
}

/// The task that checks the store for fencing whenever the shard's read lease is doubtful. Calls
/// `on_fatal` if another broker has taken over.
async fn watch_ownership(log: Weak<Shared>, on_fatal: OnFatal) {
    let Some(ownership) = log.upgrade().map(|log| Arc::clone(&log.ownership)) else { return };
    while ownership.wait_until_doubtful().await {
        let Some(log) = log.upgrade() else { return };
        match log.db.refresh_manifest().await.map_err(|error| failed("read", &log.place, &error)) {
            Ok(()) => ownership.verified(),
            Err(error @ Error::Fenced { .. }) => {
                ownership.lose();
                return on_fatal(&error);
            }
            Err(error) => tracing::warn!(%error, "failed to verify shard ownership"),
        }
        drop(log);
        tokio::time::sleep(VERIFY_EVERY).await;
    }
}

/// The task that flushes the memtable once this broker is about to hand the shard to another one,
/// so that the next owner has less WAL to replay.
async fn flush_before_handoff(log: Weak<Shared>) {
    let Some(ownership) = log.upgrade().map(|log| Arc::clone(&log.ownership)) else { return };
    ownership.wait_for_handoff().await;
    if let Some(log) = log.upgrade() {
        // A failure only lengthens the replay.
        let _ = log.flush_memtable().await;
    }
}

impl LogStore for SlateStore {
    fn objects(&self) -> Arc<dyn Objects> {
        Arc::new(BucketObjects::new(Arc::clone(&self.bucket), self.shard))
    }

    fn open(&self, _: ExpectedState, on_fatal: OnFatal) -> LogFuture<'_, OpenLog> {
        Box::pin(self.clone().open(on_fatal))
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn export(&self, checkpoint: Checkpoint, request: BackupRequest) -> LogFuture<'_, Copied> {
        Box::pin(async move {
            let place = self.bucket.shard_location(self.shard);
            let Ok(id) = checkpoint.id.parse() else {
                return Err(io_error("read", &place, &"invalid checkpoint ID"));
            };
            let caches = self.bucket.caches();
            let builder =
                DbReader::builder(self.bucket.shard_path(self.shard), self.bucket.store())
                    .with_reader_mode(DbReaderMode::Checkpoint(id))
                    .with_db_cache(Arc::clone(&caches.blocks), caches.next_id())
                    .with_segment_extractor(Arc::new(BySlice));
            let db =
                Box::pin(builder.build()).await.map_err(|error| failed("open", &place, &error))?;
            let objects = self.objects();
            let copied = match Box::pin(CheckpointLog::load(&db, &place, &checkpoint)).await {
                Ok(log) => Box::pin(export(Source::Checkpoint(&log), &*objects, request)).await,
                Err(error) => Err(error),
            };
            let closed = db.close().await.map_err(|error| failed("close", &place, &error));
            let report = copied?;
            closed?;
            Ok(report)
        })
    }

    fn discard(&self, checkpoint: Checkpoint) -> LogFuture<'_, ()> {
        Box::pin(async move {
            let place = self.bucket.shard_location(self.shard);
            let Ok(id) = checkpoint.id.parse() else {
                return Err(io_error("write to", &place, &"invalid checkpoint ID"));
            };
            let admin = self.admin();
            admin.delete_checkpoint(id).await.map_err(|error| failed("write to", &place, &error))
        })
    }

    fn free_bytes(&self) -> Option<u64> {
        None
    }

    fn disk_usage(&self, log_bytes: u64) -> LogFuture<'_, DiskUsage> {
        let usage = DiskUsage { used_bytes: log_bytes, ..DiskUsage::default() };
        Box::pin(std::future::ready(Ok(usage)))
    }
}

#[cfg(test)]
mod tests {
    use logmill_log::MemoryStore;
    use object_store::memory::InMemory;
    use object_store::path::Path;
    use object_store::{ObjectStoreExt as _, PutPayload};
    use tokio::sync::mpsc;
    use tokio::time::timeout;

    use super::*;
    use crate::bucket::RESTORING;

    async fn empty_bucket() -> Arc<Bucket> {
        let bucket = Bucket::in_store(Arc::new(InMemory::new()), Path::default(), "memory:", false);
        Arc::new(bucket.await.unwrap())
    }

    fn first_shard(bucket: &Arc<Bucket>) -> SlateStore {
        SlateStore::new(Arc::clone(bucket), ShardId(0), Arc::new(Ownership::alone("memory:")))
    }

    async fn open(bucket: &Arc<Bucket>, on_fatal: OnFatal) -> (Arc<Ownership>, OpenLog) {
        let ownership = Arc::new(Ownership::alone("memory:"));
        let store = SlateStore::new(Arc::clone(bucket), ShardId(0), Arc::clone(&ownership));
        let opened = LogStore::open(&store, ExpectedState::default(), on_fatal).await.unwrap();
        (ownership, opened)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_panic_of_the_ownership_check_is_fatal() {
        let bucket = empty_bucket().await;
        let (report, mut reported) = mpsc::channel(1);
        // The check calls this when it finds the next owner.
        let on_fatal = Arc::new(move |error: &Error| {
            assert!(!matches!(error, Error::Fenced { .. }), "scripted");
            drop(report.try_send(error.clone()));
        });
        let (ownership, _former) = open(&bucket, on_fatal).await;
        let _next = open(&bucket, Arc::new(|_: &Error| ())).await;
        ownership.dispute();
        let error = timeout(Duration::from_secs(30), reported.recv()).await.unwrap().unwrap();
        assert!(matches!(error, Error::Panicked { task: "ownership check" }), "{error}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_restore_completes_the_empty_log_of_a_broker_that_it_has_overtaken() {
        let bucket = empty_bucket().await;
        let store = first_shard(&bucket);
        let TakenOver { shared, .. } = Box::pin(store.take_over()).await.unwrap();
        bucket.store().put(&bucket.path(RESTORING), PutPayload::from_static(b"1")).await.unwrap();
        assert!(Box::pin(store.increment_epoch(&shared)).await.is_err());

        let backup = MemoryStore::default();
        let module = "modules/a.wasm";
        backup.objects().put(module, bytes::Bytes::from_static(b"a")).await.unwrap();
        let source = split::Source::open(&backup).await.unwrap();
        assert!(Box::pin(store.fill(&source, None)).await.unwrap());
        assert!(store.objects().get(module).await.unwrap().is_some());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_restore_does_not_continue_a_log_that_a_broker_has_opened() {
        let bucket = empty_bucket().await;
        let store = first_shard(&bucket);
        let _opened = open(&bucket, Arc::new(|_: &Error| ())).await;
        let source = split::Source::open(&MemoryStore::default()).await.unwrap();
        assert!(!Box::pin(store.fill(&source, None)).await.unwrap());
        store.require_whole().await.unwrap();
    }
}
