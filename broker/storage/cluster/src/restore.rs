//! Restores a backup into the empty bucket of a cluster.
//!
//! The backup is either a *single log*, from a standalone broker, or the backup of a whole cluster,
//! which has a manifest and one log per shard. The new cluster has as many shards as the backup, or
//! a multiple; in that case, each log is *split* among several shards.
//!
//! While a restore runs, the object `restoring` names its backup and keeps all brokers from opening
//! a shard. An interrupted restore can be continued, but only with the same backup.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::TryStreamExt as _;
use logmill_log::backup::ClusterBackup;
use logmill_log::storage::{DiskStorage, Storage as _, StorageLock, is_volume_entry};
use logmill_log::{JournalStore, Recovered, Settings, has_journal, require_format};
use logmill_model::internal::CatalogRecord;
use logmill_model::{Offset, PartitionId, ShardId};
use logmill_state::split::{self, ListImports, Source, Split};
use object_store::{ObjectStoreExt as _, PutMode, PutOptions, PutPayload};

use crate::bucket::{RESTORED, RESTORING, read};
use crate::{Bucket, Error, Ownership, SlateStore};

/// Builds the error for a backup at `from` that cannot be restored.
fn rejected(from: &Path, cause: &dyn std::fmt::Display) -> Error {
    Error::Restore { path: from.display().to_string(), cause: cause.to_string() }
}

/// The restore of a backup, or of a stopped broker's data directory. It reads temporary copies, so the original is unchanged.
pub(crate) struct Restore<'a> {
    /// The directory of the backup.
    from: &'a Path,
    /// The manifest of a cluster's backup; `None` if the backup is a single log.
    manifest: Option<ClusterBackup>,
    /// The directory for the temporary copies of the backup's logs.
    scratch: &'a Path,
    /// The function with which a split finds out which interfaces a module imports.
    list_imports: ListImports,
    /// The locks on the backup's log directories, so that no broker uses them meanwhile.
    locks: Vec<Box<dyn StorageLock>>,
    /// The identity of the backup, which ensures that only the same backup can continue an
    /// interrupted restore. For a single log, it is empty until that log has been opened.
    name: String,
    logs: Logs,
    copies: Vec<TemporaryCopy>,
}

/// The logs of a backup that are currently open.
enum Logs {
    /// No log is open. Unless they are split, the shards of a cluster's backup are opened one at a
    /// time, which needs less disk space.
    Closed,
    /// The single log, for a cluster of one shard.
    Single(Source),
    /// All logs, with the plan for dividing them among more shards.
    Split(Box<Split>),
}

impl<'a> Restore<'a> {
    /// Checks that the backup in `from` is complete and has a format that this broker reads, and locks it.
    pub(crate) fn new(
        from: &'a Path,
        scratch: &'a Path,
        list_imports: ListImports,
    ) -> Result<Self, Error> {
        let check_format = |dir: &Path| {
            let storage = DiskStorage::read_only(dir).map_err(|error| rejected(dir, &error))?;
            require_format(&storage).map_err(|error| rejected(dir, &error))
        };
        check_format(from)?;
        let manifest = if ClusterBackup::is_in(from) {
            Some(ClusterBackup::read(from).map_err(|cause| rejected(from, &cause))?)
        } else {
            None
        };
        let name =
            manifest.as_ref().map(|manifest| manifest.created.to_string()).unwrap_or_default();

        let locks = Vec::new();
        let copies = Vec::new();
        let mut restore =
            Self { from, manifest, scratch, list_imports, locks, name, logs: Logs::Closed, copies };
        for shard in (0..restore.shard_count()).map(ShardId) {
            let dir = restore.directory(shard);
            check_format(&dir)?;
            restore.locks.push(lock(&dir)?);
        }
        Ok(restore)
    }

    /// The number of shards in the backup.
    pub(crate) fn shard_count(&self) -> u16 {
        self.manifest.as_ref().map_or(1, |manifest| manifest.shard_count)
    }

    /// The directory of a shard's log in the backup.
    fn directory(&self, shard: ShardId) -> PathBuf {
        match self.manifest {
            Some(_) => ClusterBackup::shard_directory(self.from, shard),
            None => self.from.to_owned(),
        }
    }

    /// Checks that the backup can become `shard_count` shards, and plans its split if it has fewer.
    /// Writes nothing to the bucket, and does nothing more if it is called again.
    pub(crate) async fn prepare(&mut self, shard_count: u16) -> Result<(), Error> {
        let from = self.from;
        let found = self.shard_count();
        if shard_count < found || !shard_count.is_multiple_of(found) {
            let cause = format!(
                "it has a shard count of {found}, which cannot be changed to {shard_count}; choose a multiple of {found}"
            );
            return Err(rejected(from, &cause));
        }
        if !matches!(self.logs, Logs::Closed) || (self.manifest.is_some() && shard_count == found) {
            return Ok(());
        }

        tracing::info!(from = found, to = shard_count, "checking the backup's shards");
        let mut sources = Vec::new();
        for shard in (0..found).map(ShardId) {
            let (copy, source) =
                TemporaryCopy::open(&self.directory(shard), self.scratch, shard).await?;
            self.copies.push(copy);
            sources.push(source);
        }
        if self.manifest.is_none() {
            if needs_other_shards(&sources[0]).await.map_err(|error| rejected(from, &error))? {
                let cause = "the log is one shard of a cluster, and shares topics with the others; restore the backup of the whole cluster";
                return Err(rejected(from, &cause));
            }
            self.name = name_of_log(&sources[0]);
        }

        if shard_count == found {
            self.logs = Logs::Single(sources.remove(0));
            return Ok(());
        }
        let split = Split::plan(sources, shard_count, self.list_imports).await;
        let split = split.map_err(|error| rejected(from, &error))?;
        for (topic, reason) in split.confined() {
            tracing::warn!(%topic, reason, "the topic stays in one shard");
        }
        self.logs = Logs::Split(Box::new(split));
        Ok(())
    }

    /// Restores the backup into the bucket. Returns `false`, and changes nothing, if the bucket
    /// already has a log.
    pub(crate) async fn run(&mut self, bucket: &Arc<Bucket>) -> Result<bool, Error> {
        let is_restored = Box::pin(self.restore_all(bucket)).await?;
        if is_restored {
            tracing::info!(from = self.from.display().to_string(), "restored the log");
        }
        Ok(is_restored)
    }

    /// Fails unless the bucket's log is the result of an earlier restore of this backup.
    pub(crate) async fn require_restored(mut self, bucket: &Bucket) -> Result<(), Error> {
        require_whole(bucket).await?;
        let from = self.from.display().to_string();
        let restored = read(&*bucket.store(), &bucket.path(RESTORED)).await;
        if let Some(restored) = restored.map_err(|error| Error::store(bucket.url(), error))? {
            if self.name.is_empty() {
                let (_copy, source) =
                    TemporaryCopy::open(self.from, self.scratch, ShardId::CONTROLLER).await?;
                self.name = name_of_log(&source);
            }
            if restored == self.name {
                tracing::info!(from, "the cluster was already restored from this backup");
                return Ok(());
            }
        }
        Err(Error::OtherLog { url: bucket.url().to_owned(), path: from })
    }

    /// Restores all shards, or continues an interrupted restore of the same backup. No broker can
    /// open a shard until the last one is complete. Returns `false` if the bucket already has a
    /// log.
    async fn restore_all(&mut self, bucket: &Arc<Bucket>) -> Result<bool, Error> {
        let failed = |error: object_store::Error| Error::store(bucket.url(), error);
        let store = bucket.store();
        let restoring_path = bucket.path(RESTORING);
        let partly_restored = || Error::PartlyRestored { url: bucket.url().to_owned() };
        let begun = bucket.restoring().await.map_err(failed)?;
        let shards = bucket.path("shards");
        let has_log = async || {
            Ok::<_, Error>(store.list(Some(&shards)).try_next().await.map_err(failed)?.is_some())
        };
        if begun.is_none() && has_log().await? {
            return Ok(false);
        }

        self.prepare(bucket.shard_count()).await?;
        let name = self.name.clone();
        match begun {
            Some(begun) if begun[..] == *name.as_bytes() => {}
            Some(_) => return Err(partly_restored()),
            // The preparation may have taken long.
            None if has_log().await? => return Ok(false),
            None => {
                // Of concurrent restores, only one begins, so that no shards of two backups are mixed.
                let options = PutOptions { mode: PutMode::Create, ..PutOptions::default() };
                let payload = PutPayload::from(name.into_bytes());
                let created = store.put_opts(&restoring_path, payload, options).await;
                created.map_err(|error| match error {
                    object_store::Error::AlreadyExists { .. } => partly_restored(),
                    error => failed(error),
                })?;
            }
        }

        for shard in (0..bucket.shard_count()).map(ShardId) {
            // On failure, the `restoring` object stays, because the cluster lacks this shard.
            if !Box::pin(self.restore_shard(bucket, shard)).await? {
                return Err(Error::HasLog { url: bucket.url().to_owned() });
            }
            tracing::info!(shard = shard.0, "restored a shard");
        }

        store
            .put(&bucket.path(RESTORED), PutPayload::from(self.name.clone()))
            .await
            .map_err(failed)?;
        store.delete(&restoring_path).await.map_err(failed)?;
        Ok(true)
    }

    /// Copies one shard's part of the backup into the bucket. Returns `false` if a broker has
    /// already opened that shard.
    async fn restore_shard(&self, bucket: &Arc<Bucket>, shard: ShardId) -> Result<bool, Error> {
        let ownership = Arc::new(Ownership::alone(&bucket.shard_location(shard)));
        let store = SlateStore::new(Arc::clone(bucket), shard, ownership);
        let filled = match &self.logs {
            Logs::Single(source) => store.fill(source, None).await,
            Logs::Split(split) => store.fill(split.source_of(shard), Some(split)).await,
            Logs::Closed => {
                let (_copy, source) =
                    TemporaryCopy::open(&self.directory(shard), self.scratch, shard).await?;
                store.fill(&source, None).await
            }
        };
        filled.map_err(|error| rejected(self.from, &error))
    }
}

/// Builds the identity of a single log from its cluster ID and its last commit.
fn name_of_log(source: &Source) -> String {
    let Recovered { cluster, last_csn, last_time, .. } = source.recovered;
    format!("{cluster}/{last_csn}/{last_time}")
}

/// Fails if a restore into the bucket is running or was interrupted.
pub(crate) async fn require_whole(bucket: &Bucket) -> Result<(), Error> {
    match bucket.restoring().await.map_err(|error| Error::store(bucket.url(), error))? {
        Some(_) => Err(Error::PartlyRestored { url: bucket.url().to_owned() }),
        None => Ok(()),
    }
}

/// Whether a log has topics whose partitions are laid out for several shards, so that it cannot be
/// restored alone.
async fn needs_other_shards(source: &Source) -> Result<bool, split::Error> {
    let mut is_shared = BTreeMap::new();
    source
        .scan(PartitionId::CATALOG, Offset::ZERO, |_, record| {
            if let CatalogRecord::Topic(name, topic) =
                CatalogRecord::decode(record.key.as_deref(), record.value.as_deref())?
            {
                is_shared.insert(name, topic.is_some_and(|topic| topic.layout.shard_count > 1));
            }
            Ok(())
        })
        .await?;
    Ok(is_shared.into_values().any(|is_shared| is_shared))
}

/// Locks the directory of a log in the backup. Fails if it has no log, or if another process has
/// locked it.
fn lock(from: &Path) -> Result<Box<dyn StorageLock>, Error> {
    let storage = DiskStorage::open(from).map_err(|error| rejected(from, &error))?;
    if !has_journal(&storage) {
        let cause = "no log found; specify a backup or the data directory of a stopped broker";
        return Err(rejected(from, &cause));
    }
    let in_use = "a broker is using it: if one is restoring it, start this one afterwards; otherwise stop it, or run `logmill backup` and `logmill restore`";
    storage.lock().map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => rejected(from, &in_use),
        _ => rejected(from, &error),
    })
}

/// The path of a temporary copy of one log of a backup. Dropping the value removes the copy.
struct TemporaryCopy(PathBuf);

impl TemporaryCopy {
    /// Copies the log directory `from` into `scratch`, and opens the copy. Opening a log modifies
    /// it, so the original is never opened.
    async fn open(from: &Path, scratch: &Path, shard: ShardId) -> Result<(Self, Source), Error> {
        let failed = |cause: io::Error| rejected(from, &cause);
        let copy = Self(scratch.join(format!("restoring-{}", shard.0)));
        let (source, target) = (from.to_owned(), copy.0.clone());
        let copying = logmill_task::blocking(move || {
            remove_directory(&target)?;
            copy_directory(&source, &target)
        });
        copying.await.map_err(|error| failed(io::Error::other(error)))?.map_err(failed)?;
        let storage = DiskStorage::open(&copy.0).map_err(failed)?;
        // Only the copy is upgraded.
        let settings = Settings { upgrades_format: true, ..Settings::default() };
        let journal = JournalStore::new(Arc::new(storage), settings);
        Ok((copy, Source::open(&journal).await.map_err(|error| rejected(from, &error))?))
    }
}

impl Drop for TemporaryCopy {
    fn drop(&mut self) {
        // The next restore removes leftovers.
        if let Err(error) = remove_directory(&self.0) {
            tracing::warn!(path = %self.0.display(), %error, "failed to remove the copy of the backup");
        }
    }
}

fn remove_directory(dir: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(is_volume_entry) {
            continue;
        }
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_directory(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_systems_own_directories_are_not_copied() {
        let from = tempfile::tempdir().unwrap();
        let to = tempfile::tempdir().unwrap();
        for name in ["lost+found", "journal"] {
            std::fs::create_dir(from.path().join(name)).unwrap();
        }
        copy_directory(from.path(), to.path()).unwrap();
        assert!(to.path().join("journal").exists());
        assert!(!to.path().join("lost+found").exists());
    }
}
