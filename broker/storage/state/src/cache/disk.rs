//! The files of one deployment's cached state: a database of fjall, an LSM tree, with one keyspace.
//!
//! A key consists of the lane's source partition (topic u64, partition u32, big-endian) and the key
//! in the lane's state. Each *flush* of changes from memory is one sorted ingestion, which is
//! atomic and bypasses fjall's journal. It ends with the *header*, which has the state's position
//! in the log. Each state has a database of its own, because fjall stops a whole database after an
//! error.
//!
//! A write that runs out of space leaves the database intact, but its partial tables stay until it
//! is opened again. If that write is a background compaction, fjall also stops its worker thread
//! and drops the error. In both cases the database is reopened without a worker, which would only
//! fill the disk again. Once there is space, a flush compacts it in the foreground, where damage
//! shows as an error.
//!
//! Here, a *table* is one of the sorted files of the LSM tree, a *compaction* merges such files,
//! and an *entry* is any key of the state with its value.

use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use fjall::config::{
    BlockSizePolicy, CompressionPolicy, HashRatioPolicy, PartitioningPolicy, RestartIntervalPolicy,
};
use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use logmill_model::PartitionId;
use parking_lot::RwLock;
use xxhash_rust::xxh3::xxh3_128;

use super::budget::StateBudget;
use super::change::{StateChange, StateChanges, StatePage};
use super::layer::Layer;
use super::{Cache, KeyRange, StateUnavailable, free_bytes, unique_name};
use crate::internal::StateKey;

const KEYSPACE: &str = "state";
/// The key of the header. It sorts after all other keys.
const HEADER: &[u8] = &[u8::MAX; 13];
/// The length at which keys are rejected or cut, since fjall panics on longer ones. The keys of a
/// state are much shorter.
const KEY_BYTES_MAX: usize = 65_000;
const OPEN_FILES_MAX: usize = 64;
/// The number of uncompacted tables on the LSM tree's first level at which a flush first waits for
/// a compaction. An ingestion has no backpressure of its own.
const NEW_TABLES_MAX: usize = 64;

/// The files of one deployment's state. Only one thread at a time may write to them. Dropping this
/// waits for the compaction thread.
pub(crate) struct Disk {
    path: PathBuf,
    budget: Arc<StateBudget>,
    /// Whether the files are removed when this value is dropped.
    is_temporary: bool,
    /// The open database, or the error if reopening it has failed.
    files: RwLock<Result<Files, StateUnavailable>>,
}

/// An open fjall database, and its only keyspace.
struct Files {
    keyspace: Keyspace,
    database: Database,
    compaction: Compaction,
}

/// Whether a database has a worker thread that compacts it in the background.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Compaction {
    Running,
    Paused,
}

impl Files {
    /// Opens an existing database, after verifying its lists of tables. fjall removes the files of
    /// unfinished writes.
    fn open(path: &Path, budget: &StateBudget, compaction: Compaction) -> fjall::Result<Self> {
        verify_manifests(path)?;
        let database = Self::open_database(path, budget, compaction)?;
        if !database.keyspace_exists(KEYSPACE) {
            return Err(fjall::Error::KeyspaceDeleted);
        }
        Self::with_keyspace(database, compaction)
    }

    /// Creates an empty database.
    fn create(path: &Path, budget: &StateBudget) -> fjall::Result<Self> {
        let compaction = Compaction::Running;
        Self::with_keyspace(Self::open_database(path, budget, compaction)?, compaction)
    }

    fn open_database(
        path: &Path,
        budget: &StateBudget,
        compaction: Compaction,
    ) -> fjall::Result<Database> {
        let workers = usize::from(compaction == Compaction::Running);
        let builder = Database::builder(path).worker_threads_unchecked(workers);
        let mut config = builder.max_cached_files(Some(OPEN_FILES_MAX)).into_config();
        config.cache = Arc::clone(&budget.blocks.cache);
        Database::open(config)
    }

    /// Opens the keyspace of a database, or creates it.
    fn with_keyspace(database: Database, compaction: Compaction) -> fjall::Result<Self> {
        // Partitioned indexes and filters are in the block cache, and so within the budget.
        let keyspace = database.keyspace(KEYSPACE, || {
            KeyspaceCreateOptions::default()
                .index_block_partitioning_policy(PartitioningPolicy::all(true))
                .filter_block_partitioning_policy(PartitioningPolicy::all(true))
                // Most reads are of single keys, which these three make about a quarter faster.
                .data_block_size_policy(BlockSizePolicy::all(1024))
                .data_block_hash_ratio_policy(HashRatioPolicy::all(1.0))
                .data_block_restart_interval_policy(RestartIntervalPolicy::all(8))
                .data_block_compression_policy(CompressionPolicy::disabled())
        })?;
        Ok(Self { keyspace, database, compaction })
    }
}

impl Disk {
    /// Creates an empty database in a new subdirectory of `dir`. Its name begins with `prefix`, and
    /// is unique, since an older database of the same state may not be closed yet.
    pub(super) fn create(
        dir: &Path,
        budget: &Arc<StateBudget>,
        prefix: &str,
        is_temporary: bool,
    ) -> Result<Self, StateUnavailable> {
        let path = dir.join(unique_name(prefix));
        let files = guarded(|| Files::create(&path, budget));
        let files = RwLock::new(Ok(files.inspect_err(|_| remove_database(&path))?));
        Ok(Self { path, budget: Arc::clone(budget), is_temporary, files })
    }

    /// Opens the database whose directory has this prefix, and returns it with its header. Returns
    /// `None` if there is no such database.
    pub(crate) fn open(
        cache: &Cache,
        prefix: &str,
    ) -> Result<Option<(Arc<Self>, Bytes)>, StateUnavailable> {
        guarded(|| {
            let Some(path) = find(&cache.dir, |found| found == prefix)?.pop() else {
                return Ok(None);
            };
            let budget = Arc::clone(&cache.budget);
            let files = Files::open(&path, &budget, Compaction::Running)?;
            let header =
                Bytes::copy_from_slice(files.keyspace.get(HEADER)?.as_deref().unwrap_or(&[]));
            let disk = Self { path, budget, is_temporary: false, files: RwLock::new(Ok(files)) };
            Ok(Some((Arc::new(disk), header)))
        })
    }

    /// Closes the database and opens it again, with or without background compaction. Reads wait
    /// meanwhile.
    fn reopen(&self, compaction: Compaction) -> Result<(), StateUnavailable> {
        let mut files = self.files.write();
        let old = std::mem::replace(&mut *files, Err(StateUnavailable::new("it was closed")));
        *files = guarded(|| {
            drop(old);
            Files::open(&self.path, &self.budget, compaction)
        });
        files.as_ref().map(|_| ()).map_err(Clone::clone)
    }

    /// Runs an operation on the open database, and converts its errors and panics.
    fn access<T>(
        &self,
        operation: impl FnOnce(&Files) -> fjall::Result<T>,
    ) -> Result<T, StateUnavailable> {
        let files = self.files.read();
        let files = files.as_ref().map_err(Clone::clone)?;
        guarded(|| operation(files))
    }

    /// Runs a write. If the disk fills up, reopens the database, which frees the space of the
    /// partial files.
    fn write(
        &self,
        operation: impl FnOnce(&Keyspace) -> fjall::Result<()>,
    ) -> Result<(), StateUnavailable> {
        let written = self.access(|files| operation(&files.keyspace));
        if matches!(written, Err(StateUnavailable::DiskFull)) {
            self.reopen(Compaction::Paused)?;
        }
        written
    }

    /// Whether a background compaction, or reopening the database, has failed.
    pub(super) fn needs_repair(&self) -> bool {
        match &*self.files.read() {
            // The journal is empty, so this only checks whether the database is poisoned.
            Ok(files) => files.database.persist(PersistMode::Buffer).is_err(),
            Err(_) => true,
        }
    }

    /// Reopens the database without background compaction, if such a compaction or an earlier
    /// reopening has [failed](Self::needs_repair).
    pub(super) fn repair(&self) -> Result<(), StateUnavailable> {
        if !self.needs_repair() {
            return Ok(());
        }
        tracing::warn!(dir = %self.path.display(), "failed to compact the cache of module state; will retry when the disk has space for a copy of it");
        self.reopen(Compaction::Paused)
    }

    /// Compacts all tables in the foreground if background compaction is paused or too slow, and
    /// then resumes it. Does nothing if a copy of the tables would not fit into `free_bytes`, but
    /// fails then if too many tables await compaction.
    fn compact(&self, free_bytes: u64) -> Result<(), StateUnavailable> {
        let (is_paused, is_required, bytes) = self.access(|files| {
            let is_required = files.keyspace.l0_table_count() >= NEW_TABLES_MAX;
            Ok((files.compaction == Compaction::Paused, is_required, files.keyspace.disk_space()))
        })?;
        if bytes > free_bytes {
            return if is_required { Err(StateUnavailable::DiskFull) } else { Ok(()) };
        }
        if is_paused || is_required {
            self.write(Keyspace::major_compact)?;
        }
        if is_paused { self.reopen(Compaction::Running) } else { Ok(()) }
    }

    /// Rewrites all tables without the values that were overwritten or deleted, and removes the old
    /// files.
    pub(super) fn remove_old_values(&self) -> Result<(), StateUnavailable> {
        // fjall keeps the versions that a reader of this process might still see, and the files of
        // its recent states. Opening the database again releases both.
        self.reopen(Compaction::Paused)?;
        self.write(Keyspace::major_compact)?;
        self.reopen(Compaction::Running)
    }

    pub(super) fn get(
        &self,
        source: PartitionId,
        key: &[u8],
    ) -> Result<Option<Bytes>, StateUnavailable> {
        // The value is copied, since it would keep its whole block in memory.
        self.access(|files| {
            Ok(files.keyspace.get(key_of(source, key))?.as_deref().map(Bytes::copy_from_slice))
        })
    }

    /// Fills `page` with the first entries of a lane in `range`, whose start must not be after its
    /// end. The sorted changes `newer` override the stored entries.
    pub(super) fn page(
        &self,
        source: PartitionId,
        range: KeyRange<'_>,
        newer: &StateChanges,
        mut page: StatePage,
    ) -> Result<StatePage, StateUnavailable> {
        let prefix = key_of(source, &[]);
        let start = match range.0 {
            Bound::Unbounded => Bound::Included(prefix.clone()),
            bound => bound.map(|key| key_of(source, key)),
        };
        let end = match range.1 {
            Bound::Unbounded => {
                StateKey::prefix_end(&prefix).map_or(Bound::Unbounded, Bound::Excluded)
            }
            bound => bound.map(|key| key_of(source, key)),
        };

        self.access(|files| {
            let mut newer = newer.iter().peekable();
            for stored in files.keyspace.range::<Vec<u8>, _>((start, end)) {
                let (key, value) = stored.into_inner()?;
                let stored =
                    StateChange { key: &key[prefix.len()..], value: Some(&value), existed: true };
                page.fill(std::iter::from_fn(|| newer.next_if(|newer| newer.key < stored.key)));
                page.fill([newer.next_if(|newer| newer.key == stored.key).unwrap_or(stored)]);
                if page.is_full() {
                    break;
                }
            }
            page.fill(newer);
            Ok(page)
        })
    }

    /// Atomically writes the changes of these lanes, which must be sorted by source partition, and
    /// the header. After [`StateUnavailable::DiskFull`], the call can be repeated.
    pub(super) fn ingest(
        &self,
        lanes: &[(PartitionId, Arc<Layer>)],
        header: &[u8],
    ) -> Result<(), StateUnavailable> {
        self.compact(free_bytes(&self.path))?;
        self.write(|keyspace| {
            let mut ingestion = keyspace.start_ingestion()?;
            for (source, changes) in lanes {
                for StateChange { key, value, .. } in changes.iter() {
                    if key.len() >= KEY_BYTES_MAX {
                        return Err(io::Error::other("a key is too long").into());
                    }
                    match value {
                        Some(value) => ingestion.write(key_of(*source, key), value)?,
                        None => ingestion.write_tombstone(key_of(*source, key))?,
                    }
                }
            }
            ingestion.write(HEADER, header)?;
            ingestion.finish()
        })
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.is_temporary {
            *self.files.get_mut() = Err(StateUnavailable::new("it was closed"));
            remove_database(&self.path);
        }
    }
}

/// Builds the database key for a key of a lane's state. An overlong key, which can only be the
/// bound of a range or a lookup, is cut; it still compares to all stored keys as before.
fn key_of(source: PartitionId, key: &[u8]) -> Vec<u8> {
    let key = &key[..key.len().min(KEY_BYTES_MAX)];
    [&source.topic.0.to_be_bytes()[..], &source.index.to_be_bytes()[..], key].concat()
}

/// Runs an operation of fjall, and catches the panics with which fjall reacts to some damage. Logs
/// an error, and returns only its kind, without paths.
fn guarded<T>(operation: impl FnOnce() -> fjall::Result<T>) -> Result<T, StateUnavailable> {
    let inconsistent = || StateUnavailable::new("its cache has failed: its files are inconsistent");
    let result = catch_unwind(AssertUnwindSafe(operation)).map_err(|_| inconsistent())?;
    result.map_err(|error| {
        tracing::warn!(%error, "failed to access the cache of module state");
        match error {
            fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => {
                match error.kind() {
                    io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                        StateUnavailable::DiskFull
                    }
                    kind => {
                        StateUnavailable::Other(format!("its cache has failed: I/O error ({kind})"))
                    }
                }
            }
            _ => inconsistent(),
        }
    })
}

/// Verifies the checksums of the files that list the database's tables and their order. fjall
/// stores those checksums but does not check them, and a table in the wrong place would bring old
/// values back.
fn verify_manifests(path: &Path) -> io::Result<()> {
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, "a list of tables is damaged");
    // Without its journal, which is empty, fjall would number new tables as the oldest.
    fs::metadata(path.join("0.jnl"))?;
    for keyspace in fs::read_dir(path.join("keyspaces"))? {
        let keyspace = keyspace?.path();
        let current = fs::read(keyspace.join("current"))?;
        let (version, rest) = current.split_first_chunk::<8>().ok_or_else(damaged)?;
        let manifest = fs::read(keyspace.join(format!("v{}", u64::from_le_bytes(*version))))?;
        if !rest.starts_with(&xxh3_128(&manifest).to_le_bytes()) {
            return Err(damaged());
        }
    }
    Ok(())
}

/// Returns the paths of the databases in `dir` whose prefix `is_selected`.
pub(crate) fn find(dir: &Path, is_selected: impl Fn(&str) -> bool) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut found = Vec::new();
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        if name.to_string_lossy().rsplit_once('-').is_some_and(|(prefix, _)| is_selected(prefix)) {
            found.push(entry.path());
        }
    }
    Ok(found)
}

/// Removes the databases in `dir` whose prefix `is_selected`. Failures are only logged: a database
/// that remains is verified before any use.
pub(crate) fn remove(dir: &Path, is_selected: impl Fn(&str) -> bool) {
    match find(dir, is_selected) {
        Ok(found) => {
            for path in found {
                remove_database(&path);
            }
        }
        Err(error) => {
            tracing::warn!(%error, dir = %dir.display(), "failed to list cached module state")
        }
    }
}

fn remove_database(dir: &Path) {
    if let Err(error) = fs::remove_dir_all(dir)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, dir = %dir.display(), "failed to remove cached module state");
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::time::{Duration, Instant};

    use super::*;
    use crate::cache::with_disk;

    const SOURCE: PartitionId = PartitionId::CATALOG;
    const VALUE: Bytes = Bytes::from_static(&[7; 1000]);

    fn set(disk: &Disk, key: &[u8]) -> Result<(), StateUnavailable> {
        let mut layer = Layer::default();
        layer.apply([StateChange { key, value: Some(&VALUE), existed: false }].into_iter());
        disk.ingest(&[(SOURCE, Arc::new(layer))], b"header")
    }

    fn is_paused(disk: &Disk) -> bool {
        disk.access(|files| Ok(files.compaction == Compaction::Paused)).unwrap()
    }

    /// A database with the key `a` whose worker has run out of space, and the directory of its keyspace.
    fn poisoned(dir: &Path) -> (Disk, PathBuf) {
        let disk = Disk::create(dir, &StateBudget::new(1 << 20, 1 << 20), "0", true).unwrap();
        let keyspace = disk.access(|files| Ok(files.keyspace.path().to_owned())).unwrap();
        // The flush writes the list of tables `v1`. The worker then moves its table to the last level.
        symlink("/dev/full", keyspace.join("v2")).unwrap();
        set(&disk, b"a").unwrap();
        let deadline = Instant::now() + Duration::from_secs(30);
        while !disk.needs_repair() {
            assert!(Instant::now() < deadline, "the compaction has not failed");
            std::thread::yield_now();
        }
        (disk, keyspace)
    }

    #[test]
    fn a_compaction_without_space_keeps_the_entries_and_resumes_when_there_is_space() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, keyspace) = poisoned(dir.path());
        let partial = keyspace.join("tables/99");
        fs::write(&partial, "unfinished").unwrap();
        disk.repair().unwrap();
        assert!(!disk.needs_repair() && !partial.exists());
        disk.compact(0).unwrap();
        assert!(is_paused(&disk));

        // The free space was reported, but is not there.
        symlink("/dev/full", keyspace.join("v2")).unwrap();
        assert!(matches!(set(&disk, b"b"), Err(StateUnavailable::DiskFull)));
        assert_eq!(disk.get(SOURCE, b"a").unwrap(), Some(VALUE));

        set(&disk, b"b").unwrap();
        assert!(!is_paused(&disk));
        for key in [b"a", b"b"] {
            assert_eq!(disk.get(SOURCE, key).unwrap(), Some(VALUE));
        }
        drop(disk);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn damage_after_a_failed_compaction_is_not_taken_for_a_full_disk() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, keyspace) = poisoned(dir.path());
        let table = fs::read_dir(keyspace.join("tables")).unwrap().next().unwrap().unwrap().path();
        let mut bytes = fs::read(&table).unwrap();
        bytes[500] ^= 1;
        fs::write(table, bytes).unwrap();
        let flushed = disk.repair().and_then(|()| set(&disk, b"b"));
        assert!(matches!(flushed, Err(StateUnavailable::Other(_))));

        fs::remove_dir_all(keyspace).unwrap();
        assert!(matches!(disk.reopen(Compaction::Paused), Err(StateUnavailable::Other(_))));
        assert!(disk.get(SOURCE, b"a").is_err());
    }

    #[tokio::test]
    async fn a_failure_names_its_kind_and_no_path() {
        let denied = || io::Error::new(io::ErrorKind::PermissionDenied, "at path /data/cache");
        for error in [fjall::Error::Io(denied()), fjall::LsmError::Io(denied()).into()] {
            let text = guarded::<()>(|| Err(error)).unwrap_err().to_string();
            assert!(
                text.ends_with("its cache has failed: I/O error (permission denied)"),
                "{text}"
            );
        }
        let failed = with_disk::<()>(|| panic!("at path /data/cache")).await.unwrap_err();
        assert!(!failed.to_string().contains("/data"), "{failed}");
    }
}
