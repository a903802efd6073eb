//! Migrates a standalone broker's log into a cluster.

use std::io;
use std::path::Path;
use std::sync::Arc;

use logmill_log::storage::{DiskStorage, Storage as _, is_volume_entry};
use logmill_log::{JournalStore, Settings, has_journal};
use logmill_model::ShardId;

use crate::{Bucket, Error, Ownership, SlateStore};

/// Copies a backup or a stopped broker's data directory into the bucket, through a temporary copy
/// in `scratch` that leaves the source unchanged. Returns false if a log already exists.
pub(crate) async fn restore(
    bucket: &Arc<Bucket>,
    from: &Path,
    scratch: &Path,
) -> Result<bool, Error> {
    let path = || from.display().to_string();
    let failed = |cause: io::Error| Error::Restore { path: path(), cause: cause.to_string() };
    let storage = DiskStorage::open(from).map_err(failed)?;
    if !has_journal(&storage) {
        let cause = "no log found; specify a backup or the data directory of a stopped broker";
        return Err(Error::Restore { path: path(), cause: cause.to_owned() });
    }
    let lock = storage.lock().map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => Error::Restore {
            path: path(),
            cause: "a broker is using it: if one is restoring it, start this one afterwards; otherwise stop it, or run `logmill backup` and restore that"
                .to_owned(),
        },
        _ => failed(error),
    })?;
    let store = SlateStore::new(
        Arc::clone(bucket),
        ShardId::FIRST,
        Arc::new(Ownership::alone(&bucket.shard_location(ShardId::FIRST))),
    );
    let copy = scratch.join("restoring");
    let copied = async {
        let source = from.to_owned();
        let target = copy.clone();
        let copying = tokio::task::spawn_blocking(move || copy_directory(&source, &target));
        copying.await.map_err(|error| failed(error.into()))?.map_err(failed)?;
        let copied = DiskStorage::open(&copy).map_err(failed)?;
        let journal = JournalStore::new(Arc::new(copied), Settings::default());
        let restored = store.restore(&journal).await;
        restored.map_err(|error| Error::Restore { path: path(), cause: error.to_string() })
    };
    let copied = copied.await;
    drop(lock);
    // Leftovers are overwritten by the next restore.
    if let Err(error) = std::fs::remove_dir_all(&copy)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %copy.display(), %error, "failed to remove the copy of the backup");
    }
    let is_restored = copied?;
    match is_restored {
        true => tracing::info!(from = path(), "restored the log"),
        false => {
            tracing::info!(from = path(), "the cluster already has a log; nothing was restored")
        }
    }
    Ok(is_restored)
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
