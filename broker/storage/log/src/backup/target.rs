//! Writes the files of a backup to a data directory.

use std::collections::BTreeSet;
use std::io::IoSlice;
use std::sync::Arc;

use super::BackupSink;
use crate::Error;
use crate::error::IoContext as _;
use crate::format::{FOLDER, INCOMPLETE, MANIFEST, SEGMENT_FOLDER};
use crate::objects::OBJECT_DIRS;
use crate::storage::{Storage, StorageFile, StorageLock, SyncSite};

const INCOMPLETE_TEXT: &[u8] = b"This restore is incomplete. Run `logmill restore` again.\n";

/// A data directory that is being restored. It is locked, and **flagged as incomplete until
/// [`finish`](Self::finish)**, so that no broker starts on a part of a log.
#[derive(Debug)]
pub struct Target {
    storage: Arc<dyn Storage>,
    /// The subdirectories that have new files.
    directories: BTreeSet<&'static str>,
    current: Option<CurrentFile>,
    _lock: Box<dyn StorageLock>,
}

/// The file that is being written.
#[derive(Debug)]
struct CurrentFile {
    path: String,
    file: Arc<dyn StorageFile>,
    position: u64,
}

/// Lists the subdirectories in which a backup can have files.
fn directories() -> impl Iterator<Item = &'static str> {
    [FOLDER, SEGMENT_FOLDER].into_iter().chain(OBJECT_DIRS)
}

impl Target {
    /// Locks a storage and flags it as incomplete. Removes the files of an interrupted restore.
    ///
    /// # Errors
    /// [`Error::Locked`] if a broker uses it; [`Error::Foreign`] if it has a log; [`Error::Io`],
    /// [`Error::Sync`].
    pub fn begin(storage: Arc<dyn Storage>) -> Result<Self, Error> {
        let lock = storage.own()?;
        let mut existing = Vec::new();
        for dir in directories() {
            existing.extend(storage.names(dir)?.iter().map(|name| format!("{dir}/{name}")));
        }
        if let Some(path) = existing.first()
            && !storage.exists(INCOMPLETE)?
        {
            return Err(Error::foreign(path, "a restore needs an empty directory"));
        }

        let mut target = Self { storage, directories: BTreeSet::new(), current: None, _lock: lock };
        if !target.storage.exists(INCOMPLETE)? {
            target.create(INCOMPLETE)?;
            target.write(INCOMPLETE_TEXT)?;
            target.end_file()?;
        }
        target.sync_dir("")?;

        for path in existing {
            target.storage.remove(&path).context("remove", &path)?;
            target.note_directory_of(&path)?;
        }
        for dir in [FOLDER, SEGMENT_FOLDER] {
            target.storage.create_dir(dir).context("create", dir)?;
        }
        Ok(target)
    }

    /// Makes all files durable, and then clears the flag for an incomplete directory.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Sync`].
    pub fn finish(self) -> Result<(), Error> {
        for dir in &self.directories {
            self.sync_dir(dir)?;
        }
        self.sync_dir("")?;
        self.storage.remove(INCOMPLETE).context("remove", INCOMPLETE)?;
        self.sync_dir("")
    }

    /// Creates the directory of a file, and remembers to sync it. Fails unless a backup can have
    /// that path, so that a forged backup cannot write anywhere else.
    fn note_directory_of(&mut self, path: &str) -> Result<(), Error> {
        let (dir, name) = path.split_once('/').unwrap_or_default();
        let Some(dir) = directories().find(|known| *known == dir && !name.contains('/')) else {
            return Err(Error::foreign(path, "no backup has a file with this path"));
        };
        if self.directories.insert(dir) {
            self.storage.create_dir(dir).context("create", dir)?;
        }
        Ok(())
    }

    fn create(&mut self, path: &str) -> Result<(), Error> {
        let file = self.storage.replace(path).context("create", path)?;
        self.current = Some(CurrentFile { path: path.to_owned(), file, position: 0 });
        Ok(())
    }

    fn sync_dir(&self, dir: &str) -> Result<(), Error> {
        self.storage.sync_names(dir, SyncSite::BACKUP_FOLDER)
    }
}

impl BackupSink for Target {
    fn begin_file(&mut self, path: &str, _version: Option<&str>) -> Result<(), Error> {
        if path != MANIFEST {
            self.note_directory_of(path)?;
        }
        self.create(path)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let CurrentFile { path, file, position } =
            self.current.as_mut().expect("a file is begun before it is written");
        file.write_at(&[IoSlice::new(bytes)], *position).context("write", path)?;
        *position += bytes.len() as u64;
        Ok(())
    }

    fn end_file(&mut self) -> Result<(), Error> {
        let CurrentFile { path, file, .. } =
            self.current.take().expect("a file is begun before it ends");
        file.sync_as(&path, SyncSite::BACKUP)
    }
}
