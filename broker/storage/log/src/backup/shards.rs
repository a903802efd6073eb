//! The unpacked backup of a cluster: a directory `shard-N` for each shard, and a manifest that is written last.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use logmill_model::{ShardId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::format::{FORMAT_VERSION, SHARDS_FILE};
use crate::journal::preallocate::spare::is_spare;
use crate::storage::is_unused;

/// The manifest of a cluster's backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClusterBackup {
    format: u8,
    pub created: Timestamp,
    /// The number of shards that topics are spread over.
    pub shard_count: u16,
    /// For each shard, the relative path and the size in bytes of each of its files.
    pub shards: BTreeMap<ShardId, BTreeMap<PathBuf, u64>>,
}

impl ClusterBackup {
    /// The directory of a shard in the backup `dir`.
    #[must_use]
    pub fn shard_directory(dir: &Path, shard: ShardId) -> PathBuf {
        dir.join(format!("shard-{}", shard.0))
    }

    /// Whether a directory has the backup of a cluster, complete or not.
    #[must_use]
    pub fn is_in(dir: &Path) -> bool {
        dir.join(SHARDS_FILE).exists() || Self::shard_directory(dir, ShardId::CONTROLLER).exists()
    }

    /// Creates the directory for a backup.
    ///
    /// # Errors
    /// [`Error::BackupRejected`] if it is not empty, or cannot be used.
    pub fn begin(dir: &Path) -> Result<(), Error> {
        let shown = dir.display();
        fs::create_dir_all(dir).map_err(|error| unusable(dir, &error))?;
        if !is_unused(dir).map_err(|error| unusable(dir, &error))? {
            return Err(rejected(format!("{shown} is not empty; choose another directory")));
        }
        Ok(())
    }

    /// Completes a cluster's backup by writing its manifest, once all shards are copied to their
    /// directories in `dir`.
    ///
    /// # Errors
    /// [`Error::BackupRejected`] if the directory cannot be used.
    pub fn finish(dir: &Path, created: Timestamp, shard_count: u16) -> Result<(), Error> {
        let write = || -> io::Result<()> {
            let mut backup =
                Self { format: FORMAT_VERSION, created, shard_count, shards: BTreeMap::new() };
            for shard in (0..shard_count).map(ShardId) {
                let files = backup.shards.entry(shard).or_default();
                list(&Self::shard_directory(dir, shard), Path::new(""), files)?;
            }
            let mut file = File::create(dir.join(SHARDS_FILE))?;
            file.write_all(&serde_json::to_vec_pretty(&backup)?)?;
            file.sync_all()?;
            File::open(dir)?.sync_all()
        };
        write().map_err(|error| unusable(dir, &error))
    }

    /// Reads the manifest, and checks that all files are present with their sizes.
    ///
    /// # Errors
    /// The reason why the backup cannot be restored.
    pub fn read(dir: &Path) -> Result<Self, String> {
        let incomplete = |what: String| format!("the backup is incomplete: {what}");
        let json = fs::read(dir.join(SHARDS_FILE))
            .map_err(|error| incomplete(format!("cannot read {SHARDS_FILE}: {error}")))?;
        let backup: Self = serde_json::from_slice(&json)
            .map_err(|error| format!("{SHARDS_FILE} is damaged: {error}"))?;
        let has = |shard: u16| backup.shards.contains_key(&ShardId(shard));
        if backup.shard_count == 0 || !(0..backup.shard_count).all(has) {
            return Err(format!("{SHARDS_FILE} is damaged: it does not list all shards"));
        }
        for (shard, files) in &backup.shards {
            for (file, bytes) in files {
                let path = Self::shard_directory(dir, *shard).join(file);
                if fs::metadata(&path).ok().map(|found| found.len()) != Some(*bytes) {
                    return Err(incomplete(format!(
                        "{} is missing or has changed",
                        path.display()
                    )));
                }
            }
        }
        Ok(backup)
    }
}

fn rejected(why: String) -> Error {
    Error::BackupRejected(why)
}

fn unusable(dir: &Path, error: &io::Error) -> Error {
    rejected(format!("cannot use {}: {error}", dir.display()))
}

/// Adds the paths, relative to `root`, and the sizes of all files below `root/dir` to `files`.
/// Omits preallocated spare files, and empty files such as the lock file.
fn list(root: &Path, dir: &Path, files: &mut BTreeMap<PathBuf, u64>) -> io::Result<()> {
    for entry in fs::read_dir(root.join(dir))? {
        let entry = entry?;
        let path = dir.join(entry.file_name());
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            list(root, &path, files)?;
        } else if metadata.len() > 0 && !path.to_str().is_some_and(is_spare) {
            files.insert(path, metadata.len());
        }
    }
    Ok(())
}
