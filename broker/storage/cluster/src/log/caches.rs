//! The caches and memory budgets that the logs of all shards on a broker share.
//!
//! Each log is a SlateDB database. Its rows are first in a write-ahead log (WAL) and in memory, and
//! are later flushed to immutable files, the *tables*, which consist of *blocks*.

use std::path::Path;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use logmill_platform::MemoryUse;
use object_store::ObjectStore;
use parking_lot::Mutex;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use slatedb::db_cache::{CachedEntry, CachedKey, DbCache};

use super::Shared;
use super::read_ahead::ReadAhead;

/// The size in bytes of the disk cache for tables.
const DISK_BYTES: usize = 1 << 30;
/// The unit in bytes in which tables are fetched and cached on disk. Larger parts need fewer
/// requests, but contain more rows of other partitions.
pub(super) const PART_BYTES: usize = 256 << 10;
const OPEN_FILES_MAX: usize = 64;
/// The memory in bytes that an entry of the block cache takes besides its data.
const ENTRY_BYTES: u64 = 256;

/// The in-memory caches of a broker.
#[derive(derive_more::Debug)]
#[debug("Caches")]
pub(crate) struct Caches {
    /// The cache of the decoded parts of tables: their blocks, indexes and Bloom filters.
    pub(super) blocks: Arc<dyn DbCache>,
    pub(super) read_ahead: ReadAhead,
    /// The memory in bytes for caching the newest batches, which is divided equally among the logs.
    tails_bytes: usize,
    /// The memory in bytes for rows that are not yet flushed to a table, which is divided equally
    /// among the logs.
    unflushed_bytes: usize,
    logs: Mutex<Vec<Weak<Shared>>>,
    /// The number of logs among which the budgets are divided; at least 1.
    shares: AtomicUsize,
    next_id: AtomicU64,
}

impl Default for Caches {
    fn default() -> Self {
        let cache_bytes = MemoryUse::StoreCaches.default_bytes() / 2;
        Self {
            blocks: Arc::new(BlockCache::new(cache_bytes)),
            read_ahead: ReadAhead::new(cache_bytes as usize),
            tails_bytes: MemoryUse::NewestBatches.default_bytes() as usize,
            unflushed_bytes: MemoryUse::Unflushed.default_bytes() as usize,
            logs: Mutex::default(),
            shares: AtomicUsize::new(1),
            next_id: AtomicU64::new(0),
        }
    }
}

impl Caches {
    /// Returns an ID that separates the cached data of a log from that of all other logs, including
    /// earlier ones of the same shard.
    pub(super) fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Adds a log to those that share the budgets, and makes all of them shrink to their new,
    /// smaller part.
    pub(super) fn add(&self, log: &Arc<Shared>) {
        self.logs.lock().push(Arc::downgrade(log));
        for log in self.count_logs().iter().filter_map(Weak::upgrade) {
            log.fit_budgets();
        }
    }

    /// Recounts the logs that still exist, among which the budgets are divided, and returns them.
    pub(super) fn count_logs(&self) -> Vec<Weak<Shared>> {
        let mut logs = self.logs.lock();
        logs.retain(|log| log.strong_count() > 0);
        self.shares.store(logs.len().max(1), Ordering::Relaxed);
        logs.clone()
    }

    /// The memory in bytes that each log may use to cache its newest batches.
    pub(super) fn tail_bytes(&self) -> usize {
        self.tails_bytes / self.shares.load(Ordering::Relaxed)
    }

    /// The memory in bytes that each log may use for rows that are not yet flushed to a table.
    pub(super) fn unflushed_bytes(&self) -> u64 {
        (self.unflushed_bytes / self.shares.load(Ordering::Relaxed)) as u64
    }
}

/// Wraps a store in a cache of tables in `dir`.
///
/// Tables are immutable and have unique names and checksums, so entries cannot become stale. A
/// missing or corrupt part is fetched again. Manifests and the WAL bypass the cache.
#[expect(
    deprecated,
    reason = "its successors either mirror the whole database or need foyer, which is slow to compile"
)]
pub(crate) async fn cache_on_disk(
    store: Arc<dyn ObjectStore>,
    dir: &Path,
) -> std::io::Result<Arc<dyn ObjectStore>> {
    std::fs::create_dir_all(dir)?;
    let cache = slatedb::cached_object_store::CachedObjectStore::builder(dir, store)
        .with_max_cache_size_bytes(Some(DISK_BYTES))
        .with_part_size_bytes(PART_BYTES)
        .with_max_open_file_handles(OPEN_FILES_MAX);
    Ok(cache.build().await.map_err(std::io::Error::other)?)
}

/// SlateDB's block cache, backed by `quick_cache`, which the broker already depends on.
struct BlockCache(Cache<CachedKey, CachedEntry, BySize>);

/// Weighs an entry of the block cache by the memory that it takes.
#[derive(Clone)]
struct BySize;

impl Weighter<CachedKey, CachedEntry> for BySize {
    fn weight(&self, _: &CachedKey, entry: &CachedEntry) -> u64 {
        entry.size() as u64 + ENTRY_BYTES
    }
}

impl BlockCache {
    fn new(bytes: u64) -> Self {
        let options = OptionsBuilder::new()
            // An entry must fit into one shard, and the index of a table takes megabytes.
            .shards(2)
            .estimated_items_capacity(16 << 10)
            .weight_capacity(bytes)
            .build()
            .expect("both capacities are set");
        let hasher = DefaultHashBuilder::default();
        Self(Cache::with_options(options, BySize, hasher, DefaultLifecycle::default()))
    }
}

#[async_trait]
impl DbCache for BlockCache {
    async fn get_block(&self, key: &CachedKey) -> Result<Option<CachedEntry>, slatedb::Error> {
        Ok(self.0.get(key))
    }

    async fn get_index(&self, key: &CachedKey) -> Result<Option<CachedEntry>, slatedb::Error> {
        Ok(self.0.get(key))
    }

    async fn get_filter(&self, key: &CachedKey) -> Result<Option<CachedEntry>, slatedb::Error> {
        Ok(self.0.get(key))
    }

    async fn get_stats(&self, key: &CachedKey) -> Result<Option<CachedEntry>, slatedb::Error> {
        Ok(self.0.get(key))
    }

    async fn insert(&self, key: CachedKey, value: CachedEntry) {
        self.0.insert(key, value);
    }

    async fn remove(&self, key: &CachedKey) {
        self.0.remove(key);
    }

    fn entry_count(&self) -> u64 {
        self.0.len() as u64
    }
}
