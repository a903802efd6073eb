//! The target directory of a backup.
//!
//! **A previous backup stays intact until the new one is complete**: new files are written under
//! temporary names and replace the old ones only at the end.

use std::collections::HashSet;
use std::sync::Arc;

use logmill_model::ClusterId;
use parking_lot::Mutex;

use super::previous::{Objection, reject};
use super::put;
use crate::Error;
use crate::error::IoContext as _;
use crate::format::{FOLDER, INCOMPLETE, MANIFEST, PART_SUFFIX, SEGMENT_FOLDER, index_path};
use crate::recover::cluster_of;
use crate::storage::{Storage, StorageLock, SyncSite};

const INCOMPLETE_TEXT: &[u8] =
    b"This backup is incomplete. Run `logmill backup` to this directory again.\n";

/// The target directory, locked for the duration of the backup.
#[derive(Debug)]
pub struct Target {
    storage: Arc<dyn Storage>,
    /// The paths of the new files that keep their temporary names until the end, because a previous
    /// backup exists.
    waiting: Mutex<Vec<String>>,
    /// Whether the directory held a complete backup when this one began.
    has_older: bool,
    _lock: Box<dyn StorageLock>,
}

impl Target {
    /// Prepares a storage for a backup of `cluster`, and creates the object directories `dirs`. The
    /// storage must be empty, or hold a backup of the same cluster, complete or not. Unless it
    /// holds a complete one, it is flagged as incomplete.
    ///
    /// # Errors
    /// [`Error::Locked`] if a broker or another backup uses it; [`Error::Foreign`] if it holds
    /// something else; [`Error::BackupRejected`] if its files are unreadable or its journal is
    /// missing; [`Error::Io`], [`Error::Sync`].
    pub fn begin(
        storage: Arc<dyn Storage>,
        cluster: ClusterId,
        dirs: &[&str],
    ) -> Result<Self, Error> {
        let lock = storage.own()?;
        let has_older = storage.exists(MANIFEST)? && !storage.exists(INCOMPLETE)?;
        let target = Self { storage, waiting: Mutex::default(), has_older, _lock: lock };
        for dir in [FOLDER, SEGMENT_FOLDER].iter().chain(dirs) {
            target.storage.create_dir(dir).context("create", dir)?;
        }
        target.check_is_backup(cluster)?;
        if !has_older {
            target.mark_incomplete()?;
        }
        Ok(target)
    }

    fn mark_incomplete(&self) -> Result<(), Error> {
        self.put(INCOMPLETE, INCOMPLETE_TEXT)?;
        self.sync_dir("")
    }

    /// Gives a file that was written under its temporary name the final name `path`. If a previous
    /// backup exists, that is deferred until [`finish`](Self::finish).
    pub(super) fn add(&self, path: &str) -> Result<(), Error> {
        if self.has_older {
            self.waiting.lock().push(path.to_owned());
            return Ok(());
        }
        self.rename_part(path)
    }

    fn rename_part(&self, path: &str) -> Result<(), Error> {
        self.storage.rename(&format!("{path}{PART_SUFFIX}"), path).context("rename", path)
    }

    #[must_use]
    pub fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    /// The target's storage if it holds a complete previous backup, and otherwise `None`.
    pub(super) fn previous(&self) -> Option<&Arc<dyn Storage>> {
        self.has_older.then_some(&self.storage)
    }

    /// Rejects a target whose log is not a backup or belongs to another cluster.
    fn check_is_backup(&self, cluster: ClusterId) -> Result<(), Error> {
        let is_part = self.storage.exists(INCOMPLETE)?;
        let found = match cluster_of(&self.storage) {
            // An earlier backup was interrupted after the first segment or index.
            Err(Error::JournalMissing { .. }) if is_part => None,
            Err(Error::JournalMissing { found }) => {
                return Err(reject(self, &Objection::JournalMissing { found }));
            }
            Err(error) => return Err(reject(self, &Objection::Unreadable { error })),
            Ok(found) => found,
        };
        let Some((path, found)) = found else { return Ok(()) };
        if found != cluster {
            let what = format!("it belongs to cluster {found}, the backup to cluster {cluster}");
            return Err(Error::foreign(&path, what));
        }
        if self.has_older || is_part {
            Ok(())
        } else {
            Err(Error::foreign(
                &path,
                "a broker has used this directory, so it is no longer a backup",
            ))
        }
    }

    /// Completes a backup: renames the deferred files, removes stale ones, writes the `manifest`,
    /// and clears the flag for an incomplete backup. `files` lists all paths that belong to the
    /// backup, and `dirs` its object directories.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Sync`]; the backup is then still flagged as incomplete.
    pub fn finish(self, files: &[String], dirs: &[&str], manifest: &[u8]) -> Result<(), Error> {
        let dirs: Vec<&str> =
            [FOLDER, SEGMENT_FOLDER].into_iter().chain(dirs.iter().copied()).collect();
        let waiting = std::mem::take(&mut *self.waiting.lock());
        if !waiting.is_empty() {
            self.mark_incomplete()?;
            waiting.iter().try_for_each(|path| self.rename_part(path))?;
        }
        for dir in &dirs {
            self.sync_dir(dir)?;
        }

        let kept: HashSet<String> =
            files.iter().flat_map(|path| [path.clone(), index_path(path)]).collect();
        for dir in &dirs {
            let names = self.storage.names(dir)?;
            for path in names.iter().map(|name| format!("{dir}/{name}")) {
                if !kept.contains(&path) {
                    self.remove(&path)?;
                }
            }
        }

        let part = format!("{MANIFEST}{PART_SUFFIX}");
        self.put(&part, manifest)?;
        self.storage.rename(&part, MANIFEST).context("rename", MANIFEST)?;
        self.sync_dir("")?;
        self.remove(INCOMPLETE)?;
        self.sync_dir("")
    }

    /// Writes and syncs a small file in the target, but not its directory entry.
    pub(super) fn put(&self, path: &str, bytes: &[u8]) -> Result<(), Error> {
        put(&*self.storage, path, bytes)
    }

    fn remove(&self, path: &str) -> Result<(), Error> {
        self.storage.remove(path).context("remove", path)
    }

    fn sync_dir(&self, dir: &str) -> Result<(), Error> {
        let site = SyncSite::BACKUP_FOLDER;
        self.storage.sync_names(dir, site)
    }
}
