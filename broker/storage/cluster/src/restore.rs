//! Restores a standalone broker's log, or the backup of a cluster, into a bucket.

use std::io;
use std::path::Path;
use std::sync::Arc;

use futures_util::TryStreamExt as _;
use logmill_log::backup::ClusterBackup;
use logmill_log::storage::{DiskStorage, Storage as _, StorageLock, is_volume_entry};
use logmill_log::{JournalStore, Settings, has_journal, require_format};
use logmill_model::ShardId;
use object_store::{ObjectStoreExt as _, PutMode, PutOptions, PutPayload};

use crate::bucket::RESTORING;
use crate::{Bucket, Error, Ownership, SlateStore};

fn rejected(from: &Path, cause: &dyn std::fmt::Display) -> Error {
    Error::Restore { path: from.display().to_string(), cause: cause.to_string() }
}

/// The manifest, if `from` is the backup of a cluster. It must be complete, and have the shard
/// count that is `asked` for. Rejects any backup of another format.
pub(crate) fn read_manifest(
    from: &Path,
    asked: Option<u16>,
) -> Result<Option<ClusterBackup>, Error> {
    let check_format = |dir: &Path| {
        let storage = DiskStorage::read_only(dir).map_err(|error| rejected(dir, &error))?;
        require_format(&storage).map_err(|error| rejected(dir, &error))
    };
    check_format(from)?;
    if !ClusterBackup::is_in(from) {
        return Ok(None);
    }
    let backup = ClusterBackup::read(from).map_err(|cause| rejected(from, &cause))?;
    for shard in backup.shards.keys() {
        check_format(&ClusterBackup::shard_directory(from, *shard))?;
    }
    let found = backup.shard_count;
    if let Some(asked) = asked.filter(|asked| *asked != found) {
        let cause = format!("it has a shard count of {found}, which cannot be changed to {asked}");
        return Err(rejected(from, &cause));
    }
    Ok(Some(backup))
}

/// Copies a backup or a stopped broker's data directory into the bucket, through a temporary copy
/// in `scratch` that leaves the source unchanged. Returns false if a log already exists.
pub(crate) async fn restore(
    bucket: &Arc<Bucket>,
    from: &Path,
    manifest: Option<&ClusterBackup>,
    scratch: &Path,
) -> Result<bool, Error> {
    let is_restored = if let Some(backup) = manifest {
        Box::pin(restore_cluster(bucket, from, backup, scratch)).await?
    } else {
        require_whole(bucket).await?;
        let _lock = lock(from)?;
        Box::pin(restore_shard(bucket, ShardId::CONTROLLER, from, scratch, true)).await?
    };
    let from = from.display().to_string();
    match is_restored {
        true => tracing::info!(from, "restored the log"),
        false => tracing::info!(from, "the cluster already has a log; nothing was restored"),
    }
    Ok(is_restored)
}

/// Fails if the bucket has only a part of a cluster's backup.
pub(crate) async fn require_whole(bucket: &Bucket) -> Result<(), Error> {
    match bucket.restoring().await.map_err(|error| Error::store(bucket.url(), error))? {
        Some(_) => Err(Error::PartlyRestored { url: bucket.url().to_owned() }),
        None => Ok(()),
    }
}

/// Restores all shards. None can be opened until the last one is complete.
async fn restore_cluster(
    bucket: &Arc<Bucket>,
    from: &Path,
    backup: &ClusterBackup,
    scratch: &Path,
) -> Result<bool, Error> {
    let directory = |shard: ShardId| ClusterBackup::shard_directory(from, shard);
    let mut locks = Vec::new();
    for shard in backup.shards.keys() {
        locks.push(lock(&directory(*shard))?);
    }
    let failed = |error: object_store::Error| Error::store(bucket.url(), error);
    let (store, mark) = (bucket.store(), bucket.path(RESTORING));
    let name = backup.created.0.to_string();
    let partly_restored = || Error::PartlyRestored { url: bucket.url().to_owned() };
    if let Some(begun) = bucket.restoring().await.map_err(failed)? {
        if begun[..] != *name.as_bytes() {
            return Err(partly_restored());
        }
    } else {
        let shards = bucket.path("shards");
        if store.list(Some(&shards)).try_next().await.map_err(failed)?.is_some() {
            return Ok(false);
        }
        // Of concurrent restores, only one begins, so that no shards of two backups are mixed.
        let options = PutOptions { mode: PutMode::Create, ..PutOptions::default() };
        let marked = store.put_opts(&mark, PutPayload::from(name.into_bytes()), options).await;
        marked.map_err(|error| match error {
            object_store::Error::AlreadyExists { .. } => partly_restored(),
            error => failed(error),
        })?;
    }
    for shard in backup.shards.keys() {
        let dir = directory(*shard);
        // The marker stays, because the cluster lacks this shard of the backup.
        if !Box::pin(restore_shard(bucket, *shard, &dir, scratch, false)).await? {
            return Err(Error::HasLog { url: bucket.url().to_owned() });
        }
    }
    store.delete(&mark).await.map_err(failed)?;
    drop(locks);
    Ok(true)
}

/// Locks a directory that has a log.
fn lock(from: &Path) -> Result<Box<dyn StorageLock>, Error> {
    let storage = DiskStorage::open(from).map_err(|error| rejected(from, &error))?;
    if !has_journal(&storage) {
        let cause = "no log found; specify a backup or the data directory of a stopped broker";
        return Err(rejected(from, &cause));
    }
    let in_use = "a broker is using it: if one is restoring it, start this one afterwards; otherwise stop it, or run `logmill backup` and restore that";
    storage.lock().map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => rejected(from, &in_use),
        _ => rejected(from, &error),
    })
}

/// Restores one shard from a locked directory. See [`SlateStore::restore`].
async fn restore_shard(
    bucket: &Arc<Bucket>,
    shard: ShardId,
    from: &Path,
    scratch: &Path,
    is_alone: bool,
) -> Result<bool, Error> {
    let failed = |cause: io::Error| rejected(from, &cause);
    let ownership = Arc::new(Ownership::alone(&bucket.shard_location(shard)));
    let store = SlateStore::new(Arc::clone(bucket), shard, ownership);
    let copy = scratch.join(format!("restoring-{}", shard.0));
    let copied = async {
        let source = from.to_owned();
        let target = copy.clone();
        let copying = tokio::task::spawn_blocking(move || {
            remove_directory(&target)?;
            copy_directory(&source, &target)
        });
        copying.await.map_err(|error| failed(error.into()))?.map_err(failed)?;
        let copied = DiskStorage::open(&copy).map_err(failed)?;
        let journal = JournalStore::new(Arc::new(copied), Settings::default());
        store.restore(&journal, is_alone).await.map_err(|error| rejected(from, &error))
    };
    let copied = copied.await;
    // The next restore removes leftovers.
    if let Err(error) = remove_directory(&copy) {
        tracing::warn!(path = %copy.display(), %error, "failed to remove the copy of the backup");
    }
    copied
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
