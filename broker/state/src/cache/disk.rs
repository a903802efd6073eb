//! The files of one state: a fjall database with one keyspace.
//!
//! A key is the lane's source (topic u64, partition u32, big-endian) and the key in the lane's state.
//! Each flush is one sorted ingestion, which is atomic and bypasses fjall's journal. It ends with the
//! header. Each state has a database of its own, because fjall stops a whole database after an error.

use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use fjall::config::{
    CompressionPolicy, HashRatioPolicy, PartitioningPolicy, RestartIntervalPolicy,
};
use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use logmill_model::PartitionId;
use xxhash_rust::xxh3::xxh3_128;

use super::budget::StateBudget;
use super::change::merge_layers;
use super::layers::{Layer, page};
use super::{Cache, Change, KeyRange, StateUnavailable, unique_name};
use crate::internal::StateKey;

/// The key of the header, which is above all others.
const HEADER: &[u8] = &[u8::MAX; 13];
/// fjall panics on longer keys. Those of a state are much shorter.
const KEY_BYTES_MAX: usize = 65_000;
const OPEN_FILES_MAX: usize = 64;
/// With this many tables on the first level, a flush waits for a compaction. An ingestion has no
/// backpressure of its own.
const NEW_TABLES_MAX: usize = 64;

/// An open database. Dropping it waits for its thread.
pub(crate) struct Disk {
    keyspace: Keyspace,
    database: Database,
}

impl Disk {
    /// Creates a database. Its directory gets a new name, since an old one may not be closed yet.
    pub(super) fn create(
        cache: &Cache,
        prefix: &str,
        is_temporary: bool,
    ) -> Result<Self, StateUnavailable> {
        let path = cache.dir.join(unique_name(prefix));
        guarded(|| Self::open_at(&path, &cache.budget, is_temporary))
    }

    /// Opens the database with this prefix, if there is one, and returns its header.
    pub(crate) fn open(
        cache: &Cache,
        prefix: &str,
    ) -> Result<Option<(Arc<Self>, Bytes)>, StateUnavailable> {
        guarded(|| {
            let Some(path) = find(&cache.dir, |found| found == prefix)?.pop() else {
                return Ok(None);
            };
            verify_manifests(&path)?;
            let disk = Self::open_at(&path, &cache.budget, false)?;
            let header =
                Bytes::copy_from_slice(disk.keyspace.get(HEADER)?.as_deref().unwrap_or(&[]));
            Ok(Some((Arc::new(disk), header)))
        })
    }

    fn open_at(path: &Path, budget: &StateBudget, is_temporary: bool) -> fjall::Result<Self> {
        let builder = Database::builder(path).worker_threads(1).temporary(is_temporary);
        let mut config = builder.max_cached_files(Some(OPEN_FILES_MAX)).into_config();
        config.cache = Arc::clone(&budget.blocks.cache);
        let database = Database::open(config)?;
        // Partitioned indexes and filters are in the block cache, and so within the budget.
        let keyspace = database.keyspace("state", || {
            KeyspaceCreateOptions::default()
                .index_block_partitioning_policy(PartitioningPolicy::all(true))
                .filter_block_partitioning_policy(PartitioningPolicy::all(true))
                // Most reads are of single keys, which these two make about a tenth faster.
                .data_block_hash_ratio_policy(HashRatioPolicy::all(1.0))
                .data_block_restart_interval_policy(RestartIntervalPolicy::all(8))
                .data_block_compression_policy(CompressionPolicy::disabled())
        })?;
        Ok(Self { keyspace, database })
    }

    pub(super) fn get(
        &self,
        source: PartitionId,
        key: &[u8],
    ) -> Result<Option<Bytes>, StateUnavailable> {
        // A copy, since the value keeps its whole block in memory.
        guarded(|| {
            Ok(self.keyspace.get(key_of(source, key))?.as_deref().map(Bytes::copy_from_slice))
        })
    }

    /// A page of a range that is not inverted, with `newer` changes merged in.
    pub(super) fn page(
        &self,
        source: PartitionId,
        range: KeyRange<'_>,
        newer: Vec<Change>,
        (max, bytes_max): (usize, usize),
    ) -> Result<Vec<Change>, StateUnavailable> {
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
        guarded(|| {
            let stored = self.keyspace.range::<Vec<u8>, _>((start, end)).map(|entry| {
                entry.into_inner().map(|(key, value)| {
                    let key = Bytes::copy_from_slice(&key[prefix.len()..]);
                    (key, Some(Bytes::copy_from_slice(&value)))
                })
            });
            itertools::process_results(stored, |stored| {
                page(merge_layers(newer.into_iter(), stored), max, bytes_max)
            })
        })
    }

    /// Writes the changes of lanes, which are in order, and the header: all or nothing.
    pub(super) fn ingest(
        &self,
        lanes: &[(PartitionId, Arc<Layer>)],
        header: &[u8],
    ) -> Result<(), StateUnavailable> {
        guarded(|| {
            // Fails if a compaction has failed, after which there are no more.
            self.database.persist(PersistMode::Buffer)?;
            if self.keyspace.l0_table_count() >= NEW_TABLES_MAX {
                self.keyspace.major_compact()?;
            }
            let mut ingestion = self.keyspace.start_ingestion()?;
            for (source, changes) in lanes {
                for (key, change) in changes.iter() {
                    if key.len() >= KEY_BYTES_MAX {
                        return Err(io::Error::other("a key is too long").into());
                    }
                    match &change.value {
                        Some(value) => ingestion.write(key_of(*source, key), &value[..])?,
                        None => ingestion.write_tombstone(key_of(*source, key))?,
                    }
                }
            }
            ingestion.write(HEADER, header)?;
            ingestion.finish()
        })
    }
}

/// A key that is cut still compares to all stored keys as before.
fn key_of(source: PartitionId, key: &[u8]) -> Vec<u8> {
    let key = &key[..key.len().min(KEY_BYTES_MAX)];
    [&source.topic.0.to_be_bytes()[..], &source.index.to_be_bytes()[..], key].concat()
}

/// Runs an operation of fjall, which panics on some damage. Logs an error, and returns only its kind.
fn guarded<T>(operation: impl FnOnce() -> fjall::Result<T>) -> Result<T, StateUnavailable> {
    let inconsistent = || StateUnavailable::new("its cache has failed: its files are inconsistent");
    let result = catch_unwind(AssertUnwindSafe(operation)).map_err(|_| inconsistent())?;
    result.map_err(|error| {
        tracing::warn!(%error, "failed to access the cache of module state");
        match error {
            fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => {
                StateUnavailable(format!("its cache has failed: I/O error ({})", error.kind()))
            }
            _ => inconsistent(),
        }
    })
}

/// Verifies the files that list the tables and their order. fjall stores their checksums, but does
/// not check them, and a table in the wrong place would bring old values back.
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

/// The databases in `dir` whose prefix is selected.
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

/// Removes the databases in `dir` whose prefix is selected. Failures are logged: one that stays is
/// verified before any use.
pub(crate) fn remove(dir: &Path, is_selected: impl Fn(&str) -> bool) {
    let removed =
        find(dir, is_selected).and_then(|found| found.iter().try_for_each(fs::remove_dir_all));
    if let Err(error) = removed {
        tracing::warn!(%error, dir = %dir.display(), "failed to remove cached module state");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::blocking;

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
        let failed = blocking::<()>(|| panic!("at path /data/cache")).await.unwrap_err();
        assert!(!failed.to_string().contains("/data"), "{failed}");
    }
}
